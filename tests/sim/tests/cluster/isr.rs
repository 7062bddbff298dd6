//! Membership of the ISR and the ELR, and elections from them.

use tailwater_metadata::NO_LEADER;
use tailwater_sim::cluster::{Election, ResponseError, SimCluster, WAIT_MAX};

use crate::scenario::*;

pub(crate) const WRITE_CACHING: &[(&str, &str)] =
    &[("write.caching", "true"), ("flush.ms", "600000")];

fn wait_for_proposal(cluster: &mut SimCluster) {
    cluster.wait_until("an ISR proposal", WAIT_MAX, |cluster| {
        cluster.has_isr_proposal(A)
    });
}

/// Leaves A alone in the ISR, with B in the ELR.
pub(crate) fn isolate_followers(cluster: &mut SimCluster) {
    cluster.isolate(C);
    cluster.wait_for_isr(TOPIC, 0, &[A, B]);
    cluster.isolate(B);
    cluster.wait_for_view(A, "B in the ELR", |of| of.state.elr[..] == [B]);
}

/// Starts a node, and waits until its new registration is committed.
pub(crate) fn register_again(cluster: &mut SimCluster, node: i32) {
    let before = cluster.broker_epoch(node);
    cluster.start(node);
    cluster.wait_until("a new registration", WAIT_MAX, |cluster| {
        cluster.broker_epoch(node) > before
    });
}

pub(crate) fn require_a_is_not_eligible(cluster: &mut SimCluster) {
    let state = cluster.partition_state(TOPIC, 0).unwrap();
    let is_only_b = state.elr[..] == [B] && state.isr.is_empty();
    cluster.require(is_only_b, "only B is in the ELR");
    cluster.require_for(ms(1000), "A is not elected", |cluster| {
        cluster.partition_state(TOPIC, 0).unwrap().leader == NO_LEADER
    });
}

/// KAFKA-7128.
#[test]
pub(crate) fn follower_at_a_new_leaders_stale_high_watermark_stays_out_of_the_isr() {
    let mut cluster = start();
    cluster.restart_c_outside_isr();
    cluster.produce(TOPIC, 0, "second");
    cluster.partition(A, B);
    cluster.move_leader(TOPIC, 0, B);
    cluster.wait_for_view(C, "the new leader", |of| of.state.leader == B);
    cluster.stall_disk(C, None);
    cluster.heal_link(B, C);
    cluster.wait_for_view(C, "a fetch response", |of| of.log_end == 2);
    assert_eq!(cluster.view(B).high_watermark, 1);
    assert_eq!(cluster.view(C).stored_end, 1);
    cluster.require_for(ms(300), "C stays out of the ISR", |cluster| {
        cluster.isr() == [A, B]
    });
    cluster.check_log(&["first", "second"]);
}

/// KIP-497.
#[test]
pub(crate) fn high_watermark_waits_for_a_member_whose_addition_was_committed_unnoticed() {
    let mut cluster = start();
    cluster.restart_c_outside_isr();
    // The stall holds the AlterPartition request in the controller until its response can no longer
    // be delivered.
    cluster.stall_disk(CONTROLLER, None);
    cluster.heal();
    wait_for_proposal(&mut cluster);
    cluster.run_for(ms(50));
    cluster.block(CONTROLLER, A);
    cluster.repair_disk(CONTROLLER);
    cluster.wait_for_isr(TOPIC, 0, &[A, B, C]);
    cluster.partition(A, C);
    let sent = cluster.send(A, -1, "second");
    cluster.wait_for_view(B, "the record", |of| of.stored_end == 2);
    cluster.require_for(ms(200), "A waits for C", |_| !sent.is_done());
    assert!(!cluster.view(A).state.isr.contains(&C));
    cluster.heal();
    assert_eq!(cluster.join(&sent), Ok(1));
    cluster.check_log(&["first", "second"]);
}

/// Safety rule 3.
#[test]
pub(crate) fn high_watermark_waits_for_a_member_until_its_removal_is_committed() {
    let mut cluster = start_with(spec().with("replica.stall.time.max.ms", "100"), &[]);
    cluster.stall_disk(CONTROLLER, None);
    cluster.partition(A, C);
    let sent = cluster.send(A, -1, "second");
    wait_for_proposal(&mut cluster);
    cluster.require_for(ms(300), "A waits for C", |_| !sent.is_done());
    cluster.repair_disk(CONTROLLER);
    assert_eq!(cluster.join(&sent), Ok(1));
    assert_eq!(cluster.isr(), [A, B]);
}

/// Safety rule 2.
#[test]
pub(crate) fn follower_acknowledges_only_durable_records() {
    let mut cluster = start();
    cluster.stall_disk(B, None);
    let sent = cluster.send(A, -1, "second");
    cluster.wait_for_view(B, "the record", |of| of.log_end == 2);
    cluster.require_for(ms(300), "A waits for B's disk", |_| !sent.is_done());
    cluster.repair_disk(B);
    assert_eq!(cluster.join(&sent), Ok(1));
}

/// KIP-841.
#[test]
fn fenced_broker_is_neither_added_to_the_isr_nor_elected() {
    let mut cluster = start();
    cluster.partition(CONTROLLER, C);
    cluster.wait_for_isr(TOPIC, 0, &[A, B]);
    cluster.produce(TOPIC, 0, "second");
    cluster.wait_for_view(C, "the record", |of| of.stored_end == 2);
    cluster.require_for(ms(2000), "C stays out of the ISR", |cluster| {
        cluster.isr() == [A, B]
    });
    cluster.kill(A);
    cluster.kill(B);
    cluster.wait_for_isr(TOPIC, 0, &[]);
    let elected =
        cluster.run(async |client| client.elect(CONTROLLER, PARTITION, Election::Unclean).await);
    assert_eq!(elected, error(ResponseError::EligibleLeadersNotAvailable));
    cluster.check_log(&["first", "second"]);
}

/// KIP-841.
#[test]
fn stopping_broker_is_neither_added_to_the_isr_nor_elected() {
    let mut cluster = start();
    // A controlled shutdown waits until all brokers know of it, or are fenced.
    cluster.block(CONTROLLER, C);
    cluster.begin_stop(A);
    assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[A]), B);
    cluster.wait_for_view(A, "the new leader", |of| of.state.leader == B);
    let elected = cluster.run(async |client| client.elect(B, PARTITION, Election::Preferred).await);
    assert_eq!(elected, error(ResponseError::PreferredLeaderNotAvailable));
    cluster.require_for(ms(500), "A runs outside the ISR", |cluster| {
        cluster.is_running(A) && !cluster.isr().contains(&A)
    });
    assert_eq!(cluster.view(A).stored_end, cluster.view(B).log_end);
    cluster.wait_until("A to exit", WAIT_MAX, |cluster| !cluster.is_running(A));
    cluster.check_log(&["first"]);
}

/// Holds back A's request to add C to the ISR until C has suffered `loss` and registered again.
fn delay_alter_partition_across(loss: fn(&mut SimCluster, i32), configs: &[(&str, &str)]) {
    let mut cluster = SimCluster::new(seed(), spec());
    for node in cluster.node_ids() {
        let config = cluster.config_mut(node).cluster.as_mut().unwrap();
        config.session_timeout = ms(10_000);
    }
    cluster.start_all();
    cluster.wait_until_ready();
    cluster.add_topic(configs);
    cluster.restart_c_outside_isr();
    cluster.block(A, CONTROLLER);
    cluster.heal_link(A, C);
    wait_for_proposal(&mut cluster);
    cluster.partition(A, C);
    loss(&mut cluster, C);
    // A new data directory can register only after the controller has noticed that the old process
    // is gone.
    cluster.run_for(ms(200));
    register_again(&mut cluster, C);
    cluster.wait_until("C to be ready", WAIT_MAX, |cluster| cluster.is_ready(C));
    assert!(cluster.has_isr_proposal(A) && cluster.leader(TOPIC, 0) == Some(A));
    cluster.heal_link(A, CONTROLLER);
    cluster.require_for(ms(1000), "C stays out of the ISR", |cluster| {
        cluster.isr() == [A, B]
    });
    assert!(!cluster.has_isr_proposal(A));
    cluster.check_log(&["first"]);
}

/// KIP-903.
#[test]
pub(crate) fn delayed_alter_partition_does_not_add_a_broker_that_has_lost_its_records() {
    delay_alter_partition_across(SimCluster::wipe, &[]);
    delay_alter_partition_across(SimCluster::power_off, WRITE_CACHING);
}

/// KIP-966.
#[test]
pub(crate) fn last_isr_member_that_loses_its_unsynced_tail_is_not_elected() {
    let mut cluster = start_with(spec(), WRITE_CACHING);
    let values: Vec<String> = (0..20).map(|index| format!("cached {index}")).collect();
    for value in &values {
        let sent = cluster.send(A, -1, value);
        cluster.join(&sent).unwrap();
    }
    isolate_followers(&mut cluster);
    cluster.power_off(A);
    register_again(&mut cluster, A);
    require_a_is_not_eligible(&mut cluster);
    assert!(cluster.view(A).log_end < 21, "the tail is lost");
    let values = values.iter().map(String::as_str);
    cluster.check_log(&["first"].into_iter().chain(values).collect::<Vec<_>>());
}

/// KIP-966, and safety rule 1.
#[test]
pub(crate) fn nothing_is_committed_below_min_isr() {
    let mut cluster = start();
    isolate_followers(&mut cluster);
    let sent = cluster.send(A, -1, "rejected");
    assert_eq!(cluster.join(&sent), error(ResponseError::NotEnoughReplicas));
    cluster.append(A, "uncommitted");
    assert_eq!(cluster.view(A).high_watermark, 1);
    cluster.kill(A);
    cluster.reset_connections(A);
    cluster.heal();
    assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[A]), B);
    cluster.check_log(&["first"]);
}

/// Our design, safety rule 9.
#[test]
pub(crate) fn second_crash_after_damage_does_not_claim_a_clean_shutdown() {
    let mut cluster = start();
    cluster.produce(TOPIC, 0, "damaged");
    cluster.produce(TOPIC, 0, "third");
    isolate_followers(&mut cluster);
    cluster.kill(A);
    cluster.corrupt_text(A, "wal", "damaged");
    // This run finds the damage, but cannot tell the controller.
    cluster.isolate(A);
    cluster.start(A);
    cluster.run_for(ms(2000));
    cluster.power_off(A);
    assert!(cluster.partition_state(TOPIC, 0).unwrap().elr.contains(&A));
    cluster.heal_link(A, CONTROLLER);

    // A reports its corrupt log just after the registration, which removes it from the ELR too.
    let interval = cluster.check_interval;
    cluster.check_interval = interval / 100;
    register_again(&mut cluster, A);
    cluster.check_interval = interval;
    require_a_is_not_eligible(&mut cluster);
    cluster.check_log(&["first", "damaged", "third"]);
}
