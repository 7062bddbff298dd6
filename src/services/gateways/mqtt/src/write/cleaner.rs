//! The deletion of retained messages that have expired or whose topic is deleted. Every instance attempts it.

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
/// The limits of one transaction.
const NAMES_MAX: usize = 1024;
const NAMES_BYTES: usize = 256 << 10;

/// The task that deletes obsolete retained messages. It sends no requests while nothing is retained.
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
                let expiring_by_ms = match Box::pin(self.is_deleted(&topic)).await {
                    Ok(true) => {
                        tracing::info!(
                            topic = &*topic.0,
                            "deleting the retained MQTT messages of a deleted topic"
                        );
                        u64::MAX
                    }
                    Ok(false) | Err(_) => now_ms(),
                };
                if let Err(error) = Box::pin(self.delete(&topic, expiring_by_ms)).await {
                    tracing::warn!(topic = &*topic.0, %error, "cannot delete retained MQTT messages");
                    self.producer.abandon();
                }
            }
        }
    }

    /// Returns whether all brokers agree that a topic ID is gone. One alone may not know of the topic yet. The broker that
    /// once reported the ID is among them, or they know of its later removal, and so of the topic's creation.
    async fn is_deleted(&mut self, topic: &TopicKey) -> Result<bool> {
        let client = match &mut self.client {
            Some(client) => client,
            none => none.insert(self.environment.connect().await?),
        };
        let names = [&*topic.0];
        let first = client.describe(Some(&names)).await?;
        if !lacks(&first, topic) {
            return Ok(false);
        }
        for broker in first.brokers.keys() {
            let view = client.describe_at(*broker, &names).await?;
            if !lacks(&view, topic) || view.brokers != first.brokers {
                return Ok(false);
            }
        }
        Ok(!first.brokers.is_empty())
    }

    /// Deletes a topic's messages that expire by a Unix time. Stops early if one of them is being replaced.
    async fn delete(&mut self, topic: &TopicKey, expiring_by_ms: u64) -> Result<()> {
        loop {
            let (tombstones, start) = self.select(topic, expiring_by_ms);
            if tombstones.is_empty() {
                return Ok(());
            }
            let keys: HashSet<_> = tombstones.iter().map(|it| it.key.as_deref()).collect();
            self.producer.begin().await?;
            let end = self.producer.write_state(tombstones.clone()).await?;
            // A tombstone would also delete a new message that precedes it and was not in the table yet.
            let is_new = |it: &Record| it.value.is_some() && keys.contains(&it.key.as_deref());
            if self.producer.has_record(start, end, is_new).await? {
                self.producer.abort().await;
                return Ok(());
            }
            self.producer.commit().await?;
            self.store
                .wait_for(|table| (table.next_offset > end).then_some(()))
                .await?;
        }
    }

    /// Returns the tombstones for one transaction, and the offset up to which the table was applied.
    fn select(&self, topic: &TopicKey, expiring_by_ms: u64) -> (Vec<Record>, i64) {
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
        (tombstones.collect(), table.next_offset)
    }
}

/// Returns whether a broker states that it has no topic with this name and ID. Brokers without topic IDs report 0.
fn lacks(view: &Cluster, (name, id): &TopicKey) -> bool {
    *id != 0
        && view
            .topics
            .get(name)
            .is_some_and(|topic| match topic.error {
                0 => ![0, *id].contains(&topic.id.as_u128()),
                code => code == ErrorCode::UnknownTopicOrPartition.code(),
            })
}
