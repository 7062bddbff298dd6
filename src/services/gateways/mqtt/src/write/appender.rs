//! The MQTT gateway's writes that need no transaction.
//!
//! [`Appender::append`] queues a record for its partition's [`PartitionWriter`]. The writer takes a
//! *round*, the waiting records of all clients that fit into one batch, and writes one round at a
//! time. One bad record makes the broker reject the whole batch, so a rejected round is retried in
//! halves until that record is alone.
//!
//! Connections call [`Appender::publish`], which first finds the partitions of their messages.
//!
//! `send_records` is not used, because all devices share one producer, and one bad record would
//! make each of them open a connection.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tailwater_client::{
    BackgroundProducer, PipelineConfig, ProducerConfig, Record, TopicPartition,
};
use tailwater_service::lock;
use tokio::sync::{OnceCell, mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use super::topics::{METADATA_AGE_MAX, Target, Topics};
use super::{location_of, outcome_channel, record_bytes};
use crate::error::{MqttError, Result};
use crate::gateway::Environment;
use crate::message::Message;
use crate::session::Location;

/// The size of a round. A round fits into one batch, which the broker accepts or rejects as a
/// whole, so no record can overtake a rejected record of its partition.
const ROUND_BYTES_MAX: usize = 900_000;
const ROUND_RECORDS_MAX: usize = 8192;
/// The largest buffer of a producer. It is so large that unavailable partitions do not fill it,
/// because the connections' memory is the real limit.
const BUFFER_BYTES: usize = 1 << 30;
/// Once this many records of one principal have been rejected in a round, its other records in
/// rejected batches fail without a retry. Each retry delays all clients.
const REJECTIONS_MAX: usize = 8;

/// A queued record.
struct Append {
    record: Record,
    outcome: oneshot::Sender<Result<Location>>,
    /// Empty for the gateway's own records.
    principal: Arc<str>,
}

/// A message of [`Appender::publish`] that has no outcome yet.
struct Unwritten {
    /// The message's place among the outcomes.
    index: usize,
    message: Message,
}

/// The producer of a topic, and the queues of the partitions that have been written to.
#[derive(Default)]
struct TopicQueues {
    producer: Arc<OnceCell<BackgroundProducer>>,
    partitions: HashMap<i32, mpsc::UnboundedSender<Append>>,
}

/// A queue and a task for each partition, so that an unavailable partition delays no other.
pub(crate) struct Appender {
    environment: Arc<Environment>,
    topics: Arc<Topics>,
    queues: Mutex<HashMap<Arc<str>, TopicQueues>>,
}

impl Appender {
    pub(crate) fn new(environment: &Arc<Environment>, topics: &Arc<Topics>) -> Self {
        Self {
            environment: Arc::clone(environment),
            topics: Arc::clone(topics),
            queues: Mutex::default(),
        }
    }

    /// Queues a record, whether or not the result is awaited. Never creates the topic.
    pub(crate) fn append(
        &self,
        partition: TopicPartition,
        record: Record,
        principal: Arc<str>,
    ) -> impl Future<Output = Result<Location>> + use<> {
        let TopicPartition {
            topic: name,
            partition: index,
        } = &partition;
        let mut queues = lock(&self.queues);
        let topic = queues.entry(Arc::clone(name)).or_default();

        // The first record for a partition starts its writer.
        let queue = topic.partitions.entry(*index).or_insert_with(|| {
            let (sender, queue) = mpsc::unbounded_channel();
            let writer = PartitionWriter {
                environment: Arc::clone(&self.environment),
                partition,
                producer: Arc::clone(&topic.producer),
            };
            tokio::spawn(writer.run(queue));
            sender
        });

        let (sender, outcome) = outcome_channel();
        _ = queue.send(Append {
            record,
            outcome: sender,
            principal,
        });
        outcome
    }

    /// Writes messages to their partitions, and returns the outcome of each. Creates missing
    /// topics.
    pub(crate) async fn publish(
        self: Arc<Self>,
        messages: Vec<Message>,
        principal: Arc<str>,
    ) -> Vec<Result<()>> {
        let last_writes = &self.topics.last_writes;
        let mut outcomes = vec![Ok(()); messages.len()];
        let numbered = messages.into_iter().enumerate();
        let mut unwritten =
            Vec::from_iter(numbered.map(|(index, message)| Unwritten { index, message }));
        while !unwritten.is_empty() {
            // Queue each message for its partition.
            let messages = Vec::from_iter(unwritten.iter().map(|item| &item.message));
            let targets = self.topics.locate(messages).await;
            let mut queued = Vec::new();
            for (item, target) in unwritten.drain(..).zip(targets) {
                match target {
                    Ok(target) => {
                        let record = last_writes.record_for(&item.message, &target, None);
                        let appended =
                            self.append(target.position(), record, Arc::clone(&principal));
                        queued.push((item, target, appended));
                    }
                    Err(error) => outcomes[item.index] = Err(error),
                }
            }

            // Wait for the outcomes. If a message's partition no longer exists, locate the message
            // again.
            let overdue = Instant::now() + METADATA_AGE_MAX;
            for (item, target, appended) in queued {
                tokio::select! {
                    biased;
                    outcome = appended => match outcome {
                        Ok(location) => last_writes.insert(&item.message.name, &target, location),
                        Err(error) => outcomes[item.index] = Err(error),
                    },
                    () = self.until_removed(&target, overdue) => unwritten.push(item),
                }
            }
        }
        outcomes
    }

    /// Waits until the target's topic has been recreated without the target's partition. If the
    /// topic is deleted meanwhile, the lookup creates it, and the producer's retries reach the
    /// partitions that still exist.
    async fn until_removed(&self, target: &Target, first_check: Instant) {
        sleep_until(first_check).await;
        loop {
            if let Ok(current) = self.topics.get(&target.topic.name, METADATA_AGE_MAX).await
                && current.id != target.topic.id
                && current.partition(target.index).is_none()
            {
                return;
            }
            sleep(METADATA_AGE_MAX).await;
        }
    }
}

/// The task that writes the records of one partition, in order.
struct PartitionWriter {
    environment: Arc<Environment>,
    partition: TopicPartition,
    producer: Arc<OnceCell<BackgroundProducer>>,
}

impl PartitionWriter {
    async fn run(self, mut queue: mpsc::UnboundedReceiver<Append>) {
        let mut waiting = Vec::new();
        while !waiting.is_empty() || queue.recv_many(&mut waiting, ROUND_RECORDS_MAX).await > 0 {
            // Take the records that fit into a round, and at least one.
            let mut bytes = 0;
            let fitting = waiting.iter().take_while(|append| {
                bytes += record_bytes(&append.record);
                bytes <= ROUND_BYTES_MAX
            });
            let count = fitting.count().max(1);
            let mut rounds = vec![Vec::from_iter(waiting.drain(..count))];

            if let Err(error) = self.write_all(&mut rounds).await {
                let TopicPartition { topic, partition } = &self.partition;
                tracing::warn!(topic = &**topic, partition, %error, "cannot write MQTT records");

                // Fail all later records too. They must not overtake the failed records, which
                // their clients will send again.
                let queued = std::iter::from_fn(|| queue.try_recv().ok());
                let unwritten = rounds
                    .into_iter()
                    .flatten()
                    .chain(waiting.drain(..))
                    .chain(queued);
                for append in unwritten {
                    _ = append.outcome.send(Err(error.clone()));
                }
            }
        }
    }

    /// Writes a stack of rounds, and reports each record's outcome. After an error, `rounds` has
    /// the records whose outcomes are not reported.
    async fn write_all(&self, rounds: &mut Vec<Vec<Append>>) -> Result<()> {
        let mut rejections = HashMap::<Arc<str>, usize>::new();
        while let Some(round) = rounds.last() {
            let results = self.write(round).await?;
            let is_alone = round.len() == 1;

            // Report the outcomes. Keep the records that may be rejected only because of their
            // batch.
            let mut rejected = Vec::new();
            let mut failure = None;
            for (append, mut result) in rounds.pop().into_iter().flatten().zip(results) {
                match &result {
                    Err(MqttError::Rejected(_)) if is_alone => {
                        *rejections.entry(append.principal).or_default() += 1;
                    }
                    Err(MqttError::Rejected(_)) => {
                        let earlier = rejections.get(&append.principal).copied().unwrap_or(0);
                        if earlier < REJECTIONS_MAX {
                            rejected.push(append);
                            continue;
                        }
                        result = Err(MqttError::Quota("rejected messages of one user"));
                    }
                    Err(error @ MqttError::Unavailable(_)) => failure = Some(error.clone()),
                    _ => {}
                }
                _ = append.outcome.send(result);
            }

            // Retry those records in two halves. The first half goes on top of the stack, to keep
            // the order.
            let second_half = rejected.split_off(rejected.len() / 2);
            for half in [second_half, rejected] {
                if !half.is_empty() {
                    rounds.push(half);
                }
            }

            if let Some(error) = failure {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Sends one round as a batch, and returns the outcome of each record.
    async fn write(&self, round: &[Append]) -> Result<Vec<Result<Location>>> {
        let producer = self
            .producer
            .get_or_try_init(|| Box::pin(self.connect()))
            .await?;
        let records = Vec::from_iter(round.iter().map(|append| append.record.clone()));

        let mut results = Vec::with_capacity(round.len());
        for delivery in producer.send_batch(&self.partition, records).await? {
            results.push(
                delivery
                    .await
                    .map_err(MqttError::from)
                    .and_then(location_of),
            );
        }
        Ok(results)
    }

    async fn connect(&self) -> Result<BackgroundProducer> {
        let pipeline = PipelineConfig {
            linger: Duration::ZERO,
            buffer_bytes_max: BUFFER_BYTES,
            ..PipelineConfig::default()
        };
        let client = self.environment.connect().await?;
        Ok(BackgroundProducer::start(
            client,
            ProducerConfig::default(),
            pipeline,
        )?)
    }
}
