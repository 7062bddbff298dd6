//! The MQTT gateway's transactional producer, and its fencing.
//!
//! Each running gateway is an *instance*, and all instances store their sessions in one partition,
//! the *state topic*. Before an instance takes over the sessions of another that seems dead, it
//! writes a *fence* to that topic: a record with the dead instance's ID.
//!
//! An instance commits a transaction only if no fence of that instance precedes the transaction's
//! first record in the state topic. A later fence becomes readable with `read_committed` only after
//! the transaction has ended:
//!
//! ```text
//!   fence of A, record of A           A finds the fence, and does not commit.
//!   record of A, fence of A, commit   Readers see the fence only after the commit.
//! ```
//!
//! So whoever has read a fence has read all that the instance will ever commit. InitProducerId
//! cannot ensure that: it fails for as long as a marker waits for an unavailable partition.

use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{
    Consumer, Record, Tokio, TopicPartition, TransactionConfig, TransactionalProducer,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::location_of;
use crate::error::{MqttError, Result};
use crate::gateway::Environment;
use crate::store::{RESOURCE_PREFIX, STATE_TOPIC, StateKey, Store};

/// The time for which the open transaction of a dead instance holds up the readers of its
/// partitions.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);
/// An idle producer is replaced before the broker forgets its ID.
const IDLE_MAX: Duration = Duration::from_mins(10);
/// The time after which an abort continues in the background.
const ABORT_WAIT: Duration = Duration::from_secs(1);
/// The time after which a read of the state topic looks for a new leader. All instances are waiting
/// for it.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const FETCH_WAIT: Duration = Duration::from_millis(100);

/// A producer of consecutive transactions that each end with records in the state topic.
pub(super) struct StateProducer {
    environment: Arc<Environment>,
    store: Arc<Store>,
    /// The beginning of each transactional ID, which a number follows.
    prefix: String,
    ids_used: u64,
    /// The transactional ID of `producer`.
    id: Option<String>,
    /// The aborts of abandoned transactions. Each returns its ID if that is usable again.
    aborts: JoinSet<Option<String>>,
    producer: Option<TransactionalProducer>,
    last_used: Instant,
    /// The consumer that searches the state topic. It uses `read_uncommitted`, to read past this
    /// producer's open transaction.
    reader: Option<Consumer<Tokio>>,
    /// The instance has no fence before this offset.
    unfenced_before: i64,
}

impl StateProducer {
    /// Creates a producer that connects at its first use. `name` must be unique in the instance.
    pub(super) fn new(environment: &Arc<Environment>, store: &Arc<Store>, name: &str) -> Self {
        Self {
            environment: Arc::clone(environment),
            store: Arc::clone(store),
            prefix: format!("{RESOURCE_PREFIX}{}.{name}.", store.id),
            ids_used: 0,
            id: None,
            aborts: JoinSet::new(),
            producer: None,
            last_used: Instant::now(),
            reader: None,
            unfenced_before: 0,
        }
    }

    /// Begins a transaction. Unless it commits, [`Self::abort`] or [`Self::abandon`] must follow.
    pub(super) async fn begin(&mut self) -> Result<&mut TransactionalProducer> {
        self.store.check()?;

        if self.reader.is_none() {
            let connect = self.environment.connect_with(|config| {
                config.reads_uncommitted = true;
                config.request_timeout = READ_TIMEOUT;
            });
            self.reader = Some(Consumer::new(connect.await?));
        }

        if self.producer.is_none() || self.last_used.elapsed() > IDLE_MAX {
            let id = self.id.take().unwrap_or_else(|| self.free_id());
            self.producer = Some(init(&self.environment, self.id.insert(id)).await?);
        }

        self.last_used = Instant::now();
        self.open().begin()?;
        Ok(self.open())
    }

    /// Returns an ID whose abandoned transaction has been aborted, or else a new ID.
    fn free_id(&mut self) -> String {
        while let Some(aborted) = self.aborts.try_join_next() {
            if let Ok(Some(id)) = aborted {
                return id;
            }
        }
        self.ids_used += 1;
        format!("{}{}", self.prefix, self.ids_used)
    }

    /// Returns the producer of the open transaction.
    fn open(&mut self) -> &mut TransactionalProducer {
        self.producer.as_mut().expect("a transaction has begun")
    }

    /// Writes at least one record to the state topic, and returns the offset of the last. Fails if
    /// the instance is fenced.
    ///
    /// From here on, the transaction holds up all instances, so it must not wait for another
    /// partition.
    pub(super) async fn write_state(&mut self, records: Vec<Record>) -> Result<i64> {
        let partition = TopicPartition::new(STATE_TOPIC, 0);
        let mut offsets = Vec::new();
        for delivery in self.open().send_batch(&partition, records).await? {
            offsets.push(location_of(delivery.await?)?.offset);
        }
        let first = offsets[0];
        let last = offsets[offsets.len() - 1];

        // Search for a fence before the first record. Skip what the table or an earlier search has
        // covered.
        let start = self.unfenced_before.max(self.store.table().next_offset);
        let fence = StateKey::Fence.with(&self.store.id);
        let is_fence = |record: &Record| record.key == fence.key && record.value == fence.value;
        if self.has_record(start, first, is_fence).await? {
            return Err(MqttError::unavailable(
                "another gateway has fenced this one",
            ));
        }
        self.unfenced_before = first;
        Ok(last)
    }

    /// Returns whether a record of the state topic matches, committed or not. Reads from `start` to
    /// at least `end`.
    pub(super) async fn has_record(
        &mut self,
        mut start: i64,
        end: i64,
        matches: impl Fn(&Record) -> bool,
    ) -> Result<bool> {
        let reader = self.reader.as_mut().expect("a transaction has begun");
        reader.assign(&STATE_TOPIC.into(), 0, start);
        while start < end {
            if self.last_used.elapsed() > TRANSACTION_TIMEOUT {
                return Err(MqttError::unavailable("the transaction has timed out"));
            }
            let polled = Box::pin(reader.poll(FETCH_WAIT)).await;
            for fetched in polled.map_err(MqttError::unavailable)? {
                if fetched.records.iter().any(&matches) {
                    return Ok(true);
                }
                start = fetched.next_offset;
            }
        }

        // No record matches. Trust that only if the instance has kept up with the topic, because
        // compaction may otherwise have removed the record.
        self.store.check_lag().map(|()| false)
    }

    /// Commits after [`Self::write_state`]. After an error, the outcome is unknown.
    pub(super) async fn commit(&mut self) -> Result<()> {
        self.open().commit().await.map_err(MqttError::unavailable)
    }

    /// Aborts the transaction, or abandons it if that takes long.
    pub(super) async fn abort(&mut self) {
        if let Some(producer) = &mut self.producer
            && !matches!(timeout(ABORT_WAIT, producer.abort()).await, Ok(Ok(())))
        {
            self.abandon();
        }
    }

    /// Aborts the transaction in the background. The next transaction uses another ID, because this
    /// ID is blocked until all markers are written.
    pub(super) fn abandon(&mut self) {
        let producer = self.producer.take();
        let Some(id) = self.id.take() else { return };
        let Some(mut producer) = producer else { return };

        let environment = Arc::clone(&self.environment);
        self.aborts.spawn(async move {
            // Abort in two ways. `abort` discards the unsent records, and `init` ends the
            // transaction without waiting for the responses of a silent leader.
            let (_, successor) = tokio::join!(producer.abort(), init(&environment, &id));
            successor.is_ok().then_some(id)
        });
    }
}

/// Takes over a transactional ID, which fences its previous producer and ends its transaction.
async fn init(environment: &Environment, id: &str) -> Result<TransactionalProducer> {
    let mut config = TransactionConfig::new(id);
    config.timeout = TRANSACTION_TIMEOUT;
    config.pipeline.linger = Duration::ZERO;
    Ok(TransactionalProducer::init(environment.connect().await?, config).await?)
}
