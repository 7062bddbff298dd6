//! Produces a record with rust-rdkafka, and consumes it in a group.
#![allow(clippy::print_stdout, reason = "the example prints its result")]

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::{ClientConfig, Message};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", std::env::var("KAFKA_BOOTSTRAP")?);

    // This ignores failed deliveries. To see them, use `FutureProducer` or a `ProducerContext`.
    let producer: BaseProducer = config.clone().set("enable.idempotence", "true").create()?;
    let record = BaseRecord::<(), _>::to("hello-rust").payload("hello");
    producer.send(record).map_err(|(error, _)| error)?;
    producer.flush(std::time::Duration::from_secs(30))?;

    config.set("group.id", "hello-rust");
    let consumer: BaseConsumer = config.set("auto.offset.reset", "earliest").create()?;
    consumer.subscribe(&["hello-rust"])?;
    let message = consumer.iter().next().ok_or("no record")??;
    println!("{}", message.payload_view::<str>().ok_or("no value")??);
    Ok(())
}
