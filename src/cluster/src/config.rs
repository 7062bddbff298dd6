//! The startup configuration of a cluster node.

use std::net::SocketAddr;
use std::time::Duration;

use tailwater_client::Address;

/// One entry of `--voters`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voter {
    /// The node ID.
    pub node_id: i32,
    /// The address of the node's cluster listener.
    pub address: Address,
}

/// The configuration of a cluster node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The voters with which a new cluster is formed. Afterwards they are only the addresses at
    /// which a node first looks for the cluster.
    pub voters: Vec<Voter>,
    /// The address to bind for the cluster listener, which carries all traffic between nodes.
    pub listen: SocketAddr,
    /// The address at which the other nodes reach the cluster listener.
    pub advertise: Address,
    /// `broker.heartbeat.interval.ms`.
    pub heartbeat_interval: Duration,
    /// `broker.session.timeout.ms`: the controller fences a broker after this time without a
    /// heartbeat.
    pub session_timeout: Duration,
    /// `controller.quorum.election.timeout.ms`: the shortest Raft election timeout.
    pub election_timeout: Duration,
    /// Whether to convert a standalone data directory into the only node of a new cluster.
    pub convert: bool,
    /// Whether the data directory was restored from a backup, and so may lack acknowledged records.
    pub restored_from_backup: bool,
}

impl ClusterConfig {
    /// Creates a configuration with the default timing.
    pub fn new(voters: Vec<Voter>, listen: SocketAddr, advertise: Address) -> Self {
        Self {
            voters,
            listen,
            advertise,
            heartbeat_interval: Duration::from_millis(100),
            session_timeout: Duration::from_secs(1),
            election_timeout: Duration::from_millis(150),
            convert: false,
            restored_from_backup: false,
        }
    }

    /// Returns the length of a [lease](tailwater_partition::Lease). The other half of the session
    /// allows for clocks that drift, and lets the followers fetch the last records.
    pub(crate) fn lease(&self) -> Duration {
        self.session_timeout / 2
    }

    /// Returns how long after a majority has confirmed a controller no successor fences a broker.
    /// The voters wait for two election timeouts, and the successor for a quarter of a session.
    pub(crate) fn succession_time_min(&self) -> Duration {
        2 * self.election_timeout + self.session_timeout / 4
    }
}
