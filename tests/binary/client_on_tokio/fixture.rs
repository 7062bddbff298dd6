//! The broker under test, and helpers to write and read numbered records.

use std::ops::Range;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{
    BackgroundProducer, Client, Config, Consumer, Fetched, NewTopic, PipelineConfig,
    ProducerConfig, Record, Tokio,
};
use tailwater_kit::{Broker, DEADLINE, Options, scratch};
use tempfile::TempDir;

pub(crate) const WAIT: Duration = Duration::from_millis(100);

pub(crate) struct Fixture {
    pub(crate) config: Config,
    /// The broker process, unless the test uses `TEST_BOOTSTRAP`.
    own: Option<(Broker, Options, TempDir)>,
}

impl Fixture {
    pub(crate) fn start() -> Self {
        if let Ok(bootstrap) = std::env::var("TEST_BOOTSTRAP") {
            let addresses = bootstrap.split(',').map(|address| address.parse().unwrap());
            return Self::external(Config::new(addresses.collect()));
        }
        Self::start_own("127.0.0.1:0", |options| options)
    }

    /// Returns a fixture for brokers that the caller starts and stops.
    pub(crate) fn external(config: Config) -> Self {
        Self { config, own: None }
    }

    pub(crate) fn start_own(listen: &str, configure: impl FnOnce(Options) -> Options) -> Self {
        let dir = scratch();
        let options = Options::new(&dir.path().join("data"))
            .set("group.min.session.timeout.ms", "100")
            .set("group.initial.rebalance.delay.ms", "0");
        let options = configure(options);
        let broker = options.start_on(listen);
        Self {
            config: Config::new(vec![broker.bootstrap().parse().unwrap()]),
            own: Some((broker, options, dir)),
        }
    }

    /// Kills the broker and starts it again.
    pub(crate) fn crash(&mut self) {
        let Some((broker, options, dir)) = self.own.take() else {
            let command = std::env::var("TEST_CRASH").expect("TEST_CRASH is set");
            let status = Command::new("sh").args(["-c", &command]).status();
            return assert!(status.unwrap().success());
        };
        let address = broker.bootstrap();
        broker.kill();
        self.own = Some((options.start_on(&address), options, dir));
    }

    pub(crate) async fn client(&self) -> Client<Tokio> {
        Client::connect(Tokio, self.config.clone()).await.unwrap()
    }

    pub(crate) async fn topic(&self, name: &str, partitions: i32) -> Arc<str> {
        let topic = NewTopic {
            name: name.to_owned(),
            partitions: Some(partitions),
            ..NewTopic::default()
        };
        let mut client = self.client().await;
        client.create_topic(&topic, false).await.unwrap();
        let created = client.topic_to_write(name).await.unwrap();
        client.bounds(&created).await.unwrap();
        Arc::from(name)
    }

    pub(crate) async fn producer(&self, pipeline: PipelineConfig) -> BackgroundProducer {
        let client = self.client().await;
        BackgroundProducer::start(client, ProducerConfig::default(), pipeline).unwrap()
    }

    pub(crate) async fn write(&self, topic: &Arc<str>, numbers: Range<usize>) {
        let producer = self.producer(PipelineConfig::default()).await;
        for number in numbers {
            producer.send(topic, Some(0), record(number)).await.unwrap();
        }
        producer.flush().await.unwrap();
    }

    /// Returns the numbers of a partition's committed records, up to and including `last`.
    pub(crate) async fn read(&self, topic: &Arc<str>, partition: i32, last: usize) -> Vec<usize> {
        let mut consumer = Consumer::new(self.client().await);
        consumer.assign(topic, partition, 0);
        let mut read = Vec::new();
        while !read.contains(&last) {
            read.extend(numbers(&consumer.poll(WAIT).await.unwrap()));
        }
        read
    }
}

/// Runs a test as a spawned task, which requires its future to be `Send`, and fails it at the
/// deadline.
pub(crate) fn run(test: impl Future<Output = ()> + Send + 'static) {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(2).enable_all().build().unwrap();
    let task = runtime.spawn(async { tokio::time::timeout(2 * DEADLINE, test).await });
    let finished = runtime.block_on(task).unwrap();
    finished.expect("the test finishes before the deadline");
}

pub(crate) fn record(number: usize) -> Record {
    Record::new(number.to_string())
}

pub(crate) fn numbers(fetched: &[Fetched]) -> Vec<usize> {
    let records = fetched.iter().flat_map(|partition| &partition.records);
    records
        .map(|record| std::str::from_utf8(record.value.as_ref().unwrap()).unwrap())
        .map(|text| text.parse().unwrap())
        .collect()
}
