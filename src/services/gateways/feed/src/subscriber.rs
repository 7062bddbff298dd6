//! One subscriber's progress through a topic. A gateway calls [`Subscriber::next`] whenever its
//! client can take more records.
//!
//! - A *feed* is the one fetch that the subscribers of a topic share.
//! - A *chunk* is the records of one fetch in one partition.
//! - The *ring* is the feed's buffer of the newest chunks.
//! - A *fallback fetch* is one that a subscriber makes for itself when it is behind the ring.
//! - A partition is *unlocated* while the subscriber has no offset in it, because the partition has
//!   had no leader since the subscription began.
//!
//! The [`Cursor`] decides, without I/O, which partition to read next and whether its records are in
//! the ring. [`Subscriber::next`] acts on that: it takes events from the ring, waits for the feed,
//! or makes a fallback fetch.

use std::sync::Arc;

use bytes::Bytes;
use tailwater_service::lock;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::feed::Feed;
use crate::ring::{Chunk, Lookup, Ring};
use crate::{FeedError, Position, RETRY_PAUSE, Subscription};

/// The size at which a subscriber takes no more events at once.
pub const BATCH_BYTES: usize = 8 << 10;

/// A record, or only a new position.
#[derive(Debug, PartialEq, Eq)]
pub struct Event {
    /// The position after the event, as the text of a [`Position`].
    pub position: String,
    /// The rendered record.
    pub record: Option<Bytes>,
}

/// The source of a subscriber's next records.
enum Source {
    Ring(Arc<Chunk>),
    /// A fallback fetch of this partition.
    Fallback(usize),
    /// No records: an unlocated partition has got its offset.
    Located,
}

/// A position, and the rules for advancing it.
struct Cursor {
    position: Position,
    /// For each partition, whether a broker has confirmed that the offset is in range.
    is_confirmed: Vec<bool>,
    /// The partition to look at first, so that a busy partition does not starve the others.
    next_partition: usize,
    /// The partitions in which the subscriber has no offset yet, because they have had no leader
    /// since the subscription began. See [`Subscriber::unlocated`].
    unlocated: Vec<usize>,
}

impl Cursor {
    fn new(position: Position, is_confirmed: bool) -> Self {
        Self {
            is_confirmed: vec![is_confirmed; position.offsets.len()],
            position,
            next_partition: 0,
            unlocated: Vec::new(),
        }
    }

    /// Returns the source of the next records, or `None` if the subscriber has read everything.
    fn next_source(&mut self, ring: &Ring) -> Option<Source> {
        // An unlocated partition begins where the feed is once it has started that partition.
        for (index, partition) in self.unlocated.iter().enumerate() {
            if let Some(end) = ring.end(*partition) {
                self.position.offsets[*partition] = end;
                self.unlocated.remove(index);
                return Some(Source::Located);
            }
        }

        // Extend the position to added partitions, which are read from their very beginning.
        let count = ring.partition_count().max(self.position.offsets.len());
        self.position.offsets.resize(count, 0);
        self.is_confirmed.resize(count, true);

        for partition in (0..count).map(|step| (self.next_partition + step) % count) {
            let source = match ring.look_up(partition, self.position.offsets[partition]) {
                Lookup::Found(chunk) => Source::Ring(chunk),
                Lookup::Behind => Source::Fallback(partition),
                // The offset came from a client, and is ahead of the feed. Ask a broker whether it
                // is valid: the client may come from a gateway that is further ahead, or the log
                // may have been truncated.
                Lookup::Ahead if !self.is_confirmed[partition] => Source::Fallback(partition),
                Lookup::Ahead | Lookup::Pending => continue,
            };
            self.next_partition = partition + 1;
            return Some(source);
        }
        None
    }

    /// Takes up to about [`BATCH_BYTES`] of events from a chunk that covers the position. If the
    /// chunk has no further record, the only event is the new position.
    fn advance(&mut self, chunk: &Chunk) -> Vec<Event> {
        let offset = self.position.offsets[chunk.partition];
        let first = chunk.records.partition_point(|(at, _)| *at < offset);

        let mut events = Vec::new();
        let mut bytes = 0;
        for index in first.. {
            // The position after a record is the following record's offset, which skips any offsets
            // without records in between.
            let following = chunk.records.get(index + 1).map(|(at, _)| *at);
            self.position.offsets[chunk.partition] = following.unwrap_or(chunk.next_offset);
            let event = Event {
                position: self.position.to_string(),
                record: chunk.records.get(index).map(|(_, bytes)| bytes.clone()),
            };

            bytes += event.position.len() + event.record.as_ref().map_or(0, Bytes::len);
            events.push(event);
            if following.is_none() || bytes >= BATCH_BYTES {
                break;
            }
        }
        events
    }
}

/// A subscriber whose position is known. It has no queue: it reads the ring, or fetches, when it is
/// asked for events.
pub struct Subscriber {
    feed: Arc<Feed>,
    changes: watch::Receiver<Option<FeedError>>,
    cursor: Cursor,
    /// The chunk of a fallback fetch that has been sent in part.
    current: Option<Arc<Chunk>>,
}

impl Subscriber {
    pub(crate) fn new(
        subscription: &Subscription,
        position: Position,
        is_confirmed: bool,
    ) -> Result<Self, FeedError> {
        let (feed, changes) = subscription.feeds.join(subscription, position.topic_id)?;
        Ok(Self {
            feed,
            changes,
            cursor: Cursor::new(position, is_confirmed),
            current: None,
        })
    }

    pub(crate) fn with_unlocated(mut self, partitions: Vec<usize>) -> Self {
        self.cursor.unlocated = partitions;
        self
    }

    /// Returns the partitions that have been unavailable since
    /// [`Subscription::subscribe_available`]. Their offset is 0.
    ///
    /// When such a partition returns, [`Self::next`] moves to its end and yields no events. The
    /// caller must fetch any earlier records that it needs itself.
    #[must_use]
    pub fn unlocated(&self) -> &[usize] {
        &self.cursor.unlocated
    }

    /// Returns the position after the last event.
    #[must_use]
    pub fn position(&self) -> &Position {
        &self.cursor.position
    }

    /// Moves one partition of the position to `offset`, to continue after [`Self::next`] has found
    /// it out of range.
    pub fn seek(&mut self, partition: usize, offset: i64) {
        self.cursor.position.offsets[partition] = offset;
        self.current = None;
    }

    /// Waits for the next events. `subscription` must be the one that created this subscriber.
    ///
    /// # Errors
    /// Fails if the topic is gone, the position is out of range, access is lost, or no new feed can
    /// start. Failed fetches are otherwise retried.
    pub async fn next(&mut self, subscription: &Subscription) -> Result<Vec<Event>, FeedError> {
        loop {
            let failure = self.changes.borrow_and_update().clone();
            match failure {
                // The feed has ended, but this subscriber's own offset may still be valid. Join a
                // new feed, with the position unconfirmed (`false`), so that a broker checks it.
                Some(error) if error.is_out_of_range() || error.is_transient() => {
                    sleep(RETRY_PAUSE).await;
                    *self = Self::new(subscription, self.position().clone(), false)?
                        .with_unlocated(self.unlocated().to_vec());
                    continue;
                }
                Some(error) => return Err(error),
                None => {}
            }

            // Finish the chunk of a fallback fetch first.
            if let Some(chunk) = self.current.take() {
                let events = self.cursor.advance(&chunk);
                let offset = self.position().offsets[chunk.partition];
                if offset < chunk.next_offset {
                    self.current = Some(chunk);
                }
                return Ok(events);
            }

            let source = self.cursor.next_source(&lock(&self.feed.ring));
            match source {
                // Do not keep the chunk in `current`. Stalled subscribers would fill the memory
                // with evicted chunks, and so stop the feed.
                Some(Source::Ring(chunk)) => return Ok(self.cursor.advance(&chunk)),
                Some(Source::Fallback(partition)) => self.fall_back(partition).await?,
                Some(Source::Located) => return Ok(Vec::new()),
                None => _ = self.changes.changed().await,
            }
        }
    }

    /// Makes a fallback fetch, and keeps its chunk in [`Self::current`]. Pauses if the fetch makes
    /// no progress, and fails only with a permanent error.
    async fn fall_back(&mut self, partition: usize) -> Result<(), FeedError> {
        let offset = self.position().offsets[partition];
        let mut task = self.feed.spawn_fallback(partition, offset);
        match task.join_next().await.and_then(Result::ok) {
            Some(Ok(chunk)) => {
                // The broker has accepted the offset, even if it has no records there yet. That
                // counts as progress the first time.
                let was_confirmed =
                    std::mem::replace(&mut self.cursor.is_confirmed[partition], true);
                self.current = chunk.map(Arc::new);
                if self.current.is_some() || !was_confirmed {
                    return Ok(());
                }
            }
            Some(Err(error)) if !error.is_transient() && !error.is_unknown_topic() => {
                return Err(error);
            }
            // Retry after a transient error, an unknown topic or a panic. If the topic is really
            // gone, the feed ends with that error.
            _ => {}
        }
        sleep(RETRY_PAUSE).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
