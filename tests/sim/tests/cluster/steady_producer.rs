//! An idempotent producer that writes with acks=all throughout a test, and checks its records at
//! the end.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::sim::ClientTask;
use tailwater_shards::{now, sleep};
use tailwater_sim::cluster::{Isolation, KafkaClient, SimCluster, WAIT_MAX, build_batch};

use crate::scenario::{Scenario, TOPIC, ms};

/// Where and how fast a [`SteadyProducer`] writes.
#[derive(Clone, Copy)]
pub(crate) struct ProducerOptions {
    pub(crate) partition: i32,
    /// The pause between an acknowledgement and the next record.
    pub(crate) interval: Duration,
    /// The time after which a request is abandoned and sent again.
    pub(crate) timeout: Duration,
}

impl Default for ProducerOptions {
    fn default() -> Self {
        Self {
            partition: 0,
            interval: ms(50),
            timeout: ms(200),
        }
    }
}

#[derive(Default)]
struct Progress {
    /// The offset at which each record was acknowledged. A record's value is its index.
    offsets: RefCell<Vec<i64>>,
    /// The longest time from a record's first request to its acknowledgement.
    latency_max: Cell<Duration>,
    is_stopping: Cell<bool>,
}

/// The only producer of a partition of [`TOPIC`]. It has one record in flight, and retries after a
/// millisecond.
pub(crate) struct SteadyProducer {
    partition: i32,
    progress: Rc<Progress>,
    task: ClientTask<()>,
}

async fn produce_until_stopped(
    client: &mut KafkaClient,
    options: ProducerOptions,
    progress: &Progress,
) {
    client.timeout = options.timeout;
    let init = async |client: &mut KafkaClient| {
        let node = client.any_node();
        client.init_producer(node, None, false).await
    };
    let session = client.retry(WAIT_MAX, init).await.unwrap();
    let name = (TOPIC, options.partition);
    let mut leader = None;
    let mut sequence = 0;
    while !progress.is_stopping.get() {
        let batch = build_batch(session.batch(sequence), [("key", sequence.to_string())]);
        let began = now();
        let offset = loop {
            if leader.is_none() {
                leader = client.find_leader(name.0, name.1).await.ok();
            }
            if let Some(to) = leader {
                let sent = client.produce(to.node, name, -1, Some(&session), batch.clone());
                match sent.await {
                    Ok(offset) => break offset,
                    Err(_) => leader = None,
                }
            }
            sleep(ms(1)).await;
        };
        progress.offsets.borrow_mut().push(offset);
        progress.latency_max.update(|max| max.max(began.elapsed()));
        sequence += 1;
        sleep(options.interval).await;
    }
}

impl SteadyProducer {
    /// Starts the producer, and waits for its first acknowledgements.
    pub(crate) fn start(cluster: &mut SimCluster, options: ProducerOptions) -> Self {
        let progress = Rc::new(Progress::default());
        let shared = Rc::clone(&progress);
        let task = cluster
            .spawn(async move |client| produce_until_stopped(client, options, &shared).await);
        let producer = Self {
            partition: options.partition,
            progress,
            task,
        };
        producer.wait_for_progress(cluster);
        producer.take_latency_max();
        producer
    }

    pub(crate) fn acknowledged(&self) -> usize {
        self.progress.offsets.borrow().len()
    }

    /// Waits until records that are first sent after this call have been acknowledged.
    pub(crate) fn wait_for_progress(&self, cluster: &mut SimCluster) {
        let target = self.acknowledged() + 3;
        cluster.wait_until("acks=all to succeed", ms(20_000), |_| {
            self.acknowledged() >= target
        });
    }

    /// Returns the longest latency since the previous call, including retries.
    pub(crate) fn take_latency_max(&self) -> Duration {
        self.progress.latency_max.take()
    }

    /// Stops the producer, and checks that the replicas agree and hold each record once, at its
    /// acknowledged offset.
    pub(crate) fn finish(self, cluster: &mut SimCluster) {
        self.stop(cluster);
        cluster.check_replicas_agree();
        self.check_records(cluster);
    }

    pub(crate) fn stop(&self, cluster: &mut SimCluster) {
        self.progress.is_stopping.set(true);
        cluster.join(&self.task);
    }

    pub(crate) fn check_records(&self, cluster: &mut SimCluster) {
        let records = cluster.consume(TOPIC, self.partition, Isolation::ReadCommitted);
        let offsets = self.progress.offsets.borrow();
        let expected = offsets.iter().enumerate();
        let expected = expected.map(|(index, offset)| (*offset, index.to_string().into()));
        let found = records.into_iter().map(|of| (of.offset, of.value));
        cluster.require(found.eq(expected), "the log is the acknowledged records");
    }
}
