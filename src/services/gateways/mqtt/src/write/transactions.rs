//! Writes of messages together with a session or with their retained copies.
//!
//! A transaction writes to the state topic only after all its messages are acknowledged. If a partition stalls it before,
//! it is abandoned and its writes are repeated. Those for that partition then wait outside of any transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Position, Record, TransactionalProducer};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use super::producer::StateProducer;
use super::topics::{StalledPartitions, Target, Topics};
use super::{location_of, outcome_channel, record_bytes};
use crate::error::{MqttError, Result};
use crate::gateway::{Environment, KAFKA_TIMEOUT};
use crate::message::Message;
use crate::session::Location;
use crate::store::{Claim, Retained, StateKey, Store, split_session_name};

const TRANSACTION_BYTES: usize = 4 << 20;
/// The time after which a partition counts as stalled. It doubles with each attempt, so that a slow cluster makes progress.
const STALL_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const STALL_TIMEOUT_MAX: Duration = Duration::from_secs(8);
/// The interval at which a write checks whether its partitions are available again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// What one client writes atomically. It has a session or a retained message.
pub(crate) struct AtomicWrite {
    /// Kept until the transaction has ended.
    pub(crate) claim: Arc<Claim>,
    /// The principal whose quota the retained messages use.
    pub(crate) principal: Arc<str>,
    pub(crate) messages: Vec<Message>,
    pub(crate) session: Option<Record>,
}

/// The outcome of an [`Attempt`] that has not failed.
#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Committed,
    /// Nothing is committed, because a partition has stalled or a topic has been recreated.
    Retry,
}

/// A queued write.
struct Attempt {
    write: Arc<AtomicWrite>,
    /// One for each message.
    targets: Vec<Target>,
    stall_timeout: Duration,
    outcome: oneshot::Sender<Result<Outcome>>,
}

impl Attempt {
    fn bytes(&self) -> usize {
        let messages = self.write.messages.iter().map(Message::bytes);
        messages
            .chain(self.write.session.iter().map(record_bytes))
            .sum()
    }

    fn finish(self, outcome: Result<Outcome>) {
        drop(self.write);
        _ = self.outcome.send(outcome);
    }
}

/// The queues of an instance's transactional producers.
#[derive(Clone)]
pub(crate) struct Transactions {
    topics: Arc<Topics>,
    stalled: Arc<StalledPartitions>,
    with_messages: mpsc::UnboundedSender<Attempt>,
    /// These have their own producer, so that CONNECT, SUBSCRIBE and delivery depend on the state topic alone.
    without_messages: mpsc::UnboundedSender<Attempt>,
}

impl Transactions {
    pub(crate) fn start(
        environment: &Arc<Environment>,
        store: &Arc<Store>,
        topics: &Arc<Topics>,
    ) -> Self {
        let stalled = StalledPartitions::new(environment, store.id);
        let start = |name| {
            let (sender, queue) = mpsc::unbounded_channel();
            let writer = TransactionWriter {
                topics: Arc::clone(topics),
                stalled: Arc::clone(&stalled),
                producer: StateProducer::new(environment, store, name),
            };
            tokio::spawn(writer.run(queue));
            sender
        };
        Self {
            with_messages: start("messages"),
            without_messages: start("sessions"),
            topics: Arc::clone(topics),
            stalled,
        }
    }

    /// Commits a write. After an error other than [`MqttError::Rejected`], only the next holder of the claim learns the outcome.
    pub(crate) fn submit(&self, write: AtomicWrite) -> impl Future<Output = Result<()>> + use<> {
        self.clone().commit(Arc::new(write))
    }

    async fn commit(self, write: Arc<AtomicWrite>) -> Result<()> {
        let queue = if write.messages.is_empty() {
            &self.without_messages
        } else {
            &self.with_messages
        };
        let deadline = Instant::now() + KAFKA_TIMEOUT;
        let mut stall_timeout = STALL_TIMEOUT_MIN;
        loop {
            let targets = self.topics.locate_all(&write.messages).await?;
            let available = self.stalled.check(&targets);
            if Instant::now() >= deadline {
                tracing::debug!(
                    client_id = split_session_name(write.claim.name()).0,
                    "an MQTT write has timed out"
                );
                return available.and(Err(MqttError::unavailable("the write has timed out")));
            }
            if available.is_err() {
                sleep(RETRY_PAUSE).await;
                continue;
            }
            let (outcome, finished) = outcome_channel();
            _ = queue.send(Attempt {
                write: Arc::clone(&write),
                targets,
                stall_timeout,
                outcome,
            });
            if finished.await? == Outcome::Committed {
                return Ok(());
            }
            stall_timeout = STALL_TIMEOUT_MAX.min(2 * stall_timeout);
        }
    }

    /// Returns whether a write of this message would wait for its partition.
    pub(crate) async fn would_wait(&self, message: &Message) -> bool {
        let located = self.topics.locate_all(std::slice::from_ref(message)).await;
        located.is_ok_and(|targets| self.stalled.check(&targets).is_err())
    }
}

/// The reason why a round has not committed.
enum Failure {
    /// A partition has not acknowledged its messages in time.
    Stalled,
    /// A retained message may be in another topic than the one whose ID it would get.
    Recreated,
    /// Nothing is committed, and the cause may be a single write.
    OfWrite(MqttError),
    /// The state topic or the coordinator has failed, and the outcome is unknown.
    OfAll(MqttError),
}

impl From<MqttError> for Failure {
    fn from(error: MqttError) -> Self {
        match error {
            MqttError::Rejected(_) => Self::OfWrite(error),
            _ => Self::OfAll(error),
        }
    }
}

/// The locations of a round's messages, in order within each partition.
type Locations = BTreeMap<Position, std::vec::IntoIter<Location>>;

struct TransactionWriter {
    topics: Arc<Topics>,
    stalled: Arc<StalledPartitions>,
    producer: StateProducer,
}

impl TransactionWriter {
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Attempt>) {
        while let Some(first) = queue.recv().await {
            let mut bytes = first.bytes();
            let mut round = vec![first];
            while bytes < TRANSACTION_BYTES
                && let Ok(next) = queue.try_recv()
            {
                bytes += next.bytes();
                round.push(next);
            }
            let mut rounds = vec![round];
            if let Err(error) = self.commit_all(&mut rounds).await {
                tracing::warn!(%error, "cannot commit an MQTT transaction");
                let queued = std::iter::from_fn(|| queue.try_recv().ok());
                for attempt in rounds.into_iter().flatten().chain(queued) {
                    attempt.finish(Err(error.clone()));
                }
            }
        }
    }

    /// Commits a stack of rounds. After an error, it has the writes whose outcomes are not reported.
    async fn commit_all(&mut self, rounds: &mut Vec<Vec<Attempt>>) -> Result<()> {
        while let Some(mut round) = rounds.pop() {
            // Their partitions have stalled since they were queued.
            for attempt in round.extract_if(.., |it| self.stalled.check(&it.targets).is_err()) {
                attempt.finish(Ok(Outcome::Retry));
            }
            if round.is_empty() {
                continue;
            }
            let committed = Box::pin(self.commit(&round)).await;
            match &committed {
                Ok(()) => {}
                Err(Failure::Stalled | Failure::OfAll(_)) => self.producer.abandon(),
                Err(Failure::Recreated | Failure::OfWrite(_)) => self.producer.abort().await,
            }
            let outcome = match committed {
                Ok(()) => Ok(Outcome::Committed),
                Err(Failure::Stalled | Failure::Recreated) => Ok(Outcome::Retry),
                Err(Failure::OfWrite(_)) if round.len() > 1 => {
                    rounds.extend([round.split_off(round.len() / 2), round]);
                    continue;
                }
                Err(Failure::OfWrite(error)) => Err(error),
                Err(Failure::OfAll(error)) => {
                    rounds.push(round);
                    return Err(error);
                }
            };
            round.into_iter().for_each(|it| it.finish(outcome.clone()));
        }
        Ok(())
    }

    async fn commit(&mut self, round: &[Attempt]) -> Result<(), Failure> {
        let written = write_messages(self.producer.begin().await?, &self.stalled, round).await;
        let locations = written.map_err(Failure::OfWrite)?.ok_or(Failure::Stalled)?;
        for (name, id) in retained_topics(round) {
            let current = self.topics.get(&name, Duration::ZERO).await;
            if current.map_err(Failure::OfWrite)?.id.as_u128() != id {
                return Err(Failure::Recreated);
            }
        }
        self.producer
            .write_state(state_records(round, locations))
            .await?;
        Ok(self.producer.commit().await?)
    }
}

/// Writes the messages of a round. Returns `None` if it has added partitions to `stalled`.
async fn write_messages(
    producer: &mut TransactionalProducer,
    stalled: &StalledPartitions,
    round: &[Attempt],
) -> Result<Option<Locations>> {
    let mut batches = BTreeMap::<_, Vec<_>>::new();
    let mut stall_timeout = Duration::ZERO;
    for attempt in round {
        stall_timeout = stall_timeout.max(attempt.stall_timeout);
        for (message, target) in attempt.write.messages.iter().zip(&attempt.targets) {
            batches
                .entry(target.position())
                .or_default()
                .push(message.to_record());
        }
    }
    let mut sent = Vec::with_capacity(batches.len());
    for (partition, records) in batches {
        sent.push((producer.send_batch(&partition, records).await?, partition));
    }
    let deadline = Instant::now() + stall_timeout;
    let count = sent.len();
    let mut all = Locations::new();
    for (deliveries, partition) in sent {
        let acknowledged = async {
            let mut locations = Vec::with_capacity(deliveries.len());
            for delivery in deliveries {
                locations.push(location_of(delivery.await?)?);
            }
            Ok::<_, MqttError>(locations.into_iter())
        };
        // After the deadline, yielding to other tasks would look like a stall.
        match timeout_at(deadline, tokio::task::unconstrained(acknowledged)).await {
            Ok(locations) => _ = all.insert(partition, locations?),
            Err(_) => stalled.insert(partition),
        }
    }
    Ok((all.len() == count).then_some(all))
}

/// Returns the names and IDs of the topics of a round's retained messages.
fn retained_topics(round: &[Attempt]) -> BTreeSet<(Arc<str>, u128)> {
    let all = round
        .iter()
        .flat_map(|it| it.write.messages.iter().zip(&it.targets));
    all.filter(|(message, _)| message.retain)
        .map(|(_, it)| (Arc::clone(&it.topic.name), it.topic.id.as_u128()))
        .collect()
}

/// Returns the sessions and retained copies of a round.
fn state_records(round: &[Attempt], mut locations: Locations) -> Vec<Record> {
    let mut records = Vec::new();
    for Attempt { write, targets, .. } in round {
        records.extend(write.session.clone());
        for (message, target) in write.messages.iter().zip(targets) {
            let location = locations
                .get_mut(&target.position())
                .and_then(Iterator::next);
            if !message.retain {
                continue;
            }
            let key = StateKey::Retained(message.name.as_str().into());
            records.push(if message.payload.is_empty() {
                key.tombstone()
            } else {
                key.with(&Retained {
                    message: message.clone(),
                    topic_id: target.topic.id.as_u128(),
                    location: location.expect("each message is written"),
                    principal: Arc::clone(&write.principal),
                })
            });
        }
    }
    records
}
