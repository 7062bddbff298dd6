//! `grpc.health.v1.Health`, which needs no credentials and agrees with `GET /ready`.
//!
//! The status is computed on demand. tonic-health's server is not used, because it stores the
//! status, which would have to be probed even while no client is asking.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use tailwater_service::limit_key;
use tokio::time::timeout;
use tonic::Status;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::framing::{MessageReader, decode, frame, respond, unary_small};
use crate::gateway::Gateway;
use crate::status::{shutting_down, too_many};

const REQUEST_BYTES_MAX: usize = 1024;
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Reads a request, and returns whether its service exists. The empty name means the whole server.
async fn names_known_service(request: Request) -> Result<bool, Status> {
    let message = MessageReader::new(request, None)?
        .only(REQUEST_BYTES_MAX)
        .await?;
    let HealthCheckRequest { service } = decode(message)?;
    Ok(matches!(
        &*service,
        "" | "tailwater.v1.Records" | "tailwater.v1.Topics"
    ))
}

async fn current(gateway: &Gateway, is_known: bool) -> HealthCheckResponse {
    let status = match gateway.context.unready().await {
        _ if !is_known => ServingStatus::ServiceUnknown,
        Some(_) => ServingStatus::NotServing,
        None => ServingStatus::Serving,
    };
    HealthCheckResponse {
        status: status.into(),
    }
}

/// Responds with the current status.
pub(crate) async fn check(gateway: &Gateway, request: Request) -> Result<Response, Status> {
    if names_known_service(request).await? {
        Ok(unary_small(current(gateway, true).await))
    } else {
        Err(Status::not_found("no such service"))
    }
}

/// Streams the current status and every change of it, until shutdown.
pub(crate) async fn watch(
    gateway: Arc<Gateway>,
    address: IpAddr,
    request: Request,
) -> Result<Response, Status> {
    let is_known = names_known_service(request).await?;
    let permit = gateway
        .health_watchers
        .try_acquire(limit_key(address).to_string());
    let permit = permit.ok_or_else(|| too_many("health watchers"))?;

    // Poll the status, and yield it when it differs from the last one sent. The stream's state
    // holds the permit for as long as the call lasts.
    let changes = stream::unfold(
        (gateway, permit, None),
        move |(gateway, permit, sent)| async move {
            loop {
                let status = current(&gateway, is_known).await;
                if sent != Some(status) {
                    let message = Bytes::from(frame(&[status]));
                    return Some((Ok(message), (gateway, permit, Some(status))));
                }

                let has_stopped = timeout(WATCH_INTERVAL, gateway.streams.stopped())
                    .await
                    .is_ok();
                if has_stopped {
                    return None;
                }
            }
        },
    );
    Ok(respond(changes.chain(stream::iter([Err(shutting_down())]))))
}
