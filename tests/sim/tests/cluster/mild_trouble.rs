//! Brief stalls, as on a noisy cloud, must not leave a cluster with default settings
//! under-replicated.

use tailwater_shards::sim::{IoKind, Matching};
use tailwater_sim::cluster::{CLUSTER_PORT, ClusterSpec, SimCluster};

use crate::scenario::*;
use crate::steady_producer::{ProducerOptions, SteadyProducer};

const TICK_MS: u64 = 50;
const TICKS: u64 = 800;

/// Starts three voters and a producer. Returns them with a follower, which is the controller or
/// not.
fn start_with_follower(is_controller: bool) -> (SimCluster, SteadyProducer, i32) {
    let mut cluster = SimCluster::started(seed(), ClusterSpec::new(3));
    cluster.check_interval = ms(TICK_MS);
    let next = |node| node % 3 + 1;
    let controller = cluster.controller();
    let follower = if is_controller {
        controller
    } else {
        next(controller)
    };
    cluster.create_topic(
        TOPIC,
        &[&[next(follower), next(next(follower)), follower]],
        &[],
    );
    let options = ProducerOptions {
        timeout: ms(5000),
        ..ProducerOptions::default()
    };
    let producer = SteadyProducer::start(&mut cluster, options);
    cluster.run_for(ms(2000));
    (cluster, producer, follower)
}

/// Calls `disturb` with the elapsed milliseconds at every tick. Returns the percentage of ticks
/// without a full ISR.
fn under_replicated_percent(
    cluster: &mut SimCluster,
    disturb: impl Fn(&mut SimCluster, u64),
) -> u64 {
    let mut under_replicated = 0;
    for tick in 0..TICKS {
        disturb(cluster, tick * TICK_MS);
        cluster.run_for(ms(TICK_MS));
        under_replicated += u64::from(cluster.isr().len() < 3);
    }
    let percent = under_replicated * 100 / TICKS;
    println!("under-replicated for {percent}% of the time");
    percent
}

fn slow_syncs(cluster: &SimCluster, node: i32, count: u64) {
    let faults = cluster.machine(node).faults();
    faults.slow(Matching::kind(IoKind::Sync), count, ms(200));
}

#[test]
fn node_that_pauses_briefly_stays_in_sync() {
    for (is_controller, pause_ms) in [(false, 250), (true, 250), (false, 700)] {
        let (mut cluster, producer, node) = start_with_follower(is_controller);
        let percent = under_replicated_percent(&mut cluster, |cluster, at_ms| match at_ms % 6000 {
            0 => cluster.pause(node),
            phase if phase == pause_ms => cluster.resume(node),
            _ => {}
        });
        cluster.require(percent < 10, &format!("{percent}% is below 10%"));
        producer.finish(&mut cluster);
    }
}

#[test]
fn disk_with_some_slow_syncs_stays_in_sync_until_it_hangs() {
    let (mut cluster, producer, node) = start_with_follower(false);
    // The producer causes about 50 syncs in this interval.
    let percent = under_replicated_percent(&mut cluster, |cluster, at_ms| {
        if at_ms.is_multiple_of(2500) {
            slow_syncs(cluster, node, 1);
        }
    });
    cluster.require(percent < 10, &format!("{percent}% is below 10%"));
    cluster.stall_disk(node, None);
    producer.wait_for_progress(&mut cluster);
    let stall = producer.take_latency_max();
    cluster.require(stall < ms(500), &format!("{stall:?} is below 500 ms"));
    cluster.repair_disk(node);
    producer.finish(&mut cluster);
}

#[test]
fn disk_that_is_always_slow_stays_out_of_the_isr() {
    let (mut cluster, producer, node) = start_with_follower(false);
    slow_syncs(&cluster, node, u64::MAX);
    let percent = under_replicated_percent(&mut cluster, |_, _| {});
    cluster.require(percent > 90, &format!("{percent}% is above 90%"));
    cluster.repair_disk(node);
    producer.finish(&mut cluster);
}

/// Kills or powers off the controller twice, on the network that `slow_down` creates.
fn check_controller_failover(slow_down: fn(&mut SimCluster)) {
    for is_slow_at_startup in [false, true] {
        let mut cluster = SimCluster::new(seed(), ClusterSpec::new(3));
        cluster.check_interval = ms(TICK_MS);
        cluster.use_host_names(CLUSTER_PORT);
        if is_slow_at_startup {
            slow_down(&mut cluster);
        }
        cluster.start_all();
        cluster.wait_until_ready();
        cluster.create_topic(TOPIC, &[&[1, 2, 3]], &[]);
        let options = ProducerOptions {
            timeout: ms(2000),
            ..ProducerOptions::default()
        };
        let producer = SteadyProducer::start(&mut cluster, options);
        slow_down(&mut cluster);
        for fault in [SimCluster::kill, SimCluster::power_off] {
            let controller = cluster.controller();
            fault(&mut cluster, controller);
            producer.wait_for_progress(&mut cluster);
            println!("acks=all stalled for {:?}", producer.take_latency_max());
            cluster.start(controller);
            cluster.wait_until_in_sync();
        }
        cluster.require_for(ms(10_000), "the ISR stays full", |cluster| {
            cluster.isr().len() == 3
        });
        producer.finish(&mut cluster);
    }
}

#[test]
fn controller_fails_over_with_slow_name_lookups() {
    check_controller_failover(|cluster| cluster.sim.network().lookup_delay(ms(1500)));
}

#[test]
fn controller_fails_over_with_long_round_trips() {
    check_controller_failover(|cluster| {
        (1..=3).for_each(|node| cluster.delay_links(node, Some(ms(95)..ms(110))))
    });
    check_controller_failover(|cluster| {
        (1..=3).for_each(|node| cluster.delay_links(node, Some(ms(40)..ms(50))))
    });
    check_controller_failover(|cluster| cluster.delay_links(1, Some(ms(140)..ms(160))));
}
