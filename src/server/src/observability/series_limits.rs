//! Limits the number of Prometheus series in `/metrics` whose labels clients choose: topics,
//! partitions and groups.
//!
//! At every scrape, the metrics collector passes all topics to [`TopicSelection::update`] and all
//! consumer lags to [`GroupSelection::update`]. Each selection has a fixed number of *places*. An
//! item with a place gets its own series, and the remaining items are added up under the label
//! [`OTHER`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_broker::metrics::Traffic;
use tailwater_partition::RemoteStats;
use uuid::Uuid;

use super::consumer_lag::GroupLag;

/// The label value of everything beyond a limit. It is not a valid topic name.
pub(super) const OTHER: &str = "(other)";

/// The longest name that becomes a label value, in bytes.
const LABEL_BYTES_MAX: usize = 255;

/// Returns whether a name that a client has chosen can be a label value. The text format has no
/// escape for most control characters.
pub(super) fn is_label(name: &str) -> bool {
    name.len() <= LABEL_BYTES_MAX && !name.contains(char::is_control) && name != OTHER
}

/// The limits on the series in `/metrics`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeriesLimits {
    /// The most topics with their own series.
    pub topics_max: usize,
    /// The most partitions with their own series.
    pub partitions_max: usize,
    /// The most pairs of group and topic with their own series.
    pub groups_max: usize,
    /// The most combinations of quota, user and client ID with their own series.
    pub quotas_max: usize,
}

impl Default for SeriesLimits {
    fn default() -> Self {
        Self {
            topics_max: 1_000,
            partitions_max: 1_000,
            groups_max: 1_000,
            quotas_max: 1_000,
        }
    }
}

/// The traffic and size of a topic on this broker, or of all topics beyond the limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicSeries {
    /// The topic's name, or `(other)`.
    pub name: Arc<str>,
    /// The client traffic.
    pub traffic: Traffic,
    /// The size of the local replicas in bytes.
    pub size_bytes: u64,
    /// The totals of the tiered partitions that this broker leads; `None` if there are none.
    pub remote: Option<RemoteTotals>,
}

/// The remote size and upload lag of several partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemoteTotals {
    /// The size of the remote segments.
    pub size_bytes: u64,
    /// The number of remote segments.
    pub segments: u64,
    /// The size of the closed segments that are not uploaded yet.
    pub upload_lag_bytes: u64,
    /// The age of the oldest of those segments, or 0 if there is none.
    pub upload_lag_ms: u64,
}

impl From<RemoteStats> for RemoteTotals {
    fn from(stats: RemoteStats) -> Self {
        Self {
            size_bytes: stats.bytes,
            segments: stats.segments,
            upload_lag_bytes: stats.upload_lag_bytes,
            upload_lag_ms: stats.upload_lag_ms,
        }
    }
}

impl RemoteTotals {
    /// Adds the totals of other partitions.
    pub(super) fn merge(&mut self, other: Self) {
        self.size_bytes = self.size_bytes.saturating_add(other.size_bytes);
        self.segments = self.segments.saturating_add(other.segments);
        self.upload_lag_bytes += other.upload_lag_bytes;
        self.upload_lag_ms = self.upload_lag_ms.max(other.upload_lag_ms);
    }
}

/// Chooses the topics that have their own series, such that no counter decreases and the counters
/// add up.
///
/// A topic keeps its series until it is deleted. Free places go to the topics with the most
/// traffic. For example, if a topic has had 100 bytes counted under [`OTHER`] when it gets a place,
/// those bytes stay there, and its own series reports its total minus 100.
#[derive(Clone, Debug, Default)]
pub(super) struct TopicSelection {
    /// The topics with their own series, each with its traffic that was counted under [`OTHER`].
    selected: BTreeMap<Uuid, Traffic>,
    /// The other topics, each with its traffic at the last update.
    omitted: BTreeMap<Uuid, Traffic>,
    /// The counters of [`OTHER`], once a topic has been omitted.
    other: Option<Traffic>,
}

impl TopicSelection {
    /// Returns the series to export, given the totals of all topics that exist.
    pub(super) fn update(
        &mut self,
        topics: &BTreeMap<Uuid, TopicSeries>,
        topics_max: usize,
    ) -> Vec<TopicSeries> {
        self.selected.retain(|id, _| topics.contains_key(id));
        let omitted_before = std::mem::take(&mut self.omitted);

        // Visit the topics with the most traffic first, so that they get the free places.
        let mut topics: Vec<_> = topics.iter().collect();
        topics.sort_by_key(|&(_, topic)| {
            let bytes = topic.traffic.bytes_in + topic.traffic.bytes_out;
            (Reverse(bytes), &topic.name)
        });

        let mut series = Vec::new();
        let mut other_bytes = 0;
        let mut other_remote: Option<RemoteTotals> = None;
        for (id, topic) in topics {
            // `in_other` is the topic's traffic that has already been counted under `OTHER`.
            let in_other = omitted_before.get(id).copied().unwrap_or_default();
            if self.selected.len() < topics_max {
                self.selected.entry(*id).or_insert(in_other);
            }

            if let Some(in_other) = self.selected.get(id) {
                series.push(TopicSeries {
                    traffic: topic.traffic.since(*in_other),
                    ..topic.clone()
                });
                continue;
            }

            // Add the topic's traffic since the last update to the counters of `OTHER`.
            *self.other.get_or_insert_default() += topic.traffic.since(in_other);
            other_bytes += topic.size_bytes;
            if let Some(remote) = topic.remote {
                other_remote.get_or_insert_default().merge(remote);
            }
            self.omitted.insert(*id, topic.traffic);
        }

        series.sort_by(|a, b| a.name.cmp(&b.name));
        series.extend(self.other.map(|traffic| TopicSeries {
            name: OTHER.into(),
            traffic,
            size_bytes: other_bytes,
            remote: other_remote,
        }));
        series
    }

    /// Returns the number of topics without their own series.
    pub(super) fn omitted_count(&self) -> usize {
        self.omitted.len()
    }
}

/// Chooses the pairs of group and topic that have their own series.
///
/// A pair keeps its series while it exists, so that a client cannot displace other groups by
/// committing old offsets. Free places go to the pairs with the most lag.
#[derive(Clone, Debug, Default)]
pub(super) struct GroupSelection {
    selected: BTreeSet<(Arc<str>, Arc<str>)>,
}

/// The consumer lag that one scrape exports.
#[derive(Debug, PartialEq)]
pub(super) struct GroupSeries {
    /// The series to export.
    pub(super) series: Vec<GroupLag>,
    /// The number of known lags that went into [`OTHER`].
    pub(super) omitted: usize,
}

impl GroupSelection {
    /// Returns the series to export.
    pub(super) fn update(&mut self, lags: &[GroupLag], groups_max: usize) -> GroupSeries {
        // Free the places of the pairs that no longer exist.
        let pair = |lag: &GroupLag| (Arc::clone(&lag.group), Arc::clone(&lag.topic));
        let existing = lags.iter().map(pair);
        self.selected = existing.filter(|key| self.selected.contains(key)).collect();

        // Visit the pairs with the most lag first, so that they get the free places.
        let mut known: Vec<_> = lags.iter().filter(|lag| lag.records.is_some()).collect();
        known.sort_by_key(|&lag| (Reverse(lag.records), &lag.group, &lag.topic));

        let mut series = Vec::new();
        let mut omitted = 0;
        let mut other = GroupLag::zero(OTHER.into(), OTHER.into());
        for lag in known {
            if is_label(&lag.group) && self.selected.len() < groups_max {
                self.selected.insert(pair(lag));
            }
            if self.selected.contains(&pair(lag)) {
                series.push(lag.clone());
                continue;
            }

            // A value of `OTHER` is unknown as soon as the value of one of its pairs is unknown.
            omitted += 1;
            other.records = other
                .records
                .zip(lag.records)
                .map(|(sum, records)| sum.saturating_add(records));
            other.skipped = other.skipped.saturating_add(lag.skipped);
            other.age = other.age.zip(lag.age).map(|(oldest, age)| oldest.max(age));
        }

        if omitted > 0 {
            series.push(other);
        }
        GroupSeries { series, omitted }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Updates `selection` with a limit of one. Each topic is its ID, which is also its name, and
    /// its bytes in.
    fn update(selection: &mut TopicSelection, topics: &[(u128, u64)]) -> String {
        let topic = |&(id, bytes_in): &(u128, u64)| {
            let mut series = TopicSeries {
                name: id.to_string().into(),
                ..TopicSeries::default()
            };
            series.traffic.bytes_in = bytes_in;
            (Uuid::from_u128(id), series)
        };
        let series = selection.update(&topics.iter().map(topic).collect(), 1);
        let show = |topic: &TopicSeries| format!("{}={}", topic.name, topic.traffic.bytes_in);
        series.iter().map(show).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn counters_never_decrease_and_count_each_byte_once() {
        let selection = &mut TopicSelection::default();
        assert_eq!(update(selection, &[(1, 5)]), "1=5");
        let all = [(1, 6), (2, 100), (3, 10)];
        assert_eq!(update(selection, &all), "1=6 (other)=110");
        assert_eq!(selection.omitted_count(), 2);
        // Topic 2 takes the place of the deleted topic 1.
        assert_eq!(update(selection, &[(2, 101), (3, 12)]), "2=1 (other)=112");
        assert_eq!(update(selection, &[(2, 103)]), "2=3 (other)=112");
        assert_eq!(selection.omitted_count(), 0);
    }

    fn lag(group: &str, records: Option<u64>) -> GroupLag {
        GroupLag {
            group: group.into(),
            topic: "t".into(),
            records,
            skipped: 0,
            age: records.map(Duration::from_secs),
        }
    }

    #[test]
    fn group_keeps_its_series_while_it_exists() {
        let mut selection = GroupSelection::default();
        let mut first = |lags: &[GroupLag]| selection.update(lags, 1).series[0].group.to_string();
        assert_eq!(first(&[lag("old", Some(1))]), "old");
        assert_eq!(first(&[lag("old", None), lag("new", Some(9))]), OTHER);
        assert_eq!(first(&[lag("old", Some(0)), lag("new", Some(9))]), "old");
        assert_eq!(first(&[lag("new", Some(9))]), "new");
    }

    #[test]
    fn keeps_largest_lags_and_adds_up_the_rest() {
        let lags = [
            lag("small", Some(1)),
            lag("large", Some(7)),
            lag("unknown", None),
            lag("line\nbreak", Some(20)),
            lag(&"x".repeat(LABEL_BYTES_MAX + 1), Some(10)),
        ];
        let other = GroupLag {
            records: Some(31),
            age: Some(Duration::from_secs(20)),
            ..GroupLag::zero(OTHER.into(), OTHER.into())
        };
        assert_eq!(
            GroupSelection::default().update(&lags, 1),
            GroupSeries {
                series: vec![lags[1].clone(), other],
                omitted: 3
            }
        );
    }
}
