//! A partition: a log plus the broker's state for it.
//!
//! Owns the high watermark, the last stable offset, the producer state and the watchers that wait for new records. It
//! must not depend on sessions, connections or other partitions.
//!
//! Only [`acknowledged`] and [`visible`] decide when records are acknowledged and become visible, so replication has to
//! change only those.
//!
//! Invariants: log start offset <= last stable offset <= high watermark <= log end offset. Only truncation lowers the
//! high watermark.

mod follower;

pub use follower::Truncation;

use crate::BrokerError;
use crate::fetch::TailSnapshotCell;
use crate::producer_state::{ProducerStates, TxnMarker};
use bytes::Bytes;
use std::cell::{Cell, OnceCell, Ref, RefCell, RefMut};
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tailwater_metadata::config::TopicConfig;
use tailwater_metadata::{MetadataError, Topic};
use tailwater_record::BatchHeader;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{ReadyMarker, wall_clock_ms};
use tailwater_storage::{
    Compaction, Durability, DurableOffset, Log, LogConfig, LogEndOffset, LogObserver,
    RecoveredProducers, TopicPartition, WalSeq, WrittenOffset,
};

/// The offset below which records are visible to consumers. Only truncation lowers it. Without `write.caching`, records
/// below it survive a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HighWatermark(pub i64);

/// The offset below which every transaction has a visible marker. Equals the high watermark if no transaction is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LastStableOffset(pub i64);

/// The acknowledgement level of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Acks {
    /// acks=0.
    None,
    /// acks=1.
    Leader,
    /// acks=all (-1).
    All,
    /// Internal and transactional writes, which must survive a power loss regardless of the topic's configuration.
    Durable,
}

/// The durability level that a record must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DurabilityLevel {
    /// Written to the WAL: survives a process crash.
    Written,
    /// Fsynced: survives a power loss.
    Durable,
}

/// A log's end offset at each durability level.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogOffsets {
    pub(crate) appended: LogEndOffset,
    pub(crate) written: WrittenOffset,
    pub(crate) durable: DurableOffset,
}

/// Returns the durability level that a batch must reach before it is acknowledged, or `None` if there is no wait.
///
/// | acks | without `write.caching` | with `write.caching` |
/// |---|---|---|
/// | 0 | none | none |
/// | 1 | written | written |
/// | all | durable | written |
/// | internal or transactional | durable | durable |
pub(crate) fn acknowledged(acks: Acks, write_caching: bool) -> Option<DurabilityLevel> {
    match (acks, write_caching) {
        (Acks::None, _) => None,
        (Acks::Leader, _) | (Acks::All, true) => Some(DurabilityLevel::Written),
        (Acks::All, false) | (Acks::Durable, _) => Some(DurabilityLevel::Durable),
    }
}

/// Computes the high watermark: consumers never see more than acks=all would acknowledge.
pub(crate) fn visible(ends: LogOffsets, write_caching: bool) -> HighWatermark {
    match acknowledged(Acks::All, write_caching) {
        Some(DurabilityLevel::Written) => HighWatermark(ends.written.0),
        Some(DurabilityLevel::Durable) => HighWatermark(ends.durable.0),
        None => unreachable!("acks=all always has a durability level"),
    }
}

/// Fault injection hook for mutation tests: returns `ends` unchanged unless a test has enabled a deliberate bug.
fn mutated(ends: LogOffsets) -> LogOffsets {
    let end = mutant::mutate(Mutant::HighWatermarkFollowsWritten, ends.durable.0, |_| {
        ends.written.0
    });
    let end = mutant::mutate(Mutant::HighWatermarkTooFar, end, |end| {
        ends.appended.0.min(end + 1)
    });
    LogOffsets {
        durable: DurableOffset(end),
        ..ends
    }
}

/// A fetch that waits for the high watermark or log start offset to advance, or for the partition to close.
struct Watcher {
    /// The watch set ID, which identifies the waiting fetch; see [`Partition::watch`].
    set: u64,
    marker: ReadyMarker,
}

/// A partition's size and traffic statistics, for the admin API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionStats {
    /// The name in Kafka's form, `topic-partition`.
    pub name: String,
    /// The log end offset.
    pub end: i64,
    /// The log's size in bytes.
    pub size: u64,
    /// Bytes appended since startup.
    pub appended: u64,
    /// Bytes read since startup.
    pub read: u64,
}

/// The partition's state, which decides whether it accepts appends and reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PartitionState {
    Open,
    /// The log is being truncated; reads get a retriable error.
    Truncating,
    /// The topic was deleted.
    Deleted,
    /// The broker is shutting down.
    Stopping,
}

/// The minimum watcher count at which the watchers of finished fetches are removed.
const WATCHERS_SWEEP_MIN: usize = 8;

/// A partition on the shard that owns it.
pub(crate) struct Partition {
    tp: TopicPartition,
    log: Log,
    topic: RefCell<Arc<Topic>>,
    /// Whether the topic uses `write.caching`. Always false for internal and shadow topics.
    write_caching: Cell<bool>,
    high_watermark: Cell<HighWatermark>,
    last_stable_offset: Cell<LastStableOffset>,
    /// The log start offset that was last signalled to watchers.
    log_start_seen: Cell<i64>,
    /// Bytes appended and bytes read since startup.
    bytes: (Cell<u64>, Cell<u64>),
    /// The end offset and size of each batch above the high watermark. Bounded by the log's in-flight limit.
    in_flight: RefCell<VecDeque<(i64, usize)>>,
    producers: RefCell<ProducerStates>,
    watchers: RefCell<Vec<Watcher>>,
    /// The tail snapshot: a copy of the offsets and newest batches that other shards can read. It is created when
    /// another shard first watches the partition, and updated only while a fetch holds a reference.
    tail_snapshot: OnceCell<Arc<TailSnapshotCell>>,
    /// The watcher count at which the watchers of finished fetches are next removed.
    sweep_at: Cell<usize>,
    service: Cell<PartitionState>,
}

impl Partition {
    /// Creates the partition for a newly opened log and recovers its producer state.
    pub(crate) fn open(log: Log, topic: Arc<Topic>, now_ms: i64) -> Result<Rc<Self>, BrokerError> {
        let tp = log.topic_partition();
        let mut recovered = log.recovered_producers();
        if mutant::is(Mutant::ProducersForgotten) {
            recovered = RecoveredProducers::default();
        }
        let snapshot = recovered.snapshot.as_ref().map(|(_, bytes)| &bytes[..]);
        let end = log.log_end_offset().0;
        let recovered = ProducerStates::recover(snapshot, &recovered.batches, end, now_ms)?;
        let (producers, aborted) = recovered;
        if !mutant::is(Mutant::AbortedForgotten) {
            aborted.into_iter().for_each(|one| log.record_aborted(one));
        }
        let partition = Rc::new(Self {
            tp,
            high_watermark: Cell::new(HighWatermark(log.log_start())),
            last_stable_offset: Cell::new(LastStableOffset(log.log_start())),
            log_start_seen: Cell::new(log.log_start()),
            log,
            write_caching: Cell::new(is_write_cached(&topic)),
            topic: RefCell::new(topic),
            bytes: Default::default(),
            in_flight: RefCell::default(),
            producers: RefCell::new(producers),
            watchers: RefCell::default(),
            tail_snapshot: OnceCell::new(),
            sweep_at: Cell::new(WATCHERS_SWEEP_MIN),
            service: Cell::new(PartitionState::Open),
        });
        partition.observe_epoch();
        partition.advance();
        let observer = Observer(Rc::downgrade(&partition));
        partition.log.set_observer(Rc::new(observer));
        Ok(partition)
    }

    pub(crate) fn tp(&self) -> TopicPartition {
        self.tp
    }

    pub(crate) fn topic(&self) -> Ref<'_, Arc<Topic>> {
        self.topic.borrow()
    }

    pub(crate) fn log(&self) -> &Log {
        &self.log
    }

    /// Returns the name in Kafka's form, `topic-partition`.
    pub(crate) fn name(&self) -> String {
        format!("{}-{}", self.topic.borrow().name, self.tp.partition)
    }

    pub(crate) fn write_caching(&self) -> bool {
        self.write_caching.get()
    }

    pub(crate) fn producers(&self) -> RefMut<'_, ProducerStates> {
        self.producers.borrow_mut()
    }

    pub(crate) fn high_watermark(&self) -> HighWatermark {
        self.high_watermark.get()
    }

    pub(crate) fn last_stable_offset(&self) -> LastStableOffset {
        self.last_stable_offset.get()
    }

    /// Returns the first offset of the oldest open transaction, or the log end offset if none is open.
    pub(crate) fn first_open(&self) -> i64 {
        let first = self.producers.borrow().first_open();
        first.unwrap_or_else(|| self.log.log_end_offset().0)
    }

    /// Updates the producer state for a batch that the broker appended on a producer's behalf.
    pub(crate) fn note_producer(&self, header: &BatchHeader, base_offset: i64) {
        let never = i64::MAX;
        let mut producers = self.producers.borrow_mut();
        producers.append(header, base_offset, wall_clock_ms(), never);
    }

    /// Returns whether the transaction may still append here: it has not ended, and its producer is not fenced.
    pub(crate) fn may_extend(&self, producer_id: i64, epoch: i16, txn_guard: u64) -> bool {
        let producers = self.producers.borrow();
        producers.may_extend(producer_id, epoch, txn_guard)
    }

    /// Appends a transaction marker without waiting for durability. Returns the offset after it.
    pub(crate) fn end_transaction(
        &self,
        end: &TxnMarker,
        version: i8,
        now_ms: i64,
    ) -> Result<i64, BrokerError> {
        self.check_available()?;
        self.producers.borrow().check_marker(end, version)?;
        let batch = end.marker.batch(end.producer_id, end.epoch, now_ms);
        let header = BatchHeader::parse(&batch).expect("newly built batch is valid");
        let bytes = batch.len();
        let appended = self
            .log
            .append(batch, &header, Durability::Durable, now_ms)?;
        let offset = appended.base_offset;
        let aborted = self.producers.borrow_mut().end(*end, offset, now_ms);
        if let Some(aborted) = aborted {
            self.log.record_aborted(aborted);
        }
        self.appended(offset + 1, bytes);
        Ok(offset + 1)
    }

    pub(crate) fn log_start(&self) -> i64 {
        self.log.log_start()
    }

    pub(crate) fn ends(&self) -> LogOffsets {
        LogOffsets {
            appended: self.log.log_end_offset(),
            written: self.log.written_offset(),
            durable: self.log.durable_offset(),
        }
    }

    /// Returns the WAL batch and durability level to wait for before the records below `offset` can be acknowledged, or
    /// `None` if they already can.
    pub(crate) fn pending(&self, acks: Acks, offset: i64) -> Option<(WalSeq, DurabilityLevel)> {
        let end = acknowledged(acks, self.write_caching())?;
        let passed = match end {
            DurabilityLevel::Written => self.log.written_offset().0,
            DurabilityLevel::Durable => self.log.durable_offset().0,
        };
        if passed >= offset {
            return None;
        }
        let wal_seq = self.log.wal_seq_of(offset - 1);
        Some((
            wal_seq.expect("a non-durable offset belongs to an in-flight WAL batch"),
            end,
        ))
    }

    /// Fails if the partition is truncating, deleted, shutting down or offline.
    pub(crate) fn check_available(&self) -> Result<(), BrokerError> {
        match self.service.get() {
            PartitionState::Open => {}
            PartitionState::Truncating => return Err(BrokerError::NotLeaderOrFollower),
            PartitionState::Deleted => {
                return Err(BrokerError::Metadata(
                    MetadataError::UnknownTopicOrPartition,
                ));
            }
            PartitionState::Stopping => return Err(BrokerError::ShuttingDown),
        }
        self.log.health().map_err(|corrupt| BrokerError::Storage {
            detail: corrupt.to_string(),
        })
    }

    /// Checks the client's leader epoch against the partition's. A negative epoch skips the check.
    pub(crate) fn check_epoch(&self, got: i32) -> Result<(), BrokerError> {
        let current = self.log.leader_epoch();
        if got < 0 || got == current {
            Ok(())
        } else if got < current {
            Err(BrokerError::FencedLeaderEpoch { got, current })
        } else {
            Err(BrokerError::UnknownLeaderEpoch { got, current })
        }
    }

    /// Records a newly appended batch. Its bytes count as visible once the high watermark reaches `end_offset`.
    pub(crate) fn appended(&self, end_offset: i64, bytes: usize) {
        self.bytes.0.set(self.bytes.0.get() + bytes as u64);
        self.in_flight.borrow_mut().push_back((end_offset, bytes));
    }

    /// Counts `bytes` as read.
    pub(crate) fn was_read(&self, bytes: usize) {
        self.bytes.1.set(self.bytes.1.get() + bytes as u64);
    }

    /// Returns the partition's statistics.
    pub(crate) fn stats(&self) -> PartitionStats {
        let posted = |tail_snapshot: &Arc<TailSnapshotCell>| {
            tail_snapshot.read_bytes.load(Ordering::Relaxed)
        };
        PartitionStats {
            name: self.name(),
            end: self.log.log_end_offset().0,
            size: self.log.bytes(),
            appended: self.bytes.0.get(),
            read: self.bytes.1.get() + self.tail_snapshot.get().map_or(0, posted),
        }
    }

    /// Applies a changed topic configuration. `config` is the topic's [`log_config`].
    pub(crate) fn configure(&self, topic: Arc<Topic>, config: Rc<LogConfig>) {
        assert_eq!(
            topic.id, self.tp.topic,
            "a partition's topic ID cannot change"
        );
        self.log.configure(config);
        self.write_caching.set(is_write_cached(&topic));
        self.topic.replace(topic);
        self.invalidate_tail_snapshot();
        self.observe_epoch();
        self.advance();
    }

    /// Adds a watcher, which signals new records to the fetch with watch set ID `set`. A fetch session (`in_session`)
    /// watches a partition only once, so its previous watcher is replaced.
    pub(crate) fn watch(&self, set: u64, marker: ReadyMarker, in_session: bool) {
        let mut watchers = self.watchers.borrow_mut();
        if in_session {
            watchers.retain(|watcher| watcher.set != set && !watcher.marker.is_dead());
        } else if watchers.len() >= self.sweep_at.get() {
            watchers.retain(|watcher| !watcher.marker.is_dead());
            self.sweep_at
                .set((watchers.len() * 2).max(WATCHERS_SWEEP_MIN));
        }
        watchers.push(Watcher { set, marker });
    }

    /// Returns the tail snapshot (the partition's offsets and newest batches) for a fetch on another shard. Its
    /// contents are first published at the partition's next change.
    pub(crate) fn tail_snapshot(&self) -> Arc<TailSnapshotCell> {
        Arc::clone(self.tail_snapshot.get_or_init(Arc::default))
    }

    /// Invalidates the tail snapshot (the shared copy of the newest batches), so that other shards send their reads
    /// here until the high watermark advances.
    pub(crate) fn invalidate_tail_snapshot(&self) {
        if let Some(tail_snapshot) = self.tail_snapshot.get() {
            tail_snapshot.invalidate();
        }
    }

    /// Removes the watchers of the fetch with watch set ID `set`.
    pub(crate) fn unwatch(&self, set: u64) {
        self.watchers
            .borrow_mut()
            .retain(|watcher| watcher.set != set && !watcher.marker.is_dead());
    }

    /// Closes the partition because its topic was deleted, and wakes its watchers.
    pub(crate) fn delete(&self) {
        self.close(PartitionState::Deleted);
    }

    /// Closes the partition at shutdown and wakes its watchers.
    pub(crate) fn stop(&self) {
        self.close(PartitionState::Stopping);
    }

    fn close(&self, service: PartitionState) {
        self.service.set(service);
        self.invalidate_tail_snapshot();
        for watcher in self.watchers.take() {
            watcher.marker.mark_urgent();
        }
    }

    /// Recomputes the high watermark and last stable offset from the log, and signals watchers of any change.
    pub(crate) fn advance(&self) {
        if self.service.get() != PartitionState::Open {
            return;
        }
        if self.log.health().is_err() {
            self.invalidate_tail_snapshot();
            self.mark_all(|marker| marker.mark_urgent());
            return;
        }
        let log_start = self.log.log_start();
        let seen = visible(mutated(self.ends()), self.write_caching())
            .0
            .max(log_start);
        let before = self.high_watermark.get().0;
        let moved = seen > before;
        let trimmed = log_start != self.log_start_seen.replace(log_start);
        if moved {
            self.high_watermark.set(HighWatermark(seen));
        }
        let high_watermark = self.high_watermark.get().0;
        let stable = self.producers.borrow_mut().stable_end(high_watermark);
        self.last_stable_offset
            .set(LastStableOffset(stable.max(log_start)));
        let bytes = self.take_visible(self.high_watermark.get());
        if moved || trimmed {
            self.notify_fetches(before, bytes);
        }
    }

    /// Signals watchers that the high watermark advanced from `before`, making `bytes` visible, or that the log start
    /// offset advanced.
    fn notify_fetches(&self, before: i64, bytes: u64) {
        if mutant::is(Mutant::FetchNotWoken) && bytes > 0 {
            return;
        }
        let tail_snapshot = self.tail_snapshot.get();
        match tail_snapshot.filter(|held| Arc::strong_count(held) > 1) {
            Some(tail_snapshot) => tail_snapshot.publish(self, before, bytes),
            None => self.invalidate_tail_snapshot(),
        }
        self.mark_all(|marker| marker.mark(bytes));
    }

    /// Returns the bytes that became visible since the last call.
    fn take_visible(&self, high_watermark: HighWatermark) -> u64 {
        let mut in_flight = self.in_flight.borrow_mut();
        let mut bytes = 0;
        while let Some((end, size)) = in_flight.front()
            && *end <= high_watermark.0
        {
            bytes += *size as u64;
            in_flight.pop_front();
        }
        bytes
    }

    fn mark_all(&self, mark: impl Fn(&ReadyMarker) -> bool) {
        for watcher in self.watchers.borrow().iter() {
            mark(&watcher.marker);
        }
    }

    /// Panics if an invariant is violated.
    pub(crate) fn check_invariants(&self) {
        let ends = self.ends();
        assert!(
            self.log_start() <= self.high_watermark().0,
            "{}: log start <= high watermark",
            self.tp
        );
        assert!(
            self.last_stable_offset().0 <= self.high_watermark().0,
            "{}: LSO <= high watermark",
            self.tp
        );
        assert!(
            self.high_watermark().0 <= ends.appended.0,
            "{}: high watermark <= log end offset",
            self.tp
        );
        assert!(
            ends.durable.0 <= ends.written.0,
            "{}: durable <= written",
            self.tp
        );
        assert!(
            ends.written.0 <= ends.appended.0,
            "{}: written <= appended",
            self.tp
        );
        let in_flight = self.in_flight.borrow();
        assert!(
            in_flight
                .iter()
                .zip(in_flight.iter().skip(1))
                .all(|(a, b)| a.0 < b.0),
            "{}: batches in flight are in order",
            self.tp
        );
        self.producers.borrow().check_invariants(ends.appended.0);
    }
}

fn is_write_cached(topic: &Topic) -> bool {
    topic.config.write_caching && !topic.is_internal() && topic.shadow().is_none()
}

/// The log's callbacks into its partition. The reference is weak, because the log may outlive the partition.
struct Observer(Weak<Partition>);

impl LogObserver for Observer {
    fn moved(&self) {
        if let Some(partition) = self.0.upgrade() {
            partition.advance();
        }
    }

    fn producer_snapshot(&self) -> Bytes {
        let partition = self.0.upgrade();
        partition.map_or_else(Bytes::new, |partition| {
            partition.producers.borrow().snapshot()
        })
    }

    fn last_batches(&self) -> Option<BTreeMap<i64, i64>> {
        Some(self.0.upgrade()?.producers.borrow().last_batches())
    }

    /// Returns the last stable offset, or 0 once the partition is dropped, which stops compaction.
    fn stable_end(&self) -> i64 {
        let partition = self.0.upgrade();
        partition.map_or(0, |partition| partition.last_stable_offset().0)
    }
}

/// Converts a topic's configuration to the storage configuration of its logs.
pub(crate) fn log_config(topic: &Topic) -> LogConfig {
    let config = &topic.config;
    LogConfig {
        segment_bytes: u64::try_from(config.segment_bytes).expect("config minimum is positive"),
        segment_ms: config.segment_ms,
        // Retention is disabled for a shadow topic, whose log start offset follows that of the source cluster.
        delete: config.delete && topic.shadow().is_none(),
        compact: config.compact.then(|| compaction(config)),
        retention_ms: config.retention_ms,
        retention_bytes: config.retention_bytes,
        flush_ms: u64::try_from(config.flush_ms).expect("config minimum is 0"),
        flush_bytes: u64::try_from(config.flush_bytes).expect("config minimum is positive"),
    }
}

fn compaction(config: &TopicConfig) -> Compaction {
    Compaction {
        // In parts per million; the configured ratio is between 0 and 1.
        dirty_ratio_min: (config.dirty_ratio_min * 1e6).round() as u32,
        delete_retention_ms: config.delete_retention_ms,
        lag_min_ms: config.compaction_lag_min_ms,
        lag_max_ms: config.compaction_lag_max_ms,
    }
}
