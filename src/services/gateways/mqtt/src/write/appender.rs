//! Writes that need no transaction.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tailwater_client::{BackgroundProducer, PipelineConfig, Position, ProducerConfig, Record};
use tailwater_service::lock;
use tokio::sync::{OnceCell, mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use super::topics::{METADATA_AGE_MAX, Target, Topics};
use super::{location_of, outcome_channel, record_bytes};
use crate::error::{MqttError, Result};
use crate::gateway::Environment;
use crate::session::Location;

/// The size of a round. It fits into one batch, so no record can overtake a rejected one of its partition.
const ROUND_BYTES_MAX: usize = 900_000;
const ROUND_RECORDS_MAX: usize = 8192;
/// The largest buffer of a producer, so that unavailable partitions do not fill it. The connections' memory is the limit.
const BUFFER_BYTES: usize = 1 << 30;
/// The rejected records of one principal in a round after which its others are not retried. Each retry delays everyone.
const REJECTIONS_MAX: usize = 8;

/// A record, the channel for its outcome, and its principal, which is empty for the gateway's own records.
type Append = (Record, oneshot::Sender<Result<Location>>, Arc<str>);

/// The producer of a topic, and the queues of the partitions that have been written to.
#[derive(Default)]
struct TopicQueues {
    producer: Arc<OnceCell<BackgroundProducer>>,
    partitions: HashMap<i32, mpsc::UnboundedSender<Append>>,
}

/// A queue and a task for each partition, so that an unavailable one delays no other.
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
        partition: Position,
        record: Record,
        principal: Arc<str>,
    ) -> impl Future<Output = Result<Location>> + use<> {
        let mut queues = lock(&self.queues);
        let topic = queues.entry(Arc::clone(&partition.0)).or_default();
        let queue = topic.partitions.entry(partition.1).or_insert_with(|| {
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
        _ = queue.send((record, sender, principal));
        outcome
    }

    /// Writes records to the partitions of their keys, and returns the outcome of each. Creates missing topics.
    pub(crate) async fn publish(
        self: Arc<Self>,
        records: Vec<(Arc<str>, Record)>,
        principal: Arc<str>,
    ) -> Vec<Result<()>> {
        let mut outcomes = vec![Ok(()); records.len()];
        let mut unwritten = Vec::from_iter(records.into_iter().enumerate());
        while !unwritten.is_empty() {
            let keys =
                Vec::from_iter(unwritten.iter().map(|(_, (topic, record))| {
                    (topic, record.key.as_deref().unwrap_or_default())
                }));
            let targets = self.topics.locate(keys).await;
            let mut queued = Vec::new();
            for ((index, item), target) in unwritten.drain(..).zip(targets) {
                match target {
                    Ok(target) => {
                        let appended =
                            self.append(target.position(), item.1.clone(), Arc::clone(&principal));
                        queued.push((index, item, target, appended));
                    }
                    Err(error) => outcomes[index] = Err(error),
                }
            }
            let overdue = Instant::now() + METADATA_AGE_MAX;
            for (index, item, target, appended) in queued {
                tokio::select! {
                    biased;
                    outcome = appended => outcomes[index] = outcome.map(drop),
                    () = self.until_removed(&target, overdue) => unwritten.push((index, item)),
                }
            }
        }
        outcomes
    }

    /// Waits until a topic has been recreated without a partition. If the topic is deleted meanwhile, this creates it, and
    /// the producer's retries reach the remaining partitions.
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

struct PartitionWriter {
    environment: Arc<Environment>,
    partition: Position,
    producer: Arc<OnceCell<BackgroundProducer>>,
}

impl PartitionWriter {
    async fn run(self, mut queue: mpsc::UnboundedReceiver<Append>) {
        let mut waiting = Vec::new();
        while !waiting.is_empty() || queue.recv_many(&mut waiting, ROUND_RECORDS_MAX).await > 0 {
            let mut bytes = 0;
            let fitting = waiting.iter().take_while(|(record, ..)| {
                bytes += record_bytes(record);
                bytes <= ROUND_BYTES_MAX
            });
            let count = fitting.count().max(1);
            let mut rounds = vec![Vec::from_iter(waiting.drain(..count))];
            if let Err(error) = self.write_all(&mut rounds).await {
                let (topic, partition) = &self.partition;
                tracing::warn!(topic = &**topic, partition, %error, "cannot write MQTT records");
                // These must not overtake the failed records, which their clients will send again.
                let queued = std::iter::from_fn(|| queue.try_recv().ok());
                for (_, outcome, _) in rounds
                    .into_iter()
                    .flatten()
                    .chain(waiting.drain(..))
                    .chain(queued)
                {
                    _ = outcome.send(Err(error.clone()));
                }
            }
        }
    }

    /// Writes a stack of rounds. After an error, it has the records whose outcomes are not reported.
    async fn write_all(&self, rounds: &mut Vec<Vec<Append>>) -> Result<()> {
        let mut rejections = HashMap::<Arc<str>, usize>::new();
        while let Some(round) = rounds.last() {
            let results = self.write(round).await?;
            let is_alone = round.len() == 1;
            let mut rejected = Vec::new();
            let mut failure = None;
            for (append, mut result) in rounds.pop().into_iter().flatten().zip(results) {
                match &result {
                    Err(MqttError::Rejected(_)) if is_alone => {
                        *rejections.entry(append.2).or_default() += 1
                    }
                    Err(MqttError::Rejected(_))
                        if rejections.get(&append.2) >= Some(&REJECTIONS_MAX) =>
                    {
                        result = Err(MqttError::Quota("rejected messages of one user"));
                    }
                    Err(MqttError::Rejected(_)) => {
                        rejected.push(append);
                        continue;
                    }
                    Err(error @ MqttError::Unavailable(_)) => failure = Some(error.clone()),
                    _ => {}
                }
                _ = append.1.send(result);
            }
            let halves = [rejected.split_off(rejected.len() / 2), rejected];
            rounds.extend(halves.into_iter().filter(|it| !it.is_empty()));
            failure.map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    async fn write(&self, round: &[Append]) -> Result<Vec<Result<Location>>> {
        let producer = self
            .producer
            .get_or_try_init(|| Box::pin(self.connect()))
            .await?;
        let records = Vec::from_iter(round.iter().map(|(record, ..)| record.clone()));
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
