//! Demo data for the playground, which is a local broker or cluster for trying Tailwater out.
//!
//! The playground calls [`produce_demo_orders`] to get ten random orders per second in the topic
//! `orders`. It calls [`create_demo_jobs`] to have the analytics service keep a search index and a
//! materialized view of those orders.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tailwater_analytics_api::{AnalyticsClient, AnalyticsError, JobKind, JobSpec, ValueTemplate};
use tailwater_client::{
    Address, Client, Config, NewTopic, Producer, ProducerConfig, Record, Thread, block_on, now_ms,
};
use tailwater_metadata::error_code::TOPIC_ALREADY_EXISTS;

/// The template of an order. Each `{{...}}` is a placeholder of [`ValueTemplate`], such as the
/// record's number or a random choice. The word `CUSTOMER` is replaced by the record's key.
const ORDER: &str = r#"{"id":{{i}},"customer":"CUSTOMER","item":"{{choice:lamp:chair:table:shelf:rug}}","count":{{random:1:5}},"price":{{random:5:400}},"status":"{{choice:paid:paid:shipped:failed}}","at":"{{time}}"}"#;
const CUSTOMER: &str = "{{choice:alice:bob:carol:dave:erin:frank:grace:heidi}}";

const SALES: &str =
    "SELECT item, count(*) AS orders, sum(count * price) AS total FROM orders GROUP BY item";
const JOB_RETRY_INTERVAL: Duration = Duration::from_millis(250);
const JOB_TIMEOUT: Duration = Duration::from_secs(120);

/// The replication factor of `orders` in a cluster that has enough nodes.
const REPLICAS: usize = 3;

/// Creates the topic `orders` on the local brokers unless it exists, and produces to it until an
/// error occurs.
pub fn produce_demo_orders(brokers: &[SocketAddr]) -> anyhow::Result<()> {
    let address = |addr: &SocketAddr| Address {
        host: if addr.ip().is_unspecified() {
            "localhost".to_owned()
        } else {
            addr.ip().to_string()
        },
        port: addr.port(),
    };
    let mut config = Config::new(brokers.iter().map(address).collect());
    "playground".clone_into(&mut config.client_id);
    let mut client = block_on(Client::connect(Thread::default(), config))?;

    // Create the topic, unless an earlier run has created it.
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
    let orders = ValueTemplate::parse(ORDER)?;
    let customers = ValueTemplate::parse(CUSTOMER)?;
    let topic: Arc<str> = Arc::from("orders");

    let mut number = 0;
    loop {
        let customer = customers.render(number);
        let order = orders.render(number).replace("CUSTOMER", &customer);
        number += 1;
        let record = Record {
            timestamp: now_ms(),
            key: Some(customer.into()),
            value: Some(order.into()),
            ..Record::default()
        };
        block_on(producer.send(&topic, None, &record))?;
        block_on(producer.flush())?;
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Creates a search index and a view of `orders`, once that topic and the analytics service at
/// `url` are ready.
pub fn create_demo_jobs(url: &str) -> anyhow::Result<()> {
    let client = AnalyticsClient::new(url, None)?;
    let jobs = [
        (JobKind::Index, "demo", ("topic", "orders")),
        (JobKind::View, "sales", ("sql", SALES)),
    ];

    for (kind, name, setting) in jobs {
        let settings =
            [setting, ("on_error", "skip")].map(|(key, value)| (key.to_owned(), value.into()));
        let spec = JobSpec::from_settings(kind, name, settings.into())?;
        create_when_ready(&client, &spec)?;
    }
    Ok(())
}

/// Creates a job, and retries until [`JOB_TIMEOUT`] has passed. A job that already exists (HTTP
/// 409) counts as created.
fn create_when_ready(client: &AnalyticsClient, spec: &JobSpec) -> anyhow::Result<()> {
    let deadline = Instant::now() + JOB_TIMEOUT;
    loop {
        std::thread::sleep(JOB_RETRY_INTERVAL);
        match client.create_job(spec) {
            Ok(_) | Err(AnalyticsError::Rejected { status: 409, .. }) => return Ok(()),
            Err(error) if Instant::now() >= deadline => return Err(error.into()),
            Err(_) => {}
        }
    }
}
