//! A cluster of three broker processes on loopback. The simulator and `tests/system/cluster` have
//! the other failures.
#![allow(clippy::unwrap_used)]

use std::net::TcpListener;
use std::sync::Arc;

use tailwater_client::{Client, Config, NewTopic, Tokio};
use tailwater_kit::{Broker, Options, scratch};
use tempfile::TempDir;
use tokio::task::block_in_place;

use crate::client_on_tokio::fixture::{Fixture, run};

const NODES: usize = 3;

/// The configuration of one node, which stays the same across its restarts.
struct Node {
    options: Options,
    client_address: String,
}

impl Node {
    fn start(&self) -> Broker {
        block_in_place(|| self.options.start_on(&self.client_address))
    }
}

/// Configures the voters of a cluster. A node's ID is its index plus one.
fn configure_nodes(dir: &TempDir) -> Vec<Node> {
    // The nodes must know each other's ports before they start. No other test uses this host
    // address, so the ports stay free after they have been released.
    let reserved: Vec<TcpListener> = (0..2 * NODES)
        .map(|_| TcpListener::bind("127.0.90.1:0").unwrap())
        .collect();
    let address = |index: usize| reserved[index].local_addr().unwrap().to_string();
    let voters: Vec<String> = (0..NODES)
        .map(|index| format!("{}@{}", index + 1, address(NODES + index)))
        .collect();

    let mut nodes = Vec::new();
    for index in 0..NODES {
        let node_id = (index + 1).to_string();
        let options = Options::new(&dir.path().join(&node_id))
            .flag("--node-id", &node_id)
            .flag("--voters", &voters.join(","))
            .flag("--cluster-listen", &address(NODES + index))
            .flag("--advertise", &address(index));
        nodes.push(Node {
            options,
            client_address: address(index),
        });
    }
    nodes
}

/// Creates a topic with one partition on all nodes, and returns the ID of its leader.
async fn create_replicated_topic(client: &mut Client<Tokio>, name: &str) -> usize {
    // A node accepts clients once it has joined, which may be before the others have.
    while client.describe(None).await.unwrap().brokers.len() < NODES {
        tokio::task::yield_now().await;
    }
    let topic = NewTopic {
        name: name.to_owned(),
        partitions: Some(1),
        replicas: Some(NODES as i16),
        ..NewTopic::default()
    };
    client.create_topic(&topic, false).await.unwrap();
    let created = client.topic_to_write(name).await.unwrap();
    usize::try_from(created.partitions[0].leader.unwrap()).unwrap()
}

#[test]
fn acknowledged_records_survive_kills_of_the_leader_and_of_all_nodes() {
    run(async {
        let dir = scratch();
        let nodes = configure_nodes(&dir);
        let mut brokers: Vec<Broker> = nodes.iter().map(Node::start).collect();
        let addresses = nodes
            .iter()
            .map(|node| node.client_address.parse().unwrap());
        let cluster = Fixture::external(Config::new(addresses.collect()));

        let topic: Arc<str> = Arc::from("replicated");
        let leader_id = create_replicated_topic(&mut cluster.client().await, &topic).await;
        cluster.write(&topic, 0..500).await;

        // A follower takes over, and has every acknowledged record.
        brokers.remove(leader_id - 1).kill();
        cluster.write(&topic, 500..1_000).await;
        let after_failover = cluster.read(&topic, 0, 999).await;
        assert!(after_failover.into_iter().eq(0..1_000));

        // The records were also on the disks.
        for broker in brokers {
            broker.kill();
        }
        let _restarted: Vec<Broker> = nodes.iter().map(Node::start).collect();
        let after_restart = cluster.read(&topic, 0, 999).await;
        assert!(after_restart.into_iter().eq(0..1_000));
    });
}
