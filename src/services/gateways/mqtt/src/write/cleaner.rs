//! The background task that deletes retained MQTT messages when they expire or their Kafka topic is
//! deleted.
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
use tokio::time::sleep;

use super::producer::StateProducer;
use crate::error::Result;
use crate::gateway::Environment;
use crate::store::{StateKey, Store, TopicKey};

const INTERVAL: Duration = Duration::from_secs(2);
/// The most names in one transaction.
const NAMES_MAX: usize = 1024;
/// The total length of the names in one transaction.
const NAMES_BYTES: usize = 256 << 10;

/// The tombstones for one transaction.
struct Deletion {
    tombstones: Vec<Record>,
    /// The offset up to which the table was applied when the messages were selected.
    selected_at: i64,
}

/// The task that deletes obsolete retained messages. It sends no requests while nothing is
/// retained.
pub(crate) struct RetainedCleaner {
    environment: Arc<Environment>,
    store: Arc<Store>,
    producer: StateProducer,
    client: Option<Client<Tokio>>,
}

impl RetainedCleaner {
    pub(crate) fn new(environment: &Arc<Environment>, store: &Arc<Store>) -> Self {
        Self {
            environment: Arc::clone(environment),
            store: Arc::clone(store),
            producer: StateProducer::new(environment, store, "retained"),
            client: None,
        }
    }

    pub(crate) async fn run(mut self) {
        loop {
            sleep(INTERVAL).await;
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

                if let Err(error) = Box::pin(self.delete(&topic, expiring_by_ms)).await {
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

    /// Deletes a topic's messages that expire by a Unix time. Stops early if one of them is being
    /// replaced.
    async fn delete(&mut self, topic: &TopicKey, expiring_by_ms: u64) -> Result<()> {
        loop {
            let Deletion {
                tombstones,
                selected_at,
            } = self.select(topic, expiring_by_ms);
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

    /// Selects the expiring messages that fit into one transaction.
    fn select(&self, topic: &TopicKey, expiring_by_ms: u64) -> Deletion {
        let table = self.store.table();
        let mut bytes = 0;
        let names = table
            .retained_expiring(topic, expiring_by_ms)
            .take(NAMES_MAX);
        let fitting = names.take_while(|name| {
            bytes += name.len();
            bytes <= NAMES_BYTES
        });
        let tombstones = fitting.map(|name| StateKey::Retained(Arc::clone(name)).tombstone());
        Deletion {
            tombstones: tombstones.collect(),
            selected_at: table.next_offset,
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
