//! Benchmarks of transactions: their rate, the commit latency, and the latency to a
//! `read_committed` consumer.
//!
//! The producers send their requests directly, as clients do with `transaction.version` 2
//! (KIP-890). The first Produce then adds its partition to the transaction. After
//! CONCURRENT_TRANSACTIONS, a producer retries in 20 ms.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    EndTxnRequest, InitProducerIdRequest, ProduceRequest, ProducerId, TransactionalId,
};
use kafka_protocol::protocol::Request;
use tailwater_record::{BatchBuilder, NewRecord};

use crate::client::{BrokerClient, SyncConsumer, check, text};
use crate::clock::unix_ms;
use crate::deployment::{Deployment, Topic};
use crate::histogram::LatencyHistogram;
use crate::load::frames::SplitMix64;
use crate::machine::in_parallel;
use crate::sample::{END_TO_END, Sample};

const VALUE_BYTES: usize = 100;
const PARTITIONS: usize = 8;
/// COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, NOT_COORDINATOR,
/// CONCURRENT_TRANSACTIONS.
const RETRIABLE_ERRORS: [i16; 4] = [14, 15, 16, 51];
const READY_MAX: Duration = Duration::from_secs(60);
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// Creates a topic. The first time, also warms up the coordinator.
fn prepare(deployment: &mut Deployment) -> Result<Topic> {
    deployment.prepare_once("transactions", |deployment| {
        let topic = &deployment.create_topics(1, &[])?[0];
        let duration = deployment.testbed.settings.warm_up / 6;
        Producer::init(topic, 0)?
            .run(1, Instant::now() + duration)
            .map(drop)
    })?;
    Ok(deployment.create_topics(PARTITIONS, &[])?.swap_remove(0))
}

/// Runs concurrent producers, each committing transactions of `records` records back to back.
pub(crate) fn rate(
    deployment: &mut Deployment,
    producers: usize,
    records: usize,
) -> Result<Sample> {
    let topic = prepare(deployment)?;
    let producers = in_parallel(0..producers, |index| Producer::init(&topic, index))?;

    let began = Instant::now();
    let mut commits = LatencyHistogram::default();
    let end = began + deployment.duration;
    let each =
        deployment.as_client(|| in_parallel(producers, |producer| producer.run(records, end)))?;
    let seconds = began.elapsed().as_secs_f64();
    for times in &each {
        commits.merge(times);
    }
    Ok(Sample::of("transactions/s", commits.len() as f64 / seconds)
        .with_percentiles("commit", &commits))
}

/// Measures the time from sending a transaction's only record until a `read_committed` consumer
/// receives it.
pub(crate) fn read_committed(deployment: &mut Deployment) -> Result<Sample> {
    let topic = prepare(deployment)?;
    let mut producer = Producer::init(&topic, 0)?;
    let mut consumer = SyncConsumer::new(topic.leader, &topic.name, 0, 10_000);
    consumer.frame.set_read_committed();
    let round_trip = || {
        let began = Instant::now();
        // The fetch is already waiting when the record arrives.
        consumer.send()?;
        producer.produce(1)?;
        producer.commit()?;
        while !consumer.receive()? {
            ensure!(began.elapsed() < READY_MAX, "the record did not arrive");
            consumer.send()?;
        }
        Ok(())
    };
    let mut times = LatencyHistogram::default();
    deployment.as_client(|| times.repeat_for(deployment.duration, round_trip))?;
    Ok(Sample::default().with_percentiles(END_TO_END, &times))
}

/// A transactional producer for one partition.
struct Producer<'a> {
    client: BrokerClient,
    topic: &'a str,
    partition: i32,
    name: TransactionalId,
    id: ProducerId,
    epoch: i16,
    noise: SplitMix64,
}

impl<'a> Producer<'a> {
    fn init(topic: &'a Topic, index: usize) -> Result<Self> {
        let name: TransactionalId = text(&format!("perf-{index}"));
        let mut client = BrokerClient::new(topic.leader);
        client.wait_for_coordinator(&name, 1)?;
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(name.clone()))
            .with_transaction_timeout_ms(60_000);
        let response = call(&mut client, 4, &request, |response| response.error_code)?;
        Ok(Self {
            client,
            topic: &topic.name,
            partition: (index % topic.partitions) as i32,
            name,
            id: response.producer_id,
            epoch: response.producer_epoch,
            noise: SplitMix64::new(index as u64),
        })
    }

    /// Runs transactions until `end`, and returns the latencies of their commits.
    fn run(mut self, records: usize, end: Instant) -> Result<LatencyHistogram> {
        let mut commits = LatencyHistogram::default();
        while Instant::now() < end {
            self.produce(records)?;
            commits.time(|| self.commit())?;
        }
        Ok(commits)
    }

    /// Produces one batch, which starts the transaction.
    fn produce(&mut self, records: usize) -> Result<()> {
        let mut batch = BatchBuilder::new();
        for _ in 0..records {
            batch.push(NewRecord {
                timestamp: unix_ms(),
                value: Some(&self.noise.bytes(VALUE_BYTES)),
                ..NewRecord::default()
            });
        }

        // The sequence number is always 0, because each transaction has a new epoch and one batch.
        let batch = batch
            .producer(self.id.0, self.epoch, 0)
            .transactional(true)
            .build();

        let partition = PartitionProduceData::default()
            .with_index(self.partition)
            .with_records(Some(batch.to_vec().into()));
        let topic = TopicProduceData::default()
            .with_name(text(self.topic))
            .with_partition_data(vec![partition]);
        let request = ProduceRequest::default()
            .with_transactional_id(Some(self.name.clone()))
            .with_acks(-1)
            .with_timeout_ms(30_000)
            .with_topic_data(vec![topic]);
        call(&mut self.client, 12, &request, |response| {
            let mut results = response
                .responses
                .iter()
                .flat_map(|topic| &topic.partition_responses);
            results.next().map_or(-1, |result| result.error_code)
        })?;
        Ok(())
    }

    fn commit(&mut self) -> Result<()> {
        let request = EndTxnRequest::default()
            .with_transactional_id(self.name.clone())
            .with_producer_id(self.id)
            .with_producer_epoch(self.epoch)
            .with_committed(true);
        let response = call(&mut self.client, 5, &request, |response| {
            response.error_code
        })?;

        // Transaction version 2 bumps the epoch with every commit.
        self.id = response.producer_id;
        self.epoch = response.producer_epoch;
        Ok(())
    }
}

/// Sends a request, and retries while it fails with a retriable error.
fn call<Q: Request>(
    client: &mut BrokerClient,
    version: i16,
    request: &Q,
    error_code: impl Fn(&Q::Response) -> i16,
) -> Result<Q::Response> {
    let began = Instant::now();
    loop {
        let response = client.call(version, request)?;
        let code = error_code(&response);
        if !RETRIABLE_ERRORS.contains(&code) || began.elapsed() > READY_MAX {
            return check(code, std::any::type_name::<Q>()).map(|()| response);
        }
        std::thread::sleep(RETRY_BACKOFF);
    }
}
