//! Total retention, DeleteRecords and the transitions of KIP-950, on a standalone broker and in a
//! cluster.

use tailwater_partition::Partition;
use tailwater_sim::BucketFault;

use crate::fixture::{Tiered, WHOLE_SEGMENTS, ms};

const DISABLE: [(&str, &str); 2] = [
    ("remote.storage.enable", "false"),
    ("remote.log.delete.on.disable", "true"),
];
const ENABLE: [(&str, &str); 1] = [("remote.storage.enable", "true")];

/// Runs a scenario on a standalone broker and on a cluster, each with offsets 0 to 23 in eight
/// remote segments.
fn on_both(scenario: fn(&mut Tiered)) {
    for start in [Tiered::standalone, Tiered::cluster] {
        let mut tiered = start();
        tiered.create(&[WHOLE_SEGMENTS]);
        tiered.write_segments(8);
        tiered.wait_until_offloaded();
        scenario(&mut tiered);
        tiered.write_segments(1);
        tiered.check_offloaded();
    }
}

/// Waits until the manifest and all replicas start at `offset`.
fn wait_for_log_start(tiered: &mut Tiered, offset: i64) {
    tiered.wait_for(&format!("log start offset {offset}"), |tiered| {
        let mut starts = tiered
            .node_ids()
            .filter_map(|node| tiered.inspect(node, Partition::log_start));
        starts.all(|start| start == offset) && tiered.manifest().unwrap().log_start == offset
    });
    tiered.written.retain(|(at, _)| *at >= offset);
}

fn wait_for_no_remote_segments(tiered: &mut Tiered) {
    tiered.wait_for("the deletion of all remote segments", |tiered| {
        !tiered
            .objects()
            .iter()
            .any(|name| name.contains("/segments/"))
    });
}

fn power_cycle(tiered: &mut Tiered) {
    tiered.power_off_all();
    tiered.start_all();
    tiered.wait_until_ready();
}

#[test]
fn retention_by_size_counts_remote_and_local_bytes_once() {
    on_both(|tiered| {
        tiered.set_config(&[("local.retention.ms", "-2")]);
        tiered.write_segments(2);
        tiered.wait_for("uploads", |tiered| {
            tiered.manifest().unwrap().end_offset() == 30
        });
        // Three and a half segments, of which two are both local and remote.
        tiered.set_config(&[("retention.bytes", "11000")]);
        wait_for_log_start(tiered, 18);
        tiered.set_config(&[("retention.bytes", "-1"), ("local.retention.ms", "1")]);
    });
}

#[test]
fn retention_by_time_deletes_only_expired_remote_segments() {
    on_both(|tiered| {
        tiered.set_config(&[("retention.ms", "3600000")]);
        for _ in 0..2 {
            tiered.check_log();
            tiered.jump_clocks(2_000_000);
            tiered.write_segments(1);
            tiered.wait_until_offloaded();
        }
        wait_for_log_start(tiered, 24);
    });
}

#[test]
fn leader_whose_clock_is_far_ahead_deletes_no_remote_segments() {
    let mut tiered = Tiered::cluster();
    tiered.create(&[WHOLE_SEGMENTS]);
    tiered.write_segments(8);
    tiered.wait_until_offloaded();

    let leader = tiered.wait_for_leader(crate::fixture::TOPIC, 0, &[]);
    tiered.set_clock_offset_ms(leader, 8 * 86_400_000);
    tiered.run_for(ms(5_000));
    assert_eq!(tiered.manifest().unwrap().log_start, 0);
    tiered.check_log();
}

#[test]
fn delete_records_during_an_outage_is_durable_and_reaches_the_bucket() {
    on_both(|tiered| {
        tiered.bucket.inject(BucketFault::Down);
        tiered.delete_records(13);
        power_cycle(tiered);
        assert_eq!(tiered.list_offset(-2), 13);
        tiered.bucket.heal();
        wait_for_log_start(tiered, 13);
        assert_eq!(tiered.manifest().unwrap().segment_count(), 4);
    });
}

#[test]
fn delete_records_beyond_the_tiered_end_restarts_the_remote_log() {
    on_both(|tiered| {
        tiered.bucket.inject(BucketFault::Down);
        tiered.write_segments(2);
        tiered.delete_records(28);
        tiered.bucket.heal();
        wait_for_log_start(tiered, 28);
    });
}

#[test]
fn disabling_and_enabling_copies_leaves_no_gap() {
    on_both(|tiered| {
        tiered.set_config(&[
            ("remote.log.copy.disable", "true"),
            ("local.retention.ms", "-2"),
        ]);
        tiered.write_segments(3);
        power_cycle(tiered);
        tiered.run_for(ms(1_000));
        assert_eq!(
            [-2, -4, -5].map(|which| tiered.list_offset(which)),
            [0, 24, 23]
        );
        tiered.check_log();
        tiered.set_config(&[
            ("remote.log.copy.disable", "false"),
            ("local.retention.ms", "1"),
        ]);
    });
}

#[test]
fn disabling_deletes_the_remote_copy_and_keeps_local_records() {
    on_both(|tiered| {
        tiered.set_config(&[("local.retention.ms", "-2")]);
        tiered.write_segments(2);
        tiered.wait_for("uploads", |tiered| {
            tiered.manifest().unwrap().end_offset() == 30
        });
        tiered.set_config(&DISABLE);
        wait_for_no_remote_segments(tiered);
        tiered.written.drain(..24);
        tiered.write_segments(1);
        power_cycle(tiered);
        tiered.check_log();
        tiered.set_config(&[ENABLE[0], ("local.retention.ms", "1")]);
    });
}

#[test]
fn disabling_during_an_outage_deletes_the_remote_copy_after_a_restart() {
    on_both(|tiered| {
        tiered.bucket.inject(BucketFault::Down);
        tiered.set_config(&DISABLE);
        tiered.written.clear();
        tiered.write_segments(2);
        power_cycle(tiered);
        tiered.bucket.heal();
        wait_for_no_remote_segments(tiered);
        tiered.check_log();
        tiered.set_config(&ENABLE);
    });
}
