//! The scheduling of uploads, and changes of a topic's tiering that some replica misses.

use tailwater_partition::Partition;
use tailwater_shards::Counter;
use tailwater_sim::BucketFault;
use tailwater_sim::cluster::{ClusterSpec, Election};
use tailwater_tiered::ManifestKind;

use crate::fixture::{A, B, BROKER, TIERED, TOPIC, Tiered, ms};

const DISABLED: [(&str, &str); 2] = [
    ("remote.storage.enable", "false"),
    ("remote.log.delete.on.disable", "true"),
];

/// Starts a standalone broker that neither sweeps nor takes periodic backups.
fn quiet_broker(task_interval_ms: u64) -> Tiered {
    let mut tiered = Tiered::new(ClusterSpec::standalone(), false);
    let remote = tiered.config_mut(BROKER).remote.as_mut().unwrap();
    remote.task_interval_ms = task_interval_ms;
    remote.sweep_interval_ms = 1 << 32;
    remote.backup_interval_ms = 1 << 32;
    tiered.started()
}

fn uploads(tiered: &Tiered) -> u64 {
    tiered.counter(BROKER, Counter::RemoteSegmentsUploaded)
}

#[test]
fn idle_partition_makes_no_requests() {
    let mut tiered = quiet_broker(50);
    tiered.create(&[]);
    tiered.write_segments(5);
    tiered.wait_until_offloaded();
    tiered.run_for(ms(500));
    let counters = [
        Counter::RemotePutRequests,
        Counter::RemoteGetRequests,
        Counter::RemoteListRequests,
    ];
    let counts = |tiered: &Tiered| counters.map(|counter| tiered.counter(BROKER, counter));
    let before = counts(&tiered);
    tiered.run_for(ms(3_000));
    let [puts, gets, lists] = counts(&tiered);
    assert_eq!((puts, lists), (before[0], before[2]));
    // The node reads its claim once per interval.
    assert!(gets <= before[1] + 3_000 / 50);
}

#[test]
fn copy_lag_delays_uploads_by_age_or_by_size() {
    let mut tiered = quiet_broker(50);
    tiered.create(&[("local.retention.ms", "-2"), ("remote.copy.lag.ms", "5000")]);
    let stats = |tiered: &Tiered| {
        let stats = tiered.inspect(BROKER, Partition::remote_stats);
        stats.flatten().unwrap()
    };

    // A delayed segment does not count as late.
    tiered.write_segments(2);
    tiered.run_for(ms(3_000));
    let delayed = stats(&tiered);
    assert_eq!((uploads(&tiered), delayed.upload_lag_ms), (0, 0));
    assert!(delayed.upload_lag_bytes > 0);
    tiered.run_for(ms(3_000));
    assert_eq!(stats(&tiered).end_offset, 6);

    // With a size limit, a segment is due once others follow it, and the last one by its age.
    tiered.set_config(&[("remote.copy.lag.bytes", "1")]);
    tiered.write_segments(3);
    tiered.run_for(ms(1_000));
    assert_eq!(stats(&tiered).end_offset, 12);
    tiered.run_for(ms(5_000));
    assert_eq!(stats(&tiered).end_offset, 15);
    tiered.check_log();
}

#[test]
fn backlogs_of_more_partitions_than_permits_are_uploaded_in_turns_within_one_interval() {
    let mut tiered = quiet_broker(10_000);
    tiered.create_topic(TOPIC, &[&[BROKER][..]; 40], &TIERED);
    for _ in 0..3 {
        for partition in 0..40 {
            tiered.produce(TOPIC, partition, "record");
        }
        tiered.run_for(ms(110));
    }
    tiered.bucket.inject(BucketFault::Slow(ms(20)));
    tiered.run_for(ms(15_000));
    tiered.wait_for("most uploads", |tiered| uploads(tiered) >= 90);
    tiered.for_each_broker(BROKER, |broker| {
        assert!(
            broker
                .partition_stats()
                .iter()
                .filter_map(|of| of.remote)
                .all(|of| of.segments > 0)
        );
    });
    tiered.run_for(ms(3_000));
    assert_eq!(uploads(&tiered), 120);
    assert!(
        tiered.elapsed() < ms(30_000),
        "uploads waited for further intervals of virtual time"
    );
}

#[test]
fn topic_changes_from_tiered_to_compacted_and_back() {
    for start in [Tiered::standalone, Tiered::cluster] {
        let mut tiered = start();
        tiered.create(&[("min.compaction.lag.ms", "3600000")]);
        tiered.write_segments(2);
        tiered.wait_until_offloaded();
        tiered.set_config(&[DISABLED[0], DISABLED[1], ("cleanup.policy", "compact")]);
        tiered.written.clear();
        tiered.write_segments(2);
        tiered.wait_for("a snapshot", |tiered| {
            tiered
                .manifest()
                .is_some_and(|of| (of.kind, of.end_offset()) == (ManifestKind::Snapshot, 12))
        });
        tiered.check_log();
        tiered.set_config(&[
            ("remote.storage.enable", "true"),
            ("cleanup.policy", "delete"),
        ]);
        tiered.write_segments(1);
        tiered.check_offloaded();
    }
}

#[test]
fn replica_that_missed_the_deletion_of_remote_records_leads_without_a_gap() {
    let mut tiered = Tiered::cluster();
    tiered.create_on(&[A], &[("min.insync.replicas", "1")]);
    tiered.write_segments(1);
    tiered.wait_until_offloaded();
    tiered.set_config(&[("local.retention.ms", "-2")]);
    tiered.write_segments(1);
    tiered.wait_for("the upload", |tiered| {
        tiered.manifest().unwrap().end_offset() == 6
    });
    tiered.reassign(TOPIC, 0, &[A, B]);
    tiered.wait_for_isr(TOPIC, 0, &[A, B]);
    assert_eq!(
        [A, B].map(|node| tiered.inspect(node, Partition::local_log_start)),
        [Some(3), Some(6)]
    );
    tiered.kill(B);
    tiered.set_config(&DISABLED);
    tiered.wait_for("the deletion", |tiered| {
        tiered.manifest().unwrap().segment_count() == 0
    });
    tiered.bucket.inject(BucketFault::Down);
    tiered.set_config(&TIERED);
    tiered.restart(B);
    tiered.wait_until_in_sync();
    tiered.move_leader(TOPIC, 0, B);
    tiered.bucket.heal();
    tiered.written.clear();
    tiered.write_segments(1);
    tiered.check_offloaded();
    assert_eq!(tiered.list_offset(-2), 6);
}

#[test]
fn second_unclean_election_keeps_the_remote_records_before_the_lost_ones() {
    let mut tiered = Tiered::cluster();
    tiered.create_on(&[A, B], &[("min.insync.replicas", "1")]);
    tiered.allow_data_loss(TOPIC);
    tiered.write_segments(1);
    tiered.wait_until_offloaded();
    tiered.kill(B);
    tiered.write_segments(1);
    tiered.wait_until_offloaded();
    tiered.written.truncate(3);
    for (old, new) in [(A, B), (B, A)] {
        tiered.kill(old);
        // With the bucket, B would recover the lost records.
        tiered.bucket.inject(BucketFault::Down);
        tiered.restart(new);
        tiered.elect(TOPIC, 0, Election::Unclean);
        tiered.wait_for_leader(TOPIC, 0, &[old]);
        tiered.bucket.heal();
        tiered.wait_for_counter(new, Counter::RemoteTruncations);
        tiered.run_for(ms(300));
    }
    assert_eq!(tiered.write(), 6);
    tiered.check_offloaded();
}
