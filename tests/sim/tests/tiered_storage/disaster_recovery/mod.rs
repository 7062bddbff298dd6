//! Metadata backups, snapshots of compacted topics, and restores from the bucket alone.

pub(crate) mod backups;
mod clusters;
mod deleted_topics;
mod disk_snapshots;
mod empty_disks;
mod journals;
mod restores;
mod single_topics;
mod snapshots;

use tailwater_broker::restore::{
    RestoreConfig, RestoreError, RestoreReport, RestoredPartition, restore,
};
use tailwater_record::{BatchBuilder, NewRecord};
use tailwater_shards::wall_clock_ms;
use tailwater_sim::cluster::{CoordinatorKey, Isolation, PartitionName, ProducerSession, Record};
use tailwater_storage::{StorageConfig, TopicPartition};

use crate::fixture::*;

/// A compacted topic.
const TABLE: &str = "table";
const OFFSETS: &str = "__consumer_offsets";
const GROUP: &str = "group";
/// The configuration of [`TABLE`]: the cleaner removes everything that it may as soon as it runs.
const COMPACTED: [(&str, &str); 4] = [
    ("cleanup.policy", "compact"),
    ("segment.ms", "100"),
    ("delete.retention.ms", "0"),
    ("min.cleanable.dirty.ratio", "0"),
];

fn restore_config(tiered: &Tiered, node_id: i32) -> RestoreConfig {
    let remote = tiered.bucket.config(50);
    RestoreConfig {
        storage: StorageConfig {
            encryption: remote.keys.clone(),
            wal_bytes: 1 << 20,
            wal_first_file_bytes: 128 << 10,
            disk_reserve_bytes: 1 << 20,
            ..StorageConfig::new("/data")
        },
        remote,
        node_id,
        cluster_id: None,
        topic: None,
        topic_id: None,
        is_cluster: false,
        accepts_journal_loss: false,
        is_dry_run: false,
    }
}

/// Runs a restore on the machine of its node. Returns `None` if the process was killed.
fn try_restore(
    tiered: &mut Tiered,
    config: RestoreConfig,
) -> Option<Result<RestoreReport, RestoreError>> {
    tiered.run_offline(config.node_id, async move || restore(config).await)
}

fn restore_to(tiered: &mut Tiered, node: i32) -> RestoreReport {
    let mut config = restore_config(tiered, node);
    config.storage.wal_dir = tiered.config_mut(node).wal_dir.clone();
    try_restore(tiered, config).unwrap().unwrap()
}

/// Deletes all disks, restores, cuts the power, and starts node 1 as a standalone broker.
pub(crate) fn lose_disks_and_restore(tiered: &mut Tiered) -> RestoreReport {
    tiered.node_ids().for_each(|node| tiered.wipe(node));
    tiered.bucket.heal();
    let report = restore_to(tiered, BROKER);
    tiered.power_off(BROKER);
    tiered.config_mut(BROKER).cluster = None;
    tiered.start(BROKER);
    tiered.wait_until_ready();
    report
}

fn restored<'a>(report: &'a RestoreReport, topic: &str) -> &'a RestoredPartition {
    report
        .partitions
        .iter()
        .find(|of| of.topic == topic)
        .unwrap()
}

fn end_transaction(tiered: &mut Tiered, session: ProducerSession, commits: bool) {
    tiered.retry("end the transaction", async move |client| {
        client.end_txn(BROKER, &session, commits).await
    });
}

/// Writes a value or a tombstone to [`TABLE`].
fn put(tiered: &mut Tiered, key: &'static str, value: Option<&'static str>) {
    tiered.retry("write to the table", async move |client| {
        let record = NewRecord {
            timestamp: wall_clock_ms(),
            key: Some(key.as_bytes()),
            value: value.map(str::as_bytes),
            headers: &[],
        };
        let node = client.find_leader(TABLE, 0).await?.node;
        client
            .produce(
                node,
                (TABLE, 0),
                -1,
                None,
                BatchBuilder::new().record(record).build(),
            )
            .await
    });
}

fn read_table(tiered: &mut Tiered) -> Vec<Record> {
    tiered.consume(TABLE, 0, Isolation::ReadCommitted)
}

/// Waits until the snapshot of each partition of `topic` reaches the high watermark.
fn wait_for_snapshot(tiered: &mut Tiered, topic: &'static str) {
    let metadata = tiered.newest_image().unwrap().topic(topic).unwrap().clone();
    for index in 0..metadata.partitions {
        let end = tiered.retry("list the end offset", async move |client| {
            let leader = client.find_leader(topic, index).await?;
            client
                .list_offset(leader, (topic, index), -1, Isolation::ReadUncommitted)
                .await
        });
        tiered.wait_for("the snapshot", |tiered| {
            let manifest = tiered
                .bucket
                .manifest(TopicPartition::new(metadata.id, index));
            manifest.map_or(0, |manifest| manifest.end_offset()) == end
        });
    }
}

fn commit_offset(tiered: &mut Tiered, partition: PartitionName<'static>, offset: i64) {
    tiered.retry("commit an offset", async move |client| {
        let node = client
            .find_coordinator(CoordinatorKey::Group(GROUP))
            .await?;
        client
            .commit_offset(node, GROUP, ("", -1), partition, offset)
            .await
    });
}

fn committed_offset(tiered: &mut Tiered, partition: PartitionName<'static>) -> i64 {
    tiered.retry("fetch an offset", async move |client| {
        let node = client
            .find_coordinator(CoordinatorKey::Group(GROUP))
            .await?;
        client.fetch_offset(node, GROUP, partition).await
    })
}

/// Creates [`TOPIC`] and [`TABLE`] with records and a committed offset of 2, and waits until all
/// are in the bucket.
fn populate(tiered: &mut Tiered, replicas: &[i32]) {
    tiered.create_on(replicas, &[]);
    tiered.create_topic(TABLE, &[replicas], &COMPACTED);
    put(tiered, "a", Some("1"));
    put(tiered, "b", Some("2"));
    commit_offset(tiered, PARTITION, 2);
    tiered.write_segments(2);
    tiered.wait_until_offloaded();
    wait_for_snapshot(tiered, TABLE);
    wait_for_snapshot(tiered, OFFSETS);
}

fn check_populated(tiered: &mut Tiered) {
    tiered.check_log();
    let values = read_table(tiered).into_iter().map(|record| record.value);
    assert_eq!(Vec::from_iter(values), ["1", "2"]);
    assert_eq!(committed_offset(tiered, PARTITION), 2);
}
