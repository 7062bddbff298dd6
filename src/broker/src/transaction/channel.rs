//! The interface for transaction requests to other brokers. The `cluster` crate implements it.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tailwater_record::TxnMarker;

use super::{AddPartitions, Partitions, TransactionError};
use crate::{Broker, producer_ids};

/// The longest time that a broker holds a transaction request of another broker. The requests of
/// many transactions share a connection, so a request that cannot complete yet must fail soon. Its
/// sender retries, and a repeated request has no further effect.
pub const PEER_WAIT_MAX: Duration = Duration::from_millis(100);

/// Whether a request has been tried before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Attempt {
    /// The first attempt, which usually succeeds quickly.
    First,
    /// A later attempt. It may well be slow again, and must not delay first attempts.
    Retry,
}

/// A partition that is to get a transaction marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MarkerTarget {
    /// The topic's name.
    pub topic: Arc<str>,
    /// The partition index.
    pub partition: i32,
    /// The leader epoch that the sender knows, or -1 for none. A leader in a later epoch rejects
    /// the marker, because it cannot tell whether an earlier leader got a retry of it.
    pub leader_epoch: i32,
}

/// One shard's connections to the other brokers. Every call ends within a few seconds, and may have
/// taken effect even if it fails.
pub trait TransactionChannel {
    /// Sends WriteTxnMarkers to broker `broker_id`. Returns one Kafka error code per target, in
    /// order.
    fn write_marker(
        &self,
        broker_id: i32,
        attempt: Attempt,
        marker: TxnMarker,
        targets: Vec<MarkerTarget>,
    ) -> LocalBoxFuture<'_, Vec<i16>>;

    /// Sends AddPartitionsToTxn to broker `broker_id`. With `verify_only`, returns the partitions
    /// that are not in the transaction.
    ///
    /// # Errors
    /// `ConcurrentTransactions` if the coordinator needs more than [`PEER_WAIT_MAX`],
    /// `CoordinatorNotAvailable` if it cannot be reached, or the coordinator's error.
    fn add_partitions(
        &self,
        broker_id: i32,
        attempt: Attempt,
        add: AddPartitions,
        verify_only: bool,
    ) -> LocalBoxFuture<'_, Result<Partitions, TransactionError>>;
}

impl Broker {
    /// Connects this shard to the other brokers, and starts to fetch producer IDs ahead. Must be
    /// called once on each shard of a cluster node.
    pub fn set_transaction_channel(&self, channel: Rc<dyn TransactionChannel>) {
        let is_first = self.inner.transaction_channel.set(channel).is_ok();
        assert!(is_first, "a shard has one transaction channel");
        producer_ids::fetch_ahead(&self.inner);
    }
}
