//! Changes of leader in which the old leader takes part. They lose nothing, even with acks=1.

use tailwater_metadata::config::{MAINTENANCE_CONFIG, ResourceKind};
use tailwater_shards::Counter;
use tailwater_sim::cluster::{ClusterSpec, Election, SimCluster};

use crate::eager_producer::EagerProducer;
use crate::scenario::*;
use crate::shards::postpone_move;

/// Starts four nodes, of which three vote and three have a replica. Returns the cluster and the
/// replicas. Their leader is the controller or not, and always has records that the others lack.
fn start_with_lagging_followers(is_controller: bool) -> (SimCluster, [i32; 3]) {
    let mut cluster = SimCluster::new(seed(), ClusterSpec::new(4));
    for node in cluster.node_ids() {
        cluster.config_mut(node).staging_dir = Some("staging".into());
    }
    cluster.start_all();
    cluster.wait_until_ready();

    let next = |node| node % 3 + 1;
    let controller = cluster.controller();
    let leader = if is_controller {
        controller
    } else {
        next(controller)
    };
    let replicas = [leader, next(leader), 4];
    cluster.create_topic(TOPIC, &[&replicas], &[]);

    // Another controller's decisions reach the followers sooner than the leader's records.
    for follower in &replicas[1..] {
        let network = cluster.sim.network();
        let delay = Some(ms(30)..ms(40));
        network.link_delay(cluster.party(leader), cluster.party(*follower), delay);
    }
    (cluster, replicas)
}

/// Checks that `change`, which is given the replicas, replaces the leader without a loss.
fn check_handover(change: fn(&mut SimCluster, [i32; 3])) {
    for is_controller in [false, true] {
        let (mut cluster, replicas) = start_with_lagging_followers(is_controller);
        let producer = EagerProducer::start(&mut cluster, ms(3));
        change(&mut cluster, replicas);
        cluster.wait_for_leader(TOPIC, 0, &replicas[..1]);
        producer.wait_for_progress(&mut cluster);
        producer.finish_without_loss(&mut cluster);

        let truncated = cluster.counter(replicas[0], Counter::AcknowledgedRecordsTruncated);
        assert_eq!(truncated, 0);
    }
}

#[test]
pub(crate) fn shutdown_loses_nothing() {
    check_handover(|cluster, [leader, ..]| cluster.stop(leader));
}

#[test]
pub(crate) fn preferred_election_loses_nothing() {
    check_handover(|cluster, [_, follower, _]| cluster.move_leader(TOPIC, 0, follower));
}

#[test]
pub(crate) fn maintenance_loses_nothing() {
    check_handover(|cluster, [leader, ..]| {
        cluster.retry("begin the maintenance", async move |client| {
            let name = leader.to_string();
            let broker = (ResourceKind::Broker, name.as_str());
            let configs = [(MAINTENANCE_CONFIG, "true")];
            client.alter_configs(leader, broker, &configs).await
        });
    });
}

#[test]
pub(crate) fn reassignment_loses_nothing() {
    check_handover(|cluster, [_, followers @ ..]| cluster.reassign(TOPIC, 0, &followers));
    check_handover(|cluster, [_, second, third]| {
        cluster.reassign(TOPIC, 0, &[second, third, second % 3 + 1]);
    });
}

/// With a staging buffer, the leader goes on acknowledging records that its disk does not have.
#[test]
fn degraded_disk_loses_nothing() {
    check_handover(|cluster, [leader, ..]| cluster.stall_disk(leader, None));
    check_handover(|cluster, [leader, ..]| cluster.fill_disk(leader, 900 << 10));
}

#[test]
fn leadership_goes_round_without_a_loss() {
    let (mut cluster, replicas) = start_with_lagging_followers(false);
    let producer = EagerProducer::start(&mut cluster, ms(5));
    for node in replicas.into_iter().cycle().skip(1).take(6) {
        cluster.move_leader(TOPIC, 0, node);
        producer.wait_for_progress(&mut cluster);
    }
    producer.finish_without_loss(&mut cluster);
}

#[test]
fn leader_keeps_its_role_until_its_successor_has_caught_up() {
    let mut cluster = start();
    let producer = EagerProducer::start(&mut cluster, ms(20));
    cluster.partition(A, B);
    producer.wait_for_progress(&mut cluster);

    cluster.reassign(TOPIC, 0, &[B, A, C]);
    cluster.spawn(async |client| client.elect(C, PARTITION, Election::Preferred).await);
    cluster.require_for(ms(2000), "B is not elected", |cluster| {
        cluster.leader(TOPIC, 0) != Some(B)
    });
    cluster.heal();
    cluster.move_leader(TOPIC, 0, B);
    producer.wait_for_progress(&mut cluster);
    producer.finish_without_loss(&mut cluster);
}

/// The old leader accepts appends again after half a second, and its heartbeats still succeed.
#[test]
fn leader_that_has_resigned_acknowledges_nothing_early_on_any_shard() {
    let mut spec = spec().with("log.shard.width", "0");
    spec.shards = vec![1, 2, 1, 1];
    let mut cluster = SimCluster::new(seed(), spec);
    for node in cluster.node_ids() {
        cluster.cluster_config_mut(node).session_timeout = ms(10_000);
    }
    cluster.start_all();
    cluster.wait_until_ready();
    cluster.add_topic(&[]);

    // A's move to its other shard waits until A has resigned.
    let move_blocker = postpone_move(&mut cluster);

    // A receives no more metadata, and so does not learn that it has been replaced.
    cluster.reassign(TOPIC, 0, &[B, A, C]);
    cluster.run_for(ms(100));
    cluster.block_connections(CONTROLLER, A);
    cluster.cut_off(A);
    cluster.spawn(async |client| client.elect(C, PARTITION, Election::Preferred).await);
    cluster.wait_for_leader(TOPIC, 0, &[A]);
    cluster.run_for(ms(600));

    drop(move_blocker);
    cluster.wait_until("A to move", ms(3000), |cluster| cluster.shard_moves(A) == 1);
    cluster.run_for(ms(100));
    let sent = cluster.send(A, 1, "truncated");
    cluster.wait_for_view(A, "the append", |view| view.log_end == 2);
    cluster.run_for(ms(100));
    cluster.check_log(&["first"]);
    let result = cluster.join(&sent);
    cluster.require(result.is_err(), "the resigned leader acknowledges nothing");
}

#[test]
fn handover_loses_nothing_if_the_controller_restarts_or_the_successor_dies() {
    for (victim, delay_ms) in [CONTROLLER, B]
        .into_iter()
        .flat_map(|victim| [5, 40, 80, 120].map(|delay_ms| (victim, delay_ms)))
    {
        let mut cluster = start();
        for follower in [B, C] {
            let network = cluster.sim.network();
            let delay = Some(ms(30)..ms(40));
            network.link_delay(cluster.party(A), cluster.party(follower), delay);
        }
        let producer = EagerProducer::start(&mut cluster, ms(10));
        cluster.reassign(TOPIC, 0, &[B, A, C]);
        cluster.spawn(async |client| client.elect(C, PARTITION, Election::Preferred).await);
        cluster.run_for(ms(delay_ms));
        cluster.kill(victim);
        cluster.start(victim);
        producer.wait_for_progress(&mut cluster);

        let lost = producer.finish(&mut cluster);
        let has_lost_none_of_a = lost.iter().all(|ack| ack.node != A);
        cluster.require(has_lost_none_of_a, "the records of A are kept");
    }
}
