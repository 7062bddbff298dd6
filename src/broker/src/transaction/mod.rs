//! Transaction requests: routing to the coordinator, and writing markers to partitions.
//!
//! - `add_partitions` confirms that a partition is in a transaction before its batches are
//!   appended, and `offsets` does the same for offset commits.
//! - `markers` completes a decided transaction from the coordinator's shard, and `marker_append`
//!   appends the markers on the leaders.
//! - `channel` reaches the other brokers.
//! - `eviction` keeps finished transactional IDs on disk.
//!
//! Invariant: the coordinator's log records that a partition is in a transaction before the
//! partition has any of the transaction's batches. The first batch is appended once that record is
//! committed, or is certain to be committed first (`commits_after`). Every started transaction
//! therefore ends, despite any failure: the coordinator decides on EndTxn or on timeout, and
//! retries the markers until all are written, also across restarts and changes of leader.
//!
//! A *diskless* partition keeps its records in an object store, from which a cluster can be
//! *restored* after a disaster. A [`Mutant`] is a deliberate bug that only tests enable, to prove
//! that they detect it.
//!
//! Transactional records are fsynced even with `write.caching`. Syncing only at the commit would be
//! faster, but after a power loss the broker could not tell which records were missing.

mod add_partitions;
mod channel;
mod eviction;
mod marker_append;
mod markers;
mod offsets;

use std::rc::Rc;
use std::sync::Arc;

use tailwater_coordinator::{CoordinatorError, Topics};
use tailwater_metadata::TRANSACTIONS_TOPIC;
use tailwater_partition::{Partition, PartitionError, PartitionTable};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_storage::{SnapshotWriter, TopicPartition};
use tailwater_transaction::{
    Added, Init, Reply, Request, TransactionConfig, TransactionCoordinatorShard, TxnMarkerRequest,
};

use crate::broker::{Broker, BrokerShard};
use crate::coordinator::{
    CoordinatorKind, CoordinatorRuntime, Coordinators, InternalTopic, Postponed, call_all,
    call_each, call_one, call_parked, node_of,
};
use crate::{BrokerError, ResponseBudget};

pub use add_partitions::ProducerTransaction;
pub(crate) use add_partitions::{add_or_verify_partitions, not_in_transaction};
pub use channel::{Attempt, MarkerTarget, PEER_WAIT_MAX, TransactionChannel};
pub(crate) use eviction::Evictor;
pub use tailwater_coordinator::ProducerIdAndEpoch;
pub use tailwater_transaction::{
    AddPartitions, Described, EndRequest, Filters, Listed, Partitions, State, TransactionError,
};

impl CoordinatorKind for TransactionCoordinatorShard {
    type Evicted = eviction::EvictedIds;

    const TOPIC: &'static InternalTopic = &InternalTopic {
        name: TRANSACTIONS_TOPIC,
        partitions_key: "transaction.state.log.num.partitions",
        segment_bytes_key: "transaction.state.log.segment.bytes",
        configs: &[
            ("unclean.leader.election.enable", "false"),
            ("compression.type", "uncompressed"),
            ("min.insync.replicas", "1"),
        ],
    };
    const NAME: &'static str = "transactions";
    // Leave half of the budget for groups where there are no owners to share it.
    const MEMORY_DIVISOR: u64 = 2;
    const EVICTS: bool = true;

    fn coordinators(broker: &BrokerShard) -> &Coordinators<Self> {
        &broker.transactions
    }

    fn config(broker: &BrokerShard) -> Arc<TransactionConfig> {
        Arc::new(TransactionConfig {
            restarts_timeouts: broker.is_cluster_node,
            ..broker.settings().transaction_config()
        })
    }

    /// In a cluster, rejects adding a partition that this shard's metadata does not have yet, with
    /// a retriable error.
    ///
    /// Every partition in a transaction was thus known to the coordinator that added it. Any later
    /// coordinator has newer metadata. If that coordinator does not know the partition, the
    /// partition was deleted and needs no marker.
    fn rejection(partition: &Partition, topics: &dyn Topics, request: &Request) -> Option<Reply> {
        let Request::Add(add) = request else {
            return None;
        };
        // Only a partition in a cluster has a state.
        partition.topic().state(partition.tp().partition)?;

        let is_known = add.partitions.iter().all(|(name, indexes)| {
            let count = topics.by_name(name).map_or(0, |topic| topic.partitions);
            indexes.last().is_none_or(|last| *last < count)
        });
        if is_known {
            return None;
        }
        Some(Reply::Added(Err(
            TransactionError::CoordinatorLoadInProgress,
        )))
    }

    fn run_follow_up(
        broker: &Rc<BrokerShard>,
        runtime: &Rc<CoordinatorRuntime<Self>>,
        work: TxnMarkerRequest,
        decision_end: i64,
    ) {
        markers::write_markers(broker, runtime, work, decision_end);
    }

    fn required_commit_offset(reply: &Reply, end: i64) -> i64 {
        match reply {
            // The reply needs only the record that added the partitions.
            Reply::Added(Ok(added)) if added.missing.is_empty() => added.recorded,
            Reply::Ended(_) if mutant::is_injected(Mutant::EndTxnAckedEarly) => 0,
            _ => end,
        }
    }

    fn must_postpone(runtime: &CoordinatorRuntime<Self>, request: &Request) -> bool {
        eviction::must_postpone(runtime, request)
    }

    fn resume(
        broker: &Rc<BrokerShard>,
        runtime: &Rc<CoordinatorRuntime<Self>>,
        postponed: Postponed<Self>,
    ) {
        eviction::resume(broker, runtime, postponed);
    }

    fn evict_if_due(broker: &Rc<BrokerShard>, runtime: &Rc<CoordinatorRuntime<Self>>) {
        eviction::maintain(broker, runtime);
    }

    async fn evict_while_loading(
        broker: &BrokerShard,
        runtime: &CoordinatorRuntime<Self>,
        machine: &mut Self,
    ) -> Result<(), BrokerError> {
        Box::pin(eviction::evict_while_loading(broker, runtime, machine)).await
    }

    async fn snapshot_evicted(
        runtime: &CoordinatorRuntime<Self>,
        writer: &mut SnapshotWriter,
    ) -> Result<bool, PartitionError> {
        eviction::write_to_snapshot(runtime, writer).await
    }
}

type TxnResult<T> = Result<T, TransactionError>;

fn unexpected_response(reply: &Reply) -> ! {
    unreachable!("unexpected transaction coordinator reply: {reply:?}")
}

/// Unwraps the reply to `Add` or `Verify`.
fn added(reply: Reply) -> TxnResult<Added> {
    match reply {
        Reply::Added(result) => result,
        other => unexpected_response(&other),
    }
}

/// Unwraps the reply to `Describe`.
fn described(reply: Result<Reply, CoordinatorError>) -> TxnResult<Described> {
    match reply? {
        Reply::Described(result) => result,
        other => unexpected_response(&other),
    }
}

/// Returns whether a record appended to `tp` now can be committed only after everything in
/// `coordinator`'s log. If so, the append need not wait for the coordinator's records, which saves
/// an fsync. See [`Partition::commits_before`].
fn commits_after(partitions: &PartitionTable, coordinator: &Partition, tp: TopicPartition) -> bool {
    let partition = partitions.find(tp);
    partition.is_ok_and(|partition| coordinator.commits_before(&partition))
}

/// Transaction requests.
impl Broker {
    /// Returns the ID of the broker that leads a transactional ID's `__transaction_state`
    /// partition, or `None` if there is none.
    pub fn transaction_coordinator_node(&self, id: &str) -> Option<i32> {
        node_of::<TransactionCoordinatorShard>(&self.inner, id)
    }

    /// Handles InitProducerId with a transactional ID and returns the producer ID and epoch.
    /// `expected` is the current ID and epoch of a producer that is recovering from an error.
    pub async fn init_transactional_id(
        &self,
        id: Arc<str>,
        timeout_ms: i32,
        expected: Option<ProducerIdAndEpoch>,
    ) -> Result<ProducerIdAndEpoch, TransactionError> {
        if mutant::is_injected(Mutant::ZombieNotFenced)
            && let Ok(known) = self.describe_transaction(id.clone()).await
            && known.state == State::Ongoing
        {
            return Ok(ProducerIdAndEpoch::new(known.producer_id, known.epoch + 1));
        }

        // Check for an empty ID here, because the coordinator may not exist yet.
        if id.is_empty() {
            return Err(TransactionError::InvalidRequest);
        }

        let init = Init {
            id: id.clone(),
            timeout_ms,
            expected,
            new_producer_id: self.new_producer_id().await?,
        };
        match self.call_txn_coordinator(&id, Request::Init(init)).await? {
            Reply::Initialized(result) => result,
            other => unexpected_response(&other),
        }
    }

    /// Adds partitions to a producer's transaction.
    pub async fn add_to_transaction(&self, add: AddPartitions) -> TxnResult<()> {
        let id = add.id.clone();
        let reply = self.call_txn_coordinator(&id, Request::Add(add)).await?;
        added(reply)?;
        Ok(())
    }

    /// Returns the partitions that are not in the producer's transaction.
    pub async fn verify_in_transaction(&self, add: AddPartitions) -> TxnResult<Partitions> {
        let id = add.id.clone();
        let reply = self.call_txn_coordinator(&id, Request::Verify(add)).await?;
        Ok(added(reply)?.missing)
    }

    /// Handles EndTxn. Once the decision is committed, returns the producer ID and epoch to
    /// continue with. Both are -1 for clients below `transaction.version` 2, which keep their
    /// current ID and epoch.
    ///
    /// A commit with diskless partitions also waits for its markers, without which a restore would
    /// abort the transaction.
    pub async fn end_transaction(&self, mut end: EndRequest) -> TxnResult<ProducerIdAndEpoch> {
        let id = end.id.clone();

        // A producer whose epochs are used up needs a new producer ID.
        if end.epoch >= i16::MAX - 1 {
            end.new_producer_id = self.new_producer_id().await?;
        }

        // Check for diskless partitions now, while the transaction still lists its partitions.
        let awaits_markers = end.commits
            && self.inner.has_diskless_topics()
            && Box::pin(self.may_have_diskless_partitions(&id)).await;

        let request = Request::End(end.clone());
        let producer = match self.call_txn_coordinator(&id, request).await? {
            Reply::Ended(result) => result?,
            other => unexpected_response(&other),
        };
        if awaits_markers {
            Box::pin(self.wait_until_complete(end)).await?;
        }
        Ok(producer)
    }

    /// Returns whether a transaction has a diskless partition. Also returns true if the transaction
    /// cannot be described.
    async fn may_have_diskless_partitions(&self, id: &Arc<str>) -> bool {
        let Ok(transaction) = self.describe_transaction(Arc::clone(id)).await else {
            return true;
        };
        let image = self.inner.image();
        let mut topics = transaction.partitions.keys();
        topics.any(|name| {
            image
                .topic(name)
                .is_some_and(|topic| topic.config.is_diskless)
        })
    }

    /// Waits until a decided transaction has all its markers.
    ///
    /// The coordinator holds back a verification request while it is writing the producer's
    /// markers. Verifying an empty set of partitions therefore serves as the wait. After an error
    /// the client retries EndTxn, which is held back in the same way.
    async fn wait_until_complete(&self, end: EndRequest) -> TxnResult<()> {
        use TransactionError::{CoordinatorNotAvailable, InvalidProducerIdMapping, ProducerFenced};
        let nothing = AddPartitions {
            id: end.id,
            producer_id: end.producer_id,
            epoch: end.epoch,
            version: end.version,
            partitions: Partitions::new(),
        };
        match self.verify_in_transaction(nothing).await {
            // The commit may have changed the producer's epoch and ID.
            Ok(_) | Err(ProducerFenced | InvalidProducerIdMapping) => Ok(()),
            Err(_) => Err(CoordinatorNotAvailable),
        }
    }

    /// Allocates a producer ID, and maps a failure to a transaction error.
    async fn new_producer_id(&self) -> TxnResult<i64> {
        let allocated = self.allocate_producer_id().await;
        allocated.map_err(|error| match error {
            BrokerError::Transaction(error) => error,
            _ => TransactionError::CoordinatorNotAvailable,
        })
    }

    /// Sends a request that may wait until the ID's previous transaction has completed. Dropping
    /// the future cancels it.
    async fn call_txn_coordinator(
        &self,
        id: &str,
        request: Request,
    ) -> Result<Reply, CoordinatorError> {
        call_parked::<TransactionCoordinatorShard>(
            &self.inner,
            self.routing,
            id,
            request,
            self.requester(),
            || {},
        )
        .await
    }

    /// Describes one transactional id.
    pub async fn describe_transaction(&self, id: Arc<str>) -> TxnResult<Described> {
        let request = Request::Describe(id.clone());
        described(
            call_one::<TransactionCoordinatorShard>(&self.inner, self.routing, &id, request, None)
                .await,
        )
    }

    /// Describes transactional ids, in order. Results that do not fit in `budget` are replaced by
    /// [`TransactionError::LimitReached`].
    pub async fn describe_transactions(
        &self,
        ids: impl Iterator<Item = Arc<str>>,
        budget: &ResponseBudget,
    ) -> Vec<TxnResult<Described>> {
        let requests = ids.map(|id| (id.clone(), Request::Describe(id)));
        let responses =
            call_each::<TransactionCoordinatorShard>(&self.inner, self.routing, requests, budget)
                .await;
        responses.into_iter().map(described).collect()
    }

    /// Lists transactional IDs; only this shard's on a [`Broker::direct`] handle. The list has all
    /// matching IDs with an open or ending transaction, and as many others as fit in memory.
    pub async fn list_transactions(&self, filters: Filters) -> TxnResult<Vec<Listed>> {
        let requested = call_all::<TransactionCoordinatorShard>(
            &self.inner,
            self.routing,
            Request::List(filters),
        );
        let listed = requested.await?.into_iter().map(|reply| match reply {
            Reply::Listed(listed) => listed,
            other => unexpected_response(&other),
        });
        Ok(listed.flatten().collect())
    }
}
