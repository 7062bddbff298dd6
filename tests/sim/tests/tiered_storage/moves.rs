//! Tiered partitions and their followers move between shards (docs/scaling.md).

use tailwater_shards::Counter;
use tailwater_sim::BucketFault;
use tailwater_sim::cluster::{ClusterSpec, FetchFrom, Isolation};

use crate::fixture::*;
use crate::log_capture;
use crate::pausing_store::PausingStore;

/// Gives each node of `spec` two shards, between which topics can be moved.
pub(crate) fn with_two_shards(mut spec: ClusterSpec) -> ClusterSpec {
    spec.shards.fill(2);
    spec.with("log.shard.width", "0")
}

fn standalone() -> Tiered {
    Tiered::new(with_two_shards(ClusterSpec::standalone()), false)
}

#[test]
fn uploads_continue_in_the_same_leader_epoch() {
    for (spec, leader) in [(ClusterSpec::standalone(), BROKER), (cluster_spec(), A)] {
        let mut tiered = Tiered::new(with_two_shards(spec), false).started();
        tiered.create(&[]);
        for _ in 0..3 {
            tiered.write_segments(2);
            tiered.wait_until_offloaded();
            tiered.move_to_other_shard(leader, TOPIC);
        }
        tiered.write_segments(1);
        tiered.check_offloaded();
        assert_eq!(tiered.counter(leader, Counter::RemoteTieringErrors), 0);
    }
}

#[test]
fn move_waits_for_an_upload() {
    // The first case is a tiered partition, and the second the snapshot of a compacted partition.
    let compacted = [
        ("cleanup.policy", "compact"),
        ("remote.storage.enable", "false"),
    ];
    for configs in [&[][..], &compacted] {
        let mut tiered = standalone();
        let pausing = PausingStore::install(&mut tiered, BROKER);
        let mut tiered = tiered.started();
        tiered.create(configs);
        let is_uploaded = |tiered: &Tiered| {
            let end = tiered.manifest().map(|manifest| manifest.end_offset());
            end == Some(tiered.written.len() as i64)
        };
        tiered.write_segments(1);
        tiered.wait_for("the first upload", is_uploaded);

        pausing.hold("/manifests/", 0);
        tiered.write_segments(1);
        tiered.wait_for("a commit", |_| pausing.is_holding());
        tiered.request_shard_move(BROKER, TOPIC);
        tiered.run_for(ms(500));
        assert_eq!(tiered.shard_moves(BROKER), 0);

        pausing.release();
        tiered.wait_for("the move", |tiered| tiered.shard_moves(BROKER) == 1);
        tiered.write_segments(1);
        tiered.wait_for("the last upload", is_uploaded);
        tiered.check_bucket();
        tiered.check_no_alarm();
    }
}

#[test]
fn remote_read_continues_on_the_new_shard() {
    let mut tiered = standalone().started();
    tiered.create(&[]);
    tiered.write_segments(2);
    tiered.wait_until_offloaded();

    tiered.bucket.inject(BucketFault::Slow(ms(800)));
    let fetching = tiered.spawn(async |client| {
        client.timeout = ms(30_000);
        let mut from = FetchFrom::new(0, Isolation::ReadCommitted);
        from.wait_ms = 20_000;
        client.fetch(any_epoch(BROKER), PARTITION, from).await
    });
    tiered.run_for(ms(20));
    tiered.move_to_other_shard(BROKER, TOPIC);
    assert!(!fetching.is_done());
    assert_eq!(tiered.join(&fetching).unwrap().records[0].offset, 0);
}

#[test]
fn moved_partition_drops_the_remote_records_of_a_removed_bucket() {
    let mut tiered = standalone().started();
    tiered.create(&[]);
    tiered.write_segments(1);
    tiered.wait_until_offloaded();

    // The tiering task does not run between the change and the removal of the bucket.
    tiered.stop(BROKER);
    let remote = tiered.config_mut(BROKER).remote.as_mut().unwrap();
    remote.task_interval_ms = 3_600_000;
    tiered.restart(BROKER);
    tiered.set_config(&[
        ("remote.storage.enable", "false"),
        ("remote.log.delete.on.disable", "true"),
    ]);
    tiered.stop(BROKER);
    let config = tiered.config_mut(BROKER);
    config.remote = None;
    config.broker.remove("remote.log.storage.system.enable");
    tiered.restart(BROKER);

    let log_start = |tiered: &Tiered| tiered.inspect(BROKER, |replica| replica.log_start());
    tiered.move_to_other_shard(BROKER, TOPIC);
    assert_eq!(log_start(&tiered), Some(0));
    tiered.wait_for("the log to start at its local records", |tiered| {
        log_start(tiered) == Some(3)
    });
}

#[test]
fn followers_append_truncate_and_attach_during_moves_without_warnings() {
    let mut tiered = Tiered::new(with_two_shards(cluster_spec()), false).started();
    tiered.create_on(&[A, B], &[("min.insync.replicas", "1")]);
    tiered.write_segments(2);
    tiered.wait_until_offloaded();
    let moves = tiered.keep_moving(1, TOPIC, ms(70));

    // C attaches to the remote records, and then all followers append.
    log_capture::start();
    tiered.reassign(TOPIC, 0, &[A, B, C]);
    tiered.wait_for_isr(TOPIC, 0, &[A, B, C]);
    let epoch = tiered.partition_state(TOPIC, 0).unwrap().partition_epoch;
    tiered.write_segments(10);
    let state = tiered.partition_state(TOPIC, 0).unwrap();
    assert_eq!(state.partition_epoch, epoch, "the ISR has not changed");
    assert!(tiered.counter(C, Counter::RemoteReplicaAttaches) > 0);
    assert!([A, B, C].iter().all(|node| tiered.shard_moves(*node) > 3));
    log_capture::assert_not_logged("cannot replicate");
    log_capture::assert_not_logged("cannot fetch");
    log_capture::assert_not_logged("tiering failed");

    // A has a record that its successor lacks.
    tiered.partition(A, B);
    tiered.partition(A, C);
    tiered.send(A, 1, "lost").unwrap();
    tiered.run_for(ms(20));
    tiered.kill(A);
    tiered.wait_for_leader(TOPIC, 0, &[A]);
    tiered.write();
    tiered.heal();
    log_capture::start();
    tiered.restart(A);
    tiered.wait_for_isr(TOPIC, 0, &[A, B, C]);
    assert_eq!(tiered.counter(A, Counter::ReplicaTruncations), 1);
    log_capture::assert_not_logged("cannot replicate");

    drop(moves);
    tiered.write_segments(1);
    tiered.check_offloaded();
}
