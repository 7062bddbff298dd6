//! What the broker offers to whoever copies topics of another cluster into it, and the promotion that ends the
//! copying. It must not know how a source is asked. (docs/decisions/shadow.md)

mod promotion;
mod replica;

use std::collections::BTreeMap;

use tailwater_storage::TopicPartition;
use uuid::Uuid;

pub(crate) use self::promotion::{hand_over, promote, source_entry, to_promote};
pub use self::replica::Replica;
use crate::BrokerError;
use crate::broker::{Broker, Inner};
use crate::config::{SET, alter_topic};
use crate::metadata::{ShadowRequest, SourceTopic, fresh_topic_id};

impl Broker {
    /// Makes the shadow of a topic, or gives it the source's partitions and configurations; durably, on all shards.
    ///
    /// # Errors
    /// `TopicAlreadyExists` if the name is not that of this topic's shadow; too many partitions.
    pub async fn follow(&self, topic: SourceTopic) -> Result<(), BrokerError> {
        ask(&self.inner, ShadowRequest::Follow(topic)).await
    }

    /// Deletes a topic, unless its promotion has begun.
    ///
    /// # Errors
    /// The broker stops.
    pub async fn delete_shadow(&self, id: Uuid) -> Result<(), BrokerError> {
        ask(&self.inner, ShadowRequest::Delete(id)).await
    }

    /// Tells clients of shadows these leader epochs from now on. Batches of an epoch are taken only after this.
    ///
    /// # Errors
    /// The broker stops.
    pub async fn raise_epochs(
        &self,
        epochs: Vec<(TopicPartition, i32)>,
    ) -> Result<(), BrokerError> {
        if epochs.is_empty() {
            return Ok(());
        }
        ask(&self.inner, ShadowRequest::RaiseEpochs(epochs)).await
    }

    /// Those of a source's configurations that a topic can have here, and the others as `NAME=VALUE`.
    pub fn usable_overrides(
        &self,
        configs: &[(String, String)],
    ) -> (BTreeMap<String, String>, Vec<String>) {
        let settings = self.inner.settings();
        let (mut overrides, mut left_out) = (BTreeMap::new(), Vec::new());
        for (name, value) in configs {
            match alter_topic(
                &overrides,
                &[(name.clone(), SET, Some(value.clone()))],
                &settings,
            ) {
                Ok(more) => overrides = more,
                Err(_) => left_out.push(format!("{name}={value}")),
            }
        }
        (overrides, left_out)
    }
}

async fn ask(broker: &Inner, request: ShadowRequest) -> Result<(), BrokerError> {
    broker
        .control(|controller| controller.shadow(request, &mut fresh_topic_id))
        .await?
}
