//! Producing a record with the project's own client.

use std::sync::Arc;

use tailwater_client::{Client, Config, Producer, ProducerConfig, Record, Thread, block_on};

/// Produces one record to partition 0 with acks=all, and returns its partition and offset.
pub fn produce_one(bootstrap: &str, topic: &str, value: &str) -> (i32, i64) {
    let config = Config::new(vec![bootstrap.parse().expect("a valid address")]);
    let client = block_on(Client::connect(Thread::default(), config)).expect("a connection");
    let mut producer = Producer::new(client, ProducerConfig::default());

    let record = Record::new(value.to_owned());
    let mut batches =
        block_on(producer.send(&Arc::from(topic), Some(0), &record)).expect("the record is queued");
    batches.extend(block_on(producer.flush()).expect("the record is acknowledged"));
    (batches[0].partition, batches[0].base_offset)
}
