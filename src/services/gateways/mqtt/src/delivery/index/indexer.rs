//! The task that keeps one topic's queue index current.
//!
//! The indexer reads the topic for as long as any stored session has a queue in it, whether or not
//! a client is connected. It has a consumer of its own, so catching up after an outage does not
//! delay live messages.
//!
//! New filters join the index before each fetch is applied. Everything else happens at a
//! *checkpoint*, which visits all sessions, removes what none of them needs, and writes a snapshot.
//! A checkpoint costs as much as the index is large, so it is due only after a proportional number
//! of records. That number is also the most that a restart has to read again.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Consumer, Fetched, OffsetQuery, OffsetReset, Record, Tokio, Topic};
use tailwater_feed::{decode_queue, describe};
use tailwater_service::lock;
use tokio::task::consume_budget;
use tokio::time::{Instant, sleep};

use super::QueueIndex;
use super::filter_index::FilterIndex;
use super::postings::Postings;
use super::snapshot::Snapshot;
use crate::delivery::filter_tree::path_filter;
use crate::delivery::pages::PageCache;
use crate::error::{MqttError, Result};
use crate::message::{has_qos_0, name_of};
use crate::session::{Filter, Location, Offsets, Session};
use crate::store::{StateKey, Store, decode};

const FETCH_BYTES: i32 = 1 << 20;
const POLL_BYTES: usize = 16 << 20;
const IDLE_FETCH_WAIT: Duration = Duration::from_secs(2);
/// The pause at the end of the topic, which turns a trickle of records into few fetches.
const BATCH_PAUSE: Duration = Duration::from_millis(100);
const RETRY_PAUSE: Duration = Duration::from_secs(3);
/// The least work between two checkpoints. A record or a changed filter is one unit of work.
const CHECKPOINT_WORK_MIN: usize = 1024;
/// The work between two checkpoints for each subscription, entry and range that the first visited.
const CHECKPOINT_WORK_FACTOR: usize = 2;
const CHECKPOINT_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// The highest average rate at which snapshots are written to the state topic.
const SNAPSHOT_BYTES_PER_S: u32 = 64 << 10;

/// A stored session's queue in the topic.
struct Queue {
    principal: Arc<str>,
    paths: Vec<Filter>,
    cursor: Offsets,
}

/// Returns the lowest cursor of the queues with each path.
fn lowest_cursors(queues: &[Queue]) -> HashMap<Filter, Offsets> {
    let mut cursors = HashMap::<Filter, Offsets>::new();
    for Queue { paths, cursor, .. } in queues {
        for path in paths {
            cursors
                .entry(path.clone())
                .and_modify(|lowest| *lowest = lowest.merge(cursor, i64::min))
                .or_insert_with(|| cursor.clone());
        }
    }
    cursors
}

/// The state of the task.
pub(super) struct Indexer {
    shared: Arc<QueueIndex>,
    store: Arc<Store>,
    /// The version of the stored queues up to which their filters are in the index.
    queues_version: u64,
    /// The work that remains until the next checkpoint.
    work_left: usize,
    /// The earliest time of the next checkpoint.
    checkpoint_at: Instant,
    /// The offset in the state topic of the newest snapshot that this indexer has written or seen.
    snapshot_offset: Option<i64>,
    /// Whether the log has said that filters do not fit.
    has_reported_full: bool,
}

impl Indexer {
    pub(super) fn new(shared: &Arc<QueueIndex>, store: &Arc<Store>) -> Self {
        Self {
            shared: Arc::clone(shared),
            store: Arc::clone(store),
            queues_version: 0,
            work_left: 0,
            checkpoint_at: Instant::now(),
            snapshot_offset: None,
            has_reported_full: false,
        }
    }

    /// Indexes whenever the topic has queues, until the store stops.
    pub(super) async fn run(mut self) {
        let store = Arc::clone(&self.store);
        let topic = Arc::clone(&self.shared.topic);
        let mut last_error = None;
        while store
            .wait_for(|table| table.queues.has_any(&topic).then_some(()))
            .await
            .is_ok()
        {
            // Sessions wait for an indexer that is starting, but not for one that keeps failing.
            if last_error.is_none() {
                *lock(&self.shared.active_at) = Instant::now();
            }

            let error = Box::pin(self.follow()).await.err();
            if let Some(error) = &error {
                if last_error.as_ref() != Some(error) {
                    tracing::warn!(topic = &*topic, %error, "cannot index queued MQTT messages");
                }
                sleep(RETRY_PAUSE).await;
            }
            last_error = error;

            if !store.table().queues.has_any(&topic) {
                self.shared.replace(None);
                self.delete_parts_from(0);
            }
        }
    }

    /// Changes the index, which must be loaded.
    fn with_index<T>(&self, change: impl FnOnce(&mut FilterIndex) -> T) -> T {
        let mut filters = lock(&self.shared.filters);
        change(filters.as_mut().expect("the index is loaded"))
    }

    /// Reads the topic until it has no queues, the store stops, or a request fails.
    async fn follow(&mut self) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        let environment = &shared.environment;
        let mut consumer = Consumer::new(environment.connect().await?);
        consumer.limit_decoding(decode_queue(&environment.identity.principal()));
        consumer.limit_fetch_size(FETCH_BYTES);
        consumer.poll_bytes_max = POLL_BYTES;
        consumer.reset = Some(OffsetQuery::Earliest);

        let mut topic = describe(consumer.client(), &shared.topic).await?;
        let topic_id = topic.id.as_u128();
        let loaded_id = lock(&shared.filters).as_ref().map(|index| index.topic_id);
        if loaded_id != Some(topic_id) {
            self.load(topic_id).await?;
        }

        let mut wait = Duration::ZERO;
        while self.store.check().is_ok() && self.store.table().queues.has_any(&shared.topic) {
            // Assign the partitions every time, because their number can grow.
            let position = self.with_index(|index| index.position.clone());
            for partition in 0..topic.partitions.len() {
                consumer.assign(&shared.topic, partition as i32, position.of(partition));
            }
            shared.position.send_replace(position);
            let fetches = Box::pin(consumer.poll(wait)).await?;

            // A fetch identifies the topic by name, so its records could be from a recreated topic.
            topic = describe(consumer.client(), &shared.topic).await?;
            if topic.id.as_u128() != topic_id {
                let reason = format!("{} has been recreated", shared.topic);
                return Err(MqttError::unavailable(reason));
            }
            *lock(&shared.active_at) = Instant::now();

            let changed = self.read_queues(topic_id, self.queues_version).await?;
            self.insert_paths(&changed);
            for reset in consumer.resets() {
                self.apply_reset(reset);
            }
            let has_fetched = !fetches.is_empty();
            let is_at_end = fetches
                .iter()
                .all(|fetched| fetched.next_offset >= fetched.end_offset);
            for fetched in fetches {
                self.apply(&fetched);
                tokio::task::yield_now().await;
            }
            consumer.release_buffers();

            if self.work_left == 0 && Instant::now() >= self.checkpoint_at {
                Box::pin(self.checkpoint(&mut consumer, &topic)).await?;
            }
            if has_fetched && is_at_end {
                sleep(BATCH_PAUSE).await;
            }
            wait = self.next_wait(has_fetched);
        }
        Ok(())
    }

    /// Returns the time for which the next fetch may wait for records.
    fn next_wait(&self, has_fetched: bool) -> Duration {
        // A poll waits for all leaders, so an idle leader would slow the reading of a busy one.
        if has_fetched {
            return Duration::ZERO;
        }
        if self.work_left == 0 {
            let until_checkpoint = self.checkpoint_at.duration_since(Instant::now());
            return until_checkpoint.min(IDLE_FETCH_WAIT);
        }
        IDLE_FETCH_WAIT
    }

    /// Builds the index from the stored snapshot. Without one, it starts at the lowest cursor.
    async fn load(&mut self, topic_id: u128) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        let queues = self.read_queues(topic_id, 0).await?;
        let stored = self.store.table().queues.snapshot(&shared.topic);
        let routes = &shared.environment.config.routes;
        let snapshot = Snapshot::decode(&stored.parts, topic_id, routes)?;
        self.snapshot_offset = stored.offset;

        // Skip the records that all sessions have passed. Trimming to their cursors then marks
        // those records as unknown in the restored postings.
        let cursors = queues.iter().map(|queue| queue.cursor.clone());
        let lowest = cursors.reduce(|lowest, cursor| lowest.merge(&cursor, i64::min));
        let position = snapshot
            .position
            .merge(&lowest.unwrap_or_default(), i64::max);

        // Share the index only when it is complete, because a missing entry makes a session scan.
        let mut index = FilterIndex::new(topic_id, position);
        self.insert_into(&mut index, &queues, snapshot.postings);
        index.trim(&lowest_cursors(&queues), &Offsets::default());
        self.work_left = CHECKPOINT_WORK_MIN.max(CHECKPOINT_WORK_FACTOR * index.size());
        shared.replace(Some(index));
        Ok(())
    }

    /// Returns the queues whose filters have changed after a version. Version 0 returns all.
    async fn read_queues(&mut self, topic_id: u128, after_version: u64) -> Result<Vec<Queue>> {
        let topic = &self.shared.topic;
        let sessions = {
            let table = self.store.table();
            self.queues_version = table.queues.version();
            table.sessions_with_queues(topic, after_version)
        };

        let routes = &self.shared.environment.routes;
        let mut queues = Vec::with_capacity(sessions.len());
        for encoded in sessions {
            let session: Session = decode(&encoded)?;
            let filters = session
                .queued_filters()
                .filter(|filter| routes.topics_of(filter.pattern()).contains(topic));

            // A session reads a recreated topic from its beginning.
            let progress = session
                .topics
                .iter()
                .find(|progress| progress.topic == *topic && progress.topic_id == topic_id);
            queues.push(Queue {
                principal: Arc::clone(&session.principal),
                paths: filters.map(path_filter).collect(),
                cursor: progress.map_or_else(Offsets::default, |progress| progress.cursor.clone()),
            });
            consume_budget().await;
        }
        Ok(queues)
    }

    /// Adds the new paths of some queues to the shared index.
    fn insert_paths(&mut self, queues: &[Queue]) {
        let shared = Arc::clone(&self.shared);
        if let Some(index) = &mut *lock(&shared.filters) {
            self.insert_into(index, queues, HashMap::new());
        }
    }

    /// Adds the new paths of some queues, with their `restored` postings if they have any.
    fn insert_into(
        &mut self,
        index: &mut FilterIndex,
        queues: &[Queue],
        mut restored: HashMap<Filter, Postings>,
    ) {
        let memory = &self.shared.memory.filters;
        for queue in queues {
            self.work_left = self.work_left.saturating_sub(queue.paths.len());
            for path in &queue.paths {
                let fits = index.insert(path, restored.remove(path), memory, &queue.principal);
                if !fits && !self.has_reported_full {
                    self.has_reported_full = true;
                    tracing::warn!(
                        topic = &*self.shared.topic,
                        owner = &*queue.principal,
                        "no room for an MQTT filter in --mqtt-index-memory; its sessions will \
                         read all records of their absence"
                    );
                }
            }
        }
    }

    /// Handles a position that is outside the log, and has moved to the log's start.
    fn apply_reset(&mut self, reset: &OffsetReset) {
        let partition = reset.partition.partition as usize;
        if reset.to > reset.from {
            // The records were deleted before they were indexed.
            self.with_index(|index| {
                index.add_unknown(partition, &(reset.from..reset.to));
                index.position.set(partition, reset.to);
            });
        } else {
            // The log was truncated, so other records will take the indexed offsets.
            self.with_index(|index| index.rewind(partition, reset.to));
            lock(&self.shared.isolated).pages = PageCache::default();
            self.work_left = 0;
        }
    }

    /// Indexes the records of one partition.
    fn apply(&mut self, fetched: &Fetched) {
        let shared = &self.shared;
        let partition = fetched.partition as usize;
        self.with_index(|index| {
            // The names of compacted and undecodable records are unknown. A session must come
            // across such records, so that it reports the loss.
            let start = index.position.of(partition);
            let last_undecodable = fetched.undecodable.last();
            let unknown_end = last_undecodable
                .map_or(start, |record| record.offset + 1)
                .max(fetched.uncompacted_from.min(fetched.next_offset));
            if start < unknown_end {
                index.add_unknown(partition, &(start..unknown_end));
            }

            for record in fetched.records.iter().filter(|record| !has_qos_0(record)) {
                let name = name_of(&shared.environment.routes, &shared.topic, record);
                let offset = record.offset;
                if index.add(name, Location { partition, offset }) {
                    shared.cache(partition, record);
                }
            }
            index.position.set(partition, fetched.next_offset);
            index.shrink_to(shared.memory.postings_bytes_max);
        });

        let count = fetched.records.len();
        let metrics = &shared.environment.metrics;
        metrics.indexed_records.inc_by(count as u64);
        self.work_left = self.work_left.saturating_sub(count);
    }

    /// Removes what no session needs, and writes a snapshot.
    async fn checkpoint(&mut self, consumer: &mut Consumer<Tokio>, topic: &Topic) -> Result<()> {
        // The log starts only save memory, so a partition that does not respond is no failure.
        let mut log_starts = Offsets::default();
        for (partition, offsets) in consumer.client().bounds(topic).await.unwrap_or_default() {
            log_starts.set(partition as usize, offsets.start);
        }

        // Trim first, so that the filters that were rejected earlier may find room.
        let queues = self.read_queues(topic.id.as_u128(), 0).await?;
        let cursors = lowest_cursors(&queues);
        self.with_index(|index| index.trim(&cursors, &log_starts));
        self.insert_paths(&queues);

        let subscriptions: usize = queues.iter().map(|queue| queue.paths.len()).sum();
        let size = subscriptions + self.with_index(|index| index.size());
        self.work_left = CHECKPOINT_WORK_MIN.max(CHECKPOINT_WORK_FACTOR * size);

        let shared = &self.shared;
        let routes = &shared.environment.config.routes;
        let parts = self.with_index(|index| Snapshot::encode(index, &shared.topic, routes));
        let bytes: usize = parts.iter().map(Record::bytes).sum();
        let pause = Duration::from_secs(bytes as u64) / SNAPSHOT_BYTES_PER_S;
        self.checkpoint_at = Instant::now() + pause.max(CHECKPOINT_INTERVAL_MIN);
        self.write_snapshot(parts).await
    }

    /// Writes a snapshot, unless another gateway has written one since the last checkpoint.
    async fn write_snapshot(&mut self, parts: Vec<Record>) -> Result<()> {
        let newest = self
            .store
            .table()
            .queues
            .snapshot(&self.shared.topic)
            .offset;
        if newest > self.snapshot_offset {
            self.snapshot_offset = newest;
            return Ok(());
        }

        // Write one part at a time, so that the claims of connecting clients can go in between.
        let count = parts.len();
        for part in parts {
            self.snapshot_offset = Some(self.store.append(part).await?.offset);
        }
        self.delete_parts_from(count);
        Ok(())
    }

    /// Deletes the stored parts with a number of at least `first`.
    fn delete_parts_from(&self, first: usize) {
        let topic = &self.shared.topic;
        let numbers = self.store.table().queues.snapshot(topic).numbers;
        for number in numbers.into_iter().filter(|number| *number >= first) {
            // The record is written even though the future is dropped.
            let key = StateKey::Index(Arc::clone(topic), number);
            drop(self.store.append(key.tombstone()));
        }
    }
}
