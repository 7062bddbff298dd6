//! The removal of deleted topics from the bucket, and brokers that lack a bucket.

use tailwater_metadata::config::ResourceKind;
use tailwater_partition::Partition;
use tailwater_shards::Counter;
use tailwater_sim::BucketFault;
use tailwater_sim::cluster::ClusterSpec;

use crate::disaster_recovery::lose_disks_and_restore;
use crate::fixture::*;
use crate::pausing_store::PausingStore;

/// Creates [`TOPIC`], waits until its records are in the bucket, and returns its ID.
fn upload_topic(tiered: &mut Tiered) -> String {
    tiered.create(&[]);
    tiered.write_segments(2);
    tiered.wait_until_offloaded();
    tiered.tp().topic.to_string()
}

fn delete_topic(tiered: &mut Tiered) {
    tiered.retry("delete the topic", async |client| {
        client.delete_topic(1, TOPIC).await
    });
}

fn has_objects(tiered: &Tiered, id: &str) -> bool {
    tiered.store().names().iter().any(|name| name.contains(id))
}

fn is_pending(tiered: &Tiered) -> bool {
    tiered.newest_image().unwrap().remote_deletions().len() > 0
}

fn check_deletion_finishes(tiered: &mut Tiered, id: &str) {
    tiered.require(is_pending(tiered), "the deletion is recorded");
    tiered.wait_for("the deletion to finish", |tiered| !is_pending(tiered));
    tiered.require(
        !has_objects(tiered, id),
        "the topic has no objects and no key",
    );
    tiered.check_bucket();
    tiered.check_no_alarm();
}

#[test]
fn deletion_during_an_outage_survives_a_power_cut() {
    for spec in [ClusterSpec::standalone(), cluster_spec()] {
        let mut tiered = Tiered::new(spec, true).started();
        let id = upload_topic(&mut tiered);
        tiered.bucket.inject(BucketFault::Down);
        delete_topic(&mut tiered);
        tiered.power_off_all();
        let mut tiered = tiered.started();
        tiered.run_for(ms(3000));
        tiered.bucket.heal();
        check_deletion_finishes(&mut tiered, &id);
    }
}

#[test]
fn deletion_finishes_beside_group_configurations() {
    let mut tiered = Tiered::standalone();
    let id = upload_topic(&mut tiered);
    for group in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        tiered.retry("configure a group", async move |client| {
            let earliest = [("share.auto.offset.reset", "earliest")];
            client
                .alter_configs(BROKER, (ResourceKind::GROUP, group), &earliest)
                .await
        });
    }
    delete_topic(&mut tiered);
    check_deletion_finishes(&mut tiered, &id);
}

#[test]
fn deletion_spares_a_new_topic_of_the_same_name_and_unknown_topics() {
    let mut tiered = Tiered::standalone();
    let id = upload_topic(&mut tiered);
    let unknown = tiered
        .objects()
        .pop()
        .unwrap()
        .replace(&id, "00000000-0000-4000-8000-000000000001");
    tiered.store().insert(&unknown, "x");
    delete_topic(&mut tiered);
    tiered.written.clear();
    upload_topic(&mut tiered);
    tiered.wait_for("the deletion to finish", |tiered| !is_pending(tiered));
    assert!(!has_objects(&tiered, &id) && tiered.store().remove(&unknown).is_some());
    tiered.check_offloaded();
}

#[test]
fn deletion_waits_for_a_paused_leader_and_removes_its_late_upload() {
    let mut tiered = Tiered::new(cluster_spec(), false);
    let pausing = PausingStore::install(&mut tiered, A);
    let mut tiered = tiered.started();
    let id = upload_topic(&mut tiered);
    pausing.hold("/segments/", 0);
    tiered.write_segments(1);
    tiered.wait_for("an upload", |_| pausing.is_holding());
    tiered.pause(A);
    tiered.wait_for_isr(TOPIC, 0, &[B, C]);
    delete_topic(&mut tiered);
    tiered.run_for(ms(5000));
    pausing.release();
    let before = tiered.store().names();
    tiered.resume(A);
    let is_late = |name: &String| name.contains(&id) && !before.contains(name);
    tiered.wait_for("the late put", |tiered| {
        tiered.store().names().iter().any(is_late)
    });
    check_deletion_finishes(&mut tiered, &id);
}

#[test]
fn follower_that_has_not_seen_the_deletion_raises_no_alarm() {
    let mut tiered = Tiered::new(cluster_spec(), false);
    let pausing = PausingStore::install(&mut tiered, A);
    let mut tiered = tiered.started();
    let id = upload_topic(&mut tiered);
    // The followers keep reading the manifest while they have expired segments.
    pausing.hold("/segments/", 0);
    tiered.write_segments(2);
    tiered.isolate(C);
    tiered.wait_for_isr(TOPIC, 0, &[A, B]);
    delete_topic(&mut tiered);
    tiered.wait_for_counter(C, Counter::RemoteTieringErrors);
    pausing.release();
    tiered.heal();
    check_deletion_finishes(&mut tiered, &id);
}

#[test]
fn restored_broker_completes_an_interrupted_deletion() {
    let mut tiered = Tiered::new(ClusterSpec::standalone(), true);
    let pausing = PausingStore::install(&mut tiered, BROKER);
    let mut tiered = tiered.started();
    let id = upload_topic(&mut tiered);
    tiered.check_bucket();
    pausing.hold(&id, 2);
    delete_topic(&mut tiered);
    tiered.wait_for("a partial deletion", |_| pausing.is_holding());
    let report = lose_disks_and_restore(&mut tiered);
    assert!(report.partitions.is_empty() && has_objects(&tiered, &id));
    pausing.release();
    check_deletion_finishes(&mut tiered, &id);
}

#[test]
pub(crate) fn topic_stays_restorable_until_its_deletion_is_backed_up() {
    let mut tiered = Tiered::new(ClusterSpec::standalone(), false);
    let pausing = PausingStore::install(&mut tiered, BROKER);
    let mut tiered = tiered.started();
    let id = upload_topic(&mut tiered);
    pausing.hold("/metadata/", 0);
    delete_topic(&mut tiered);
    tiered.run_for(ms(3000));
    tiered.require(
        has_objects(&tiered, &id),
        "the deletion waits for a metadata backup",
    );
    lose_disks_and_restore(&mut tiered);
    pausing.release();
    tiered.check_log();
}

#[test]
fn broker_with_a_tiered_topic_does_not_start_without_a_bucket() {
    for (spec, node) in [(ClusterSpec::standalone(), BROKER), (cluster_spec(), B)] {
        let mut tiered = Tiered::new(spec, false).started();
        upload_topic(&mut tiered);
        tiered.stop(node);
        let config = tiered.config_mut(node);
        let remote = config.remote.take();
        config.broker.remove("remote.log.storage.system.enable");
        tiered.allow_exit(node, true);
        tiered.start(node);
        tiered.wait_for("the broker to exit", |tiered| !tiered.is_running(node));
        assert!(tiered.failure(node).unwrap().contains("--remote-storage"));
        tiered.config_mut(node).remote = remote;
        tiered.restart(node);
        tiered.check_offloaded();
    }
}

#[test]
fn broker_without_a_bucket_drops_the_remote_records_of_a_topic_that_is_no_longer_tiered() {
    for (spec, node) in [(ClusterSpec::standalone(), BROKER), (cluster_spec(), A)] {
        let mut tiered = Tiered::new(spec, false).started();
        tiered.create_on(&[node], &[("min.insync.replicas", "1")]);
        tiered.write_segments(2);
        tiered.wait_until_offloaded();
        // The tiering task does not run between the change and the removal of the bucket.
        tiered.stop(node);
        let remote = tiered.config_mut(node).remote.as_mut().unwrap();
        remote.task_interval_ms = 3_600_000;
        tiered.restart(node);
        tiered.set_config(&[
            ("remote.storage.enable", "false"),
            ("remote.log.delete.on.disable", "true"),
        ]);
        tiered.stop(node);
        let config = tiered.config_mut(node);
        config.remote = None;
        config.broker.remove("remote.log.storage.system.enable");
        tiered.restart(node);
        tiered.wait_for("the log to start at its local records", |tiered| {
            tiered.inspect(node, Partition::log_start) == Some(6)
        });
        tiered.written.clear();
        tiered.write();
        tiered.check_log();
    }
}

#[test]
fn topics_that_cannot_be_deleted_do_not_block_other_deletions() {
    let mut tiered = Tiered::new(ClusterSpec::standalone(), false);
    let pausing = PausingStore::install(&mut tiered, BROKER);
    let mut tiered = tiered.started();
    // No prefix is emptied before a backup has its deletion.
    pausing.hold("/metadata/", 0);
    for _ in 0..5 {
        tiered.create(&[]);
        delete_topic(&mut tiered);
    }
    let image = tiered.newest_image().unwrap();
    let locked = image.remote_deletions().take(4);
    pausing.deny(locked.map(|id| id.to_string()).collect());
    pausing.release();
    tiered.wait_for("the last deletion to finish", |tiered| {
        tiered.newest_image().unwrap().remote_deletions().len() == 4
    });
}
