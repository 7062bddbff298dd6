//! The handle of a producer that runs in background tasks on tokio.
//!
//! [`BackgroundProducer::send`] reserves room in the buffer, which is a semaphore with one permit
//! per byte. It then appends the record to the *accumulator*, the shared state that groups records
//! into batches. The tasks in `tasks.rs` send the batches. When a batch completes, each record's
//! permits are released and its [`Delivery`] resolves.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use super::accumulator::Accumulator;
use super::coordinator::TransactionSession;
use super::request::ProduceParams;
use super::shared::{FailedBatches, Shared, State, Waiter, retry_shared};
use super::tasks::Control;
use super::{Acks, ProducerConfig};
use crate::on_tokio::now_ms;
use crate::{Client, Error, Record, Runtime, Tokio, TopicPartition};

/// The approximate memory for the delivery of one record, which counts against the buffer.
const DELIVERY_BYTES: usize = 256;
const BUFFER_BYTES_MAX: usize = 1 << 30;

/// The settings of a producer that sends in the background.
#[derive(Debug, Clone)]
pub struct PipelineConfig {
    /// How long a batch that is not full waits for more records (`linger.ms`). The default is 5 ms.
    pub linger: Duration,
    /// The memory for unacknowledged records, at most 1 GiB (`buffer.memory`). When it is used up,
    /// `send` waits. The default is 32 MiB.
    pub buffer_bytes_max: usize,
    /// The number of requests in flight per broker (`max.in.flight.requests.per.connection`). The
    /// default is 5. To preserve order, one partition has at most five batches in flight, and only
    /// one without idempotence.
    pub in_flight_max: usize,
}

impl Default for PipelineConfig {
    fn default() -> Self {
        Self {
            linger: Duration::from_millis(5),
            buffer_bytes_max: 32 << 20,
            in_flight_max: 5,
        }
    }
}

/// Checks that the settings are consistent and within their limits.
fn validate(
    config: &ProducerConfig,
    pipeline: &PipelineConfig,
    is_transactional: bool,
) -> Result<(), Error> {
    let problem = if config.is_idempotent && config.acks != Acks::All {
        "idempotence requires Acks::All; set is_idempotent to false"
    } else if is_transactional && !config.is_idempotent {
        "transactions require is_idempotent"
    } else if pipeline.in_flight_max == 0 {
        "in_flight_max must be at least 1"
    } else if pipeline.buffer_bytes_max > BUFFER_BYTES_MAX {
        "buffer_bytes_max must be at most 1 GiB"
    } else {
        return Ok(());
    };
    Err(Error::Usage(problem.to_owned()))
}

/// The place where a record was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordMetadata {
    /// The partition.
    pub partition: i32,
    /// The offset, or `None` if the broker did not report it, as with [`Acks::None`].
    pub offset: Option<i64>,
}

/// The future outcome of a buffered record. Dropping it does not cancel the record.
///
/// After an error the record may still have been written. When a batch fails, the batches of the
/// same partition that were in flight behind it fail with the same error; later ones are sent as
/// usual.
#[derive(Debug)]
pub struct Delivery(oneshot::Receiver<Result<RecordMetadata, Error>>);

impl Future for Delivery {
    type Output = Result<RecordMetadata, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let received = Pin::new(&mut self.0).poll(cx);
        received.map(|received| received.unwrap_or(Err(Error::Closed)))
    }
}

/// A producer that batches and sends records in background tasks, with several requests in flight
/// per broker.
///
/// Records for one partition are written in the order in which their `send` calls returned. An
/// idempotent producer, which is the default, writes each once, also across retries and leader
/// changes. A record is retried for [`Config::timeout`](crate::Config::timeout).
///
/// Clones share the buffer and the connections. When the last is dropped, the tasks deliver what is
/// buffered and end. Call [`BackgroundProducer::flush`] before the runtime shuts down. The
/// [crate documentation](crate) has an example.
pub struct BackgroundProducer {
    handle: Arc<Handle>,
    /// The producer's count of failed batches at this clone's last flush. A higher count means that
    /// the next flush has a failure to report.
    failures_seen: AtomicU64,
}

impl Clone for BackgroundProducer {
    fn clone(&self) -> Self {
        Self {
            handle: Arc::clone(&self.handle),
            failures_seen: AtomicU64::new(self.shared().state().failed_batches.reported),
        }
    }
}

/// The reference to the shared state that closes the producer when it is dropped.
struct Handle(Arc<Shared>);

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.update(|state| {
            state.is_closed = true;
            state.accumulator.flush();
        });
    }
}

impl BackgroundProducer {
    /// Starts a producer on the current tokio runtime.
    ///
    /// # Errors
    /// Fails if the settings are invalid.
    ///
    /// # Panics
    /// Panics outside of a tokio runtime.
    pub fn start(
        client: Client<Tokio>,
        config: ProducerConfig,
        pipeline: PipelineConfig,
    ) -> Result<Self, Error> {
        Self::with_session(client, &config, pipeline, None)
    }

    /// Like [`BackgroundProducer::start`]. With a `session`, the producer is transactional.
    pub(super) fn with_session(
        client: Client<Tokio>,
        config: &ProducerConfig,
        pipeline: PipelineConfig,
        session: Option<TransactionSession>,
    ) -> Result<Self, Error> {
        validate(config, &pipeline, session.is_some())?;

        let shared = Arc::new(Shared {
            config: client.config.clone(),
            params: ProduceParams {
                acks: config.acks,
                timeout: client.config.request_timeout,
                transactional_id: session.as_ref().map(|session| session.id.clone()),
            },
            client: tokio::sync::Mutex::new(client),
            buffer: Arc::new(Semaphore::new(pipeline.buffer_bytes_max)),
            pipeline,
            changed: Notify::new(),
            state: Mutex::new(State {
                accumulator: Accumulator::new(config, session.is_some()),
                senders: BTreeSet::new(),
                topic_ids: BTreeMap::new(),
                transaction_failure: None,
                failed_batches: FailedBatches::default(),
                session,
                is_transaction_started: false,
                is_closed: false,
                sent_bytes: 0,
            }),
        });

        tokio::spawn(Control::new(Arc::clone(&shared)).run());
        Ok(Self {
            handle: Arc::new(Handle(shared)),
            failures_seen: AtomicU64::new(0),
        })
    }

    /// Returns the size of all batches sent so far, after compression and including retries.
    pub fn sent_bytes(&self) -> usize {
        self.shared().state().sent_bytes
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.handle.0
    }

    /// Buffers a record for the given partition, or else its key's partition, or else the sticky
    /// partition. A timestamp of 0, the default, is replaced with the current time.
    ///
    /// Waits while the buffer is full, and for the metadata of a topic on its first use. If the
    /// call is cancelled or fails, the record has not been buffered.
    ///
    /// # Errors
    /// Fails if the topic or partition does not exist, the user is not authorized, or the record
    /// exceeds the buffer.
    pub async fn send(
        &self,
        topic: &Arc<str>,
        partition: Option<i32>,
        mut record: Record,
    ) -> Result<Delivery, Error> {
        let shared = self.shared();
        if !shared.state().accumulator.has_topic(topic) {
            // Box the lookup, because it is rare and would enlarge the future of every record.
            Box::pin(self.look_up(topic)).await?;
        }

        let permit = self.reserve(record.bytes() + DELIVERY_BYTES).await?;
        if record.timestamp == 0 {
            record.timestamp = now_ms();
        }

        // Nothing is awaited from here on, so a cancelled call has buffered nothing.
        let mut state = shared.state();
        state.check_open()?;
        let accumulator = &mut state.accumulator;
        let partition = accumulator.choose_partition(topic, partition, &record)?;
        let (outcome, delivery) = oneshot::channel();
        let waiter = Waiter { outcome, permit };

        // Wake the tasks only if a batch was created or filled.
        if accumulator.append(partition, &record, waiter, Tokio.now()) {
            drop(state);
            shared.changed.notify_waiters();
        }
        Ok(Delivery(delivery))
    }

    /// Buffers records for one partition in a single step, so that no request takes only some of
    /// them if they fit into a batch. Unlike [`send`](Self::send), it neither looks up nor creates
    /// the topic: a missing partition is retried.
    ///
    /// # Errors
    /// Fails if the records together exceed the buffer, and has then buffered none.
    pub async fn send_batch(
        &self,
        partition: &TopicPartition,
        records: Vec<Record>,
    ) -> Result<Vec<Delivery>, Error> {
        let bytes = |record: &Record| record.bytes() + DELIVERY_BYTES;
        let total = records.iter().map(bytes).sum();
        let mut permits = self.reserve(total).await?;
        self.shared().update(|state| {
            state.check_open()?;

            let now = Tokio.now();
            let mut deliveries = Vec::with_capacity(records.len());
            for mut record in records {
                if record.timestamp == 0 {
                    record.timestamp = now_ms();
                }
                let permit = permits.split(bytes(&record)).expect("all are reserved");
                let (outcome, delivery) = oneshot::channel();
                let waiter = Waiter { outcome, permit };
                state
                    .accumulator
                    .append(partition.clone(), &record, waiter, now);
                deliveries.push(Delivery(delivery));
            }
            Ok(deliveries)
        })
    }

    /// Fetches the metadata of a topic on its first use.
    async fn look_up(&self, topic: &Arc<str>) -> Result<(), Error> {
        let shared = self.shared();
        shared.state().check_open()?;
        let found = retry_shared!(shared, |client| client.try_topic_to_write(topic).await).await?;
        shared.state().update_topic(&found);
        Ok(())
    }

    /// Waits for room in the buffer. Every buffered record completes or expires, so the wait ends.
    async fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Error> {
        let shared = self.shared();
        let limit = shared.pipeline.buffer_bytes_max;
        let permits = match u32::try_from(bytes) {
            Ok(permits) if bytes <= limit => permits,
            _ => {
                return Err(Error::Usage(format!(
                    "the record needs {bytes} bytes of buffer and buffer_bytes_max is {limit}"
                )));
            }
        };
        if let Ok(permit) = Arc::clone(&shared.buffer).try_acquire_many_owned(permits) {
            return Ok(permit);
        }

        // The buffer is full, so lingering batches cannot grow. Send them now to make room.
        shared.update(|state| state.accumulator.flush());
        let acquired = Arc::clone(&shared.buffer).acquire_many_owned(permits).await;
        acquired.map_err(|_| Error::Closed)
    }

    /// Makes all clones reject further records, flushes, and disconnects.
    pub(crate) async fn close(self) -> Result<(), Error> {
        let shared = self.shared();
        shared.update(|state| state.is_closed = true);
        let flushed = self.flush().await;

        // Replacing the client closes its connections.
        *shared.client.lock().await = Client::unconnected(Tokio, shared.config.clone());
        flushed
    }

    /// Sends the buffered records without lingering, and waits until each has been acknowledged or
    /// has failed.
    ///
    /// # Errors
    /// Returns the latest failure if a record of any clone has failed since this clone's previous
    /// flush, so every clone learns of a failure. A new clone does not repeat failures that a flush
    /// reported before it was created.
    pub async fn flush(&self) -> Result<(), Error> {
        // Read the count before waiting, so that concurrent flushes of one clone all report a
        // failure.
        let seen = self.failures_seen.load(Ordering::Relaxed);
        self.shared().flush().await;

        let mut state = self.shared().state();
        let failed = &mut state.failed_batches;
        failed.reported = failed.count;
        self.failures_seen.store(failed.count, Ordering::Relaxed);
        match &failed.last_error {
            Some(error) if failed.count > seen => Err(error.clone()),
            _ => Ok(()),
        }
    }
}
