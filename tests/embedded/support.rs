//! Brokers and requests that the cases share.

use std::path::Path;
use std::time::Duration;

use tailwater::client::{
    Client, Config, Consumer, Error, NewTopic, Producer, ProducerConfig, Record, Thread, block_on,
};
use tailwater::{Broker, Builder, Engine};

/// The partitions of a topic from [`create_topic`]: enough that each of two shards has some.
pub(crate) const PARTITIONS: i32 = 4;

pub(crate) fn in_memory(engine: Engine) -> Builder {
    Broker::builder().in_memory().engine(engine).shards(2)
}

pub(crate) fn on_disk(engine: Engine, dir: &Path) -> Builder {
    let builder = Broker::builder().data_dir(dir).engine(engine).shards(2);
    builder
        .set("wal-size", "32MiB")
        .set("disk-reserve", "64MiB")
}

pub(crate) fn create_topic(broker: &Broker, name: &str) {
    let topic = NewTopic {
        name: name.to_owned(),
        partitions: Some(PARTITIONS),
        ..NewTopic::default()
    };
    block_on(broker.client().unwrap().create_topic(&topic, false)).unwrap();
}

/// Produces one record with acks=all, retrying for as long as `config` allows.
pub(crate) fn produce_with(
    config: Config,
    topic: &str,
    partition: i32,
    value: &[u8],
) -> Result<(), Error> {
    let client = block_on(Client::connect(Thread::default(), config))?;
    let mut producer = Producer::new(client, ProducerConfig::default());
    let record = Record {
        value: Some(value.to_vec().into()),
        timestamp: -1,
        ..Record::default()
    };
    block_on(producer.send(&topic.into(), Some(partition), &record))?;
    block_on(producer.flush()).map(drop)
}

pub(crate) fn produce(broker: &Broker, topic: &str, partition: i32, value: &str) {
    produce_with(broker.client_config(), topic, partition, value.as_bytes()).unwrap();
}

/// Produces one record to an existing topic, and returns the first error instead of retrying.
pub(crate) fn try_produce(
    broker: &Broker,
    topic: &str,
    partition: i32,
    value: &[u8],
) -> Result<(), Error> {
    let mut config = broker.client_config();
    config.timeout = Duration::ZERO;
    produce_with(config, topic, partition, value)
}

/// Returns the values of a partition that has at least one record, and few enough for one fetch.
pub(crate) fn values(broker: &Broker, topic: &str, partition: i32) -> Vec<String> {
    let mut consumer = Consumer::new(broker.client().unwrap());
    consumer.assign(&topic.into(), partition, 0);
    let fetched = tailwater_kit::eventually("a record", || {
        block_on(consumer.poll(Duration::from_secs(1)))
            .unwrap()
            .pop()
    });
    let text = |record: Record| String::from_utf8(record.value.unwrap().to_vec()).unwrap();
    fetched.records.into_iter().map(text).collect()
}
