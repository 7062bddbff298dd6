//! A fetcher's connection to its leader.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use tailwater_client::kafka_protocol::messages::{ApiVersionsRequest, FetchRequest, FetchResponse};
use tailwater_client::{OnShard, Runtime};

use super::Shared;
use super::assignment::FetcherId;
use super::error::FetchError;
use crate::PeerConnection;

/// The first Fetch version with the follower's broker epoch (KIP-903).
const FETCH_VERSION: i16 = 15;

/// The time after the request's maximum wait within which the response must begin to arrive.
const RESPONSE_DELAY_MAX: Duration = Duration::from_secs(5);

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

    /// Sends a fetch and returns its response, which may have `frame_bytes_max` bytes. If `interrupt` completes first,
    /// sends a second request, which makes the leader respond to the fetch at once.
    ///
    /// # Errors
    /// After an error, or if the future is dropped, the connection must not be used again.
    pub(super) async fn fetch(
        &mut self,
        request: &FetchRequest,
        frame_bytes_max: usize,
        interrupt: impl Future<Output = ()>,
    ) -> Result<FetchResponse, FetchError> {
        let connection = &mut *self.0;
        let wait = Duration::from_millis(request.max_wait_ms.unsigned_abs().into());
        connection.accept_responses_up_to(frame_bytes_max);
        connection.reauthenticate_if_due(OnShard.now()).await?;
        connection.send(FETCH_VERSION, request, wait).await?;
        let is_interrupted = {
            let response = pin!(connection.wait_for_response(wait + RESPONSE_DELAY_MAX));
            match select(response, pin!(interrupt)).await {
                Either::Left((arrived, _)) => arrived.map(|()| false)?,
                Either::Right(_) => true,
            }
        };
        if !is_interrupted {
            return Ok(connection.receive::<FetchRequest>().await?);
        }
        connection
            .send(0, &ApiVersionsRequest::default(), Duration::ZERO)
            .await?;
        connection.wait_for_response(RESPONSE_DELAY_MAX).await?;
        let response = connection.receive::<FetchRequest>().await?;
        connection.receive::<ApiVersionsRequest>().await?;
        Ok(response)
    }
}
