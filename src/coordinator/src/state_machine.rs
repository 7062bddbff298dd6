//! The trait that the group and transaction coordinators implement, with the inputs and outputs of
//! one *step*: a call that handles one event.
//!
//! The broker's coordinator runtime owns one [`CoordinatorShard`] for each partition of the
//! internal topic that it leads. It loads the state with `replay`, `prepare` and `loaded`, and then
//! calls `handle` for requests and `tick` for timers. A step does no I/O. It returns the records to
//! append, and the replies that the runtime sends once those records are durable.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use crate::memory_budget::{Charges, MemoryBudget, Owner};
use crate::record::RecordError;
use crate::topics::Topics;

/// Inputs to one state machine step: the current time, a random ID and the remaining memory budget.
/// The caller supplies them so that the state machine stays deterministic.
#[derive(Debug, Clone)]
pub struct StepContext {
    /// Monotonic time, used for deadlines.
    pub now: Duration,
    /// Milliseconds since the Unix epoch, used for timestamps in records.
    pub wall_ms: i64,
    /// Whether state may expire by `wall_ms`.
    pub is_clock_trusted: bool,
    /// The log end offset of the coordinator's partition.
    pub log_end: i64,
    /// The leader epoch of the coordinator's partition, which Kafka calls the coordinator epoch.
    pub leader_epoch: i32,
    /// A previously unused ID, used as the suffix of a new member ID.
    pub new_id: Uuid,
    /// The owner to which the step's allocations are charged ([`CoordinatorShard::payer`]).
    pub payer: Option<Owner>,
    /// The memory that the state machine may still allocate for that owner.
    pub memory_budget: MemoryBudget,
    /// Whether the disk is full or replication has stalled. The state machine then receives no
    /// ticks and only read-only requests, and must defer any writes that it would initiate itself.
    pub is_disk_full: bool,
}

/// A unique number, chosen by the caller, that matches a reply to its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplyTo(pub u64);

/// A record for the coordinator's internal topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The key in Kafka's format: a version that identifies the record type, followed by the key
    /// fields.
    pub key: Bytes,
    /// The value in Kafka's format, or `None` for a tombstone.
    pub value: Option<Bytes>,
}

impl Record {
    /// Returns the combined size of key and value in bytes.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// A producer's identity. A higher epoch fences the earlier epochs of the same ID (KIP-98).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProducerIdAndEpoch {
    /// The producer ID.
    pub id: i64,
    /// The producer epoch.
    pub epoch: i16,
}

impl ProducerIdAndEpoch {
    /// Creates the identity of producer `id` in `epoch`.
    pub const fn new(id: i64, epoch: i16) -> Self {
        Self { id, epoch }
    }
}

/// The result of one state machine step.
#[derive(Debug)]
pub struct CoordinatorResult<Reply, Work = ()> {
    /// Records to append atomically, in this order, as one batch. The state machine has already
    /// applied them, so if the append fails it must be discarded and reloaded from its log.
    pub records: Vec<Record>,
    /// The producer ID and epoch, if the records are transactional. They then take effect when the
    /// transaction commits.
    pub transaction: Option<ProducerIdAndEpoch>,
    /// Records that take effect at once although `records` are transactional. They are appended
    /// first, as a batch of their own.
    pub non_transactional_records: Vec<Record>,
    /// Replies to send once everything appended so far, including `records`, is durable.
    pub replies: Vec<(ReplyTo, Reply)>,
    /// Follow-up work for the coordinator runtime, which notifies the state machine on completion.
    pub work: Vec<Work>,
}

impl<Reply, Work> Default for CoordinatorResult<Reply, Work> {
    fn default() -> Self {
        Self {
            records: Vec::new(),
            transaction: None,
            non_transactional_records: Vec::new(),
            replies: Vec::new(),
            work: Vec::new(),
        }
    }
}

/// An error from the coordinator runtime that prevents a request from being served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CoordinatorError {
    /// The coordinator is still loading its log.
    Loading,
    /// The log cannot be written now, or too many requests are waiting.
    NotAvailable,
    /// This broker is not the coordinator for the key.
    NotCoordinator,
    /// The request's records exceed the maximum batch size of the log.
    TooLarge,
    /// The reply does not fit in the memory limit of the response that it belongs to.
    ResponseTooLarge,
}

/// The deterministic state machine for one partition of a coordinator's internal topic.
pub trait CoordinatorShard: Sized + 'static {
    /// The request type.
    type Request: Debug + Send + 'static;
    /// The reply type.
    type Reply: Debug + Send + 'static;
    /// Follow-up work that the state machine delegates to the runtime.
    type Work: Debug + 'static;
    /// The configuration type.
    type Config: Debug;
    /// The position from which an incremental snapshot resumes.
    type Cursor: Debug + Clone;

    /// Creates an empty state machine.
    fn new(config: Arc<Self::Config>) -> Self;

    /// Returns the maximum batch size for one step's records, in bytes.
    fn batch_bytes_max(&self) -> u64;

    /// Returns the minimum log growth that justifies a snapshot, in bytes.
    fn snapshot_bytes_min(&self) -> u64;

    /// Returns the estimated memory usage in bytes, without [`Self::cached_bytes`].
    fn bytes(&self) -> u64;

    /// Returns the estimated memory of the state that the broker may evict to disk. That state has
    /// no owner, and does not count towards the [`MemoryBudget`].
    fn cached_bytes(&self) -> u64 {
        0
    }

    /// Returns by how many bytes the memory of each owner has changed since the last call.
    fn take_charges(&mut self) -> Charges;

    /// Returns the owner that pays for what `request` allocates, if `requester` sends it.
    fn payer(&self, request: &Self::Request, requester: Option<Owner>) -> Option<Owner>;

    /// Returns another account whose memory counts towards the share of `payer` while `request` is
    /// handled, because `payer` may have added that memory.
    fn shared_account(&self, _request: &Self::Request, _payer: &Owner) -> Option<Arc<str>> {
        None
    }

    /// Returns whether a request may write records.
    fn may_write(request: &Self::Request) -> bool;

    /// Returns whether `reply` rejects all or part of its request because of a memory limit.
    fn is_at_limit(reply: &Self::Reply) -> bool;

    /// Estimates the memory in bytes for the coordinator state copied into `reply` and into the
    /// response built from it.
    fn reply_bytes(reply: &Self::Reply) -> usize;

    /// Applies the next record of the log. `transaction` is the producer ID of the open transaction
    /// that the record belongs to, if any.
    ///
    /// # Errors
    /// Fails if a record of a known type cannot be decoded. The state is then unchanged.
    fn replay(&mut self, record: &Record, transaction: Option<i64>) -> Result<(), RecordError>;

    /// Applies a transaction marker: the producer's pending records take effect on commit and are
    /// discarded on abort.
    fn replay_txn_marker(&mut self, producer_id: i64, commits: bool);

    /// Performs one bounded slice of the initialization that follows log replay. Returns whether
    /// more remains.
    fn prepare(&mut self, inputs: &StepContext, topics: &dyn Topics) -> bool;

    /// Finishes loading and starts serving requests.
    fn loaded(
        &mut self,
        inputs: &StepContext,
        topics: &dyn Topics,
    ) -> CoordinatorResult<Self::Reply, Self::Work>;

    /// Handles a request.
    fn handle(
        &mut self,
        inputs: &StepContext,
        topics: &dyn Topics,
        to: ReplyTo,
        request: Self::Request,
    ) -> CoordinatorResult<Self::Reply, Self::Work>;

    /// Cancels a request whose reply is still pending.
    fn cancel(&mut self, to: ReplyTo);

    /// Processes expired timers.
    fn tick(
        &mut self,
        inputs: &StepContext,
        topics: &dyn Topics,
    ) -> CoordinatorResult<Self::Reply, Self::Work>;

    /// Returns when [`CoordinatorShard::tick`] must be called next.
    fn next_deadline(&self) -> Option<Duration>;

    /// Handles the deletion of topics.
    fn topics_deleted(
        &mut self,
        inputs: &StepContext,
        topics: &dyn Topics,
    ) -> CoordinatorResult<Self::Reply, Self::Work>;

    /// Returns the next chunk of snapshot records after the cursor `after`, and a new cursor if
    /// more may follow. The chunk ends as soon as its size reaches `bytes`. Records of open
    /// transactions are excluded.
    fn snapshot_after(
        &self,
        after: Option<&Self::Cursor>,
        bytes: usize,
    ) -> (Vec<Record>, Option<Self::Cursor>);

    /// Panics if an internal invariant is violated.
    fn check_invariants(&self);
}
