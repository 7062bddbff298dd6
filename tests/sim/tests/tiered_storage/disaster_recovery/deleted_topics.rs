//! The grace period of deleted topics, and their restores.

use tailwater_broker::restore::TopicBackup;
use tailwater_metadata::DELETION_GRACE_CONFIG;
use tailwater_sim::BucketFault;
use tailwater_sim::cluster::{ClusterSpec, RequestError};
use tailwater_wire::messages::DeleteTopicsRequest;
use tailwater_wire::messages::delete_topics_request::DeleteTopicState;
use tailwater_wire::purge::as_purge;
use uuid::Uuid;

use super::*;

const DAY_MS: u64 = 86_400_000;
/// Enough time for several rounds of backups, deletions and sweeps.
const SETTLE_MS: u64 = 5_000;

fn start(spec: ClusterSpec, grace_ms: u64) -> Tiered {
    let spec = spec.with(DELETION_GRACE_CONFIG, &grace_ms.to_string());
    Tiered::new(spec, true).started()
}

/// Creates [`TOPIC`], uploads its records, and deletes it. Returns its ID and its records.
fn upload_and_delete(tiered: &mut Tiered, replicas: &[i32]) -> (Uuid, Vec<(i64, String)>) {
    tiered.create_on(replicas, &[]);
    tiered.write_segments(2);
    tiered.wait_until_offloaded();
    (delete(tiered, TOPIC), std::mem::take(&mut tiered.written))
}

fn delete(tiered: &mut Tiered, topic: &'static str) -> Uuid {
    let id = tiered.newest_image().unwrap().topic(topic).unwrap().id;
    tiered.retry("delete the topic", async move |client| {
        client.delete_topic(1, topic).await
    });
    id
}

fn send_deletion(tiered: &mut Tiered, id: Uuid, is_purge: bool) -> bool {
    let topic = DeleteTopicState::default().with_topic_id(id);
    let mut request = DeleteTopicsRequest::default()
        .with_topics(vec![topic.with_name(None)])
        .with_timeout_ms(5_000);
    if is_purge {
        request = as_purge(request);
    }
    tiered.retry("send the deletion", async move |client| {
        let response = client.call(1, 6, &request).await?;
        Ok::<_, RequestError>(response.responses[0].error_code == 0)
    })
}

fn purge(tiered: &mut Tiered, id: Uuid) -> bool {
    send_deletion(tiered, id, true)
}

/// Returns the offset and value of each committed record in the bucket.
fn read(
    tiered: &mut Tiered,
    topic: &'static str,
    id: Option<Uuid>,
) -> Result<Vec<(i64, String)>, RestoreError> {
    let config = tiered.bucket.config(50);
    tiered.run(async move |_| {
        let backup = TopicBackup::open(config, None, topic, id).await?;
        let mut records = Vec::new();
        backup
            .read_committed(&mut |found| {
                let value = String::from_utf8_lossy(found.record.value.unwrap());
                records.push((found.offset, value.into_owned()));
                Ok(())
            })
            .await?;
        Ok(records)
    })
}

fn has_objects(tiered: &Tiered, id: Uuid) -> bool {
    let id = id.to_string();
    tiered.store().names().iter().any(|name| name.contains(&id))
}

fn wait_until_removed(tiered: &mut Tiered, id: Uuid) {
    tiered.wait_for("the objects to be removed", |tiered| {
        let image = tiered.newest_image().unwrap();
        !image.keeps_objects_of(id) && image.remote_deletions().len() == 0
    });
    tiered.require(!has_objects(tiered, id), "no object and no key is left");
}

#[test]
fn deleted_topic_outlasts_power_cuts_and_clock_jumps_until_it_is_purged() {
    for (spec, replicas) in [
        (ClusterSpec::standalone(), &[BROKER][..]),
        (ClusterSpec::new(3), &[1, 2, 3]),
    ] {
        let mut tiered = start(spec, DAY_MS);
        let (id, written) = upload_and_delete(&mut tiered, replicas);
        assert!(!send_deletion(&mut tiered, id, false), "a retry fails");
        tiered.power_off_all();
        let mut tiered = tiered.started();
        tiered.jump_clocks(3 * DAY_MS.cast_signed());
        tiered.run_for(ms(SETTLE_MS));
        assert_eq!(read(&mut tiered, TOPIC, None).unwrap(), written);

        assert!(purge(&mut tiered, id));
        wait_until_removed(&mut tiered, id);
        let result = read(&mut tiered, TOPIC, None);
        assert!(matches!(result, Err(RestoreError::UnknownTopic(_))));
        tiered.check_no_alarm();
    }
}

#[test]
fn grace_period_ends_although_the_nodes_keep_restarting() {
    const GRACE_MS: u64 = 10_000;
    for (spec, replicas) in [
        (ClusterSpec::standalone(), &[BROKER][..]),
        (ClusterSpec::new(3), &[1, 2, 3]),
    ] {
        let mut tiered = start(spec, GRACE_MS);
        let before = tiered.elapsed();
        let (id, _) = upload_and_delete(&mut tiered, replicas);

        let is_kept = |tiered: &Tiered| tiered.newest_image().unwrap().keeps_objects_of(id);
        for node in tiered.node_ids().cycle().take(12) {
            if !is_kept(&tiered) {
                break;
            }
            tiered.require(has_objects(&tiered, id), "the objects stay");
            tiered.restart(node);
            tiered.run_for(ms(GRACE_MS / 5));
        }
        tiered.require(!is_kept(&tiered), "the grace period has ended");
        assert!(tiered.elapsed() - before >= ms(GRACE_MS));
        wait_until_removed(&mut tiered, id);
    }
}

#[test]
fn topics_of_one_name_are_restored_and_purged_separately() {
    let mut tiered = start(ClusterSpec::standalone(), DAY_MS);
    let (first, first_records) = upload_and_delete(&mut tiered, &[BROKER]);
    let (second, second_records) = upload_and_delete(&mut tiered, &[BROKER]);
    tiered.create(&[]);
    tiered.write_segments(1);
    tiered.wait_until_offloaded();
    let live = tiered.tp().topic;

    let Err(RestoreError::AmbiguousTopic { candidates, .. }) = read(&mut tiered, TOPIC, None)
    else {
        panic!("the name is ambiguous");
    };
    let ids = Vec::from_iter(candidates.iter().map(|candidate| candidate.id));
    assert_eq!(ids, [first, second, live]);
    assert_eq!(
        read(&mut tiered, TOPIC, Some(first)).unwrap(),
        first_records
    );

    assert!(!purge(&mut tiered, live), "a purge spares a live topic");
    assert!(purge(&mut tiered, first));
    wait_until_removed(&mut tiered, first);
    assert_eq!(
        read(&mut tiered, TOPIC, Some(second)).unwrap(),
        second_records
    );
    tiered.check_log();
}

#[test]
fn deleted_topics_survive_a_restore_of_the_cluster() {
    let mut tiered = start(cluster_spec(), DAY_MS);
    populate(&mut tiered, &[A, B, C]);
    let ids = [TOPIC, TABLE].map(|topic| delete(&mut tiered, topic));
    tiered.run_for(ms(1_000));

    let report = lose_disks_and_restore(&mut tiered);
    assert!(report.partitions.iter().all(|of| of.topic == OFFSETS));
    tiered.run_for(ms(SETTLE_MS));
    assert_eq!(read(&mut tiered, TOPIC, None).unwrap(), tiered.written);
    assert_eq!(read(&mut tiered, TABLE, None).unwrap().len(), 2);

    for id in ids {
        assert!(purge(&mut tiered, id));
        wait_until_removed(&mut tiered, id);
    }
    tiered.check_bucket();
}

#[test]
fn journals_keep_a_deleted_diskless_topic_until_it_is_purged() {
    let spec = ClusterSpec::standalone().with(DELETION_GRACE_CONFIG, &DAY_MS.to_string());
    let mut tiered = Tiered::new(spec, true);
    tiered.config_mut(BROKER).remote.as_mut().unwrap().roll_ms = 600_000;
    let mut tiered = tiered.started();
    tiered.create_topic(TOPIC, &[&[BROKER]], &[("storage.mode", "diskless")]);
    for _ in 0..3 {
        tiered.write();
    }
    assert_eq!(tiered.manifest().unwrap().end_offset(), 0);

    let id = delete(&mut tiered, TOPIC);
    tiered.restart(BROKER);
    tiered.run_for(ms(SETTLE_MS));
    assert_eq!(read(&mut tiered, TOPIC, None).unwrap(), tiered.written);

    assert!(purge(&mut tiered, id));
    wait_until_removed(&mut tiered, id);
    tiered.check_bucket();
}

#[test]
fn deleted_topic_becomes_a_broker_of_its_own_with_its_offsets() {
    let mut tiered = start(ClusterSpec::standalone(), DAY_MS);
    tiered.create(&[]);
    tiered.write_segments(2);
    tiered.wait_until_offloaded();
    tiered.delete_records(1);
    tiered.wait_for("the trim", |of| of.manifest().unwrap().log_start == 1);
    delete(&mut tiered, TOPIC);
    tiered.create_topic(TOPIC, &[&[BROKER]], &[]);
    tiered.run_for(ms(1_000));

    tiered.wipe(BROKER);
    let config = RestoreConfig {
        topic: Some(TOPIC.to_owned()),
        ..restore_config(&tiered, BROKER)
    };
    let report = try_restore(&mut tiered, config).unwrap().unwrap();
    assert!(report.topic_deleted_ms.is_some());
    tiered.power_off(BROKER);
    tiered.config_mut(BROKER).remote = None;
    tiered.start(BROKER);
    tiered.write();
    tiered.check_log();
}

#[test]
fn restore_fails_if_the_topic_is_purged_meanwhile() {
    let mut tiered = start(ClusterSpec::standalone(), DAY_MS);
    tiered.create_topic(TABLE, &[&[BROKER]], &COMPACTED);
    tiered.run_for(ms(500));
    let id = delete(&mut tiered, TABLE);
    let config = tiered.bucket.config(50);
    let backup = tiered.run(async move |_| TopicBackup::open(config, None, TABLE, None).await);

    assert!(purge(&mut tiered, id));
    wait_until_removed(&mut tiered, id);
    let result = tiered.run(async move |_| backup.unwrap().read_committed(&mut |_| Ok(())).await);
    assert!(matches!(result, Err(RestoreError::Purged)), "{result:?}");
}

#[test]
fn purge_during_an_outage_leaves_no_name_in_any_backup() {
    let spec = ClusterSpec::standalone().with(DELETION_GRACE_CONFIG, &DAY_MS.to_string());
    let mut tiered = Tiered::new(spec, false).started();
    let (id, _) = upload_and_delete(&mut tiered, &[BROKER]);
    tiered.run_for(ms(500));
    tiered.bucket.inject(BucketFault::Down);
    assert!(purge(&mut tiered, id));
    tiered.restart(BROKER);
    tiered.bucket.heal();

    wait_until_removed(&mut tiered, id);
    tiered.wait_for("the name to be gone", |tiered| {
        let store = tiered.store();
        let mut objects = store
            .names()
            .into_iter()
            .filter_map(|name| store.object(&name));
        objects.all(|bytes| !String::from_utf8_lossy(&bytes).contains(TOPIC))
    });
}
