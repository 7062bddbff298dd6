//! The MQTT gateway's part of `GET /ready`: whether it could serve a new session.
//!
//! [`check`] runs for a readiness probe. It tests the ACLs of the gateway's own Kafka user, the
//! topics of the *routes* (which map MQTT topic names to Kafka topics), and the *state topic*, in
//! which the gateways store sessions.

use std::sync::Arc;

use tailwater_client::kafka_protocol::messages::{
    DeleteGroupsRequest, EndTxnRequest, GroupId, HeartbeatRequest, ProducerId, TransactionalId,
};
use tailwater_client::{Client, ConfigResource, ErrorCode, Tokio};
use tailwater_feed::describe;
use tailwater_service::missing_topic_permission;

use crate::compaction::check_not_compacted;
use crate::error::{MqttError, Result};
use crate::gateway::Gateway;
use crate::store::{RESOURCE_PREFIX, STATE_TOPIC};

/// The reason why the gateway is not ready. It has no details, because anyone can read it.
#[derive(Debug, thiserror::Error)]
enum NotReady {
    #[error("the gateway has stopped")]
    Stopped,
    #[error("cannot store MQTT sessions or messages; see the log")]
    CannotStore,
}

/// Makes [`check`] part of the service's readiness.
pub(crate) fn register(gateway: &Arc<Gateway>) {
    let weak = Arc::downgrade(gateway);
    gateway.environment.context.set_readiness_check(move || {
        let gateway = weak.upgrade();
        Box::pin(async move {
            let checked = Box::pin(check(gateway.ok_or(NotReady::Stopped)?)).await;
            checked.map_err(|error| {
                tracing::warn!(%error, "the MQTT gateway is not ready");
                NotReady::CannotStore
            })
        })
    });
}

/// Checks the gateway's permissions and topics. Then writes to the state topic and reads that back,
/// as CONNECT does.
async fn check(gateway: Arc<Gateway>) -> Result<()> {
    let environment = &gateway.environment;
    let was_started = gateway.was_started().await;
    let mut client = environment.connect().await?;

    if environment.context.requires_credentials() {
        check_topic_acls(&mut client, STATE_TOPIC).await?;
        for topic in environment.routes.topics() {
            check_topic_acls(&mut client, &topic).await?;
        }
        check_transaction_acl(&mut client).await?;
        check_group_acls(&mut client).await?;
        environment.rules.current().await?;
    }
    for topic in environment.routes.topics() {
        check_not_compacted(&mut client, &topic).await?;
    }

    // Do not create the state topic for a probe. Only the first client does that.
    let state_id = topic_id(&mut client, STATE_TOPIC).await?;
    if state_id.is_none() && !was_started {
        return Ok(());
    }

    // Start the instance in a task, because loading the state may take longer than a probe.
    let instance = tokio::spawn(async move { gateway.instance().await }).await;
    let instance = instance.map_err(MqttError::unavailable)??;
    if state_id != Some(instance.store.topic_id) {
        return Err(MqttError::unavailable(format!(
            "{STATE_TOPIC} has been deleted"
        )));
    }
    instance.store.catch_up().await
}

/// Returns a topic's ID, if it exists.
async fn topic_id(client: &mut Client<Tokio>, name: &str) -> Result<Option<u128>> {
    match Box::pin(describe(client, name)).await {
        Err(error) if error.is_unknown_topic() => Ok(None),
        described => Ok(Some(described?.id.as_u128())),
    }
}

fn lacks(permission: &str) -> MqttError {
    MqttError::unavailable(format!("its Kafka user lacks {permission}"))
}

async fn check_topic_acls(client: &mut Client<Tokio>, name: &str) -> Result<()> {
    match missing_topic_permission(client, name).await? {
        Some(operation) => Err(lacks(&format!("{operation:?} on {name}"))),
        None => Ok(()),
    }
}

/// Checks the Write permission by aborting a transaction that does not exist. That changes nothing,
/// and any broker checks the permission first.
async fn check_transaction_acl(client: &mut Client<Tokio>) -> Result<()> {
    let request = EndTxnRequest::default()
        .with_transactional_id(TransactionalId(format!("{RESOURCE_PREFIX}ready").into()))
        .with_producer_id(ProducerId(-1));

    // The arguments `None` and 3 select any broker and at most version 3 of the request.
    let response = Box::pin(client.custom_request(None, 3, &request)).await?;
    if response.error_code == ErrorCode::TransactionalIdAuthorizationFailed.code() {
        Err(lacks(&format!(
            "Write on the transactional IDs {RESOURCE_PREFIX}*"
        )))
    } else {
        Ok(())
    }
}

/// Checks the permissions on groups with requests that change nothing, for a group that does not
/// exist. Any broker checks the permission first.
async fn check_group_acls(client: &mut Client<Tokio>) -> Result<()> {
    let name = format!("{RESOURCE_PREFIX}ready");
    let group = GroupId(name.clone().into());
    let denied = ErrorCode::GroupAuthorizationFailed.code();
    let missing = |operation| {
        Err(lacks(&format!(
            "{operation} on the groups {RESOURCE_PREFIX}*"
        )))
    };

    // A heartbeat needs Read on the group. The number after `None` is the highest version to use.
    let request = HeartbeatRequest::default().with_group_id(group.clone());
    let response = Box::pin(client.custom_request(None, 4, &request)).await?;
    if response.error_code == denied {
        return missing("Read");
    }

    let request = DeleteGroupsRequest::default().with_groups_names(vec![group]);
    let response = Box::pin(client.custom_request(None, 2, &request)).await?;
    if response
        .results
        .iter()
        .any(|result| result.error_code == denied)
    {
        return missing("Delete");
    }

    let resource = ConfigResource::Group(name);
    let only_validate = true;
    match Box::pin(client.alter_resource_configs(&resource, &[], only_validate)).await {
        Err(error) if error.is_unauthorized() => missing("AlterConfigs"),
        // A broker without share groups rejects the resource, but can serve all other sessions.
        _ => Ok(()),
    }
}
