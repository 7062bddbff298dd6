//! Fetches a topic once for all of a gateway's subscribers that have the same credentials and want
//! the same format. The newest records are kept in memory, where each subscriber reads them at its
//! own pace.
//!
//! - A *feed* is one such shared fetch.
//! - A *login* is the credentials that its subscribers share.
//! - To *render* records is to convert them to the gateway's format.
//! - A *fetcher* is a task that fetches new records from one leader and renders them.
//! - A *chunk* is the result of one fetch in one partition.
//! - The *ring* is a bounded buffer of the newest chunks.
//! - A *fallback fetch* is made by a subscriber that is behind the ring. Only that subscriber reads
//!   its chunk.
//!
//! [`Feed::run`] watches the topic's metadata and keeps one fetcher running for each leader.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tailwater_client::{Consumer, Fetched, OffsetLookup, OffsetQuery, Tokio, Topic};
use tailwater_service::{Budget, Caller, LoginId, lock, with_permit};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::feeds::{FALLBACK_MEMORY, SHARED_MEMORY, ring_bytes_max};
use crate::ring::{Chunk, Ring};
use crate::topic::{check_topic, describe};
use crate::{FeedError, Feeds, RETRY_PAUSE, Render, Subscription, decode_queue, log_undecodable};

const METADATA_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive lookups after which a topic counts as deleted. One broker's metadata
/// can lag.
const MISSING_LOOKUPS_MAX: u32 = 3;
const FETCH_WAIT: Duration = Duration::from_millis(500);
const FETCH_BYTES: usize = 512 << 10;
/// The most fetchers of a feed. Up to this number, each leader has its own fetcher, so that a long
/// poll at an idle leader delays no other leader.
const FETCHERS_MAX: i32 = 16;
const FALLBACK_BYTES: usize = 256 << 10;
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(20);
/// The most concurrent fallback fetches of one feed.
const FEED_FALLBACKS_MAX: usize = 8;
/// The approximate memory for a chunk, without its records.
const CHUNK_BYTES: usize = 256;

/// The settings that subscribers must have in common to share a feed.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct FeedKey {
    pub(crate) login: LoginId,
    pub(crate) topic: Arc<str>,
    pub(crate) topic_id: u128,
    pub(crate) format_id: u32,
}

/// The records of one topic, fetched and rendered once for all subscribers of one login.
pub(crate) struct Feed {
    pub(crate) key: FeedKey,
    pub(crate) ring: Mutex<Ring>,
    /// Notifies subscribers of every change to the ring. Holds the error that has ended the feed,
    /// if any.
    pub(crate) changes: watch::Sender<Option<FeedError>>,
    feeds: Arc<Feeds>,
    caller: Caller,
    renderer: Arc<dyn Render>,
    fallbacks: Semaphore,
    /// The consumers for fallback fetches that are not in use.
    idle_consumers: Mutex<Vec<Consumer<Tokio>>>,
}

impl Feed {
    pub(crate) fn new(key: FeedKey, subscription: &Subscription) -> Self {
        Self {
            key,
            ring: Mutex::default(),
            changes: watch::Sender::new(None),
            feeds: Arc::clone(&subscription.feeds),
            caller: subscription.caller.clone(),
            renderer: Arc::clone(&subscription.renderer),
            fallbacks: Semaphore::new(FEED_FALLBACKS_MAX),
            idle_consumers: Mutex::default(),
        }
    }

    /// Fetches until the feed fails or has no subscribers.
    pub(crate) async fn run(self: Arc<Self>) {
        let error = tokio::select! {
            error = Box::pin(self.follow_metadata()) => error,
            () = self.until_unused() => return,
        };
        self.feeds.remove(&self.key);
        self.changes.send_replace(Some(error));
    }

    /// Waits until the feed has no subscribers, and removes it. Meanwhile releases unneeded memory.
    async fn until_unused(&self) {
        while !self.feeds.remove_if_unused(self) {
            sleep(METADATA_INTERVAL).await;

            // The ring's share of the memory shrinks when other feeds start. Also close one idle
            // consumer in each interval.
            lock(&self.ring).trim(ring_bytes_max());
            lock(&self.idle_consumers).pop();
        }
    }

    /// Keeps one fetcher running for each leader, and returns the first error that retrying cannot
    /// resolve.
    async fn follow_metadata(self: &Arc<Self>) -> FeedError {
        let mut fetchers = JoinSet::new();
        let mut assignment = HashMap::new();
        let mut missing_lookups = 0;
        loop {
            match Box::pin(self.describe()).await {
                Ok(topic) => {
                    missing_lookups = 0;
                    let current = partitions_by_fetcher(&topic);
                    if current != assignment {
                        // Wait for the old fetchers to stop, so that each partition has only one
                        // fetcher.
                        fetchers.shutdown().await;
                        for partitions in current.values() {
                            fetchers.spawn(Arc::clone(self).run_fetcher(partitions.clone()));
                        }
                        assignment = current;
                    }
                }
                Err(error) if error.is_transient() => {}
                Err(error) if error.is_unknown_topic() => {
                    missing_lookups += 1;
                    if missing_lookups == MISSING_LOOKUPS_MAX {
                        return error;
                    }
                }
                Err(error) => return error,
            }

            // A fetcher ends only with a permanent error, or a panic.
            tokio::select! {
                Some(ended) = fetchers.join_next() => {
                    return ended.unwrap_or(FeedError::FetchFailed);
                }
                () = sleep(METADATA_INTERVAL) => {}
            }
        }
    }

    async fn describe(&self) -> Result<Arc<Topic>, FeedError> {
        let mut client = self.caller.client().await?;
        let topic = describe(&mut client, &self.key.topic).await?;
        check_topic(&topic, self.key.topic_id)?;
        Ok(topic)
    }

    async fn connect(&self) -> Result<Consumer<Tokio>, FeedError> {
        let mut consumer = Consumer::new(self.caller.connect().await?);
        consumer.limit_decoding(decode_queue(&self.caller.principal()));
        Ok(consumer)
    }

    /// Fetches some partitions, with retries, and returns the first permanent error.
    async fn run_fetcher(self: Arc<Self>, partitions: Vec<i32>) -> FeedError {
        loop {
            let Err(error) = Box::pin(self.fetch_shared(&partitions)).await;
            // Retry an unknown topic too. `follow_metadata` decides whether the topic is gone.
            if !error.is_transient() && !error.is_unknown_topic() {
                return error;
            }
            tracing::debug!(topic = &*self.key.topic, %error, "shared fetch failed");
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Connects, and appends the new records of some partitions to the ring until a fetch fails.
    async fn fetch_shared(
        &self,
        partitions: &[i32],
    ) -> Result<std::convert::Infallible, FeedError> {
        let topic = &self.key.topic;
        let mut consumer = self.connect().await?;
        consumer.poll_bytes_max = FETCH_BYTES;

        // Continue each partition at the end of the ring. A new partition starts at the end of the
        // log.
        let latest =
            |index: &i32| OffsetLookup::new(Arc::clone(topic), *index, OffsetQuery::Latest);
        let query: Vec<_> = partitions.iter().map(latest).collect();
        let ends = consumer.client().offsets_or_end(&query).await?;
        for (partition, latest) in partitions.iter().zip(ends) {
            let mut ring = lock(&self.ring);
            ring.start(*partition as usize, latest);
            let end = ring.end(*partition as usize).unwrap_or(latest);
            consumer.assign(topic, *partition, end);
        }
        self.changes.send_modify(|_| {});

        loop {
            for fetched in self.poll(&mut consumer, FETCH_WAIT).await? {
                let partition = fetched.partition;
                let chunk = self.render(fetched, &SHARED_MEMORY).await?;

                // Continue after the chunk, which may end before the fetched records do.
                consumer.assign(topic, partition, chunk.next_offset);

                // Keep the new chunk even if it exceeds the ring's size alone.
                let bytes_max = ring_bytes_max().max(chunk.bytes);
                let mut ring = lock(&self.ring);
                ring.push(chunk);
                ring.trim(bytes_max);
                drop(ring);
                self.changes.send_modify(|_| {});
            }
        }
    }

    /// Starts a fallback fetch in a task, so that it releases its permits even if the subscriber's
    /// connection stalls. Dropping the returned set aborts the fetch.
    pub(crate) fn spawn_fallback(
        self: &Arc<Self>,
        partition: usize,
        offset: i64,
    ) -> JoinSet<Result<Option<Chunk>, FeedError>> {
        JoinSet::from_iter([Arc::clone(self).fetch_fallback(partition, offset)])
    }

    /// Fetches for one subscriber. A consumer is borrowed only for this call, so a slow subscriber
    /// blocks no other subscriber.
    async fn fetch_fallback(
        self: Arc<Self>,
        partition: usize,
        offset: i64,
    ) -> Result<Option<Chunk>, FeedError> {
        let _feed_permit = self.fallbacks.acquire().await;
        let _instance_permit = self
            .feeds
            .fallbacks
            .acquire(&self.caller.principal(), 1)
            .await;
        self.feeds.fallback_fetches.inc();

        let fetch = async {
            let idle = lock(&self.idle_consumers).pop();
            let mut consumer = match idle {
                Some(consumer) => consumer,
                None => self.connect().await?,
            };
            consumer.poll_bytes_max = FALLBACK_BYTES;
            consumer.clear();
            consumer.assign(&self.key.topic, partition as i32, offset);

            let chunk = match self.poll(&mut consumer, Duration::ZERO).await?.pop() {
                Some(fetched) => self.render(fetched, &FALLBACK_MEMORY).await.map(Some),
                None => Ok(None),
            };

            // Release the consumer's buffers only now. Its decoding permit has accounted for the
            // records' memory until the chunk got a permit of its own.
            consumer.release_buffers();
            lock(&self.idle_consumers).push(consumer);
            chunk
        };

        let fetched = timeout(FALLBACK_TIMEOUT, Box::pin(fetch)).await;
        fetched.map_err(|_| FeedError::FetchTimedOut)?
    }

    /// Polls, and then checks the topic's ID. A fetch identifies the topic by name, so the records
    /// or the error could come from a recreated topic.
    async fn poll(
        &self,
        consumer: &mut Consumer<Tokio>,
        wait: Duration,
    ) -> Result<Vec<Fetched>, FeedError> {
        let polled = Box::pin(consumer.poll(wait)).await.map_err(FeedError::from);
        let needs_check = match &polled {
            Ok(fetched) => !fetched.is_empty(),
            Err(error) => error.is_out_of_range(),
        };
        if needs_check {
            let topic = describe(consumer.client(), &self.key.topic).await?;
            check_topic(&topic, self.key.topic_id)?;
        }
        polled
    }

    /// Renders fetched records, and waits until `memory` has room for them.
    async fn render(&self, fetched: Fetched, memory: &Budget) -> Result<Chunk, FeedError> {
        let partition = fetched.partition;
        log_undecodable(&fetched);
        let mut page = self.renderer.render_fetched(fetched).await?;

        page.bytes.shrink_to_fit();
        let bytes = CHUNK_BYTES + page.bytes.len() + page.records.len() * size_of::<(i64, Bytes)>();

        // The buffer keeps the permit until the last record that shares it is dropped.
        let buffer = with_permit(
            page.bytes,
            memory.acquire(&self.caller.principal(), bytes).await,
        );
        let records = page.records.into_iter();
        Ok(Chunk {
            partition: partition as usize,
            next_offset: page.next_offset,
            records: records
                .map(|(at, range)| (at, buffer.slice(range)))
                .collect(),
            bytes,
        })
    }
}

/// Groups a topic's partitions by their fetcher. The partitions without a leader have the key
/// `None`.
fn partitions_by_fetcher(topic: &Topic) -> HashMap<Option<i32>, Vec<i32>> {
    let mut fetchers = HashMap::<_, Vec<_>>::new();
    for (index, partition) in (0..).zip(&topic.partitions) {
        let fetcher = partition.leader.map(|id| id % FETCHERS_MAX);
        fetchers.entry(fetcher).or_default().push(index);
    }
    fetchers
}
