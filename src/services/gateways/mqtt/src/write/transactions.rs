//! Atomic writes of MQTT messages together with records in the *state topic*, the Kafka topic in
//! which all gateways store sessions and the copies of retained messages.
//!
//! [`Transactions::submit`] queues a write, and a [`TransactionWriter`] commits the queued writes
//! of all clients in one transaction, a *round*: first the messages, then the records of the state
//! topic.
//!
//! All gateways read the state topic with `read_committed`, so an open transaction there holds them
//! all up. That topic is therefore written only after all messages are acknowledged. If a partition
//! *stalls* (does not acknowledge in time), the transaction is abandoned and its writes are
//! repeated. The writes for the stalled partition then wait outside of any transaction.
//!
//! A producer for each partition would avoid that pause, but a client with many names would then
//! need a transaction for nearly every message.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tailwater_backoff::Backoff;
use tailwater_client::{Record, TopicPartition, TransactionalProducer};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use super::producer::StateProducer;
use super::topics::{StalledPartitions, Target, Topics};
use super::{location_of, outcome_channel, record_bytes};
use crate::error::{MqttError, Result};
use crate::gateway::{Environment, KAFKA_TIMEOUT};
use crate::message::Message;
use crate::session::Location;
use crate::store::{Claim, Reservation, Retained, StateKey, Store, TopicKey, split_session_name};

const TRANSACTION_BYTES: usize = 4 << 20;
/// The time after which a partition counts as stalled. It doubles with each attempt, so that a slow
/// cluster makes progress.
const STALL_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const STALL_TIMEOUT_MAX: Duration = Duration::from_secs(8);
/// The interval at which a write checks whether its partitions are available again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// What one client writes atomically. It includes a session or a retained message.
pub(crate) struct AtomicWrite {
    /// The lock on the client ID. It is kept until the transaction has ended, so that no other
    /// connection takes the session over in between.
    pub(crate) claim: Arc<Claim>,
    /// The principal whose quota the retained messages use.
    pub(crate) principal: Arc<str>,
    pub(crate) messages: Vec<Message>,
    pub(crate) session: Option<Record>,
    /// The memory for the state that the write adds.
    pub(crate) reservations: Vec<Reservation>,
}

/// The outcome of an [`Attempt`] that has not failed.
#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Committed,
    /// Nothing is committed, because a partition has stalled, a topic has been recreated, or
    /// another client's retained message must be written first.
    Retry,
}

/// A queued write.
struct Attempt {
    write: Arc<AtomicWrite>,
    /// The partition of each message.
    targets: Vec<Target>,
    stall_timeout: Duration,
    outcome: oneshot::Sender<Result<Outcome>>,
}

impl Attempt {
    fn bytes(&self) -> usize {
        let messages: usize = self.write.messages.iter().map(Message::bytes).sum();
        messages + self.write.session.as_ref().map_or(0, record_bytes)
    }

    /// Returns each message with its partition.
    fn messages(&self) -> impl Iterator<Item = (&Message, &Target)> {
        self.write.messages.iter().zip(&self.targets)
    }

    fn finish(self, outcome: Result<Outcome>) {
        // Let go of the claim before the caller learns the outcome.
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
    /// Writes without messages have their own producer, so that CONNECT, SUBSCRIBE and delivery
    /// depend on the state topic alone.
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
                store: Arc::clone(store),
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

    /// Commits a write. After an error other than [`MqttError::Rejected`], the outcome is unknown.
    /// The next connection with this client ID learns it by reading the stored session.
    pub(crate) fn submit(&self, write: AtomicWrite) -> impl Future<Output = Result<()>> + use<> {
        self.clone().commit_with_retries(Arc::new(write))
    }

    async fn commit_with_retries(self, write: Arc<AtomicWrite>) -> Result<()> {
        let queue = if write.messages.is_empty() {
            &self.without_messages
        } else {
            &self.with_messages
        };
        let deadline = Instant::now() + KAFKA_TIMEOUT;
        let mut stall_timeouts = Backoff::new(STALL_TIMEOUT_MIN, STALL_TIMEOUT_MAX);

        loop {
            // Wait until all partitions of the write are available.
            let targets = self.topics.locate_all(&write.messages).await?;
            let available = self.stalled.check(&targets);
            if Instant::now() >= deadline {
                let client_id = split_session_name(write.claim.name()).client_id;
                tracing::debug!(client_id, "an MQTT write has timed out");
                // If a partition is the cause, report that rather than the timeout.
                available?;
                return Err(MqttError::unavailable("the write has timed out"));
            }
            if available.is_err() {
                sleep(RETRY_PAUSE).await;
                continue;
            }

            // Take part in a round. After a stall, try again with more patience.
            let (outcome, finished) = outcome_channel();
            _ = queue.send(Attempt {
                write: Arc::clone(&write),
                targets,
                stall_timeout: stall_timeouts.next_delay(),
                outcome,
            });
            if finished.await? == Outcome::Committed {
                return Ok(());
            }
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
    /// A topic has been recreated, so the copy of a retained message could get the wrong topic ID.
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

/// The records of a round's messages, in order within each partition.
type Batches = BTreeMap<TopicPartition, Vec<Record>>;

/// The task that commits the writes of one queue.
struct TransactionWriter {
    topics: Arc<Topics>,
    stalled: Arc<StalledPartitions>,
    store: Arc<Store>,
    producer: StateProducer,
}

impl TransactionWriter {
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Attempt>) {
        while let Some(first) = queue.recv().await {
            // Add the writes that are already waiting to the round.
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

    /// Commits a stack of rounds, and reports each write's outcome. After an error, `rounds` has
    /// the writes whose outcomes are not reported.
    async fn commit_all(&mut self, rounds: &mut Vec<Vec<Attempt>>) -> Result<()> {
        while let Some(mut round) = rounds.pop() {
            // Send back the writes whose partitions have stalled since they were queued.
            for attempt in
                round.extract_if(.., |attempt| self.stalled.check(&attempt.targets).is_err())
            {
                attempt.finish(Ok(Outcome::Retry));
            }
            for attempt in take_conflicting(&mut round) {
                attempt.finish(Ok(Outcome::Retry));
            }
            if round.is_empty() {
                continue;
            }

            // Commit. After a failure, wait for the abort if the brokers are responsive, and
            // otherwise abandon the transaction without waiting.
            let committed = Box::pin(self.commit(&round)).await;
            match &committed {
                Ok(()) => {}
                Err(Failure::Stalled | Failure::OfAll(_)) => self.producer.abandon(),
                Err(Failure::Recreated | Failure::OfWrite(_)) => self.producer.abort().await,
            }

            let outcome = match committed {
                Ok(()) => Ok(Outcome::Committed),
                Err(Failure::Stalled | Failure::Recreated) => Ok(Outcome::Retry),
                // Halve the round to find the responsible write. The first half goes on top of the
                // stack.
                Err(Failure::OfWrite(_)) if round.len() > 1 => {
                    let second_half = round.split_off(round.len() / 2);
                    rounds.push(second_half);
                    rounds.push(round);
                    continue;
                }
                Err(Failure::OfWrite(error)) => Err(error),
                Err(Failure::OfAll(error)) => {
                    rounds.push(round);
                    return Err(error);
                }
            };
            for attempt in round {
                attempt.finish(outcome.clone());
            }
        }
        Ok(())
    }

    /// Writes a round in one transaction.
    async fn commit(&mut self, round: &[Attempt]) -> Result<(), Failure> {
        let batches = self.batches_of(round);
        let producer = self.producer.begin().await?;
        let written = write_messages(producer, &self.stalled, round, batches).await;
        let locations = written.map_err(Failure::OfWrite)?.ok_or(Failure::Stalled)?;

        // A retained copy records its topic's ID. Check that the messages have gone to that topic,
        // and not to a recreated topic of the same name.
        for TopicKey { name, id } in retained_topics(round) {
            let current = self.topics.get(&name, Duration::ZERO).await;
            if current.map_err(Failure::OfWrite)?.id.as_u128() != id {
                return Err(Failure::Recreated);
            }
        }

        let records = state_records(round, &locations);
        let last_offset = self.producer.write_state(records).await?;

        // The new state must stay counted between its acknowledgement and its arrival in the table.
        let reservations = round.iter().flat_map(|attempt| &attempt.write.reservations);
        self.store
            .table()
            .hold_until_applied(last_offset, reservations.cloned().collect());
        self.producer.commit().await?;

        let messages = round.iter().flat_map(Attempt::messages);
        for ((message, target), location) in messages.zip(locations) {
            let last_writes = &self.topics.last_writes;
            last_writes.insert(&message.name, target, location);
        }
        Ok(())
    }

    /// Returns the records of a round's messages, by partition.
    fn batches_of(&self, round: &[Attempt]) -> Batches {
        let mut batches = Batches::new();
        for (message, target) in round.iter().flat_map(Attempt::messages) {
            // The retained message of this name may have been written by another gateway.
            let retained = self.store.table().retained(&message.name);
            let retained_at = retained
                .filter(|retained| retained.topic_id == target.topic.id.as_u128())
                .map(|retained| retained.location);

            let last_writes = &self.topics.last_writes;
            let record = last_writes.record_for(message, target, retained_at);
            batches.entry(target.position()).or_default().push(record);
        }
        batches
    }
}

/// Removes the writes that retain a name which an earlier write of the round retains in another
/// partition. Neither message could name the other as its predecessor, so a subscriber could end
/// with a message other than the one that stays retained.
fn take_conflicting(round: &mut Vec<Attempt>) -> Vec<Attempt> {
    let mut partitions = HashMap::<String, i32>::new();
    let conflicting = round.extract_if(.., |attempt| {
        let retained = Vec::from_iter(attempt.messages().filter(|(message, _)| message.retain));
        let has_conflict = retained.iter().any(|(message, target)| {
            let earlier = partitions.get(&message.name);
            earlier.is_some_and(|index| *index != target.index)
        });

        if !has_conflict {
            for (message, target) in retained {
                partitions.insert(message.name.clone(), target.index);
            }
        }
        has_conflict
    });
    conflicting.collect()
}

/// Writes the messages of a round, and returns the location of each. Returns `None` if partitions
/// have not responded in time, and adds those to `stalled`.
async fn write_messages(
    producer: &mut TransactionalProducer,
    stalled: &StalledPartitions,
    round: &[Attempt],
    batches: Batches,
) -> Result<Option<Vec<Location>>> {
    let mut sent = Vec::with_capacity(batches.len());
    for (partition, records) in batches {
        sent.push((producer.send_batch(&partition, records).await?, partition));
    }

    // Wait for the acknowledgements of all partitions, with one deadline.
    let stall_timeout = round.iter().map(|attempt| attempt.stall_timeout).max();
    let deadline = Instant::now() + stall_timeout.unwrap_or_default();
    let partition_count = sent.len();
    let mut written = BTreeMap::new();
    for (deliveries, partition) in sent {
        let acknowledged = async {
            let mut locations = Vec::with_capacity(deliveries.len());
            for delivery in deliveries {
                locations.push(location_of(delivery.await?)?);
            }
            Ok::<_, MqttError>(locations.into_iter())
        };

        // Do not yield to other tasks while the results are ready. After the deadline, yielding
        // would look like a stall.
        match timeout_at(deadline, tokio::task::unconstrained(acknowledged)).await {
            Ok(locations) => _ = written.insert(partition, locations?),
            Err(_) => stalled.insert(partition),
        }
    }
    if written.len() < partition_count {
        return Ok(None);
    }

    // Put the locations into the order of the messages.
    let mut locations = Vec::new();
    for (_, target) in round.iter().flat_map(Attempt::messages) {
        let location = written.get_mut(&target.position()).and_then(Iterator::next);
        locations.push(location.expect("each message is written"));
    }
    Ok(Some(locations))
}

/// Returns the names and IDs of the topics of a round's retained messages.
fn retained_topics(round: &[Attempt]) -> BTreeSet<TopicKey> {
    let mut topics = BTreeSet::new();
    for attempt in round {
        for (message, Target { topic, .. }) in attempt.messages() {
            if message.retain {
                topics.insert(TopicKey {
                    name: Arc::clone(&topic.name),
                    id: topic.id.as_u128(),
                });
            }
        }
    }
    topics
}

/// Returns the sessions and retained copies of a round.
fn state_records(round: &[Attempt], locations: &[Location]) -> Vec<Record> {
    let mut locations = locations.iter().copied();
    let mut records = Vec::new();
    for Attempt { write, targets, .. } in round {
        records.extend(write.session.clone());
        for (message, target) in write.messages.iter().zip(targets) {
            // Take a location for every message, retained or not, to stay in step.
            let location = locations.next();
            if !message.retain {
                continue;
            }

            // An empty payload deletes the retained message (MQTT 5, section 3.3.1.3).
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
