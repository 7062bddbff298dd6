//! The *hub* of a Kafka topic: the gateway's single reader of that topic, which matches each record
//! once for all MQTT connections.
//!
//! [`Hubs::get`] starts a [`Hub`] at the end of its topic. A connection registers its filters as a
//! [`Listener`]. The hub's task ([`Hub::run`]) follows the topic, and adds each record's offset to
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

use tailwater_client::{Client, Consumer, OffsetQuery, Record, Tokio};
use tailwater_feed::{
    Event, RETRY_PAUSE, RawFormat, Start, Subscriber, Subscription, decode_queue, describe,
    ensure_topic, find_compacted, log_undecodable,
};
use tailwater_service::{Budget, lock};
use tokio::sync::{Mutex as AsyncMutex, watch};
use tokio::time::{Instant, sleep, timeout};

use super::backlog::PartitionRange;
use super::filter_tree::path_of;
use super::matcher::{Matcher, Suspended};
use super::pages::{Page, PageCache};
use crate::compaction::check_not_compacted;
use crate::error::{MqttError, Result};
use crate::gateway::{Environment, KAFKA_TIMEOUT};
use crate::mailbox::Mailbox;
use crate::message::Message;
use crate::session::{Filter, Location, Offsets};

/// The memory for the [`HubState::newest`] caches of all topics together. The [`HubState::older`]
/// caches have the same amount again.
const CACHE_BYTES: usize = 64 << 20;
const FETCH_BYTES: usize = 1 << 20;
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
            cache_bytes: CACHE_BYTES / self.slots.len(),
            state: Mutex::new(HubState {
                ends: Offsets(position.offsets().to_vec()),
                unlocated: subscriber.unlocated().to_vec(),
                ..HubState::default()
            }),
            advanced: watch::Sender::new(()),
            probe: AsyncMutex::default(),
            fetches: Budget::new(FETCHES_MAX),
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

#[derive(Default)]
struct HubState {
    /// The hub's position: the records before these offsets have been matched. These are not the
    /// ends of the log.
    ends: Offsets,
    /// The high watermarks as of the last probe. See [`Hub::high_watermarks`].
    high_watermarks: Offsets,
    /// The log start offsets as of the last probe. Cached messages before them are not delivered.
    log_starts: HashMap<usize, i64>,
    /// The partitions in which the hub has no offset yet. See [`Subscriber::unlocated`].
    unlocated: Vec<usize>,
    /// The offsets at which the hub has started to read the partitions that were unlocated.
    late_starts: HashMap<usize, i64>,
    /// The partitions without a leader at the last probe. Listeners postpone their records.
    leaderless: Vec<usize>,
    matcher: Matcher,
    /// The pages that the hub has read while following the topic.
    newest: PageCache,
    /// The pages that were fetched for connections that are behind.
    older: PageCache,
    /// The error that has stopped the hub.
    failure: Option<MqttError>,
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
    cache_bytes: usize,
    state: Mutex<HubState>,
    /// Notified whenever [`HubState::ends`] may have moved.
    advanced: watch::Sender<()>,
    probe: AsyncMutex<Probe>,
    /// The limit on concurrent calls of [`Self::load`].
    fetches: Budget,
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
    }

    /// Fetches the page with an offset, unless another caller has done so in the meantime. The
    /// fetch counts against the limits of `principal`. Returns `Ok(None)` after a pause if the page
    /// is not available yet, and the caller must then retry.
    pub(crate) async fn load(
        self: Arc<Self>,
        principal: Arc<str>,
        location: Location,
    ) -> Result<Option<Arc<Page>>> {
        let _permit = self.fetches.acquire(&principal, 1).await;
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
        let mut page = Box::pin(self.fetch(&mut consumer, location)).await?;
        consumer.release_buffers();
        lock(&self.idle_consumers).push(consumer);

        // If offsets are missing, find out whether compaction has removed their records.
        if let Some(sparse) = page.take_if(|page| page.is_sparse()) {
            let mut client = self.environment.identity.client().await?;
            let partition = sparse.partition as i32;
            let offsets = sparse.offsets.clone();
            let found =
                Box::pin(find_compacted(&mut client, &self.topic, partition, offsets)).await;
            page = found.map(|compacted| Page {
                compacted,
                ..sparse
            });
        }

        let page = page.map(Arc::new);
        match &page {
            Some(page) => lock(&self.state)
                .older
                .insert(Arc::clone(page), self.cache_bytes),
            None => sleep(RETRY_PAUSE).await,
        }
        Ok(page)
    }

    /// Fetches one page. Returns `None` if the fetch has returned nothing.
    async fn fetch(
        &self,
        consumer: &mut Consumer<Tokio>,
        Location { partition, offset }: Location,
    ) -> Result<Option<Page>> {
        consumer.poll_bytes_max = FETCH_BYTES;
        consumer.reset = Some(OffsetQuery::Earliest);
        consumer.clear();
        consumer.assign(&self.topic, partition as i32, offset);
        let fetched = consumer.poll(FETCH_WAIT).await?.pop();
        if let Some(fetched) = &fetched {
            log_undecodable(fetched);
            let dropped = &self.environment.metrics.dropped_messages;
            dropped.inc_by(fetched.undecodable.len() as u64);
        }

        // The consumer resets its position if the offset is outside the log.
        match consumer.resets().first() {
            Some(reset) if reset.to > offset => {
                Ok(Some(Page::deleted(partition, offset..reset.to)))
            }
            Some(_) => Err(MqttError::unavailable(format!(
                "{}-{partition} ends before offset {offset}",
                self.topic
            ))),
            None => Ok(fetched.map(|fetched| Page {
                partition,
                offsets: offset..fetched.next_offset,
                messages: fetched
                    .records
                    .iter()
                    .map(|record| self.convert(record))
                    .collect(),
                undecodable: fetched
                    .undecodable
                    .iter()
                    .map(|record| record.offset)
                    .collect(),
                compacted: Vec::new(),
                is_deleted: false,
            })),
        }
    }

    /// Registers a connection. Its backlog has all records from `cursor` on, or is empty without a
    /// cursor.
    pub(crate) fn listen(
        self: Arc<Self>,
        mailbox: &Arc<Mailbox>,
        filters: Vec<Filter>,
        cursor: Option<&Offsets>,
    ) -> Result<Listener> {
        let mut state = lock(&self.state);
        if let Some(failure) = &state.failure {
            return Err(failure.clone());
        }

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
    /// The hub's offsets when the listener was registered.
    attached_at: Offsets,
    id: u64,
    filters: Vec<Filter>,
}

impl Listener {
    /// Returns the offset before which a partition's records may be older than the connection.
    pub(crate) fn attached_at(&self, partition: usize) -> i64 {
        let late_start = lock(&self.hub.state).late_starts.get(&partition).copied();
        self.attached_at.of(partition).max(late_start.unwrap_or(0))
    }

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
        if let Some(index) = self.filters.iter().position(|own| own == filter) {
            self.filters.swap_remove(index);

            // Filters with the same path share one entry in the tree, which a remaining filter
            // keeps.
            let path = path_of(filter);
            let same_path = self.filters.iter().find(|other| path_of(other) == path);
            self.with_matcher(|matcher, _| matcher.remove_filter(self.id, filter, same_path));
        }
    }

    pub(crate) fn has_filters(&self) -> bool {
        !self.filters.is_empty()
    }

    /// Returns the approximate memory of the filters.
    pub(crate) fn bytes(&self) -> usize {
        self.filters.iter().map(Filter::bytes).sum()
    }

    fn with_matcher<T>(&self, access: impl FnOnce(&mut Matcher, &Offsets) -> T) -> T {
        let state = &mut *lock(&self.hub.state);
        access(&mut state.matcher, &state.ends)
    }

    /// Returns the oldest offsets that may have unsent messages, cut off at `limit`. Skips the
    /// partitions without a leader.
    ///
    /// Fails with [`Suspended`] if the backlog has no such offsets, and the hub has stopped
    /// matching for this listener because it was slow. The caller must then call [`Self::resume`].
    pub(crate) fn first(
        &self,
        limit: Option<&Offsets>,
    ) -> Result<Option<PartitionRange>, Suspended> {
        let state = &mut *lock(&self.hub.state);
        state.matcher.queue(self.id).first(limit, &state.leaderless)
    }

    /// Ends this listener's suspension, and adds all records since the suspension began to its
    /// backlog. See [`Matcher::resume`].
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
