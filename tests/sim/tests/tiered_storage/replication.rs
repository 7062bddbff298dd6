//! Leader changes, new replicas and lost disks in a cluster.

use tailwater_partition::Partition;
use tailwater_shards::Counter;
use tailwater_sim::BucketFault;
use tailwater_sim::cluster::{CoordinatorKey, Election, ProducerSession, build_batch};

use crate::fixture::{A, B, C, PARTITION, TOPIC, Tiered, cluster_spec, ms};
use crate::pausing_store::PausingStore;

/// Starts a cluster that commits with a single in-sync replica, with six remote records.
fn offloaded_on(replicas: &[i32]) -> Tiered {
    let mut tiered = Tiered::cluster();
    tiered.create_on(replicas, &[("min.insync.replicas", "1")]);
    tiered.write_segments(2);
    tiered.wait_until_offloaded();
    tiered
}

pub(crate) fn init_producer(
    tiered: &mut Tiered,
    transactional_id: Option<&'static str>,
) -> ProducerSession {
    tiered.retry("start a producer", async move |client| {
        let node = match transactional_id {
            Some(id) => {
                client
                    .find_coordinator(CoordinatorKey::Transaction(id))
                    .await?
            }
            None => client.any_node(),
        };
        client.init_producer(node, transactional_id, true).await
    })
}

pub(crate) fn produce_as(
    tiered: &mut Tiered,
    producer: &ProducerSession,
    sequence: i32,
    value: &'static str,
) -> (i64, String) {
    let producer = producer.clone();
    let offset = tiered.retry(&format!("produce {value}"), async move |client| {
        let node = client.find_leader(TOPIC, 0).await?.node;
        let batch = build_batch(producer.batch(sequence), [("key", value)]);
        client
            .produce(node, PARTITION, -1, Some(&producer), batch)
            .await
    });
    (offset, value.to_owned())
}

fn abort(tiered: &mut Tiered, producer: ProducerSession) {
    tiered.retry("abort", async move |client| {
        let key = CoordinatorKey::Transaction(producer.transactional_id.as_deref().unwrap());
        let node = client.find_coordinator(key).await?;
        client.end_txn(node, &producer, false).await
    });
    tiered.run_for(ms(100));
}

fn tiered_end(tiered: &Tiered) -> i64 {
    tiered
        .manifest()
        .map_or(0, |manifest| manifest.end_offset())
}

/// Leaves the bucket ending inside a transaction that is aborted later: a second transaction, which
/// is returned, holds the last stable offset before the marker.
fn upload_half_of_an_aborted_transaction(tiered: &mut Tiered) -> ProducerSession {
    let [first, second] = ["first", "second"].map(|id| init_producer(tiered, Some(id)));
    produce_as(tiered, &first, 0, "aborted, remote");
    tiered.write_segments(1);
    tiered.run_for(ms(500));
    let (end, _) = produce_as(tiered, &second, 0, "open");
    produce_as(tiered, &first, 1, "aborted, local");
    abort(tiered, first);
    tiered.wait_for("local retention", |tiered| {
        tiered.inspect(A, Partition::local_log_start) >= Some(end)
    });
    tiered.run_for(ms(500));
    tiered.require(
        tiered_end(tiered) == end,
        "uploads stop at the last stable offset",
    );
    second
}

#[test]
pub(crate) fn deposed_leader_is_fenced() {
    // After five more segments, the manifest whose number the old leader uses has been deleted
    // again.
    for segments in [0, 5] {
        let mut tiered = Tiered::new(cluster_spec(), false);
        let pausing = PausingStore::install(&mut tiered, A);
        let mut tiered = tiered.started();
        tiered.create(&[]);
        tiered.write_segments(1);
        tiered.wait_until_offloaded();
        pausing.hold("/manifests/", 0);
        tiered.write_segments(1);
        tiered.wait_for("a manifest put", |_| pausing.is_holding());
        tiered.isolate(A);
        let leader = tiered.wait_for_leader(TOPIC, 0, &[A]);
        for _ in 0..segments {
            let offset = tiered.send(leader, -1, "new").unwrap();
            tiered.written.push((offset, "new".to_owned()));
            tiered.wait_for("an upload", |tiered| tiered_end(tiered) > offset);
        }
        tiered.wait_for("the new leader's upload", |tiered| tiered_end(tiered) >= 6);
        let newest = tiered.manifest().unwrap();
        let uploads = tiered.counter(A, Counter::RemoteSegmentsUploaded);
        pausing.release();
        tiered.run_for(ms(1_000));
        let is_fenced = tiered.counter(A, Counter::RemoteErrorsConflict) > 0
            && tiered.counter(A, Counter::RemoteSegmentsUploaded) == uploads
            && tiered.manifest().unwrap().session == newest.session;
        tiered.require(is_fenced, "the deposed leader is fenced");
        tiered.heal();
        tiered.wait_until_in_sync();
        tiered.move_leader(TOPIC, 0, A);
        tiered.write_segments(1);
        tiered.check_offloaded();
    }
}

#[test]
pub(crate) fn uncommitted_records_are_not_uploaded() {
    let mut tiered = Tiered::cluster();
    tiered.create(&[]);
    tiered.write_segments(1);
    tiered.isolate(A);
    tiered.send(A, 1, "uncommitted").unwrap();
    tiered.run_for(ms(1_000));
    tiered.require(
        tiered_end(&tiered) == 3,
        "uploads stop at the high watermark",
    );
    tiered.wait_for_leader(TOPIC, 0, &[A]);
    tiered.heal();
    tiered.write_segments(1);
    tiered.check_offloaded();
}

#[test]
pub(crate) fn new_replica_copies_only_the_local_part_and_has_the_producer_state() {
    let mut tiered = offloaded_on(&[A, B]);
    let idempotent = init_producer(&mut tiered, None);
    let original = produce_as(&mut tiered, &idempotent, 0, "once");
    tiered.written.push(original.clone());
    let open = upload_half_of_an_aborted_transaction(&mut tiered);
    tiered.set_config(&[("local.retention.ms", "-2")]);
    tiered.reassign(TOPIC, 0, &[C]);
    tiered.wait_for_leader(TOPIC, 0, &[A, B]);
    let replica = tiered.replica(C, TOPIC, 0).unwrap();
    assert_eq!(
        (replica.log_start, replica.local_log_start),
        (0, tiered_end(&tiered))
    );
    assert_eq!(tiered.counter(C, Counter::RemoteReplicaAttaches), 1);
    assert!(
        tiered
            .node_ids()
            .all(|node| tiered.counter(node, Counter::RemoteFetchBytes) == 0)
    );
    tiered.power_off(C);
    tiered.restart(C);
    let retried = produce_as(&mut tiered, &idempotent, 0, "once");
    tiered.require(
        retried == original,
        "a retry of a remote batch is deduplicated",
    );
    abort(&mut tiered, open);
    tiered.write_segments(1);
    tiered.check_log();
    tiered.set_config(&[("local.retention.ms", "1")]);
    tiered.check_offloaded();
}

#[test]
fn replaced_disk_during_an_outage_delays_only_tiered_partitions() {
    let mut tiered = offloaded_on(&[A, B]);
    tiered.create_topic("local", &[&[A, B]], &[]);
    tiered.produce("local", 0, "record");
    tiered.bucket.inject(BucketFault::Down);
    tiered.wipe(B);
    tiered.restart(B);
    tiered.wait_for_isr("local", 0, &[A, B]);
    tiered.write_segments(1);
    assert_eq!(tiered.partition_state(TOPIC, 0).unwrap().isr[..], [A]);
    tiered.bucket.heal();
    tiered.wait_until_in_sync();
    tiered.move_leader(TOPIC, 0, B);
    tiered.check_offloaded();
}

#[test]
pub(crate) fn failover_does_not_wait_for_the_bucket() {
    let mut tiered = offloaded_on(&[A, B, C]);
    tiered.bucket.inject(BucketFault::Down);
    tiered.kill(A);
    tiered.write_segments(4);
    for node in [B, C] {
        tiered.require(
            tiered.inspect(node, Partition::local_log_start) == Some(6),
            "records stay local until they are uploaded",
        );
    }
    tiered.bucket.heal();
    tiered.check_offloaded();
}

#[test]
pub(crate) fn unclean_election_replaces_the_diverged_remote_segments() {
    let mut tiered = offloaded_on(&[A, B]);
    tiered.allow_data_loss(TOPIC);
    // B's log ends inside one of the remote segments.
    tiered.set_config(&[("segment.ms", "60000")]);
    tiered.write();
    tiered.kill(B);
    tiered.write_segments(4);
    tiered.wait_until_offloaded();
    tiered.kill(A);
    tiered.bucket.inject(BucketFault::Down);
    tiered.restart(B);
    tiered.elect(TOPIC, 0, Election::Unclean);
    tiered.written.truncate(7);
    tiered.write_segments(5);
    tiered.bucket.heal();
    tiered.check_offloaded();
    assert_eq!(tiered.counter(B, Counter::RemoteTruncations), 1);
    // The old leader must truncate records that it no longer has locally.
    tiered.restart(A);
    tiered.wait_until_in_sync();
    tiered.move_leader(TOPIC, 0, A);
    tiered.write_segments(1);
    tiered.check_offloaded();
}

#[test]
pub(crate) fn only_replica_recovers_the_remote_records_after_losing_its_disk() {
    let mut tiered = offloaded_on(&[A]);
    tiered.allow_data_loss(TOPIC);
    tiered.allow_data_loss("__transaction_state");
    upload_half_of_an_aborted_transaction(&mut tiered);
    tiered.wipe(A);
    tiered.bucket.inject(BucketFault::Down);
    tiered.restart(A);
    tiered.elect(TOPIC, 0, Election::Unclean);
    tiered.run_for(ms(500));
    let early = tiered.send(A, -1, "too early");
    tiered.require(early.is_err(), "an empty leader waits for the bucket");
    tiered.bucket.heal();
    tiered.write_segments(1);
    assert_eq!(tiered.counter(A, Counter::RemoteReplicaAttaches), 1);
    tiered.check_offloaded();
}

#[test]
fn follower_attaches_to_a_new_leader_that_is_below_min_isr() {
    let mut tiered = Tiered::cluster();
    tiered.create_on(&[A, B], &[("min.insync.replicas", "2")]);
    tiered.write_segments(1);
    tiered.wait_until_offloaded();
    tiered.wipe(B);
    tiered.wait_for_isr(TOPIC, 0, &[A]);
    // This keeps the high watermark below the start of the next leader epoch.
    let offset = tiered.send(A, 1, "uncommitted").unwrap();
    tiered.written.push((offset, "uncommitted".to_owned()));
    tiered.stop(A);
    tiered.restart(A);
    tiered.restart(B);
    tiered.wait_for_isr(TOPIC, 0, &[A, B]);
    tiered.write_segments(1);
    tiered.check_offloaded();
}

#[test]
fn follower_fetches_the_surviving_records_of_a_dropped_remote_segment_again() {
    let mut tiered = Tiered::new(cluster_spec(), false);
    // Only C rolls, so its local log starts inside A's segment.
    for node in [A, B] {
        tiered.config_mut(node).remote.as_mut().unwrap().roll_ms = 1 << 32;
    }
    let mut tiered = tiered.started();
    tiered.create(&[
        ("min.insync.replicas", "1"),
        ("segment.ms", "3600000"),
        ("local.retention.ms", "-2"),
        ("local.retention.bytes", "500"),
    ]);
    tiered.allow_data_loss(TOPIC);
    tiered.write();
    tiered.run_for(ms(1_000));
    tiered.kill(B);
    tiered.produce(TOPIC, 0, &"lost".repeat(250));
    tiered.set_config(&[("segment.ms", "100")]);
    tiered.wait_for("local retention", |tiered| {
        tiered.inspect(C, Partition::local_log_start) == Some(1)
    });
    assert_eq!(
        (
            tiered_end(&tiered),
            tiered.manifest().unwrap().segment_count()
        ),
        (2, 1)
    );
    tiered.set_config(&[
        ("local.retention.bytes", "-2"),
        ("remote.log.copy.disable", "true"),
    ]);
    tiered.kill(A);
    // With the bucket, B would recover the lost record.
    tiered.bucket.inject(BucketFault::Down);
    tiered.kill(C);
    tiered.restart(B);
    tiered.elect(TOPIC, 0, Election::Unclean);
    tiered.wait_for_leader(TOPIC, 0, &[]);
    tiered.bucket.heal();
    tiered.wait_for_counter(B, Counter::RemoteTruncations);
    tiered.restart(A);
    tiered.restart(C);
    tiered.wait_until_in_sync();
    tiered.move_leader(TOPIC, 0, C);
    tiered.write_segments(1);
    tiered.check_log();
}

#[test]
fn new_replica_rebuilds_a_missing_producer_state() {
    let mut tiered = offloaded_on(&[A, B]);
    let producers = [(); 2].map(|()| init_producer(&mut tiered, None));
    // The last two segments each have the only batch of one producer.
    let originals = producers.each_ref().map(|producer| {
        let original = produce_as(&mut tiered, producer, 0, "once");
        tiered.wait_until_offloaded();
        original
    });
    tiered.written.extend(originals.clone());
    tiered.bucket.allow_missing_objects();
    let mut names = tiered.objects().into_iter();
    let name = names.rfind(|name| name.ends_with("/producers")).unwrap();
    tiered.store().remove(&name);
    tiered.reassign(TOPIC, 0, &[C]);
    tiered.wait_for_leader(TOPIC, 0, &[A, B]);
    for (producer, original) in producers.iter().zip(originals) {
        assert_eq!(produce_as(&mut tiered, producer, 0, "once"), original);
    }
    tiered.check_log();
}

#[test]
fn unclean_leader_recovers_the_remote_records_that_it_lacks() {
    let mut tiered = offloaded_on(&[A, B]);
    tiered.allow_data_loss(TOPIC);
    tiered.kill(B);
    tiered.write_segments(2);
    tiered.wait_until_offloaded();
    tiered.kill(A);
    tiered.restart(B);
    tiered.elect(TOPIC, 0, Election::Unclean);
    tiered.write_segments(1);
    tiered.restart(A);
    tiered.check_offloaded();
}

#[test]
fn node_with_other_storage_settings_does_not_join_silently() {
    let mut tiered = Tiered::cluster();
    let node = tiered.add_node(1);
    tiered
        .config_mut(node)
        .remote
        .as_mut()
        .unwrap()
        .url
        .push_str("-typo");
    tiered.allow_exit(node, true);
    tiered.start(node);
    tiered.wait_for("the node to exit", |tiered| !tiered.is_running(node));
    assert!(tiered.failure(node).unwrap().contains("most voters have"));
    assert!(
        tiered
            .newest_image()
            .unwrap()
            .cluster()
            .unwrap()
            .broker(node)
            .is_none()
    );

    // This also happens while a bucket is introduced.
    tiered.config_mut(node).remote = None;
    tiered.restart(node);
    tiered.wait_for_counter(A, Counter::PeerStorageMismatches);
}

#[test]
fn records_deleted_while_a_new_leader_fences_do_not_count_as_lost() {
    let mut tiered = Tiered::new(cluster_spec(), false);
    let pausing = PausingStore::install(&mut tiered, B);
    let mut tiered = tiered.started();
    tiered.create(&[]);
    tiered.write_segments(1);
    tiered.wait_until_offloaded();
    pausing.hold("/manifests/", 0);
    tiered.move_leader(TOPIC, 0, B);
    tiered.wait_for("the fence", |_| pausing.is_holding());
    tiered.write_segments(3);
    tiered.delete_records(9);
    tiered.run_for(ms(500));
    pausing.release();
    tiered.check_offloaded();
    assert_eq!(tiered.counter(B, Counter::RemoteTruncations), 0);
}
