//! New leaders, and old ones that do not know of them.

use tailwater_metadata::config::{BUCKET_CONFLICT_CONFIG, BucketConflict, ResourceKind};
use tailwater_shards::Counter;
use tailwater_sim::cluster::{Isolation, ResponseError, ShareSession};

use super::*;
use crate::fixture::{B, C, any_epoch};
use crate::log_capture::assert_logged;

fn end_offset(tiered: &mut Tiered) -> Result<i64, RequestError> {
    tiered.run(async |client| {
        client
            .list_offset(any_epoch(BROKER), PARTITION, -1, Isolation::ReadUncommitted)
            .await
    })
}

#[test]
pub(crate) fn put_that_lands_after_a_takeover_is_void() {
    let (mut tiered, stores) = start_without_marks(cluster_spec(), A);
    stores[&A].hold("/data/", 0);
    let late = begin_send(&mut tiered, A, PARTITION, "late");
    tiered.wait_for("the put", |_| stores[&A].is_holding());
    tiered.isolate(A);
    let leader = tiered.wait_for_leader(TOPIC, 0, &[A]);
    stores[&A].release();
    let result = tiered.join(&late);
    tiered.require(result.is_err(), "a late put is not acknowledged");
    assert_eq!(journal_objects(&tiered).len(), 2);
    tiered.heal();
    tiered.write();
    tiered.reassign(TOPIC, 0, &[if leader == B { C } else { B }]);
    tiered.wait_for_leader(TOPIC, 0, &[leader]);
    tiered.check_log();
    tiered.check_no_alarm();
}

#[test]
pub(crate) fn put_just_before_the_fence_is_replayed() {
    let (mut tiered, stores) = start_without_marks(cluster_spec(), A);
    for store in stores.values() {
        store.hold("/fences/", 0);
    }
    stores[&A].hold("/data/", 0);
    let last = begin_send(&mut tiered, A, PARTITION, "last");
    tiered.wait_for("the put", |_| stores[&A].is_holding());
    tiered.isolate(A);
    tiered.wait_for("the fence", |_| {
        stores.values().filter(|it| it.is_holding()).count() == 2
    });
    stores[&A].release();
    let offset = tiered.join(&last).unwrap();
    tiered.written.push((offset, "last".to_owned()));
    tiered.wipe(A);
    stores.values().for_each(PausingStore::release);
    tiered.check_log();
}

#[test]
pub(crate) fn replay_ends_at_a_put_that_never_landed() {
    let (mut tiered, store) = standalone();
    store.hold(&format!("/data/{:020}", 1), 0);
    begin_send(&mut tiered, BROKER, PARTITION, "held");
    tiered.wait_for("the put", |_| store.is_holding());
    let result = tiered.send(BROKER, -1, "stored");
    tiered.require(result.is_err(), "a gap stops acknowledgements");
    assert_eq!(journal_objects(&tiered).len(), 2);
    tiered.check_log();
    tiered.kill(BROKER);
    store.release();
    tiered.restart(BROKER);
    assert_eq!(tiered.write(), 1);
    tiered.check_log();
}

#[test]
pub(crate) fn leader_serves_only_after_its_manifest() {
    let (mut tiered, store) = standalone();
    store.hold("/fences/", 0);
    tiered.restart(BROKER);
    tiered.wait_for("the fence", |_| store.is_holding());
    store.deny(vec!["/manifests/".to_owned()]);
    store.release();
    tiered.run_for(ms(200));
    let produced = tiered.send(BROKER, -1, "early");
    let end = end_offset(&mut tiered);
    tiered.require(
        produced.is_err()
            && end.is_err()
            && tiered.counter(BROKER, Counter::DisklessTakeovers) == 1,
        "serving waits for the manifest",
    );
    store.deny(Vec::new());
    tiered.write();
    tiered.check_log();
}

#[test]
pub(crate) fn transaction_ends_with_its_marker_in_the_journal() {
    for commits in [true, false] {
        let (mut tiered, store) = standalone();
        let (producer, offset) = begin_transaction(&mut tiered, "record");
        store.hold(&format!("/segments/{:020}", offset + 1), 0);
        tiered.set_config(&[("segment.ms", "100")]);
        tiered.run_for(ms(200));
        end_transaction(&mut tiered, producer, commits);
        tiered
            .written
            .extend(commits.then(|| (offset, "record".to_owned())));
        tiered.wait_for("the upload", |it| {
            it.manifest().unwrap().end_offset() == offset + 1
        });
        tiered.restart(BROKER);
        tiered.run_for(ms(1_000));
        let errors = tiered.counter(BROKER, Counter::DisklessTakeoverErrors);
        tiered.require(errors == 0, "the takeover succeeds");
        tiered.check_log();
    }
}

#[test]
fn open_transaction_and_sequences_survive_a_power_loss() {
    let (mut tiered, _) = standalone();
    let (producer, offset) = begin_transaction(&mut tiered, "record");
    tiered.power_off(BROKER);
    tiered.restart(BROKER);
    tiered.check_log();
    let retrying = producer.clone();
    let duplicate = tiered.retry("retry the batch", async move |client| {
        let batch = build_batch(retrying.batch(0), [("key", "record")]);
        client
            .produce(BROKER, PARTITION, -1, Some(&retrying), batch)
            .await
    });
    assert_eq!(duplicate, offset);
    end_transaction(&mut tiered, producer, true);
    tiered.written.push((offset, "record".to_owned()));
    tiered.stop(BROKER);
    tiered.restart(BROKER);
    tiered.check_log();
}

#[test]
fn planned_move_does_not_disturb_the_other_partitions_of_a_journal() {
    let (mut tiered, _) = cluster();
    tiered.create_topic("other", &[&[A]], &[DISKLESS]);
    tiered.produce("other", 0, "before");
    tiered.reassign("other", 0, &[B]);
    tiered.wait_for_leader("other", 0, &[A]);
    assert_eq!(tiered.send(A, -1, "undisturbed"), Ok(1));
    assert_eq!(tiered.counter(A, Counter::DisklessTakeovers), 2);
    assert_eq!(tiered.produce("other", 0, "after"), 1);
}

#[test]
fn damaged_journal_blocks_its_partition_until_the_loss_is_accepted() {
    for (position, is_removed) in [(1, true), (1, false), (2, false)] {
        let (mut tiered, _) = standalone();
        tiered.create_topic("other", &[&[BROKER]], &[DISKLESS]);
        tiered.write();
        tiered.write();
        tiered.produce("other", 0, "intact");
        let name = &journal_objects(&tiered)[position];
        if is_removed {
            _ = tiered.store().remove(name);
        } else {
            tiered.store().insert(name, "damaged")
        }
        tiered.restart(BROKER);
        tiered.wait_for_counter(BROKER, Counter::DisklessTakeoverErrors);
        assert_eq!(tiered.produce("other", 0, "available"), 1);
        assert!(tiered.send(BROKER, -1, "unavailable").is_err());
        assert_eq!(
            end_offset(&mut tiered),
            Err(RequestError::Code(ResponseError::KafkaStorageError))
        );
        tiered.set_config(&[("unclean.leader.election.enable", "true")]);
        tiered.wait_for_counter(BROKER, Counter::CommittedTruncations);
        tiered.written.truncate(position);
        tiered.write();
        tiered.check_log();
    }
}

#[test]
fn previous_leader_reports_the_loss_of_the_last_object_without_marks() {
    let spec = ClusterSpec {
        voters: 1,
        ..ClusterSpec::new(1)
    };
    let (mut tiered, _) = start_without_marks(spec, BROKER);
    tiered.allow_data_loss(TOPIC);
    tiered.stop(BROKER);
    tiered.store().remove(&journal_objects(&tiered)[0]);
    tiered.restart(BROKER);
    tiered.wait_for_counter(BROKER, Counter::CommittedTruncations);
}

#[test]
fn cluster_node_replaces_a_corrupt_local_log() {
    let spec = ClusterSpec {
        voters: 1,
        ..ClusterSpec::new(1)
    };
    let mut tiered = Tiered::new(spec, false).started();
    tiered.create_topic(TOPIC, &[&[1]], &[DISKLESS]);
    tiered.write();
    tiered.write();
    tiered.kill(1);
    let machine = tiered.machine(1).clone();
    for (path, _) in machine.files() {
        let bytes = machine.read_file(&path).unwrap();
        if let Some(offset) = bytes.windows(7).position(|it| it == b"record-") {
            tiered.corrupt(1, &path, offset as u64);
        }
    }
    tiered.restart(1);
    tiered.write();
    tiered.check_log();
    assert_logged("corrupt");
}

#[test]
fn copy_of_older_disks_serves_the_newer_records_after_an_adoption() {
    let spec = ClusterSpec {
        voters: 1,
        ..ClusterSpec::new(1)
    };
    let (mut tiered, _) = start(spec, 1);
    let disks = tiered.snapshot_all();
    tiered.restart(1);
    begin_transaction(&mut tiered, "never ended");
    tiered.write();
    tiered.restore_all(&disks);
    tiered.restart(1);
    tiered.wait_for("the conflict", |it| {
        it.image(1).unwrap().settings().bucket_conflict == BucketConflict::Detected
    });
    assert!(tiered.send(1, -1, "rejected").is_err());
    tiered.retry("adopt the bucket", async |client| {
        let adopt = [(BUCKET_CONFLICT_CONFIG, "adopt")];
        client
            .alter_configs(1, (ResourceKind::Broker, ""), &adopt)
            .await
    });
    tiered.write();
    tiered.check_log();
}

#[test]
fn share_group_continues_when_its_partition_returns_to_a_broker() {
    let (mut tiered, _) = cluster();
    tiered.retry("configure the group", async |client| {
        let earliest = [("share.auto.offset.reset", "earliest")];
        client
            .alter_configs(A, (ResourceKind::GROUP, TOPIC), &earliest)
            .await
    });
    // The partition first leaves B while B waits for the lease of A to expire.
    for (node, awaits_record) in [(A, true), (B, false), (C, false), (B, true)] {
        tiered.reassign(TOPIC, 0, &[node]);
        tiered.wait_for("the move", |it| it.leader(TOPIC, 0) == Some(node));
        tiered.retry("fetch as a member", async move |client| {
            let coordinator = client
                .find_coordinator(CoordinatorKey::Group(TOPIC))
                .await?;
            let mut session = ShareSession::join(client, coordinator, PARTITION, "member").await?;
            while session.fetch(client, node).await?.is_empty() && awaits_record {}
            Ok(())
        });
    }
}
