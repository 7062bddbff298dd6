//! The *hub* of a Kafka topic: the gateway's single reader of that topic, which matches each record
//! once for all MQTT connections.
//!
//! [`Hubs::get`] starts a [`Hub`] at the end of its topic. A connection registers its filters as a
//! *listener*. The hub's task ([`Hub::run`]) follows the topic, and adds each record's offset to
//! the *backlog*, a queue of offsets, of every listener that the record may match. It caches the
//! messages in *pages*, which are ranges of one partition. A connection that is further behind
//! fetches older pages with [`Hub::load`].
//!
//! A *probe* asks the leaders for the start and the end of each partition. It tells the hub which
//! records are deleted, which partitions have no leader, and where a new subscription begins. A
//! partition is *unlocated* while the hub has no offset in it, because it has had no leader since
//! the hub started.

use std::collections::HashMap;
use std::convert::Infallible;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tailwater_client::{Client, Consumer, Fetched, OffsetQuery, Record, Tokio};
use tailwater_feed::{
    Event, RETRY_PAUSE, RawFormat, Start, Subscriber, Subscription, decode_queue, describe,
    ensure_topic, find_compacted, log_undecodable,
};
use tailwater_service::{Budget, lock};
use tokio::sync::{Mutex as AsyncMutex, watch};
use tokio::time::{Instant, sleep, timeout};

use super::index::{IndexMemory, QueueIndex};
use super::matcher::Matcher;
use super::pages::{Page, PageCache};
use crate::compaction::check_not_compacted;
use crate::error::{MqttError, Result};
use crate::gateway::{Environment, KAFKA_TIMEOUT};
use crate::message::Message;
use crate::session::{Location, Offsets};
use crate::store::Store;

/// The memory for the [`HubState::newest`] caches of all topics together. The [`HubState::older`]
/// caches have the same amount again.
const CACHE_BYTES: usize = 64 << 20;
const FETCH_BYTES: usize = 1 << 20;
const FETCH_BYTES_MIN: usize = 16 << 10;
/// The assumed size of a record, from which the size of a fetch for a few records follows.
const RECORD_BYTES: usize = 1 << 10;
/// The memory for the decoded records of a whole batch.
const BATCH_MEMORY_BYTES: usize = 4 << 20;
const FETCH_WAIT: Duration = Duration::from_millis(500);
const FETCHES_MAX: usize = 8;
/// The longest wait for the end of the topic, which another producer's open transaction can delay.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The high watermark that a probe reports for a partition without a leader. A session whose offset
/// is beyond the high watermark concludes that the log was truncated, and no offset is beyond this
/// value.
const UNKNOWN_END: i64 = i64::MAX;
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const DELETION_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The hub of a topic, if it is running. The lock is held while a hub starts.
type HubSlot = Arc<AsyncMutex<Option<Arc<Hub>>>>;

/// The hubs of the routes' topics, each of which runs only while it is used, and their indexes.
pub(crate) struct Hubs {
    environment: Arc<Environment>,
    slots: HashMap<Arc<str>, HubSlot>,
    indexes: HashMap<Arc<str>, Arc<QueueIndex>>,
}

impl Hubs {
    /// Starts the indexers of all topics.
    pub(crate) fn start(environment: &Arc<Environment>, store: &Arc<Store>) -> Self {
        let topics = environment.routes.topics();
        let memory = IndexMemory::new(environment.config.index_bytes_max as usize, topics.len());

        let mut slots = HashMap::new();
        let mut indexes = HashMap::new();
        for topic in topics {
            let index = QueueIndex::start(environment, store, &topic, &memory);
            indexes.insert(Arc::clone(&topic), index);
            slots.insert(topic, HubSlot::default());
        }
        Self {
            environment: Arc::clone(environment),
            slots,
            indexes,
        }
    }

    /// Returns the hub of a route's topic, and creates the topic if it is missing.
    pub(crate) async fn get(&self, topic: &Arc<str>) -> Result<Arc<Hub>> {
        let mut slot = self.slots[topic].lock().await;
        if let Some(hub) = &*slot {
            return Ok(Arc::clone(hub));
        }

        // Follow the topic from its end, as the gateway's own user.
        let environment = &self.environment;
        Box::pin(ensure_topic(&mut environment.connect().await?, topic)).await?;
        let subscription = Subscription {
            feeds: Arc::clone(&environment.feeds),
            caller: environment.identity.clone(),
            topic: Arc::clone(topic),
            renderer: Arc::new(RawFormat),
            start: Start::Query(OffsetQuery::Latest),
        };
        let subscriber = subscription.subscribe_available().await?;
        let position = subscriber.position();

        let hub = Arc::new(Hub {
            environment: Arc::clone(environment),
            topic: Arc::clone(topic),
            topic_id: position.topic_id(),
            index: Arc::clone(&self.indexes[topic]),
            cache_bytes: CACHE_BYTES / self.slots.len(),
            state: Mutex::new(HubState {
                ends: Offsets(position.offsets().to_vec()),
                unlocated: subscriber.unlocated().to_vec(),
                ..HubState::default()
            }),
            advanced: watch::Sender::new(()),
            probe: AsyncMutex::default(),
            fetches: Budget::new(FETCHES_MAX),
            loads: Arc::default(),
            idle_consumers: Mutex::default(),
        });

        tokio::spawn(Arc::clone(&hub).run(
            Arc::clone(&self.slots[topic]),
            subscription,
            subscriber,
        ));
        Ok(Arc::clone(slot.insert(hub)))
    }
}

/// The records that a connection needs from the broker.
#[derive(Clone, Copy)]
pub(crate) struct PageRequest {
    pub(crate) location: Location,
    /// The offset after the last record that is needed, or `None` to read a full page.
    pub(crate) end: Option<i64>,
}

#[derive(Default)]
pub(super) struct HubState {
    /// The hub's position: the records before these offsets have been matched. These are not the
    /// ends of the log.
    pub(super) ends: Offsets,
    /// The high watermarks as of the last probe. See [`Hub::high_watermarks`].
    high_watermarks: Offsets,
    /// The log start offsets as of the last probe. Cached messages before them are not delivered.
    log_starts: HashMap<usize, i64>,
    /// The partitions in which the hub has no offset yet. See [`Subscriber::unlocated`].
    unlocated: Vec<usize>,
    /// The offsets at which the hub has started to read the partitions that were unlocated.
    pub(super) late_starts: HashMap<usize, i64>,
    /// The partitions without a leader at the last probe. Listeners postpone their records.
    pub(super) leaderless: Vec<usize>,
    pub(super) matcher: Matcher,
    /// The pages that the hub has read while following the topic.
    newest: PageCache,
    /// The pages that were fetched for connections that are behind.
    older: PageCache,
    /// The error that has stopped the hub.
    pub(super) failure: Option<MqttError>,
}

/// The client that requests high watermarks, and its last response.
#[derive(Default)]
struct Probe {
    client: Option<Client<Tokio>>,
    last: Option<ProbeResponse>,
}

struct ProbeResponse {
    requested_at: Instant,
    high_watermarks: Result<Offsets>,
}

/// The reader of one topic. If it fails, for example because the topic is deleted, it closes its
/// connections.
pub(crate) struct Hub {
    environment: Arc<Environment>,
    pub(crate) topic: Arc<str>,
    pub(crate) topic_id: u128,
    pub(crate) index: Arc<QueueIndex>,
    cache_bytes: usize,
    pub(super) state: Mutex<HubState>,
    /// Notified whenever [`HubState::ends`] may have moved.
    advanced: watch::Sender<()>,
    probe: AsyncMutex<Probe>,
    /// The limit on concurrent calls of [`Self::load`].
    fetches: Budget,
    /// A counter of the calls of [`Self::load`] in progress, each of which holds a clone.
    loads: Arc<()>,
    idle_consumers: Mutex<Vec<Consumer<Tokio>>>,
}

impl Hub {
    /// Follows the topic until the hub fails or is no longer used.
    async fn run(
        self: Arc<Self>,
        slot: HubSlot,
        subscription: Subscription,
        subscriber: Subscriber,
    ) {
        // The hub is unused when only its slot and this task refer to it.
        let is_unused = |hub: &mut Arc<Self>| Arc::strong_count(hub) == 2;
        let until_unused = async {
            sleep(IDLE_CHECK_INTERVAL).await;
            while slot.lock().await.take_if(is_unused).is_none() {
                lock(&self.idle_consumers).clear();
                sleep(IDLE_CHECK_INTERVAL).await;
            }
        };
        let Err(error) = tokio::select! {
            followed = self.follow(subscription, subscriber) => followed,
            error = Box::pin(self.watch_partitions()) => Err(error),
            () = until_unused => return,
        };

        // Empty the slot before closing the connections, so that they reconnect to a new hub.
        tracing::warn!(
            topic = &*self.topic,
            %error,
            "cannot read a topic; closing its MQTT subscribers"
        );
        *slot.lock().await = None;
        let mut state = lock(&self.state);
        state.matcher.close_all(&error);
        state.failure = Some(error);
    }

    /// Dispatches the topic's records as they arrive.
    async fn follow(
        &self,
        subscription: Subscription,
        mut subscriber: Subscriber,
    ) -> Result<Infallible> {
        loop {
            match subscriber.next(&subscription).await {
                Ok(events) => {
                    self.start_located(&subscriber);
                    self.dispatch(events, subscriber.position().offsets());
                }
                Err(error) => {
                    // If retention has deleted the records at the hub's position, skip them and
                    // continue. Any other error stops the hub.
                    let has_skipped = error.is_out_of_range()
                        && Box::pin(self.skip_deleted(&mut subscriber)).await?;
                    if !has_skipped {
                        return Err(error.into());
                    }
                }
            }

            self.advanced.send_replace(());
            tokio::task::yield_now().await;
        }
    }

    /// Skips the records that were deleted before the hub had read them, and returns whether there
    /// were any. Their offsets join every backlog, so that each connection notices the loss and
    /// reports it.
    async fn skip_deleted(&self, subscriber: &mut Subscriber) -> Result<bool> {
        self.probe().await?;
        let state = &mut *lock(&self.state);
        state.ends = Offsets(subscriber.position().offsets().to_vec());

        let mut has_skipped = false;
        for partition in 0..state.ends.0.len() {
            let log_start = state.log_starts.get(&partition).copied().unwrap_or(0);
            let deleted = state.ends.of(partition)..log_start;
            if deleted.is_empty() || state.unlocated.contains(&partition) {
                continue;
            }

            subscriber.seek(partition, deleted.end);
            state.ends.0[partition] = deleted.end;
            state
                .matcher
                .dispatch_to_all(partition, &deleted, &state.ends);
            has_skipped = true;
        }
        Ok(has_skipped)
    }

    /// Probes periodically for deleted records. Probes more often while a partition has no leader,
    /// so that listeners learn of its return. Ends if the topic becomes compacted or forbidden.
    async fn watch_partitions(&self) -> MqttError {
        let mut probed = Instant::now();
        loop {
            sleep(LEADER_CHECK_INTERVAL).await;
            if !lock(&self.state).leaderless.is_empty()
                || probed.elapsed() >= DELETION_CHECK_INTERVAL
            {
                probed = Instant::now();
                if let Err(error @ MqttError::Rejected(_)) = self.probe().await {
                    return error;
                }
            }
        }
    }

    /// Starts the partitions that the subscriber has just located.
    fn start_located(&self, subscriber: &Subscriber) {
        let state = &mut *lock(&self.state);
        if state.unlocated == subscriber.unlocated() {
            return;
        }

        let is_located = |partition: &mut usize| !subscriber.unlocated().contains(partition);
        for partition in state.unlocated.extract_if(.., is_located) {
            let offset = subscriber.position().offsets()[partition];
            state.ends.0[partition] = offset;
            state.late_starts.insert(partition, offset);
            state.matcher.start_partition(partition, offset);
        }
    }

    /// Fails unless the hub has an offset in every partition. Without it, a new subscription could
    /// not tell old records from new ones.
    pub(crate) fn check_located(&self) -> Result<()> {
        match lock(&self.state).unlocated.first() {
            Some(partition) => Err(MqttError::NoLeader(Arc::clone(&self.topic), *partition)),
            None => Ok(()),
        }
    }

    pub(crate) fn is_leaderless(&self, partition: usize) -> bool {
        lock(&self.state).leaderless.contains(&partition)
    }

    /// Returns a record's offset and message.
    fn convert(&self, record: &Record) -> (i64, Message) {
        (
            record.offset,
            Message::from_record(&self.environment.routes, &self.topic, record),
        )
    }

    /// Adds the events of one partition to the backlogs that they match, and caches them as a page.
    /// `ends` is the position after the events.
    fn dispatch(&self, events: Vec<Event>, ends: &[i64]) {
        let mut messages = Vec::with_capacity(events.len());
        let mut undecodable = Vec::new();
        for bytes in events.into_iter().filter_map(|event| event.record) {
            match RawFormat::decode(bytes) {
                Ok(decoded) => messages.push(self.convert(&decoded.record)),
                Err(record) => {
                    self.environment.metrics.dropped_messages.inc();
                    undecodable.push(record.offset);
                }
            }
        }

        // The events belong to the only partition whose offset has moved.
        let state = &mut *lock(&self.state);
        let previous = std::mem::replace(&mut state.ends, Offsets(ends.to_vec()));
        let Some(partition) =
            (0..ends.len()).find(|partition| ends[*partition] != previous.of(*partition))
        else {
            return;
        };
        let offsets = previous.of(partition)..ends[partition];

        // Add each message to the backlogs that it matches. An undecodable record has no name to
        // match, so if there is one, the whole range joins every backlog instead.
        if undecodable.is_empty() {
            for (offset, message) in &messages {
                let location = Location {
                    partition,
                    offset: *offset,
                };
                state.matcher.dispatch(&message.name, location, &state.ends);
            }
        } else {
            state
                .matcher
                .dispatch_to_all(partition, &offsets, &state.ends);
        }

        let page = Page {
            partition,
            offsets,
            messages,
            undecodable,
            compacted: Vec::new(),
            is_deleted: false,
        };
        state.newest.insert(Arc::new(page), self.cache_bytes);
    }

    /// Returns the high watermarks. For a partition without a leader, that is the offset up to
    /// which the hub has read.
    pub(crate) async fn high_watermarks(&self) -> Result<Offsets> {
        self.check_located()?;
        self.probe().await?;
        Ok(self.last_high_watermarks())
    }

    /// Returns each partition's high watermark, or [`UNKNOWN_END`] if it has no leader. Concurrent
    /// callers share a request that was sent after their calls.
    async fn probe(&self) -> Result<Offsets> {
        let called = Instant::now();
        let mut probe = self.probe.lock().await;
        if let Some(last) = &probe.last
            && last.requested_at > called
        {
            return last.high_watermarks.clone();
        }

        let requested = Instant::now();
        let response = loop {
            match Box::pin(self.try_probe(&mut probe.client)).await {
                Ok(Some(reported)) => break Ok(reported),
                Ok(None) if requested.elapsed() < KAFKA_TIMEOUT => {}
                Ok(None) => break Err(MqttError::unavailable("a leader does not respond")),
                Err(error) => break Err(error),
            }
        };
        probe.last = Some(ProbeResponse {
            requested_at: requested,
            high_watermarks: response.clone(),
        });
        response
    }

    /// Makes one attempt of [`Self::probe`]. Returns `None` if it times out, as a partition may
    /// have lost its leader.
    async fn try_probe(&self, client: &mut Option<Client<Tokio>>) -> Result<Option<Offsets>> {
        let client = match client {
            Some(client) => client,
            None => client.insert(self.environment.connect().await?),
        };

        // Check that the topic is still usable.
        let topic = describe(client, &self.topic).await?;
        if topic.id.as_u128() != self.topic_id {
            return Err(MqttError::unavailable(format!(
                "{} has been recreated",
                self.topic
            )));
        }
        check_not_compacted(client, &self.topic).await?;

        let mut best_known = lock(&self.state).ends.clone();
        let Ok(bounds) = timeout(PROBE_TIMEOUT, client.bounds(&topic)).await else {
            return Ok(None);
        };

        // A partition without a leader has no bounds. It keeps the hub's own offset in
        // `best_known`, and `UNKNOWN_END` in `reported`.
        let mut state = lock(&self.state);
        let mut reported = vec![UNKNOWN_END; best_known.0.len()];
        for (index, Range { start, end }) in bounds? {
            let partition = index as usize;
            state.log_starts.insert(partition, start);
            if partition < reported.len() {
                reported[partition] = end;
                best_known.0[partition] = end;
            }
        }

        // Wake the listeners when leaders go or return, because that changes what they may send.
        let leaderless = Vec::from_iter(
            (0..reported.len()).filter(|partition| reported[*partition] == UNKNOWN_END),
        );
        if state.leaderless != leaderless {
            state.matcher.wake_all();
        }
        state.high_watermarks = best_known;
        state.leaderless = leaderless;
        Ok(Some(Offsets(reported)))
    }

    /// Waits, for at most [`CATCH_UP_TIMEOUT`], until the hub has passed the records that were
    /// acknowledged before the call. Returns the result of [`Self::probe`].
    pub(crate) async fn catch_up(&self) -> Result<Offsets> {
        let reported = self.probe().await?;

        let mut advanced = self.advanced.subscribe();
        let goal = self.last_high_watermarks();
        _ = timeout(
            CATCH_UP_TIMEOUT,
            advanced.wait_for(|()| lock(&self.state).ends.has_reached(&goal)),
        )
        .await;
        Ok(reported)
    }

    /// Returns the high watermarks as of the last [`Self::catch_up`] or later. An open transaction
    /// keeps the hub behind them.
    pub(crate) fn last_high_watermarks(&self) -> Offsets {
        lock(&self.state).high_watermarks.clone()
    }

    /// Returns the page with an offset, if it is in memory or known to be deleted.
    pub(crate) fn cached(&self, location: Location) -> Option<Arc<Page>> {
        let Location { partition, offset } = location;
        let state = lock(&self.state);
        if let Some(start) = state.log_starts.get(&partition)
            && offset < *start
        {
            return Some(Arc::new(Page::deleted(partition, offset..*start)));
        }
        state
            .newest
            .get(location)
            .or_else(|| state.older.get(location))
            .or_else(|| self.index.cached(self.topic_id, location))
    }

    /// Fetches a page, unless another caller has done so in the meantime. The fetch counts against
    /// the limits of `principal`. Returns `Ok(None)` after a pause if the page is not available yet,
    /// and the caller must then retry.
    pub(crate) async fn load(
        self: Arc<Self>,
        principal: Arc<str>,
        request: PageRequest,
    ) -> Result<Option<Arc<Page>>> {
        let _load = Arc::clone(&self.loads);
        let _permit = self.fetches.acquire(&principal, 1).await;
        if let Some(page) = self.cached(request.location) {
            return Ok(Some(page));
        }

        self.environment.metrics.fallback_fetches.inc();
        let idle = lock(&self.idle_consumers).pop();
        let mut consumer = match idle {
            Some(consumer) => consumer,
            None => Consumer::new(self.environment.connect().await?),
        };
        consumer.limit_decoding(decode_queue(&principal));
        let page = Box::pin(self.fetch(&mut consumer, request)).await?;
        consumer.release_buffers();
        lock(&self.idle_consumers).push(consumer);

        let page = page.map(Arc::new);
        match &page {
            Some(page) => lock(&self.state)
                .older
                .insert(Arc::clone(page), self.cache_bytes),
            None => sleep(RETRY_PAUSE).await,
        }
        Ok(page)
    }

    /// Sets the limits of a consumer's next fetch.
    fn limit_fetch(&self, consumer: &mut Consumer<Tokio>, request: PageRequest) {
        // A connection may alternate between all partitions, so the cache must hold a few pages of
        // each.
        let partitions = lock(&self.state).ends.0.len().max(1);
        let page_bytes = (self.cache_bytes / partitions / 8).clamp(FETCH_BYTES_MIN, FETCH_BYTES);
        let bytes = match request.end {
            Some(end) => ((end - request.location.offset) as usize).saturating_mul(RECORD_BYTES),
            None => page_bytes,
        };
        consumer.limit_fetch_size(bytes.clamp(FETCH_BYTES_MIN, page_bytes) as i32);
        consumer.poll_bytes_max = FETCH_BYTES;
        consumer.stop_offset = request.end.unwrap_or(i64::MAX);

        // The broker sends whole batches. While loads are queueing, as when a fleet returns, decode
        // the rest of the batch too, because other sessions probably wait for some of it.
        if request.end.is_some() && Arc::strong_count(&self.loads) > 1 + FETCHES_MAX {
            consumer.poll_bytes_max = BATCH_MEMORY_BYTES;
            consumer.stop_offset = i64::MAX;
        }
    }

    /// Fetches one page. Returns `None` if the caller must retry.
    async fn fetch(
        &self,
        consumer: &mut Consumer<Tokio>,
        request: PageRequest,
    ) -> Result<Option<Page>> {
        let Location { partition, offset } = request.location;
        self.limit_fetch(consumer, request);
        consumer.reset = Some(OffsetQuery::Earliest);
        consumer.clear();
        consumer.assign(&self.topic, partition as i32, offset);
        let fetched = consumer.poll(FETCH_WAIT).await?.pop();

        // The consumer resets its position if the offset is outside the log.
        match consumer.resets().first() {
            Some(reset) if reset.to > offset => {
                return Ok(Some(Page::deleted(partition, offset..reset.to)));
            }
            Some(_) => {
                let reason = format!("{}-{partition} ends before offset {offset}", self.topic);
                return Err(MqttError::unavailable(reason));
            }
            None => {}
        }
        let Some(fetched) = fetched else {
            return Ok(None);
        };
        let mut page = self.page_of(&fetched, request);

        // If compaction has removed records, find out which.
        if fetched.uncompacted_from > offset {
            let offsets = page.offsets.clone();
            let search = find_compacted(consumer.client(), &self.topic, fetched.partition, offsets);
            let Some(compacted) = Box::pin(search).await else {
                return Ok(None);
            };
            page.compacted = compacted;
        }
        Ok(Some(page))
    }

    /// Converts the requested records to a page, and offers any further records to the index.
    fn page_of(&self, fetched: &Fetched, request: PageRequest) -> Page {
        let Location { partition, offset } = request.location;
        let end = fetched.next_offset.min(request.end.unwrap_or(i64::MAX));
        let count = fetched
            .records
            .partition_point(|record| record.offset < end);
        let (requested, further) = fetched.records.split_at(count);
        if !further.is_empty() {
            self.index.cache_isolated(self.topic_id, partition, further);
        }

        log_undecodable(fetched);
        let undecodable = fetched.undecodable.iter().map(|record| record.offset);
        let undecodable = Vec::from_iter(undecodable.filter(|offset| *offset < end));
        let metrics = &self.environment.metrics;
        metrics.dropped_messages.inc_by(undecodable.len() as u64);
        metrics
            .fallback_records
            .inc_by(fetched.records.len() as u64);

        Page {
            partition,
            offsets: offset..end,
            messages: requested
                .iter()
                .map(|record| self.convert(record))
                .collect(),
            undecodable,
            compacted: Vec::new(),
            is_deleted: false,
        }
    }
}
