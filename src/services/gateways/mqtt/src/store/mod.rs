//! The *state topic*, the compacted Kafka topic in which all MQTT gateways store sessions, shared
//! subscriptions (*shares*) and retained messages.
//!
//! Each running gateway is an *instance*. [`Store::load`] reads the topic into an in-memory
//! *table*, and keeps following it. An instance stops when it falls behind, or reads a *fence*, a
//! record by which another instance declares it dead.
//!
//! Only one instance may write a session at a time. A *claim* is a record that requests a session.
//! The earliest claim without a tombstone holds the session. When a client reconnects to another
//! instance, the topic reads:
//!
//! ```text
//!   A: claim 1       A holds the session.
//!   B: claim 2       B waits. A reads this record, and closes its connection.
//!   A: session       A stores the session a last time.
//!   A: tombstone 1   B reads this record, and now holds the session.
//! ```
//!
//! The topic has one partition and is read with `read_committed`, so the next holder has seen all
//! writes of the previous holder.
//!
//! A consumer group could assign sessions to gateways instead. That would need proxying and
//! authentication between gateways, and would disconnect clients at every rebalance. Client IDs are
//! scoped by user, because whoever connects first could otherwise lock out the real device.

mod budget;
mod queues;
mod record;
mod table;

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tailwater_client::{
    ConfigEntry, Consumer, ErrorCode, Fetched, Header, OffsetLookup, OffsetQuery, Record, Tokio,
    TopicPartition,
};
use tailwater_feed::{RETRY_PAUSE, describe, ensure_topic};
use tailwater_security::random_bytes;
use tailwater_service::{StateKind, create_state_topic, lock, now_ms};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

pub(crate) use budget::{
    EXCHANGE_BYTES, PREPAID_WINDOW, Part, Reservation, SessionSize, StateMemory, subscription_bytes,
};
use record::DELETION_HEADER;
pub(crate) use record::{
    InstanceId, Retained, SessionOwner, Share, StateKey, decode, session_name, session_record,
    share_name, split_session_name,
};
use table::Takeover;
pub(crate) use table::{SessionSummary, ShareStatus, StateTable, TopicKey};

use crate::error::{MqttError, Result};
use crate::gateway::Environment;
use crate::mailbox::Mailbox;
use crate::session::Location;
use crate::write::Appender;

pub(crate) const STATE_TOPIC: &str = "_tailwater_mqtt";
/// The prefix of the gateway's transactional IDs and groups.
pub(crate) const RESOURCE_PREFIX: &str = "tailwater-mqtt.";
const TOPIC_CONFIGS: &[(&str, &str)] = &[
    ("min.compaction.lag.ms", "120000"),
    ("delete.retention.ms", "3600000"),
    ("segment.bytes", "33554432"),
    ("max.message.bytes", "4194304"),
    ("unclean.leader.election.enable", "false"),
];
/// An instance stops if it has not reached the topic's end for this long. This is below the
/// compaction lag, so a running instance misses no fence.
const LAG_MAX: Duration = Duration::from_secs(30);
/// The lowest `min.compaction.lag.ms` that an existing state topic may have.
const COMPACTION_LAG_MIN_MS: u128 = 4 * LAG_MAX.as_millis();
/// The time allowed for a claim or a record to take effect. It covers the fencing of a dead
/// instance.
const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
const FETCH_WAIT: Duration = Duration::from_secs(2);
const POLL_BYTES: usize = 4 << 20;

/// An instance's view of the state topic.
pub(crate) struct Store {
    pub(crate) id: InstanceId,
    pub(crate) topic_id: u128,
    pub(crate) memory: StateMemory,
    appender: Arc<Appender>,
    table: Mutex<StateTable>,
    /// Notified after every change to the table. Has the error that has stopped the instance.
    changes: watch::Sender<Result<()>>,
    /// This instance's claims that are in use, by serial number. The value is the mailbox through
    /// which the claim's connection is closed, or `None` for a claim without a connection.
    claims: Mutex<HashMap<u64, Option<Arc<Mailbox>>>>,
    next_serial: AtomicU64,
    /// The time at which the table was last at the end of the topic.
    caught_up: Mutex<Instant>,
}

/// The exclusive right to a client ID or a share, which is released when it is dropped.
pub(crate) struct Claim {
    store: Arc<Store>,
    name: Arc<str>,
    serial: u64,
}

impl Claim {
    pub(crate) fn name(&self) -> &Arc<str> {
        &self.name
    }

    fn key(&self) -> StateKey {
        StateKey::Claim(Arc::clone(&self.name), self.store.id, self.serial)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        lock(&self.store.claims).remove(&self.serial);

        // The record is written even though the future is dropped. If the write fails,
        // `repeat_releases` tries again.
        drop(self.store.append(self.key().tombstone()));
    }
}

/// Fails if the broker could delete records that an instance needs.
fn check_configs(configs: &[ConfigEntry]) -> Result<()> {
    let value = |name| {
        configs
            .iter()
            .find(|entry| entry.name == name)?
            .value
            .as_deref()
    };
    let lag_ms = value("min.compaction.lag.ms").and_then(|text| text.parse().ok());
    if value("cleanup.policy") == Some("compact") && lag_ms >= Some(COMPACTION_LAG_MIN_MS) {
        Ok(())
    } else {
        Err(MqttError::unavailable(format!(
            "{STATE_TOPIC} needs cleanup.policy=compact and min.compaction.lag.ms=120000"
        )))
    }
}

impl Store {
    /// Creates the topic if it is missing, reads it, and keeps following it.
    pub(crate) async fn load(
        environment: &Arc<Environment>,
        appender: &Arc<Appender>,
    ) -> Result<Arc<Self>> {
        let mut client = environment.connect().await?;
        if describe(&mut client, STATE_TOPIC).await.is_err() {
            Box::pin(create_state_topic(&mut client, STATE_TOPIC, TOPIC_CONFIGS)).await?;
        }
        let topic = Box::pin(ensure_topic(&mut client, STATE_TOPIC)).await?;
        let configs = Box::pin(client.configs(STATE_TOPIC)).await?;
        check_configs(&configs)?;

        let query = [OffsetLookup::new(
            Arc::clone(&topic.name),
            0,
            OffsetQuery::Earliest,
        )];
        let start = Box::pin(client.offsets_or_end(&query)).await?[0];
        let mut consumer = Consumer::new(client);
        consumer.poll_bytes_max = POLL_BYTES;
        consumer.assign(&topic.name, 0, start);

        let id = InstanceId(u64::from_be_bytes(random_bytes()));
        let bytes_max = match environment.config.state_bytes_max {
            Some(bytes) => bytes as usize,
            None => StateKind::Mqtt.bytes_max(),
        };
        let memory = StateMemory::new(bytes_max);
        let store = Arc::new(Self {
            id,
            topic_id: topic.id.as_u128(),
            appender: Arc::clone(appender),
            table: Mutex::new(StateTable::new(id, memory.clone())),
            memory,
            changes: watch::Sender::new(Ok(())),
            claims: Mutex::default(),
            next_serial: AtomicU64::new(0),
            caught_up: Mutex::new(Instant::now()),
        });

        // Write a barrier, a record without meaning, and read up to it. The table then has
        // everything that came before.
        let barrier_offset = store.append(StateKey::Barrier.tombstone()).await?.offset;
        while store.table().next_offset <= barrier_offset {
            store
                .apply_fetched(Box::pin(consumer.poll(FETCH_WAIT)).await?)
                .await?;
        }
        *lock(&store.caught_up) = Instant::now();

        // Keep following in the background. A failure stops the instance.
        let follower = Arc::clone(&store);
        let environment = Arc::clone(environment);
        tokio::spawn(async move {
            let Err(error) = follower.follow(&environment, consumer).await;
            tracing::warn!(%error, "lost the MQTT state; closing all connections");
            environment
                .context
                .set_unready(Some(format!("cannot follow {STATE_TOPIC}")));
            _ = follower.changes.send_replace(Err(error.clone()));
            follower.close_connections(&error);
        });
        Ok(store)
    }

    /// Applies new records until the table falls behind by [`LAG_MAX`], or cannot be continued.
    async fn follow(
        &self,
        environment: &Environment,
        mut consumer: Consumer<Tokio>,
    ) -> Result<Infallible> {
        loop {
            let deadline = *lock(&self.caught_up) + LAG_MAX;
            let polled =
                tokio::time::timeout_at(deadline, Box::pin(consumer.poll(FETCH_WAIT))).await;

            // Check the clock even after a response, because the process may have been suspended
            // with that response in its socket.
            let polled = match polled {
                Ok(polled) if Instant::now() < deadline => polled,
                _ => return Err(MqttError::unavailable(format!("cannot read {STATE_TOPIC}"))),
            };

            match polled {
                Err(error) if error.error_code() == Some(ErrorCode::OffsetOutOfRange) => {
                    return Err(error.into());
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot read the MQTT state");
                    sleep(RETRY_PAUSE).await;
                }
                Ok(fetches) => {
                    if fetches
                        .iter()
                        .all(|fetched| fetched.next_offset >= fetched.end_offset)
                    {
                        *lock(&self.caught_up) = Instant::now();
                    }
                    self.apply_fetched(fetches).await?;
                    environment
                        .metrics
                        .state_bytes
                        .set(self.memory.used_bytes() as i64);
                }
            }
        }
    }

    async fn apply_fetched(&self, fetches: Vec<Fetched>) -> Result<()> {
        for fetched in fetches {
            let now_ms = now_ms();
            for record in fetched.records {
                self.table().apply(record, now_ms)?;
                tokio::task::consume_budget().await;
            }
            self.table().advance(fetched.next_offset);

            // End the connections whose sessions these records have claimed.
            let taken_over = std::mem::take(&mut self.table().taken_over);
            for Takeover { serial, reason } in taken_over {
                if let Some(Some(mailbox)) = lock(&self.claims).get(&serial) {
                    mailbox.close(&reason);
                }
            }
            self.changes.send_modify(|_| {});
        }
        Ok(())
    }

    pub(crate) fn table(&self) -> MutexGuard<'_, StateTable> {
        lock(&self.table)
    }

    /// Fails if the instance has stopped.
    pub(crate) fn check(&self) -> Result<()> {
        self.changes.borrow().clone()
    }

    /// Fails if the table is so old that the instance is about to stop, for example after the
    /// process was suspended.
    pub(crate) fn check_lag(&self) -> Result<()> {
        if lock(&self.caught_up).elapsed() >= LAG_MAX {
            return Err(MqttError::unavailable(format!("cannot read {STATE_TOPIC}")));
        }
        Ok(())
    }

    /// Waits until `read` returns a value. Fails when the instance stops.
    pub(crate) async fn wait_for<T>(&self, read: impl Fn(&StateTable) -> Option<T>) -> Result<T> {
        let mut changes = self.changes.subscribe();
        loop {
            self.check()?;
            if let Some(value) = read(&self.table()) {
                return Ok(value);
            }
            _ = changes.changed().await;
        }
    }

    /// Waits until the instance stops.
    pub(crate) async fn until_stopped(&self) {
        _ = self.wait_for(|_| None::<()>).await;
    }

    /// Writes a record outside a transaction, whether or not the result is awaited.
    pub(crate) fn append(&self, record: Record) -> impl Future<Output = Result<Location>> + use<> {
        // The empty principal marks the record as the gateway's own.
        self.appender
            .append(TopicPartition::new(STATE_TOPIC, 0), record, Arc::default())
    }

    /// Writes a record, and waits until the table has it.
    pub(crate) async fn append_and_read_back(&self, record: Record) -> Result<()> {
        let offset = self.append(record).await?.offset;
        let applied = self.wait_for(|table| (table.next_offset > offset).then_some(()));
        timeout(WAIT_TIMEOUT, applied)
            .await
            .map_err(|_| MqttError::unavailable(format!("reading {STATE_TOPIC} has timed out")))?
    }

    /// Waits until the table has everything that was written before the call.
    pub(crate) async fn catch_up(&self) -> Result<()> {
        self.append_and_read_back(StateKey::Barrier.tombstone())
            .await
    }

    /// Waits until this instance holds the claim on a session, for the connection that has
    /// `mailbox`. The claim ends any earlier connection with this client ID.
    pub(crate) async fn claim_for_connection(
        self: &Arc<Self>,
        name: &Arc<str>,
        mailbox: &Arc<Mailbox>,
    ) -> Result<Arc<Claim>> {
        self.claim_with(name, Some(mailbox), Vec::new()).await
    }

    /// Waits until this instance holds the claim on a session or share, without ending a
    /// connection. Fails with [`MqttError::TakenOver`] if a connection has an earlier claim.
    pub(crate) async fn claim_unless_connected(
        self: &Arc<Self>,
        name: &Arc<str>,
    ) -> Result<Arc<Claim>> {
        self.claim_with(name, None, Vec::new()).await
    }

    /// Waits for a claim that ends an earlier connection with [`MqttError::SessionDeleted`].
    pub(crate) async fn claim_for_deletion(
        self: &Arc<Self>,
        name: &Arc<str>,
    ) -> Result<Arc<Claim>> {
        let header = Header {
            key: DELETION_HEADER.into(),
            value: None,
        };

        // Only a claim with a mailbox ends other connections, so pass a mailbox that nobody reads.
        self.claim_with(name, Some(&Mailbox::new(0)), vec![header])
            .await
    }

    async fn claim_with(
        self: &Arc<Self>,
        name: &Arc<str>,
        mailbox: Option<&Arc<Mailbox>>,
        headers: Vec<Header>,
    ) -> Result<Arc<Claim>> {
        let takes_over = mailbox.is_some();
        let serial = self.next_serial.fetch_add(1, Ordering::Relaxed);

        // Write nothing if the claim is certain to fail.
        self.table().is_granted(name, serial, takes_over)?;

        // From here on, dropping `claim` writes its tombstone, also after an error or a
        // cancellation.
        lock(&self.claims).insert(serial, mailbox.cloned());
        let claim = Claim {
            store: Arc::clone(self),
            name: Arc::clone(name),
            serial,
        };
        let record = claim.key().with(&takes_over);
        self.append(Record { headers, ..record }).await?;

        // Wait until the claim is granted, or has failed.
        let decided = self.wait_for(|table| match table.is_granted(name, serial, takes_over) {
            Ok(false) => None,
            decision => Some(decision),
        });
        match timeout(WAIT_TIMEOUT, decided).await {
            Ok(decided) => decided?.map(|_| Arc::new(claim)),
            Err(_) => Err(MqttError::unavailable(
                "the previous connection has not ended",
            )),
        }
    }

    /// Writes the tombstones of dropped claims again, if the table still has those claims.
    pub(crate) fn repeat_releases(&self) {
        let in_use = lock(&self.claims);
        let dropped = self
            .table()
            .claims_of(self.id, |serial| !in_use.contains_key(&serial));
        for key in dropped {
            drop(self.append(key.tombstone()));
        }
    }

    fn close_connections(&self, reason: &MqttError) {
        for mailbox in lock(&self.claims).values().flatten() {
            mailbox.close(reason);
        }
    }

    /// Ends all connections, and waits until other instances can take their sessions.
    pub(crate) async fn close(&self) {
        self.close_connections(&MqttError::ShuttingDown);
        _ = self
            .wait_for(|table| (!table.has_own_claims()).then_some(()))
            .await;
    }
}
