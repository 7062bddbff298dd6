//! Snapshots of compacted topics.

use tailwater_shards::Counter;
use tailwater_sim::BucketFault;
use tailwater_sim::cluster::{ClusterSpec, Election};
use tailwater_tiered::ManifestKind;

use super::restores::begin_transaction;
use super::*;

/// Returns the numbers of full and incremental snapshots.
fn counts(tiered: &mut Tiered, node: i32) -> [u64; 2] {
    tiered.run_for(ms(100));
    [
        Counter::RemoteFullSnapshots,
        Counter::RemoteIncrementalSnapshots,
    ]
    .map(|of| tiered.counter(node, of))
}

fn with_table(mut tiered: Tiered, replicas: &[i32]) -> Tiered {
    tiered.check_interval = ms(10);
    tiered.create_topic(TABLE, &[replicas], &COMPACTED);
    put(&mut tiered, "deleted", Some("old"));
    wait_for_snapshot(&mut tiered, TABLE);
    tiered
}

/// Rolls the active segment, and waits for the next compaction on `node`.
fn compact(tiered: &mut Tiered, node: i32) {
    let before = tiered.counter(node, Counter::Compactions);
    tiered.run_for(ms(110));
    put(tiered, "filler", Some("x"));
    tiered.wait_for("compaction", |tiered| {
        tiered.counter(node, Counter::Compactions) > before
    });
}

/// Deletes the snapshot's key during a bucket outage, and compacts until the tombstone is gone.
/// Returns what remains.
fn expire_tombstone(tiered: &mut Tiered, node: i32) -> Vec<Record> {
    tiered.bucket.inject(BucketFault::Down);
    put(tiered, "deleted", None);
    compact(tiered, node);
    compact(tiered, node);
    let records = read_table(tiered);
    assert!(records.iter().all(|record| record.key != "deleted"));
    records
}

#[test]
fn snapshot_grows_incrementally_and_only_after_a_change() {
    let mut tiered = with_table(Tiered::standalone(), &[BROKER]);
    tiered.create_topic("empty", &[&[BROKER]], &COMPACTED);
    tiered.kill(BROKER);
    tiered.start(BROKER);
    put(&mut tiered, "b", Some("2"));
    wait_for_snapshot(&mut tiered, TABLE);
    assert_eq!(counts(&mut tiered, BROKER), [0, 2]);
    let puts = tiered.store().requests().puts;
    tiered.run_for(ms(3000));
    assert_eq!(tiered.store().requests().puts, puts);
    let empty = tiered.newest_image().unwrap().topic("empty").unwrap().id;
    assert!(
        tiered
            .bucket
            .manifest(TopicPartition::new(empty, 0))
            .is_none()
    );

    tiered.retry("stop compacting", async |client| {
        client
            .alter_topic(BROKER, TABLE, &[("cleanup.policy", "delete")])
            .await
    });
    tiered.wait_for("the snapshot's deletion", |tiered| {
        !tiered
            .store()
            .names()
            .iter()
            .any(|name| name.contains("/segments/"))
    });
}

#[test]
fn snapshot_is_replaced_at_twice_the_size_of_the_log() {
    let mut tiered = with_table(Tiered::standalone(), &[BROKER]);
    (0..10).for_each(|_| put(&mut tiered, "a", Some("1")));
    compact(&mut tiered, BROKER);
    tiered.wait_for_counter(BROKER, Counter::RemoteFullSnapshots);
    tiered.check_bucket();
    let records = read_table(&mut tiered);
    lose_disks_and_restore(&mut tiered);
    assert_eq!(read_table(&mut tiered), records);
    assert_eq!(
        Vec::from_iter(records.iter().map(|of| of.offset)),
        [0, 10, 11]
    );
}

#[test]
fn deleted_key_stays_deleted_if_its_tombstone_expired_between_snapshots() {
    let mut tiered = with_table(Tiered::standalone(), &[BROKER]);
    let records = expire_tombstone(&mut tiered, BROKER);
    assert!(tiered.counter(BROKER, Counter::RemoteSnapshotErrors) > 0);
    tiered.bucket.heal();
    wait_for_snapshot(&mut tiered, TABLE);
    lose_disks_and_restore(&mut tiered);
    assert_eq!(read_table(&mut tiered), records);
}

#[test]
fn deleted_key_stays_deleted_if_the_new_leader_never_had_its_tombstone() {
    let mut tiered = with_table(Tiered::cluster(), &[A]);
    tiered.stop(C);
    let records = expire_tombstone(&mut tiered, A);
    tiered.reassign(TABLE, 0, &[B]);
    tiered.wait_for_isr(TABLE, 0, &[B]);
    tiered.bucket.heal();
    wait_for_snapshot(&mut tiered, TABLE);
    assert_eq!(counts(&mut tiered, B), [1, 0]);
    lose_disks_and_restore(&mut tiered);
    assert_eq!(read_table(&mut tiered), records);
}

#[test]
fn slow_snapshot_keeps_a_key_that_is_overwritten_meanwhile() {
    let mut tiered = with_table(Tiered::standalone(), &[BROKER]);
    tiered.run_for(ms(50));
    tiered.bucket.inject(BucketFault::Slow(ms(5000)));
    for key in ["a", "b", "c", "d", "e", "last"] {
        put(&mut tiered, key, Some("old"));
        tiered.run_for(ms(110));
    }
    let puts = tiered.store().requests().puts;
    tiered.wait_for("the upload to start", |tiered| {
        tiered.store().requests().puts > puts
    });
    for _ in 0..2 {
        put(&mut tiered, "last", Some("new"));
        tiered.run_for(ms(110));
    }
    // The cleaner is due every 15 s.
    tiered.run_for(ms(15_000));
    assert_eq!(counts(&mut tiered, BROKER), [0, 1]);
    tiered.bucket.heal();
    tiered.wait_for("the snapshot", |tiered| {
        tiered.counter(BROKER, Counter::RemoteIncrementalSnapshots) == 2
    });
    lose_disks_and_restore(&mut tiered);
    let last = read_table(&mut tiered).pop().unwrap();
    assert_eq!(
        (&last.key[..], &last.value[..]),
        (&b"last"[..], &b"old"[..])
    );
}

#[test]
fn snapshot_follows_the_log_start_offset() {
    let mut tiered = Tiered::standalone();
    tiered.create_topic(TOPIC, &[&[BROKER]], &[("cleanup.policy", "compact,delete")]);
    tiered.write_segments(1);
    wait_for_snapshot(&mut tiered, TOPIC);
    for start in [1, 3] {
        tiered.delete_records(start);
        tiered.wait_for("the log start", |tiered| {
            tiered.manifest().unwrap().log_start == start
        });
        lose_disks_and_restore(&mut tiered);
        assert_eq!((tiered.list_offset(-2), tiered.list_offset(-1)), (start, 3));
        tiered.check_log();
    }
}

#[test]
fn snapshot_of_many_small_increments_is_replaced() {
    let mut tiered = Tiered::new(ClusterSpec::standalone(), false);
    let remote = tiered.config_mut(BROKER).remote.as_mut().unwrap();
    remote.backup_interval_ms = 5;
    remote.page_segments = 1000;
    // The continuous check would take quadratic time.
    tiered.bucket.allow_missing_objects();
    let mut tiered = tiered.started();
    tiered.check_interval = ms(20);
    tiered.create_topic(TABLE, &[&[BROKER]], &COMPACTED[..1]);
    for count in 1..=256 {
        put(&mut tiered, "a", Some("1"));
        tiered.wait_for("an increment", |tiered| {
            tiered.counter(BROKER, Counter::RemoteIncrementalSnapshots) == count
        });
    }
    put(&mut tiered, "a", Some("1"));
    tiered.wait_for_counter(BROKER, Counter::RemoteFullSnapshots);
}

#[test]
fn snapshot_of_a_lost_log_is_kept_for_a_sweep_interval() {
    let mut tiered = with_table(Tiered::cluster(), &[A]);
    put(&mut tiered, "b", Some("2"));
    wait_for_snapshot(&mut tiered, TABLE);
    assert_eq!(counts(&mut tiered, A), [0, 2]);
    tiered.allow_data_loss(TABLE);
    tiered.wipe(A);
    tiered.restart(A);
    tiered.elect(TABLE, 0, Election::Unclean);
    put(&mut tiered, "c", Some("3"));
    tiered.wait_for_counter(A, Counter::RemoteSnapshotErrors);
    assert_eq!(counts(&mut tiered, A), [0, 2]);
    wait_for_snapshot(&mut tiered, TABLE);
}

#[test]
fn snapshot_is_written_again_after_the_topic_was_tiered() {
    let mut tiered = Tiered::standalone();
    tiered.create_topic(
        TOPIC,
        &[&[BROKER]],
        &[
            ("cleanup.policy", "compact"),
            ("remote.log.delete.on.disable", "true"),
        ],
    );
    tiered.write();
    wait_for_snapshot(&mut tiered, TOPIC);
    tiered.set_config(&[
        ("cleanup.policy", "delete"),
        ("remote.storage.enable", "true"),
    ]);
    tiered.run_for(ms(2000));
    tiered.set_config(&[
        ("cleanup.policy", "compact"),
        ("remote.storage.enable", "false"),
    ]);
    tiered.wait_for("a snapshot", |tiered| {
        tiered.manifest().unwrap().kind == ManifestKind::Snapshot
    });
    wait_for_snapshot(&mut tiered, TOPIC);
}

#[test]
fn snapshot_lag_rises_until_an_open_transaction_ends() {
    let lag = |tiered: &Tiered| {
        let mut lag = ms(0);
        tiered.for_each_broker(BROKER, |broker| lag = lag.max(broker.snapshot_lag()));
        lag
    };
    let mut tiered = Tiered::standalone();
    populate(&mut tiered, &[BROKER]);
    let session = begin_transaction(&mut tiered, "open");
    tiered.wait_for("the lag to span two rounds", |tiered| {
        lag(tiered) > ms(2500)
    });
    tiered.retry("commit", async move |client| {
        client.end_txn(BROKER, &session, true).await
    });
    tiered.wait_for("the lag to end", |tiered| lag(tiered).is_zero());
}
