//! A partition: a log with what the broker knows on top of it.
//!
//! Owns the high watermark, the last stable offset, the producers' states and who waits for new
//! records. It must not know sessions, connections or other partitions.
//!
//! What is acknowledged and what is visible are decided by [`acknowledged`] and [`visible`] alone:
//! the only places that replication will have to change.
//!
//! Invariants: log start <= last stable offset <= high watermark <= appended end; the high
//! watermark falls only by a truncation.

mod follower;

pub use follower::Back;

use crate::BrokerError;
use crate::config::TopicConfig;
use crate::fetch::Bulletin;
use crate::metadata::Topic;
use crate::producer_state::{ProducerStates, TransactionEnd};
use bytes::Bytes;
use std::cell::{Cell, OnceCell, Ref, RefCell, RefMut};
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tailwater_record::BatchHeader;
use tailwater_shards::planted::{self, Planted};
use tailwater_shards::{Marker, wall_clock_ms};
use tailwater_storage::{
    AppendedEnd, Compaction, DurableEnd, Log, LogConfig, LogObserver, RecoveredProducers, Sync,
    Ticket, TopicPartition, WrittenEnd,
};

/// Below this offset records are visible to consumers. Only a truncation lowers it, and without `write.caching`
/// nothing below it can be taken back by a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HighWatermark(pub i64);

/// Below this offset no transaction is open, and each has ended visibly: the high watermark, if none is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LastStableOffset(pub i64);

/// How much of an acknowledgement a producer wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Acks {
    /// 0: none.
    None,
    /// 1.
    Leader,
    /// -1.
    All,
    /// What the broker writes for itself, and for transactions: a power cut is survived whatever the topic
    /// promises to producers.
    Durable,
}

/// Which end of the log has to pass a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// It survives the process.
    Written,
    /// It survives a power cut.
    Durable,
}

/// The ends of a log at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ends {
    pub(crate) appended: AppendedEnd,
    pub(crate) written: WrittenEnd,
    pub(crate) durable: DurableEnd,
}

/// The end that has to pass a batch before it is acknowledged; `None`: nothing is awaited.
///
/// | acks | without `write.caching` | with it |
/// |---|---|---|
/// | 0 | nothing | nothing |
/// | 1 | written | written |
/// | all | durable | written |
/// | the broker's own, and in a transaction | durable | durable |
pub(crate) fn acknowledged(acks: Acks, write_caching: bool) -> Option<End> {
    match (acks, write_caching) {
        (Acks::None, _) => None,
        (Acks::Leader, _) | (Acks::All, true) => Some(End::Written),
        (Acks::All, false) | (Acks::Durable, _) => Some(End::Durable),
    }
}

/// What consumers may see: never more than acks=all would promise.
pub(crate) fn visible(ends: Ends, write_caching: bool) -> HighWatermark {
    match acknowledged(Acks::All, write_caching) {
        Some(End::Written) => HighWatermark(ends.written.0),
        Some(End::Durable) => HighWatermark(ends.durable.0),
        None => unreachable!("acks=all awaits an end"),
    }
}

/// The ends as they are, unless a bug is planted.
fn twisted(ends: Ends) -> Ends {
    let end = planted::twist(Planted::HighWatermarkFollowsWritten, ends.durable.0, |_| {
        ends.written.0
    });
    let end = planted::twist(Planted::HighWatermarkTooFar, end, |end| {
        ends.appended.0.min(end + 1)
    });
    Ends {
        durable: DurableEnd(end),
        ..ends
    }
}

/// Someone who waits for the high watermark, the log start or the partition's end to come.
struct Watcher {
    /// Which set of waits it belongs to: see [`Partition::watch`].
    set: u64,
    marker: Marker,
}

/// What went through a partition, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionFigures {
    /// Kafka's spelling: `topic-partition`.
    pub name: String,
    /// The offset of the next record.
    pub end: i64,
    /// Bytes that it holds.
    pub size: u64,
    /// Bytes that were appended since the start.
    pub appended: u64,
    /// Bytes that were read since the start.
    pub read: u64,
}

/// Whether anything may be appended or read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Service {
    Open,
    /// Its log goes back: readers ask again.
    Truncating,
    /// Its topic was deleted.
    Deleted,
    /// The broker stops.
    Stopping,
}

/// Below this many watchers nobody looks for dead ones.
const WATCHERS_SWEEP_MIN: usize = 8;

/// A partition on the shard that owns it.
pub(crate) struct Partition {
    tp: TopicPartition,
    log: Log,
    topic: RefCell<Arc<Topic>>,
    /// Of its topic: what the broker writes itself is never taken back.
    write_caching: Cell<bool>,
    high_watermark: Cell<HighWatermark>,
    last_stable_offset: Cell<LastStableOffset>,
    /// The log start that watchers know of.
    log_start_seen: Cell<i64>,
    /// Bytes that were appended, and read, since the start.
    bytes: (Cell<u64>, Cell<u64>),
    /// Batches above the high watermark: end offset and bytes. As many as the log holds in flight.
    in_flight: RefCell<VecDeque<(i64, usize)>>,
    producers: RefCell<ProducerStates>,
    watchers: RefCell<Vec<Watcher>>,
    /// Made when another shard first watches. Notices are posted only while a reader holds the bulletin.
    bulletin: OnceCell<Arc<Bulletin>>,
    /// The number of watchers at which dead ones are looked for again.
    sweep_at: Cell<usize>,
    service: Cell<Service>,
}

impl Partition {
    /// Takes over a log that was just opened.
    pub(crate) fn open(log: Log, topic: Arc<Topic>, now_ms: i64) -> Result<Rc<Self>, BrokerError> {
        let tp = log.topic_partition();
        let mut recovered = log.recovered_producers();
        if planted::is(Planted::ProducersForgotten) {
            recovered = RecoveredProducers::default();
        }
        let snapshot = recovered.snapshot.as_ref().map(|(_, bytes)| &bytes[..]);
        let end = log.appended_end().0;
        let recovered = ProducerStates::recover(snapshot, &recovered.batches, end, now_ms)?;
        let (producers, aborted) = recovered;
        if !planted::is(Planted::AbortedForgotten) {
            aborted.into_iter().for_each(|one| log.note_aborted(one));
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
            bulletin: OnceCell::new(),
            sweep_at: Cell::new(WATCHERS_SWEEP_MIN),
            service: Cell::new(Service::Open),
        });
        partition.learn_epoch();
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

    /// Kafka's spelling: `topic-partition`.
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

    /// The first offset of the oldest open transaction; the log's end if none is open.
    pub(crate) fn first_open(&self) -> i64 {
        let first = self.producers.borrow().first_open();
        first.unwrap_or_else(|| self.log.appended_end().0)
    }

    /// Takes note of the producer of a batch that the broker itself has appended for one.
    pub(crate) fn note_producer(&self, header: &BatchHeader, base_offset: i64) {
        let never = i64::MAX;
        let mut producers = self.producers.borrow_mut();
        producers.append(header, base_offset, wall_clock_ms(), never);
    }

    /// Whether a transaction may still have more here: it has not ended, and its producer is the latest.
    pub(crate) fn may_extend(&self, producer_id: i64, epoch: i16, token: u64) -> bool {
        let producers = self.producers.borrow();
        producers.may_extend(producer_id, epoch, token)
    }

    /// Appends the end of a producer's transaction; the offset after it. Nothing else is awaited.
    pub(crate) fn end_transaction(
        &self,
        end: &TransactionEnd,
        version: i8,
        now_ms: i64,
    ) -> Result<i64, BrokerError> {
        self.check_in_service()?;
        self.producers.borrow().check_end(end, version)?;
        let batch = end.marker.batch(end.producer_id, end.epoch, now_ms);
        let header = BatchHeader::parse(&batch).expect("it was just built");
        let bytes = batch.len();
        let appended = self.log.append(batch, &header, Sync::Durable, now_ms)?;
        let offset = appended.base_offset;
        let aborted = self.producers.borrow_mut().end(*end, offset, now_ms);
        if let Some(aborted) = aborted {
            self.log.note_aborted(aborted);
        }
        self.appended(offset + 1, bytes);
        Ok(offset + 1)
    }

    pub(crate) fn log_start(&self) -> i64 {
        self.log.log_start()
    }

    pub(crate) fn ends(&self) -> Ends {
        Ends {
            appended: self.log.appended_end(),
            written: self.log.written_end(),
            durable: self.log.durable_end(),
        }
    }

    /// What has yet to happen before everything below `offset` may be acknowledged: a commit, and how far
    /// it has to come.
    pub(crate) fn owes(&self, acks: Acks, offset: i64) -> Option<(Ticket, End)> {
        let end = acknowledged(acks, self.write_caching())?;
        let passed = match end {
            End::Written => self.log.written_end().0,
            End::Durable => self.log.durable_end().0,
        };
        if passed >= offset {
            return None;
        }
        let ticket = self.log.ticket_of(offset - 1);
        Some((ticket.expect("what is not durable is in a commit"), end))
    }

    /// Says why nothing can be done with it, if so.
    pub(crate) fn check_in_service(&self) -> Result<(), BrokerError> {
        match self.service.get() {
            Service::Open => {}
            Service::Truncating => return Err(BrokerError::NotLeaderOrFollower),
            Service::Deleted => return Err(BrokerError::UnknownTopicOrPartition),
            Service::Stopping => return Err(BrokerError::ShuttingDown),
        }
        self.log.health().map_err(|corrupt| BrokerError::Storage {
            detail: corrupt.to_string(),
        })
    }

    /// Compares the caller's leader epoch (-1: it knows none) with ours.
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

    /// Counts a batch just appended, whose bytes become visible once the high watermark has
    /// passed its end.
    pub(crate) fn appended(&self, end_offset: i64, bytes: usize) {
        self.bytes.0.set(self.bytes.0.get() + bytes as u64);
        self.in_flight.borrow_mut().push_back((end_offset, bytes));
    }

    /// So many bytes are on their way to a reader.
    pub(crate) fn was_read(&self, bytes: usize) {
        self.bytes.1.set(self.bytes.1.get() + bytes as u64);
    }

    /// What went through it.
    pub(crate) fn figures(&self) -> PartitionFigures {
        let posted = |bulletin: &Arc<Bulletin>| bulletin.read_bytes.load(Ordering::Relaxed);
        PartitionFigures {
            name: self.name(),
            end: self.log.appended_end().0,
            size: self.log.bytes(),
            appended: self.bytes.0.get(),
            read: self.bytes.1.get() + self.bulletin.get().map_or(0, posted),
        }
    }

    /// Takes over changed configurations. `config` is the topic's [`log_config`].
    pub(crate) fn configure(&self, topic: Arc<Topic>, config: Rc<LogConfig>) {
        assert_eq!(topic.id, self.tp.topic, "a partition stays with its topic");
        self.log.configure(config);
        self.write_caching.set(is_write_cached(&topic));
        self.topic.replace(topic);
        self.take_notice_down();
        self.learn_epoch();
        self.advance();
    }

    /// Adds a watcher. `set` is the set of waits that the marker is of: in a standing one, a
    /// partition is watched once, so what it had before is replaced.
    pub(crate) fn watch(&self, set: u64, marker: Marker, standing: bool) {
        let mut watchers = self.watchers.borrow_mut();
        if standing {
            watchers.retain(|watcher| watcher.set != set && !watcher.marker.is_dead());
        } else if watchers.len() >= self.sweep_at.get() {
            watchers.retain(|watcher| !watcher.marker.is_dead());
            self.sweep_at
                .set((watchers.len() * 2).max(WATCHERS_SWEEP_MIN));
        }
        watchers.push(Watcher { set, marker });
    }

    /// For a watcher on another shard. Its first notice comes with the next change.
    pub(crate) fn bulletin(&self) -> Arc<Bulletin> {
        Arc::clone(self.bulletin.get_or_init(Arc::default))
    }

    /// Readers on other shards ask here until the high watermark moves.
    pub(crate) fn take_notice_down(&self) {
        if let Some(bulletin) = self.bulletin.get() {
            bulletin.take_down();
        }
    }

    /// Removes what that set watches.
    pub(crate) fn unwatch(&self, set: u64) {
        self.watchers
            .borrow_mut()
            .retain(|watcher| watcher.set != set && !watcher.marker.is_dead());
    }

    /// Its topic was deleted: nothing is appended or read from here on, and who waits is told.
    pub(crate) fn delete(&self) {
        self.end_service(Service::Deleted);
    }

    /// The broker stops: nothing is appended or read from here on, and who waits is told.
    pub(crate) fn stop(&self) {
        self.end_service(Service::Stopping);
    }

    fn end_service(&self, service: Service) {
        self.service.set(service);
        self.take_notice_down();
        for watcher in self.watchers.take() {
            watcher.marker.mark_urgent();
        }
    }

    /// Looks where the log is now: moves the high watermark and tells who waits for it.
    pub(crate) fn advance(&self) {
        if self.service.get() != Service::Open {
            return;
        }
        if self.log.health().is_err() {
            self.take_notice_down();
            self.mark_all(|marker| marker.mark_urgent());
            return;
        }
        let log_start = self.log.log_start();
        let seen = visible(twisted(self.ends()), self.write_caching())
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
            self.tell_fetches(before, bytes);
        }
    }

    /// The high watermark has moved from `before`, making `bytes` visible, or the log start has moved.
    fn tell_fetches(&self, before: i64, bytes: u64) {
        if planted::is(Planted::FetchNotWoken) && bytes > 0 {
            return;
        }
        let bulletin = self.bulletin.get();
        match bulletin.filter(|held| Arc::strong_count(held) > 1) {
            Some(bulletin) => bulletin.post(self, before, bytes),
            None => self.take_notice_down(),
        }
        self.mark_all(|marker| marker.mark(bytes));
    }

    /// The bytes that have become visible since the last time.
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

    fn mark_all(&self, mark: impl Fn(&Marker) -> bool) {
        for watcher in self.watchers.borrow().iter() {
            mark(&watcher.marker);
        }
    }

    /// Panics if what must hold does not.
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
            "{}: high watermark <= appended end",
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

/// A partition as its log sees it. The log may outlive it.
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

    /// Nothing is cleaned once the partition is gone.
    fn stable_end(&self) -> i64 {
        let partition = self.0.upgrade();
        partition.map_or(0, |partition| partition.last_stable_offset().0)
    }
}

/// What storage has to know of a topic's configuration.
pub(crate) fn log_config(topic: &Topic) -> LogConfig {
    let config = &topic.config;
    LogConfig {
        segment_bytes: u64::try_from(config.segment_bytes).expect("its least value is positive"),
        segment_ms: config.segment_ms,
        // A shadow's log start is its source's.
        delete: config.delete && topic.shadow().is_none(),
        compact: config.compact.then(|| compaction(config)),
        retention_ms: config.retention_ms,
        retention_bytes: config.retention_bytes,
        flush_ms: u64::try_from(config.flush_ms).expect("its least value is 0"),
        flush_bytes: u64::try_from(config.flush_bytes).expect("its least value is positive"),
    }
}

fn compaction(config: &TopicConfig) -> Compaction {
    Compaction {
        // A part of the whole: the table has 0 to 1.
        dirty_ratio_min: (config.dirty_ratio_min * 1e6).round() as u32,
        delete_retention_ms: config.delete_retention_ms,
        lag_min_ms: config.compaction_lag_min_ms,
        lag_max_ms: config.compaction_lag_max_ms,
    }
}
