//! Successful and failing restores.

use tailwater_broker::BackupError;
use tailwater_broker::restore::RestoreSource;
use tailwater_encryption::{MasterKey, MasterKeys};
use tailwater_metadata::{Requester, Upsertion};
use tailwater_security::{Acl, NamePattern, Operation, Permission, ResourceType, Token};
use tailwater_shards::sim::{CutKind, CutMoment};
use tailwater_shards::spawn;
use tailwater_sim::BucketFault;
use tailwater_sim::cluster::messages::{
    IncrementalAlterConfigsRequest, incremental_alter_configs_request as alter,
};
use tailwater_sim::cluster::{
    ClusterSpec, ProducerSession, RequestError, SimCluster, build_batch, text,
};
use tailwater_tiered::{Bucket, RemoteError};
use uuid::Uuid;

use super::*;

/// The cluster-wide `log.retention.ms` that [`set_default_retention`] sets.
const RETENTION_MS: i64 = 987_654_321;

pub(super) fn cluster_id(tiered: &Tiered, node: i32) -> Uuid {
    let mut id = Uuid::nil();
    tiered.for_each_broker(node, |broker| id = broker.cluster_id());
    id
}

/// Returns the leader epoch of [`PARTITION`] and a new producer ID.
pub(super) fn epoch_and_producer_id(tiered: &mut Tiered) -> (i32, i64) {
    tiered.retry("get a producer ID", async |client| {
        let leader = client.find_leader(TOPIC, 0).await?;
        Ok((
            leader.epoch,
            client.init_producer(leader.node, None, false).await?.id,
        ))
    })
}

fn set_default_retention(tiered: &mut Tiered) {
    const BROKER_RESOURCE: i8 = 4;
    tiered.retry("set the default retention", async |client| {
        let config = alter::AlterableConfig::default()
            .with_name(text("log.retention.ms"))
            .with_value(Some(text(&RETENTION_MS.to_string())));
        let resource = alter::AlterConfigsResource::default()
            .with_resource_type(BROKER_RESOURCE)
            .with_configs(vec![config]);
        let request = IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
        RequestError::check(client.call(1, 1, &request).await?.responses[0].error_code)
    });
}

fn check_default_retention(tiered: &Tiered, node: i32) {
    let image = tiered.image(node).unwrap();
    assert_eq!(
        image.topic(TOPIC).unwrap().config.retention_ms,
        RETENTION_MS
    );
}

/// Adds a user with an ACL, a SCRAM credential and a delegation token.
fn add_user(tiered: &Tiered) {
    tiered.for_each_broker(BROKER, |broker| {
        let acl = Acl {
            resource: ResourceType::Topic,
            pattern: NamePattern::Literal,
            name: TOPIC.into(),
            principal: "User:alice".into(),
            host: "*".into(),
            operation: Operation::Read,
            permission: Permission::Allow,
        };
        let user = Upsertion {
            user: "alice".into(),
            mechanism: 1,
            iterations: 4096,
            salt: vec![1; 16],
            salted: vec![2; 32],
        };
        let now_ms = wall_clock_ms();
        let token = Token {
            id: "token".into(),
            owner: "User:alice".into(),
            requester: "User:alice".into(),
            renewers: vec!["User:bob".into()],
            issued_ms: now_ms,
            expires_ms: now_ms + 3_600_000,
            max_ms: now_ms + 7_200_000,
        };
        let broker = broker.clone();
        spawn("add user", async move {
            broker
                .create_token(Requester::Administrator, token)
                .await
                .unwrap();
            broker.create_acls(vec![acl]).await.unwrap();
            broker
                .alter_credentials(Vec::new(), vec![user])
                .await
                .unwrap();
        })
        .detach();
    });
}

fn check_user(tiered: &Tiered) {
    let image = tiered.image(BROKER).unwrap();
    assert_eq!(image.security().acls.iter().count(), 1);
    assert_eq!(image.security().mechanisms_of("alice").count(), 1);
    assert_eq!(image.security().tokens.values().count(), 1);
}

fn check_wal_dir(tiered: &Tiered, dir: &str) {
    let mut files = tiered.machine(BROKER).files();
    files.retain(|(path, _)| path.extension().is_some_and(|extension| extension == "wal"));
    assert!(
        !files.is_empty() && files.iter().all(|(path, _)| path.starts_with(dir)),
        "{files:?}"
    );
}

#[test]
fn restores_metadata_records_and_offsets_and_then_continues() {
    let mut tiered = Tiered::standalone();
    add_user(&tiered);
    set_default_retention(&mut tiered);
    tiered.create_topic("plain", &[&[BROKER]], &[("retention.ms", "123456")]);
    tiered.produce("plain", 0, "lost");
    commit_offset(&mut tiered, ("plain", 0), 1);
    populate(&mut tiered, &[BROKER]);
    commit_offset(&mut tiered, (TABLE, 0), 3);
    wait_for_snapshot(&mut tiered, OFFSETS);
    let id = cluster_id(&tiered, BROKER);
    let records = tiered.image(BROKER).unwrap().backup_records();
    for (end, clamped, wal_dir) in [(6, 2, None), (9, 0, Some("/wal"))] {
        // The bucket never learns of this restart and this record.
        tiered.bucket.inject(BucketFault::Down);
        tiered.kill(BROKER);
        tiered.start(BROKER);
        tiered.produce(TOPIC, 0, "lost");
        let old = epoch_and_producer_id(&mut tiered);
        tiered.config_mut(BROKER).cpus = vec![0, 1];
        tiered.config_mut(BROKER).wal_dir = wal_dir.map(Into::into);
        let report = lose_disks_and_restore(&mut tiered);
        let ends = [TOPIC, TABLE, "plain"].map(|topic| restored(&report, topic));
        assert_eq!(ends.map(|of| of.end_offset), [end, 2, 0]);
        assert_eq!(
            ends.map(|of| of.source),
            [
                RestoreSource::Tiered,
                RestoreSource::Snapshot,
                RestoreSource::None
            ]
        );
        assert_eq!(
            ends.map(|of| of.max_timestamp_ms.is_some()),
            [true, true, false]
        );
        assert_eq!(
            (cluster_id(&tiered, BROKER), report.clamped_offsets),
            (id, clamped)
        );
        assert_eq!(tiered.image(BROKER).unwrap().backup_records(), records);
        check_user(&tiered);
        check_default_retention(&tiered, BROKER);
        check_wal_dir(&tiered, wal_dir.unwrap_or("/data/wal"));
        assert_eq!(tiered.inspect(BROKER, |of| of.size_bytes()), Some(0));
        check_populated(&mut tiered);
        assert_eq!(
            [TABLE, "plain"].map(|topic| committed_offset(&mut tiered, (topic, 0))),
            [2, 0]
        );
        let new = epoch_and_producer_id(&mut tiered);
        assert!(new.0 > old.0 && new.1 > old.1, "{new:?} after {old:?}");
        tiered.write_segments(1);
        tiered.wait_until_offloaded();
        wait_for_snapshot(&mut tiered, OFFSETS);
        tiered.check_bucket();
    }
}

pub(super) fn begin_transaction(tiered: &mut Tiered, id: &'static str) -> ProducerSession {
    let session = tiered.retry("init the producer", async move |client| {
        let node = client
            .find_coordinator(CoordinatorKey::Transaction(id))
            .await?;
        client.init_producer(node, Some(id), true).await
    });
    for topic in [TOPIC, TABLE] {
        let session = session.clone();
        tiered.retry("produce", async move |client| {
            let batch = build_batch(session.batch(0), [(id, id)]);
            client
                .produce(BROKER, (topic, 0), -1, Some(&session), batch)
                .await
        });
    }
    session
}

#[test]
fn aborts_transactions_whose_markers_were_not_uploaded() {
    let mut tiered = Tiered::standalone();
    populate(&mut tiered, &[BROKER]);
    let first = begin_transaction(&mut tiered, "first");
    tiered.run_for(ms(400));
    // The second transaction holds the last stable offset between the first one's record and its
    // marker.
    begin_transaction(&mut tiered, "second");
    tiered.retry("commit", async move |client| {
        client.end_txn(BROKER, &first, true).await
    });
    tiered.run_for(ms(2000));
    let report = lose_disks_and_restore(&mut tiered);
    let found = [TOPIC, TABLE].map(|topic| restored(&report, topic));
    assert_eq!(
        found.map(|of| (of.end_offset, of.aborted_transactions)),
        [(7, 1), (3, 1)]
    );
    assert_eq!(tiered.write(), 8);
    check_populated(&mut tiered);
    tiered.wait_until_offloaded();
    tiered.check_log();
}

#[test]
fn restores_with_only_the_new_key_after_a_rotation() {
    let key = |byte| MasterKey::from_bytes([byte; 32]);
    let mut tiered = Tiered::new(ClusterSpec::standalone(), false);
    let use_keys = |tiered: &mut Tiered, current, previous| {
        tiered
            .bucket
            .set_keys(MasterKeys::new(key(current), previous));
        tiered.cluster.use_bucket(&tiered.bucket);
    };
    use_keys(&mut tiered, 1, Vec::new());
    let mut tiered = tiered.started();
    populate(&mut tiered, &[BROKER]);
    let id = cluster_id(&tiered, BROKER);
    let old = restore_config(&tiered, BROKER);
    tiered.wipe(BROKER);
    use_keys(&mut tiered, 2, vec![key(1)]);
    let config = tiered.bucket.config(50);
    tiered.run(async move |_| Bucket::new(config, id).rotate_keys().await.unwrap());

    let mut without = old.clone();
    let version = tiered.store().version();
    without.remote.keys = None;
    for config in [old, without] {
        let error = try_restore(&mut tiered, config).unwrap().unwrap_err();
        assert!(
            matches!(error, RestoreError::Remote(RemoteError::WrongKey { .. })),
            "{error}"
        );
    }
    assert_eq!(
        (tiered.store().version(), tiered.machine(BROKER).files()),
        (version, Vec::new())
    );
    use_keys(&mut tiered, 2, Vec::new());
    lose_disks_and_restore(&mut tiered);
    check_populated(&mut tiered);
}

#[test]
fn interrupted_restore_cannot_be_served_and_can_be_repeated() {
    interrupt_restores(false);
}

#[test]
fn interrupted_encrypted_restore_cannot_be_served_and_can_be_repeated() {
    interrupt_restores(true);
}

/// Crashes a restore at every third disk operation.
fn interrupt_restores(is_encrypted: bool) {
    let mut tiered = Tiered::new(ClusterSpec::standalone(), is_encrypted).started();
    populate(&mut tiered, &[BROKER]);
    tiered.allow_exit(BROKER, true);
    let id = cluster_id(&tiered, BROKER);
    let seed = tiered.sim.seed();
    let mut rejected = 0;
    let config = RestoreConfig {
        cluster_id: Some(id),
        ..restore_config(&tiered, BROKER)
    };
    for nth in (1 + seed % 3..).step_by(3) {
        tiered.wipe(BROKER);
        // A backup of the killed broker may still be in flight, and a restore rejects a concurrent
        // writer.
        tiered.run_for(crate::fixture::ms(10));
        let kind = [CutKind::Kill, CutKind::PowerCut][((seed + nth) % 2) as usize];
        tiered
            .machine(BROKER)
            .cut_at_io(nth, CutMoment::Completed, kind);
        if let Some(result) = try_restore(&mut tiered, config.clone()) {
            result.unwrap();
            break;
        }
        let has_root = tiered
            .machine(BROKER)
            .read_file("/data/root".as_ref())
            .is_ok();
        if has_root {
            tiered.start(BROKER);
            tiered.wait_for("the startup", |of| {
                of.is_ready(BROKER) || !of.is_running(BROKER)
            });
        }
        // The broker starts only if the crash came after the restore's last step.
        if !tiered.is_running(BROKER) {
            assert!(!has_root || tiered.failure(BROKER).unwrap().contains("has not finished"));
            rejected += u32::from(has_root);
            try_restore(&mut tiered, config.clone()).unwrap().unwrap();
            tiered.start(BROKER);
        }
        check_populated(&mut tiered);
    }
    assert!(rejected > 5, "only {rejected} startups were rejected");
}

#[test]
fn dry_run_and_rejected_restores_change_nothing() {
    let mut tiered = Tiered::standalone();
    populate(&mut tiered, &[BROKER]);
    let id = cluster_id(&tiered, BROKER);
    let other = tiered.add_node(1);
    tiered.allow_new_cluster(other);
    tiered.start(other);
    tiered.wait_for_counter(other, tailwater_shards::Counter::RemoteMetadataBackups);
    tiered.node_ids().for_each(|node| tiered.stop(node));
    let version = tiered.store().version();
    let files = tiered.machine(BROKER).files();
    let any = restore_config(&tiered, BROKER);
    let chosen = RestoreConfig {
        cluster_id: Some(id),
        ..any.clone()
    };

    let error = try_restore(&mut tiered, chosen.clone())
        .unwrap()
        .unwrap_err();
    assert!(error.to_string().contains("not empty"), "{error}");
    assert_eq!(tiered.machine(BROKER).files(), files);
    tiered.wipe(BROKER);
    let error = try_restore(&mut tiered, any).unwrap().unwrap_err();
    assert!(
        matches!(error, RestoreError::Backup(BackupError::SeveralClusters(_))),
        "{error}"
    );
    tiered.bucket.inject(BucketFault::Down);
    try_restore(&mut tiered, chosen.clone())
        .unwrap()
        .unwrap_err();
    tiered.bucket.heal();
    let planned = try_restore(
        &mut tiered,
        RestoreConfig {
            is_dry_run: true,
            ..chosen.clone()
        },
    );
    assert_eq!(
        (tiered.store().version(), tiered.machine(BROKER).files()),
        (version, Vec::new())
    );

    tiered.bucket.inject(BucketFault::Flaky(ms(5)));
    assert_eq!(
        try_restore(&mut tiered, chosen).unwrap().unwrap(),
        planned.unwrap().unwrap()
    );
}

#[test]
fn corrupt_snapshot_fails_the_restore_until_its_partition_is_removed() {
    let mut tiered = Tiered::standalone();
    populate(&mut tiered, &[BROKER]);
    let prefix = format!(
        "/topics/{}/",
        tiered.image(BROKER).unwrap().topic(TABLE).unwrap().id
    );
    tiered.wipe(BROKER);
    tiered.bucket.allow_missing_objects();
    let names = |tiered: &Tiered| {
        tiered
            .store()
            .names()
            .into_iter()
            .filter(|name| name.contains(&prefix))
    };
    tiered.store().insert(
        &names(&tiered).find(|name| name.ends_with(".log")).unwrap(),
        "garbage",
    );
    let config = restore_config(&tiered, BROKER);
    let error = try_restore(&mut tiered, config).unwrap().unwrap_err();
    assert!(
        error.to_string().starts_with("cannot restore table-0"),
        "{error}"
    );
    names(&tiered).for_each(|name| drop(tiered.store().remove(&name)));
    let report = restore_to(&mut tiered, BROKER);
    assert_eq!(
        [TOPIC, TABLE].map(|topic| restored(&report, topic).end_offset),
        [6, 0]
    );
}

#[test]
fn segments_without_a_manifest_fail_the_restore_until_it_is_back() {
    let mut tiered = Tiered::standalone();
    populate(&mut tiered, &[BROKER]);
    let image = tiered.image(BROKER).unwrap();
    tiered.wipe(BROKER);
    tiered.bucket.allow_missing_objects();
    for topic in [TOPIC, TABLE] {
        let prefix = format!("/topics/{}/0/manifests/", image.topic(topic).unwrap().id);
        let mut names = tiered.store().names();
        names.retain(|name| name.contains(&prefix));
        let manifests = Vec::from_iter(
            names
                .iter()
                .map(|name| tiered.store().remove(name).unwrap()),
        );
        let config = restore_config(&tiered, BROKER);
        let error = try_restore(&mut tiered, config).unwrap().unwrap_err();
        let message = error.to_string();
        assert!(
            message.starts_with(&format!("cannot restore {topic}-0"))
                && message.contains("/manifests"),
            "{message}"
        );
        for (name, manifest) in names.iter().zip(manifests) {
            tiered.store().insert(name, manifest);
        }
    }
    lose_disks_and_restore(&mut tiered);
    check_populated(&mut tiered);
}

#[test]
fn lost_cluster_is_restored_to_three_replicas() {
    let mut old = Tiered::cluster();
    set_default_retention(&mut old);
    populate(&mut old, &[A, B, C]);
    let id = cluster_id(&old, A);
    let before = epoch_and_producer_id(&mut old);
    let (
        seed,
        Tiered {
            cluster,
            bucket,
            written,
            ..
        },
    ) = (old.sim.seed(), old);
    drop(cluster);

    let mut cluster = SimCluster::new(seed + 1, cluster_spec());
    cluster.use_bucket(&bucket);
    let mut tiered = Tiered {
        cluster,
        bucket,
        written,
    };
    assert_eq!(
        restored(&restore_to(&mut tiered, 1), TOPIC).replication_factor,
        3
    );
    tiered.config_mut(1).cluster.as_mut().unwrap().convert = true;
    let mut tiered = tiered.started();
    for topic in [TOPIC, TABLE, OFFSETS] {
        tiered.reassign(topic, 0, &[A, B, C]);
        tiered.wait_for_isr(topic, 0, &[A, B, C]);
    }
    assert_eq!(cluster_id(&tiered, B), id);
    check_default_retention(&tiered, B);
    tiered.wipe(A);
    tiered.write_segments(1);
    tiered.wait_until_offloaded();
    check_populated(&mut tiered);
    let after = epoch_and_producer_id(&mut tiered);
    assert!(
        after.0 > before.0 && after.1 > before.1,
        "{after:?} after {before:?}"
    );
    tiered.check_bucket();
}

#[test]
fn repeated_restore_uses_few_leader_epochs() {
    let mut tiered = Tiered::standalone();
    tiered.create(&[]);
    tiered.write_segments(1);
    tiered.wait_until_offloaded();
    let tp = tiered.tp();
    let [first, second] = [(); 2].map(|()| {
        tiered.wipe(BROKER);
        restore_to(&mut tiered, BROKER);
        tiered.bucket.manifest(tp).unwrap().leader_epoch
    });
    assert_eq!(second - first, 100);
}
