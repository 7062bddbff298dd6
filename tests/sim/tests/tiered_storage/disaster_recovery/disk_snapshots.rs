//! A cluster that starts from snapshots of its disks, and finds the bucket ahead of them.

use tailwater_metadata::config::{BUCKET_CONFLICT_CONFIG, ResourceKind};
use tailwater_server::recover_quorum;
use tailwater_shards::Counter;
use tailwater_shards::sim::DiskBackup;
use tailwater_sim::BucketFault;
use tailwater_sim::cluster::{ClusterSpec, RequestError, ResponseError};

use super::*;
use crate::log_capture::assert_logged;
use crate::moves::with_two_shards;

/// Stopped nodes with disks from offset 6, and a bucket at offset 12. Also returns the disks at
/// offset 12.
fn roll_back(replicas: &[i32]) -> (Tiered, Vec<DiskBackup>) {
    let mut tiered = Tiered::cluster();
    populate(&mut tiered, replicas);
    let old = tiered.snapshot_all();
    let mut tiered = tiered.started();
    tiered.write_segments(2);
    put(&mut tiered, "c", Some("3"));
    commit_offset(&mut tiered, PARTITION, 9);
    tiered.wait_until_offloaded();
    wait_for_snapshot(&mut tiered, TABLE);
    wait_for_snapshot(&mut tiered, OFFSETS);
    let live = tiered.snapshot_all();
    tiered.run_for(ms(1000));
    tiered.restore_all(&old);
    (tiered, live)
}

fn resolve(tiered: &mut Tiered, resolution: &'static str) {
    tiered.retry(resolution, async move |client| {
        client
            .alter_configs(
                1,
                (ResourceKind::Broker, ""),
                &[(BUCKET_CONFLICT_CONFIG, resolution)],
            )
            .await
    });
}

fn check_rejects_writes(tiered: &mut Tiered) {
    tiered.wait_until_in_sync();
    tiered.run_for(ms(3000));
    let leader = tiered.wait_for_leader(TOPIC, 0, &[]);
    assert_eq!(
        tiered.send(leader, -1, "rejected"),
        Err(RequestError::Code(ResponseError::PolicyViolation))
    );
}

#[test]
fn copy_changes_nothing_in_the_bucket_and_rejects_writes_until_it_is_detached() {
    for replicas in [&[A, B, C][..], &[A]] {
        let (mut tiered, live) = roll_back(replicas);
        let version = tiered.store().version();
        let written = tiered.written.clone();
        tiered.written.truncate(6);
        tiered.start_all();
        for node in replicas {
            check_rejects_writes(&mut tiered);
            tiered.restart(*node);
        }
        assert_logged("another copy of this cluster has written to the bucket");
        check_populated(&mut tiered);
        resolve(&mut tiered, "detach");
        tiered.write_segments(3);
        tiered.restart(A);
        tiered.check_log();
        tiered.retry("delete the topic", async |client| {
            client.delete_topic(1, TOPIC).await
        });
        tiered.run_for(ms(3000));
        assert_eq!(tiered.store().version(), version);

        tiered.restore_all(&live);
        tiered.written = written;
        tiered.start_all();
        tiered.write_segments(1);
        tiered.wait_until_offloaded();
        tiered.check_log();
    }
}

#[test]
fn copy_adopts_the_records_of_the_bucket() {
    for is_interrupted in [false, true] {
        let mut tiered = roll_back(&[A, B, C]).0.started();
        check_rejects_writes(&mut tiered);
        // The leader empties its log before it downloads the snapshot.
        tiered.allow_data_loss(TABLE);
        resolve(&mut tiered, "adopt");
        if is_interrupted {
            tiered.power_off_all();
            tiered.start_all();
        }
        assert_eq!(tiered.write(), 12);
        for node in [A, B, C] {
            tiered.wait_until_in_sync();
            tiered.move_leader(TOPIC, 0, node);
            tiered.move_leader(TABLE, 0, node);
            tiered.write_segments(1);
            tiered.wait_until_offloaded();
            tiered.check_log();
            assert_eq!(read_table(&mut tiered).len(), 3);
        }
        assert_eq!(committed_offset(&mut tiered, PARTITION), 2);
        tiered.check_bucket();
        lose_disks_and_restore(&mut tiered);
        tiered.check_log();
    }
}

#[test]
fn copy_that_wrote_during_an_outage_overwrites_the_bucket_only_on_request() {
    let (mut tiered, _) = roll_back(&[A, B, C]);
    tiered.written.truncate(6);
    tiered.bucket.inject(BucketFault::Down);
    tiered.start_all();
    tiered.write_segments(1);
    tiered.bucket.heal();
    check_rejects_writes(&mut tiered);
    assert_eq!(tiered.manifest().unwrap().end_offset(), 12);
    resolve(&mut tiered, "overwrite");
    tiered.write_segments(2);
    tiered.wait_until_offloaded();
    check_populated(&mut tiered);
}

#[test]
fn standalone_copy_leaves_a_newer_snapshot_alone() {
    let mut tiered = Tiered::standalone();
    populate(&mut tiered, &[BROKER]);
    let old = tiered.snapshot_all();
    tiered.start_all();
    put(&mut tiered, "c", Some("3"));
    wait_for_snapshot(&mut tiered, TABLE);
    tiered.restore_all(&old);
    tiered.start_all();
    tiered.wait_for_counter(BROKER, Counter::RemoteManifestMismatches);
    tiered.run_for(ms(3000));
    lose_disks_and_restore(&mut tiered);
    assert_eq!(read_table(&mut tiered).len(), 3);
}

#[test]
fn standalone_copy_rejects_writes_until_it_is_detached() {
    for starts_in_outage in [false, true] {
        let mut tiered = Tiered::standalone();
        populate(&mut tiered, &[BROKER]);
        let old = tiered.snapshot_all();
        let mut tiered = tiered.started();
        tiered.write_segments(2);
        tiered.wait_until_offloaded();
        tiered.restore_all(&old);
        tiered.written.truncate(6);
        tiered.run_for(ms(1000));
        let version = tiered.store().version();
        if starts_in_outage {
            tiered.bucket.inject(BucketFault::Down);
            tiered.restart(BROKER);
            tiered.write();
            tiered.bucket.heal();
            tiered.wait_for_counter(BROKER, Counter::RemoteManifestMismatches);
        } else {
            tiered.restart(BROKER);
        }
        for _ in 0..2 {
            assert_eq!(
                tiered.send(BROKER, -1, "rejected"),
                Err(RequestError::Code(ResponseError::PolicyViolation))
            );
            // This partition is not behind.
            put(&mut tiered, "c", Some("3"));
            tiered.run_for(ms(3000));
            tiered.restart(BROKER);
        }
        resolve(&mut tiered, "detach");
        tiered.write_segments(1);
        tiered.restart(BROKER);
        tiered.write_segments(2);
        tiered.run_for(ms(3000));
        tiered.check_log();
        assert_eq!(tiered.store().version(), version);
    }
}

/// Lets a standalone broker and a copy of its disk `write` in the same leader epoch, the copy twice
/// and during an outage. Returns the copy as the only node of a cluster, after checking that it has
/// left the bucket alone.
fn fork(table_configs: &[(&str, &str)], write: fn(&mut Tiered)) -> Tiered {
    let mut tiered = Tiered::new(with_two_shards(ClusterSpec::new(1)), false);
    let mut cluster = tiered.config_mut(BROKER).cluster.take().unwrap();
    let mut tiered = tiered.started();
    tiered.create(&[]);
    tiered.create_topic(TABLE, &[&[BROKER]], table_configs);
    tiered.run_for(ms(1000));
    let old = tiered.snapshot_all();
    tiered.restart(BROKER);
    write(&mut tiered);
    tiered.wait_until_offloaded();
    wait_for_snapshot(&mut tiered, TABLE);

    tiered.restore_all(&old);
    tiered.written.clear();
    tiered.run_for(ms(1000));
    let version = tiered.store().version();
    tiered.bucket.inject(BucketFault::Down);
    tiered.restart(BROKER);
    write(&mut tiered);
    write(&mut tiered);
    tiered.kill(BROKER);
    tiered.bucket.heal();
    tiered.restart(BROKER);
    tiered.wait_for_counter(BROKER, Counter::RemoteManifestMismatches);
    cluster.convert = true;
    tiered.config_mut(BROKER).cluster = Some(cluster);
    tiered.restart(BROKER);
    tiered.run_for(ms(3000));
    assert_eq!(tiered.store().version(), version);
    tiered
}

#[test]
fn copy_that_wrote_past_the_bucket_in_the_same_epoch_keeps_its_own_records() {
    let mut tiered = fork(&COMPACTED[..1], |tiered| tiered.write_segments(1));
    check_rejects_writes(&mut tiered);
    resolve(&mut tiered, "overwrite");
    tiered.write_segments(1);
    tiered.wait_until_offloaded();
    tiered.check_log();
}

#[test]
fn copy_that_wrote_past_a_snapshot_in_the_same_epoch_does_not_extend_it() {
    let mut tiered = fork(&COMPACTED[..1], |tiered| {
        let value = tiered.elapsed().as_micros().to_string();
        tiered.produce(TABLE, 0, &value);
    });
    let values = |tiered: &mut Tiered| {
        Vec::from_iter(read_table(tiered).into_iter().map(|record| record.value))
    };
    let written = values(&mut tiered);
    resolve(&mut tiered, "overwrite");
    wait_for_snapshot(&mut tiered, TABLE);
    assert_logged("replacing a snapshot");
    lose_disks_and_restore(&mut tiered);
    assert_eq!(values(&mut tiered), written);
}

/// Returns a running standalone broker, and a stopped node with a copy of its disk that is not
/// behind the bucket.
fn prepare_current_copy() -> (Tiered, i32) {
    let mut tiered = Tiered::standalone();
    populate(&mut tiered, &[BROKER]);
    let disks = tiered.snapshot_all();
    tiered.restart(BROKER);
    tiered.run_for(ms(1000));
    let copy = tiered.add_node(1);
    tiered.config_mut(copy).node_id = BROKER;
    tiered.machine(copy).restore_disk(&disks[0]);
    (tiered, copy)
}

#[test]
fn copy_deletes_nothing_if_the_original_restarts_just_after_it() {
    let (mut tiered, copy) = prepare_current_copy();
    tiered.kill(BROKER);
    tiered.restart(copy);
    tiered.retry("delete the topic", async move |client| {
        client.delete_topic(copy, TOPIC).await
    });
    tiered.run_for(ms(50));
    tiered.restart(BROKER);
    tiered.run_for(ms(3000));
    tiered.kill(copy);
    tiered.check_log();
}

#[test]
fn current_copy_leaves_the_bucket_to_the_running_original() {
    let (mut tiered, copy) = prepare_current_copy();
    tiered.restart(copy);
    tiered.retry("delete the topic", async move |client| {
        client.delete_topic(copy, TOPIC).await
    });
    tiered.run_for(ms(3000));
    assert_logged("another copy of this cluster is running");
    // The copy remembers the conflict.
    tiered.kill(BROKER);
    tiered.restart(copy);
    tiered.run_for(ms(3000));
    tiered.kill(copy);
    tiered.restart(BROKER);
    tiered.write_segments(1);
    tiered.wait_until_offloaded();
    tiered.check_log();
}

#[test]
fn shutdown_during_the_wait_for_the_claim_records_no_conflict() {
    let mut tiered = Tiered::standalone();
    populate(&mut tiered, &[BROKER]);
    for delay_ms in 0..60 {
        tiered.restart(BROKER);
        tiered.run_for(ms(2 * delay_ms));
        // The next poll of the claim then falls within the shutdown.
        tiered.stall_disk(BROKER, Some(ms(delay_ms % 4 * 20)));
        tiered.stop(BROKER);
    }
    tiered.restart(BROKER);
    tiered.run_for(ms(3000));
    tiered.check_no_alarm();
}

#[test]
fn copy_with_a_shorter_interval_and_many_restarts_is_rejected_too() {
    let (mut tiered, copy) = prepare_current_copy();
    tiered
        .config_mut(copy)
        .remote
        .as_mut()
        .unwrap()
        .task_interval_ms = 1;
    tiered.bucket.inject(BucketFault::Down);
    (0..12).for_each(|_| tiered.restart(copy));
    tiered.retry("delete the topic", async move |client| {
        client.delete_topic(copy, TOPIC).await
    });
    tiered.kill(copy);
    tiered.bucket.heal();
    tiered.run_for(ms(3000));
    tiered.restart(copy);
    tiered.run_for(ms(3000));
    tiered.kill(copy);
    tiered.check_log();
}

#[test]
fn compaction_does_not_hide_a_fork() {
    fork(&COMPACTED, |tiered| {
        for _ in 0..3 {
            put(tiered, "key", Some("value"));
            tiered.run_for(ms(16_000));
        }
    });
}

#[test]
fn compaction_on_another_shard_does_not_hide_a_fork() {
    fork(&COMPACTED, |tiered| {
        tiered.move_to_other_shard(BROKER, TABLE);
        for _ in 0..3 {
            put(tiered, "key", Some("value"));
            tiered.run_for(ms(16_000));
        }
    });
}

#[test]
fn standalone_copy_remembers_the_conflict_of_a_deleted_topic() {
    let mut tiered = Tiered::standalone();
    populate(&mut tiered, &[BROKER]);
    let old = tiered.snapshot_all();
    tiered.restart(BROKER);
    tiered.write_segments(2);
    tiered.wait_until_offloaded();
    tiered.restore_all(&old);
    tiered.run_for(ms(1000));
    let version = tiered.store().version();
    tiered.restart(BROKER);
    tiered.retry("delete the topic", async |client| {
        client.delete_topic(BROKER, TOPIC).await
    });
    tiered.restart(BROKER);
    tiered.run_for(ms(3000));
    assert_eq!(tiered.store().version(), version);
}

#[test]
fn recovered_quorum_continues_after_the_records_of_the_bucket() {
    let mut tiered = Tiered::cluster();
    populate(&mut tiered, &[A, B, C]);
    tiered.kill(C);
    tiered.write_segments(2);
    put(&mut tiered, "c", Some("3"));
    tiered.wait_until_offloaded();
    wait_for_snapshot(&mut tiered, TABLE);
    tiered.power_off_all();
    for topic in [TOPIC, TABLE] {
        tiered.allow_data_loss(topic);
    }
    let recover = async || recover_quorum(StorageConfig::new("/data"), false).await;
    tiered.run_offline(C, recover).unwrap().unwrap();
    tiered.start(C);
    assert_eq!(tiered.write(), 12);
    put(&mut tiered, "d", Some("4"));
    tiered.check_log();
    assert_eq!(read_table(&mut tiered).len(), 4);
}
