//! The background task that deletes retained MQTT messages when they expire, their Kafka topic is
//! deleted, or an administrator deletes their owner's state.
//!
//! Retained messages are records in the *state topic*, which every gateway follows into an
//! in-memory *table*. Every gateway attempts the deletion, without a lock. A client may replace a
//! message at the same time, so the tombstones are written in a transaction. Before it commits, the
//! cleaner reads the topic up to its tombstones, and aborts if a new message has come first.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Client, Cluster, ErrorCode, Record, Tokio};
use tailwater_service::now_ms;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::producer::StateProducer;
use crate::error::Result;
use crate::gateway::Environment;
use crate::store::{StateKey, StateTable, Store, TopicKey};

const INTERVAL: Duration = Duration::from_secs(2);
/// The most names in one transaction.
const NAMES_MAX: usize = 1024;
/// The total length of the names at which a transaction takes no more.
const NAMES_BYTES: usize = 256 << 10;

/// The tombstones for one transaction.
struct Deletion {
    tombstones: Vec<Record>,
    /// The offset up to which the table was applied when the messages were selected.
    selected_at: i64,
}

impl Deletion {
    /// Takes as many of the table's `names` as fit into one transaction.
    fn select<'a>(table: &StateTable, names: impl Iterator<Item = &'a Arc<str>>) -> Self {
        let mut tombstones = Vec::new();
        let mut bytes = 0;
        for name in names.take(NAMES_MAX) {
            tombstones.push(StateKey::Retained(Arc::clone(name)).tombstone());
            bytes += name.len();
            if bytes >= NAMES_BYTES {
                break;
            }
        }
        Self {
            tombstones,
            selected_at: table.next_offset,
        }
    }
}

/// A request to delete all retained messages of a principal.
pub(crate) struct OwnerDeletion {
    pub(crate) principal: String,
    pub(crate) outcome: oneshot::Sender<Result<()>>,
}

/// The task that deletes obsolete retained messages. It sends no requests while nothing is
/// retained.
pub(crate) struct RetainedCleaner {
    environment: Arc<Environment>,
    store: Arc<Store>,
    producer: StateProducer,
    client: Option<Client<Tokio>>,
    requests: mpsc::Receiver<OwnerDeletion>,
}

impl RetainedCleaner {
    pub(crate) fn new(
        environment: &Arc<Environment>,
        store: &Arc<Store>,
        requests: mpsc::Receiver<OwnerDeletion>,
    ) -> Self {
        Self {
            environment: Arc::clone(environment),
            store: Arc::clone(store),
            producer: StateProducer::new(environment, store, "retained"),
            client: None,
            requests,
        }
    }

    pub(crate) async fn run(mut self) {
        loop {
            tokio::select! {
                () = sleep(INTERVAL) => {}
                Some(request) = self.requests.recv() => {
                    let deleted = Box::pin(self.delete_owned(&request.principal)).await;
                    if deleted.is_err() {
                        self.producer.abandon();
                    }
                    _ = request.outcome.send(deleted);
                }
            }

            let topics = self.store.table().retained_topics();
            for topic in topics {
                // All messages of a deleted topic count as expired.
                let expiring_by_ms = match Box::pin(self.is_deleted(&topic)).await {
                    Ok(true) => {
                        tracing::info!(
                            topic = &*topic.name,
                            "deleting the retained MQTT messages of a deleted topic"
                        );
                        u64::MAX
                    }
                    Ok(false) | Err(_) => now_ms(),
                };

                if let Err(error) = Box::pin(self.delete_expired(&topic, expiring_by_ms)).await {
                    tracing::warn!(
                        topic = &*topic.name,
                        %error,
                        "cannot delete retained MQTT messages"
                    );
                    self.producer.abandon();
                }
            }
        }
    }

    /// Returns whether all brokers agree that a topic ID is gone.
    ///
    /// One broker's word is not enough, because a lagging broker may not know of the topic yet.
    /// Some broker once reported this ID, though. If that broker is still in the cluster, it is
    /// asked too. If it has been removed, the other brokers know of the removal, and therefore also
    /// of the topic's earlier creation.
    async fn is_deleted(&mut self, topic: &TopicKey) -> Result<bool> {
        let client = match &mut self.client {
            Some(client) => client,
            none => none.insert(self.environment.connect().await?),
        };

        let names = [&*topic.name];
        let first = client.describe(Some(&names)).await?;
        if !lacks(&first, topic) {
            return Ok(false);
        }

        // Confirm with every broker. They must also agree on who the brokers are.
        for broker in first.brokers.keys() {
            let view = client.describe_at(*broker, &names).await?;
            if !lacks(&view, topic) || view.brokers != first.brokers {
                return Ok(false);
            }
        }
        Ok(!first.brokers.is_empty())
    }

    /// Deletes a topic's messages that expire by a Unix time.
    async fn delete_expired(&mut self, topic: &TopicKey, by_ms: u64) -> Result<()> {
        self.delete(|table| Deletion::select(table, table.retained_expiring(topic, by_ms)))
            .await
    }

    /// Deletes the messages that a principal has now, unless another one replaces them meanwhile.
    async fn delete_owned(&mut self, principal: &str) -> Result<()> {
        let names = self.store.table().retained_of(principal);
        let mut remaining = names.iter();
        self.delete(|table| {
            let is_owned = |name: &&Arc<str>| {
                let retained = table.retained(name);
                retained.is_some_and(|retained| *retained.principal == *principal)
            };
            Deletion::select(table, remaining.by_ref().filter(is_owned))
        })
        .await
    }

    /// Deletes the messages that `select` returns, until it returns none. Stops early if one of
    /// them is being replaced.
    async fn delete(&mut self, mut select: impl FnMut(&StateTable) -> Deletion) -> Result<()> {
        loop {
            let Deletion {
                tombstones,
                selected_at,
            } = select(&self.store.table());
            if tombstones.is_empty() {
                return Ok(());
            }
            let keys: HashSet<_> = tombstones
                .iter()
                .map(|record| record.key.as_deref())
                .collect();
            self.producer.begin().await?;
            let end = self.producer.write_state(tombstones.clone()).await?;

            // Abort if a new message for one of the names was written after the selection. Its
            // tombstone would delete the new message.
            let is_new =
                |record: &Record| record.value.is_some() && keys.contains(&record.key.as_deref());
            if self.producer.has_record(selected_at, end, is_new).await? {
                self.producer.abort().await;
                return Ok(());
            }

            // Commit, and wait for the table, so that the next selection does not find the same
            // messages.
            self.producer.commit().await?;
            self.store
                .wait_for(|table| (table.next_offset > end).then_some(()))
                .await?;
        }
    }
}

/// Returns whether a broker states that it has no topic with this name and ID.
fn lacks(view: &Cluster, key: &TopicKey) -> bool {
    // Brokers without topic IDs report 0, which proves nothing.
    if key.id == 0 {
        return false;
    }
    let Some(topic) = view.topics.get(&key.name) else {
        return false;
    };
    if topic.error != 0 {
        return topic.error == ErrorCode::UnknownTopicOrPartition.code();
    }

    let current_id = topic.id.as_u128();
    current_id != 0 && current_id != key.id
}
