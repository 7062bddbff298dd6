//! Demo data for the playground: ten orders per second until the broker stops.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tailwater_client::{
    Address, Client, Config, NewTopic, Producer, ProducerConfig, Record, Thread, block_on,
};
use tailwater_metadata::error_code::TOPIC_ALREADY_EXISTS;

use super::produce::ValueTemplate;

const ORDER: &str = r#"{"id":{{i}},"item":"{{choice:lamp:chair:table:shelf:rug}}","count":{{random:1:5}},"price":{{random:5:400}},"at":"{{time}}"}"#;
const CUSTOMER: &str = "customer-{{random:1:50}}";

/// The replication factor of `orders` in a cluster that has enough nodes.
const REPLICAS: usize = 3;

/// Creates the topic `orders` on the local brokers unless it exists, and produces to it until an error occurs.
pub(crate) fn produce_demo_orders(brokers: &[SocketAddr]) -> anyhow::Result<()> {
    let address = |addr: &SocketAddr| Address {
        host: match addr.ip().is_unspecified() {
            true => "localhost".to_owned(),
            false => addr.ip().to_string(),
        },
        port: addr.port(),
    };
    let mut config = Config::new(brokers.iter().map(address).collect());
    "playground".clone_into(&mut config.client_id);
    let mut client = block_on(Client::connect(Thread::default(), config))?;
    let topic = NewTopic {
        name: "orders".to_owned(),
        partitions: Some(3),
        replicas: Some(i16::try_from(brokers.len().min(REPLICAS))?),
        ..NewTopic::default()
    };
    if let Err(error) = block_on(client.create_topic(&topic, false))
        && error.code() != Some(TOPIC_ALREADY_EXISTS)
    {
        return Err(error.into());
    }
    let mut producer = Producer::new(client, ProducerConfig::default());
    let (mut orders, mut customers) = (
        ValueTemplate::parse(ORDER)?,
        ValueTemplate::parse(CUSTOMER)?,
    );
    let topic: Arc<str> = Arc::from("orders");
    loop {
        let record = Record {
            timestamp: Timestamp::now().as_millisecond(),
            key: Some(customers.next()),
            value: Some(orders.next()),
            ..Record::default()
        };
        block_on(producer.send(&topic, None, &record))?;
        block_on(producer.flush())?;
        std::thread::sleep(Duration::from_millis(100));
    }
}
