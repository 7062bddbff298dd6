//! The check that a topic for MQTT messages is not compacted, which the gateway makes when it reads
//! or writes the topic.
//!
//! A record's key is the message's MQTT topic name. Compaction would keep only the last message for
//! each name, and delete messages that subscribers have not received yet.

use tailwater_client::{Client, ConfigResource, ErrorCode, Tokio};

use crate::error::{MqttError, Result};

/// Fails with [`MqttError::Rejected`] if a topic exists and is compacted.
pub(crate) async fn check_not_compacted(client: &mut Client<Tokio>, topic: &str) -> Result<()> {
    let resource = ConfigResource::Topic(topic.to_owned());
    let configs = match Box::pin(client.resource_configs(&resource)).await {
        Err(error) if error.error_code() == Some(ErrorCode::UnknownTopicOrPartition) => {
            return Ok(());
        }
        configs => configs?,
    };

    let policy = configs
        .get("cleanup.policy")
        .and_then(|entry| entry.value.as_deref());
    if policy.is_some_and(|policy| policy.contains("compact")) {
        Err(MqttError::Rejected(
            format!(
                "{topic} is compacted, so messages may be lost; set its cleanup.policy to delete"
            )
            .into(),
        ))
    } else {
        Ok(())
    }
}
