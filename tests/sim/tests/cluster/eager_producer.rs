//! A producer that writes with acks=1 throughout a test, and finds out which records were lost.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tailwater_record::BatchBuilder;
use tailwater_shards::sim::ClientTask;
use tailwater_shards::{now, sleep};
use tailwater_sim::cluster::{Isolation, KafkaClient, LeaderAck, SimCluster, build_batch};

use crate::scenario::{PARTITION, Scenario, TOPIC, ms};

/// The number of connections, each with one request in flight.
const CONNECTIONS: usize = 2;

#[derive(Default)]
struct Progress {
    /// The number of records that have been sent. A record's value is its index.
    sent: Cell<usize>,
    /// The acknowledgements, by the record's value.
    acks: RefCell<BTreeMap<String, LeaderAck>>,
    is_stopping: Cell<bool>,
}

/// A producer of [`PARTITION`] that sends each record once. It stays with a leader until a request
/// fails, which may take 5 s.
pub(crate) struct EagerProducer {
    progress: Rc<Progress>,
    tasks: Vec<ClientTask<()>>,
}

async fn produce_until_stopped(client: &mut KafkaClient, interval: Duration, progress: &Progress) {
    let mut leader = None;
    while !progress.is_stopping.get() {
        sleep(interval).await;
        if leader.is_none() {
            leader = client.find_leader(TOPIC, 0).await.ok();
        }
        let Some(node) = leader.map(|leader| leader.node) else {
            continue;
        };

        let value = progress.sent.replace(progress.sent.get() + 1).to_string();
        let batch = build_batch(BatchBuilder::new(), [("key", &value)]);
        let sent_at = now();
        let Ok(offset) = client.produce(node, PARTITION, 1, None, batch).await else {
            leader = None;
            continue;
        };
        let ack = LeaderAck {
            node,
            offset,
            sent_at,
            received_at: now(),
        };
        progress.acks.borrow_mut().insert(value, ack);
    }
}

impl EagerProducer {
    /// Starts the producer, and waits for its first acknowledgements. `interval` is a connection's
    /// pause between a response and its next request.
    pub(crate) fn start(cluster: &mut SimCluster, interval: Duration) -> Self {
        cluster.watch_leaderships(TOPIC);
        cluster.run_for(ms(200));

        let progress = Rc::new(Progress::default());
        let mut tasks = Vec::new();
        for _ in 0..CONNECTIONS {
            let shared = Rc::clone(&progress);
            let produce = async move |client: &mut KafkaClient| {
                produce_until_stopped(client, interval, &shared).await;
            };
            tasks.push(cluster.spawn(produce));
        }
        let producer = Self { progress, tasks };
        producer.wait_for_progress(cluster);
        producer
    }

    /// Waits until records that are sent after this call have been acknowledged.
    pub(crate) fn wait_for_progress(&self, cluster: &mut SimCluster) {
        let acknowledged = || self.progress.acks.borrow().len();
        let target = acknowledged() + 5 * CONNECTIONS;
        cluster.wait_until("acks=1 to succeed", ms(20_000), |_| {
            acknowledged() >= target
        });
    }

    /// Stops the producer, ends all faults, and checks that the replicas agree. Returns the
    /// acknowledgements of the lost records, and fails if the failure of a leader does not explain
    /// one of them.
    pub(crate) fn finish(self, cluster: &mut SimCluster) -> Vec<LeaderAck> {
        self.progress.is_stopping.set(true);
        cluster.end_faults();
        for task in &self.tasks {
            cluster.join(task);
        }
        cluster.check_replicas_agree();

        let mut missing = self.progress.acks.take();
        for record in cluster.consume(TOPIC, 0, Isolation::ReadCommitted) {
            let ack = missing.remove(&*String::from_utf8_lossy(&record.value));
            let is_in_place = ack.is_none_or(|ack| ack.offset == record.offset);
            cluster.require(is_in_place, "a record has its acknowledged offset");
        }
        for ack in missing.values() {
            if let Err(violation) = cluster.check_loss_is_allowed(TOPIC, 0, ack) {
                cluster.fail(&violation);
            }
        }
        missing.into_values().collect()
    }

    /// Like [`Self::finish`], but allows no loss.
    pub(crate) fn finish_without_loss(self, cluster: &mut SimCluster) {
        let lost = self.finish(cluster);
        cluster.require(lost.is_empty(), &format!("nothing is lost: {lost:?}"));
    }
}
