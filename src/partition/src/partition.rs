//! A partition's state and lifecycle, and the rule that advances its high watermark.
//!
//! Every event that may commit records ends in [`Partition::advance`]: an fsync, a follower's
//! fetch, an ISR change or a journal commit. That function starts from the offset that the local
//! log has stored, lowers it to what the journal and the in-sync followers have, and wakes the
//! fetches and commit waits that the new high watermark satisfies. The other modules of this crate
//! add the operations on [`Partition`].
//!
//! For example, the leader has fsynced up to offset 30, and its two in-sync followers have
//! acknowledged 30 and 20. When the second follower fetches at 30, the high watermark moves from 20
//! to 30. The partition then publishes its *tail snapshot* (its offsets and newest batches, for the
//! other shards) and signals its *watchers* (the fetches that wait for it to change).
//!
//! A *diskless* partition waits for the *journal* instead of followers. The journal is a log of
//! objects in the *bucket* (object storage). A *mirror* is a read-only topic that copies a topic of
//! another cluster, its *source*, until it is *promoted* to an ordinary topic.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Otherwise
//! `is_injected` is false, and `mutate` returns its second argument unchanged.

mod moving;

use std::cell::{Cell, OnceCell, Ref, RefCell, RefMut};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use bytes::Bytes;
use tailwater_metadata::{PartitionState, Topic};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Counter, ReadyMarker, count};
use tailwater_storage::{
    CheckpointScope, LastBatches, Log, LogConfig, LogObserver, ProducerPieces, RecoveredProducers,
    TopicPartition,
};

use self::moving::MoveBlockers;
pub use self::moving::{MoveBlocker, MovedPartition};
use crate::acks::DurabilityLevel;
use crate::diskless::Diskless;
use crate::producer_budget::ProducerAccount;
use crate::producer_state::ProducerStates;
use crate::remote::EvictionState;
use crate::remote_read::RemoteLogSlot;
use crate::role::{Replica, Role, RoleState};
use crate::tail_snapshot::TailPublisher;
use crate::watchers::Watchers;
use crate::{PartitionError, RemoteStats, ReplicationStats, TailSnapshotCell};

/// The most batches above the high watermark whose sizes are tracked separately. Further ones are
/// merged into the last.
const UNCOMMITTED_BATCHES_MAX: usize = 1 << 14;

/// The offset below which records are visible to consumers. Only truncation lowers it. Without
/// `write.caching`, records below it survive a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HighWatermark(pub i64);

/// The offset below which every transaction has a visible marker. Equals the high watermark if no
/// transaction is open.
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
    /// The role, ISR and follower lag; `None` on a standalone broker.
    pub replication: Option<ReplicationStats>,
    /// The remote size and upload lag; `None` unless the partition is tiered.
    pub remote: Option<RemoteStats>,
}

/// Whether the partition accepts appends and reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lifecycle {
    Open,
    /// The log is being truncated; reads get a retriable error.
    Truncating,
    /// The topic was deleted.
    Deleted,
    /// The replica was moved to another broker or shard, or is being replaced.
    Removed,
    /// The broker is shutting down.
    Stopping,
}

/// A batch above the high watermark, whose bytes delayed fetches do not count yet.
struct UncommittedBatch {
    end_offset: i64,
    bytes: usize,
}

/// A partition replica on the shard that owns it. See the [crate documentation](crate) for its
/// operations.
pub struct Partition {
    tp: TopicPartition,
    log: Log,
    topic: RefCell<Arc<Topic>>,
    /// Whether the topic uses `write.caching`. Always false for internal and mirror topics.
    write_caching: Cell<bool>,
    lifecycle: Cell<Lifecycle>,
    role: RefCell<RoleState>,
    /// `None` unless the partition is diskless. A mere copy of a diskless partition, as in a
    /// restore or on a read-only broker, has `None` too, because it writes no journal.
    pub(crate) diskless: Option<Box<Diskless>>,
    /// The number of leader epochs that have ended while the partition was open.
    ended_epochs: Cell<u32>,
    high_watermark: Cell<HighWatermark>,
    last_stable_offset: Cell<LastStableOffset>,
    /// The end offset of the records that were acknowledged before their fsync, while this was the
    /// only replica. See [`Self::acknowledged_end`].
    pub(crate) early_acks_end: Cell<i64>,
    /// The log start offset that was last signalled to watchers.
    notified_log_start: Cell<i64>,
    /// The batches above the high watermark, in offset order.
    uncommitted: RefCell<VecDeque<UncommittedBatch>>,
    producers: RefCell<ProducerStates>,
    /// The charge for `producers` in the shard's budget.
    pub(crate) producer_account: OnceCell<ProducerAccount>,
    /// Before a producer's first append in a transaction, the broker verifies with the coordinator
    /// that the transaction is open (KIP-890). A verification that began before this monotonic time
    /// must be repeated, because a marker from another broker may have ended the transaction since.
    pub(crate) verifications_valid_from_ns: Cell<u64>,
    /// The end offset of the last transactional batch or marker. A follower acknowledges
    /// transactional batches and markers only once they are durable, even with `write.caching`.
    pub(crate) transactional_end: Cell<i64>,
    /// Whether tiering has stopped because of a conflict, such as another cluster using the bucket.
    /// See [`RemoteStats::is_conflicted`].
    pub(crate) is_remote_conflicted: Cell<bool>,
    /// Whether the bucket lacks records that are no longer local.
    pub(crate) is_manifest_lost: Cell<bool>,
    /// Whether this leader has found records in the bucket that it lacks for no known reason, or
    /// has been unable to read the bucket. See [`Self::is_behind_bucket`].
    pub(crate) is_behind_bucket: Cell<bool>,
    /// The session in which this replica last wrote a tiered manifest, or 0. It tells this
    /// replica's manifests from those that a copy of the cluster wrote in the same leader epoch.
    pub(crate) manifest_session: Cell<u64>,
    pub(crate) eviction: EvictionState,
    watchers: RefCell<Watchers>,
    tail: TailPublisher,
    pub(crate) remote_log: RemoteLogSlot,
    /// Whether a read-only broker, which serves another cluster's bucket, serves this partition.
    /// See [`Self::set_readable`].
    pub(crate) is_readable: Cell<bool>,
    move_blockers: MoveBlockers,
    appended_bytes: Cell<u64>,
    read_bytes: Cell<u64>,
}

/// Lifecycle.
impl Partition {
    /// Creates the partition for a newly opened log and recovers its producer state. `now_ms` is in
    /// Unix ms.
    ///
    /// # Errors
    /// Fails if the stored producer state cannot be decoded.
    pub fn open(
        log: Log,
        topic: Arc<Topic>,
        role: Role,
        now_ms: i64,
    ) -> Result<Rc<Self>, PartitionError> {
        // Rebuild the producer state from its snapshot and the batches that follow the snapshot.
        let mut recovered = log.recovered_producers();
        if mutant::is_injected(Mutant::ProducersForgotten) {
            recovered = RecoveredProducers::default();
        }
        let snapshot = recovered.snapshot.as_ref().map(|(_, bytes)| &bytes[..]);
        let end = log.log_end_offset().0;
        let (producers, aborted) = ProducerStates::recover(
            snapshot,
            &recovered.batches,
            end,
            now_ms,
            log.is_replicated(),
        )?;
        if !mutant::is_injected(Mutant::AbortedForgotten) {
            for transaction in aborted {
                log.record_aborted(transaction);
            }
        }

        let partition = Self::new(log, topic, role, producers);
        partition.observe_source_epoch();
        partition.start();

        // If the topic is a promoted mirror, abort the transactions that its source left open.
        partition.try_take_over_if_promoted();
        Ok(partition)
    }

    fn new(log: Log, topic: Arc<Topic>, role: Role, producers: ProducerStates) -> Rc<Self> {
        // A replica resumes from its checkpointed high watermark. In the other roles, `advance`
        // derives the high watermark from the local log.
        let high_watermark = match role {
            Role::Replica(_) => log.recovered_high_watermark(),
            Role::SoleLeader | Role::BucketCopy => log.log_start(),
        };
        Rc::new(Self {
            tp: log.topic_partition(),
            diskless: (topic.config.is_diskless && !matches!(role, Role::BucketCopy))
                .then(|| Diskless::new(log.recovered_high_watermark())),
            // A read-only broker must load a partition's list of segments from the bucket before it
            // serves the partition.
            is_readable: Cell::new(!topic.is_bucket_view() || log.remote().is_some()),
            write_caching: Cell::new(is_write_cached(&topic)),
            topic: RefCell::new(topic),
            lifecycle: Cell::new(Lifecycle::Open),
            role: RefCell::new(RoleState::new(role, log.log_end_offset().0)),
            ended_epochs: Cell::new(0),
            high_watermark: Cell::new(HighWatermark(high_watermark)),
            last_stable_offset: Cell::new(LastStableOffset(log.log_start())),
            early_acks_end: Cell::new(0),
            notified_log_start: Cell::new(log.log_start()),
            uncommitted: RefCell::default(),
            producers: RefCell::new(producers),
            producer_account: OnceCell::new(),
            verifications_valid_from_ns: Cell::new(0),
            transactional_end: Cell::new(0),
            is_remote_conflicted: Cell::new(false),
            is_manifest_lost: Cell::new(false),
            is_behind_bucket: Cell::new(false),
            manifest_session: Cell::new(0),
            eviction: EvictionState::default(),
            watchers: RefCell::default(),
            tail: TailPublisher::default(),
            remote_log: RefCell::default(),
            appended_bytes: Cell::new(0),
            read_bytes: Cell::new(0),
            move_blockers: MoveBlockers::default(),
            log,
        })
    }

    /// Computes the first high watermark, and subscribes to the log's changes.
    fn start(self: &Rc<Self>) {
        self.advance();
        let observer = Observer(Rc::downgrade(self));
        self.log.set_observer(Rc::new(observer));
    }

    /// Applies changed topic metadata, which may promote a mirror. `config` is the topic's
    /// [`log_config`](crate::log_config).
    ///
    /// [Applies](Self::apply_state) `state` in the same step. Otherwise the high watermark could
    /// advance under a combination of ISR and `min.insync.replicas` that the controller never had.
    pub fn configure(&self, topic: Arc<Topic>, config: Rc<LogConfig>, state: &PartitionState) {
        self.set_topic(topic, config);
        if self.replica().is_none() && state.leader_epoch > self.leader_epoch() {
            // A standalone broker's epoch follows a mirror's source, and rises in a promotion. As
            // in a cluster, a diskless partition begins each epoch with a takeover.
            self.log.observe_epoch(state.leader_epoch);
            self.reload_from_bucket();
        }
        self.apply_state(state);

        // If the change promotes a mirror, abort the transactions that its source left open.
        self.try_take_over_if_promoted();
        self.update_min_isr_and_advance();
    }

    fn set_topic(&self, topic: Arc<Topic>, config: Rc<LogConfig>) {
        assert_eq!(
            topic.id, self.tp.topic,
            "a partition's topic ID cannot change"
        );
        self.log.configure(config);
        self.write_caching.set(is_write_cached(&topic));

        let place = |topic: &Topic| (topic.placement, topic.config.shard_width);
        if place(&topic) != place(&self.topic())
            && let Some(mut replica) = self.replica()
        {
            replica.expect_follower_moves();
        }
        self.topic.replace(topic);
        self.require_reads_from_owner();
    }

    /// Changes the replica's role.
    ///
    /// # Panics
    /// Panics if the role is [`Role::Replica`] already, which is permanent.
    pub fn set_role(&self, role: Role) {
        assert!(self.replica().is_none(), "a replica stays in its cluster");
        self.role.replace(RoleState::new(role, self.log_end()));
        self.advance();
    }

    /// Closes the replica of a partition that continues to exist, and wakes everything that waits
    /// for it.
    pub fn remove(&self) {
        self.close(Lifecycle::Removed);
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

    /// Resets the high watermark, last stable offset and producer state after the log was truncated
    /// to `end`.
    pub(crate) fn reset_to(&self, end: i64, mut producers: ProducerStates) {
        let mut high_watermark = end;
        if let Some(mut replica) = self.replica() {
            let before = self.high_watermark().0;
            let is_adopting = replica.is_waiting_to_lead()
                && replica.state.reset.is_some_and(|reset| reset.adopts_bucket);
            // Report the loss of committed records. These cases are no such loss, or are reported
            // elsewhere:
            //
            // - The log had no committed records. An empty log restarts lower when its leader sends
            //   the batch that contains the log start offset.
            // - The log is being replaced by the bucket's records, because the controller has
            //   ordered that (`is_adopting`) or because the partition is diskless.
            let had_committed_records = self.notified_log_start.get() < before;
            if end < before && had_committed_records && !is_adopting && !self.is_diskless() {
                count(Counter::CommittedTruncations);
                tracing::error!(
                    partition = %self.name(),
                    high_watermark = before,
                    log_end = end,
                    "truncated below the high watermark; committed records were lost"
                );
            }

            let is_copy = self.is_diskless() || self.topic().followed().is_some();
            replica.truncate_acks(self, end, !is_adopting && !is_copy);

            // A replica's remaining records are not all committed, so keep its high watermark if
            // it lies within the new local log. Anything below that log is remote or deleted.
            high_watermark = before.min(end).max(self.local_log_start());
            replica.leader_high_watermark = 0;
        }

        let stable_end = producers
            .advance_stable_end(high_watermark)
            .max(self.log_start());
        self.high_watermark.set(HighWatermark(high_watermark));
        self.last_stable_offset.set(LastStableOffset(stable_end));
        self.early_acks_end.set(0);
        self.producers.replace(producers);

        let mut uncommitted = self.uncommitted.borrow_mut();
        uncommitted.retain(|batch| (high_watermark + 1..=end).contains(&batch.end_offset));
    }

    /// Resumes serving, unless the partition was closed during the truncation.
    pub(crate) fn end_truncation(&self) {
        if self.is_truncating() {
            self.lifecycle.set(Lifecycle::Open);
            self.resume_serving();
        }
    }

    /// Makes fetches look at the partition again. If this replica was elected while it could not
    /// lead, as during a truncation, it starts to lead now, and the broker is notified.
    pub(crate) fn resume_serving(&self) {
        if self.begin_leading()
            && let Some(replica) = self.replica()
        {
            replica.context.deferred_leaders.push(self.tp);
        }
        self.advance();
        self.watchers.borrow().wake_all();
    }

    /// Adopts the source's leader epoch from the metadata, so that clients of a mirror topic see
    /// it.
    fn observe_source_epoch(&self) {
        if self.replica().is_none()
            && let Some(origin) = self.topic().followed()
        {
            // A topic that was turned into a mirror has had epochs of its own. `epoch_floor` keeps
            // the epoch from falling below those.
            self.log
                .observe_epoch(origin.epoch(self.tp.partition).max(origin.epoch_floor));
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

    /// Returns the topic's metadata as of its last configuration change, so its partition count and
    /// states may be stale. Do not hold the reference across an await.
    pub fn topic(&self) -> Ref<'_, Arc<Topic>> {
        self.topic.borrow()
    }

    /// Returns the name in Kafka's form, `topic-partition`.
    pub fn name(&self) -> String {
        format!("{}-{}", self.topic.borrow().name, self.tp.partition)
    }

    /// Returns whether acks=all is satisfied without an fsync of the log, as with `write.caching`
    /// or a diskless topic.
    #[inline]
    pub fn write_caching(&self) -> bool {
        self.write_caching.get()
    }

    /// Returns whether this replica leads the partition. A removed replica does not, although it
    /// never gets a new role.
    #[inline]
    pub fn is_leader(&self) -> bool {
        self.role.borrow().is_leader()
            && !self.is_recovering()
            && self.lifecycle.get() != Lifecycle::Removed
    }

    /// Returns whether a record that is appended to `later`, after a record was appended here, can
    /// be committed only if the earlier record is. Call this after the earlier append.
    ///
    /// The order holds on a standalone broker: both partitions are on this shard and share a WAL,
    /// which becomes durable in order, and a move to another shard first waits for that WAL. The
    /// order does not hold:
    ///
    /// - if `later` is moving already;
    /// - in a cluster, where followers replicate each partition separately;
    /// - while this partition has large appends that have not reached the WAL;
    /// - for a diskless partition, whose journal does not wait for the WAL.
    pub fn commits_before(&self, later: &Self) -> bool {
        let is_sole_leader =
            |partition: &Self| matches!(*partition.role.borrow(), RoleState::SoleLeader);
        let is_standalone = is_sole_leader(self) && is_sole_leader(later);
        let is_in_wal = !self.log().is_bypassing_wal();
        let is_on_disk = !self.is_diskless() && !later.is_diskless();

        // Each deliberate bug trusts the order in a case where it does not hold.
        if mutant::is_injected(Mutant::WalOrderTrustedWithReplicas) {
            return true;
        }
        let is_in_wal = is_in_wal || mutant::is_injected(Mutant::WalOrderTrustedWithBypass);
        let is_on_disk = is_on_disk || mutant::is_injected(Mutant::WalOrderTrustedWithJournal);

        is_standalone && is_in_wal && is_on_disk && !later.is_moving()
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
            replication: self.replication_stats(),
            remote: self.remote_stats(),
        }
    }

    /// Checks that the partition serves requests.
    ///
    /// # Errors
    /// Fails if the partition is truncating, removed, deleted, shutting down or offline.
    #[inline]
    pub fn check_available(&self) -> Result<(), PartitionError> {
        match self.lifecycle.get() {
            Lifecycle::Open => self.check_online(),
            Lifecycle::Truncating | Lifecycle::Removed => Err(PartitionError::WrongRole),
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

    /// Checks the client's leader epoch against the partition's (KIP-320). A negative epoch skips
    /// the check.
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

    /// Returns the state that only a replica in a cluster has. Drop it before calling a method that
    /// reads the role.
    #[inline]
    pub(crate) fn replica(&self) -> Option<RefMut<'_, Replica>> {
        let role = RefMut::filter_map(self.role.borrow_mut(), |role| match role {
            RoleState::Replica(replica) => Some(&mut **replica),
            RoleState::SoleLeader | RoleState::BucketCopy { .. } => None,
        });
        role.ok()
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
            "{}: log start, last stable offset, high watermark and log end are out of order: \
             {offsets:?}",
            self.tp
        );

        let durable = self.log.durable_offset().0;
        let written = self.log.written_offset().0;
        assert!(
            durable <= written && written <= log_end,
            "{}: durable <= written <= log end",
            self.tp
        );

        assert!(
            self.uncommitted
                .borrow()
                .iter()
                .is_sorted_by(|a, b| a.end_offset < b.end_offset),
            "{}: uncommitted batches are in order",
            self.tp
        );

        self.producers.borrow().check_invariants(log_end);
    }
}

/// The high watermark, and the fetches and produce requests that wait for it.
impl Partition {
    /// Signals `marker` when records become visible or the partition changes otherwise. `fetch_id`
    /// identifies the waiting fetch. A fetch session (`in_session`) watches a partition only once,
    /// so its previous watcher is replaced.
    pub fn watch(&self, fetch_id: u64, marker: ReadyMarker, in_session: bool) {
        self.watchers.borrow_mut().add(fetch_id, marker, in_session);
    }

    /// Like [`Self::watch`], for a follower's fetch session: signals `marker` when records become
    /// readable.
    pub fn watch_as_follower(
        &self,
        fetch_id: u64,
        marker: ReadyMarker,
        wakes_on_high_watermark: bool,
    ) {
        let mut watchers = self.watchers.borrow_mut();
        let offsets = self.replicated_offsets();
        watchers.add_follower(fetch_id, marker, offsets, wakes_on_high_watermark);
    }

    /// Removes the watchers of the fetch that `fetch_id` identifies.
    pub fn unwatch(&self, fetch_id: u64) {
        self.watchers.borrow_mut().remove(fetch_id);
    }

    /// Returns whether any consumer's fetch or fetch session watches the partition.
    pub fn has_watchers(&self) -> bool {
        self.watchers.borrow().live_fetch_ids().next().is_some()
    }

    /// Returns whether the consumer's fetch that `fetch_id` identifies watches the partition.
    pub fn is_watched_by(&self, fetch_id: u64) -> bool {
        self.watchers
            .borrow()
            .live_fetch_ids()
            .any(|id| id == fetch_id)
    }

    /// Returns the cell from which another shard can read the partition's offsets and newest
    /// batches. Its contents are first published at the partition's next change.
    pub fn tail_snapshot(&self) -> Arc<TailSnapshotCell> {
        self.tail.subscribe()
    }

    /// Makes the consumers' next fetches ask this shard, instead of using the tail snapshot or
    /// skipping the partition as idle. A fetch that is waiting is not woken.
    pub(crate) fn require_reads_from_owner(&self) {
        self.tail.invalidate();
        self.watchers.borrow().notify(0);
    }

    /// Records a newly appended batch. Its bytes count as visible once the high watermark reaches
    /// `end_offset`.
    #[inline]
    pub(crate) fn record_append(&self, end_offset: i64, bytes: usize) {
        self.appended_bytes.update(|total| total + bytes as u64);

        // At the limit, merge the batch into the last entry.
        let mut uncommitted = self.uncommitted.borrow_mut();
        let merged_bytes = match uncommitted.len() {
            UNCOMMITTED_BATCHES_MAX => uncommitted.pop_back().map_or(0, |last| last.bytes),
            _ => 0,
        };
        uncommitted.push_back(UncommittedBatch {
            end_offset,
            bytes: merged_bytes + bytes,
        });
    }

    /// Returns a number that changes whenever a leader epoch ends, or `None` for a follower, which
    /// commits nothing.
    #[inline]
    pub(crate) fn leadership(&self) -> Option<u32> {
        let commits = !self.is_follower() || mutant::is_injected(Mutant::WaitOutlivesLeaderEpoch);
        commits.then(|| self.ended_epochs.get())
    }

    /// Makes the pending commit waits fail when they are next polled. Each wait remembers the
    /// value of [`Self::leadership`] from its start, and fails once that value has changed.
    pub(crate) fn fail_commit_waits(&self) {
        self.ended_epochs.update(|count| count.wrapping_add(1));
        self.early_acks_end.set(0);
    }

    /// Returns the offset below which acks=all is satisfied. On the way, wakes the tasks that wait
    /// for the journal or the replicas to reach that offset, and may propose an ISR change.
    fn advance_committed_end(&self) -> i64 {
        let level = DurabilityLevel::of_acks_all(self.write_caching());
        let level = mutant::mutate(Mutant::HighWatermarkFollowsWritten, level, |_| {
            DurabilityLevel::Written
        });
        let mut end = level.end_offset(&self.log);
        if level == DurabilityLevel::Durable && mutant::is_injected(Mutant::HighWatermarkTooFar) {
            end = self.log_end().min(end + 1);
        }

        // The journal and the other replicas can only lower the local log's offset.
        if let Some(diskless) = &self.diskless {
            end = diskless.advance(end);
        }
        match &mut *self.role.borrow_mut() {
            RoleState::SoleLeader => end,
            RoleState::BucketCopy { committed_end } => end.min(*committed_end),
            RoleState::Replica(replica) => replica.advance(self, end),
        }
    }

    /// Lets the high watermark of a [bucket copy](Role::BucketCopy) advance up to `end`, and no
    /// further. Has no effect in other roles.
    pub fn limit_high_watermark(&self, end: i64) {
        if let RoleState::BucketCopy { committed_end } = &mut *self.role.borrow_mut() {
            *committed_end = end;
        }
        self.advance();
    }

    /// Recomputes the high watermark and last stable offset, and signals watchers of any change.
    pub(crate) fn advance(&self) {
        if self.lifecycle.get() != Lifecycle::Open {
            return;
        }

        // Corruption has taken the log offline. Ask the broker to replace it, and fail all waits.
        if self.log.health().is_err() {
            if self.is_diskless() {
                // The local log is only a cache, so have it loaded from the bucket again.
                self.request_takeover();
            } else if let Some(replica) = self.replica() {
                replica.context.offline.push(self.tp);
            }
            return self.wake_all();
        }

        // Advance the high watermark, which never moves back here, and then the last stable offset.
        let log_start = self.log_start();
        let before = self.high_watermark().0;
        let high_watermark = self.advance_committed_end().max(log_start).max(before);
        self.high_watermark.set(HighWatermark(high_watermark));
        let stable_end = self.producers().advance_stable_end(high_watermark);
        self.last_stable_offset
            .set(LastStableOffset(stable_end.max(log_start)));
        self.account_producers();

        // Count the newly visible bytes. The sizes of recovered batches are unknown, so any advance
        // counts as at least one byte, which wakes delayed fetches.
        let bytes = self.take_committed_bytes(high_watermark);
        let bytes = bytes.max(u64::from(high_watermark > before));
        let log_start_moved = log_start != self.notified_log_start.replace(log_start);

        // Signal the followers' fetches, then the consumers' fetches. The tail snapshot must be
        // published before consumers wake.
        (self.watchers.borrow_mut()).notify_followers(|| self.replicated_offsets());

        if mutant::is_injected(Mutant::FetchNotWoken) && bytes > 0 {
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
        while let Some(batch) = uncommitted.pop_front_if(|batch| batch.end_offset <= high_watermark)
        {
            bytes += batch.bytes as u64;
        }
        bytes
    }

    /// Makes the consumers' fetches look at the partition again.
    pub fn wake_consumers(&self) {
        self.watchers.borrow().wake_consumers();
    }

    /// Makes all fetches and commit waits look at the partition again, after its role or
    /// availability has changed.
    pub(crate) fn wake_all(&self) {
        self.tail.invalidate();
        self.watchers.borrow().wake_all();
        if let Some(mut replica) = self.replica() {
            replica.wake_all();
        }
        if let Some(diskless) = &self.diskless {
            diskless.wake_all();
        }
    }
}

/// Returns whether the topic's appends are acknowledged without a local fsync. Those of a diskless
/// topic are: its records are durable in the bucket, and every restart replaces its local log.
fn is_write_cached(topic: &Topic) -> bool {
    let is_requested = topic.config.write_caching || topic.config.is_diskless;
    is_requested && !topic.is_internal() && topic.mirror().is_none()
}

/// The log's callbacks into its partition. The reference is weak, because the log may outlive the
/// partition.
struct Observer(Weak<Partition>);

impl LogObserver for Observer {
    /// Called when one of the log's offsets has changed, as after a write or an fsync.
    fn moved(&self) {
        if let Some(partition) = self.0.upgrade() {
            partition.advance();
        }
    }

    fn producer_snapshot(&self) -> Bytes {
        let partition = self.0.upgrade();
        partition.map_or_else(Bytes::new, |partition| {
            let format = partition.producer_snapshot_format();
            partition.producers().snapshot(format)
        })
    }

    fn producer_pieces(&self, scope: CheckpointScope) -> Option<ProducerPieces> {
        let partition = self.0.upgrade()?;
        let format = partition.producer_snapshot_format();
        let pieces = partition.producers().checkpoint(scope, format);
        partition.account_producers();
        pieces
    }

    fn prepare_checkpoint(&self) -> usize {
        let partition = self.0.upgrade();
        partition.map_or(0, |partition| partition.producers().write_back())
    }

    fn last_batches(&self) -> Option<LastBatches> {
        Some(self.0.upgrade()?.producers().last_batches())
    }

    /// Returns the last stable offset, or 0 once the partition is dropped, which stops compaction.
    fn stable_end(&self) -> i64 {
        let partition = self.0.upgrade();
        partition.map_or(0, |partition| partition.last_stable_offset().0)
    }

    /// Returns the high watermark to store in the checkpoint, or `None` if the local log alone
    /// determines it, as on a standalone broker.
    fn high_watermark(&self) -> Option<i64> {
        let partition = self.0.upgrade()?;
        let is_in_cluster = partition.topic().state(partition.tp.partition).is_some();
        (is_in_cluster || partition.is_diskless()).then(|| partition.high_watermark().0)
    }

    fn is_fully_replicated(&self) -> bool {
        self.0
            .upgrade()
            .is_some_and(|partition| partition.is_fully_replicated())
    }

    fn has_other_in_sync_replica(&self) -> bool {
        self.0
            .upgrade()
            .is_some_and(|partition| partition.has_other_in_sync_replica())
    }
}
