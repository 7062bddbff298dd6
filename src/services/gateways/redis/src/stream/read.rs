//! The Redis command `XREAD`, which returns the new entries of several streams. A stream is one
//! partition.
//!
//! [`StreamReader::read`] reads each stream once. If that finds nothing and the client wants to
//! wait, [`StreamReader::block`] waits for a stream to grow and reads again. Blocked clients wait
//! on the topic's *feed*, a fetch that all clients with the same credentials share. The feed serves
//! only to wake them, so they hold no connection to a broker.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use tailwater_client::OffsetQuery;
use tailwater_feed::{FeedError, RETRY_PAUSE};
use tailwater_service::GaugeGuard;
use tokio::time::{Instant, sleep, timeout};

use super::range::{Entries, REPLY_BYTES_MAX};
use super::{ReadStart, Snapshot, StreamName};
use crate::error::{RedisError, Result};
use crate::gateway::User;
use crate::resp::Reply;

/// The arguments of `XREAD`.
pub(crate) struct ReadRequest {
    /// The streams to read, of which there is at least one.
    pub(crate) streams: Vec<(StreamName, ReadStart)>,
    /// The most entries of each stream.
    pub(crate) count: usize,
    pub(crate) block: Option<Duration>,
}

/// The progress in one stream.
struct Cursor {
    name: StreamName,
    start: ReadStart,
    /// The ID of the topic, if it existed at the last read.
    topic_id: Option<u128>,
}

impl Cursor {
    /// Returns the next entries. If there are none, the next call continues where this one has
    /// ended.
    async fn read(&mut self, user: &User, count: usize, page_bytes: usize) -> Result<Entries> {
        let stream = Snapshot::take(user, &self.name).await?;

        // A recreated topic has new offsets, to which the cursor's position does not apply.
        let topic_id = stream.as_ref().map(|stream| stream.topic.id.as_u128());
        if self.topic_id.is_some() && self.topic_id != topic_id {
            return Err(RedisError::Invalid("the stream's topic has been deleted"));
        }
        self.topic_id = topic_id;

        let entries = match (&stream, self.start) {
            (None, _) => Entries::default(),
            (Some(stream), ReadStart::End) => {
                // Start at the high watermark, not at the snapshot's end. An open transaction can
                // hide entries between the two, and those are not new.
                self.start = ReadStart::Offset(stream.look_up(OffsetQuery::HighWatermark).await?);
                Entries::default()
            }
            (Some(stream), ReadStart::LastEntry) => {
                Entries::last(stream, stream.offsets.clone(), 1).await?
            }
            (Some(stream), ReadStart::Offset(start)) => {
                let offsets = stream.clamp(&(start..i64::MAX))?;
                Entries::first(stream, offsets, count, Some(page_bytes)).await?
            }
        };

        // Move the cursor to the end of the snapshot. That matters only if there were no entries,
        // because any entry ends the command.
        let end = stream.map_or(0, |stream| stream.offsets.end);
        self.start = ReadStart::Offset(end.max(self.next_offset()));
        Ok(entries)
    }

    fn next_offset(&self) -> i64 {
        match self.start {
            ReadStart::Offset(offset) => offset,
            ReadStart::End | ReadStart::LastEntry => 0,
        }
    }

    /// Waits until the stream has offsets that have not been read.
    async fn wait_for_growth(&self, user: &User) -> Result<(), FeedError> {
        let subscription = user.subscription(&self.name.topic, OffsetQuery::Latest);
        let mut subscriber = subscription.subscribe(subscription.locate().await?)?;
        let partition = self.name.partition() as usize;

        // Also keep waiting while the feed does not have the partition.
        let has_nothing_new = |feed_offsets: &[i64]| {
            let feed_offset = feed_offsets.get(partition);
            feed_offset.is_none_or(|&offset| offset <= self.next_offset())
        };
        while has_nothing_new(subscriber.position().offsets()) {
            subscriber.next(&subscription).await?;
        }
        Ok(())
    }

    /// Waits until another read is due. If there is no feed to wait on, as for a missing topic,
    /// this only pauses, and the next read reports any error.
    async fn wait(&self, user: &User) {
        if self.topic_id.is_none() || self.wait_for_growth(user).await.is_err() {
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// One execution of `XREAD`.
pub(crate) struct StreamReader {
    user: Arc<User>,
    cursors: Vec<Cursor>,
    count: usize,
}

impl StreamReader {
    pub(crate) fn new(user: Arc<User>, request: ReadRequest) -> Self {
        let cursors = request.streams.into_iter().map(|(name, start)| Cursor {
            name,
            start,
            topic_id: None,
        });
        Self {
            user,
            cursors: cursors.collect(),
            count: request.count,
        }
    }

    /// Returns the reply if any stream has entries.
    pub(crate) async fn read(&mut self) -> Result<Option<Reply>> {
        let page_bytes = REPLY_BYTES_MAX / self.cursors.len();
        let mut found = Vec::new();
        for cursor in &mut self.cursors {
            let entries = Box::pin(cursor.read(&self.user, self.count, page_bytes)).await?;
            if !entries.is_empty() {
                found.push([
                    Reply::bulk(cursor.name.to_string()),
                    entries.into_reply(&self.user),
                ]);
            }
        }
        Ok((!found.is_empty()).then_some(Reply::Pairs(found)))
    }

    /// Waits up to `time` for entries, after [`Self::read`] has found none. Reads once more when
    /// the time is over, so that an unavailable stream gives an error instead of seeming empty.
    pub(crate) async fn block(mut self, time: Duration) -> Result<Reply> {
        let _blocked = GaugeGuard::new(&self.user.gateway.metrics.blocked_clients);
        let began = Instant::now();
        while let Some(remaining) = time.checked_sub(began.elapsed()) {
            let waits = Vec::from_iter(
                self.cursors
                    .iter()
                    .map(|cursor| Box::pin(cursor.wait(&self.user))),
            );
            _ = timeout(remaining, select_all(waits)).await;
            if let Some(reply) = self.read().await? {
                return Ok(reply);
            }
        }
        Ok(Reply::NullArray)
    }
}
