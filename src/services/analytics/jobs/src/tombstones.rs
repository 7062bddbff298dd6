//! The check that compaction has removed no tombstone before a job has read it.
//!
//! A tombstone stays for `delete.retention.ms`, and leaves a gap in the offsets. So a job has missed none unless it finds a
//! gap while it is behind by more than that time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use tailwater_client::{Client, OffsetQuery, Tokio};
use tailwater_source::is_uncompacted;

use crate::loss::AcceptedLoss;
use crate::{InputPartition, JobError, now_ms};

/// Kafka's default `delete.retention.ms`, which is assumed without `DescribeConfigs` on the topic.
const DEFAULT_RETENTION_MS: i64 = 86_400_000;
const CONFIG_AGE_MAX_MS: i64 = 2000;

/// The time by which a job is behind its topics.
#[derive(Default)]
pub(crate) struct TombstoneWatch {
    /// A time before which the job has read all records, or at which it began. Unknown if it continues another's output.
    pub(crate) caught_up_ms: Option<i64>,
    /// A later time, and the end offsets at that time.
    target: (i64, Vec<i64>),
    /// For each topic, the time of a request and the [`retention_ms`] that it found.
    retentions: BTreeMap<Arc<str>, (i64, Option<i64>)>,
}

/// Returns how long a topic keeps tombstones, if it is compacted.
async fn retention_ms(client: &mut Client<Tokio>, topic: &str) -> Result<Option<i64>, JobError> {
    let mut policy = client
        .topic_config_values(&[topic], "cleanup.policy")
        .await?;
    if policy
        .remove(topic)
        .is_some_and(|it| !it.contains("compact"))
    {
        return Ok(None);
    }
    let values = client
        .topic_config_values(&[topic], "delete.retention.ms")
        .await?;
    let configured = values.get(topic).and_then(|it| it.parse().ok());
    Ok(configured.or(Some(DEFAULT_RETENTION_MS)))
}

impl TombstoneWatch {
    pub(crate) fn new(caught_up_ms: Option<i64>) -> Self {
        Self {
            caught_up_ms,
            ..Self::default()
        }
    }

    /// Notes the unread offsets of all partitions, always in the same order. The ends must not be older than `time_ms`.
    pub(crate) fn observe(&mut self, time_ms: i64, unread: &[Range<i64>]) {
        let (target_ms, ends) = &self.target;
        if unread.iter().all(Range::is_empty) {
            self.caught_up_ms = self.caught_up_ms.max(Some(time_ms));
        } else if ends.len() == unread.len() {
            if unread.iter().zip(ends).any(|(it, end)| it.start < *end) {
                return;
            }
            self.caught_up_ms = self.caught_up_ms.max(Some(*target_ms));
        }
        self.target = (time_ms, unread.iter().map(|it| it.end).collect());
    }

    /// Fails if `offsets`, which have this many `records`, may have had a tombstone too. If a user has accepted such a
    /// loss, returns a warning instead.
    pub(crate) async fn check(
        &mut self,
        client: &mut Client<Tokio>,
        (topic, partition): &InputPartition,
        offsets: Range<i64>,
        records: usize,
        accepted: &AcceptedLoss,
    ) -> Result<Option<String>, JobError> {
        // At offset 0, the job has no rows to delete.
        if offsets.start == 0 || offsets.end - offsets.start <= records as i64 {
            return Ok(None);
        }
        let cached = self.retentions.entry(Arc::clone(topic)).or_default();
        if now_ms() - cached.0 > CONFIG_AGE_MAX_MS {
            *cached = (now_ms(), Box::pin(retention_ms(client, topic)).await?);
        }
        let Some(horizon_ms) = cached.1.map(|it| now_ms().saturating_sub(it).max(0)) else {
            return Ok(None);
        };
        let is_recent = match self.caught_up_ms {
            Some(time_ms) => time_ms >= horizon_ms,
            // Then a recent record must precede the gap.
            None => {
                let query = [(Arc::clone(topic), *partition, OffsetQuery::At(horizon_ms))];
                Box::pin(client.offsets_or_end(&query)).await?[0] <= offsets.start
            }
        };
        // Transaction markers and aborted records leave gaps too.
        if is_recent || is_uncompacted(client, topic, *partition, offsets.clone()).await? {
            return Ok(None);
        }
        let loss = format!(
            "the job was behind by more than delete.retention.ms of {topic}, so it may have missed deletions"
        );
        // The tombstones after the accepted offsets are intact until the horizon passes that time.
        let accepted_end = accepted.end_offsets.get(partition);
        if accepted_end > Some(&offsets.start) || accepted.time_ms > horizon_ms {
            Ok(Some(loss))
        } else {
            Err(JobError::Fatal(
                loss + "; create it again with an empty output, or accept that by resuming it with --skip-deleted",
            ))
        }
    }
}
