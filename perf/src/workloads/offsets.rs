//! Benchmarks of a broker with many committed offsets: the time to load them at startup, and the
//! cost of reporting their lag on `/metrics`.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::{OffsetCommitRequest, OffsetFetchRequest};
use rustix::process::Signal;

use super::startup::touch;
use crate::client::{BrokerClient, SyncProducer, check, text};
use crate::clock::{retry, timed};
use crate::deployment::{Deployment, METRICS_REUSE};
use crate::histogram::LatencyHistogram;
use crate::machine::{self, in_parallel};
use crate::sample::{ELAPSED, Sample};

/// The size of every topic. A group commits an offset for each partition.
const PARTITIONS: i32 = 100;
/// The number of times that every offset is committed.
const COMMITS: i64 = 10;
const CONNECTIONS: usize = 16;

/// Commits offsets for 1,000 groups, stops the broker with `signal`, and measures the time from
/// exec until every coordinator serves its groups. `coordinators` is the partition count of the
/// offsets topic.
pub(crate) fn load_time(
    deployment: &mut Deployment,
    coordinators: i32,
    signal: Signal,
) -> Result<Sample> {
    let topic = &deployment.create_topics(PARTITIONS as usize, &[])?[0].name;
    let groups = Vec::from_iter((0..deployment.scaled(1000)).map(|index| format!("load-{index}")));
    deployment.client().wait_for_coordinator(&groups[0], 0)?;
    for offset in 1..=COMMITS {
        in_parallel(groups.chunks(groups.len().div_ceil(CONNECTIONS)), |chunk| {
            let mut client = deployment.client();
            for group in chunk {
                retry(|| commit(&mut client, group, topic, offset))?;
            }
            Ok(())
        })?;
    }
    // Querying one group per coordinator shows when that coordinator has loaded.
    let probes = BTreeMap::from_iter(
        groups
            .iter()
            .map(|group| (coordinator(group, coordinators), group)),
    );
    let listening_ms = deployment.restart(signal)?;
    let mut client = deployment.client();
    let wait = |group: &&String| retry(|| committed(&mut client, group, topic, 0)).map(drop);
    let loading_ms = timed(|| probes.values().try_for_each(wait))?.elapsed_ms;
    let cpu_ms = deployment.total(machine::cpu_ns) / 1e6;

    // Check that the restart lost no commit.
    for group in &groups {
        for partition in [0, PARTITIONS - 1] {
            let offset = committed(&mut client, group, topic, partition)?;
            ensure!(offset == COMMITS, "{group} has the stale offset {offset}");
        }
    }

    let mut snapshots = machine::files_below(deployment.dir());
    snapshots.retain(|(path, _)| path.ends_with("snapshot"));
    let snapshot_bytes: u64 = snapshots.iter().map(|(_, file)| file.len()).sum();
    Ok(Sample::of(ELAPSED, listening_ms + loading_ms)
        .with("first response, ms", listening_ms)
        .with("broker CPU, ms", cpu_ms)
        .with("snapshots, MB", snapshot_bytes as f64 / 1e6))
}

/// Measures scrapes of `/metrics` with a group that lags on 10,000 partitions, and produce latency
/// meanwhile.
pub(crate) fn scrape(deployment: &mut Deployment) -> Result<Sample> {
    const GROUP: &str = "lagging";
    deployment.enable_admin()?;

    // Create the lag: every partition has one record, and the committed offset 0.
    let mut client = deployment.client();
    client.wait_for_coordinator(GROUP, 0)?;
    for _ in 0..deployment.scaled(100) {
        let topic = &deployment.create_topics(PARTITIONS as usize, &[])?[0];
        touch(topic)?;
        retry(|| commit(&mut client, GROUP, &topic.name, 0))?;
    }

    // Alternate between producing alone, until the cached page expires, and during a scrape.
    let mut producer = SyncProducer::new(&deployment.create_topics(1, &[])?[0], 1024)?;
    let mut between = LatencyHistogram::default();
    let mut during = LatencyHistogram::default();
    let mut scrapes = LatencyHistogram::default();
    let mut page = String::new();
    for _ in 0..deployment.scaled(30) {
        page = deployment.as_client(|| {
            between.repeat_for(METRICS_REUSE, || producer.produce())?;
            std::thread::scope(|scope| {
                let scraper = scope.spawn(|| scrapes.time(|| deployment.metrics()));
                while !scraper.is_finished() {
                    during.time(|| producer.produce())?;
                }
                machine::join(scraper)
            })
        })?;
        ensure!(page.contains(GROUP), "the page has no consumer lag");
    }

    Ok(Sample::of_latency(&scrapes)
        .with_percentiles("produce between scrapes", &between)
        .with_percentiles("produce during a scrape", &during)
        .with("lines", page.lines().count() as f64))
}

/// Commits `offset` for all partitions, as a non-member.
fn commit(client: &mut BrokerClient, group: &str, topic: &str, offset: i64) -> Result<()> {
    let partition = OffsetCommitRequestPartition::default().with_committed_offset(offset);
    let partitions = (0..PARTITIONS).map(|index| partition.clone().with_partition_index(index));
    let topic = OffsetCommitRequestTopic::default()
        .with_name(text(topic))
        .with_partitions(partitions.collect());
    let request = OffsetCommitRequest::default()
        .with_group_id(text(group))
        .with_topics(vec![topic]);
    let topics = client.call(5, &request)?.topics;
    let mut results = topics.iter().flat_map(|topic| &topic.partitions);
    results.try_for_each(|result| check(result.error_code, "OffsetCommit"))
}

/// Returns a group's committed offset for one partition.
fn committed(client: &mut BrokerClient, group: &str, topic: &str, partition: i32) -> Result<i64> {
    let topic = OffsetFetchRequestTopic::default()
        .with_name(text(topic))
        .with_partition_indexes(vec![partition]);
    let request = OffsetFetchRequest::default()
        .with_group_id(text(group))
        .with_topics(Some(vec![topic]));
    let response = client.call(5, &request)?;
    check(response.error_code, "OffsetFetch")?;
    let mut results = response.topics.iter().flat_map(|topic| &topic.partitions);
    let result = results.next().context("empty OffsetFetch response")?;
    check(result.error_code, "OffsetFetch")?;
    Ok(result.committed_offset)
}

/// Returns a group's coordinator partition, from Java's `hashCode` of the group id.
fn coordinator(group: &str, coordinators: i32) -> i32 {
    let hash = group.bytes().fold(0_i32, |hash, byte| {
        hash.wrapping_mul(31).wrapping_add(i32::from(byte))
    });
    (hash & i32::MAX) % coordinators
}
