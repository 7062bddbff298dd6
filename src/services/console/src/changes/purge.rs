//! The change that deletes a topic's records and keeps the topic.
//!
//! A purge moves the start of each partition to the end offset that the confirmation showed
//! (DeleteRecords). Records that arrive while the user reads the confirmation are kept.

use std::ops::Range;
use std::sync::Arc;

use tailwater_client::{OffsetQuery, Topic};
use tailwater_metadata::config::{PROTECTION_CONFIG, protected_error};

use super::Description;
use crate::error::{ConsoleError, Result};
use crate::kafka::{self, Kafka};
use crate::view::format;

/// A purge of one topic.
#[derive(Clone)]
pub(crate) struct Purge {
    topic: Arc<Topic>,
    /// The index and the offsets of each partition that is not empty.
    offsets: Vec<(i32, Range<i64>)>,
    is_compacted: bool,
}

impl Purge {
    /// Looks up the offsets to delete. Fails unless every record of the topic can be deleted.
    pub(super) async fn plan(client: &mut Kafka, name: &str) -> Result<Self> {
        let topic = kafka::topic(client, name).await?;

        // DeleteRecords has no error message, so explain its rules here, before the confirmation.
        let configs = client.configs(name).await?;
        let value = |key: &str| {
            let entry = configs.iter().find(|entry| entry.name == key);
            entry.and_then(|entry| entry.value.as_deref())
        };
        if value(PROTECTION_CONFIG) == Some("true") {
            return Err(ConsoleError::Invalid(protected_error(name).to_string()));
        }
        let policy = value("cleanup.policy");
        let is_compacted = policy.is_some_and(|policy| policy.contains("compact"));
        if is_compacted && !policy.is_some_and(|policy| policy.contains("delete")) {
            return Err(ConsoleError::Invalid(format!(
                "`{name}` is compacted, so it is meant to keep the latest value of every key. To \
                 delete single keys, produce tombstones. To purge the topic anyway, first set its \
                 `cleanup.policy` to `compact,delete`."
            )));
        }

        let partitions = kafka::online(&topic);
        if partitions.len() < topic.partitions.len() {
            return Err(ConsoleError::Invalid(format!(
                "`{name}` has a partition without a leader. Purge the topic when all its \
                 partitions are online."
            )));
        }

        let starts = kafka::offsets(client, &partitions, OffsetQuery::Earliest).await?;
        let ends = kafka::offsets(client, &partitions, OffsetQuery::HighWatermark).await?;
        let mut offsets = Vec::new();
        for (partition, start) in starts {
            let range = start..ends[&partition];
            if !range.is_empty() {
                offsets.push((partition.partition, range));
            }
        }
        if offsets.is_empty() {
            return Err(ConsoleError::Invalid(format!("`{name}` is already empty.")));
        }

        Ok(Self {
            topic,
            offsets,
            is_compacted,
        })
    }

    pub(super) fn topic(&self) -> &str {
        &self.topic.name
    }

    pub(super) fn describe(&self) -> Description {
        Description::new("Purge", "Purged", format!("topic `{}`", self.topic.name))
    }

    pub(super) fn warning(&self) -> &'static str {
        if self.is_compacted {
            "The messages below are deleted, including the latest value of every key. Consumers \
             get no tombstones, so they keep the values that they have read. This cannot be undone."
        } else {
            "The messages below are deleted, even if a consumer has not read them. The topic and \
             its configuration remain. This cannot be undone."
        }
    }

    pub(super) fn details(&self) -> Vec<(String, String)> {
        let lines = self.offsets.iter().map(|(partition, range)| {
            let first = format::integer(range.start);
            let last = format::integer(range.end - 1);
            let label = format!("Partition {partition}");
            (label, format!("offsets {first} to {last}"))
        });
        lines.collect()
    }

    pub(super) async fn apply(&self, client: &mut Kafka) -> Result<()> {
        let name = self.topic();
        let replaced = || {
            ConsoleError::NotFound(format!(
                "`{name}` has been deleted and created again. The new topic was not purged."
            ))
        };

        // Apache Kafka does not check the topic's ID in the requests below, so check it here too.
        if kafka::topic(client, name).await?.id != self.topic.id {
            return Err(replaced());
        }

        for (purged, (partition, range)) in self.offsets.iter().enumerate() {
            let trimmed = client.trim_unless_replaced(&self.topic, *partition, range.end);
            match Box::pin(trimmed).await {
                Ok(Some(_)) => {}
                Ok(None) => return Err(replaced()),
                Err(error) => {
                    let total = self.offsets.len();
                    let state = format!("Only {purged} of {total} partitions were purged");
                    return Err(super::apply::partial(purged > 0, &state, error));
                }
            }
        }
        Ok(())
    }
}
