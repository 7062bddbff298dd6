//! Checks that compaction has removed no tombstone before a job has read it. A job that missed a
//! tombstone would keep the deleted row in its output for ever.
//!
//! A tombstone stays for `delete.retention.ms`, and its removal leaves a gap in the offsets. So a
//! job has missed no tombstone unless it finds a gap while it is behind by more than that time. The
//! job calls [`TombstoneWatch::observe`] to track how far behind it is, and passes each fetch to
//! [`TombstoneWatch::check`], which looks at the gaps.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use tailwater_client::now_ms;
use tailwater_client::{Client, OffsetLookup, OffsetQuery, Tokio};
use tailwater_source::{InputCursor, Loss, Verdict, is_uncompacted};

use crate::JobError;

/// Kafka's default `delete.retention.ms`, which is assumed without `DescribeConfigs` on the topic.
const DEFAULT_RETENTION_MS: i64 = 86_400_000;
/// How long a topic's `delete.retention.ms` is cached.
const CONFIG_AGE_MAX_MS: i64 = 2000;

/// The time by which a job is behind its topics.
#[derive(Default)]
pub(crate) struct TombstoneWatch {
    /// A time before which the job has read all records, or at which the job began. It is unknown
    /// if the job continues another job's output.
    pub(crate) caught_up_ms: Option<i64>,
    /// The next value of `caught_up_ms`, which applies once the job has read up to `target_ends`.
    target_ms: i64,
    /// The end offsets of all partitions at `target_ms`.
    target_ends: Vec<i64>,
    retentions: BTreeMap<Arc<str>, CachedRetention>,
}

/// A result of [`TombstoneConfig::assumed_retention_ms`].
#[derive(Default)]
struct CachedRetention {
    requested_ms: i64,
    retention_ms: Option<i64>,
}

/// The configs of a topic that decide how long it keeps tombstones. A field is `None` if the job
/// cannot read the config, as without `DescribeConfigs` on the topic.
pub(crate) struct TombstoneConfig {
    is_compacted: Option<bool>,
    /// `delete.retention.ms`. It is not requested for a topic that is known not to be compacted.
    retention_ms: Option<i64>,
}

impl TombstoneConfig {
    pub(crate) async fn read(client: &mut Client<Tokio>, topic: &str) -> Result<Self, JobError> {
        let policies = client
            .topic_config_values(&[topic], "cleanup.policy")
            .await?;
        let is_compacted = policies.get(topic).map(|policy| policy.contains("compact"));

        let mut retention_ms = None;
        if is_compacted != Some(false) {
            let values = client
                .topic_config_values(&[topic], "delete.retention.ms")
                .await?;
            retention_ms = values.get(topic).and_then(|value| value.parse().ok());
        }
        Ok(Self {
            is_compacted,
            retention_ms,
        })
    }

    /// Returns how long the topic keeps tombstones, if the topic is known to be compacted and its
    /// retention is known too.
    pub(crate) fn known_retention_ms(&self) -> Option<i64> {
        self.retention_ms
            .filter(|_| self.is_compacted == Some(true))
    }

    /// Returns how long the topic keeps tombstones, unless the topic is known not to be compacted.
    /// An unknown retention counts as Kafka's default.
    fn assumed_retention_ms(&self) -> Option<i64> {
        if self.is_compacted == Some(false) {
            return None;
        }
        Some(self.retention_ms.unwrap_or(DEFAULT_RETENTION_MS))
    }
}

impl TombstoneWatch {
    pub(crate) fn new(caught_up_ms: Option<i64>) -> Self {
        Self {
            caught_up_ms,
            ..Self::default()
        }
    }

    /// Notes the unread offsets of all partitions, always in the same order. The ends must not be
    /// older than `time_ms`.
    pub(crate) fn observe(&mut self, time_ms: i64, unread: &[Range<i64>]) {
        if unread.iter().all(Range::is_empty) {
            self.caught_up_ms = self.caught_up_ms.max(Some(time_ms));
        } else if self.target_ends.len() == unread.len() {
            // A busy job may never be at the end of the log. It has caught up with an earlier time
            // when it passes the end offsets of that time.
            let mut partitions = unread.iter().zip(&self.target_ends);
            if partitions.any(|(unread, target_end)| unread.start < *target_end) {
                return;
            }
            self.caught_up_ms = self.caught_up_ms.max(Some(self.target_ms));
        }

        self.target_ms = time_ms;
        self.target_ends = unread.iter().map(|offsets| offsets.end).collect();
    }

    /// Fails if a tombstone may be missing among the `record_count` records that were fetched from
    /// the cursor's position up to `next_offset`. Returns a warning instead if a user has accepted
    /// that.
    pub(crate) async fn check(
        &mut self,
        client: &mut Client<Tokio>,
        cursor: &InputCursor,
        partition: i32,
        next_offset: i64,
        record_count: usize,
    ) -> Result<Option<String>, JobError> {
        let topic = cursor.topic();
        let position = cursor.position(partition);
        let has_gap = next_offset - position > record_count as i64;
        // At offset 0, the job has no rows to delete.
        if position == 0 || !has_gap {
            return Ok(None);
        }

        let Some(horizon_ms) = self.horizon_ms(client, topic).await? else {
            return Ok(None);
        };
        let is_recent = match self.caught_up_ms {
            Some(caught_up_ms) => caught_up_ms >= horizon_ms,
            // It is unknown how far behind the job is. The gap is recent if the first record with a
            // timestamp of `horizon_ms` or later is at or before the job's position.
            None => {
                let query = [OffsetLookup::new(
                    Arc::clone(topic),
                    partition,
                    OffsetQuery::At(horizon_ms),
                )];
                Box::pin(client.offsets_or_end(&query)).await?[0] <= position
            }
        };
        // Transaction markers and aborted records leave gaps too.
        if is_recent || is_uncompacted(client, topic, partition, position..next_offset).await? {
            return Ok(None);
        }

        let warning = format!(
            "the job was behind by more than delete.retention.ms of {topic}, so it may have \
             missed deletions"
        );
        let loss = Loss::LaggedPastTombstones {
            position,
            horizon_ms,
        };
        if cursor.judge(partition, loss) == Verdict::Fail {
            const REMEDY: &str = "create it again with an empty output, or accept that by \
                                  resuming it with --skip-deleted";
            return Err(JobError::Fatal(format!("{warning}; {REMEDY}")));
        }
        Ok(Some(warning))
    }

    /// Returns the time before which a topic's tombstones may have been removed, if it is
    /// compacted.
    async fn horizon_ms(
        &mut self,
        client: &mut Client<Tokio>,
        topic: &Arc<str>,
    ) -> Result<Option<i64>, JobError> {
        let cached = self.retentions.entry(Arc::clone(topic)).or_default();
        if now_ms() - cached.requested_ms > CONFIG_AGE_MAX_MS {
            let requested_ms = now_ms();
            let config = Box::pin(TombstoneConfig::read(client, topic)).await?;
            *cached = CachedRetention {
                requested_ms,
                retention_ms: config.assumed_retention_ms(),
            };
        }
        Ok(cached
            .retention_ms
            .map(|retention_ms| now_ms().saturating_sub(retention_ms).max(0)))
    }
}
