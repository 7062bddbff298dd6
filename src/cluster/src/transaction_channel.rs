//! Transaction requests between brokers.

use tailwater_broker::Broker;

use crate::PeerConnector;

/// Lets the current shard's broker send transaction markers and verifications to other brokers.
pub fn connect_transaction_channel(broker: &Broker, peers: PeerConnector) {
    let _ = (broker, peers);
}
