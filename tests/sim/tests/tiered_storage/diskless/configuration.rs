//! The rules for `storage.mode`, and the placement of diskless partitions.

use tailwater_sim::cluster::ResponseError;

use super::*;
use crate::fixture::{B, C};

#[test]
fn contradictory_settings_and_mode_changes_are_rejected() {
    let (mut tiered, _) = cluster();
    tiered.create_topic("hybrid", &[&[A, B]], &[("storage.mode", "hybrid")]);
    tiered.run(async |client| {
        let invalid = Err(RequestError::Code(ResponseError::InvalidConfig));
        for config in [
            ("storage.mode", "hybrid"),
            ("remote.storage.enable", "false"),
            ("remote.log.copy.disable", "true"),
            ("cleanup.policy", "compact"),
        ] {
            assert_eq!(client.alter_topic(A, TOPIC, &[config]).await, invalid);
        }
        for config in [DISKLESS, ("storage.mode", "local")] {
            assert_eq!(client.alter_topic(A, "hybrid", &[config]).await, invalid);
        }
        let invalid = Err(RequestError::Code(ResponseError::InvalidReplicaAssignment));
        assert_eq!(
            client.create_topic(A, "two", &[&[A, B]], &[DISKLESS]).await,
            invalid
        );
        assert_eq!(client.reassign(A, PARTITION, Some(&[A, B])).await, invalid);
    });
}

#[test]
fn partitions_of_a_failed_broker_spread_over_all_others() {
    let (mut tiered, _) = cluster();
    tiered.create_topic("other", &[&[A], &[A]], &[DISKLESS]);
    // The controller avoids a broker until its heartbeats report that it may write to the bucket.
    tiered.run_for(ms(1_000));
    tiered.wipe(A);
    let mut leaders = [PARTITION, ("other", 0), ("other", 1)]
        .map(|(topic, index)| tiered.wait_for_leader(topic, index, &[A]));
    leaders.sort_unstable();
    assert_eq!(leaders, [1, B, C]);
    tiered.check_log();
    assert!(
        tiered
            .run(async |client| client.reassign(B, PARTITION, Some(&[A])).await)
            .is_err()
    );
}

#[test]
fn creation_and_delete_records_do_not_wait_for_the_task_interval() {
    let mut tiered = Tiered::new(cluster_spec(), false);
    for node in tiered.node_ids() {
        tiered
            .config_mut(node)
            .remote
            .as_mut()
            .unwrap()
            .task_interval_ms = 3_600_000;
    }
    let mut tiered = tiered.started();
    tiered.run_for(ms(2_000));
    tiered.create_topic(TOPIC, &[&[C]], &[DISKLESS]);
    tiered.write();
    tiered.delete_records(1);
    tiered.reassign(TOPIC, 0, &[B]);
    tiered.write();
    tiered.check_log();
}
