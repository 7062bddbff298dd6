//! What brokers of different shards ask each other: one message a request and owner.

use crate::coordinator::{Answered, Ask};
use crate::fetch::{FetchOutcome, FetchRequest, ReadOutcome, ReadRequest};
use crate::metadata::{ControllerReply, ControllerRequest, Handover, Publication};
use crate::offsets::{EpochEnd, EpochQuery, Isolation, OffsetFound, OffsetQuery};
use crate::produce::Share;
use crate::producer_state::ActiveProducer;
use crate::transaction::Ending;
use crate::{BrokerError, ResponseBudget};
use std::sync::Arc;
use std::time::Duration;
use tailwater_group::Coordinator as Groups;
use tailwater_storage::TopicPartition;
use tailwater_transaction::Transactions;
use uuid::Uuid;

/// A request of one shard's broker to another's. The server only makes the mesh that carries it.
#[derive(Debug)]
#[allow(private_interfaces, reason = "only this crate makes and reads them")]
pub enum ShardRequest {
    /// Append batches; answered as `acks` says.
    Append(Box<Share>),
    /// Read partitions, and watch them first if asked to.
    Read(Box<ReadRequest>),
    /// Watch these partitions no more; the number is that of the set of watches.
    Unwatch(u64, Vec<TopicPartition>),
    /// A fetch whose session lives on the shard asked.
    Fetch(Box<FetchRequest>),
    /// Look up offsets.
    ListOffsets(Isolation, Vec<(TopicPartition, OffsetQuery)>),
    /// Look up where epochs end.
    EpochEnds(Vec<(TopicPartition, EpochQuery)>),
    /// Move log starts up.
    DeleteRecords(Vec<(TopicPartition, i64)>),
    /// How many bytes partitions hold.
    LogSizes(Vec<TopicPartition>),
    /// Ask coordinators of groups.
    Groups(Box<Ask<Groups>>),
    /// Ask coordinators of transactions.
    Transactions(Box<Ask<Transactions>>),
    /// End a transaction in partitions.
    EndTransaction(Box<Ending>),
    /// The producers of partitions.
    Producers(Vec<TopicPartition>, ResponseBudget),
    /// Make the partitions of a shadow that is being promoted ready for producers.
    HandOver(Uuid),
    /// Of shard 0 only: decide over metadata.
    Control(ControllerRequest),
    /// Of shard 0 only, by it: here is the metadata of now.
    Publish(Arc<Publication>),
}

impl ShardRequest {
    /// Whether it asks, for a client, for what the other shard owns: records, offsets, sizes or
    /// groups. What only follows from such a request, and all about metadata, is not.
    pub(crate) fn is_of_client(&self) -> bool {
        match self {
            Self::Append(_)
            | Self::Read(_)
            | Self::Fetch(_)
            | Self::ListOffsets(..)
            | Self::EpochEnds(_)
            | Self::DeleteRecords(_)
            | Self::LogSizes(_)
            | Self::Producers(..) => true,
            Self::Groups(ask) => ask.is_of_client(),
            Self::Transactions(ask) => ask.is_of_client(),
            Self::EndTransaction(_)
            | Self::HandOver(_)
            | Self::Unwatch(..)
            | Self::Control(_)
            | Self::Publish(_) => false,
        }
    }
}

/// The reply to a [`ShardRequest`].
#[derive(Debug)]
#[allow(private_interfaces, reason = "only this crate makes and reads them")]
pub enum ShardReply {
    /// To `Append`: an outcome for each part, and when.
    Appended(Box<Share>),
    /// To `Read`: an outcome for each part.
    Read(Vec<ReadOutcome>),
    /// To `Fetch`.
    /// And how long it took there.
    Fetched(Box<FetchOutcome>, Duration),
    /// To `ListOffsets`.
    Offsets(Vec<Result<OffsetFound, BrokerError>>),
    /// To `EpochEnds`.
    EpochEnds(Vec<Result<EpochEnd, BrokerError>>),
    /// To `DeleteRecords`.
    LowWatermarks(Vec<Result<i64, BrokerError>>),
    /// To `LogSizes`; -1 for a partition that is not here.
    LogSizes(Vec<i64>),
    /// To `Groups`.
    Groups(Box<Answered<Groups>>),
    /// To `Transactions`.
    Transactions(Box<Answered<Transactions>>),
    /// To `EndTransaction`: an outcome for each partition.
    TransactionEnded(Vec<Result<(), BrokerError>>),
    /// To `Producers`: those of each partition.
    Producers(Vec<Result<Vec<ActiveProducer>, BrokerError>>),
    /// To `HandOver`: of each partition of the shard, with its index.
    HandedOver(Result<Vec<(i32, Handover)>, BrokerError>),
    /// To `Control`.
    Controlled(Box<ControllerReply>),
    /// To `Publish` and `Unwatch`.
    Done,
    /// The shard's broker has stopped.
    Gone,
}
