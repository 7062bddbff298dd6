//! The rule that says which configuration changes delete data.
//!
//! [`DataLoss::between`] compares a topic's effective configuration before and after a change, so
//! it does not matter whether a key is set, removed or inherited. The controller applies it to
//! protected topics. The command line, `apply`, the operator and the console apply it to what a
//! cluster describes, which may be Apache Kafka, and then ask for a confirmation.
//!
//! Local retention deletes no data, because it removes only segments that are in the bucket.

use std::collections::BTreeMap;

use super::topic_keys::topic_key;
use super::{
    BUCKET_CONFLICT_CONFIG, BrokerSettings, Overrides, REMOTE_STORAGE_CONFIG, STORAGE_MODE_CONFIG,
    TopicConfig,
};

const POLICY_CONFIG: &str = "cleanup.policy";

/// The topic keys that decide which records are kept, and whose defaults come from the broker.
const INHERITED_KEYS: [&str; 5] = [
    POLICY_CONFIG,
    "delete.retention.ms",
    "min.compaction.lag.ms",
    "retention.bytes",
    "retention.ms",
];
/// The broker keys that provide those defaults.
const DEFAULT_KEYS: [&str; 7] = [
    "log.cleaner.delete.retention.ms",
    "log.cleaner.min.compaction.lag.ms",
    "log.cleanup.policy",
    "log.retention.bytes",
    "log.retention.hours",
    "log.retention.minutes",
    "log.retention.ms",
];
const TIERING_KEYS: [&str; 2] = [REMOTE_STORAGE_CONFIG, STORAGE_MODE_CONFIG];

/// The way in which a configuration change deletes data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataLoss {
    /// The topic stops being tiered.
    TieringDisabled,
    /// `cleanup.policy` gains `delete`.
    RetentionEnabled,
    /// `cleanup.policy` gains `compact`.
    CompactionEnabled,
    /// `cleanup.policy` loses `compact`.
    CompactionDisabled,
    /// `retention.ms` or `retention.bytes` falls.
    LowerRetention,
    /// `min.compaction.lag.ms` falls.
    ShorterCompactionLag,
    /// `delete.retention.ms` falls.
    ShorterTombstoneRetention,
    /// A key is removed, and the value that replaces it is not known.
    UnknownDefault,
    /// One side of a bucket conflict is discarded.
    BucketConflictResolved,
}

/// One entry of a DescribeConfigs response.
#[derive(Clone, Copy, Debug)]
pub struct DescribedValue<'a> {
    /// The key.
    pub name: &'a str,
    /// The effective value.
    pub value: &'a str,
    /// Whether the key is set on the described resource itself.
    pub is_override: bool,
}

/// The new value of each key that changes. `None` removes a key.
pub type NewValues<'a> = BTreeMap<&'a str, Option<&'a str>>;

impl DataLoss {
    /// Returns a clause that says what the change deletes.
    pub fn reason(self) -> &'static str {
        match self {
            Self::TieringDisabled => "turning tiering off deletes the records in the bucket",
            Self::RetentionEnabled => "the cleanup policy `delete` lets retention delete records",
            Self::CompactionEnabled => {
                "the cleanup policy `compact` deletes all but the latest record of each key"
            }
            Self::CompactionDisabled => {
                "a cleanup policy without `compact` deletes the topic's backup, and no longer \
                 keeps the latest record of each key"
            }
            Self::LowerRetention => "lower retention deletes records",
            Self::ShorterCompactionLag => "a lower compaction lag deletes records",
            Self::ShorterTombstoneRetention => "lower retention deletes tombstones",
            Self::UnknownDefault => "the default that then applies may delete records",
            Self::BucketConflictResolved => {
                "resolving a bucket conflict deletes the records of one side"
            }
        }
    }

    /// Returns the gravest loss that a topic's change from `old` to `new` can cause.
    pub fn between(old: &TopicConfig, new: &TopicConfig) -> Option<Self> {
        // A negative limit means unlimited, and becomes a huge number.
        let falls = |old: i64, new: i64| new >= 0 && new.cast_unsigned() < old.cast_unsigned();
        let retention_falls = falls(old.retention_ms, new.retention_ms)
            || falls(old.retention_bytes, new.retention_bytes);

        if old.remote_storage_enable && !new.remote_storage_enable {
            Some(Self::TieringDisabled)
        } else if new.delete && !old.delete {
            Some(Self::RetentionEnabled)
        } else if new.compact && !old.compact {
            Some(Self::CompactionEnabled)
        } else if old.compact && !new.compact {
            Some(Self::CompactionDisabled)
        } else if new.delete && retention_falls {
            Some(Self::LowerRetention)
        } else if new.compact && falls(old.compaction_lag_min_ms, new.compaction_lag_min_ms) {
            Some(Self::ShorterCompactionLag)
        } else if new.compact && falls(old.delete_retention_ms, new.delete_retention_ms) {
            Some(Self::ShorterTombstoneRetention)
        } else {
            None
        }
    }

    /// Returns whether a change of the topic or broker key `name` can delete data at all.
    pub fn depends_on(name: &str) -> bool {
        INHERITED_KEYS.contains(&name)
            || DEFAULT_KEYS.contains(&name)
            || TIERING_KEYS.contains(&name)
            || name == BUCKET_CONFLICT_CONFIG
    }

    /// Returns the loss that `changes` can cause on a topic. `broker` has the entries of any
    /// broker, which decide what replaces a removed key, or is empty if they are unknown. Invalid
    /// values are skipped, because the cluster rejects them.
    pub fn of_topic_change(
        topic: &[DescribedValue<'_>],
        broker: &[DescribedValue<'_>],
        changes: &NewValues<'_>,
    ) -> Option<Self> {
        let canonical = |name: &str, text: &str| {
            let value = topic_key(name)?.key.parse(text).ok()?;
            Some((name.to_owned(), value))
        };

        // The two tiering keys imply each other's value, so only the one that is set counts.
        let old: Overrides = topic
            .iter()
            .filter(|entry| {
                INHERITED_KEYS.contains(&entry.name)
                    || (TIERING_KEYS.contains(&entry.name) && entry.is_override)
            })
            .filter_map(|entry| canonical(entry.name, entry.value))
            .collect();

        let mut new = old.clone();
        for (&name, &value) in changes {
            let is_set = topic
                .iter()
                .any(|entry| entry.name == name && entry.is_override);
            if let Some(text) = value {
                new.extend(canonical(name, text));
            } else if is_set && INHERITED_KEYS.contains(&name) {
                let Some(defaults) = defaults_of(&default_values(broker)) else {
                    return Some(Self::UnknownDefault);
                };
                new.insert(name.to_owned(), defaults.topic_value(name)?);
            } else if is_set {
                new.remove(name);
            }
        }

        let settings = BrokerSettings::default();
        Self::between(
            &TopicConfig::resolve(&settings, &old),
            &TopicConfig::resolve(&settings, &new),
        )
    }

    /// Returns the loss that `changes` can cause on the topics that inherit from a broker with the
    /// entries `broker`.
    pub fn of_broker_change(
        broker: &[DescribedValue<'_>],
        changes: &NewValues<'_>,
    ) -> Option<Self> {
        let resolution = changes.get(BUCKET_CONFLICT_CONFIG).copied().flatten();
        if resolution.is_some_and(|action| matches!(action.trim(), "adopt" | "overwrite")) {
            return Some(Self::BucketConflictResolved);
        }

        let old = default_values(broker);
        let mut new = old.clone();
        for name in DEFAULT_KEYS {
            match changes.get(name) {
                Some(Some(value)) => _ = new.insert(name.to_owned(), (*value).to_owned()),
                // A dynamic value hides the static one that would replace it.
                Some(None) => return Some(Self::UnknownDefault),
                None => {}
            }
        }
        if new == old {
            return None;
        }
        let new = defaults_of(&new)?;
        let Some(old) = defaults_of(&old) else {
            return Some(Self::UnknownDefault);
        };

        // A topic may inherit the policy, or set its own and inherit only the limits.
        let own_policy = Overrides::from([(POLICY_CONFIG.to_owned(), "compact,delete".to_owned())]);
        [Overrides::new(), own_policy].iter().find_map(|overrides| {
            Self::between(
                &TopicConfig::resolve(&old, overrides),
                &TopicConfig::resolve(&new, overrides),
            )
        })
    }
}

/// Returns a broker's values of [`DEFAULT_KEYS`].
fn default_values(broker: &[DescribedValue<'_>]) -> Overrides {
    broker
        .iter()
        .filter(|entry| DEFAULT_KEYS.contains(&entry.name))
        .map(|entry| (entry.name.to_owned(), entry.value.to_owned()))
        .collect()
}

/// Returns the settings of a broker with `values`, or `None` if they are missing or invalid.
fn defaults_of(values: &Overrides) -> Option<BrokerSettings> {
    if values.is_empty() {
        return None;
    }
    BrokerSettings::from_pairs(values).ok()
}

#[cfg(test)]
mod tests {
    use super::DataLoss::*;
    use super::*;

    /// Parses `KEY=VALUE` words. A leading `~` marks an inherited value.
    fn described(text: &str) -> Vec<DescribedValue<'_>> {
        let pairs = text.split(' ').filter_map(|word| word.split_once('='));
        pairs
            .map(|(name, value)| DescribedValue {
                name: name.trim_start_matches('~'),
                value,
                is_override: !name.starts_with('~'),
            })
            .collect()
    }

    /// Parses `KEY=VALUE` words, and `KEY` for a removal.
    fn changes(text: &str) -> NewValues<'_> {
        text.split(' ')
            .map(|word| match word.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (word, None),
            })
            .collect()
    }

    #[test]
    fn topic_changes_are_judged_by_their_effect() {
        let broker = described("~log.retention.hours=1");
        let compacted = "cleanup.policy=compact min.compaction.lag.ms=9";
        let tiered = "remote.storage.enable=true ~storage.mode=hybrid";
        for (topic, change, loss) in [
            ("~retention.ms=9", "retention.ms=8", Some(LowerRetention)),
            ("retention.ms=-1", "retention.ms=9", Some(LowerRetention)),
            ("retention.ms=9", "retention.ms=9", None),
            ("retention.ms=9", "retention.ms=-1", None),
            ("retention.ms=9", "retention.ms=soon", None),
            ("retention.ms=3600001", "retention.ms", Some(LowerRetention)),
            ("retention.ms=3600000", "retention.ms", None),
            ("~retention.ms=-1", "retention.ms", None),
            ("", "retention.bytes=0", Some(LowerRetention)),
            ("retention.bytes=-1", "retention.bytes=-2", None),
            ("", "segment.ms=1 local.retention.ms=1", None),
            ("", "cleanup.policy=compact", Some(CompactionEnabled)),
            ("", "cleanup.policy=", None),
            (compacted, "cleanup.policy", Some(RetentionEnabled)),
            (compacted, "cleanup.policy=", Some(CompactionDisabled)),
            (compacted, "retention.ms=1", None),
            (
                compacted,
                "min.compaction.lag.ms",
                Some(ShorterCompactionLag),
            ),
            (
                compacted,
                "delete.retention.ms=1",
                Some(ShorterTombstoneRetention),
            ),
            (tiered, "remote.storage.enable=FALSE", Some(TieringDisabled)),
            (tiered, "remote.storage.enable", Some(TieringDisabled)),
            (tiered, "remote.storage.enable storage.mode=hybrid", None),
            (tiered, "local.retention.ms=1", None),
            (
                "storage.mode=hybrid ~remote.storage.enable=true",
                "storage.mode=local",
                Some(TieringDisabled),
            ),
        ] {
            let found = DataLoss::of_topic_change(&described(topic), &broker, &changes(change));
            assert_eq!(found, loss, "{topic}: {change}");
        }

        let topic = described("retention.ms=1");
        let found = DataLoss::of_topic_change(&topic, &[], &changes("retention.ms"));
        assert_eq!(found, Some(UnknownDefault));
    }

    #[test]
    fn broker_changes_are_judged_for_every_inheriting_topic() {
        let broker = described("~log.retention.hours=1 log.cleanup.policy=compact");
        for (change, loss) in [
            ("log.retention.ms=3599999", Some(LowerRetention)),
            ("log.retention.ms=3600000", None),
            ("log.retention.bytes=1", Some(LowerRetention)),
            ("log.cleanup.policy=delete", Some(RetentionEnabled)),
            ("log.cleanup.policy", Some(UnknownDefault)),
            ("log.local.retention.ms=1 log.roll.ms", None),
            (
                "remote.storage.conflict=adopt",
                Some(BucketConflictResolved),
            ),
        ] {
            let found = DataLoss::of_broker_change(&broker, &changes(change));
            assert_eq!(found, loss, "{change}");
        }
    }
}
