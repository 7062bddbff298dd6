//! Writes of messages together with a session or with their retained copies.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Record, TransactionConfig, TransactionalProducer};
use tailwater_feed::ensure_topic;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::{location_of, outcome_channel, record_bytes};
use crate::error::{MqttError, Result};
use crate::gateway::Environment;
use crate::message::Message;
use crate::store::{Claim, InstanceId, RESOURCE_PREFIX, Retained, STATE_TOPIC, StateKey, Store};

/// The time for which the open transaction of a dead instance holds up the readers of its partitions.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);
const TRANSACTION_BYTES: usize = 4 << 20;
/// An idle producer is dropped before the broker forgets its ID.
const IDLE_MAX: Duration = Duration::from_mins(10);

/// What one client writes atomically.
pub(crate) struct AtomicWrite {
    /// Kept until the transaction has ended.
    pub(crate) claim: Arc<Claim>,
    /// The principal whose quota the retained messages use.
    pub(crate) principal: Arc<str>,
    pub(crate) messages: Vec<Message>,
    pub(crate) session: Option<Record>,
}

type Queued = (AtomicWrite, oneshot::Sender<Result<()>>);

/// The queue of an instance's transactional producer.
pub(crate) struct Transactions(mpsc::UnboundedSender<Queued>);

impl Transactions {
    pub(crate) fn start(environment: &Arc<Environment>, store: &Arc<Store>) -> Self {
        let (sender, queue) = mpsc::unbounded_channel();
        let writer = TransactionWriter {
            environment: Arc::clone(environment),
            store: Arc::clone(store),
            producer: None,
        };
        tokio::spawn(writer.run(queue));
        Self(sender)
    }

    /// Queues a write. After an error other than [`MqttError::Rejected`], only the next holder of the claim learns the outcome.
    pub(crate) fn submit(&self, write: AtomicWrite) -> impl Future<Output = Result<()>> + use<> {
        let (sender, outcome) = outcome_channel();
        _ = self.0.send((write, sender));
        outcome
    }
}

/// Takes over an instance's transactional ID, which fences the previous producer and ends its transaction.
pub(crate) async fn init_producer(
    environment: &Environment,
    id: InstanceId,
) -> Result<TransactionalProducer> {
    let mut config = TransactionConfig::new(format!("{RESOURCE_PREFIX}{id}"));
    (config.timeout, config.pipeline.linger) = (TRANSACTION_TIMEOUT, Duration::ZERO);
    Ok(TransactionalProducer::init(environment.connect().await?, config).await?)
}

struct TransactionWriter {
    environment: Arc<Environment>,
    store: Arc<Store>,
    producer: Option<TransactionalProducer>,
}

impl TransactionWriter {
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Queued>) {
        loop {
            let mut next = match timeout(IDLE_MAX, queue.recv()).await {
                Ok(None) => return,
                Ok(first) => first,
                Err(_) => {
                    self.producer = None;
                    continue;
                }
            };
            let (mut round, mut bytes) = (Vec::new(), 0);
            while let Some((write, outcome)) = next {
                bytes += write
                    .messages
                    .iter()
                    .map(Message::bytes)
                    .chain(write.session.iter().map(record_bytes))
                    .sum::<usize>();
                round.push((write, outcome));
                next = (bytes < TRANSACTION_BYTES)
                    .then(|| queue.try_recv().ok())
                    .flatten();
            }
            let mut rounds = vec![round];
            if let Err(error) = self.commit_all(&mut rounds).await {
                tracing::warn!(%error, "cannot commit an MQTT transaction");
                let queued = std::iter::from_fn(|| queue.try_recv().ok());
                for (_, outcome) in rounds.into_iter().flatten().chain(queued) {
                    _ = outcome.send(Err(error.clone()));
                }
            }
        }
    }

    /// Commits a stack of rounds. After an error, it has the writes whose outcomes are not reported.
    async fn commit_all(&mut self, rounds: &mut Vec<Vec<Queued>>) -> Result<()> {
        while let Some(mut round) = rounds.pop() {
            match Box::pin(self.commit(&round)).await {
                Err(MqttError::Rejected(_)) if round.len() > 1 => {
                    rounds.extend([round.split_off(round.len() / 2), round])
                }
                result @ (Ok(()) | Err(MqttError::Rejected(_))) => {
                    for (write, outcome) in round {
                        drop(write.claim);
                        _ = outcome.send(result.clone());
                    }
                }
                Err(error) => {
                    rounds.push(round);
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    async fn commit(&mut self, round: &[Queued]) -> Result<()> {
        self.store.check()?;
        let topic_ids = Box::pin(self.ensure_topics(round)).await?;
        let mut producer = match self.producer.take() {
            Some(producer) => producer,
            None => {
                let producer = init_producer(&self.environment, self.store.id).await?;
                // That has undone any fencing of the producer, but the record of the fence was written before.
                self.store
                    .catch_up()
                    .await
                    .map_err(MqttError::unavailable)?;
                producer
            }
        };
        let committed = write_round(&mut producer, round, &topic_ids).await;
        if let Err(error) = &committed {
            producer
                .abort()
                .await
                .map_err(|_| MqttError::unavailable(error))?;
        }
        self.producer =
            Some(producer).filter(|_| !matches!(committed, Err(MqttError::Unavailable(_))));
        committed
    }

    /// Creates the missing topics of a round, and returns the current IDs of all.
    async fn ensure_topics(&self, round: &[Queued]) -> Result<HashMap<Arc<str>, u128>> {
        let mut ids = HashMap::new();
        for (write, _) in round {
            for Message { topic, .. } in &write.messages {
                if !ids.contains_key(topic) {
                    let mut client = self
                        .environment
                        .identity
                        .client()
                        .await
                        .map_err(MqttError::unavailable)?;
                    ids.insert(
                        Arc::clone(topic),
                        ensure_topic(&mut client, topic).await?.id.as_u128(),
                    );
                }
            }
        }
        Ok(ids)
    }
}

async fn write_round(
    producer: &mut TransactionalProducer,
    round: &[Queued],
    topic_ids: &HashMap<Arc<str>, u128>,
) -> Result<()> {
    let (state_topic, mut retained) = (Arc::from(STATE_TOPIC), Vec::new());
    producer.begin()?;
    for (write, _) in round {
        if let Some(session) = &write.session {
            producer
                .send(&state_topic, Some(0), session.clone())
                .await?;
        }
        for message in &write.messages {
            let delivery = producer
                .send(&message.topic, None, message.to_record())
                .await?;
            retained.extend(
                message
                    .retain
                    .then_some((delivery, message, &write.principal)),
            );
        }
    }
    for (delivery, message, principal) in retained {
        // If a record has failed, the commit reports the first cause.
        let Ok(written) = delivery.await else { break };
        let key = StateKey::Retained(message.name.as_str().into());
        let record = match message.payload.is_empty() {
            true => key.tombstone(),
            false => key.with(&Retained {
                message: message.clone(),
                topic_id: topic_ids[&message.topic],
                location: location_of(written)?,
                principal: Arc::clone(principal),
            }),
        };
        producer.send(&state_topic, Some(0), record).await?;
    }
    Ok(producer.commit().await?)
}
