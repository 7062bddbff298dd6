//! The broker's interface for mirroring topics from another cluster (shadow topics), and for the promotion that ends
//! mirroring. It must not depend on how the source is fetched. See docs/decisions/shadow.md.

mod partition;
mod promotion;

use std::collections::BTreeMap;

use tailwater_metadata::config::{REMOTE_STORAGE_CONFIG, SET, alter_topic};
use tailwater_metadata::request::{DeleteShadowRequest, RaiseEpochsRequest, SyncShadowRequest};
use tailwater_metadata::{SourceEpoch, SourceTopic};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

pub use self::partition::ShadowPartition;
pub(crate) use self::promotion::{promote, source_entry, to_promote};
use crate::BrokerError;
use crate::broker::Broker;
use crate::control_plane::new_topic_id;

impl Broker {
    /// Creates a shadow topic, or updates its partitions and configuration to match the source. Returns once the change
    /// is durable and applied on all shards.
    ///
    /// # Errors
    /// `TopicAlreadyExists` if the name belongs to a topic that does not mirror this source; `PolicyViolation` above
    /// the partition limits.
    pub async fn follow(&self, topic: SourceTopic) -> Result<(), BrokerError> {
        let request = SyncShadowRequest {
            source: topic,
            new_topic_id: new_topic_id(),
        };
        Ok(self.inner.send_to_controller(request).await??)
    }

    /// Deletes a shadow topic, unless its promotion has started.
    ///
    /// # Errors
    /// Fails if the broker is shutting down.
    pub async fn delete_shadow(&self, topic_id: Uuid) -> Result<(), BrokerError> {
        self.inner
            .send_to_controller(DeleteShadowRequest { topic_id })
            .await
    }

    /// Raises the leader epochs that shadow partitions report to clients. Batches of a new epoch are accepted only
    /// afterwards.
    ///
    /// # Errors
    /// Fails if the broker is shutting down.
    pub async fn raise_epochs(
        &self,
        epochs: Vec<(TopicPartition, i32)>,
    ) -> Result<(), BrokerError> {
        if epochs.is_empty() {
            return Ok(());
        }
        let epochs = epochs.into_iter().map(|(tp, leader_epoch)| SourceEpoch {
            topic_id: tp.topic,
            partition: tp.partition,
            leader_epoch,
        });
        let epochs = epochs.collect();
        self.inner
            .send_to_controller(RaiseEpochsRequest { epochs })
            .await
    }

    /// Returns the source topic's configs that this broker supports, and a note on each config that is dropped
    /// (`NAME=VALUE`) or clamped.
    pub fn usable_overrides(
        &self,
        configs: &[(String, String)],
    ) -> (BTreeMap<String, String>, Vec<String>) {
        let settings = self.inner.settings();
        let (mut overrides, mut left_out) = (BTreeMap::new(), Vec::new());
        for (name, value) in configs {
            let set = (name.clone(), SET, Some(value.clone()));
            match alter_topic(&overrides, &[set], &settings) {
                // A shadow is never tiered, because it is truncated whenever its source is.
                Ok(more)
                    if more
                        .get(REMOTE_STORAGE_CONFIG)
                        .is_none_or(|value| value == "false") =>
                {
                    overrides = more
                }
                _ => left_out.push(format!("{name}={value}")),
            }
        }
        let limit = settings.batch_bytes_max;
        left_out.extend(settings.clamped(&overrides).map(|(name, value)| {
            format!("{name}={value} (clamped to {limit}; raise --memory for larger batches)")
        }));
        (overrides, left_out)
    }
}
