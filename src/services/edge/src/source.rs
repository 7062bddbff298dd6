//! Reads the local topics, and checks that they are still the logs that the positions refer to.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Client, Consumer, Fetched, OffsetQuery, Tokio};
use uuid::Uuid;

use crate::checkpoint::{Fingerprint, Position};
use crate::error::{EdgeError, Result};
use crate::site::describe;

/// Only partitions with records are fetched, so this applies to open transactions and tiered storage.
const FETCH_WAIT: Duration = Duration::from_millis(100);

pub(crate) struct TopicBounds {
    pub(crate) name: Arc<str>,
    pub(crate) id: Uuid,
    /// The log start offset and the high watermark of each partition.
    pub(crate) bounds: BTreeMap<i32, (i64, i64)>,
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
pub(crate) enum Discontinuity {
    /// The topic has another ID.
    Replaced,
    /// The log lacks forwarded records, or has others in their place. It is unchanged below this offset.
    RolledBack(i64),
    /// The log starts at this later offset.
    Deleted(i64),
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

    /// Fetches once, and decodes records until they exceed `bytes` of memory. Returns `None` without progress.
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

    /// Compares a position with the log. Leader epochs cannot do that: copies of a disk go on to use the same ones.
    pub(crate) async fn check(
        &mut self,
        topic: &TopicBounds,
        partition: i32,
        position: &Position,
    ) -> Result<Option<Discontinuity>> {
        let Some(&(start, end)) = topic
            .bounds
            .get(&partition)
            .filter(|_| topic.id == position.topic_id)
        else {
            return Ok(Some(Discontinuity::Replaced));
        };
        if position.offset < start {
            return Ok(Some(Discontinuity::Deleted(start)));
        }
        let mut verified_end = start;
        let mut differs = position.offset > end;
        for expected in position.fingerprints.iter().rev() {
            if !(start..end).contains(&expected.0) {
                continue;
            }
            let found = self
                .fingerprint_at(&topic.name, partition, expected.0)
                .await?;
            if found == Some(*expected) {
                verified_end = expected.0 + 1;
                break;
            }
            // A record that is missing may have been compacted.
            differs |= found.is_some();
        }
        if !differs && verified_end < position.offset {
            differs = self
                .has_newer_record(&topic.name, partition, verified_end, position)
                .await?;
        }
        Ok(differs.then_some(Discontinuity::RolledBack(verified_end)))
    }

    async fn fingerprint_at(
        &mut self,
        topic: &str,
        partition: i32,
        offset: i64,
    ) -> Result<Option<Fingerprint>> {
        match Box::pin(self.client().records_at(topic, partition, &[offset], 1)).await? {
            (records, []) => Ok(records.first().map(Fingerprint::of)),
            _ => Err(EdgeError::Unavailable(format!(
                "offset {offset} of {topic}-{partition}"
            ))),
        }
    }

    /// Returns whether a record between `from` and the position is newer than all that were forwarded.
    async fn has_newer_record(
        &mut self,
        topic: &Arc<str>,
        partition: i32,
        from: i64,
        position: &Position,
    ) -> Result<bool> {
        let query = [(
            Arc::clone(topic),
            partition,
            OffsetQuery::At(position.timestamp_max.saturating_add(1)),
        )];
        let found = Box::pin(self.client().offsets(&query)).await?[0];
        let mut offset = found.unwrap_or(i64::MAX).max(from);
        // The lookup also finds transaction markers and aborted records.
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
