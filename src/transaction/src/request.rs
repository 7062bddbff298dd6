//! Requests, replies and configuration of the transaction coordinator.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_coordinator::ProducerIdAndEpoch;
use tailwater_record::TxnMarker;

use crate::error::TransactionError;
use crate::metadata::State;

/// Partitions by topic.
pub type Partitions = BTreeMap<Arc<str>, BTreeSet<i32>>;

/// The transaction coordinator's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionConfig {
    /// `transaction.max.timeout.ms`.
    pub timeout_max_ms: i32,
    /// `transactional.id.expiration.ms`.
    pub expiration_ms: i64,
    /// `transaction.remove.expired.transaction.cleanup.interval.ms`.
    pub expiration_check_ms: i32,
    /// The maximum size in bytes of the records written for one request.
    pub batch_bytes_max: u64,
    /// The minimum number of bytes written to the log between two snapshots.
    pub snapshot_bytes_min: u64,
    /// Whether a load gives open transactions their full timeout again. A cluster needs this,
    /// because their start times may come from another broker's clock.
    pub restarts_timeouts: bool,
}

/// A request to the coordinator of a transactional id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// InitProducerId.
    Init(Init),
    /// AddPartitionsToTxn, AddOffsetsToTxn, or a produce or offset commit that adds its partitions
    /// implicitly.
    Add(AddPartitions),
    /// Verifies that partitions are already part of the transaction (KIP-890).
    Verify(AddPartitions),
    /// EndTxn.
    End(EndRequest),
    /// DescribeTransactions for one transactional ID.
    Describe(Arc<str>),
    /// ListTransactions over all transactional IDs of this coordinator partition.
    List(Filters),
}

impl Request {
    /// Returns the transactional ID that the request is about. Only `List` has none.
    pub fn id(&self) -> Option<&Arc<str>> {
        match self {
            Request::Init(init) => Some(&init.id),
            Request::Add(add) | Request::Verify(add) => Some(&add.id),
            Request::End(end) => Some(&end.id),
            Request::Describe(id) => Some(id),
            Request::List(_) => None,
        }
    }
}

/// InitProducerId with a transactional id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Init {
    /// The transactional id.
    pub id: Arc<str>,
    /// The transaction timeout in milliseconds.
    pub timeout_ms: i32,
    /// The current producer ID and epoch of a producer that is recovering from an error (KIP-360).
    pub expected: Option<ProducerIdAndEpoch>,
    /// An unused producer ID, in case a new one is needed.
    pub new_producer_id: i64,
}

/// A request to add partitions to a transaction, or to verify them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddPartitions {
    /// The transactional id.
    pub id: Arc<str>,
    /// The producer ID.
    pub producer_id: i64,
    /// The producer epoch.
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
    /// The producer ID.
    pub producer_id: i64,
    /// The producer epoch.
    pub epoch: i16,
    /// The client's `transaction.version`.
    pub version: i16,
    /// `true` to commit, `false` to abort.
    pub commits: bool,
    /// An unused producer ID, in case the epochs of the current one are exhausted.
    pub new_producer_id: i64,
}

/// The filters of ListTransactions. An empty filter matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filters {
    /// The transaction states to match.
    pub states: Vec<State>,
    /// The producer IDs to match.
    pub producer_ids: Arc<BTreeSet<i64>>,
    /// Matches transactions that started more than this many milliseconds ago.
    pub longer_than_ms: Option<i64>,
}

impl Filters {
    /// Returns whether an ID without an open or ending transaction can match.
    pub fn may_match_finished(&self) -> bool {
        self.states.is_empty() || self.states.iter().any(|state| state.is_finished())
    }
}

/// The reply to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The reply to `Init`: the producer ID and epoch.
    Initialized(Result<ProducerIdAndEpoch, TransactionError>),
    /// The reply to `Add` and `Verify`.
    Added(Result<Added, TransactionError>),
    /// The reply to `End`: the producer ID and epoch to use next, or -1 for clients that keep
    /// theirs.
    Ended(Result<ProducerIdAndEpoch, TransactionError>),
    /// The reply to `Describe`.
    Described(Result<Described, TransactionError>),
    /// The reply to `List`.
    Listed(Vec<Listed>),
}

/// The result of adding partitions to a transaction, or of verifying them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Added {
    /// For `Verify`, the partitions that are not part of the transaction.
    pub missing: Partitions,
    /// The coordinator log offset that must be durable before anything is written to the added
    /// partitions.
    pub recorded: i64,
}

/// One entry of a DescribeTransactions response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Described {
    /// The transaction state.
    pub state: State,
    /// The transaction timeout in milliseconds.
    pub timeout_ms: i32,
    /// The transaction's start time in Unix milliseconds, or -1 if none has started.
    pub started_ms: i64,
    /// The producer ID.
    pub producer_id: i64,
    /// The producer epoch.
    pub epoch: i16,
    /// The partitions in the transaction.
    pub partitions: Partitions,
}

/// One entry of a ListTransactions response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// The transactional id.
    pub id: Arc<str>,
    /// The producer ID.
    pub producer_id: i64,
    /// The transaction state.
    pub state: State,
    /// The principal to which the transactional ID is charged, if any. A finished ID is charged to
    /// nobody.
    pub owner: Option<Arc<str>>,
    /// The estimated memory of the transactional ID.
    pub bytes: u64,
}

/// A request to the broker to write a commit or abort marker to each partition of a transaction,
/// and then to call
/// [`TransactionCoordinatorShard::ended`](crate::TransactionCoordinatorShard::ended).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnMarkerRequest {
    /// The transactional id.
    pub id: Arc<str>,
    /// The marker to write. The broker sets its `decision_end`.
    pub marker: TxnMarker,
    /// The partitions, by topic.
    pub partitions: Partitions,
}
