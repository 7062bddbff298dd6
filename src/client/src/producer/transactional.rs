//! A producer that writes records and consumer offsets atomically (KIP-98, KIP-360, KIP-447).
//!
//! A [`BackgroundProducer`] sends the records, and its control task adds each partition to the
//! transaction. This module adds the transaction's [`Phase`], the offset commits and EndTxn. The
//! first failure of a record or an offset commit is stored, and makes the commit fail.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::background::{BackgroundProducer, Delivery, PipelineConfig};
use super::coordinator::TransactionSession;
use super::shared::{Shared, retry_shared};
use super::{ProducerConfig, ProducerId};
use crate::{Client, Committed, Error, ErrorCode, GroupMetadata, Record, Tokio, TopicPartition};

/// The settings of a [`TransactionalProducer`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct TransactionConfig {
    /// The ID that identifies the producer across restarts (`transactional.id`).
    pub transactional_id: String,
    /// The time after which the coordinator aborts an open transaction and fences the producer
    /// (`transaction.timeout.ms`). The default is one minute.
    pub timeout: Duration,
    /// The batch settings, which must enable idempotence.
    pub producer: ProducerConfig,
    /// The buffer settings.
    pub pipeline: PipelineConfig,
}

impl TransactionConfig {
    /// Creates a configuration with default settings.
    #[must_use]
    pub fn new(transactional_id: impl Into<String>) -> Self {
        Self {
            transactional_id: transactional_id.into(),
            timeout: Duration::from_secs(60),
            producer: ProducerConfig::default(),
            pipeline: PipelineConfig::default(),
        }
    }
}

/// The stage of the current transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// No transaction is open.
    Ready,
    Open,
    /// A commit has begun and its outcome is unknown.
    Committing,
    /// An abort has begun and its outcome is unknown.
    Aborting,
}

/// A producer whose records and offset commits become visible together or not at all.
///
/// An error is one of three kinds:
/// - [`Error::requires_abort`]: call [`abort`](Self::abort), after which the next transaction can
///   begin.
/// - [`Error::is_fatal`]: drop the producer. Usually another one has taken over its ID
///   ([`Error::is_fenced`]).
/// - Any other error leaves the state unchanged. From [`commit`](Self::commit) or
///   [`abort`](Self::abort) it means that the outcome is unknown, and the same call must be
///   repeated.
///
/// Dropping the producer leaves an open transaction to time out, or to be aborted by the next owner
/// of the ID.
///
/// # Examples
/// Copies a topic exactly once. Each transaction covers one poll, so that no rebalance happens
/// within it.
///
/// ```no_run
/// use std::{sync::Arc, time::Duration};
/// use tailwater_client::*;
///
/// async fn copy(config: Config, from: Arc<str>, to: Arc<str>) -> Result<(), Error> {
///     let mut group = GroupConfig::new("copy");
///     group.auto_commit = false;
///     let client = Client::connect(Tokio, config.clone()).await?;
///     let mut consumer = GroupConsumer::join(client, group, &[from]).await?;
///     let client = Client::connect(Tokio, config).await?;
///     let mut producer = TransactionalProducer::init(client, TransactionConfig::new("copy-1")).await?;
///     loop {
///         let fetched = consumer.poll(Duration::from_secs(1)).await?;
///         if fetched.is_empty() {
///             continue;
///         }
///         producer.begin()?;
///         let copied = async {
///             for record in fetched.into_iter().flat_map(|partition| partition.records) {
///                 producer.send(&to, None, record).await?;
///             }
///             producer.send_offsets(&consumer.group_metadata(), consumer.positions()).await?;
///             producer.commit().await
///         };
///         match copied.await {
///             Err(error) if error.requires_abort() => {
///                 producer.abort().await?;
///                 consumer.rewind().await?;
///             }
///             result => result?,
///         }
///     }
/// }
/// ```
pub struct TransactionalProducer {
    producer: BackgroundProducer,
    session: TransactionSession,
    phase: Phase,
    /// The error that has made the producer unusable.
    fatal: Option<Error>,
}

impl TransactionalProducer {
    /// Takes over the transactional ID: fences its previous producer and completes that producer's
    /// transaction.
    ///
    /// # Errors
    /// Fails if the settings are invalid, the user is not authorized, or no coordinator is
    /// available.
    pub fn init(
        client: Client<Tokio>,
        config: TransactionConfig,
    ) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(async move {
            // A producer ID of -1 makes `next_epoch` fence the previous owner of the transactional
            // ID.
            let session = TransactionSession {
                id: config.transactional_id,
                timeout: config.timeout,
                producer: ProducerId { id: -1, epoch: -1 },
            };
            let batching = config.producer;
            let pipeline = config.pipeline;
            let producer = BackgroundProducer::with_session(
                client,
                &batching,
                pipeline,
                Some(session.clone()),
            )?;

            let mut this = Self {
                producer,
                session,
                phase: Phase::Ready,
                fatal: None,
            };
            this.next_epoch().await?;
            Ok(this)
        })
    }

    /// Begins a transaction.
    ///
    /// # Errors
    /// Fails if the previous transaction has not ended.
    pub fn begin(&mut self) -> Result<(), Error> {
        self.require("begin", &[Phase::Ready])?;
        self.phase = Phase::Open;
        Ok(())
    }

    /// Buffers a record in the open transaction, like [`BackgroundProducer::send`]. There is no
    /// need to await the delivery: if it fails, so does the commit.
    ///
    /// # Errors
    /// Fails like [`BackgroundProducer::send`], or if the transaction has already failed.
    pub async fn send(
        &mut self,
        topic: &Arc<str>,
        partition: Option<i32>,
        record: Record,
    ) -> Result<Delivery, Error> {
        self.require("send", &[Phase::Open])?;
        let sent = self.producer.send(topic, partition, record).await;

        // If the transaction has failed, report that failure instead, with its classification.
        sent.or_else(|error| self.check_failure().and(Err(error)))
    }

    /// Buffers records in the open transaction, like [`BackgroundProducer::send_batch`].
    ///
    /// # Errors
    /// Fails like that method, or if the transaction has already failed.
    pub async fn send_batch(
        &mut self,
        partition: &TopicPartition,
        records: Vec<Record>,
    ) -> Result<Vec<Delivery>, Error> {
        self.require("send_batch", &[Phase::Open])?;
        let sent = self.producer.send_batch(partition, records).await;
        sent.or_else(|error| self.check_failure().and(Err(error)))
    }

    /// Adds a consumer group's offsets to the open transaction. Each is the next offset to consume.
    ///
    /// # Errors
    /// Fails if the group has rebalanced since `member` was taken, or the user is not authorized.
    pub fn send_offsets<'a>(
        &'a mut self,
        member: &'a GroupMetadata,
        offsets: &'a Committed,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            self.require("send_offsets", &[Phase::Open])?;
            self.check_failure()?;
            if offsets.is_empty() {
                return Ok(());
            }

            let shared = self.shared();
            let session = &self.session;
            shared.state().is_transaction_started = true;
            let sent = retry_shared!(shared, |client| {
                session.add_group(client, &member.group).await?;
                session.commit_offsets(client, member, offsets).await
            });

            // Store the error, so that a commit fails too.
            if let Err(error) = sent.await {
                shared.state().transaction_failure.get_or_insert(error);
            }
            self.check_failure()
        })
    }

    /// Waits for all records to be acknowledged and commits the transaction.
    ///
    /// # Errors
    /// Fails if a record or an offset commit has failed, or the coordinator rejects the commit or
    /// does not respond.
    pub fn commit(&mut self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            self.require("commit", &[Phase::Open, Phase::Committing])?;
            self.shared().flush().await;
            self.check_failure()?;

            self.phase = Phase::Committing;
            let ended = self.end(true).await;
            self.finish(ended)
        })
    }

    /// Aborts the transaction. The deliveries of unacknowledged records fail with
    /// [`Error::Aborted`].
    ///
    /// # Errors
    /// Fails if the producer has been fenced or the coordinator does not respond.
    pub fn abort(&mut self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            self.require("abort", &[Phase::Open, Phase::Aborting])?;
            self.phase = Phase::Aborting;

            let shared = self.shared();
            shared.update(|state| state.accumulator.fail_all(&Error::Aborted));
            // Wait for the outstanding responses, because a batch must not reach its partition
            // after the abort marker.
            shared
                .wait_until(|state| state.is_closed || !state.accumulator.awaits_response())
                .await;

            let mut ended = self.end(false).await;
            if ended.as_ref().err().and_then(Error::error_code) == Some(ErrorCode::InvalidTxnState)
            {
                // The coordinator has no open transaction, so there is nothing to abort. Discard
                // the producer ID to get a new epoch below, which invalidates any request that is
                // still under way.
                let mut state = shared.state();
                state.is_transaction_started = false;
                state.accumulator.discard_producer_id();
                ended = Ok(());
            }

            // A failed batch may have left a gap in a sequence. A new epoch restarts the sequences.
            if ended.is_ok() && shared.state().accumulator.lacks_producer_id() {
                ended = self.next_epoch().await;
            }
            self.finish(ended)
        })
    }

    /// Returns the same as [`BackgroundProducer::sent_bytes`].
    pub fn sent_bytes(&self) -> usize {
        self.producer.sent_bytes()
    }

    fn shared(&self) -> Arc<Shared> {
        Arc::clone(self.producer.shared())
    }

    /// Fails if the producer is unusable or is not in one of `phases`. `call` names the caller for
    /// the error.
    fn require(&self, call: &str, phases: &[Phase]) -> Result<(), Error> {
        if let Some(fatal) = &self.fatal {
            return Err(fatal.clone());
        }
        let problem = match self.phase {
            phase if phases.contains(&phase) => return Ok(()),
            Phase::Ready => "no transaction is open; call begin first",
            Phase::Open => "a transaction is open; commit or abort it first",
            Phase::Committing => "the outcome of a commit is unknown; call commit again",
            Phase::Aborting => "the outcome of an abort is unknown; call abort again",
        };
        Err(Error::Usage(format!("cannot call {call}: {problem}")))
    }

    /// Returns the transaction's first failure, classified as fatal or abortable.
    fn check_failure(&mut self) -> Result<(), Error> {
        let Some(cause) = self.producer.shared().state().transaction_failure.clone() else {
            return Ok(());
        };

        let is_fatal = cause.is_fenced()
            || matches!(cause, Error::Closed)
            || matches!(
                cause.error_code(),
                Some(
                    ErrorCode::TransactionalIdAuthorizationFailed
                        | ErrorCode::InvalidProducerIdMapping
                )
            );
        Err(if is_fatal {
            self.set_fatal(cause)
        } else {
            Error::AbortRequired(Box::new(cause))
        })
    }

    /// Makes the producer unusable, and returns the error that all later calls return.
    fn set_fatal(&mut self, cause: Error) -> Error {
        self.fatal.insert(Error::Fatal(Box::new(cause))).clone()
    }

    /// Gets a new epoch from the coordinator, and passes it to the background tasks.
    async fn next_epoch(&mut self) -> Result<(), Error> {
        let shared = self.shared();
        let session = &self.session;
        let granted = retry_shared!(shared, |client| session.next_epoch(client).await).await?;
        self.session.producer = granted;
        shared.update(|state| {
            state.accumulator.set_producer_id(granted);
            state.session = Some(self.session.clone());
        });
        Ok(())
    }

    /// Sends EndTxn to commit, or to abort if `commits` is false. Sends nothing if the transaction
    /// is empty.
    async fn end(&self, commits: bool) -> Result<(), Error> {
        let shared = self.shared();
        retry_shared!(shared, |client| {
            // Read the flag while holding the client's lock. The control task holds the same lock
            // while it adds a partition.
            if shared.state().is_transaction_started {
                self.session.end(client, commits).await?;
                shared.state().is_transaction_started = false;
            }
            Ok(())
        })
        .await
    }

    /// Applies the outcome of a commit or abort. After a retriable error the phase stays, so that
    /// the call can be repeated.
    fn finish(&mut self, ended: Result<(), Error>) -> Result<(), Error> {
        match ended {
            Ok(()) => {
                self.phase = Phase::Ready;
                self.producer.shared().update(|state| {
                    state.transaction_failure = None;
                    state.accumulator.end_transaction();
                });
                Ok(())
            }
            Err(error) if error.is_permanent() => Err(self.set_fatal(error)),
            Err(error) => Err(error),
        }
    }
}
