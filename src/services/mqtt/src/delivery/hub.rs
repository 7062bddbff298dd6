//! The reader of one topic, which matches each record once for all connections.

use std::collections::HashMap;
use std::convert::Infallible;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tailwater_client::{Client, Consumer, OffsetQuery, Record, Tokio};
use tailwater_feed::{
    Event, RETRY_PAUSE, RawFormat, Start, Subscriber, Subscription, ensure_topic,
};
use tailwater_service::{Budget, lock};
use tokio::sync::{Mutex as AsyncMutex, watch};
use tokio::time::{Instant, sleep, timeout};

use super::backlog::Backlog;
use super::filter_tree::FilterTree;
use super::pages::{Page, PageCache};
use crate::error::{MqttError, Result};
use crate::gateway::Environment;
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
    filters: FilterTree,
    listeners: HashMap<u64, (Backlog, Arc<Mailbox>)>,
    last_listener: u64,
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
        state
            .listeners
            .values()
            .for_each(|(_, mailbox)| mailbox.close(&error));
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
        messages.extend(
            events
                .into_iter()
                .filter_map(|it| Some(self.convert(&RawFormat::decode(it.record?).1))),
        );
        let state = &mut *lock(&self.state);
        let previous = std::mem::replace(&mut state.ends, Offsets(ends.to_vec()));
        let Some(partition) = (0..ends.len()).find(|it| ends[*it] != previous.of(*it)) else {
            return;
        };
        for (offset, message) in &messages {
            state
                .filters
                .for_each_match(Some(&message.name), &mut |id| {
                    let (backlog, mailbox) = state
                        .listeners
                        .get_mut(&id)
                        .expect("a listener removes its filters");
                    if backlog.is_empty() {
                        mailbox.changed.notify_one();
                    }
                    backlog.push(partition, *offset..offset + 1);
                });
        }
        let page = Page {
            partition,
            offsets: previous.of(partition)..ends[partition],
            messages,
            is_deleted: false,
        };
        state.newest.insert(Arc::new(page), self.cache_bytes);
    }

    /// Returns the high watermarks. Concurrent callers share a request that was sent after their calls.
    pub(crate) async fn high_watermarks(&self) -> Result<Offsets> {
        let called = Instant::now();
        let mut probe = self.probe.lock().await;
        if let Some((_, last)) = probe.last.as_ref().filter(|(at, _)| *at > called) {
            return last.clone();
        }
        let (requested, partitions) = (Instant::now(), lock(&self.state).ends.0.len() as i32);
        let request = Box::pin(async {
            let mut client = match probe.client.take() {
                Some(client) => client,
                None => {
                    self.environment
                        .connect_with(|it| it.reads_uncommitted = true)
                        .await?
                }
            };
            let query = Vec::from_iter(
                (0..partitions).map(|it| (Arc::clone(&self.topic), it, OffsetQuery::Latest)),
            );
            let offsets = client.offsets_or_end(&query).await?;
            probe.client = Some(client);
            Ok(Offsets(offsets))
        });
        let response = request.await;
        probe.last.insert((requested, response)).1.clone()
    }

    /// Waits until the hub has passed the records that were acknowledged before the call. Returns the high watermarks.
    pub(crate) async fn catch_up(&self) -> Result<Offsets> {
        let (ends, mut advanced) = (self.high_watermarks().await?, self.advanced.subscribe());
        _ = timeout(
            CATCH_UP_TIMEOUT,
            advanced.wait_for(|()| lock(&self.state).ends.has_reached(&ends)),
        )
        .await;
        Ok(ends)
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
        state.last_listener += 1;
        let (id, mut backlog) = (state.last_listener, Backlog::default());
        for (partition, end) in state.ends.0.iter().enumerate() {
            if let Some(start) = cursor
                .map(|it| it.of(partition))
                .filter(|start| start < end)
            {
                backlog.push(partition, start..*end);
            }
        }
        state.listeners.insert(id, (backlog, Arc::clone(mailbox)));
        filters
            .iter()
            .for_each(|it| state.filters.insert(it.pattern(), id));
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
        state.filters.insert(filter.pattern(), self.id);
        state.ends.clone()
    }

    pub(crate) fn remove(&mut self, filter: &Filter) {
        for removed in self.filters.extract_if(.., |it| it == filter) {
            lock(&self.hub.state)
                .filters
                .remove(removed.pattern(), self.id);
        }
    }

    /// Returns the approximate memory of the filters.
    pub(crate) fn bytes(&self) -> usize {
        self.filters.iter().map(Filter::bytes).sum()
    }

    fn with_backlog<T>(&self, access: impl FnOnce(&mut Backlog, &Offsets) -> T) -> T {
        let state = &mut *lock(&self.hub.state);
        access(
            &mut state
                .listeners
                .get_mut(&self.id)
                .expect("the listener is registered")
                .0,
            &state.ends,
        )
    }

    /// See [`Backlog::first`].
    pub(crate) fn first(&self, limit: Option<&Offsets>) -> Option<(usize, Range<i64>)> {
        self.with_backlog(|backlog, _| backlog.first(limit))
    }

    /// See [`Backlog::advance`].
    pub(crate) fn advance(&self, partition: usize, offset: i64) {
        self.with_backlog(|backlog, _| backlog.advance(partition, offset));
    }

    /// See [`Backlog::cursor`].
    pub(crate) fn cursor(&self) -> Offsets {
        self.with_backlog(|backlog, ends| backlog.cursor(ends))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let mut state = lock(&self.hub.state);
        self.filters
            .iter()
            .for_each(|it| state.filters.remove(it.pattern(), self.id));
        state.listeners.remove(&self.id);
    }
}
