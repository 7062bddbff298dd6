//! A promoted mirror of another Tailwater broker that grows into a cluster.

use tailwater_metadata::PRODUCER_IDS_PER_GENERATION;
use tailwater_metadata::config::ResourceKind;
use tailwater_sim::cluster::{CLIENT_PORT, ClusterSpec, ProducerSession, SimCluster, build_batch};

use crate::scenario::*;

const MIRROR: i32 = 1;
/// The machine of the source, and later of the second replica.
const OTHER: i32 = 2;

/// Sends the first batch of a producer whose ID any Tailwater broker can allocate. Returns its
/// offset.
fn send_first_batch(
    cluster: &mut SimCluster,
    node: i32,
    (number, epoch): (i64, i16),
    value: &'static str,
) -> i64 {
    let id = 3 * PRODUCER_IDS_PER_GENERATION + number;
    let session = ProducerSession {
        transactional_id: None,
        uses_v2: false,
        id,
        epoch,
    };
    cluster.retry("produce", async move |client| {
        let batch = build_batch(session.batch(0), [("key", value)]);
        client
            .produce(node, PARTITION, -1, Some(&session), batch)
            .await
    })
}

fn mirror_and_promote(cluster: &mut SimCluster) {
    let source = format!("{}:{CLIENT_PORT}", cluster.machine(OTHER).ip());
    let link = (ResourceKind::LINK, "link");
    cluster.start(MIRROR);
    cluster.retry("create the link", async move |client| {
        client
            .alter_configs(
                MIRROR,
                link,
                &[("bootstrap.servers", &source), ("topics", TOPIC)],
            )
            .await
    });
    cluster.run_for(ms(5000));
    let promote = format!(r#"{{"promote": ["{TOPIC}"]}}"#);
    cluster.retry("promote", async move |client| {
        client
            .alter_configs(MIRROR, link, &[("action", &promote)])
            .await
    });
    cluster.kill(MIRROR);
}

#[test]
fn new_leader_does_not_mistake_local_producers_for_those_of_the_source() {
    let spec = ClusterSpec {
        voters: 1,
        ..ClusterSpec::new(2)
    };
    let mut cluster = SimCluster::new(seed(), spec.with("min.insync.replicas", "1"));
    let configs =
        [MIRROR, OTHER].map(|node| (node, cluster.config_mut(node).cluster.take().unwrap()));
    cluster.start(OTHER);
    cluster.retry("create the topic", async |client| {
        client.create_topic(OTHER, TOPIC, &[&[OTHER]], &[]).await
    });
    send_first_batch(&mut cluster, OTHER, (0, 0), "source");
    send_first_batch(&mut cluster, OTHER, (1, 7), "source");
    mirror_and_promote(&mut cluster);

    cluster.wipe(OTHER);
    for (node, mut config) in configs {
        config.convert = node == MIRROR;
        cluster.config_mut(node).cluster = Some(config);
    }
    cluster.start_all();
    cluster.wait_until_ready();
    cluster.reassign(TOPIC, 0, &[MIRROR, OTHER]);
    cluster.wait_until_in_sync();
    // The second round is a retry, which must still be recognized.
    for leader in [OTHER, MIRROR] {
        cluster.move_leader(TOPIC, 0, leader);
        assert_eq!(send_first_batch(&mut cluster, leader, (0, 0), "local"), 2);
        assert_eq!(send_first_batch(&mut cluster, leader, (1, 0), "local"), 3);
    }
    cluster.check_log(&["source", "source", "local", "local"]);
}

#[test]
fn clusters_with_the_same_history_allocate_different_producer_ids() {
    for spec in [ClusterSpec::standalone, || ClusterSpec::new(1)] {
        let [first, second] = [seed(), seed() + 1].map(|seed| {
            let mut cluster = SimCluster::started(seed, spec());
            cluster.kill(1);
            cluster.start(1);
            cluster
                .retry("get a producer ID", async |client| {
                    client.init_producer(1, None, false).await
                })
                .id
        });
        assert!(first.abs_diff(second) > 1_000_000, "{first} and {second}");
    }
}
