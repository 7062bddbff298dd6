//! Writes that need no transaction.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{BackgroundProducer, PipelineConfig, ProducerConfig, Record};
use tailwater_feed::{describe, ensure_topic};
use tokio::sync::{mpsc, oneshot};

use super::{location_of, outcome_channel, record_bytes};
use crate::error::{MqttError, Result};
use crate::gateway::Environment;
use crate::session::Location;
use crate::store::STATE_TOPIC;

/// The size of a round. It fits into one batch, so no record can overtake a rejected one of its partition.
const ROUND_BYTES_MAX: usize = 900_000;
const ROUND_RECORDS_MAX: usize = 8192;

type Append = (Record, oneshot::Sender<Result<Location>>);

/// A queue and a task for each topic, so that an unavailable topic delays no other.
pub(crate) struct Appender(HashMap<Arc<str>, mpsc::UnboundedSender<Append>>);

impl Appender {
    pub(crate) fn start(environment: &Arc<Environment>) -> Self {
        let start = |topic: Arc<str>| {
            let (sender, queue) = mpsc::unbounded_channel();
            let writer = TopicWriter {
                environment: Arc::clone(environment),
                topic: Arc::clone(&topic),
                producer: None,
            };
            tokio::spawn(writer.run(queue));
            (topic, sender)
        };
        let topics = environment
            .routes
            .topics()
            .into_iter()
            .chain([STATE_TOPIC.into()]);
        Self(topics.map(start).collect())
    }

    /// Queues a record for a route's topic or the state topic, whether or not the result is awaited.
    pub(crate) fn append(
        &self,
        topic: &str,
        record: Record,
    ) -> impl Future<Output = Result<Location>> + use<> {
        let (sender, outcome) = outcome_channel();
        _ = self.0[topic].send((record, sender));
        outcome
    }
}

struct TopicWriter {
    environment: Arc<Environment>,
    topic: Arc<str>,
    producer: Option<BackgroundProducer>,
}

impl TopicWriter {
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Append>) {
        let mut waiting = Vec::new();
        while !waiting.is_empty() || queue.recv_many(&mut waiting, ROUND_RECORDS_MAX).await > 0 {
            let mut bytes = 0;
            let fitting = waiting.iter().take_while(|(record, _)| {
                bytes += record_bytes(record);
                bytes <= ROUND_BYTES_MAX
            });
            let count = fitting.count().max(1);
            let mut rounds = vec![Vec::from_iter(waiting.drain(..count))];
            if let Err(error) = self.write_all(&mut rounds).await {
                tracing::warn!(topic = &*self.topic, %error, "cannot write MQTT records");
                self.producer = None;
                // These must not overtake the failed records, which their clients will send again.
                let queued = std::iter::from_fn(|| queue.try_recv().ok());
                for (_, outcome) in rounds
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
    async fn write_all(&mut self, rounds: &mut Vec<Vec<Append>>) -> Result<()> {
        while let Some(round) = rounds.last() {
            let results = self.write(round).await?;
            let (is_alone, mut rejected, mut failure) = (round.len() == 1, Vec::new(), None);
            for (append, result) in rounds.pop().into_iter().flatten().zip(results) {
                match &result {
                    Err(MqttError::Rejected(_)) if !is_alone => {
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

    async fn write(&mut self, round: &[Append]) -> Result<Vec<Result<Location>>> {
        let producer = match self.producer.take() {
            Some(producer) => producer,
            None => Box::pin(self.connect()).await?,
        };
        let producer = self.producer.insert(producer);
        let partition = (*self.topic == *STATE_TOPIC).then_some(0);
        let mut deliveries = Vec::with_capacity(round.len());
        for (record, _) in round {
            deliveries.push(
                producer
                    .send(&self.topic, partition, record.clone())
                    .await?,
            );
        }
        // The deliveries have the errors.
        _ = producer.flush().await;
        let mut results = Vec::with_capacity(round.len());
        for delivery in deliveries {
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
        let mut client = self.environment.connect().await?;
        match &*self.topic {
            // It must not be created with default settings.
            STATE_TOPIC => describe(&mut client, STATE_TOPIC).await?,
            topic => ensure_topic(&mut client, topic).await?,
        };
        // Only the flush sends a round.
        let pipeline = PipelineConfig {
            linger: Duration::from_mins(1),
            ..PipelineConfig::default()
        };
        Ok(BackgroundProducer::start(
            client,
            ProducerConfig::default(),
            pipeline,
        )?)
    }
}
