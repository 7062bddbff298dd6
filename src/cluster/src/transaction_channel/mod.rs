//! Sends transaction requests to other brokers: WriteTxnMarkers from a coordinator to partition
//! leaders, and AddPartitionsToTxn from a leader to a coordinator, to add or verify a partition.
//!
//! The broker calls these through its `TransactionChannel` trait, one transaction at a time.
//! `queue` combines the calls for each target broker into batches, and `calls` encodes them.
//!
//! The receiving broker handles one such request at a time on each connection. It responds when the
//! request's slowest transaction has a result, or after
//! [`PEER_WAIT_MAX`](tailwater_broker::transaction::PEER_WAIT_MAX). Each API therefore has its own
//! connections, and retries use other connections than first attempts. That keeps a stuck partition
//! or coordinator from delaying other transactions.

mod calls;
mod queue;

use std::rc::Rc;

use futures_util::future::{FutureExt, LocalBoxFuture};
use tailwater_broker::Broker;
use tailwater_broker::transaction::{
    AddPartitions, Attempt, MarkerTarget, Partitions, TransactionChannel, TransactionError,
};
use tailwater_metadata::error_code::REQUEST_TIMED_OUT;
use tailwater_record::TxnMarker;

use crate::PeerConnector;
use calls::{AddPartitionsCall, MarkerCall};
use queue::CallQueues;

/// Lets the current shard's broker send transaction markers and verifications to other brokers.
pub fn connect_transaction_channel(broker: &Broker, peers: PeerConnector) {
    broker.set_transaction_channel(Rc::new(PeerTransactionChannel {
        markers: CallQueues::new(broker.downgrade(), peers.clone()),
        additions: CallQueues::new(broker.downgrade(), peers),
    }));
}

struct PeerTransactionChannel {
    markers: Rc<CallQueues<MarkerCall>>,
    additions: Rc<CallQueues<AddPartitionsCall>>,
}

impl TransactionChannel for PeerTransactionChannel {
    fn write_marker(
        &self,
        broker_id: i32,
        attempt: Attempt,
        marker: TxnMarker,
        targets: Vec<MarkerTarget>,
    ) -> LocalBoxFuture<'_, Vec<i16>> {
        let count = targets.len();
        let call = self
            .markers
            .call(broker_id, attempt, MarkerCall { marker, targets });
        call.map(move |codes| codes.unwrap_or_else(|| vec![REQUEST_TIMED_OUT; count]))
            .boxed_local()
    }

    fn add_partitions(
        &self,
        broker_id: i32,
        attempt: Attempt,
        add: AddPartitions,
        verify_only: bool,
    ) -> LocalBoxFuture<'_, Result<Partitions, TransactionError>> {
        let call = self
            .additions
            .call(broker_id, attempt, AddPartitionsCall { add, verify_only });
        call.map(|result| result.unwrap_or(Err(TransactionError::CoordinatorNotAvailable)))
            .boxed_local()
    }
}
