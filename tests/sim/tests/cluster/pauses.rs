//! Leaders whose process or disk pauses, or that are cut off, under a producer with acks=1.

use std::time::Duration;

use tailwater_shards::Counter;
use tailwater_sim::cluster::{ClusterSpec, SimCluster};

use crate::eager_producer::EagerProducer;
use crate::scenario::*;

/// Starts three voters and a producer. Returns them with the leader, which is the controller or
/// not.
fn start_with_leader(is_controller: bool) -> (SimCluster, EagerProducer, i32) {
    let mut cluster = SimCluster::new(seed(), ClusterSpec::new(3));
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
    cluster.create_topic(TOPIC, &[&[leader, next(leader), next(next(leader))]], &[]);
    let producer = EagerProducer::start(&mut cluster, ms(20));
    (cluster, producer, leader)
}

fn leader_epoch(cluster: &SimCluster) -> i32 {
    cluster.partition_state(TOPIC, 0).unwrap().leader_epoch
}

fn pause_for(cluster: &mut SimCluster, node: i32, length: Duration) {
    cluster.pause(node);
    cluster.run_for(length);
    cluster.resume(node);
}

/// The producer's requests wait in the sockets of the paused leader, beside the controller's old
/// responses.
#[test]
pub(crate) fn woken_leader_acknowledges_nothing() {
    for is_controller in [false, true] {
        let (mut cluster, producer, first_leader) = start_with_leader(is_controller);
        let mut pauses = Vec::new();
        for _ in 0..3 {
            let leader = cluster.wait_for_leader(TOPIC, 0, &[]);
            pauses.push(cluster.sim.now());
            pause_for(&mut cluster, leader, ms(1500));
            if pauses.len() == 1 {
                cluster.wait_for_leader(TOPIC, 0, &[first_leader]);
            }
            producer.wait_for_progress(&mut cluster);
            cluster.wait_until_in_sync();
        }

        for ack in producer.finish(&mut cluster) {
            let was_in_flight = |at: &_| ack.sent_at <= *at && *at < ack.sent_at + ms(50);
            let what = format!("{ack:?} was sent just before a pause");
            cluster.require(pauses.iter().any(was_in_flight), &what);
        }
    }
}

#[test]
fn pause_of_about_a_session_loses_nothing_that_is_sent_during_it() {
    for is_controller in [false, true] {
        for length_ms in [600, 900, 1000, 1050, 1100] {
            let (mut cluster, producer, leader) = start_with_leader(is_controller);
            let paused_at = cluster.sim.now();
            pause_for(&mut cluster, leader, ms(length_ms));
            producer.wait_for_progress(&mut cluster);

            let lost = producer.finish(&mut cluster);
            let are_earlier = lost.iter().all(|ack| ack.sent_at <= paused_at);
            cluster.require(are_earlier, &format!("{lost:?} precede the pause"));
        }
    }
}

#[test]
fn node_that_pauses_repeatedly_is_replaced_only_once() {
    for is_controller in [false, true] {
        let (mut cluster, producer, leader) = start_with_leader(is_controller);
        pause_for(&mut cluster, leader, ms(1500));
        cluster.wait_for_leader(TOPIC, 0, &[leader]);
        cluster.wait_until_in_sync();
        cluster.move_leader(TOPIC, 0, leader);

        let epoch = leader_epoch(&cluster);
        for _ in 0..2 {
            producer.wait_for_progress(&mut cluster);
            pause_for(&mut cluster, leader, ms(1500));
        }
        producer.finish(&mut cluster);
        cluster.require(leader_epoch(&cluster) == epoch, "the leader stays");
    }
}

#[test]
pub(crate) fn leader_that_is_cut_off_stops_acknowledging_before_it_is_replaced() {
    for is_controller in [false, true] {
        let (mut cluster, producer, leader) = start_with_leader(is_controller);
        cluster.isolate(leader);
        cluster.wait_for_leader(TOPIC, 0, &[leader]);
        let replaced_at = cluster.sim.now();
        cluster.run_for(ms(1000));
        // What the partition has held back must not reach the followers.
        cluster.reset_connections(leader);

        let lost = producer.finish(&mut cluster);
        assert!(!lost.is_empty());
        assert!(lost.iter().all(|ack| ack.received_at < replaced_at));
        let truncated = cluster.counter(leader, Counter::AcknowledgedRecordsTruncated);
        assert_eq!(truncated, lost.len() as u64);
    }
}

/// Without a staging buffer, acks=1 waits for the write to the WAL.
#[test]
fn write_that_outlasts_the_lease_is_not_acknowledged() {
    let mut cluster = start();
    cluster.isolate(A);
    cluster.stall_disk(A, None);
    let sent = cluster.send(A, 1, "truncated");
    cluster.wait_for_view(A, "the append", |view| view.log_end == 2);
    cluster.wait_for_leader(TOPIC, 0, &[A]);
    cluster.repair_disk(A);
    cluster.run_for(ms(100));
    cluster.check_log(&["first"]);
    let result = cluster.join(&sent);
    cluster.require(result.is_err(), "the deposed leader acknowledges nothing");
}

#[test]
fn acks_1_waits_for_the_followers_without_a_controller() {
    let mut cluster = start();
    cluster.kill(CONTROLLER);
    cluster.run_for(ms(1000));
    cluster.partition(A, C);
    let sent = cluster.send(A, 1, "second");
    cluster.require_for(ms(300), "A waits for C", |_| !sent.is_done());
    cluster.heal();
    assert_eq!(cluster.join(&sent), Ok(1));
    assert_eq!(cluster.counter(A, Counter::DeferredAcks), 1);
    cluster.check_log(&["first", "second"]);
}

#[test]
fn disk_that_pauses_repeatedly_loses_nothing_and_moves_its_leaders_once() {
    for is_controller in [false, true] {
        let (mut cluster, producer, node) = start_with_leader(is_controller);
        let mut moves = 0;
        for _ in 0..5 {
            cluster.stall_disk(node, Some(ms(800)));
            cluster.run_for(ms(1500));
            moves += u32::from(cluster.wait_for_leader(TOPIC, 0, &[]) != node);
            cluster.wait_until_in_sync();
            cluster.move_leader(TOPIC, 0, node);
            producer.wait_for_progress(&mut cluster);
        }
        producer.finish_without_loss(&mut cluster);
        cluster.require(
            moves <= 1,
            &format!("the leader moves once, not {moves} times"),
        );
    }
}

#[test]
fn pauses_of_all_disks_move_nothing() {
    for (is_controller, length_ms) in [(false, 800), (true, 800), (false, 3000)] {
        let (mut cluster, producer, leader) = start_with_leader(is_controller);
        let epoch = leader_epoch(&cluster);
        for round in 0..3 {
            // The leader's disk is the first to pause in some rounds, and the last to resume.
            for node in cluster.node_ids() {
                let extra_ms = if node == leader { 60 * round } else { 0 };
                cluster.stall_disk(node, Some(ms(length_ms + extra_ms)));
                cluster.run_for(ms(20 * round));
            }
            cluster.run_for(ms(length_ms + 500));
            producer.wait_for_progress(&mut cluster);
        }
        producer.finish_without_loss(&mut cluster);
        cluster.require(leader_epoch(&cluster) == epoch, "the leader stays");
    }
}

/// A process that is short of CPU runs briefly between long pauses, and its disk operations seem to
/// take as long as those.
#[test]
fn leader_that_is_short_of_cpu_stays() {
    for is_controller in [false, true] {
        let (mut cluster, producer, leader) = start_with_leader(is_controller);
        let epoch = leader_epoch(&cluster);
        for pause_ms in [100, 600, 50, 700, 300, 650].into_iter().cycle().take(18) {
            pause_for(&mut cluster, leader, ms(pause_ms));
            cluster.run_for(ms(5 + pause_ms / 20));
        }
        producer.wait_for_progress(&mut cluster);
        producer.finish_without_loss(&mut cluster);
        cluster.require(leader_epoch(&cluster) == epoch, "the leader stays");
    }
}

#[test]
fn pauses_of_the_whole_host_move_nothing() {
    for is_controller in [false, true] {
        let (mut cluster, producer, _) = start_with_leader(is_controller);
        let epoch = leader_epoch(&cluster);
        for (round, pause_ms) in (0..).zip([300, 700, 1500, 400, 2500, 1200]) {
            for node in cluster.node_ids() {
                cluster.pause(node);
            }
            cluster.run_for(ms(pause_ms));
            for turn in 0..3 {
                cluster.resume((round + turn) % 3 + 1);
                cluster.run_for(ms(80));
            }
        }
        producer.wait_for_progress(&mut cluster);
        producer.finish_without_loss(&mut cluster);
        cluster.require(leader_epoch(&cluster) == epoch, "the leader stays");
    }
}

/// A pause lengthens the timeouts, but a process that has exited is not merely late.
#[test]
fn crash_after_a_shared_pause_fails_over_as_fast_as_ever() {
    let (mut cluster, _producer, _) = start_with_leader(true);
    cluster.node_ids().for_each(|node| cluster.pause(node));
    cluster.run_for(ms(4000));
    cluster.node_ids().for_each(|node| cluster.resume(node));
    cluster.run_for(ms(2000));

    let controller = cluster.controller();
    cluster.kill(controller);
    cluster.wait_until("the controller is fenced", ms(1000), |cluster| {
        let state = cluster.partition_state(TOPIC, 0);
        state.is_some_and(|state| !state.isr.contains(&controller))
    });
}
