//! What the coordinator is asked, and what it answers and has done.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::error::TransactionError;
use crate::metadata::State;

/// Partitions by topic.
pub type Partitions = BTreeMap<Arc<str>, BTreeSet<i32>>;

/// What coordinators live by.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionConfig {
    /// `transaction.max.timeout.ms`.
    pub timeout_max_ms: i32,
    /// `transactional.id.expiration.ms`.
    pub expiration_ms: i64,
    /// `transaction.remove.expired.transaction.cleanup.interval.ms`.
    pub expiration_check_ms: i32,
    /// The most bytes that the records of a request may have.
    pub batch_bytes_max: u64,
    /// A snapshot is made of no fewer bytes of records than this.
    pub snapshot_bytes_min: u64,
}

/// A request to the coordinator of a transactional id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// InitProducerId.
    Init(Init),
    /// AddPartitionsToTxn, AddOffsetsToTxn, and a produce or an offset commit that adds its partitions itself.
    Add(AddPartitions),
    /// The same, of partitions that have to be in the transaction already.
    Verify(AddPartitions),
    /// EndTxn.
    End(EndRequest),
    /// DescribeTransactions, of one id.
    Describe(Arc<str>),
    /// ListTransactions, over all ids of the machine.
    List(Filters),
}

/// InitProducerId with a transactional id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Init {
    /// The transactional id.
    pub id: Arc<str>,
    /// For how long a transaction may be open, in ms.
    pub timeout_ms: i32,
    /// The producer id and epoch that a producer recovers with (KIP-360).
    pub expected: Option<(i64, i16)>,
    /// A producer id that nobody has had.
    pub fresh: i64,
}

/// Partitions for a producer's transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddPartitions {
    /// The transactional id.
    pub id: Arc<str>,
    /// The producer's id.
    pub producer_id: i64,
    /// Its epoch.
    pub epoch: i16,
    /// The client's `transaction.version`.
    pub version: i16,
    /// The partitions, by topic.
    pub partitions: Partitions,
}

/// EndTxn.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndRequest {
    /// The transactional id.
    pub id: Arc<str>,
    /// The producer's id.
    pub producer_id: i64,
    /// Its epoch.
    pub epoch: i16,
    /// The client's `transaction.version`.
    pub version: i16,
    /// Whether it commits.
    pub commits: bool,
    /// A producer id that nobody has had, for when the epochs of this one are used up.
    pub fresh: i64,
}

/// ListTransactions: filters, where empty means all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filters {
    /// In one of these states.
    pub states: Vec<State>,
    /// Of one of these producer ids.
    pub producer_ids: Arc<BTreeSet<i64>>,
    /// Begun longer ago than this, in ms.
    pub longer_than_ms: Option<i64>,
}

/// The reply to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// To `Init`: the producer id and epoch.
    Initialised(Result<(i64, i16), TransactionError>),
    /// To `Add` and `Verify`.
    Added(Result<Added, TransactionError>),
    /// To `End`: the producer id and epoch to go on with; -1 for clients that keep theirs.
    Ended(Result<(i64, i16), TransactionError>),
    /// To `Describe`.
    Described(Result<Described, TransactionError>),
    /// To `List`.
    Listed(Vec<Listed>),
}

/// Partitions that belong to a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Added {
    /// The transaction's number. What it writes carries it, so that a partition knows what comes too late.
    pub token: u64,
    /// Those of `Verify` that do not belong to it.
    pub missing: Partitions,
    /// Behind the record that says so: it has to be durable before anybody writes to them.
    pub recorded: i64,
}

/// A transactional id as DescribeTransactions shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Described {
    /// Where its transaction is.
    pub state: State,
    /// In ms.
    pub timeout_ms: i32,
    /// When the transaction began, Unix ms; -1 if none did.
    pub started_ms: i64,
    /// Its producer's id.
    pub producer_id: i64,
    /// Its producer's epoch.
    pub epoch: i16,
    /// What its transaction touches.
    pub partitions: Partitions,
}

/// A transactional id as ListTransactions shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// The transactional id.
    pub id: Arc<str>,
    /// Its producer's id.
    pub producer_id: i64,
    /// Where its transaction is.
    pub state: State,
}

/// To be done for the coordinator: each partition is to have a marker that says how the transaction ends. Then
/// [`Transactions::ended`](crate::Transactions::ended) is to be told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndTransaction {
    /// The transactional id.
    pub id: Arc<str>,
    /// The transaction's number.
    pub token: u64,
    /// The producer's id.
    pub producer_id: i64,
    /// The epoch that the markers have.
    pub epoch: i16,
    /// The client's `transaction.version`.
    pub version: i16,
    /// Whether it commits.
    pub commits: bool,
    /// The partitions, by topic.
    pub partitions: Partitions,
}
