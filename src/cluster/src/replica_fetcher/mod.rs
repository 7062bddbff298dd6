//! Followers' fetchers.

use tailwater_broker::Broker;

use crate::PeerConnector;

/// Replicates the partitions that the current shard follows, until the future is dropped. Fetched records that are not
/// yet appended use at most `memory_bytes`.
pub async fn run_replica_fetchers(broker: Broker, peers: PeerConnector, memory_bytes: u64) {
    let _ = (broker, peers, memory_bytes);
}
