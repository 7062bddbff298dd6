//! The task that appends the registry's writes to the `_schemas` topic, in transactions. It checks
//! each write against an in-memory copy of the topic, and responds once that copy includes the
//! write.
//!
//! - The *state* is that in-memory copy.
//! - The *reader* is the task that consumes the topic into the state.
//! - The state's *position* is the next offset to apply.
//! - The *generation* counts the reloads of the state, such as after the topic was deleted.
//! - To *plan* a write is to check it against the state and compute its records.
//! - A registration is *stale* if its subject changed after its compatibility check.
//! - A transaction is *in doubt* if its commit was sent but its outcome is unknown.
//!
//! [`Writer::run`] repeats three steps: it plans a batch of queued writes, commits the batch's
//! records, and waits until the reader has read them back. Only then does it respond. A
//! transaction in doubt is resolved before anything else is planned.
//!
//! All instances share one `transactional.id`, so an instance that starts to write fences the
//! previous writer. In addition, a transaction is committed only if its records directly follow the
//! state that it was planned against. This check also covers writers that are not fenced, such as
//! another registry that is still running.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tailwater_backoff::Backoff;
use tailwater_client::{ErrorCode, Record, TransactionConfig, TransactionalProducer};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::topic::StorageError;
use super::{Progress, Store};
use crate::error::ApiError;
use crate::owners::Author;
use crate::planner::{Batch, Command, Decision};

/// The number of writes that can wait in the queue. As many again can wait in the writer. Further
/// writes are rejected.
const QUEUE_MAX: usize = 1024;
/// The time after which the coordinator aborts the transaction of an instance that has died.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);
const READ_BACK_TIMEOUT: Duration = Duration::from_secs(5);
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The response body of a write, or `None` for a stale registration.
type Reply = Result<Option<Value>, ApiError>;

/// Records a change in the audit log, given its response, or `None` if the outcome of its commit is
/// unknown. The writer calls it, because a caller that disconnects cancels its request but not a
/// commit.
pub(crate) type Audit = Box<dyn FnOnce(Option<&Value>) + Send + Sync>;

/// A queued command, with the means to report its outcome.
struct Write {
    command: Command,
    author: Author,
    audit: Audit,
    reply: oneshot::Sender<Reply>,
}

impl Write {
    fn finish(self, reply: Reply) {
        if let Ok(Some(body)) = &reply {
            (self.audit)(Some(body));
        }
        // The request may have timed out.
        self.reply.send(reply).ok();
    }
}

/// A write in the current transaction.
struct InFlight {
    write: Write,
    /// The response body to send once the transaction is committed.
    body: Value,
}

/// The records of the next transaction.
struct PlannedBatch {
    records: Vec<Record>,
    /// The position of the state that they were planned against, at which they must start.
    position: i64,
}

/// An offset in one generation of the state.
#[derive(Default, PartialEq, Eq)]
struct TopicEnd {
    generation: u64,
    position: i64,
}

/// The sending side of the writer's queue.
pub(crate) struct WriteQueue(mpsc::Sender<Write>);

impl WriteQueue {
    /// Waits until a command is committed and applied, or rejected. The writer retries until this
    /// future is dropped.
    pub(crate) async fn submit(&self, command: Command, author: Author, audit: Audit) -> Reply {
        let unavailable = |reason: &str| ApiError::Unavailable(reason.to_owned());
        let (reply, receiver) = oneshot::channel();
        let sent = self.0.try_send(Write {
            command,
            author,
            audit,
            reply,
        });
        sent.map_err(|_| unavailable("too many writes are waiting; retry later"))?;
        receiver.await.map_err(|_| unavailable("shutting down"))?
    }
}

/// The writer of this instance.
pub(crate) struct Writer {
    store: Arc<Store>,
    receiver: mpsc::Receiver<Write>,
    /// The writes that were taken from `receiver` and are not in a transaction.
    waiting: VecDeque<Write>,
    /// The writes of the current transaction, with their responses.
    in_flight: Vec<InFlight>,
    /// The offset of the current transaction's last record, from when its commit is sent until the
    /// outcome is known.
    in_doubt: Option<i64>,
    /// The producer, once this instance has taken over. Any failure discards it.
    producer: Option<TransactionalProducer>,
    /// Where the topic ends if nobody else has written since this instance did.
    expected_end: TopicEnd,
    /// The number of upcoming transactions that take only one write each. It is set after a broker
    /// has rejected a batch as too large, in order to find the write that caused the rejection.
    single_write_transactions: usize,
}

impl Writer {
    pub(crate) fn new(store: Arc<Store>) -> (Self, WriteQueue) {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        let writer = Self {
            store,
            receiver,
            waiting: VecDeque::new(),
            in_flight: Vec::new(),
            in_doubt: None,
            producer: None,
            expected_end: TopicEnd::default(),
            single_write_transactions: 0,
        };
        (writer, WriteQueue(sender))
    }

    /// Commits the queued writes until the queue is dropped.
    pub(crate) async fn run(mut self) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            // Drop the writes whose callers have given up. Only a transaction that is in doubt has
            // writes in flight here, so their outcome is audited as unknown.
            self.waiting.retain(|write| !write.reply.is_closed());
            let is_abandoned = |in_flight: &mut InFlight| in_flight.write.reply.is_closed();
            for InFlight { write, .. } in self.in_flight.extract_if(.., is_abandoned) {
                (write.audit)(None);
            }

            // With nothing left to do, wait for the next write.
            if self.waiting.is_empty() && self.in_flight.is_empty() {
                self.in_doubt = None;
                backoff.reset();
                let Some(write) = self.receiver.recv().await else {
                    return;
                };
                self.waiting.push_back(write);
            }

            match Box::pin(self.step()).await {
                Ok(()) => backoff.reset(),
                Err(error) => {
                    self.producer = None;
                    self.handle_failure(&error);
                    // Back off, so that another instance that has fenced this one has time to
                    // commit. The jitter keeps two instances from fencing each other in lockstep.
                    sleep(backoff.next_delay_with_jitter(0.5..1.5, random_byte())).await;
                }
            }
        }
    }

    /// Plans and commits one batch.
    async fn step(&mut self) -> Result<(), StorageError> {
        // Resolve a transaction that is in doubt first.
        if let Some(offset) = self.in_doubt {
            // Initializing a new producer makes the coordinator complete the old transaction, by
            // committing or aborting it. Reading back then shows which happened.
            self.take_over().await?;
            self.read_back(offset).await?;
        }

        // If another instance may have written, take over and plan again against the state that
        // includes its records.
        let mut batch = self.plan();
        let current_end = TopicEnd {
            generation: self.store.progress.borrow().generation,
            position: batch.position,
        };
        let is_sole_writer = self.producer.is_some() && self.expected_end == current_end;
        if !batch.records.is_empty() && !is_sole_writer {
            self.take_over().await?;
            self.requeue();
            batch = self.plan();
        }
        if batch.records.is_empty() {
            return Ok(());
        }

        let last_offset = self.commit(batch.records, batch.position).await?;
        self.read_back(last_offset).await
    }

    /// Moves writes from the queue to the transaction, and responds at once to the writes that need
    /// no records.
    fn plan(&mut self) -> PlannedBatch {
        while self.waiting.len() < QUEUE_MAX
            && let Ok(write) = self.receiver.try_recv()
        {
            self.waiting.push_back(write);
        }

        let state = self.store.catalog.read();
        let mut batch = Batch::default();

        let readiness = self.store.check_ready();
        for write in take_wanted(&mut self.waiting) {
            let decision = if self.single_write_transactions > 0 && !self.in_flight.is_empty() {
                Ok(Decision::Deferred)
            } else {
                readiness
                    .clone()
                    .and_then(|()| batch.plan(&state, &write.command, &write.author))
            };
            match decision {
                // The write changes nothing, so it needs no transaction.
                Ok(Decision::Accepted(body)) if batch.records.is_empty() => {
                    write.finish(Ok(Some(body)));
                }
                Ok(Decision::Accepted(body)) => self.in_flight.push(InFlight { write, body }),
                Ok(Decision::Deferred) => self.waiting.push_back(write),
                Ok(Decision::Stale) => write.finish(Ok(None)),
                Err(error) => write.finish(Err(error)),
            }
        }
        PlannedBatch {
            records: batch.records,
            position: state.position,
        }
    }

    /// Returns the transaction's writes to the front of the queue, to be planned again.
    fn requeue(&mut self) {
        for InFlight { write, .. } in self.in_flight.drain(..).rev() {
            self.waiting.push_front(write);
        }
    }

    /// Creates the topic if necessary, fences the previous writer, and reads all that it has
    /// written.
    async fn take_over(&mut self) -> Result<(), StorageError> {
        let store = Arc::clone(&self.store);
        let mut client = store.connect().await?;
        let has_topic = store.progress.borrow().has_topic;
        if !has_topic {
            tailwater_service::create_state_topic(&mut client, &store.topic, &[]).await?;
        }

        let mut config = TransactionConfig::new(format!("tailwater-registry-{}", store.topic));
        config.timeout = TRANSACTION_TIMEOUT;
        config.pipeline.linger = Duration::ZERO;
        self.producer = Some(TransactionalProducer::init(client, config).await?);
        store.metrics.takeovers.inc();

        // The previous writer is fenced now, so catching up reads everything that it committed.
        let caught_up = store.catch_up().await;
        caught_up.map_err(|_| StorageError::Transient(store.failure()))?;
        let progress = store.progress.borrow();
        self.expected_end = TopicEnd {
            generation: progress.generation,
            position: progress.position,
        };
        if progress.has_topic {
            Ok(())
        } else {
            Err(StorageError::Transient(format!(
                "topic {} does not exist yet",
                store.topic
            )))
        }
    }

    /// Commits records that must start at `position`, and returns the offset of the last one.
    async fn commit(&mut self, records: Vec<Record>, position: i64) -> Result<i64, StorageError> {
        let producer = self
            .producer
            .as_mut()
            .expect("this instance has taken over");
        let topic = &self.store.topic;
        let last_offset = position + records.len() as i64 - 1;
        self.single_write_transactions = self.single_write_transactions.saturating_sub(1);

        // Send the records. If the last one gets another offset than planned, the state was out of
        // date.
        producer.begin()?;
        let delivered = async {
            let mut deliveries = Vec::new();
            for record in records {
                deliveries.push(producer.send(topic, Some(0), record).await?);
            }
            let mut offset = None;
            for delivery in deliveries {
                offset = delivery.await?.offset;
            }
            if offset == Some(last_offset) {
                Ok(())
            } else {
                Err(StorageError::Transient(format!(
                    "another producer is writing to topic {topic}"
                )))
            }
        };
        if let Err(error) = delivered.await {
            // If this fails too, the next writer or the transaction's timeout aborts it.
            producer.abort().await.ok();
            return Err(error);
        }

        // From here the outcome is in doubt until the reader has passed the last record.
        self.in_doubt = Some(last_offset);
        self.store.progress.send_modify(|progress| {
            progress.awaited_offset = Some(last_offset);
            progress.is_awaited_applied = false;
        });
        producer.commit().await?;
        Ok(last_offset)
    }

    /// Waits until the reader has passed the transaction. Responds to its writes if it was
    /// committed, and queues them again if not.
    async fn read_back(&mut self, last_offset: i64) -> Result<(), StorageError> {
        let store = Arc::clone(&self.store);
        let generation = self.expected_end.generation;
        let is_passed = |progress: &Progress| {
            progress.position > last_offset || progress.generation != generation
        };
        let passed = store.wait_for(is_passed, |progress| progress.is_awaited_applied);
        let passed = timeout(READ_BACK_TIMEOUT, passed).await;
        let is_committed = passed.map_err(|_| StorageError::Transient(store.failure()))?;

        self.in_doubt = None;
        if !is_committed {
            self.requeue();
            return Ok(());
        }
        // The commit marker takes one offset.
        self.expected_end.position = self.expected_end.position.max(last_offset + 2);
        store.metrics.transactions.inc();
        store.metrics.writes.inc_by(self.in_flight.len() as u64);
        for InFlight { write, body } in self.in_flight.drain(..) {
            write.finish(Ok(Some(body)));
        }
        Ok(())
    }

    /// Rejects the transaction's writes if retrying cannot help, and queues them again if it can.
    fn handle_failure(&mut self, error: &StorageError) {
        let store = &self.store;
        let message = error.to_string();
        let cause = match error {
            StorageError::Kafka(cause) => Some(cause),
            _ => None,
        };

        // Being fenced is normal with several instances. Other failures are logged once.
        if cause.is_some_and(|cause| cause.is_fenced()) {
            debug!(
                topic = &*store.topic,
                "another schema registry instance took over"
            );
        } else if store.failure() != message {
            warn!(topic = &*store.topic, %error, "cannot write to the schema registry's topic");
        }
        store
            .progress
            .send_modify(|progress| progress.failure = Some(message.clone()));

        // The writes of a transaction in doubt stay in flight until its outcome is known.
        if self.in_doubt.is_some() {
            return;
        }

        let rejection = match cause.and_then(|cause| cause.error_code()) {
            Some(ErrorCode::PolicyViolation) => Some(ApiError::NotPermitted(format!(
                "The registry's topic is read-only: {message}"
            ))),
            // Retry the writes one at a time, to find the write that is too large.
            Some(ErrorCode::MessageTooLarge) if self.in_flight.len() > 1 => {
                self.single_write_transactions = self.in_flight.len();
                None
            }
            Some(ErrorCode::MessageTooLarge) => Some(ApiError::Storage(message)),
            _ if cause.is_some_and(|cause| cause.is_unauthorized()) => {
                Some(ApiError::Storage(message))
            }
            _ => None,
        };

        match rejection {
            Some(rejection) => {
                for InFlight { write, .. } in self.in_flight.drain(..) {
                    write.finish(Err(rejection.clone()));
                }
            }
            None => self.requeue(),
        }
    }
}

/// Removes all writes, and returns those whose callers still wait. A write that timed out during an
/// outage must not be committed afterwards, when it could undo a later change.
fn take_wanted(writes: &mut VecDeque<Write>) -> impl Iterator<Item = Write> + use<> {
    let writes = std::mem::take(writes).into_iter();
    writes.filter(|write| !write.reply.is_closed())
}

/// Returns a random byte, or the middle value if the system has no randomness.
fn random_byte() -> u8 {
    let random = ring::rand::generate::<[u8; 1]>(&ring::rand::SystemRandom::new());
    let [byte] = random.map_or([128], |random| random.expose());
    byte
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(audit: Audit) -> (Write, oneshot::Receiver<Reply>) {
        let (reply, receiver) = oneshot::channel();
        let scope = String::new();
        let command = Command::DeleteMode { scope };
        (
            Write {
                command,
                author: Author::default(),
                audit,
                reply,
            },
            receiver,
        )
    }

    #[test]
    fn audits_only_commits_even_if_the_caller_has_left() {
        let (sender, audited) = std::sync::mpsc::channel();
        for reply in [Ok(None), Err(ApiError::InvalidMode), Ok(Some(7.into()))] {
            let sender = sender.clone();
            let (write, _) = write(Box::new(move |body| sender.send(body.cloned()).unwrap()));
            write.finish(reply);
        }
        assert_eq!(Vec::from_iter(audited.try_iter()), [Some(Value::from(7))]);
    }

    #[test]
    fn does_not_plan_abandoned_writes() {
        let (abandoned, _) = write(Box::new(|_| ()));
        let (wanted, _receiver) = write(Box::new(|_| ()));
        let mut writes = VecDeque::from([abandoned, wanted]);
        assert_eq!(take_wanted(&mut writes).count(), 1);
    }
}
