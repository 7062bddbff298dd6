//! Transaction requests: routing to the coordinator, and writing markers to partitions.
//!
//! Invariant: the coordinator's log records that a partition is in a transaction before the partition has any of its
//! batches. The first batch is appended once that record is durable, or after it in the same WAL. Every started
//! transaction therefore ends, despite any failure: the coordinator decides on EndTxn or on timeout, and retries the
//! markers until all are written, also across restarts.

mod end;
mod join;
mod offsets;

use std::rc::Rc;
use std::sync::Arc;

use tailwater_coordinator::Trouble;
use tailwater_record::EndMarker;
use tailwater_shards::planted::{self, Planted};
use tailwater_shards::{ShardId, YieldBudget};
use tailwater_storage::TopicPartition;
use tailwater_transaction::{
    Added, EndTransaction, Init, Reply, Request, TransactionConfig, Transactions,
};

use crate::broker::{Broker, Inner};
use crate::coordinator::{
    self, Answered, Ask, Coordinators, Hosted, InternalTopic, Runtime, ask, ask_all, ask_one,
    ask_parked, coordinator_of,
};
use crate::messages::{ShardReply, ShardRequest};
use crate::metadata::TRANSACTIONS_TOPIC;
use crate::producer_ids::fresh_producer_id;
use crate::producer_state::TransactionEnd;
use crate::{BrokerError, ResponseBudget};

pub use crate::producer_state::ActiveProducer;
pub(crate) use end::{Ending, end_here, end_in};
pub use join::ProducerTransaction;
pub(crate) use join::{join, not_joined};
pub use tailwater_transaction::{
    AddPartitions, Described, EndRequest, Filters, Listed, Partitions, State, TransactionError,
};

impl Hosted for Transactions {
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
    const WHAT: &'static str = "transactions";
    // Transactional IDs are kept for days after their last use, so leave half of the budget for groups.
    const MEMORY_PART: u64 = 2;

    fn coordinators(broker: &Inner) -> &Coordinators<Self> {
        &broker.transactions
    }

    fn config(broker: &Inner) -> Arc<TransactionConfig> {
        Arc::new(broker.settings().transaction_config())
    }

    fn request(ask: Ask<Self>) -> ShardRequest {
        ShardRequest::Transactions(Box::new(ask))
    }

    fn answered(reply: ShardReply) -> Option<Answered<Self>> {
        match reply {
            ShardReply::Transactions(answered) => Some(*answered),
            _ => None,
        }
    }

    fn work(broker: &Rc<Inner>, runtime: &Rc<Runtime<Self>>, work: EndTransaction, durable: i64) {
        end::carry_out(broker, runtime, work, durable);
    }

    fn recorded(reply: &Reply, end: i64) -> Option<i64> {
        match reply {
            Reply::Added(Ok(added)) => Some(added.recorded),
            Reply::Ended(_) if planted::is(Planted::TransactionEndAnsweredEarly) => None,
            _ => Some(end),
        }
    }
}

/// Markers of a WriteTxnMarkers request that are appended without yielding.
const MARKERS_PER_STEP: usize = 512;

type Answer<T> = Result<T, TransactionError>;

fn foreign(reply: &Reply) -> ! {
    unreachable!("unexpected transaction coordinator reply: {reply:?}")
}

/// Unwraps the reply to `Add` or `Verify`.
fn added(reply: Reply) -> Answer<Added> {
    match reply {
        Reply::Added(result) => result,
        other => foreign(&other),
    }
}

fn described(reply: Result<Reply, Trouble>) -> Answer<Described> {
    match reply? {
        Reply::Described(result) => result,
        other => foreign(&other),
    }
}

async fn fresh(broker: &Rc<Inner>) -> Answer<i64> {
    let fresh = fresh_producer_id(broker).await;
    fresh.map_err(|_| TransactionError::CoordinatorNotAvailable)
}

/// One marker of a WriteTxnMarkers request from another broker or an administrator.
#[derive(Debug, Clone)]
pub struct WrittenEnd {
    /// The producer ID.
    pub producer_id: i64,
    /// The producer epoch.
    pub epoch: i16,
    /// True for a commit marker, false for an abort marker.
    pub commits: bool,
    /// The coordinator's epoch.
    pub coordinator_epoch: i32,
    /// The client's `transaction.version`.
    pub version: i8,
    /// The partitions, by topic name.
    pub partitions: Vec<(Arc<str>, i32)>,
}

/// Transaction requests.
impl Broker {
    /// Creates `__transaction_state` if it does not exist, which starts the transaction coordinators.
    pub async fn ensure_transaction_coordinators(&self) -> Result<(), BrokerError> {
        coordinator::ensure(&self.inner, Transactions::TOPIC).await
    }

    /// Returns the shard that coordinates a transactional ID, or `None` until `__transaction_state` exists.
    pub fn transaction_coordinator(&self, id: &str) -> Option<ShardId> {
        let found = coordinator_of::<Transactions>(&self.inner, id).ok();
        found.map(|(_, shard)| shard)
    }

    /// Handles InitProducerId with a transactional ID and returns the producer ID and epoch. `expected` is the current
    /// ID and epoch of a producer that is recovering from an error.
    pub async fn init_transactional_id(
        &self,
        id: Arc<str>,
        timeout_ms: i32,
        expected: Option<(i64, i16)>,
    ) -> Result<(i64, i16), TransactionError> {
        if planted::is(Planted::ZombieNotFenced)
            && let Ok(known) = self.describe_transaction(id.clone()).await
            && known.state == State::Ongoing
        {
            return Ok((known.producer_id, known.epoch + 1));
        }
        // Check this here, because the coordinator may not exist yet.
        if id.is_empty() {
            return Err(TransactionError::InvalidRequest);
        }
        let init = Init {
            id: id.clone(),
            timeout_ms,
            expected,
            fresh: fresh(&self.inner).await?,
        };
        match self.ask_transaction(&id, Request::Init(init)).await? {
            Reply::Initialised(result) => result,
            other => foreign(&other),
        }
    }

    /// Adds partitions to a producer's transaction.
    pub async fn add_to_transaction(&self, add: AddPartitions) -> Answer<()> {
        let id = add.id.clone();
        added(self.ask_transaction(&id, Request::Add(add)).await?).map(|_| ())
    }

    /// Returns the partitions that are not in the producer's transaction.
    pub async fn verify_in_transaction(&self, add: AddPartitions) -> Answer<Partitions> {
        let id = add.id.clone();
        Ok(added(self.ask_transaction(&id, Request::Verify(add)).await?)?.missing)
    }

    /// Handles EndTxn. Returns, once the decision is durable, the producer ID and epoch to continue with; -1 for
    /// clients that keep theirs.
    pub async fn end_transaction(&self, mut end: EndRequest) -> Answer<(i64, i16)> {
        let id = end.id.clone();
        if end.epoch >= i16::MAX - 1 {
            end.fresh = fresh(&self.inner).await?;
        }
        match self.ask_transaction(&id, Request::End(end)).await? {
            Reply::Ended(result) => result,
            other => foreign(&other),
        }
    }

    /// Sends a request that may wait until the ID's previous transaction has completed. Dropping the future cancels it.
    async fn ask_transaction(&self, id: &str, request: Request) -> Result<Reply, Trouble> {
        ask_parked::<Transactions>(&self.inner, self.reach, id, request, || {}).await
    }

    /// Describes one transactional id.
    pub async fn describe_transaction(&self, id: Arc<str>) -> Answer<Described> {
        let request = Request::Describe(id.clone());
        described(ask_one::<Transactions>(&self.inner, self.reach, &id, request).await)
    }

    /// Describes transactional ids, in order. Results that do not fit in `budget` are replaced by
    /// [`TransactionError::LimitReached`].
    pub async fn describe_transactions(
        &self,
        ids: impl Iterator<Item = Arc<str>>,
        budget: &ResponseBudget,
    ) -> Vec<Answer<Described>> {
        let asks = ids.map(|id| (id.clone(), Request::Describe(id)));
        let answers = ask::<Transactions>(&self.inner, self.reach, asks, budget).await;
        answers.into_iter().map(described).collect()
    }

    /// Lists transactional IDs; only this shard's on a [`Broker::direct`] handle.
    pub async fn list_transactions(&self, filters: Filters) -> Answer<Vec<Listed>> {
        let asked = ask_all::<Transactions>(&self.inner, self.reach, Request::List(filters));
        let listed = asked.await?.into_iter().map(|reply| match reply {
            Reply::Listed(listed) => listed,
            other => foreign(&other),
        });
        Ok(listed.flatten().collect())
    }

    /// Writes a transaction marker to partitions. Returns one result per partition, in order, once the markers are
    /// durable.
    pub async fn write_end(&self, end: WrittenEnd) -> Vec<Result<(), BrokerError>> {
        let image = self.inner.image();
        let tp_of = |(name, partition): &(Arc<str>, i32)| {
            let topic = image.topic(name)?;
            let has = (0..topic.partitions).contains(partition);
            has.then(|| TopicPartition::new(topic.id, *partition))
        };
        let tps: Vec<_> = end.partitions.iter().map(tp_of).collect();
        let ending = |tps: &[TopicPartition]| Ending {
            end: TransactionEnd {
                producer_id: end.producer_id,
                epoch: end.epoch,
                marker: EndMarker {
                    commits: end.commits,
                    coordinator_epoch: end.coordinator_epoch,
                },
                token: 0,
            },
            version: end.version,
            tps: tps.to_vec(),
        };
        let known: Vec<_> = tps.iter().flatten().copied().collect();
        let (mut ended, mut work) = (Vec::new(), YieldBudget::default());
        for some in known.chunks(MARKERS_PER_STEP) {
            ended.extend(end_in(&self.inner, ending(some)).await);
            work.spend(some.len()).await;
        }
        let mut ended = ended.into_iter();
        let outcome = |tp: &Option<TopicPartition>| match tp {
            Some(_) => ended.next().expect("each partition has an outcome"),
            None => Err(BrokerError::UnknownTopicOrPartition),
        };
        tps.iter().map(outcome).collect()
    }
}
