//! The subscriptions of one MQTT session, indexed so that matching a message costs the same with
//! ten of them as with ten thousand.
//!
//! A filter's *placement* is the positions of its wildcards. For example, `a/+/c` and `x/+/y` have
//! the same placement, `+/b/c` has another, and all filters without wildcards share a third. For
//! each placement, only one filter can match a given name: `a/b/c` matches `a/+/c` in the first,
//! `+/b/c` in the second, and `a/b/c` in the third. Matching is therefore one lookup for each
//! placement in the session.

use std::collections::BTreeMap;
use std::collections::btree_map::{Entry, Values};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tailwater_feed::matches;

use super::{Filter, Subscription};
use crate::error::{MqttError, Result};

const SHARE_NAME_BYTES_MAX: usize = 128;
const LEVELS_MAX: usize = 256;
/// The total length of a session's filters, which keeps the session within one record.
const FILTERS_BYTES_MAX: usize = 1 << 20;

/// The configurable limits on the subscriptions of one session.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct SubscriptionLimits {
    pub(crate) subscriptions_max: usize,
    pub(crate) placements_max: usize,
}

/// A `+` or `#` in a filter.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Wildcard {
    level: usize,
    is_multi_level: bool,
}

/// The wildcards of a filter, from left to right.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Placement(Vec<Wildcard>);

impl Placement {
    fn of(filter: &Filter) -> Self {
        let levels = filter.pattern().split('/').enumerate();
        let wildcards =
            levels
                .filter(|(_, text)| ["+", "#"].contains(text))
                .map(|(level, text)| Wildcard {
                    level,
                    is_multi_level: text == "#",
                });
        Self(wildcards.collect())
    }

    /// Returns the filter with this placement that can match a name, or `None` if the name has too
    /// few levels.
    fn filter_for(&self, name: &str) -> Option<String> {
        let mut rest = name.split('/');
        let mut levels = Vec::new();
        for wildcard in &self.0 {
            while levels.len() < wildcard.level {
                levels.push(rest.next()?);
            }

            if wildcard.is_multi_level {
                levels.push("#");
                return Some(levels.join("/"));
            }
            rest.next()?;
            levels.push("+");
        }

        levels.extend(rest);
        Some(levels.join("/"))
    }
}

/// The subscriptions of a session, in the order of their filters. They are stored as a list.
#[derive(Debug, Default)]
pub(crate) struct SubscriptionSet {
    by_filter: BTreeMap<Filter, Subscription>,
    /// The number of filters with each placement.
    placements: BTreeMap<Placement, usize>,
    filter_bytes: usize,
}

impl SubscriptionSet {
    pub(crate) fn len(&self) -> usize {
        self.by_filter.len()
    }

    /// Returns the number of lookups that [`Self::matching`] makes.
    pub(crate) fn placement_count(&self) -> usize {
        self.placements.len()
    }

    /// Returns the total length of the filters.
    pub(crate) fn filter_bytes(&self) -> usize {
        self.filter_bytes
    }

    pub(crate) fn iter(&self) -> Values<'_, Filter, Subscription> {
        self.by_filter.values()
    }

    pub(crate) fn get(&self, filter: &Filter) -> Option<&Subscription> {
        self.by_filter.get(filter)
    }

    /// Returns the unshared subscriptions whose filters match a name.
    pub(crate) fn matching(&self, name: &str) -> impl Iterator<Item = &Subscription> {
        self.placements.keys().filter_map(move |placement| {
            let text = placement.filter_for(name)?;
            let subscription = self.by_filter.get(text.as_str())?;

            // The lookup ignores the rules for names that begin with `$`.
            let is_match = !subscription.filter.is_shared() && matches(&text, name);
            is_match.then_some(subscription)
        })
    }

    /// Fails if a further subscription would exceed a limit.
    pub(crate) fn check_room_for(&self, filter: &Filter, limits: SubscriptionLimits) -> Result<()> {
        if self.len() >= limits.subscriptions_max {
            return Err(MqttError::Quota(
                "subscriptions of one session (--mqtt-subscriptions)",
            ));
        }
        if self.filter_bytes + filter.text().len() > FILTERS_BYTES_MAX {
            return Err(MqttError::Quota("1 MiB of filters in one session"));
        }

        let has_long_share_name = filter
            .split()
            .is_some_and(|shared| shared.name.len() > SHARE_NAME_BYTES_MAX);
        if filter.text().split('/').count() > LEVELS_MAX || has_long_share_name {
            return Err(MqttError::Quota(
                "levels of a filter or bytes of a share name",
            ));
        }

        if self.placements.len() >= limits.placements_max
            && !self.placements.contains_key(&Placement::of(filter))
        {
            return Err(MqttError::Quota(
                "different placements of wildcards in one session (--mqtt-wildcard-placements)",
            ));
        }
        Ok(())
    }

    /// Adds or replaces a subscription.
    pub(super) fn insert(&mut self, subscription: Subscription) {
        let filter = subscription.filter.clone();
        let replaced = self.by_filter.insert(filter.clone(), subscription);
        if replaced.is_none() {
            *self.placements.entry(Placement::of(&filter)).or_default() += 1;
            self.filter_bytes += filter.text().len();
        }
    }

    /// Removes a subscription, and returns whether it existed.
    pub(super) fn remove(&mut self, filter: &Filter) -> bool {
        if self.by_filter.remove(filter).is_none() {
            return false;
        }

        self.filter_bytes -= filter.text().len();
        if let Entry::Occupied(mut count) = self.placements.entry(Placement::of(filter)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        true
    }
}

impl<'a> IntoIterator for &'a SubscriptionSet {
    type Item = &'a Subscription;
    type IntoIter = Values<'a, Filter, Subscription>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl FromIterator<Subscription> for SubscriptionSet {
    fn from_iter<I: IntoIterator<Item = Subscription>>(subscriptions: I) -> Self {
        let mut set = Self::default();
        for subscription in subscriptions {
            set.insert(subscription);
        }
        set
    }
}

impl Serialize for SubscriptionSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self)
    }
}

impl<'de> Deserialize<'de> for SubscriptionSet {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<Subscription>::deserialize(deserializer).map(Self::from_iter)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::*;

    const LIMITS: SubscriptionLimits = SubscriptionLimits {
        subscriptions_max: 2000,
        placements_max: 32,
    };

    proptest! {
        #[test]
        fn finds_exactly_the_matching_filters(
            texts in prop::collection::vec("((\\$a|a|b|\\+|)/){0,3}[ab+#]", 0..40),
            name in "((\\$a|a|b|)/){0,3}[ab]",
        ) {
            let mut set: SubscriptionSet = texts.iter().map(|text| subscription(text, 0)).collect();

            let mut found = Vec::from_iter(set.matching(&name).map(|found| found.filter.text()));
            found.sort_unstable();
            let all = set.iter().map(|each| each.filter.text());
            assert_eq!(found, Vec::from_iter(all.filter(|text| matches(text, &name))));

            for text in &texts {
                set.remove(&filter(text));
            }
            assert_eq!((set.placement_count(), set.filter_bytes()), (0, 0));
        }
    }

    /// "Limits" in `docs/mqtt.md`.
    #[test]
    fn limits_the_subscriptions_of_a_session() {
        let share = |bytes| format!("$share/{}/a", "g".repeat(bytes));
        #[rustfmt::skip]
        let rows = [
            // The number and length of the existing filters, the new filter, and the result.
            (1999, 4,        "a".to_owned(),          SUCCESS),
            (2000, 4,        "a".to_owned(),          QUOTA_EXCEEDED),
            (1023, 1 << 10,  "a".repeat(1024),        SUCCESS),
            (1023, 1 << 10,  "a".repeat(1025),        QUOTA_EXCEEDED),
            (0,    0,        "/".repeat(255),         SUCCESS),
            (0,    0,        "/".repeat(256),         QUOTA_EXCEEDED),
            (0,    0,        share(128),              SUCCESS),
            (0,    0,        share(129),              QUOTA_EXCEEDED),
        ];
        for (count, length, text, expected) in rows {
            let existing = (0..count).map(|number| subscription(&format!("{number:length$}"), 0));
            let checked =
                SubscriptionSet::from_iter(existing).check_room_for(&filter(&text), LIMITS);
            assert_eq!(reason_of(&checked), expected, "{count}, {text}");
        }
    }

    /// "Limits" in `docs/mqtt.md`. The set has 32 placements: a `+` in each of the levels 1 to 32.
    #[test]
    fn limits_the_placements_of_wildcards() {
        let existing = (1..=32).map(|level| subscription(&format!("{}+", "a/".repeat(level)), 0));
        let set = SubscriptionSet::from_iter(existing);
        let rows = [
            ("a/+/b", SUCCESS),
            ("c/+", SUCCESS),
            ("$share/g/c/+", SUCCESS),
            ("+/b", QUOTA_EXCEEDED),
            ("a/#", QUOTA_EXCEEDED),
            ("a/+/+", QUOTA_EXCEEDED),
        ];
        for (text, expected) in rows {
            let checked = set.check_room_for(&filter(text), LIMITS);
            assert_eq!(reason_of(&checked), expected, "{text}");
        }
    }
}
