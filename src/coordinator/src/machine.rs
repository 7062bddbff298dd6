//! What goes into a machine besides its requests, and what comes out.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use crate::fields::RecordError;
use crate::room::Room;
use crate::topics::Topics;

/// When a step happens, the chance it may need, and the memory: a machine has neither clock nor
/// dice, and others may have a part of its memory.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    /// Time that never jumps; deadlines count in it.
    pub now: Duration,
    /// Milliseconds since the Unix epoch; what records are stamped with.
    pub wall_ms: i64,
    /// Where the log of the machine ends: the offset of the next record.
    pub log_end: i64,
    /// An id nobody has had: the end of a new member's id.
    pub fresh: Uuid,
    /// How much more the machine may take.
    pub room: Room,
    /// The disk is full. The machine gets no ticks, and only requests that do not write; it puts off what it
    /// would write by itself.
    pub is_full: bool,
}

/// Whom a reply is for: a number that the caller chose and uses once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplyTo(pub u64);

/// A record for the machine's topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Kafka's key: a version that says of what kind, and what it is about.
    pub key: Bytes,
    /// Kafka's value; none is a tombstone.
    pub value: Option<Bytes>,
}

impl Record {
    /// Bytes of key and value.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// What one step comes to.
#[derive(Debug)]
pub struct Outcome<Reply, Work = ()> {
    /// To be appended in this order, all or none, in one batch. The machine is already where they
    /// lead: if they cannot be appended it is thrown away, and read anew from its log.
    pub records: Vec<Record>,
    /// The records belong to a transaction of this producer id and epoch: they count once it commits.
    pub transaction: Option<(i64, i16)>,
    /// To be sent when everything appended so far is durable, these records included.
    pub replies: Vec<(ReplyTo, Reply)>,
    /// To be done by whoever runs the machine, which is told when it is.
    pub work: Vec<Work>,
}

impl<Reply, Work> Default for Outcome<Reply, Work> {
    fn default() -> Self {
        Self {
            records: Vec::new(),
            transaction: None,
            replies: Vec::new(),
            work: Vec::new(),
        }
    }
}

/// Why whoever runs a machine cannot ask it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trouble {
    /// Its log is being read.
    Loading,
    /// Nothing can be written now, or too many wait.
    NotAvailable,
    /// It is not here.
    NotCoordinator,
    /// What the request would write is larger than the log can take in one piece.
    TooLarge,
    /// The reply does not fit in the memory limit of the response that it belongs to.
    ResponseTooLarge,
}

/// The state of a coordinator: see the crate.
pub trait Machine: Sized + 'static {
    /// What it is asked.
    type Request: Debug + Send + 'static;
    /// What it answers.
    type Reply: Debug + Send + 'static;
    /// What others do for it.
    type Work: Debug + 'static;
    /// Its configuration.
    type Config: Debug;
    /// Where a snapshot goes on.
    type Cursor: Debug + Clone;

    /// A machine without records.
    fn new(config: Arc<Self::Config>) -> Self;

    /// The most bytes that one step's records have in a batch, and the fewest for which a snapshot is worth it.
    fn batch_and_snapshot_bytes(&self) -> (u64, u64);

    /// What it takes in memory, about.
    fn bytes(&self) -> u64;

    /// Whether a request may write records.
    fn may_write(request: &Self::Request) -> bool;

    /// Whether a bound of memory is why a reply refuses, all of it or a part.
    fn is_at_limit(reply: &Self::Reply) -> bool;

    /// Estimates the bytes of coordinator state that `reply` and the response made from it hold.
    fn reply_bytes(reply: &Self::Reply) -> usize;

    /// Takes a record of its log, in the order of the log. `transaction` is the producer id of the open
    /// transaction that it belongs to, if any.
    ///
    /// # Errors
    /// If the record is of a known kind and cannot be read. The machine is as it was before.
    fn replay(&mut self, record: &Record, transaction: Option<i64>) -> Result<(), RecordError>;

    /// Takes the end of a transaction of its log: its records count, or never were.
    fn replay_end(&mut self, producer_id: i64, commits: bool);

    /// Makes ready a part of what all records have come to; whether there is more.
    fn prepare(&mut self, moment: &Moment, topics: &dyn Topics) -> bool;

    /// Starts to serve.
    fn loaded(&mut self, moment: &Moment, topics: &dyn Topics) -> Outcome<Self::Reply, Self::Work>;

    /// Handles a request.
    fn handle(
        &mut self,
        moment: &Moment,
        topics: &dyn Topics,
        to: ReplyTo,
        request: Self::Request,
    ) -> Outcome<Self::Reply, Self::Work>;

    /// Forgets one whose reply was still to come.
    fn cancel(&mut self, to: ReplyTo);

    /// Does what is due.
    fn tick(&mut self, moment: &Moment, topics: &dyn Topics) -> Outcome<Self::Reply, Self::Work>;

    /// When [`Machine::tick`] is to be called next.
    fn next_deadline(&self) -> Option<Duration>;

    /// Takes notice that topics were deleted.
    fn topics_deleted(
        &mut self,
        moment: &Moment,
        topics: &dyn Topics,
    ) -> Outcome<Self::Reply, Self::Work>;

    /// Some of the records that rebuild the machine: those behind `after`, until they have `bytes` or one is
    /// longer; and where to go on, if there may be more. Records of open transactions are not among them.
    fn snapshot_after(
        &self,
        after: Option<&Self::Cursor>,
        bytes: usize,
    ) -> (Vec<Record>, Option<Self::Cursor>);

    /// Panics if the machine contradicts itself.
    fn check_invariants(&self);
}
