//! Benchmarks of share groups (KIP-932): throughput, delivery latency and memory.
//!
//! A [`Member`] sends ShareFetch requests directly. Like Java's consumer, it takes 500 records at a
//! time, and accepts them with its next fetch.

use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tailwater_codec::messages as m;
use tailwater_record::{BatchBuilder, NewRecord};
use tailwater_wire::Flexible;
use uuid::Uuid;

use crate::client::{BrokerClient, SyncProducer, check};
use crate::clock::{now_ns, retry, unix_ms};
use crate::deployment::Deployment;
use crate::histogram::LatencyHistogram;
use crate::machine::in_parallel;
use crate::sample::{END_TO_END, RECORD_CPU, RECORD_RATE, Sample};

pub(crate) const PARTITION_MEMORY: &str = "per share partition, KiB";
const BATCH_RECORDS: usize = 100;
const VALUE: [u8; 100] = [b'v'; 100];

/// Creates a group that starts at the beginning of a topic, and returns the topic's ID.
pub(super) fn create_group(
    deployment: &Deployment,
    group: &str,
    topic: &str,
    partitions: i32,
) -> Result<Uuid> {
    let partitions = (0..partitions).map(|partition_index| m::PartitionStartOffset {
        partition_index,
        start_offset: 0,
    });
    let request = Flexible(m::AlterShareGroupOffsetsRequest {
        group_id: group.into(),
        topics: vec![m::TopicStartOffsets {
            topic_name: topic.into(),
            partitions: partitions.collect(),
        }],
    });

    let mut client = deployment.client();
    client.wait_for_coordinator(group, 0)?;
    retry(|| {
        let mut response = client.call(0, &request)?.0;
        check(response.error_code, "AlterShareGroupOffsets")?;
        let topic = response.responses.pop().context("empty response")?;
        for partition in &topic.partitions {
            check(partition.error_code, "AlterShareGroupOffsets")?;
        }
        Ok(topic.topic_id)
    })
}

/// A member of a share group, with one share session.
struct Member {
    client: BrokerClient,
    /// The next request, which accepts the records of the last response.
    next: Flexible<m::ShareFetchRequest>,
    /// The number of records that the member has acquired and not yet accepted.
    held: i64,
}

impl Member {
    fn new(
        deployment: &Deployment,
        group: &str,
        index: i32,
        topic_id: Uuid,
        partitions: impl Iterator<Item = i32>,
    ) -> Self {
        let partitions = partitions.map(|partition_index| m::AcknowledgePartition {
            partition_index,
            ..Default::default()
        });

        // A member ID has the form of a UUID in base64, which is 22 characters.
        let next = Flexible(m::ShareFetchRequest {
            group_id: Some(group.into()),
            member_id: Some(format!("{index:021}A").into()),
            max_wait_ms: 500,
            min_bytes: 1,
            max_bytes: 50 << 20,
            max_records: 500,
            batch_size: 500,
            topics: vec![m::AcknowledgeTopic {
                topic_id,
                partitions: partitions.collect(),
            }],
            ..Default::default()
        });
        Self {
            client: deployment.client(),
            next,
            held: 0,
        }
    }

    fn send(&mut self) -> Result<()> {
        self.client.send(2, &self.next)
    }

    /// Returns the number of records that the response confirms as accepted.
    fn receive(&mut self) -> Result<i64> {
        let response = self.client.receive::<Flexible<m::ShareFetchRequest>>(2)?.0;
        check(response.error_code, "ShareFetch")?;
        let accepted = std::mem::take(&mut self.held);

        // Accept every acquired record, which is acknowledgement type 1.
        let mut partitions = Vec::new();
        for found in response
            .responses
            .iter()
            .flat_map(|topic| &topic.partitions)
        {
            check(found.error_code, "ShareFetch")?;
            check(found.acknowledge_error_code, "an acknowledgement")?;
            let mut acknowledgement_batches = Vec::new();
            for &m::AcquiredRecords {
                first_offset,
                last_offset,
                delivery_count,
            } in &found.acquired_records
            {
                ensure!(
                    delivery_count == 1,
                    "offset {first_offset} was delivered again"
                );
                self.held += last_offset - first_offset + 1;
                acknowledgement_batches.push(m::AcknowledgementBatch {
                    first_offset,
                    last_offset,
                    acknowledge_types: vec![1],
                });
            }
            partitions.push(m::AcknowledgePartition {
                partition_index: found.partition_index,
                acknowledgement_batches,
            });
        }

        // Prepare the next request, which accepts everything that was just acquired.
        self.next.0.share_session_epoch += 1;
        self.next.0.topics[0].partitions = partitions;
        Ok(accepted)
    }
}

/// Measures the rate at which `members` accept the first 80% of a backlog in ten partitions.
pub(crate) fn throughput(deployment: &mut Deployment, members: i32) -> Result<Sample> {
    // Repeat the measurement on Kafka until the JVM has compiled its code, because the common
    // warm-up has no share groups.
    super::traffic::until_compiled(deployment, None, |deployment| {
        accept_backlog(deployment, members)
    })
}

fn accept_backlog(deployment: &mut Deployment, members: i32) -> Result<Sample> {
    const PARTITIONS: i32 = 10;
    let topic = &deployment.create_topics(PARTITIONS as usize, &[])?[0].name;

    // Build the backlog.
    let mut batch = BatchBuilder::new();
    for _ in 0..BATCH_RECORDS {
        batch.push(NewRecord {
            timestamp: unix_ms(),
            key: None,
            value: Some(&VALUE),
            headers: &[],
        });
    }
    let batch = batch.build();
    let batches = deployment.scaled(2000);
    let mut client = deployment.client();
    for _ in 0..batches {
        let results = client.produce(topic, &Vec::from_iter(0..PARTITIONS), &batch)?;
        for result in results {
            check(result.error_code, "Produce")?;
        }
    }

    // Divide the partitions among the members.
    let id = create_group(deployment, topic, topic, PARTITIONS)?;
    let count = (batches * BATCH_RECORDS) as i64 * i64::from(PARTITIONS) * 4 / 5;
    let all = Vec::from_iter((0..members).map(|index| {
        Member::new(
            deployment,
            topic,
            index,
            id,
            (index % PARTITIONS..PARTITIONS).step_by(members as usize),
        )
    }));

    // All members fetch until they have together accepted `count` records.
    let left = AtomicI64::new(count);
    let began = now_ns();
    let work = |mut member: Member| {
        while left.load(Relaxed) > 0 {
            member.send()?;
            left.fetch_sub(member.receive()?, Relaxed);
        }
        // Return the member, because dropping it would release its records to the others.
        Ok((now_ns() - began, member))
    };
    let (ends, usage) =
        deployment.usage_during(|| deployment.as_client(|| in_parallel(all, work)))?;

    // The first member to stop marks the time at which `count` was reached.
    let ns = ends
        .iter()
        .map(|(elapsed_ns, _)| *elapsed_ns)
        .min()
        .unwrap_or_default();
    Ok(Sample::of(RECORD_RATE, count as f64 * 1e9 / ns as f64)
        .with(RECORD_CPU, usage.cpu_seconds * 1e6 / count as f64))
}

/// Measures the time from a produce request until a waiting member has the record.
pub(crate) fn latency(deployment: &mut Deployment) -> Result<Sample> {
    let topic = &deployment.create_topics(1, &[])?[0];
    let id = create_group(deployment, &topic.name, &topic.name, 1)?;
    let mut producer = SyncProducer::new(topic, VALUE.len())?;
    let mut member = Member::new(deployment, &topic.name, 0, id, 0..1);
    let mut times = LatencyHistogram::default();
    let count = deployment.scaled(500);
    member.next.0.max_wait_ms = 30_000;
    deployment.as_client(|| {
        for _ in 0..count {
            // Give the fetch time to start waiting before the record is produced.
            member.send()?;
            sleep(Duration::from_millis(10));
            times.time(|| producer.produce().and_then(|()| member.receive()))?;
            ensure!(member.held == 1, "the record was not delivered");
        }
        Ok(())
    })?;
    Ok(Sample::default().with_percentiles(END_TO_END, &times))
}

/// Measures the growth of resident memory with 25 groups on 100 partitions, each with one idle
/// member.
pub(crate) fn memory(deployment: &mut Deployment) -> Result<Sample> {
    const PARTITIONS: i32 = 100;
    let topic = &deployment.create_topics(PARTITIONS as usize, &[])?[0].name;
    let groups = deployment.scaled(25);
    let join = |index| {
        let group = format!("{topic}-{index}");
        let mut member = Member::new(
            deployment,
            &group,
            0,
            create_group(deployment, &group, topic, PARTITIONS)?,
            0..PARTITIONS,
        );
        member.next.0.max_wait_ms = 30;
        member.send()?;
        member.receive().map(|_| member)
    };
    // The first half warms up the coordinators and the buffers.
    let _first = (0..groups).map(join).collect::<Result<Vec<_>>>()?;
    let before_mb = deployment.memory_mb("VmRSS");
    let _second = (groups..2 * groups).map(join).collect::<Result<Vec<_>>>()?;
    let kib = (deployment.memory_mb("VmRSS") - before_mb) * 1e6 / 1024.0;
    Ok(Sample::of(
        PARTITION_MEMORY,
        kib / groups as f64 / f64::from(PARTITIONS),
    ))
}
