//! Tests of `tailwater_client` against the simulated server, where timeouts pass instantly and the
//! broker can be killed at any point.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_client::{
    Address, Client, Config, Consumer, Error, Fetched, Member, NewTopic, OffsetQuery, Producer,
    ProducerConfig, Record, TopicPartition,
};
use tailwater_client_shards::OnShard;
use tailwater_shards::sleep;

use crate::cluster::{Cluster, addr, config};

const WAIT: Duration = Duration::from_millis(500);

async fn connect() -> Client<OnShard> {
    let bootstrap = Address {
        host: addr().ip().to_string(),
        port: addr().port(),
    };
    let config = Config::new(vec![bootstrap]);
    Client::connect(OnShard, config)
        .await
        .expect("the client connects")
}

async fn create(name: &str, partitions: i32) -> Arc<str> {
    let topic = NewTopic {
        name: name.to_owned(),
        partitions: Some(partitions),
        ..NewTopic::default()
    };
    let made = connect().await.create_topic(&topic, false).await;
    made.expect("a new topic");
    Arc::from(name)
}

fn record(number: usize) -> Record {
    Record {
        value: Some(Bytes::from(number.to_string())),
        ..Record::default()
    }
}

async fn write(topic: &Arc<str>, partition: i32, numbers: std::ops::Range<usize>) {
    let mut producer = Producer::new(connect().await, ProducerConfig::default());
    for number in numbers {
        let sent = producer.send(topic, Some(partition), &record(number)).await;
        sent.expect("the produce succeeds");
    }
    producer.flush().await.expect("the produce succeeds");
}

fn numbers(fetched: &[Fetched]) -> Vec<usize> {
    let records = fetched.iter().flat_map(|of| &of.records);
    let values = records.map(|record| record.value.clone().unwrap_or_default());
    values
        .map(|value| std::str::from_utf8(&value).unwrap().parse().unwrap())
        .collect()
}

#[test]
fn producer_survives_broker_restarts_without_duplicates() {
    const RECORDS: usize = 400;
    let mut cluster = Cluster::start(1, config(2));
    let writing = cluster.simulation.spawn("producer", async {
        let topic = create("t", 3).await;
        let mut producer = Producer::new(connect().await, ProducerConfig::default());
        for number in 0..RECORDS {
            let record = record(number);
            let partition = (number % 3) as i32;
            let sent = producer.send(&topic, Some(partition), &record).await;
            sent.expect("the producer retries until it succeeds");
            producer
                .flush()
                .await
                .expect("the producer retries until it succeeds");
            sleep(Duration::from_millis(1)).await;
        }
    });
    for _ in 0..4 {
        cluster.simulation.run_for(Duration::from_millis(90));
        cluster = Cluster::start_on(cluster.kill(), config(2));
    }
    cluster.simulation.run_until_done(&writing);
    let reading = cluster.simulation.spawn("consumer", async {
        let topic = Arc::from("t");
        let mut consumer = Consumer::new(connect().await);
        (0..3).for_each(|partition| consumer.assign(&topic, partition, 0));
        let mut read = Vec::new();
        while read.len() < RECORDS {
            read.extend(numbers(
                &consumer.poll(WAIT).await.expect("the poll succeeds"),
            ));
        }
        read.sort_unstable();
        read
    });
    let read = cluster.simulation.run_until_done(&reading);
    assert_eq!(read, (0..RECORDS).collect::<Vec<_>>());
}

#[test]
fn failing_partition_loses_no_records_of_others() {
    let mut cluster = Cluster::start(2, config(2));
    let reading = cluster.simulation.spawn("consumer", async {
        let topic = create("t", 2).await;
        write(&topic, 0, 0..5).await;
        let mut consumer = Consumer::new(connect().await);
        consumer.assign(&topic, 0, 0);
        consumer.assign(&topic, 1, 99);
        for _ in 0..3 {
            let failed = consumer.poll(WAIT).await;
            assert!(matches!(failed, Err(Error::Broker(_))), "{failed:?}");
        }
        // If no record is as recent as the reset timestamp, the consumer resets to the log end, not
        // the log start.
        write(&topic, 1, 5..8).await;
        consumer.reset = Some(OffsetQuery::At(i64::MAX / 2));
        let read = numbers(&consumer.poll(WAIT).await.expect("the poll succeeds"));
        (read, consumer.positions()[&TopicPartition::new(topic, 1)])
    });
    let (read, at) = cluster.simulation.run_until_done(&reading);
    assert_eq!((read, at), ((0..5).collect(), 3));
}

#[test]
fn group_consumes_added_partitions() {
    let mut cluster = Cluster::start(3, config(2));
    let reading = cluster.simulation.spawn("member", async {
        let topic = create("t", 1).await;
        let topics = [Arc::clone(&topic)];
        let member = Member::join(connect().await, "readers", &topics, OffsetQuery::Earliest).await;
        let mut member = member.expect("a group");
        write(&topic, 0, 0..5).await;
        let added = connect().await.add_partitions("t", 3, false).await;
        added.expect("more partitions");
        write(&topic, 2, 5..9).await;
        let mut read = Vec::new();
        while read.len() < 9 {
            read.extend(numbers(
                &member.poll(WAIT).await.expect("the poll succeeds"),
            ));
        }
        member.leave().await.expect("the member leaves");
        let lag = connect()
            .await
            .lag("readers")
            .await
            .expect("the lag is returned");
        (read, lag.values().map(|lag| lag.offsets()).sum::<i64>())
    });
    let (read, lag) = cluster.simulation.run_until_done(&reading);
    assert_eq!((read, lag), ((0..9).collect(), 0));
}

#[test]
fn produce_to_unknown_partition_fails_fast() {
    let mut cluster = Cluster::start(4, config(1));
    let writing = cluster.simulation.spawn("producer", async {
        let topic = create("t", 2).await;
        let mut producer = Producer::new(connect().await, ProducerConfig::default());
        producer.send(&topic, Some(2), &record(0)).await
    });
    let before = cluster.simulation.now();
    let sent = cluster.simulation.run_until_done(&writing);
    assert!(matches!(sent, Err(Error::Usage(_))), "{sent:?}");
    assert!(cluster.simulation.now() - before < Duration::from_secs(5));
}
