//! The range of offsets that a Redis stream has at one moment, and fetching from that range. A
//! stream is one partition.
//!
//! Every command that reads a stream begins with [`Snapshot::take`], which checks the user's
//! permission and looks up the partition's offsets. The command then calls [`Snapshot::fetch`]
//! until it has read enough, or until the snapshot's deadline has passed.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{OffsetLookup, OffsetQuery, Topic, Undecodable};
use tailwater_feed::{FeedError, decode_queue};
use tailwater_security::Operation;
use tokio::time::Instant;

use super::{EntryId, StoredEntry, StreamName};
use crate::cache::LogId;
use crate::error::{RedisError, Result};
use crate::gateway::User;

/// The time after which a command starts no further fetch of a stream.
const SCAN_TIMEOUT: Duration = Duration::from_secs(20);
/// The wait for records that are known to exist, but are in tiered storage or not yet confirmed by
/// a new leader.
const FETCH_WAIT: Duration = Duration::from_millis(100);
const FETCH_BYTES: usize = 4 << 20;

/// A stream that the user may read. Records that are added later are not part of it.
pub(crate) struct Snapshot<'a> {
    pub(crate) user: &'a User,
    pub(crate) topic: Arc<Topic>,
    pub(super) partition: i32,
    /// From the log start offset to the last stable offset.
    pub(crate) offsets: Range<i64>,
    deadline: Instant,
}

impl<'a> Snapshot<'a> {
    /// Looks up a stream. Returns `None` if its topic does not exist.
    pub(crate) async fn take(user: &'a User, name: &StreamName) -> Result<Option<Self>> {
        user.require(Operation::Read, &name.topic).await?;
        let Some(topic) = user.find_topic("Read", &name.topic).await? else {
            return Ok(None);
        };
        name.check(topic.partitions.len())?;

        let mut stream = Self::empty(user, topic, name.partition());
        stream.refresh().await?;
        Ok(Some(stream))
    }

    /// Creates a snapshot without offsets.
    pub(crate) fn empty(user: &'a User, topic: Arc<Topic>, partition: i32) -> Self {
        Self {
            user,
            topic,
            partition,
            offsets: 0..0,
            deadline: Instant::now() + SCAN_TIMEOUT,
        }
    }

    /// Looks up the partition's current offsets.
    pub(crate) async fn refresh(&mut self) -> Result<()> {
        let start = self.look_up(OffsetQuery::Earliest).await?;
        let end = self.look_up(OffsetQuery::Latest).await?;
        self.offsets = start..end;
        Ok(())
    }

    /// Fails with [`RedisError::StreamDeleted`] if the topic is gone, or another has taken its name.
    pub(crate) async fn check_exists(&self) -> Result<()> {
        match self.user.find_topic("Read", &self.topic.name).await? {
            Some(current) if current.id == self.topic.id => Ok(()),
            _ => Err(RedisError::StreamDeleted),
        }
    }

    pub(crate) fn topic_id(&self) -> u128 {
        self.topic.id.as_u128()
    }

    pub(crate) fn log(&self) -> LogId {
        LogId::new(&self.topic, self.partition)
    }

    /// Returns the partition's current offset for a query.
    pub(crate) async fn look_up(&self, at: OffsetQuery) -> Result<i64> {
        let mut client = self.user.caller.client().await?;
        let query = [OffsetLookup::new(
            Arc::clone(&self.topic.name),
            self.partition,
            at,
        )];
        let found = Box::pin(client.offsets_or_end(&query)).await;
        Ok(self.user.audited("Read", &self.topic.name, found)?[0])
    }

    /// Fetches some entries from the start of `offsets`, and advances the start past those entries
    /// and any gaps. The result can be empty even if records remain.
    pub(crate) async fn fetch(&self, offsets: &mut Range<i64>) -> Result<Vec<StoredEntry>> {
        let mut entries = self.fetch_with_placeholders(offsets).await?;
        entries.retain(|entry| !entry.is_placeholder);
        Ok(entries)
    }

    /// Like [`Self::fetch`], but also returns the records that only hold an ID.
    pub(super) async fn fetch_with_placeholders(
        &self,
        offsets: &mut Range<i64>,
    ) -> Result<Vec<StoredEntry>> {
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

        // The fetch names its topic, so it waits in vain or fails if the stream has been replaced.
        if !polled.as_ref().is_ok_and(|fetched| !fetched.is_empty()) {
            self.check_exists().await?;
        }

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
        offsets.start = fetched.next_offset.min(offsets.end);
        let entries = fetched.into_entries();
        let entries = entries.filter_map(|record| StoredEntry::new(record, self.topic_id()));
        Ok(entries.collect())
    }

    /// Returns the error of a reply that would have to include `record`.
    pub(super) fn undecodable(&self, id: EntryId, record: Undecodable) -> RedisError {
        RedisError::Undecodable {
            topic: self.topic.name.to_string(),
            id,
            record: Box::new(record),
        }
    }
}
