//! What the topic in the central *upstream* cluster accepts, and how the records of an edge *site*
//! (this broker) are fitted to it.
//!
//! The site's clock may be the reason for a bad timestamp, so timestamps are judged by the
//! [`UpstreamClock`].
//!
//! A record from the future would keep its segment from expiring, and so fill the site's quota.

use std::ops::RangeInclusive;

use tailwater_client::{Client, ProducerConfig, Record, Tokio};
use tokio::time::Instant;

use crate::error::Result;

/// How long a record may take to arrive upstream without becoming too old.
const TRANSIT_MS_MAX: i64 = 60_000;
/// An upper bound on the size of a batch's header.
const BATCH_OVERHEAD_BYTES: usize = 100;
/// An upper bound on the size of the headers that forwarding adds to a record.
const ADDED_HEADER_BYTES: usize = 300;

/// The upstream cluster's time, carried forward on the monotonic clock.
#[derive(Clone, Copy)]
pub(crate) struct UpstreamClock {
    unix_ms: i64,
    at: Instant,
}

impl UpstreamClock {
    /// Creates the clock from a time that the upstream cluster has just reported.
    pub(crate) fn new(unix_ms: i64) -> Self {
        Self {
            unix_ms,
            at: Instant::now(),
        }
    }

    /// Returns the time in Unix milliseconds.
    pub(crate) fn now_ms(self) -> i64 {
        let elapsed_ms = i64::try_from(self.at.elapsed().as_millis()).unwrap_or(i64::MAX);
        self.unix_ms.saturating_add(elapsed_ms)
    }
}

/// The configuration of an upstream topic that concerns single records.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TopicLimits {
    /// The age from which a record is rejected, or deleted by retention as soon as it arrives.
    age_max_ms: i64,
    /// How far in the future a timestamp may be.
    ahead_max_ms: i64,
    /// `max.message.bytes`, which applies to a batch after compression.
    batch_bytes_max: usize,
    requires_key: bool,
}

impl TopicLimits {
    pub(crate) async fn load(client: &mut Client<Tokio>, topic: &str) -> Result<Self> {
        let configs = Box::pin(client.configs(topic)).await?;
        Ok(Self::new(|key| {
            let entry = configs.iter().find(|entry| entry.name == key);
            entry.and_then(|entry| entry.value.as_deref()).unwrap_or("")
        }))
    }

    /// Creates the limits from the value of each configuration key.
    fn new<'a>(value_of: impl Fn(&str) -> &'a str) -> Self {
        // A limit that is negative or missing is never reached. No limit applies to timestamps that
        // the broker replaces.
        let keeps_timestamps = value_of("message.timestamp.type") != "LogAppendTime";
        let limit_ms = |key: &str| match value_of(key).parse::<i64>() {
            Ok(limit_ms @ 0..) if keeps_timestamps => limit_ms,
            _ => i64::MAX,
        };

        let policy = value_of("cleanup.policy");
        let mut age_max_ms = limit_ms("message.timestamp.before.max.ms");
        if policy.contains("delete") {
            age_max_ms = age_max_ms.min(limit_ms("retention.ms"));
        }

        Self {
            age_max_ms,
            ahead_max_ms: limit_ms("message.timestamp.after.max.ms"),
            batch_bytes_max: value_of("max.message.bytes").parse().unwrap_or(usize::MAX),
            requires_key: policy.contains("compact"),
        }
    }

    /// Returns the timestamps that records can keep at the upstream time `now_ms`.
    fn timestamps(&self, now_ms: i64) -> RangeInclusive<i64> {
        let age_max_ms = self.age_max_ms - TRANSIT_MS_MAX.min(self.age_max_ms / 2);

        // The producer would replace a timestamp of 0 with the site's time.
        let earliest_ms = now_ms.saturating_sub(age_max_ms).max(1);
        earliest_ms..=now_ms.saturating_add(self.ahead_max_ms)
    }

    /// Returns whether a record needs another timestamp at the upstream time `now_ms`.
    pub(crate) fn is_mistimed(&self, record: &Record, now_ms: i64) -> bool {
        const NO_TIMESTAMP: i64 = -1;
        record.timestamp != NO_TIMESTAMP && !self.timestamps(now_ms).contains(&record.timestamp)
    }

    pub(crate) fn lacks_key(&self, record: &Record) -> bool {
        self.requires_key && record.key.is_none()
    }

    /// Returns how many of a partition's `records` to send in one commit, so that no batch of
    /// several records is too large. A record that may be too large by itself is sent alone.
    pub(crate) fn fitting_count(&self, records: &[Record]) -> usize {
        // The producer splits the records into batches of its own size, which may be small enough.
        let bytes_max = self.batch_bytes_max.saturating_sub(BATCH_OVERHEAD_BYTES);
        let needs_split = bytes_max < ProducerConfig::default().batch_bytes_max;

        let mut total_bytes = 0;
        for (index, record) in records.iter().enumerate() {
            let bytes = record.bytes() + ADDED_HEADER_BYTES;
            total_bytes += bytes;
            if bytes > bytes_max || (needs_split && total_bytes > bytes_max) {
                return index.max(1);
            }
        }
        records.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 1_800_000_000_000;

    fn limits(configs: &[(&'static str, &'static str)]) -> TopicLimits {
        TopicLimits::new(|key| {
            let entry = configs.iter().find(|(name, _)| *name == key);
            entry.map_or("", |(_, value)| *value)
        })
    }

    #[test]
    fn timestamps_must_be_accepted_and_outlast_their_arrival() {
        let mut configs = vec![
            ("message.timestamp.after.max.ms", "1000"),
            ("retention.ms", "600000"),
        ];
        assert_eq!(limits(&configs).timestamps(NOW_MS), 1..=NOW_MS + 1000);
        configs.push(("cleanup.policy", "delete"));
        assert_eq!(
            *limits(&configs).timestamps(NOW_MS).start(),
            NOW_MS - 540_000
        );
        configs.push(("message.timestamp.before.max.ms", "8000"));
        assert_eq!(*limits(&configs).timestamps(NOW_MS).start(), NOW_MS - 4000);
        configs.push(("message.timestamp.type", "LogAppendTime"));
        assert_eq!(limits(&configs).timestamps(NOW_MS), 1..=i64::MAX);
    }

    #[test]
    fn large_record_is_sent_alone_and_small_ones_within_the_limit() {
        let count = |limit, sizes: &[usize]| {
            let records = sizes.iter().map(|bytes| Record::new(vec![0; *bytes]));
            limits(&[("max.message.bytes", limit)]).fitting_count(&Vec::from_iter(records))
        };
        assert_eq!(count("2000000", &[900_000; 4]), 4);
        assert_eq!(count("2000000", &[1, 1, 3_000_000, 1]), 2);
        assert_eq!(count("2000000", &[3_000_000, 1]), 1);
        assert_eq!(count("2000", &[500; 9]), 2);
    }
}
