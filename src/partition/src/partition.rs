//! A partition's state and lifecycle, and the rule that advances its high watermark.

use std::cell::{Cell, Ref, RefCell, RefMut};
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use tailwater_metadata::Topic;
use tailwater_shards::ReadyMarker;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_storage::{Log, LogConfig, LogObserver, RecoveredProducers, TopicPartition};

use crate::acks::DurabilityLevel;
use crate::follower_progress::WaiterId;
use crate::producer_state::ProducerStates;
use crate::role::{Role, RoleState};
use crate::tail_snapshot::TailPublisher;
use crate::watchers::Watchers;
use crate::{PartitionError, TailSnapshotCell};

/// The offset below which records are visible to consumers. Only truncation lowers it. Without `write.caching`, records
/// below it survive a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HighWatermark(pub i64);

/// The offset below which every transaction has a visible marker. Equals the high watermark if no transaction is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LastStableOffset(pub i64);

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

/// Whether the partition accepts appends and reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lifecycle {
    Open,
    /// The log is being truncated; reads get a retriable error.
    Truncating,
    /// The topic was deleted.
    Deleted,
    /// The broker is shutting down.
    Stopping,
}

/// A partition replica on the shard that owns it. See the [crate documentation](crate) for its operations.
pub struct Partition {
    tp: TopicPartition,
    log: Log,
    topic: RefCell<Arc<Topic>>,
    /// Whether the topic uses `write.caching`. Always false for internal and shadow topics.
    write_caching: Cell<bool>,
    lifecycle: Cell<Lifecycle>,
    role: RefCell<RoleState>,
    /// The number of times that this replica has gone from leader to follower.
    resignations: Cell<u32>,
    last_waiter_id: Cell<WaiterId>,
    high_watermark: Cell<HighWatermark>,
    last_stable_offset: Cell<LastStableOffset>,
    /// The log start offset that was last signalled to watchers.
    notified_log_start: Cell<i64>,
    /// The end offset and size of each batch above the high watermark.
    uncommitted: RefCell<VecDeque<(i64, usize)>>,
    producers: RefCell<ProducerStates>,
    /// The monotonic time from which verification guards are valid: just after the last marker that was copied.
    pub(crate) guards_valid_from_ns: Cell<u64>,
    watchers: RefCell<Watchers>,
    tail: TailPublisher,
    appended_bytes: Cell<u64>,
    read_bytes: Cell<u64>,
}

/// Lifecycle.
impl Partition {
    /// Creates the partition for a newly opened log and recovers its producer state. `now_ms` is in Unix ms.
    ///
    /// # Errors
    /// Fails if the stored producer state cannot be decoded.
    pub fn open(
        log: Log,
        topic: Arc<Topic>,
        role: Role,
        now_ms: i64,
    ) -> Result<Rc<Self>, PartitionError> {
        let mut recovered = log.recovered_producers();
        if mutant::is(Mutant::ProducersForgotten) {
            recovered = RecoveredProducers::default();
        }
        let snapshot = recovered.snapshot.as_ref().map(|(_, bytes)| &bytes[..]);
        let end = log.log_end_offset().0;
        let (producers, aborted) =
            ProducerStates::recover(snapshot, &recovered.batches, end, now_ms)?;
        if !mutant::is(Mutant::AbortedForgotten) {
            aborted
                .into_iter()
                .for_each(|transaction| log.record_aborted(transaction));
        }
        let partition = Rc::new(Self {
            tp: log.topic_partition(),
            write_caching: Cell::new(is_write_cached(&topic)),
            topic: RefCell::new(topic),
            lifecycle: Cell::new(Lifecycle::Open),
            role: RefCell::new(RoleState::Follower),
            resignations: Cell::new(0),
            last_waiter_id: Cell::new(0),
            high_watermark: Cell::new(HighWatermark(log.log_start())),
            last_stable_offset: Cell::new(LastStableOffset(log.log_start())),
            notified_log_start: Cell::new(log.log_start()),
            uncommitted: RefCell::default(),
            producers: RefCell::new(producers),
            guards_valid_from_ns: Cell::new(0),
            watchers: RefCell::default(),
            tail: TailPublisher::default(),
            appended_bytes: Cell::new(0),
            read_bytes: Cell::new(0),
            log,
        });
        partition.observe_source_epoch();
        partition.set_role(role);
        let observer = Observer(Rc::downgrade(&partition));
        partition.log.set_observer(Rc::new(observer));
        Ok(partition)
    }

    /// Applies changed topic metadata. `config` is the topic's [`log_config`](crate::log_config).
    pub fn configure(&self, topic: Arc<Topic>, config: Rc<LogConfig>) {
        assert_eq!(
            topic.id, self.tp.topic,
            "a partition's topic ID cannot change"
        );
        self.log.configure(config);
        self.write_caching.set(is_write_cached(&topic));
        self.topic.replace(topic);
        self.tail.invalidate();
        self.observe_source_epoch();
        self.advance();
    }

    /// Changes the replica's role. If a leader becomes a follower, its pending [commit waits](Self::wait_committed)
    /// fail.
    pub fn set_role(&self, role: Role) {
        let was_leader = self.is_leader();
        self.role.borrow_mut().change_to(role);
        if was_leader && !self.is_leader() {
            self.resignations.update(|count| count.wrapping_add(1));
        }
        self.advance();
    }

    /// Closes the partition because its topic was deleted, and wakes everything that waits for it.
    pub fn delete(&self) {
        self.close(Lifecycle::Deleted);
    }

    /// Closes the partition at shutdown, and wakes everything that waits for it.
    pub fn stop(&self) {
        self.close(Lifecycle::Stopping);
    }

    fn close(&self, lifecycle: Lifecycle) {
        self.lifecycle.set(lifecycle);
        self.wake_all();
        self.watchers.take();
    }

    /// Stops serving until [`Self::end_truncation`].
    pub(crate) fn begin_truncation(&self) {
        self.lifecycle.set(Lifecycle::Truncating);
        self.tail.invalidate();
    }

    /// Replaces the state that described the records at and above `end`, which were truncated.
    pub(crate) fn reset_to(&self, end: i64, mut producers: ProducerStates) {
        let stable_end = producers.stable_end(end).max(self.log_start());
        self.high_watermark.set(HighWatermark(end));
        self.last_stable_offset.set(LastStableOffset(stable_end));
        self.producers.replace(producers);
        self.uncommitted.borrow_mut().clear();
    }

    /// Resumes serving, unless the partition was closed during the truncation.
    pub(crate) fn end_truncation(&self) {
        if self.is_truncating() {
            self.lifecycle.set(Lifecycle::Open);
            self.advance();
            self.watchers.borrow().wake_all();
        }
    }

    /// Adopts the source's leader epoch from the metadata, so that clients of a shadow topic see it.
    fn observe_source_epoch(&self) {
        if let Some(origin) = self.topic().followed() {
            self.log.observe_epoch(origin.epoch(self.tp.partition));
        }
    }
}

/// State.
impl Partition {
    /// Returns the topic ID and partition index.
    #[inline]
    pub fn tp(&self) -> TopicPartition {
        self.tp
    }

    /// Returns the topic's current metadata. Do not hold the reference across an await.
    pub fn topic(&self) -> Ref<'_, Arc<Topic>> {
        self.topic.borrow()
    }

    /// Returns the name in Kafka's form, `topic-partition`.
    pub fn name(&self) -> String {
        format!("{}-{}", self.topic.borrow().name, self.tp.partition)
    }

    /// Returns whether acks=all is satisfied without an fsync (`write.caching`).
    #[inline]
    pub fn write_caching(&self) -> bool {
        self.write_caching.get()
    }

    /// Returns whether this replica leads the partition.
    #[inline]
    pub fn is_leader(&self) -> bool {
        self.role.borrow().is_leader()
    }

    /// Returns whether a record that is appended to `later` after one was appended here can be committed only if the
    /// earlier one is. That holds only if neither partition has other replicas: a partition cannot leave its thread,
    /// so both are on this shard and share a WAL, which becomes durable in order. Followers replicate each partition separately.
    pub fn commits_before(&self, later: &Self) -> bool {
        let is_sole_leader =
            |partition: &Self| matches!(*partition.role.borrow(), RoleState::SoleLeader);
        is_sole_leader(self) && is_sole_leader(later)
            || mutant::is(Mutant::WalOrderTrustedWithReplicas)
    }

    /// Returns whether the log is being truncated.
    pub fn is_truncating(&self) -> bool {
        self.lifecycle.get() == Lifecycle::Truncating
    }

    /// Returns the current leader epoch, or -1 if there is none yet.
    pub fn leader_epoch(&self) -> i32 {
        self.log.leader_epoch()
    }

    /// Returns the log start offset.
    #[inline]
    pub fn log_start(&self) -> i64 {
        self.log.log_start()
    }

    /// Returns the log end offset: the offset that the next record gets.
    #[inline]
    pub fn log_end(&self) -> i64 {
        self.log.log_end_offset().0
    }

    /// Returns the high watermark.
    #[inline]
    pub fn high_watermark(&self) -> HighWatermark {
        self.high_watermark.get()
    }

    /// Returns the last stable offset.
    #[inline]
    pub fn last_stable_offset(&self) -> LastStableOffset {
        self.last_stable_offset.get()
    }

    /// Returns the log's size in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.log.bytes()
    }

    /// Returns the partition's statistics.
    pub fn stats(&self) -> PartitionStats {
        PartitionStats {
            name: self.name(),
            end: self.log_end(),
            size: self.size_bytes(),
            appended: self.appended_bytes.get(),
            read: self.read_bytes.get() + self.tail.read_bytes(),
        }
    }

    /// Checks that the partition serves requests.
    ///
    /// # Errors
    /// Fails if the partition is truncating, deleted, shutting down or offline.
    #[inline]
    pub fn check_available(&self) -> Result<(), PartitionError> {
        match self.lifecycle.get() {
            Lifecycle::Open => self.check_online(),
            Lifecycle::Truncating => Err(PartitionError::WrongRole),
            Lifecycle::Deleted => Err(PartitionError::NotFound),
            Lifecycle::Stopping => Err(PartitionError::ShuttingDown),
        }
    }

    /// Checks that no corruption has taken the log offline.
    ///
    /// # Errors
    /// Returns [`PartitionError::Storage`] with the corruption's location.
    #[inline]
    pub fn check_online(&self) -> Result<(), PartitionError> {
        let health = self.log.health();
        health.map_err(|corrupt| PartitionError::Storage(corrupt.to_string()))
    }

    /// Checks the client's leader epoch against the partition's (KIP-320). A negative epoch skips the check.
    pub(crate) fn check_epoch(&self, got: i32) -> Result<(), PartitionError> {
        let current = self.leader_epoch();
        if got < 0 || got == current {
            Ok(())
        } else if got < current {
            Err(PartitionError::FencedLeaderEpoch { got, current })
        } else {
            Err(PartitionError::UnknownLeaderEpoch { got, current })
        }
    }

    #[inline]
    pub(crate) fn log(&self) -> &Log {
        &self.log
    }

    #[inline]
    pub(crate) fn producers(&self) -> RefMut<'_, ProducerStates> {
        self.producers.borrow_mut()
    }

    pub(crate) fn record_read(&self, bytes: usize) {
        self.read_bytes.update(|total| total + bytes as u64);
    }

    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        let offsets = [
            self.log_start(),
            self.last_stable_offset().0,
            self.high_watermark().0,
            self.log_end(),
        ];
        let [log_start, stable_end, high_watermark, log_end] = offsets;
        assert!(
            log_start.max(stable_end) <= high_watermark && high_watermark <= log_end,
            "{}: log start, last stable offset, high watermark and log end are out of order: {offsets:?}",
            self.tp
        );
        let (durable, written) = (self.log.durable_offset().0, self.log.written_offset().0);
        assert!(
            durable <= written && written <= log_end,
            "{}: durable <= written <= log end",
            self.tp
        );
        assert!(
            self.uncommitted
                .borrow()
                .iter()
                .is_sorted_by(|a, b| a.0 < b.0),
            "{}: uncommitted batches are in order",
            self.tp
        );
        self.producers.borrow().check_invariants(log_end);
    }
}

/// The high watermark, and the fetches and produce requests that wait for it.
impl Partition {
    /// Records that the follower on broker `node` has durably replicated the records below `end_offset`. Does nothing
    /// unless this replica is the leader and the follower is in sync.
    pub fn update_follower(&self, node: i32, end_offset: i64) {
        if let RoleState::Leader(followers) = &mut *self.role.borrow_mut() {
            followers.update(node, end_offset.min(self.log_end()));
            followers.wake_upto(followers.replicated_end());
        }
        self.advance();
    }

    /// Signals `marker` when records become visible or the partition changes otherwise. `set` identifies the fetch. A
    /// fetch session (`in_session`) watches a partition only once, so its previous watcher is replaced.
    pub fn watch(&self, set: u64, marker: ReadyMarker, in_session: bool) {
        self.watchers.borrow_mut().add(set, marker, in_session);
    }

    /// Like [`Self::watch`], for a follower's fetch session: signals `marker` when records become readable.
    pub fn watch_as_follower(&self, set: u64, marker: ReadyMarker, wakes_on_high_watermark: bool) {
        let (mut watchers, offsets) = (self.watchers.borrow_mut(), self.replicated_offsets());
        watchers.add_follower(set, marker, offsets, wakes_on_high_watermark);
    }

    /// Removes the watchers of the fetch that `set` identifies.
    pub fn unwatch(&self, set: u64) {
        self.watchers.borrow_mut().remove(set);
    }

    /// Returns the cell from which another shard can read the partition's offsets and newest batches. Its contents are
    /// first published at the partition's next change.
    pub fn tail_snapshot(&self) -> Arc<TailSnapshotCell> {
        self.tail.subscribe()
    }

    pub(crate) fn invalidate_tail_snapshot(&self) {
        self.tail.invalidate();
    }

    /// Records a newly appended batch. Its bytes count as visible once the high watermark reaches `end_offset`.
    #[inline]
    pub(crate) fn record_append(&self, end_offset: i64, bytes: usize) {
        self.appended_bytes.update(|total| total + bytes as u64);
        self.uncommitted.borrow_mut().push_back((end_offset, bytes));
    }

    /// Returns how often this replica has stopped leading, or `None` for a follower, which commits nothing.
    /// It is local to this process, and is not the leader epoch.
    #[inline]
    pub(crate) fn resignation_count(&self) -> Option<u32> {
        let is_follower = matches!(*self.role.borrow(), RoleState::Follower);
        (!is_follower).then(|| self.resignations.get())
    }

    /// Returns whether the followers need not be awaited for the records below `end_offset`.
    #[inline]
    pub(crate) fn is_replicated(&self, end_offset: i64) -> bool {
        end_offset <= self.high_watermark().0 || end_offset <= self.role.borrow().replicated_end()
    }

    /// Registers a task that waits for the followers, or updates the one registered as `id`. Returns its ID.
    pub(crate) fn register_commit_waiter(
        &self,
        end_offset: i64,
        id: Option<WaiterId>,
        waker: &Waker,
    ) -> WaiterId {
        let id = id.unwrap_or_else(|| {
            self.last_waiter_id.update(|last| last + 1);
            self.last_waiter_id.get()
        });
        if let RoleState::Leader(followers) = &mut *self.role.borrow_mut() {
            followers.register(end_offset, id, waker);
        }
        id
    }

    pub(crate) fn unregister_commit_waiter(&self, end_offset: i64, id: WaiterId) {
        if let RoleState::Leader(followers) = &mut *self.role.borrow_mut() {
            followers.unregister(end_offset, id);
        }
    }

    /// Returns the offset below which acks=all is satisfied.
    fn committed_end(&self) -> i64 {
        let level = DurabilityLevel::of_acks_all(self.write_caching());
        let level = mutant::mutate(Mutant::HighWatermarkFollowsWritten, level, |_| {
            DurabilityLevel::Written
        });
        let mut end = level.end_offset(&self.log);
        if level == DurabilityLevel::Durable && mutant::is(Mutant::HighWatermarkTooFar) {
            end = self.log_end().min(end + 1);
        }
        end.min(self.role.borrow().replicated_end())
    }

    /// Recomputes the high watermark and last stable offset, and signals watchers of any change.
    fn advance(&self) {
        if self.lifecycle.get() != Lifecycle::Open {
            return;
        }
        if self.log.health().is_err() {
            return self.wake_all();
        }
        let log_start = self.log_start();
        let before = self.high_watermark().0;
        let high_watermark = self.committed_end().max(log_start).max(before);
        self.high_watermark.set(HighWatermark(high_watermark));
        let stable_end = self.producers().stable_end(high_watermark);
        self.last_stable_offset
            .set(LastStableOffset(stable_end.max(log_start)));
        let bytes = self.take_committed_bytes(high_watermark);
        let log_start_moved = log_start != self.notified_log_start.replace(log_start);
        (self.watchers.borrow_mut()).notify_followers(|| self.replicated_offsets());
        if mutant::is(Mutant::FetchNotWoken) && bytes > 0 {
            return;
        }
        if high_watermark > before || log_start_moved {
            self.tail.publish(self, before, bytes);
            self.watchers.borrow().notify(bytes);
        }
    }

    /// Returns the bytes that the high watermark has passed since the last call.
    fn take_committed_bytes(&self, high_watermark: i64) -> u64 {
        let mut uncommitted = self.uncommitted.borrow_mut();
        let mut bytes = 0;
        while let Some((_, size)) = uncommitted.pop_front_if(|(end, _)| *end <= high_watermark) {
            bytes += size as u64;
        }
        bytes
    }

    /// Makes all fetches and commit waits look at the partition again, after it has become unavailable.
    fn wake_all(&self) {
        self.tail.invalidate();
        self.watchers.borrow().wake_all();
        if let RoleState::Leader(followers) = &mut *self.role.borrow_mut() {
            followers.wake_upto(i64::MAX);
        }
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
