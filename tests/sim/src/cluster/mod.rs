//! Simulation of a replicated cluster: whole servers, with the real controller, on simulated
//! machines.
//!
//! [`SimCluster`] is the fixture for tests of one scenario:
//!
//! ```
//! use tailwater_sim::cluster::{ClusterSpec, Isolation, SimCluster};
//!
//! let mut cluster = SimCluster::started(7, ClusterSpec::new(3));
//! cluster.create_topic("events", &[&[1, 2, 3]], &[]);
//! cluster.produce("events", 0, "first");
//! cluster.power_off(1);
//! cluster.wait_for_leader("events", 0, &[1]);
//! assert_eq!(cluster.consume("events", 0, Isolation::ReadCommitted)[0].value, "first");
//! cluster.start(1);
//! cluster.check_replicas_agree();
//! ```
//!
//! | To | Use |
//! |---|---|
//! | Inject a fault | [`SimCluster::kill`] and its neighbours, or a node's [`machine`](SimCluster::machine) |
//! | Send one request to one node | [`SimCluster::run`] or [`spawn`](SimCluster::spawn), and [`KafkaClient`] |
//! | Wait, with a limit in virtual time | [`SimCluster::wait_until`] and the other `wait` methods |
//! | Inspect a broker | [`SimCluster::replica`], [`image`](SimCluster::image), [`for_each_broker`](SimCluster::for_each_broker) |
//! | See the nodes' logs | the environment variable [`LOG_VARIABLE`] |
//!
//! [`run_history`] runs random clients and faults on the same fixture.

mod admin;
mod batch;
mod client;
mod faults;
mod fixture;
mod history;
mod leaderships;
mod monitor;
mod node;
mod operator;
mod replicas;
mod requests;
mod shard_moves;
mod share_session;
pub(crate) mod trace;

pub use admin::Election;
pub use batch::{Batch, Record, build_batch};
pub use client::{CoordinatorKey, KafkaClient, Leader, RequestError, text};
pub use fixture::{ClusterSpec, SimCluster, WAIT_MAX};
pub use history::{
    DiskFault, HistoryStats, Theme, run_full_disk_history, run_history, run_themed_history,
};
pub use leaderships::LeaderAck;
pub use node::{CLIENT_PORT, CLUSTER_PORT};
pub use replicas::ReplicaView;
pub use requests::{FetchFrom, Fetched, PartitionName, ProducerSession};
pub use shard_moves::RepeatedMoves;
pub use share_session::ShareSession;
pub use tailwater_client::kafka_protocol::{ResponseError, messages};
pub use tailwater_partition::Isolation;
pub use trace::LOG_VARIABLE;
