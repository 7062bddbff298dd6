//! The range of offsets that a Redis stream has at one moment, and fetching from that range. A
//! stream is one partition.
//!
//! Every command that reads a stream begins with [`Snapshot::take`], which checks the user's
//! permission and looks up the partition's offsets. The command then calls [`Snapshot::fetch`]
//! until it has read enough, or until the snapshot's deadline has passed.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{OffsetLookup, OffsetQuery, Record, Topic, Undecodable};
use tailwater_feed::{FeedError, decode_queue};
use tokio::time::Instant;

use super::{StreamName, id_of};
use crate::error::{RedisError, Result};
use crate::gateway::User;

/// The time after which a command starts no further fetch of a stream.
const SCAN_TIMEOUT: Duration = Duration::from_secs(20);
/// The wait for records that are known to exist, but are in tiered storage or not yet confirmed by
/// a new leader.
const FETCH_WAIT: Duration = Duration::from_millis(100);
const FETCH_BYTES: usize = 4 << 20;
/// The Unix times in milliseconds from 2001 to 2286.
const PLAUSIBLE_TIMES_MS: Range<i64> = 1_000_000_000_000..10_000_000_000_000;

/// A stream that the user may read. Records that are added later are not part of it.
pub(crate) struct Snapshot<'a> {
    pub(super) user: &'a User,
    pub(super) topic: Arc<Topic>,
    pub(super) partition: i32,
    /// From the log start offset to the last stable offset.
    pub(crate) offsets: Range<i64>,
    deadline: Instant,
}

impl<'a> Snapshot<'a> {
    /// Looks up a stream. Returns `None` if its topic does not exist.
    pub(crate) async fn take(user: &'a User, name: &StreamName) -> Result<Option<Self>> {
        user.require_read(&name.topic).await?;
        let Some(topic) = user.find_topic("Read", &name.topic).await? else {
            return Ok(None);
        };
        name.check(topic.partitions.len())?;

        let mut stream = Self {
            user,
            topic,
            partition: name.partition(),
            offsets: 0..0,
            deadline: Instant::now() + SCAN_TIMEOUT,
        };
        let start = stream.look_up(OffsetQuery::Earliest).await?;
        let end = stream.look_up(OffsetQuery::Latest).await?;
        stream.offsets = start..end;
        Ok(Some(stream))
    }

    /// Returns the partition's current offset for a query.
    pub(super) async fn look_up(&self, at: OffsetQuery) -> Result<i64> {
        let mut client = self.user.caller.client().await?;
        let query = [OffsetLookup::new(
            Arc::clone(&self.topic.name),
            self.partition,
            at,
        )];
        let found = Box::pin(client.offsets_or_end(&query)).await;
        Ok(self.user.audited("Read", &self.topic.name, found)?[0])
    }

    /// Returns the part of `wanted` that is in the stream.
    ///
    /// # Errors
    /// A bound looks like a timestamp, as IDs do in Redis, and is far beyond the stream's end.
    /// Taking it as an offset would select the wrong entries.
    pub(super) fn clamp(&self, wanted: &Range<i64>) -> Result<Range<i64>> {
        // A Redis client may send a time as an ID, such as `1700000000000-0`.
        let is_time =
            |bound: i64| PLAUSIBLE_TIMES_MS.contains(&bound) && bound / 2 > self.offsets.end;
        if is_time(wanted.start) || is_time(wanted.end) {
            return Err(RedisError::Invalid(
                "the ID is a time, but the IDs of this server are offsets",
            ));
        }
        Ok(wanted.start.max(self.offsets.start)..wanted.end.min(self.offsets.end))
    }

    /// Fetches some records from the start of `offsets`, and advances the start past those records
    /// and any gaps. The result can be empty even if records remain.
    pub(super) async fn fetch(
        &self,
        offsets: &mut Range<i64>,
    ) -> Result<Vec<Result<Record, Undecodable>>> {
        if Instant::now() >= self.deadline {
            return Err(RedisError::ScanTimedOut);
        }
        let User {
            gateway, caller, ..
        } = self.user;
        gateway.metrics.stream_fetches.inc();

        // Point a pooled consumer at the range.
        let mut lease = gateway.consumers.acquire(caller).await?;
        let consumer = &mut lease.client;
        consumer.poll_bytes_max = FETCH_BYTES;
        consumer.stop_offset = offsets.end;
        consumer.limit_decoding(decode_queue(&caller.principal()));
        consumer.clear();
        consumer.assign(&self.topic.name, self.partition, offsets.start);
        let polled = Box::pin(consumer.poll(FETCH_WAIT))
            .await
            .map_err(FeedError::from);

        // If retention has deleted the records since the snapshot, skip to the new log start.
        if polled.as_ref().is_err_and(FeedError::is_out_of_range) {
            let log_start = self.look_up(OffsetQuery::Earliest).await?;
            if log_start > offsets.start {
                offsets.start = log_start.min(offsets.end);
                return Ok(Vec::new());
            }
        }

        let fetched = self.user.audited("Read", &self.topic.name, polled)?.pop();
        consumer.release_buffers();
        gateway.consumers.release(*lease);
        let Some(fetched) = fetched else {
            return Ok(Vec::new());
        };
        offsets.start = fetched.next_offset;
        Ok(fetched.into_entries().collect())
    }

    /// Returns the error of a reply that would have to include `record`.
    pub(super) fn undecodable(&self, record: Undecodable) -> RedisError {
        RedisError::Undecodable {
            topic: self.topic.name.to_string(),
            id: id_of(record.offset),
            record: Box::new(record),
        }
    }
}
