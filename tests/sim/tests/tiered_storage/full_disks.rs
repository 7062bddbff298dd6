//! Disks that are much smaller than what is written to them. Topics have the default retention and
//! segment size, and the tasks their default intervals, so only a lack of space frees anything.

use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_record::BatchBuilder;
use tailwater_shards::Counter;
use tailwater_sim::BucketFault;
use tailwater_sim::cluster::{
    ClusterSpec, CoordinatorKey, Isolation, PartitionName, RequestError, ResponseError, build_batch,
};

use crate::fixture::{A, B, BROKER, C, PARTITION, TOPIC, Tiered, cluster_spec, ms};
use crate::log_capture::assert_not_logged;

const HYBRID: (&str, &str) = ("remote.storage.enable", "true");
const DISKLESS: (&str, &str) = ("storage.mode", "diskless");
const LOCAL: PartitionName<'static> = ("local", 0);

const RECORD_BYTES: usize = 50_000;
/// The space that a small disk has above its reserve.
const SPARE_BYTES: u64 = 4 << 20;
/// The number of records that would fill a small disk.
const DISK_RECORDS: usize = SPARE_BYTES as usize / RECORD_BYTES;

/// Servers with small disks, and the offsets of the records that they have acknowledged.
struct SmallDisks {
    tiered: Tiered,
    acknowledged: BTreeMap<PartitionName<'static>, Vec<i64>>,
}

impl SmallDisks {
    /// Starts the nodes of `spec` with two shards each, and waits until they use the bucket.
    fn start(mut spec: ClusterSpec) -> Self {
        spec.shards.fill(2);
        let mut tiered = Tiered::new(spec, false);
        tiered.check_interval = ms(20);
        for node in tiered.node_ids() {
            let config = tiered.config_mut(node);
            config.wal_bytes = 1 << 20;
            let remote = config.remote.as_mut().unwrap();
            remote.piece_bytes = 256 << 10;
            remote.read_bytes = 128 << 10;
            remote.memory_bytes = 8 << 20;
            remote.task_interval_ms = 30_000;
            remote.roll_ms = 3_600_000;
            remote.sweep_interval_ms = 3_600_000;
        }
        let mut tiered = tiered.started();
        tiered.run_for(ms(45_000));
        Self {
            tiered,
            acknowledged: BTreeMap::new(),
        }
    }

    fn shrink(&mut self, nodes: &[i32]) {
        for node in nodes {
            let reserve_bytes = self.tiered.config_mut(*node).disk_reserve_bytes;
            self.tiered.fill_disk(*node, reserve_bytes + SPARE_BYTES);
        }
        // Let the nodes measure their disks, as they would have on disks that were always small.
        self.tiered.run_for(ms(1_100));
    }

    /// Sends one record with acks=all, without retries.
    fn send(&mut self, tp: PartitionName<'static>) -> Result<(), RequestError> {
        let node = self.tiered.leader(tp.0, tp.1).unwrap_or(BROKER);
        let offset = self.tiered.run(async move |client| {
            let batch = build_batch(BatchBuilder::new(), [("key", vec![b'.'; RECORD_BYTES])]);
            client.timeout = Duration::from_secs(50);
            client.produce(node, tp, -1, None, batch).await
        })?;
        self.acknowledged.entry(tp).or_default().push(offset);
        Ok(())
    }

    /// Sends `count` records to `partitions` in turn, and requires that none is rejected.
    fn write(&mut self, partitions: &[PartitionName<'static>], count: usize) {
        for (number, tp) in partitions.iter().cycle().take(count).enumerate() {
            if let Err(error) = self.send(*tp) {
                let message = format!("record {number} was rejected by {tp:?}: {error:?}");
                self.tiered.fail(&message);
            }
        }
    }

    /// Creates a topic with `count` partitions, and waits until each has accepted a record.
    fn create(
        &mut self,
        topic: &'static str,
        count: i32,
        replicas: &[i32],
        configs: &[(&str, &str)],
    ) -> Vec<PartitionName<'static>> {
        let assignment: Vec<_> = (0..count).map(|_| replicas).collect();
        self.tiered.create_topic(topic, &assignment, configs);
        for index in 0..count {
            let offset = self.tiered.produce(topic, index, "first");
            self.acknowledged.insert((topic, index), vec![offset]);
        }
        (0..count).map(|index| (topic, index)).collect()
    }

    fn local_log_start(&self, node: i32, (topic, index): PartitionName<'_>) -> i64 {
        let mut start = 0;
        self.tiered.for_each_broker(node, |broker| {
            let id = broker.image().topic(topic).unwrap().id;
            if let Some(replica) = broker.replica(tailwater_storage::TopicPartition::new(id, index))
            {
                start = replica.local_log_start();
            }
        });
        start
    }

    fn check_logs(&mut self) {
        for (tp, offsets) in &self.acknowledged {
            let records = self.tiered.consume(tp.0, tp.1, Isolation::ReadCommitted);
            let found: Vec<_> = records.iter().map(|record| record.offset).collect();
            assert_eq!(&found, offsets, "{tp:?}");
        }
        self.tiered.check_no_alarm();
    }
}

/// Writes three times the disks' size to a topic, and then most of it to a local one.
fn outgrow_the_disks(spec: ClusterSpec, nodes: &[i32], partitions: i32, mode: (&str, &str)) {
    let mut disks = SmallDisks::start(spec);
    let replicas = if mode == DISKLESS { &nodes[..1] } else { nodes };
    let tiered = disks.create(TOPIC, partitions, replicas, &[mode]);
    disks.create(LOCAL.0, 1, nodes, &[]);
    disks.shrink(nodes);

    disks.write(&tiered, 3 * DISK_RECORDS);
    disks.write(&[LOCAL], DISK_RECORDS / 2);
    disks.write(&tiered, DISK_RECORDS);

    disks.check_logs();
    for node in replicas {
        assert!(disks.tiered.counter(*node, Counter::RemoteEvictedBytes) > 2 * SPARE_BYTES);
    }
    assert_not_logged("rejecting produce requests");
}

#[test]
fn standalone_broker_evicts_instead_of_rejecting() {
    for mode in [HYBRID, DISKLESS] {
        for partitions in [1, 20] {
            outgrow_the_disks(ClusterSpec::standalone(), &[BROKER], partitions, mode);
        }
    }
}

#[test]
fn leaders_and_followers_evict_instead_of_rejecting() {
    for (mode, partitions) in [(HYBRID, 1), (HYBRID, 10), (DISKLESS, 3)] {
        outgrow_the_disks(cluster_spec(), &[A, B, C], partitions, mode);
    }
}

#[test]
fn follower_with_the_only_small_disk_makes_its_leader_upload() {
    let mut disks = SmallDisks::start(cluster_spec());
    disks.create(
        TOPIC,
        1,
        &[A, B, C],
        &[HYBRID, ("min.insync.replicas", "3")],
    );
    disks.shrink(&[C]);

    disks.write(&[PARTITION], 3 * DISK_RECORDS);
    assert_eq!(disks.local_log_start(A, PARTITION), 0);
    assert!(disks.local_log_start(C, PARTITION) > 0);
    disks.check_logs();
}

#[test]
fn follower_skips_an_uploaded_segment_that_is_larger_than_its_disk() {
    let mut disks = SmallDisks::start(cluster_spec());
    disks.create(TOPIC, 1, &[A, B, C], &[HYBRID]);
    disks.shrink(&[C]);
    disks.tiered.stop(C);
    disks.write(&[PARTITION], 2 * DISK_RECORDS);

    disks.tiered.start(C);
    disks.tiered.wait_for_isr(TOPIC, 0, &[A, B, C]);
    assert_eq!(disks.tiered.counter(C, Counter::RemoteReplicaAttaches), 1);
    disks.write(&[PARTITION], 5);
    disks.check_logs();
}

#[test]
fn producer_that_outpaces_the_bucket_waits() {
    let mut disks = SmallDisks::start(ClusterSpec::standalone());
    disks.create(TOPIC, 1, &[BROKER], &[HYBRID]);
    disks.shrink(&[BROKER]);
    disks.tiered.bucket.inject(BucketFault::Slow(ms(1_000)));

    disks.write(&[PARTITION], 3 * DISK_RECORDS);
    assert!(disks.tiered.counter(BROKER, Counter::RemoteEvictionWaits) > 0);
    disks.tiered.bucket.heal();
    disks.check_logs();
}

#[test]
fn oldest_segments_of_any_shard_are_evicted_first() {
    let mut disks = SmallDisks::start(ClusterSpec::standalone());
    let partitions = disks.create(TOPIC, 4, &[BROKER], &[HYBRID, ("segment.ms", "1000")]);
    for tp in partitions.iter().rev() {
        disks.write(&[*tp], 20);
        disks.tiered.run_for(ms(61_000));
    }

    // The four segments take 4 MB. With 1 MB of free space, one has to go.
    disks.tiered.fill_disk(BROKER, 2 << 20);
    disks.tiered.run_for(ms(3_000));
    let is_evicted = |tp: &PartitionName<'_>| disks.local_log_start(BROKER, *tp) > 1;
    let evicted: Vec<_> = partitions.iter().copied().filter(is_evicted).collect();
    assert_eq!(evicted, [(TOPIC, 3)]);
    disks.check_logs();
}

#[test]
fn copies_are_evicted_while_uploads_are_paused() {
    let mut disks = SmallDisks::start(cluster_spec());
    disks.create(TOPIC, 1, &[A, B, C], &[HYBRID, ("segment.ms", "1000")]);
    disks.create(LOCAL.0, 1, &[A, B, C], &[]);
    disks.shrink(&[A, B, C]);
    disks.write(&[PARTITION], DISK_RECORDS / 3);
    disks.tiered.run_for(ms(91_000));
    disks
        .tiered
        .set_config(&[("remote.log.copy.disable", "true")]);

    disks.write(&[LOCAL], DISK_RECORDS * 3 / 4);
    disks.check_logs();
}

#[test]
fn disk_that_fills_in_an_outage_keeps_its_records_and_is_freed_afterwards() {
    for restarts in [false, true] {
        let mut disks = SmallDisks::start(ClusterSpec::standalone());
        disks.create(TOPIC, 1, &[BROKER], &[HYBRID]);
        disks.shrink(&[BROKER]);
        disks.tiered.bucket.inject(BucketFault::Down);

        let rejection = (0..2 * DISK_RECORDS).find_map(|_| disks.send(PARTITION).err());
        let storage_error = RequestError::Code(ResponseError::KafkaStorageError);
        assert_eq!(rejection, Some(storage_error));
        disks.tiered.run_for(ms(120_000));
        assert_eq!(disks.local_log_start(BROKER, PARTITION), 0);

        if restarts {
            disks.tiered.kill(BROKER);
            disks.tiered.bucket.heal();
            disks.tiered.restart(BROKER);
        } else {
            disks.tiered.bucket.heal();
            disks.tiered.run_for(ms(5_000));
        }
        disks.write(&[PARTITION], DISK_RECORDS);
        disks.check_logs();
    }
}

/// Markers do not wait for space. Evicting them must not keep producers waiting for ever.
#[test]
fn disk_that_is_full_of_other_data_is_reported_while_markers_arrive() {
    let mut disks = SmallDisks::start(ClusterSpec::standalone());
    disks.create(TOPIC, 1, &[BROKER], &[HYBRID]);
    let tiered = &mut disks.tiered;
    let producer = tiered.retry("initialize a producer", async |client| {
        let key = CoordinatorKey::Transaction("id");
        let node = client.find_coordinator(key).await?;
        client.init_producer(node, Some("id"), false).await
    });
    tiered.spawn(async move |client| {
        loop {
            _ = client
                .add_partition_to_txn(BROKER, &producer, PARTITION)
                .await;
            _ = client.end_txn(BROKER, &producer, false).await;
            tailwater_shards::sleep(ms(500)).await;
        }
    });

    tiered.run_for(ms(2_000));
    tiered.fill_disk(BROKER, 900 << 10);
    tiered.wait_until("the disk to count as full", ms(15_000), |cluster| {
        let mut is_full = false;
        cluster.for_each_broker(BROKER, |broker| is_full |= broker.is_disk_full());
        is_full
    });
}

#[test]
pub(crate) fn diskless_partition_leaves_the_disk_that_stays_full() {
    let mut tiered = Tiered::new(ClusterSpec::new(3), false).started();
    tiered.create_topic(TOPIC, &[&[3]], &[DISKLESS]);
    tiered.write();
    for node in 1..=3 {
        tiered.fill_disk(node, 512 << 10);
        tiered.run_for(ms(15_000));
    }
    assert!(tiered.send(3, -1, "rejected").is_err());

    tiered.repair_disk(1);
    tiered.repair_disk(2);
    tiered.wait_for("the partition to leave the full disk", |tiered| {
        tiered.leader(TOPIC, 0).is_some_and(|leader| leader != 3)
    });
    tiered.write();
    tiered.check_log();
}
