//! The gateway's part of `GET /ready`: whether it could serve a new session.

use std::sync::Arc;

use tailwater_client::kafka_protocol::messages::FindCoordinatorRequest;
use tailwater_client::{Client, ErrorCode, NewTopic, Tokio};
use tailwater_feed::describe;
use tailwater_security::Operation::{Create, DescribeConfigs, Read, Write};

use crate::error::{MqttError, Result};
use crate::gateway::Gateway;
use crate::store::{RESOURCE_PREFIX, STATE_TOPIC};

/// FindCoordinator's key type for a transactional ID.
const TRANSACTION_KEY: i8 = 1;

pub(crate) fn register(gateway: &Arc<Gateway>) {
    let weak = Arc::downgrade(gateway);
    gateway.environment.context.set_readiness_check(move || {
        let gateway = weak.upgrade();
        Box::pin(async move {
            let checked = Box::pin(check(gateway.ok_or("the gateway has stopped")?)).await;
            checked.map_err(|error| {
                tracing::warn!(%error, "the MQTT gateway is not ready");
                "cannot store MQTT sessions; see the log".to_owned()
            })
        })
    });
}

/// Writes to the state topic and reads that back, as CONNECT does. Only the first client creates the topic.
async fn check(gateway: Arc<Gateway>) -> Result<()> {
    let mut client = gateway.environment.connect().await?;
    let exists = match Box::pin(describe(&mut client, STATE_TOPIC)).await {
        Err(error) if !error.is_unknown_topic() => return Err(error.into()),
        described => described.is_ok(),
    };
    if gateway.environment.context.requires_credentials() {
        Box::pin(check_permissions(&mut client, exists)).await?;
    }
    if !exists {
        return Ok(());
    }
    // A task, because loading the state may take longer than a probe.
    let instance = tokio::spawn(async move { gateway.instance().await }).await;
    let instance = instance.map_err(MqttError::unavailable)??;
    instance.store.catch_up().await
}

async fn check_permissions(client: &mut Client<Tokio>, topic_exists: bool) -> Result<()> {
    let lacks = |what: String| {
        Err(MqttError::unavailable(format!(
            "its Kafka user lacks {what}"
        )))
    };
    let allowed = Box::pin(client.topic_operations(&[STATE_TOPIC])).await?;
    for operation in [Read, Write, DescribeConfigs] {
        if !allowed[STATE_TOPIC].contains(&operation) {
            return lacks(format!("{operation:?} on {STATE_TOPIC}"));
        }
    }
    if !topic_exists && !allowed[STATE_TOPIC].contains(&Create) {
        // Create on the cluster also suffices.
        let topic = NewTopic {
            name: STATE_TOPIC.to_owned(),
            partitions: None,
            replicas: None,
            configs: Vec::new(),
        };
        let only_validate = true;
        Box::pin(client.create_topic(&topic, only_validate)).await?;
    }
    let request = FindCoordinatorRequest::default()
        .with_key_type(TRANSACTION_KEY)
        .with_key(format!("{RESOURCE_PREFIX}ready").into());
    let response = Box::pin(client.custom_request(None, 3, &request)).await?;
    match response.error_code == ErrorCode::TransactionalIdAuthorizationFailed.code() {
        true => lacks(format!("Write on the transactional IDs {RESOURCE_PREFIX}*")),
        false => Ok(()),
    }
}
