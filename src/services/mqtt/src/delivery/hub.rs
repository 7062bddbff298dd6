//! The reader of one topic, which matches each record once for all connections.

use std::collections::HashMap;
use std::convert::Infallible;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tailwater_client::{Client, Consumer, OffsetQuery, Record, Tokio};
use tailwater_feed::{
    Event, RETRY_PAUSE, RawFormat, Start, Subscriber, Subscription, decode_queue, ensure_topic,
    log_undecodable,
};
use tailwater_service::{Budget, lock};
use tokio::sync::{Mutex as AsyncMutex, watch};
use tokio::time::{Instant, sleep, timeout};

use super::filter_tree::path_of;
use super::matcher::{Matcher, Suspended};
use super::pages::{Page, PageCache};
use crate::error::{MqttError, Result};
use crate::gateway::{Environment, KAFKA_TIMEOUT};
use crate::mailbox::Mailbox;
use crate::message::Message;
use crate::session::{Filter, Location, Offsets};

/// The memory for the newest messages of all topics, and again for older ones.
const CACHE_BYTES: usize = 64 << 20;
const FETCH_BYTES: usize = 1 << 20;
const FETCH_WAIT: Duration = Duration::from_millis(500);
const FETCHES_MAX: usize = 8;
/// The longest wait for the end of the topic, which another producer's open transaction can delay.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The high watermark of a partition without a leader. No cursor is beyond it, so none counts as truncated.
const UNKNOWN_END: i64 = i64::MAX;
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

type HubSlot = Arc<AsyncMutex<Option<Arc<Hub>>>>;

/// The hubs of the routes' topics. Each runs only while it is used.
pub(crate) struct Hubs {
    environment: Arc<Environment>,
    slots: HashMap<Arc<str>, HubSlot>,
}

impl Hubs {
    pub(crate) fn new(environment: &Arc<Environment>) -> Self {
        let slots = environment
            .routes
            .topics()
            .into_iter()
            .map(|topic| (topic, HubSlot::default()));
        Self {
            environment: Arc::clone(environment),
            slots: slots.collect(),
        }
    }

    /// Returns the hub of a route's topic, and creates the topic if it is missing.
    pub(crate) async fn get(&self, topic: &Arc<str>) -> Result<Arc<Hub>> {
        let mut slot = self.slots[topic].lock().await;
        if let Some(hub) = &*slot {
            return Ok(Arc::clone(hub));
        }
        let environment = &self.environment;
        Box::pin(ensure_topic(&mut environment.connect().await?, topic)).await?;
        let subscription = Subscription {
            feeds: Arc::clone(&environment.feeds),
            caller: environment.identity.clone(),
            topic: Arc::clone(topic),
            renderer: Arc::new(RawFormat),
            start: Start::Query(OffsetQuery::Latest),
        };
        let position = subscription.locate().await?;
        let hub = Arc::new(Hub {
            environment: Arc::clone(environment),
            topic: Arc::clone(topic),
            topic_id: position.topic_id(),
            cache_bytes: CACHE_BYTES / self.slots.len(),
            state: Mutex::new(HubState {
                ends: Offsets(position.offsets().to_vec()),
                ..HubState::default()
            }),
            advanced: watch::Sender::new(()),
            probe: AsyncMutex::default(),
            fetches: Budget::new(FETCHES_MAX),
            idle_consumers: Mutex::default(),
        });
        let subscriber = subscription.subscribe(position)?;
        tokio::spawn(Arc::clone(&hub).run(
            Arc::clone(&self.slots[topic]),
            subscription,
            subscriber,
        ));
        Ok(Arc::clone(slot.insert(hub)))
    }
}

#[derive(Default)]
struct HubState {
    /// The records before these offsets have been matched.
    ends: Offsets,
    /// The last result of [`Hub::high_watermarks`].
    high_watermarks: Offsets,
    matcher: Matcher,
    newest: PageCache,
    older: PageCache,
    failure: Option<MqttError>,
}

/// The client that requests high watermarks, and its last response with the time of the request.
#[derive(Default)]
struct Probe {
    client: Option<Client<Tokio>>,
    last: Option<(Instant, Result<Offsets>)>,
}

/// The reader of one topic. If it fails, for example because the topic is deleted, it closes its connections.
pub(crate) struct Hub {
    environment: Arc<Environment>,
    pub(crate) topic: Arc<str>,
    pub(crate) topic_id: u128,
    cache_bytes: usize,
    state: Mutex<HubState>,
    advanced: watch::Sender<()>,
    probe: AsyncMutex<Probe>,
    fetches: Budget,
    idle_consumers: Mutex<Vec<Consumer<Tokio>>>,
}

impl Hub {
    async fn run(
        self: Arc<Self>,
        slot: HubSlot,
        subscription: Subscription,
        subscriber: Subscriber,
    ) {
        let until_unused = async {
            sleep(IDLE_CHECK_INTERVAL).await;
            while slot
                .lock()
                .await
                .take_if(|it| Arc::strong_count(it) == 2)
                .is_none()
            {
                lock(&self.idle_consumers).clear();
                sleep(IDLE_CHECK_INTERVAL).await;
            }
        };
        let Err(error) = tokio::select! {
            followed = self.follow(subscription, subscriber) => followed,
            () = until_unused => return,
        };
        tracing::warn!(topic = &*self.topic, %error, "cannot read a topic; closing its MQTT subscribers");
        *slot.lock().await = None;
        let mut state = lock(&self.state);
        state.matcher.close_all(&error);
        state.failure = Some(error);
    }

    async fn follow(
        &self,
        subscription: Subscription,
        mut subscriber: Subscriber,
    ) -> Result<Infallible> {
        loop {
            let events = subscriber.next(&subscription).await?;
            self.dispatch(events, subscriber.position().offsets());
            self.advanced.send_replace(());
            tokio::task::yield_now().await;
        }
    }

    fn convert(&self, record: &Record) -> (i64, Message) {
        (
            record.offset,
            Message::from_record(&self.environment.routes, &self.topic, record),
        )
    }

    /// Adds the events of one partition to the backlogs that they match.
    fn dispatch(&self, events: Vec<Event>, ends: &[i64]) {
        let mut messages = Vec::with_capacity(events.len());
        for bytes in events.into_iter().filter_map(|it| it.record) {
            match RawFormat::decode(bytes) {
                Ok((_, record)) => messages.push(self.convert(&record)),
                Err(_) => _ = self.environment.metrics.dropped_messages.inc(),
            }
        }
        let state = &mut *lock(&self.state);
        let previous = std::mem::replace(&mut state.ends, Offsets(ends.to_vec()));
        let Some(partition) = (0..ends.len()).find(|it| ends[*it] != previous.of(*it)) else {
            return;
        };
        for (offset, message) in &messages {
            let location = Location {
                partition,
                offset: *offset,
            };
            state.matcher.dispatch(&message.name, location, &state.ends);
        }
        let page = Page {
            partition,
            offsets: previous.of(partition)..ends[partition],
            messages,
            is_deleted: false,
        };
        state.newest.insert(Arc::new(page), self.cache_bytes);
    }

    /// Returns the high watermarks. For a partition without a leader, that is the offset up to which the hub has read.
    pub(crate) async fn high_watermarks(&self) -> Result<Offsets> {
        self.probe().await?;
        Ok(self.last_high_watermarks())
    }

    /// Returns the high watermarks, or [`UNKNOWN_END`]. Concurrent callers share a request that was sent after their calls.
    async fn probe(&self) -> Result<Offsets> {
        let called = Instant::now();
        let mut probe = self.probe.lock().await;
        if let Some((_, last)) = probe.last.as_ref().filter(|(at, _)| *at > called) {
            return last.clone();
        }
        let requested = Instant::now();
        let response = loop {
            let response = Box::pin(self.request_ends(&mut probe.client)).await;
            match response.transpose() {
                Some(response) => break response,
                None if requested.elapsed() < KAFKA_TIMEOUT => {}
                None => break Err(MqttError::unavailable("a leader does not respond")),
            }
        };
        probe.last.insert((requested, response)).1.clone()
    }

    /// Makes one attempt of [`Self::probe`]. Returns `None` if it times out, as a partition may have lost its leader.
    async fn request_ends(&self, client: &mut Option<Client<Tokio>>) -> Result<Option<Offsets>> {
        let client = match client {
            Some(client) => client,
            None => client.insert(self.environment.connect().await?),
        };
        let topic = ensure_topic(client, &self.topic).await?;
        if topic.id.as_u128() != self.topic_id {
            return Err(MqttError::unavailable(format!(
                "{} has been recreated",
                self.topic
            )));
        }
        let mut known = lock(&self.state).ends.clone();
        let query = Vec::from_iter(
            (topic.partitions.iter())
                .filter(|it| it.leader.is_some() && (it.index as usize) < known.0.len())
                .map(|it| {
                    (
                        Arc::clone(&self.topic),
                        it.index,
                        OffsetQuery::HighWatermark,
                    )
                }),
        );
        let Ok(offsets) = timeout(PROBE_TIMEOUT, client.offsets_or_end(&query)).await else {
            return Ok(None);
        };
        let mut ends = vec![UNKNOWN_END; known.0.len()];
        for ((_, index, _), offset) in query.into_iter().zip(offsets?) {
            (ends[index as usize], known.0[index as usize]) = (offset, offset);
        }
        lock(&self.state).high_watermarks = known;
        Ok(Some(Offsets(ends)))
    }

    /// Waits until the hub has passed the records that were acknowledged before the call. Returns like [`Self::probe`].
    pub(crate) async fn catch_up(&self) -> Result<Offsets> {
        let (ends, mut advanced) = (self.probe().await?, self.advanced.subscribe());
        let known = self.last_high_watermarks();
        _ = timeout(
            CATCH_UP_TIMEOUT,
            advanced.wait_for(|()| lock(&self.state).ends.has_reached(&known)),
        )
        .await;
        Ok(ends)
    }

    /// Returns the high watermarks as of the last [`Self::catch_up`] or later. An open transaction keeps the hub behind them.
    pub(crate) fn last_high_watermarks(&self) -> Offsets {
        lock(&self.state).high_watermarks.clone()
    }

    /// Returns the page with an offset, if it is in memory.
    pub(crate) fn cached(&self, location: Location) -> Option<Arc<Page>> {
        let state = lock(&self.state);
        state
            .newest
            .get(location)
            .or_else(|| state.older.get(location))
    }

    /// Fetches the page with an offset, unless another caller has done so in the meantime. With `None`, the caller must retry.
    pub(crate) async fn load(
        self: Arc<Self>,
        principal: Arc<str>,
        location: Location,
    ) -> Result<Option<Arc<Page>>> {
        let _turn = self.fetches.acquire(&principal, 1).await;
        if let Some(page) = self.cached(location) {
            return Ok(Some(page));
        }
        self.environment.metrics.fallback_fetches.inc();
        let idle = lock(&self.idle_consumers).pop();
        let mut consumer = match idle {
            Some(consumer) => consumer,
            None => Consumer::new(self.environment.connect().await?),
        };
        consumer.limit_decoding(decode_queue(&principal));
        let page = Box::pin(self.fetch(&mut consumer, location))
            .await?
            .map(Arc::new);
        consumer.release_buffers();
        lock(&self.idle_consumers).push(consumer);
        match &page {
            Some(page) => lock(&self.state)
                .older
                .insert(Arc::clone(page), self.cache_bytes),
            None => sleep(RETRY_PAUSE).await,
        }
        Ok(page)
    }

    async fn fetch(
        &self,
        consumer: &mut Consumer<Tokio>,
        Location { partition, offset }: Location,
    ) -> Result<Option<Page>> {
        (consumer.poll_bytes_max, consumer.reset) = (FETCH_BYTES, Some(OffsetQuery::Earliest));
        consumer.clear();
        consumer.assign(&self.topic, partition as i32, offset);
        let fetched = consumer.poll(FETCH_WAIT).await?.pop();
        if let Some(fetched) = &fetched {
            log_undecodable(fetched);
            let dropped = &self.environment.metrics.dropped_messages;
            dropped.inc_by(fetched.undecodable.len() as u64);
        }
        let page = |end, messages, is_deleted| Page {
            partition,
            offsets: offset..end,
            messages,
            is_deleted,
        };
        match consumer.resets().first() {
            Some(reset) if reset.to > offset => Ok(Some(page(reset.to, Vec::new(), true))),
            Some(_) => Err(MqttError::unavailable(format!(
                "{}-{partition} ends before offset {offset}",
                self.topic
            ))),
            None => Ok(fetched.map(|it| {
                page(
                    it.next_offset,
                    it.records.iter().map(|it| self.convert(it)).collect(),
                    false,
                )
            })),
        }
    }

    /// Registers a connection. Its backlog has all records from `cursor` on, or none.
    pub(crate) fn listen(
        self: Arc<Self>,
        mailbox: &Arc<Mailbox>,
        filters: Vec<Filter>,
        cursor: Option<&Offsets>,
    ) -> Result<Listener> {
        let mut state = lock(&self.state);
        state.failure.clone().map_or(Ok(()), Err)?;
        let HubState { matcher, ends, .. } = &mut *state;
        let id = matcher.register(mailbox, &filters, cursor, ends);
        let attached_at = state.ends.clone();
        drop(state);
        Ok(Listener {
            hub: self,
            id,
            filters,
            attached_at,
        })
    }
}

/// A connection's filters and backlog in a hub, which are removed when it is dropped.
pub(crate) struct Listener {
    pub(crate) hub: Arc<Hub>,
    /// The records before these offsets are older than the connection.
    pub(crate) attached_at: Offsets,
    id: u64,
    filters: Vec<Filter>,
}

impl Listener {
    /// Adds a filter, and returns the offsets from which it applies.
    pub(crate) fn add(&mut self, filter: &Filter) -> Offsets {
        if !self.filters.contains(filter) {
            self.filters.push(filter.clone());
        }
        let mut state = lock(&self.hub.state);
        state.matcher.add_filter(self.id, filter);
        state.ends.clone()
    }

    pub(crate) fn remove(&mut self, filter: &Filter) {
        if let Some(index) = self.filters.iter().position(|it| it == filter) {
            self.filters.swap_remove(index);
            let path = path_of(filter);
            let same_path = self.filters.iter().find(|it| path_of(it) == path);
            self.with_matcher(|matcher, _| matcher.remove_filter(self.id, filter, same_path));
        }
    }

    /// Returns the approximate memory of the filters.
    pub(crate) fn bytes(&self) -> usize {
        self.filters.iter().map(Filter::bytes).sum()
    }

    fn with_matcher<T>(&self, access: impl FnOnce(&mut Matcher, &Offsets) -> T) -> T {
        let state = &mut *lock(&self.hub.state);
        access(&mut state.matcher, &state.ends)
    }

    /// Returns the oldest offsets that may have unsent messages, or the oldest that are before `limit`.
    pub(crate) fn first(
        &self,
        limit: Option<&Offsets>,
    ) -> Result<Option<(usize, Range<i64>)>, Suspended> {
        self.with_matcher(|matcher, _| matcher.queue(self.id).first(limit))
    }

    /// See [`Matcher::resume`].
    pub(crate) fn resume(&self) {
        self.with_matcher(|matcher, ends| matcher.resume(self.id, ends));
    }

    /// Removes the offsets before `offset` from the result of [`Self::first`].
    pub(crate) fn advance(&self, partition: usize, offset: i64) {
        self.with_matcher(|matcher, _| matcher.queue(self.id).backlog.advance(partition, offset));
    }

    /// Returns the offsets before which nothing is left to send.
    pub(crate) fn cursor(&self) -> Offsets {
        self.with_matcher(|matcher, ends| matcher.queue(self.id).cursor(ends))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.with_matcher(|matcher, _| matcher.unregister(self.id, &self.filters));
    }
}
