//! A fetcher's connection to its leader.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use tailwater_client::Runtime;
use tailwater_client::kafka_protocol::messages::{ApiVersionsRequest, FetchRequest, FetchResponse};
use tailwater_client_shards::OnShard;
use tailwater_shards::sync::Permit;

use super::Shared;
use super::assignment::FetcherId;
use super::error::FetchError;
use super::memory::FetcherMemory;
use crate::PeerConnection;

/// The first Fetch version with the follower's broker epoch (KIP-903).
const FETCH_VERSION: i16 = 15;

/// The time after the request's maximum wait within which the response must begin to arrive.
const RESPONSE_DELAY_MAX: Duration = Duration::from_secs(5);

/// The size limit of ApiVersions and SASL responses.
const OTHER_RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The size limits of a fetch response.
#[derive(Clone, Copy)]
pub(super) struct ResponseLimits {
    pub(super) record_bytes_max: usize,
    /// An upper bound on everything but the records.
    pub(super) overhead_bytes: usize,
    /// Whether the response uses the memory for in-sync replicas.
    pub(super) is_in_sync: bool,
}

/// A connection to one incarnation of a leader.
pub(super) struct LeaderConnection(Box<PeerConnection>);

impl LeaderConnection {
    /// Connects to the leader's current registration.
    pub(super) async fn open(shared: &Shared, id: FetcherId) -> Result<Self, FetchError> {
        let leader = shared
            .broker
            .image()
            .cluster()
            .and_then(|of| of.broker(id.leader_id))
            .cloned();
        let connecting = (shared.connect)(leader.ok_or(FetchError::Stale)?, id.leader_shard);
        Ok(Self(Box::new(connecting.await?)))
    }

    /// Sends a fetch and returns its response with the `memory` that it holds. If `interrupt` completes first,
    /// sends a second request, which makes the leader respond to the fetch at once.
    ///
    /// # Errors
    /// After an error, or if the future is dropped, the connection must not be used again.
    pub(super) async fn fetch(
        &mut self,
        request: &FetchRequest,
        limits: ResponseLimits,
        memory: &FetcherMemory,
        interrupt: impl Future<Output = ()>,
    ) -> Result<(FetchResponse, Option<Permit>), FetchError> {
        let connection = &mut *self.0;
        let wait = Duration::from_millis(request.max_wait_ms.unsigned_abs().into());
        connection.reauthenticate_if_due(OnShard.now()).await?;
        connection.send(FETCH_VERSION, request, wait).await?;
        let is_interrupted = {
            let response = pin!(connection.wait_for_response(wait + RESPONSE_DELAY_MAX));
            match select(response, pin!(interrupt)).await {
                Either::Left((arrived, _)) => arrived.map(|()| false)?,
                Either::Right(_) => true,
            }
        };
        if is_interrupted {
            connection
                .send(0, &ApiVersionsRequest::default(), Duration::ZERO)
                .await?;
        }
        let bytes = connection.next_response_bytes(RESPONSE_DELAY_MAX).await?;
        let limit = limits.record_bytes_max + limits.overhead_bytes;
        if bytes > limit {
            return Err(FetchError::ResponseTooLarge { bytes, limit });
        }
        let permit = memory
            .reserve(
                bytes.saturating_sub(limits.overhead_bytes),
                limits.is_in_sync,
            )
            .await;
        connection.set_response_limit(limit);
        let response = connection.receive::<FetchRequest>().await?;
        connection.set_response_limit(OTHER_RESPONSE_BYTES_MAX);
        if is_interrupted {
            connection.receive::<ApiVersionsRequest>().await?;
        }
        Ok((response, permit))
    }
}
