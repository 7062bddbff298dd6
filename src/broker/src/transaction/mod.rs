//! Transactions: the way of each request about them, and how they end in the partitions.
//!
//! Whatever a partition has of an open transaction, the coordinator's log says first that the partition belongs
//! to it: the first batch is appended once that is durable, or behind it in the same write-ahead log. So a
//! transaction that has begun anywhere ends there, whatever fails: its coordinator decides, by a request or by
//! the transaction's timeout, and tells the partitions until all know it, over starts, too.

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
    // An id stays for days after its last use: groups are to have room beside them.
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
    unreachable!("the reply belongs to the request: {reply:?}")
}

/// The reply to `Add` or `Verify`.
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

/// The end of a producer's transaction as another broker, or who administers the cluster, has it written.
#[derive(Debug, Clone)]
pub struct WrittenEnd {
    /// The producer's id.
    pub producer_id: i64,
    /// Its epoch.
    pub epoch: i16,
    /// Whether it commits.
    pub commits: bool,
    /// The coordinator's epoch.
    pub coordinator_epoch: i32,
    /// The client's `transaction.version`.
    pub version: i8,
    /// The partitions, by topic name.
    pub partitions: Vec<(Arc<str>, i32)>,
}

/// What the server asks about transactions.
impl Broker {
    /// Sees to it that there are coordinators of transactions: the topic that they keep them in is made if it is
    /// not there.
    pub async fn ensure_transaction_coordinators(&self) -> Result<(), BrokerError> {
        coordinator::ensure(&self.inner, Transactions::TOPIC).await
    }

    /// The shard that coordinates a transactional id; none while there are no coordinators.
    pub fn transaction_coordinator(&self, id: &str) -> Option<ShardId> {
        let found = coordinator_of::<Transactions>(&self.inner, id).ok();
        found.map(|(_, shard)| shard)
    }

    /// InitProducerId with a transactional id: the producer id and epoch. `expected` are those that a producer
    /// recovers with.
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
        // There may be no coordinator yet that could say so.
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

    /// Which of the partitions do not belong to a producer's transaction.
    pub async fn verify_in_transaction(&self, add: AddPartitions) -> Answer<Partitions> {
        let id = add.id.clone();
        Ok(added(self.ask_transaction(&id, Request::Verify(add)).await?)?.missing)
    }

    /// EndTxn: the producer id and epoch to go on with, -1 for clients that keep theirs. It answers when the
    /// decision is durable.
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

    /// Asks what may be held until the last transaction of the id has ended. Dropping the future forgets it.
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

    /// Lists transactional ids; those of this shard only if it answers for itself alone.
    pub async fn list_transactions(&self, filters: Filters) -> Answer<Vec<Listed>> {
        let asked = ask_all::<Transactions>(&self.inner, self.reach, Request::List(filters));
        let listed = asked.await?.into_iter().map(|reply| match reply {
            Reply::Listed(listed) => listed,
            other => foreign(&other),
        });
        Ok(listed.flatten().collect())
    }

    /// Writes the end of a transaction to partitions; an outcome for each, in order, when it is durable.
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
