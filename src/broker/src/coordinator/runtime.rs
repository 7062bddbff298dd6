//! Runs one coordinator state machine on its partition of the internal topic.
//!
//! A [`CoordinatorRuntime`] owns the state machine, its load state and its pending requests. It
//! belongs to one leader epoch of its partition, and closes when that epoch ends. It must not
//! depend on connections or other shards.
//!
//! All work happens in [`CoordinatorRuntime::step`]. A step is synchronous: the state machine
//! handles an event, and the resulting records are appended as one batch. Replies are sent once
//! everything appended so far is committed. That includes replies without records of their own,
//! because they may reveal state that is not committed yet.
//!
//! Records are appended without waiting for WAL space, because the step has fixed their order. The
//! excess over the WAL's limit is bounded by the request frames that caused it, which stay charged
//! until the response is sent, and by the state machine's memory limit.
//!
//! While the disk is full or replication has stalled, requests that may write are rejected and
//! timers are postponed. If an append fails anyway, the state machine is ahead of its log. The
//! state machine is then discarded, all pending requests fail with COORDINATOR_NOT_AVAILABLE, and
//! the state is reloaded from the log.
//!
//! A *snapshot* is a saved copy of the state, which shortens the next load. This module only tracks
//! when one is due. *Follow-up work* is what a step asks the broker to do afterwards, such as
//! writing transaction markers.
//!
//! A [`Mutant`] is a deliberate bug that only tests enable, to prove that they detect it. Otherwise
//! `mutant::is_injected` is false, and `mutant::mutate` returns its value unchanged.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_coordinator::{
    CoordinatorError, CoordinatorResult, Owner, ProducerIdAndEpoch, Record, ReplyTo, StepContext,
    Topics,
};
use tailwater_metadata::OFFSETS_TOPIC;
use tailwater_partition::{Acks, Partition, PartitionError};
use tailwater_record::{BatchBuilder, BatchHeader, NewRecord};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{
    Counter, Instant, count, is_clock_trusted, now, random_uuid, wall_clock_ms,
};
use uuid::Uuid;

use super::CoordinatorKind;
use super::memory::{CoordinatorMemory, MemoryReservation};
use super::pending::{CompletedReply, PendingRequests, Slot};

/// Limit on pending requests per coordinator. Further requests get the retriable
/// COORDINATOR_NOT_AVAILABLE.
const PENDING_MAX: usize = 65_536;

/// The longest time that a reply waits for its records to be committed. It applies only in a
/// cluster, where the followers may never acknowledge them.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The most bytes that a record adds to a batch beyond its key and value: lengths, offset and
/// timestamp.
const RECORD_OVERHEAD_BYTES: usize = 40;

/// The stage of a coordinator's life cycle.
enum Phase<M> {
    /// The log is being replayed and requests are rejected. `failed` is set if the last attempt
    /// failed.
    Loading { failed: bool },
    /// The state machine is loaded and handles requests.
    Serving(Box<M>),
    /// The leader epoch has ended, the partition was removed from this shard, or the broker is
    /// shutting down.
    Closed,
}

/// One coordinator: a state machine bound to its partition.
pub(crate) struct CoordinatorRuntime<M: CoordinatorKind> {
    partition: Rc<Partition>,
    leader_epoch: i32,
    /// Whether the partition may have other replicas.
    is_in_cluster: bool,
    /// The end offset of the last commit wait that timed out. Replication counts as stalled until
    /// the high watermark reaches this offset.
    overdue_end: Cell<i64>,
    state: RefCell<Phase<M>>,
    /// The requests that the state machine has not replied to yet.
    waiting: PendingRequests<M::Reply>,
    /// Follow-up work from the state machine that has not been started yet.
    work: RefCell<Vec<FollowUp<M::Work>>>,
    /// The number of loads so far. It identifies the state machine instance that a snapshot belongs
    /// to.
    load_count: Cell<u64>,
    snapshots: Snapshots,
    /// The state machine's part of the shard's coordinator memory.
    reservation: MemoryReservation,
    /// What the current state machine instance has evicted.
    evicted: RefCell<Rc<M::Evicted>>,
}

/// State that decides when to take the next snapshot.
#[derive(Default)]
struct Snapshots {
    /// Bytes appended since the last snapshot started.
    appended_bytes: Cell<u64>,
    /// The value of `appended_bytes` at which the next snapshot is due.
    due_at_bytes: Cell<u64>,
    /// Whether a snapshot is in progress.
    in_progress: Cell<bool>,
    /// The snapshot bytes and log bytes that the last load read.
    #[cfg(test)]
    loaded: Cell<LoadedBytes>,
}

/// The bytes that a load read.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LoadedBytes {
    pub(crate) snapshot: u64,
    pub(crate) log: u64,
}

/// The result of submitting a request.
pub(crate) enum Submission<R> {
    /// Accepted: the reply arrives in this slot. The caller must pass the request ID to
    /// [`CoordinatorRuntime::forget`] when it stops waiting.
    Accepted(u64, Rc<Slot<R>>),
    /// Rejected, because the coordinator cannot take requests now.
    Rejected(CoordinatorError),
}

/// A submitted request, and its effect on the state machine.
pub(crate) struct Submitted<M: CoordinatorKind> {
    /// Whether the request was accepted.
    pub(crate) submission: Submission<M::Reply>,
    /// False if the state machine was discarded and must be reloaded.
    pub(crate) step_ok: bool,
    /// The request, if the caller must pass it to [`CoordinatorKind::resume`].
    pub(crate) postponed: Option<Postponed<M>>,
}

/// A pending request that the state machine has not seen yet.
pub(crate) struct Postponed<M: CoordinatorKind> {
    pub(crate) request_id: u64,
    pub(crate) request: M::Request,
    pub(crate) requester: Option<Owner>,
}

/// Follow-up work that a step emitted.
pub(super) struct FollowUp<W> {
    /// What to do.
    pub(super) work: W,
    /// The offset up to which the log must be committed first.
    pub(super) end_offset: i64,
}

impl<M: CoordinatorKind> CoordinatorRuntime<M> {
    /// Creates a coordinator in the loading state.
    pub(crate) fn new(partition: Rc<Partition>, memory: Rc<CoordinatorMemory>) -> Rc<Self> {
        // Only in a cluster does the metadata have a leader and an ISR for a partition.
        let is_in_cluster = partition.topic().state(partition.tp().partition).is_some();
        Rc::new(Self {
            leader_epoch: partition.leader_epoch(),
            is_in_cluster,
            overdue_end: Cell::new(0),
            partition,
            state: RefCell::new(Phase::Loading { failed: false }),
            waiting: PendingRequests::new(PENDING_MAX),
            work: RefCell::default(),
            load_count: Cell::new(0),
            snapshots: Snapshots::default(),
            reservation: MemoryReservation::new(memory),
            evicted: RefCell::default(),
        })
    }

    pub(crate) fn partition(&self) -> &Rc<Partition> {
        &self.partition
    }

    pub(crate) fn memory(&self) -> &CoordinatorMemory {
        self.reservation.memory()
    }

    pub(crate) fn cached_bytes(&self) -> u64 {
        self.reservation.cached_bytes()
    }

    pub(crate) fn evicted(&self) -> Rc<M::Evicted> {
        self.evicted.borrow().clone()
    }

    pub(super) fn is_in_cluster(&self) -> bool {
        self.is_in_cluster
    }

    /// Waits until the coordinator's records below `end_offset` are committed. Fails if the
    /// coordinator is closed, because another leader may have reused those offsets since. In a
    /// cluster it also fails after [`COMMIT_TIMEOUT`], or at once if replication has stalled.
    pub(crate) async fn wait_committed(&self, end_offset: i64) -> Result<(), CoordinatorError> {
        if self.is_closed() {
            return Err(CoordinatorError::NotCoordinator);
        }

        let mut wait = self.partition.wait_committed(end_offset, Acks::Durable);
        if self.is_in_cluster && end_offset > self.partition.high_watermark().0 {
            if self.is_replication_stalled() {
                return Err(CoordinatorError::NotAvailable);
            }
            wait = wait.with_deadline(now() + COMMIT_TIMEOUT);
        }

        match wait.await {
            Ok(()) => Ok(()),
            Err(PartitionError::WrongRole) => Err(CoordinatorError::NotCoordinator),
            Err(PartitionError::TimedOut) => {
                self.overdue_end.update(|end| end.max(end_offset));
                Err(CoordinatorError::NotAvailable)
            }
            Err(_) => Err(CoordinatorError::NotAvailable),
        }
    }

    /// Waits until the records below `end_offset` are committed, however long the followers take.
    ///
    /// # Errors
    /// Fails if the coordinator is closed or its partition is unavailable.
    pub(crate) async fn wait_committed_indefinitely(
        &self,
        end_offset: i64,
    ) -> Result<(), PartitionError> {
        if self.is_closed() {
            return Err(PartitionError::WrongRole);
        }
        self.partition
            .wait_committed(end_offset, Acks::Durable)
            .await
    }

    /// Returns whether the state still has to be loaded from the log.
    pub(crate) fn is_loading(&self) -> bool {
        !self.is_closed() && matches!(&*self.state.borrow(), Phase::Loading { .. })
    }

    /// Returns whether the coordinator is permanently closed, or is about to be because its leader
    /// epoch has ended.
    pub(crate) fn is_closed(&self) -> bool {
        let has_new_epoch = self.partition.leader_epoch() != self.leader_epoch
            && !mutant::is_injected(Mutant::CoordinatorNotReloaded);
        has_new_epoch
            || !self.partition.is_leader()
            || matches!(&*self.state.borrow(), Phase::Closed)
    }

    /// Returns the error for new requests if the coordinator is not active.
    pub(crate) fn rejection(&self) -> Option<CoordinatorError> {
        // An isolated leader hears from neither the controller nor its in-sync followers. It has
        // probably been replaced, so its state may be stale.
        if self.is_closed() || self.partition.is_isolated() {
            return Some(CoordinatorError::NotCoordinator);
        }
        match &*self.state.borrow() {
            Phase::Loading { failed: false } => Some(CoordinatorError::Loading),
            Phase::Serving(_) => None,
            // Kafka also returns NOT_COORDINATOR after a failed load: clients rediscover the
            // coordinator, and ListGroups skips it.
            Phase::Loading { failed: true } | Phase::Closed => {
                Some(CoordinatorError::NotCoordinator)
            }
        }
    }

    /// Reads the state machine, which may be ahead of its committed records. Returns `None` unless
    /// it is active.
    pub(crate) fn inspect<T>(&self, read: impl FnOnce(&M) -> T) -> Option<T> {
        if self.rejection().is_some() {
            return None;
        }
        match &*self.state.borrow() {
            Phase::Serving(machine) => Some(read(machine)),
            Phase::Loading { .. } | Phase::Closed => None,
        }
    }

    /// Changes the state machine in a way that needs no record. Returns `None` unless it is loaded.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut M) -> T) -> Option<T> {
        let Phase::Serving(machine) = &mut *self.state.borrow_mut() else {
            return None;
        };
        let result = change(machine);
        self.reservation.follow(&mut **machine);
        Some(result)
    }

    /// Activates a fully loaded state machine. Returns false if the records that it writes on
    /// activation could not be appended, in which case it must be reloaded.
    pub(crate) fn serve(&self, machine: M, read: LoadedBytes, topics: &dyn Topics) -> bool {
        assert!(self.is_loading(), "coordinator is not in the loading state");
        self.load_count.set(self.load_count.get() + 1);

        // Schedule the next snapshot. It is due once the log has grown by the size of the last
        // snapshot, or by the minimum. The log that was just replayed counts as growth.
        let snapshot_bytes_min = machine.snapshot_bytes_min();
        self.snapshots
            .due_at_bytes
            .set(read.snapshot.max(snapshot_bytes_min));
        self.snapshots.appended_bytes.set(read.log);
        #[cfg(test)]
        self.snapshots.loaded.set(read);

        *self.state.borrow_mut() = Phase::Serving(Box::new(machine));

        let step_ok = self.step(|machine, context| machine.loaded(context, topics));
        if mutant::is_injected(Mutant::DecisionForgotten) {
            self.take_work();
        }
        step_ok
    }

    /// Records a failed load. Requests are rejected until a retry succeeds.
    pub(super) fn note_failed_load(&self) {
        count(Counter::CoordinatorLoadFailures);
        self.release_state();
        if let Phase::Loading { failed } = &mut *self.state.borrow_mut() {
            *failed = true;
        }
    }

    /// Runs one slice of a state machine's post-load preparation. Returns whether more remains.
    pub(super) fn prepare(&self, machine: &mut M, topics: &dyn Topics) -> bool {
        machine.prepare(&self.step_context(None), topics)
    }

    /// Records the memory usage of a state machine that is being loaded.
    pub(crate) fn note_loading(&self, machine: &M) {
        if self.is_loading() {
            self.reservation.set(machine.bytes());
            self.reservation.set_cached(machine.cached_bytes());
        }
    }

    /// Releases the memory and the evicted state of a state machine that was dropped.
    pub(super) fn release_state(&self) {
        self.reservation.clear();
        self.evicted.take();
    }

    /// Drops the state machine, and fails the pending requests. The caller must start a load.
    pub(crate) fn unload(&self) {
        *self.state.borrow_mut() = Phase::Loading { failed: false };
        self.release_state();
        self.waiting.fail_all(CoordinatorError::NotAvailable);
    }

    /// Closes the coordinator and fails pending requests with NOT_COORDINATOR.
    pub(crate) fn close(&self) {
        *self.state.borrow_mut() = Phase::Closed;
        self.release_state();
        self.waiting.fail_all(CoordinatorError::NotCoordinator);
    }

    /// Submits a request of `requester`.
    pub(crate) fn submit(
        &self,
        request: M::Request,
        requester: Option<Owner>,
        topics: &dyn Topics,
    ) -> Submitted<M> {
        // A request that runs no step leaves the state machine intact.
        let without_step = |submission: Submission<M::Reply>| Submitted {
            submission,
            step_ok: true,
            postponed: None,
        };

        if let Some(rejection) = self.rejection_of(&request) {
            return without_step(Submission::Rejected(rejection));
        }
        let Some((request_id, slot)) = self.waiting.begin() else {
            return without_step(Submission::Rejected(CoordinatorError::NotAvailable));
        };

        // Some requests are rejected on the partition's state or the metadata alone, such as an
        // offset commit whose transaction has ended. They get their error reply without a step.
        if let Some(reply) = M::rejection(&self.partition, topics, &request) {
            let result = Ok(reply);
            let end_offset = None;
            self.waiting
                .complete(request_id, CompletedReply { result, end_offset });
            return without_step(Submission::Accepted(request_id, slot));
        }

        let mut submitted = without_step(Submission::Accepted(request_id, slot));
        if M::must_postpone(self, &request) {
            submitted.postponed = Some(Postponed {
                request_id,
                request,
                requester,
            });
        } else {
            submitted.step_ok = self.handle(request_id, request, requester, topics);
        }
        submitted
    }

    /// Returns the error for a request that the coordinator cannot take now.
    fn rejection_of(&self, request: &M::Request) -> Option<CoordinatorError> {
        self.rejection().or_else(|| {
            let is_blocked = M::may_write(request) && self.is_write_blocked();
            is_blocked.then_some(CoordinatorError::NotAvailable)
        })
    }

    /// Returns whether a postponed request can be handled now. If not, it is no longer pending.
    pub(crate) fn may_resume(&self, postponed: &Postponed<M>) -> bool {
        if let Some(rejection) = self.rejection_of(&postponed.request) {
            self.fail(postponed.request_id, rejection);
        }
        self.is_pending(postponed.request_id)
    }

    /// Returns whether a caller still waits for the reply to a request.
    pub(crate) fn is_pending(&self, request_id: u64) -> bool {
        self.waiting.contains(request_id)
    }

    /// Completes a pending request with an error.
    pub(crate) fn fail(&self, request_id: u64, error: CoordinatorError) {
        let completed = CompletedReply {
            result: Err(error),
            end_offset: None,
        };
        self.waiting.complete(request_id, completed);
    }

    /// Passes a pending request to the state machine. Returns false if it must be reloaded.
    pub(crate) fn handle(
        &self,
        request_id: u64,
        request: M::Request,
        requester: Option<Owner>,
        topics: &dyn Topics,
    ) -> bool {
        // The guard removes the pending request if the step panics.
        let guard = PendingGuard {
            waiting: &self.waiting,
            request_id,
        };
        let payer = self.inspect(|machine| machine.payer(&request, requester));
        let step_ok = self.step_paid_by(payer.flatten(), |machine, context| {
            let mut context = context.clone();
            if let Some(payer) = &context.payer
                && let Some(account) = machine.shared_account(&request, payer)
            {
                let shared_bytes = self.reservation.memory().held_by(&account);
                context.memory_budget.count_as_owned(shared_bytes);
            }
            machine.handle(&context, topics, ReplyTo(request_id), request)
        });
        std::mem::forget(guard);
        step_ok
    }

    /// Cancels a request whose caller stopped waiting for the reply.
    pub(crate) fn forget(&self, request_id: u64) {
        if self.waiting.forget(request_id)
            && let Phase::Serving(machine) = &mut *self.state.borrow_mut()
        {
            machine.cancel(ReplyTo(request_id));
        }
    }

    /// Returns the state machine's next timer deadline.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        match &*self.state.borrow() {
            Phase::Serving(machine) => machine.next_deadline(),
            Phase::Loading { .. } | Phase::Closed => None,
        }
    }

    /// Returns whether a timer has expired. Always false while writes are blocked.
    pub(crate) fn is_due(&self) -> bool {
        let now = since_start(now());
        let is_late = self.deadline().is_some_and(|deadline| deadline <= now);
        is_late && !self.is_write_blocked()
    }

    /// Runs the expired timers. Returns false if the state machine must be reloaded.
    pub(crate) fn tick(&self, topics: &dyn Topics) -> bool {
        self.step(|machine, context| machine.tick(context, topics))
    }

    /// Notifies the state machine that topics were deleted. Returns false if it must be reloaded.
    pub(crate) fn topics_deleted(&self, topics: &dyn Topics) -> bool {
        self.step(|machine, context| machine.topics_deleted(context, topics))
    }

    /// Applies a transaction marker that was written to the coordinator's partition.
    pub(crate) fn transaction_ended(&self, producer_id: i64, commits: bool) {
        let is_committed = mutant::mutate(Mutant::AbortedOffsetsCount, commits, |_| true);
        self.update(|machine| machine.replay_txn_marker(producer_id, is_committed));
    }

    /// Takes the follow-up work emitted since the last call.
    pub(super) fn take_work(&self) -> Vec<FollowUp<M::Work>> {
        self.work.take()
    }

    /// Returns the clocks, limits and randomness for one step.
    fn step_context(&self, payer: Option<Owner>) -> StepContext {
        let memory = self.reservation.memory();
        let memory_budget = match &payer {
            Some(payer) => memory.room_for(Some(payer)),
            None => memory.room_below(M::MEMORY_DIVISOR),
        };
        StepContext {
            log_end: self.partition.log_end(),
            leader_epoch: self.leader_epoch,
            payer,
            memory_budget,
            is_disk_full: self.is_write_blocked(),
            now: since_start(now()),
            wall_ms: wall_clock_ms(),
            is_clock_trusted: is_clock_trusted(),
            new_id: Uuid::from_bytes(random_uuid()),
        }
    }

    /// Returns whether an append would fail or would not be committed soon. The state machine must
    /// then not write, because each failed append costs a reload, and the uncommitted records must
    /// stay bounded.
    pub(crate) fn is_write_blocked(&self) -> bool {
        self.reservation.memory().is_disk_full() || self.is_replication_stalled()
    }

    /// Returns whether an earlier commit wait is still overdue, or the ISR is below its minimum
    /// size.
    fn is_replication_stalled(&self) -> bool {
        self.partition.high_watermark().0 < self.overdue_end.get()
            || self.partition.is_below_min_isr()
    }

    /// Runs one state machine step. Returns false if its records could not be appended and it must
    /// be reloaded.
    pub(crate) fn step(
        &self,
        event: impl FnOnce(&mut M, &StepContext) -> CoordinatorResult<M::Reply, M::Work>,
    ) -> bool {
        self.step_paid_by(None, event)
    }

    /// Like [`Self::step`], but charges what the step allocates to `payer`.
    pub(crate) fn step_paid_by(
        &self,
        payer: Option<Owner>,
        event: impl FnOnce(&mut M, &StepContext) -> CoordinatorResult<M::Reply, M::Work>,
    ) -> bool {
        // The leader epoch may just have ended. Complete the closing, so that the event is
        // ignored below.
        if self.is_closed() {
            self.close();
        }

        // Pass the event to the state machine.
        let context = self.step_context(payer);
        let outcome = {
            let mut state = self.state.borrow_mut();
            let Phase::Serving(machine) = &mut *state else {
                return true;
            };
            let outcome = event(machine, &context);
            self.reservation.follow(&mut **machine);
            outcome
        };

        // Append the step's records.
        let records = mutant::mutate(
            Mutant::GroupEpochNotWritten,
            outcome.records,
            drop_group_records::<M>,
        );
        let appended = self
            .append_all(outcome.non_transactional_records, None)
            .and_then(|()| self.append_all(records, outcome.transaction));
        if let Err(error) = appended {
            self.discard_state(&error, outcome.replies);
            return false;
        }

        // Queue the follow-up work and complete the requests. Both take effect only once the log is
        // committed up to the offset that they carry.
        let is_acked_early = mutant::is_injected(Mutant::GroupAckedEarly);
        let end = self.partition.log_end();
        let work = outcome.work.into_iter().map(|work| FollowUp {
            work,
            end_offset: end,
        });
        self.work.borrow_mut().extend(work);

        for (to, reply) in outcome.replies {
            if M::is_at_limit(&reply) {
                self.reservation
                    .memory()
                    .record_rejection(context.payer.as_ref());
            }
            let end_offset = if is_acked_early {
                None
            } else {
                Some(M::required_commit_offset(&reply, end))
            };
            let result = Ok(reply);
            self.waiting
                .complete(to.0, CompletedReply { result, end_offset });
        }
        true
    }

    /// Appends a step's records as one batch, or as several if one would exceed the size limit. A
    /// single request's records always fit in one batch. Larger outputs come from bulk deletions or
    /// from timers of many groups, and need not be atomic.
    fn append_all(
        &self,
        records: Vec<Record>,
        transaction: Option<ProducerIdAndEpoch>,
    ) -> Result<(), PartitionError> {
        let batch_bytes_max = match &*self.state.borrow() {
            Phase::Serving(machine) => machine.batch_bytes_max().saturating_mul(2),
            Phase::Loading { .. } | Phase::Closed => u64::MAX,
        };

        let mut rest = &records[..];
        while !rest.is_empty() {
            let (batch, others) = rest.split_at(count_fitting(rest, batch_bytes_max));
            self.append(batch, transaction)?;
            rest = others;
        }
        Ok(())
    }

    /// Appends `records` as one batch, and counts its size towards the next snapshot.
    fn append(
        &self,
        records: &[Record],
        transaction: Option<ProducerIdAndEpoch>,
    ) -> Result<(), PartitionError> {
        let batch = batch_of(records, transaction);
        let header = BatchHeader::parse(&batch).expect("newly built batch is valid");
        let bytes = batch.len();
        self.partition
            .append_internal(batch, &header, wall_clock_ms())?;
        let appended_bytes = self.snapshots.appended_bytes.get() + bytes as u64;
        self.snapshots.appended_bytes.set(appended_bytes);
        Ok(())
    }

    /// Discards a state machine that is ahead of its log after a failed append.
    fn discard_state(&self, error: &PartitionError, replies: Vec<(ReplyTo, M::Reply)>) {
        let partition = self.partition.name();
        tracing::warn!(
            partition,
            %error,
            coordinator = M::NAME,
            "failed to append coordinator records; reloading state"
        );

        // Fail the requests that the failed step replied to, and then all others. A request that
        // can never be written gets a non-retriable error.
        let rejection = match error {
            PartitionError::BatchTooLarge(_) => CoordinatorError::TooLarge,
            PartitionError::WrongRole => CoordinatorError::NotCoordinator,
            _ => CoordinatorError::NotAvailable,
        };
        for (to, _) in replies {
            self.fail(to.0, rejection);
        }
        self.unload();
    }

    /// Returns the number that identifies the current state machine instance. It changes with every
    /// load.
    pub(crate) fn load_count(&self) -> u64 {
        self.load_count.get()
    }

    /// Returns the bytes appended since the last snapshot started.
    pub(super) fn since_snapshot(&self) -> u64 {
        self.snapshots.appended_bytes.get()
    }

    /// Returns true if a snapshot is due and none is in progress. The caller must then take the
    /// snapshot.
    pub(super) fn begin_snapshot(&self) -> bool {
        let snapshots = &self.snapshots;
        let is_serving = matches!(&*self.state.borrow(), Phase::Serving(_));
        let is_due = snapshots.appended_bytes.get() >= snapshots.due_at_bytes.get();
        if !is_serving || !is_due || snapshots.in_progress.get() {
            return false;
        }

        snapshots.in_progress.set(true);
        true
    }

    /// Records that a snapshot has finished. `bytes` is its size, and `covered` is the number of
    /// appended bytes that had accumulated when it started. If no snapshot was written (`bytes` is
    /// `None`), the next attempt is due after the log has grown by the minimum snapshot interval.
    pub(super) fn end_snapshot(&self, covered: u64, bytes: Option<u64>) {
        let Snapshots {
            appended_bytes,
            due_at_bytes,
            ..
        } = &self.snapshots;
        self.snapshots.in_progress.set(false);
        let Phase::Serving(machine) = &*self.state.borrow() else {
            return;
        };

        let snapshot_bytes_min = machine.snapshot_bytes_min();
        match bytes {
            Some(bytes) => {
                appended_bytes.set(appended_bytes.get().saturating_sub(covered));
                due_at_bytes.set(bytes.max(snapshot_bytes_min));
            }
            None => due_at_bytes.set(appended_bytes.get() + snapshot_bytes_min),
        }
    }

    /// Returns the next snapshot records and a cursor to continue from, or `None` if the state was
    /// reloaded since `load_count`.
    pub(super) fn snapshot_after(
        &self,
        load_count: u64,
        after: Option<&M::Cursor>,
        bytes: usize,
    ) -> Option<(Vec<Record>, Option<M::Cursor>)> {
        match &*self.state.borrow() {
            Phase::Serving(serving) if self.load_count() == load_count => {
                Some(serving.snapshot_after(after, bytes))
            }
            _ => None,
        }
    }

    /// Returns the snapshot bytes and log bytes that the last load read.
    #[cfg(test)]
    pub(crate) fn loaded(&self) -> LoadedBytes {
        self.snapshots.loaded.get()
    }

    /// Returns the number of pending requests.
    #[cfg(test)]
    pub(crate) fn waits(&self) -> usize {
        self.waiting.len()
    }

    /// Panics if an invariant is violated. Returns the coordinator's memory usage in bytes.
    pub(crate) fn check_invariants(&self) -> u64 {
        if let Phase::Serving(machine) = &*self.state.borrow() {
            machine.check_invariants();
            assert_eq!(machine.bytes(), self.reservation.bytes());
            assert_eq!(machine.cached_bytes(), self.cached_bytes());
        }
        self.reservation.bytes()
    }
}

/// Builds one batch from `records`, transactional if `transaction` gives a producer ID and epoch.
pub(crate) fn batch_of(records: &[Record], transaction: Option<ProducerIdAndEpoch>) -> Bytes {
    let timestamp = wall_clock_ms();
    let mut builder = BatchBuilder::new();
    if let Some(producer) = transaction {
        // The sequence is always 0, as in Kafka: the coordinator alone orders these batches.
        builder = builder
            .producer(producer.id, producer.epoch, 0)
            .transactional(true);
    }

    for record in records {
        builder.push(NewRecord {
            timestamp,
            key: Some(&record.key),
            value: record.value.as_deref(),
            headers: &[],
        });
    }
    builder.build()
}

/// Keeps only a group coordinator's committed offsets, whose keys have version 0 or 1. Only for
/// [`Mutant::GroupEpochNotWritten`].
fn drop_group_records<M: CoordinatorKind>(mut records: Vec<Record>) -> Vec<Record> {
    if M::TOPIC.name == OFFSETS_TOPIC {
        records.retain(|record| record.key.get(1).is_some_and(|version| *version < 2));
    }
    records
}

/// Returns how many records fit in a batch of `max` bytes, but at least one.
fn count_fitting(records: &[Record], max: u64) -> usize {
    let mut bytes = 0;
    for (index, record) in records.iter().enumerate() {
        bytes += (record.bytes() + RECORD_OVERHEAD_BYTES) as u64;
        if bytes > max {
            return index.max(1);
        }
    }
    records.len().max(1)
}

/// Converts an instant to the time scale of state machine deadlines.
pub(crate) fn since_start(at: Instant) -> Duration {
    Duration::from_nanos(at.as_nanos())
}

/// Guard that removes a pending request if its step panics.
struct PendingGuard<'a, R> {
    waiting: &'a PendingRequests<R>,
    request_id: u64,
}

impl<R> Drop for PendingGuard<'_, R> {
    fn drop(&mut self) {
        self.waiting.forget(self.request_id);
    }
}
