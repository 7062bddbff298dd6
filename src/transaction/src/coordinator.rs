//! The state machine for the transactional IDs of one `__transaction_state` partition.
//!
//! A transaction moves through these states, and each transition writes a record:
//!
//! ```text
//!         add partitions          EndTxn or timeout                 markers written
//!   Empty -------------> Ongoing -----------------> PrepareCommit ---------------> CompleteCommit
//!                           ^                       PrepareAbort                   CompleteAbort
//!                           |                    add partitions                        |
//!                           +----------------------------------------------------------+
//! ```
//!
//! [`TransactionCoordinatorShard::handle_request`] dispatches requests, `decide` enters a prepare
//! state and requests the markers, and [`TransactionCoordinatorShard::ended`] completes the
//! transaction.
//!
//! Invariants: every reply follows from records that have already been emitted. While a
//! transaction's markers are being written, the only possible change to its transactional ID is the
//! completion of that transaction.
//!
//! Limits: at most [`DEFERRED_REQUESTS_MAX`] requests per transactional ID are deferred, for at
//! most [`DEFER_TIMEOUT`]. Others fail with `CONCURRENT_TRANSACTIONS`, and their clients retry. An
//! ID expires when it has been unused for `transactional.id.expiration.ms`. The number of open
//! transactions is limited by memory, which is charged to the ID's *owner*, the principal that last
//! initialized it. The other IDs have no limit, because the broker can [evict](eviction) them.
//!
//! A *step* is one call from the broker's coordinator runtime. It does no I/O: `inputs` has the
//! time, and `outcome` collects the records to append, the replies to send once those are durable,
//! and the markers to write. A request is *deferred* (queued) while its transactional ID is in a
//! prepare state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::{Charges, Owner, ReplyTo, StepContext, TimerId, Timers};
use tailwater_fair_share::Priority;
use tailwater_record::TxnMarker;

use crate::error::TransactionError;
use crate::metadata::{State, TransactionMetadata};
use crate::records;
use crate::request::{
    AddPartitions, Added, Described, Filters, Listed, Partitions, Reply, Request,
    TransactionConfig, TxnMarkerRequest,
};

mod eviction;
mod state_machine;

pub use eviction::EvictedId;
use eviction::EvictionState;

/// The maximum number of requests per transactional ID that wait for its transaction to complete.
/// Further requests fail with `CONCURRENT_TRANSACTIONS`.
pub const DEFERRED_REQUESTS_MAX: usize = 64;
/// The maximum time that a request waits for the previous transaction to complete.
pub const DEFER_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of transactional IDs that one step of a full scan visits. The next step is
/// scheduled immediately.
const SCAN_PER_STEP_MAX: usize = 1_000;

/// The result of one state machine step.
pub(crate) type CoordinatorResult =
    tailwater_coordinator::CoordinatorResult<Reply, TxnMarkerRequest>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Timer {
    /// An open transaction has reached its timeout.
    Timeout(Arc<str>),
    /// Deferred requests have reached their maximum wait.
    DeferTimeout(Arc<str>),
    /// The periodic check for expired transactional IDs is due.
    Expiry,
}

/// The in-memory state of one transactional ID.
#[derive(Debug)]
pub(crate) struct TxnEntry {
    pub(crate) metadata: TransactionMetadata,
    /// The log offset after the last record that added partitions to the transaction.
    recorded: i64,
    /// The timer that aborts the open transaction.
    timeout_timer: Option<TimerId>,
    /// Deferred requests, which resume when the transaction completes.
    deferred: Vec<(ReplyTo, Request)>,
    /// The timer that rejects the deferred requests.
    defer_timer: Option<TimerId>,
    /// Whether `metadata` is unchanged since it was last copied for, or from, the disk.
    is_copied: bool,
}

impl TxnEntry {
    pub(crate) fn new(metadata: TransactionMetadata) -> Self {
        Self {
            metadata,
            recorded: 0,
            timeout_timer: None,
            deferred: Vec::new(),
            defer_timer: None,
            is_copied: false,
        }
    }
}

/// The progress of a pass over all transactional IDs, which is spread over many steps. One pass
/// restarts the timers after a load, and later ones look for expired IDs.
#[derive(Debug, Default, PartialEq, Eq)]
enum ScanPosition {
    /// No scan has begun.
    #[default]
    NotStarted,
    /// The scan continues after this transactional ID.
    After(Arc<str>),
    /// The last scan is complete.
    Finished,
}

/// The transaction coordinator's state machine for one `__transaction_state` partition.
#[derive(Debug)]
pub struct TransactionCoordinatorShard {
    pub(crate) config: Arc<TransactionConfig>,
    pub(crate) ids: BTreeMap<Arc<str>, TxnEntry>,
    timers: Timers<Timer>,
    /// Transactional IDs whose markers must be written once loading finishes.
    unwritten_markers: Vec<Arc<str>>,
    /// Transactional IDs that have deferred requests.
    ids_with_deferred: BTreeSet<Arc<str>>,
    expiry_timer: Option<TimerId>,
    /// The position of the current scan over all transactional IDs.
    scan_position: ScanPosition,
    memory: MemoryUsage,
    eviction: EvictionState,
}

/// The estimated memory of all transactional IDs, and the owners' part in it.
#[derive(Debug, Default)]
struct MemoryUsage {
    /// The memory of the IDs with an open or ending transaction.
    bytes: u64,
    /// The memory of the other IDs.
    finished_bytes: u64,
    /// The changes of the owners' memory that the broker has not taken yet.
    charges: Charges,
}

impl MemoryUsage {
    fn charge(&mut self, id: &str, metadata: &TransactionMetadata) {
        let bytes = estimated_bytes(id, metadata);
        if metadata.state.is_finished() {
            self.finished_bytes += bytes;
            return;
        }

        self.bytes += bytes;
        if let Some(owner) = &metadata.owner {
            self.charges.resize(owner, 0, bytes);
        }
    }

    fn release(&mut self, id: &str, metadata: &TransactionMetadata) {
        let bytes = estimated_bytes(id, metadata);
        if metadata.state.is_finished() {
            self.finished_bytes -= bytes;
            return;
        }

        self.bytes -= bytes;
        if let Some(owner) = &metadata.owner {
            self.charges.resize(owner, bytes, 0);
        }
    }
}

/// Returns the estimated memory usage of a transactional ID in bytes.
pub(crate) fn estimated_bytes(id: &str, metadata: &TransactionMetadata) -> u64 {
    const ID_BYTES: usize = 640;
    const TOPIC_BYTES: usize = 128;
    const PARTITION_BYTES: usize = 48;

    let topics = metadata.partitions.iter();
    let topic_bytes =
        topics.map(|(topic, indexes)| TOPIC_BYTES + topic.len() + PARTITION_BYTES * indexes.len());
    let owner = metadata.owner.as_ref();
    let owner_bytes = owner.map_or(0, |owner| owner.len());
    (ID_BYTES + 2 * id.len() + owner_bytes + topic_bytes.sum::<usize>()) as u64
}

/// Checks that the producer ID and epoch are the current ones for a transactional ID.
pub(crate) fn check_producer(
    metadata: &TransactionMetadata,
    producer_id: i64,
    epoch: i16,
) -> Result<(), TransactionError> {
    if metadata.producer_id != producer_id {
        Err(TransactionError::InvalidProducerIdMapping)
    } else if metadata.epoch != epoch {
        Err(TransactionError::ProducerFenced)
    } else {
        Ok(())
    }
}

/// Returns an ID's entry in a ListTransactions response, if the ID matches `filters`.
fn listed(
    id: &Arc<str>,
    metadata: &TransactionMetadata,
    filters: &Filters,
    now_ms: i64,
) -> Option<Listed> {
    let age_ms = now_ms.saturating_sub(metadata.started_ms);
    let is_match = (filters.states.is_empty() || filters.states.contains(&metadata.state))
        && (filters.producer_ids.is_empty()
            || filters.producer_ids.contains(&metadata.producer_id))
        && filters.longer_than_ms.is_none_or(|ms| age_ms > ms);
    let is_charged = !metadata.state.is_finished();

    is_match.then(|| Listed {
        id: id.clone(),
        producer_id: metadata.producer_id,
        state: metadata.state,
        owner: metadata.owner.clone().filter(|_| is_charged),
        bytes: estimated_bytes(id, metadata),
    })
}

impl TransactionCoordinatorShard {
    /// Returns the payer for a step on a transactional ID whose requester is unknown. That is the
    /// ID's owner, but without access to the reserve, because any user who may write to the ID can
    /// have caused the step.
    pub fn owner(&self, id: &str) -> Option<Owner> {
        Some(Owner {
            principal: self.ids.get(id)?.metadata.owner.clone()?,
            priority: Priority::Normal,
        })
    }

    /// Modifies a transactional ID's metadata, updates the memory accounting and emits a record.
    pub(crate) fn change<R>(
        &mut self,
        outcome: &mut CoordinatorResult,
        id: &Arc<str>,
        change: impl FnOnce(&mut TransactionMetadata) -> R,
    ) -> Option<R> {
        let entry = self.ids.get_mut(id)?;
        self.memory.release(id, &entry.metadata);
        let result = change(&mut entry.metadata);
        entry.is_copied = false;
        self.memory.charge(id, &entry.metadata);
        outcome.records.push(records::record(id, &entry.metadata));
        Some(result)
    }

    /// Inserts or replaces a transactional ID.
    pub(crate) fn insert(&mut self, id: &Arc<str>, entry: TxnEntry) {
        self.eviction.remove_tombstone(id);
        self.memory.charge(id, &entry.metadata);
        if let Some(old) = self.ids.insert(id.clone(), entry) {
            self.memory.release(id, &old.metadata);
        }
    }

    /// Removes an expired transactional ID, and hides any copy of it on disk.
    fn delete(&mut self, id: &Arc<str>) {
        self.remove(id);
        self.eviction.add_tombstone(id);
    }

    fn remove(&mut self, id: &str) {
        if let Some(old) = self.ids.remove(id) {
            self.memory.release(id, &old.metadata);
            for timer in old.timeout_timer.into_iter().chain(old.defer_timer) {
                self.timers.cancel(timer);
            }
        }
    }

    /// Handles a request, or defers it while the markers of its transactional ID are being written.
    pub(crate) fn handle_request(
        &mut self,
        outcome: &mut CoordinatorResult,
        inputs: &StepContext,
        to: ReplyTo,
        request: Request,
    ) {
        // Requests that only describe or list never wait.
        let id = match &request {
            Request::Init(init) => &init.id,
            Request::Add(add) | Request::Verify(add) => &add.id,
            Request::End(end) => &end.id,
            Request::Describe(id) => {
                let described = Reply::Described(self.describe(id));
                return outcome.replies.push((to, described));
            }
            Request::List(filters) => {
                let listed = Reply::Listed(self.list(filters, inputs.wall_ms));
                return outcome.replies.push((to, listed));
            }
        };

        let entry = self.ids.get(id);
        if entry.is_some_and(|entry| entry.metadata.state.is_ending()) {
            let id = id.clone();
            return self.defer(outcome, inputs, &id, to, request);
        }

        let reply = match &request {
            Request::Init(init) => match self.init(outcome, inputs, init) {
                Some(result) => Reply::Initialized(result),
                // The open transaction is now being aborted, so the request must wait.
                None => {
                    let id = init.id.clone();
                    return self.resubmit(outcome, inputs, &id, to, request);
                }
            },
            Request::Add(add) => Reply::Added(self.add(outcome, inputs, add)),
            Request::Verify(add) => Reply::Added(self.verify(add)),
            Request::End(end) => Reply::Ended(self.end(outcome, inputs, end)),
            Request::Describe(_) | Request::List(_) => {
                unreachable!("read-only requests are handled above")
            }
        };
        outcome.replies.push((to, reply));
    }

    /// Resubmits a request that had to abort the open transaction first.
    fn resubmit(
        &mut self,
        outcome: &mut CoordinatorResult,
        inputs: &StepContext,
        id: &Arc<str>,
        to: ReplyTo,
        request: Request,
    ) {
        let entry = self.ids.get(id);
        assert!(
            entry.is_some_and(|entry| entry.metadata.state != State::Ongoing),
            "the open transaction must be aborted before the request is resubmitted"
        );
        self.handle_request(outcome, inputs, to, request);
    }

    /// Queues a request until its transactional ID's markers are written, or rejects it if the
    /// queue is full.
    fn defer(
        &mut self,
        outcome: &mut CoordinatorResult,
        inputs: &StepContext,
        id: &Arc<str>,
        to: ReplyTo,
        request: Request,
    ) {
        let Some(entry) = self.ids.get_mut(id) else {
            return;
        };

        // A deferred request resumes at the expense of the ID's owner, so the request of a principal
        // that takes the ID over cannot wait here.
        let payer = inputs.payer.as_ref().map(|payer| &payer.principal);
        let is_takeover =
            matches!(request, Request::Init(_)) && payer != entry.metadata.owner.as_ref();
        if is_takeover || entry.deferred.len() >= DEFERRED_REQUESTS_MAX {
            outcome.replies.push((to, concurrent_txn_reply(&request)));
            return;
        }

        entry.deferred.push((to, request));
        self.ids_with_deferred.insert(id.clone());
        if entry.defer_timer.is_none() {
            let at = inputs.now + DEFER_TIMEOUT;
            entry.defer_timer = Some(self.timers.set(at, Timer::DeferTimeout(id.clone())));
        }
    }

    /// Removes and returns the deferred requests of a transactional ID, in arrival order.
    fn take_deferred(&mut self, id: &str) -> Vec<(ReplyTo, Request)> {
        self.ids_with_deferred.remove(id);
        let Some(entry) = self.ids.get_mut(id) else {
            return Vec::new();
        };
        if let Some(timer) = entry.defer_timer.take() {
            self.timers.cancel(timer);
        }
        std::mem::take(&mut entry.deferred)
    }

    /// Adds partitions to a transaction, which begins if it is not open yet.
    fn add(
        &mut self,
        outcome: &mut CoordinatorResult,
        inputs: &StepContext,
        add: &AddPartitions,
    ) -> Result<Added, TransactionError> {
        if add.id.is_empty() {
            return Err(TransactionError::InvalidRequest);
        }
        let entry = self.ids.get(&add.id);
        let entry = entry.ok_or(TransactionError::InvalidProducerIdMapping)?;
        check_producer(&entry.metadata, add.producer_id, add.epoch)?;

        let is_ongoing = entry.metadata.state == State::Ongoing;
        if !entry.metadata.has(&add.partitions) {
            let mut grown = entry.metadata.clone();
            grown.add(add, inputs.wall_ms);
            // The ID counts towards the budget only from the start of a transaction.
            let before = if is_ongoing {
                estimated_bytes(&add.id, &entry.metadata)
            } else {
                0
            };
            let after = estimated_bytes(&add.id, &grown);
            // The transaction's record must fit in one batch.
            if after > self.config.batch_bytes_max {
                return Err(TransactionError::LimitReached);
            }
            let mut memory_budget = inputs.memory_budget;
            memory_budget.reserve_growth(after.saturating_sub(before))?;

            // Write the record, and remember the offset at which it ends. Writes to the new
            // partitions wait for that offset.
            self.change(outcome, &add.id, |metadata| *metadata = grown);
            let recorded = inputs.log_end + i64::try_from(outcome.records.len()).unwrap_or(0);
            if let Some(entry) = self.ids.get_mut(&add.id) {
                entry.recorded = recorded;
            }
        }

        if !is_ongoing {
            self.start_timeout(inputs, &add.id);
        }
        let entry = self.ids.get(&add.id);
        let entry = entry.ok_or(TransactionError::InvalidProducerIdMapping)?;
        Ok(Added {
            missing: Partitions::new(),
            recorded: entry.recorded,
        })
    }

    /// Starts the timeout of a new transaction.
    fn start_timeout(&mut self, inputs: &StepContext, id: &Arc<str>) {
        if let Some(entry) = self.ids.get_mut(id) {
            let timeout = u64::try_from(entry.metadata.timeout_ms).unwrap_or(0);
            let at = inputs.now + Duration::from_millis(timeout);
            let timer = self.timers.set(at, Timer::Timeout(id.clone()));
            if let Some(old) = entry.timeout_timer.replace(timer) {
                self.timers.cancel(old);
            }
        }
    }

    /// Returns which of the request's partitions are not in the open transaction.
    fn verify(&self, add: &AddPartitions) -> Result<Added, TransactionError> {
        if add.id.is_empty() {
            return Err(TransactionError::InvalidRequest);
        }
        let entry = self.ids.get(&add.id);
        let entry = entry.ok_or(TransactionError::InvalidProducerIdMapping)?;
        check_producer(&entry.metadata, add.producer_id, add.epoch)?;
        Ok(Added {
            missing: entry.metadata.missing(&add.partitions),
            recorded: entry.recorded,
        })
    }

    /// Records the decision to commit or abort, and requests the markers. `next_id` is the producer
    /// ID to use afterwards, or -1 to keep the current one.
    pub(crate) fn decide(
        &mut self,
        outcome: &mut CoordinatorResult,
        inputs: &StepContext,
        id: &Arc<str>,
        commits: bool,
        version: i16,
        next_id: i64,
    ) {
        let Some(entry) = self.ids.get_mut(id) else {
            return;
        };
        if let Some(timer) = entry.timeout_timer.take() {
            self.timers.cancel(timer);
        }

        let has_no_partitions = entry.metadata.partitions.is_empty();
        self.change(outcome, id, |metadata| {
            metadata.decide(commits, version, next_id, inputs.wall_ms);
            if has_no_partitions {
                metadata.complete(inputs.wall_ms);
            }
        });

        // A transaction without partitions needs no markers, and was completed above.
        if !has_no_partitions {
            outcome.work.extend(self.pending_markers(inputs, id));
        }
    }

    /// Returns the markers to write, if the transaction is in a prepare state.
    fn pending_markers(&self, inputs: &StepContext, id: &Arc<str>) -> Option<TxnMarkerRequest> {
        let entry = self.ids.get(id)?;
        let metadata = &entry.metadata;
        metadata.state.is_ending().then(|| TxnMarkerRequest {
            id: id.clone(),
            marker: TxnMarker {
                producer_id: metadata.producer_id,
                producer_epoch: metadata.epoch,
                commits: metadata.state == State::PrepareCommit,
                coordinator_epoch: inputs.leader_epoch,
                transaction_version: i8::try_from(metadata.version).unwrap_or(i8::MAX),
                // The broker fills this in, once it knows the offset of the decision's record.
                decision_end: 0,
            },
            partitions: metadata.partitions.clone(),
        })
    }

    /// Completes a transaction after its markers have been written to all partitions, and resumes
    /// deferred requests. Call it once per [`TxnMarkerRequest`], on the instance that emitted it,
    /// with the ID's [owner](Self::owner) as the payer.
    pub fn ended(&mut self, inputs: &StepContext, id: &Arc<str>) -> CoordinatorResult {
        let mut outcome = CoordinatorResult::default();
        let is_ending = |entry: &TxnEntry| entry.metadata.state.is_ending();
        if self.ids.get(id).is_some_and(is_ending) {
            self.change(&mut outcome, id, |metadata| {
                metadata.complete(inputs.wall_ms);
            });
            for (to, request) in self.take_deferred(id) {
                self.handle_request(&mut outcome, inputs, to, request);
            }
        }
        outcome
    }

    fn describe(&self, id: &str) -> Result<Described, TransactionError> {
        if id.is_empty() {
            return Err(TransactionError::InvalidRequest);
        }
        let entry = self.ids.get(id);
        let entry = entry.ok_or(TransactionError::TransactionalIdNotFound)?;
        let metadata = &entry.metadata;
        Ok(Described {
            state: metadata.state,
            timeout_ms: metadata.timeout_ms,
            started_ms: metadata.started_ms,
            producer_id: metadata.producer_id,
            epoch: metadata.epoch,
            partitions: metadata.partitions.clone(),
        })
    }

    /// Lists the matching transactional IDs that are in memory.
    pub fn list(&self, filters: &Filters, now_ms: i64) -> Vec<Listed> {
        let all = self.ids.iter();
        all.filter_map(|(id, entry)| listed(id, &entry.metadata, filters, now_ms))
            .collect()
    }

    /// Returns the next slice of transactional IDs in a full scan, and the scan position after it.
    fn next_scan_slice(&self) -> (Vec<Arc<str>>, ScanPosition) {
        let from = match &self.scan_position {
            ScanPosition::After(id) => Bound::Excluded(&**id),
            ScanPosition::NotStarted | ScanPosition::Finished => Bound::Unbounded,
        };
        let next = self.ids.range::<str, _>((from, Bound::Unbounded));
        let next: Vec<Arc<str>> = next
            .map(|(id, _)| id.clone())
            .take(SCAN_PER_STEP_MAX)
            .collect();
        let scan_position = match next.last() {
            Some(last) if next.len() == SCAN_PER_STEP_MAX => ScanPosition::After(last.clone()),
            _ => ScanPosition::Finished,
        };
        (next, scan_position)
    }

    /// Schedules the next step of the scan for expired transactional IDs.
    fn set_expiry(&mut self, inputs: &StepContext, after_ms: i32) {
        let after = Duration::from_millis(u64::try_from(after_ms).unwrap_or(0));
        self.expiry_timer = Some(self.timers.set(inputs.now + after, Timer::Expiry));
    }

    /// Removes transactional IDs that have been unused for longer than the expiration time.
    fn expire(&mut self, outcome: &mut CoordinatorResult, inputs: &StepContext) {
        let until_ms = inputs.wall_ms.saturating_sub(self.config.expiration_ms);
        let is_expired = |metadata: &TransactionMetadata| {
            inputs.is_clock_trusted
                && metadata.state.is_finished()
                && metadata.updated_ms <= until_ms
        };

        let (ids, next_position) = self.next_scan_slice();
        self.scan_position = next_position;
        for id in ids {
            if self
                .ids
                .get(&id)
                .is_some_and(|entry| is_expired(&entry.metadata))
            {
                outcome.records.push(records::tombstone(&id));
                self.delete(&id);
            }
        }

        // Continue an unfinished scan at once.
        let check_ms = match self.scan_position {
            ScanPosition::Finished => self.config.expiration_check_ms.max(1),
            _ => 0,
        };
        self.set_expiry(inputs, check_ms);
    }
}

/// Builds the `CONCURRENT_TRANSACTIONS` reply for a request that cannot be deferred any longer.
fn concurrent_txn_reply(request: &Request) -> Reply {
    let error = TransactionError::ConcurrentTransactions;
    match request {
        Request::Init(_) => Reply::Initialized(Err(error)),
        Request::Add(_) | Request::Verify(_) => Reply::Added(Err(error)),
        Request::End(_) => Reply::Ended(Err(error)),
        Request::Describe(_) => Reply::Described(Err(error)),
        Request::List(_) => Reply::Listed(Vec::new()),
    }
}
