//! Reads the local topics of an edge *site* (this broker) for forwarding, and checks that they are
//! still the logs that the stored positions refer to.
//!
//! A site's disk can be restored from an image, which *rolls back* its logs. An [`InputCursor`]
//! compares a position with the log's offsets and judges each loss, as it does for stream
//! processing jobs. A job stops after a rollback, but a site continues, so a site must also find
//! out how much of the log is unchanged. [`LogReader::check`] does that with the *fingerprints* of
//! a [`Position`], which are the offsets and hashes of some forwarded records.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Client, Consumer, Fetched, FoundRecords, OffsetLookup, OffsetQuery, Tokio};
use tailwater_source::{InputCursor, Loss, LossPolicy, Verdict};
use uuid::Uuid;

use crate::checkpoint::{Fingerprint, Position};
use crate::error::{EdgeError, Result};
use crate::site::describe;

/// How long a fetch waits. Only partitions with records are fetched, so it waits only for open
/// transactions and tiered storage.
const FETCH_WAIT: Duration = Duration::from_millis(100);

/// A topic's identity and offsets at one time.
pub(crate) struct TopicBounds {
    pub(crate) name: Arc<str>,
    pub(crate) id: Uuid,
    /// The offsets of each partition, from the log start to the high watermark.
    pub(crate) bounds: BTreeMap<i32, Range<i64>>,
}

impl TopicBounds {
    pub(crate) async fn load(client: &mut Client<Tokio>, name: &str) -> Result<Self> {
        let topic = describe(client, name).await?;
        let bounds = Box::pin(client.bounds(&topic)).await?;
        if bounds.len() < topic.partitions.len() {
            return Err(EdgeError::Unavailable(format!("a partition of {name}")));
        }
        Ok(Self {
            name: Arc::clone(&topic.name),
            id: topic.id,
            bounds,
        })
    }
}

/// The reason why forwarding cannot continue at a position.
pub(crate) struct Discontinuity {
    pub(crate) loss: Loss,
    /// Whether the log has only lost old records (`Warn`), or was replaced or rolled back
    /// (`Reset`).
    pub(crate) verdict: Verdict,
    /// The offset at which to resume. Every record before it is forwarded or gone.
    pub(crate) resume_at: i64,
}

/// The outcome of looking up a position's fingerprints in the log.
struct Comparison {
    /// The offset below which the log is known to be the one that was forwarded.
    verified_end: i64,
    /// Whether another record is in the place of a forwarded one.
    has_replaced_record: bool,
}

/// A reader of committed records, from one partition at a time.
pub(crate) struct LogReader(Consumer<Tokio>);

impl LogReader {
    pub(crate) fn new(client: Client<Tokio>) -> Self {
        Self(Consumer::new(client))
    }

    pub(crate) fn client(&mut self) -> &mut Client<Tokio> {
        self.0.client()
    }

    /// Fetches once, and decodes records until they exceed `bytes` of memory. Returns `None`
    /// without progress.
    pub(crate) async fn read(
        &mut self,
        topic: &Arc<str>,
        partition: i32,
        offsets: Range<i64>,
        bytes: usize,
    ) -> Result<Option<Fetched>> {
        let consumer = &mut self.0;
        consumer.clear();
        consumer.assign(topic, partition, offsets.start);
        consumer.stop_offset = offsets.end;
        consumer.poll_bytes_max = bytes;
        let polled = Box::pin(consumer.poll(FETCH_WAIT)).await;
        consumer.release_buffers();
        Ok(polled?.pop())
    }

    /// Compares a position with the log, and returns why forwarding cannot continue there, if so.
    pub(crate) async fn check(
        &mut self,
        topic: &TopicBounds,
        partition: i32,
        position: &Position,
    ) -> Result<Option<Discontinuity>> {
        let mut cursor = InputCursor::new(
            Arc::clone(&topic.name),
            position.topic_id,
            LossPolicy::Report,
        );
        cursor.seek(partition, position.offset);
        let discontinuity = |loss, resume_at| Discontinuity {
            loss,
            verdict: cursor.judge(partition, loss),
            resume_at,
        };

        // Compare the topic ID and the offsets first. A recreated topic resumes at 0, and a
        // position before the log start resumes there.
        let truncation = match cursor.check(partition, topic.id, topic.bounds.get(&partition)) {
            Some(loss @ Loss::Recreated) => return Ok(Some(discontinuity(loss, 0))),
            Some(loss @ Loss::Deleted { log_start, .. }) => {
                return Ok(Some(discontinuity(loss, log_start)));
            }
            truncation => truncation,
        };

        // The log may also have been truncated and have grown again. Leader epochs cannot show
        // that, because copies of a disk go on to use the same epochs.
        let Comparison {
            verified_end,
            has_replaced_record,
        } = self
            .compare_fingerprints(topic, partition, position)
            .await?;
        if let Some(loss) = truncation {
            return Ok(Some(discontinuity(loss, verified_end)));
        }

        // If compaction has removed the last forwarded records, their fingerprints prove nothing. A
        // rollback then shows only as a record below the position that is newer than all forwarded
        // records.
        let has_diverged = has_replaced_record
            || (verified_end < position.offset
                && self
                    .has_newer_record(&topic.name, partition, verified_end, position)
                    .await?);
        let loss = Loss::Diverged {
            position: position.offset,
        };
        Ok(has_diverged.then(|| discontinuity(loss, verified_end)))
    }

    /// Looks up a position's fingerprints in the log, newest first, until one matches.
    async fn compare_fingerprints(
        &mut self,
        topic: &TopicBounds,
        partition: i32,
        position: &Position,
    ) -> Result<Comparison> {
        let available = &topic.bounds[&partition];
        let mut comparison = Comparison {
            verified_end: available.start,
            has_replaced_record: false,
        };
        for expected in position.fingerprints.iter().rev() {
            let offset = expected.offset();
            if !available.contains(&offset) {
                continue;
            }
            match self.fingerprint_at(&topic.name, partition, offset).await? {
                Some(found) if found == *expected => {
                    comparison.verified_end = offset + 1;
                    break;
                }
                Some(_) => comparison.has_replaced_record = true,
                // The record may have been compacted, which proves nothing.
                None => {}
            }
        }
        Ok(comparison)
    }

    /// Returns the fingerprint of the record at an offset, or `None` if there is no record.
    async fn fingerprint_at(
        &mut self,
        topic: &str,
        partition: i32,
        offset: i64,
    ) -> Result<Option<Fingerprint>> {
        // `pending` lists the offsets for which the broker has not answered yet.
        match Box::pin(self.client().records_at(topic, partition, &[offset], 1)).await? {
            FoundRecords {
                records,
                pending: [],
            } => Ok(records.first().map(Fingerprint::of)),
            _ => Err(EdgeError::Unavailable(format!(
                "offset {offset} of {topic}-{partition}"
            ))),
        }
    }

    /// Returns whether a record between `from` and the position is newer than all that were
    /// forwarded.
    async fn has_newer_record(
        &mut self,
        topic: &Arc<str>,
        partition: i32,
        from: i64,
        position: &Position,
    ) -> Result<bool> {
        // Find the first offset with a later timestamp.
        let query = [OffsetLookup::new(
            Arc::clone(topic),
            partition,
            OffsetQuery::At(position.timestamp_max.saturating_add(1)),
        )];
        let found = Box::pin(self.client().offsets(&query)).await?[0];
        let mut offset = found.unwrap_or(i64::MAX).max(from);

        // The lookup also finds transaction markers and aborted records, so read on to the first
        // committed record.
        while offset < position.offset {
            let fetched = self
                .read(topic, partition, offset..position.offset, 1)
                .await?;
            let fetched = fetched.ok_or_else(|| {
                EdgeError::Unavailable(format!("offset {offset} of {topic}-{partition}"))
            })?;
            if let Some(record) = fetched.records.first() {
                return Ok(record.timestamp > position.timestamp_max);
            }
            offset = fetched.next_offset;
        }
        Ok(false)
    }
}
