//! Messages between the brokers of different shards: one per client request and owning shard.

use crate::coordinator::{CoordinatorRequest, CoordinatorResponse};
use crate::fetch::{FetchOutcome, FetchRequest, ReadOutcome, ReadRequest};
use crate::metadata::{ControllerReply, ControllerRequest, Handover, MetadataDelta};
use crate::offsets::{EpochEnd, EpochQuery, Isolation, OffsetFound, OffsetQuery};
use crate::produce::ShardAppend;
use crate::producer_state::ActiveProducer;
use crate::transaction::TxnMarkerBatch;
use crate::{BrokerError, ResponseBudget};
use std::sync::Arc;
use std::time::Duration;
use tailwater_group::GroupCoordinatorShard;
use tailwater_storage::TopicPartition;
use tailwater_transaction::TransactionCoordinatorShard;
use uuid::Uuid;

/// A request from one shard's broker to another's. Public only so that the server can create the mesh.
#[derive(Debug)]
#[allow(
    private_interfaces,
    reason = "only this crate constructs and matches the variants"
)]
pub enum ShardRequest {
    /// Appends batches; the reply is sent when `acks` is satisfied.
    Append(Box<ShardAppend>),
    /// Reads partitions, first registering any requested watches for new records.
    Read(Box<ReadRequest>),
    /// Removes the watches of one fetch, identified by its watch set ID, from these partitions.
    Unwatch(u64, Vec<TopicPartition>),
    /// A fetch whose session is on the receiving shard.
    Fetch(Box<FetchRequest>),
    /// Looks up offsets.
    ListOffsets(Isolation, Vec<(TopicPartition, OffsetQuery)>),
    /// Looks up the end offsets of leader epochs.
    EpochEnds(Vec<(TopicPartition, EpochQuery)>),
    /// Advances log start offsets.
    DeleteRecords(Vec<(TopicPartition, i64)>),
    /// Returns the sizes of partitions in bytes.
    LogSizes(Vec<TopicPartition>),
    /// A message for group coordinators.
    Groups(Box<CoordinatorRequest<GroupCoordinatorShard>>),
    /// A message for transaction coordinators.
    Transactions(Box<CoordinatorRequest<TransactionCoordinatorShard>>),
    /// Writes transaction markers to partitions.
    TxnMarkerRequest(Box<TxnMarkerBatch>),
    /// Describes the active producers of partitions.
    Producers(Vec<TopicPartition>, ResponseBudget),
    /// Prepares the partitions of a shadow topic that is being promoted to accept producers.
    HandOver(Uuid),
    /// A request for the controller; sent to shard 0 only.
    Control(ControllerRequest),
    /// A metadata update; sent by shard 0 only.
    Publish(Arc<MetadataDelta>),
}

impl ShardRequest {
    /// Returns whether this forwards a client request for another shard's records, offsets, sizes or coordinators.
    /// Follow-up messages and metadata messages do not count.
    pub(crate) fn is_client_request(&self) -> bool {
        match self {
            Self::Append(_)
            | Self::Read(_)
            | Self::Fetch(_)
            | Self::ListOffsets(..)
            | Self::EpochEnds(_)
            | Self::DeleteRecords(_)
            | Self::LogSizes(_)
            | Self::Producers(..) => true,
            Self::Groups(ask) => ask.is_client_request(),
            Self::Transactions(ask) => ask.is_client_request(),
            Self::TxnMarkerRequest(_)
            | Self::HandOver(_)
            | Self::Unwatch(..)
            | Self::Control(_)
            | Self::Publish(_) => false,
        }
    }
}

/// The reply to a [`ShardRequest`].
#[derive(Debug)]
#[allow(
    private_interfaces,
    reason = "only this crate constructs and matches the variants"
)]
pub enum ShardReply {
    /// The reply to `Append`: each partition's result, with timings.
    Appended(Box<ShardAppend>),
    /// The reply to `Read`: each partition's result.
    Read(Vec<ReadOutcome>),
    /// The reply to `Fetch`, with the time that it took on the session's shard.
    Fetched(Box<FetchOutcome>, Duration),
    /// The reply to `ListOffsets`.
    Offsets(Vec<Result<OffsetFound, BrokerError>>),
    /// The reply to `EpochEnds`.
    EpochEnds(Vec<Result<EpochEnd, BrokerError>>),
    /// The reply to `DeleteRecords`.
    LowWatermarks(Vec<Result<i64, BrokerError>>),
    /// The reply to `LogSizes`; -1 for a partition that is not on the shard.
    LogSizes(Vec<i64>),
    /// The reply to `Groups`.
    Groups(Box<CoordinatorResponse<GroupCoordinatorShard>>),
    /// The reply to `Transactions`.
    Transactions(Box<CoordinatorResponse<TransactionCoordinatorShard>>),
    /// The reply to `TxnMarkerRequest`: each partition's result.
    TransactionEnded(Vec<Result<(), BrokerError>>),
    /// The reply to `Producers`: each partition's producers.
    Producers(Vec<Result<Vec<ActiveProducer>, BrokerError>>),
    /// The reply to `HandOver`: the index and state of each partition on the shard.
    HandedOver(Result<Vec<(i32, Handover)>, BrokerError>),
    /// The reply to `Control`.
    Controlled(Box<ControllerReply>),
    /// The reply to `Publish` and `Unwatch`.
    Done,
    /// The shard's broker has stopped.
    Gone,
}
