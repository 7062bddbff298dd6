//! Runs a broker inside this program, produces two records and reads them back:
//! `cargo run --example embedded`.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

use std::error::Error;
use std::time::Duration;

use tailwater::Broker;
use tailwater::client::{Consumer, Producer, ProducerConfig, Record, block_on};

fn main() -> Result<(), Box<dyn Error>> {
    // Use `data_dir("data")` instead of `in_memory()` to keep the records.
    let broker = Broker::builder().in_memory().start()?;
    println!("listening on {}", broker.address());

    let topic = "greetings".into();
    let mut producer = Producer::new(broker.client()?, ProducerConfig::default());
    for text in ["hello", "world"] {
        let record = Record {
            value: Some(text.into()),
            timestamp: -1,
            ..Record::default()
        };
        block_on(producer.send(&topic, Some(0), &record))?;
    }
    block_on(producer.flush())?;

    let mut consumer = Consumer::new(broker.client()?);
    consumer.assign(&topic, 0, 0);
    for fetched in block_on(consumer.poll(Duration::from_secs(5)))? {
        for record in fetched.records {
            let value = record.value.unwrap_or_default();
            println!("{} {}", record.offset, String::from_utf8_lossy(&value));
        }
    }
    Ok(broker.shutdown()?)
}
