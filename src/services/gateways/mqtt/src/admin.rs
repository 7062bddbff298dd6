//! The HTTP endpoints that list and delete the stored MQTT state of all gateways, by session or by
//! owner.
//!
//! Any gateway can respond, because each keeps a copy of all sessions (`store`). A handler first
//! waits until that copy is up to date. To delete a session, it takes the session's *claim*, the
//! cluster-wide lock on a client ID, which also disconnects the client.

use std::cmp::Reverse;
use std::sync::Arc;
use tailwater_feed::api::error::{DENIED, UNAVAILABLE};

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{ErrorResponse, Result};
use axum::{Extension, Json};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use tailwater_security::Operation;
use tailwater_service::{Caller, error_response};

use crate::error::MqttError;
use crate::gateway::Gateway;
use crate::instance::Instance;
use crate::store::{SessionOwner, SessionSummary, session_name, split_session_name};

const LISTED_MAX: usize = 1000;
/// The `error_code` in the response's body for a session that is not stored. Its first three digits
/// are the HTTP status.
const UNKNOWN_SESSION: i32 = 40401;
/// The same for an owner that has stored more during the deletion of its state.
const OWNER_ACTIVE: i32 = 40901;
/// The most sessions that one request deletes at once.
const DELETIONS_MAX: usize = 512;

#[derive(Deserialize)]
pub(crate) struct ListParams {
    #[serde(default)]
    search: String,
}

#[derive(Deserialize)]
pub(crate) struct DeleteParams {
    user: String,
    client_id: String,
}

#[derive(Deserialize)]
pub(crate) struct OwnerParams {
    user: String,
}

fn unavailable(error: impl ToString) -> ErrorResponse {
    error_response(
        StatusCode::SERVICE_UNAVAILABLE,
        UNAVAILABLE,
        &error.to_string(),
    )
    .into()
}

async fn authorize(caller: &Caller, operation: Operation) -> Result<()> {
    if caller.cluster_operations().await?.contains(&operation) {
        return Ok(());
    }
    caller.audit_denial(&format!("{operation:?}"), "Cluster", "kafka-cluster");
    let message = format!("this requires the {operation:?} permission on the cluster");
    Err(error_response(StatusCode::FORBIDDEN, DENIED, &message).into())
}

/// Handles `GET /sessions?search=TEXT`.
pub(crate) async fn list_sessions(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Query(params): Query<ListParams>,
) -> Result<Json<Value>> {
    authorize(&caller, Operation::Describe).await?;
    let instance = gateway.instance().await.map_err(unavailable)?;
    instance.store.catch_up().await.map_err(unavailable)?;

    // Keep the first matches by name. Selecting them is cheaper than sorting all.
    let mut found = Vec::from_iter(instance.store.table().sessions());
    found.retain(|session| session.name.contains(&params.search));
    let total = found.len();
    if total > LISTED_MAX {
        found.select_nth_unstable(LISTED_MAX);
        found.truncate(LISTED_MAX);
    }
    found.sort_unstable();

    let sessions = found.iter().map(
        |SessionSummary {
             name,
             bytes,
             is_connected,
         }| {
            let SessionOwner { client_id, user } = split_session_name(name);
            json!({"client_id": client_id, "user": user, "connected": is_connected, "bytes": bytes})
        },
    );
    Ok(Json(
        json!({"total": total, "sessions": Vec::from_iter(sessions)}),
    ))
}

/// Handles `DELETE /sessions?user=USER&client_id=ID`.
pub(crate) async fn delete_session(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Query(params): Query<DeleteParams>,
) -> Result<StatusCode> {
    authorize(&caller, Operation::Alter).await?;
    let discarded = Box::pin(discard(&gateway, &caller, &params)).await;
    if discarded.map_err(unavailable)? {
        return Ok(StatusCode::NO_CONTENT);
    }
    let message = "this user has no stored session with this client ID; see GET /sessions";
    Err(error_response(StatusCode::NOT_FOUND, UNKNOWN_SESSION, message).into())
}

/// Ends a stored session as a clean start would, and returns whether there was one.
async fn discard(
    gateway: &Gateway,
    caller: &Caller,
    DeleteParams { user, client_id }: &DeleteParams,
) -> Result<bool, MqttError> {
    let instance = gateway.instance().await?;
    let name = session_name(client_id, user);
    instance.store.catch_up().await?;
    if instance.store.table().session(&name)?.is_none() {
        return Ok(false);
    }

    // Audit first, because the following writes take effect even if the request is cancelled.
    caller.audit_change("Delete", "MqttSession", client_id, json!({"user": user}));
    expire(&instance, name).await?;
    Ok(true)
}

/// Ends a session's connection, if it has one, and lets the session expire now.
async fn expire(instance: &Instance, name: Arc<str>) -> Result<(), MqttError> {
    let claim = instance.store.claim_for_deletion(&name).await?;
    let stored = instance.store.table().session(&name)?;
    if let Some(mut session) = stored {
        session.expiry_s = 0;
        instance.settle(&claim, session).await?;
    }
    Ok(())
}

/// Handles `GET /owners`, which lists the users that hold the most of `--mqtt-state-memory`.
pub(crate) async fn list_owners(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Value>> {
    authorize(&caller, Operation::Describe).await?;
    let instance = gateway.instance().await.map_err(unavailable)?;
    instance.store.catch_up().await.map_err(unavailable)?;

    let mut holdings = Vec::from_iter(instance.store.memory.holdings());
    holdings.sort_by_key(|(_, holding)| Reverse(holding.content + holding.progress));
    let owners = holdings.iter().take(LISTED_MAX).map(|(user, holding)| {
        json!({"user": user, "bytes": holding.content, "progress_bytes": holding.progress})
    });
    Ok(Json(
        json!({"total": holdings.len(), "owners": Vec::from_iter(owners)}),
    ))
}

/// Handles `DELETE /owners?user=USER`. The user need not exist.
pub(crate) async fn delete_owner(
    State(gateway): State<Arc<Gateway>>,
    Extension(caller): Extension<Caller>,
    Query(OwnerParams { user }): Query<OwnerParams>,
) -> Result<StatusCode> {
    authorize(&caller, Operation::Alter).await?;
    let instance = gateway.instance().await.map_err(unavailable)?;
    caller.audit_change("Delete", "MqttOwner", &user, json!({}));
    Box::pin(discard_all(&instance, &user))
        .await
        .map_err(unavailable)?;

    let table = instance.store.table();
    if table.sessions_of(&user).is_empty() && table.retained_of(&user).is_empty() {
        return Ok(StatusCode::NO_CONTENT);
    }
    let message = "the user's clients have stored more meanwhile; revoke its ACLs, and try again";
    Err(error_response(StatusCode::CONFLICT, OWNER_ACTIVE, message).into())
}

/// Deletes a principal's sessions and retained messages. The janitor then deletes the shared
/// subscriptions that no other session has.
async fn discard_all(instance: &Instance, principal: &str) -> Result<(), MqttError> {
    instance.store.catch_up().await?;
    let names = instance.store.table().sessions_of(principal);
    stream::iter(names)
        .map(Ok)
        .try_for_each_concurrent(DELETIONS_MAX, |name| expire(instance, name))
        .await?;

    // The sessions come first, because their wills may be retained.
    instance.store.catch_up().await?;
    instance.delete_retained_of(principal).await
}
