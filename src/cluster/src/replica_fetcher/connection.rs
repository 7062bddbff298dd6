//! A replica fetcher's connection to its leader.
//!
//! The fetcher calls `send`, then `wait_for_response`, and then `receive`, which reads the response
//! once there is memory for it. An ordinary fetch has one response. A *streaming* fetch has any
//! number, until the next streaming fetch takes its place.
//!
//! The leader holds a fetch until it has records, but ends it at once when another request arrives
//! on the connection. To *interrupt* a fetch, for example because it lacks a new partition, the
//! follower therefore sends a cheap ApiVersions request behind it. The response to that request
//! marks the end of a stream.

use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use tailwater_client::Runtime;
use tailwater_client::kafka_protocol::messages::{ApiVersionsRequest, FetchRequest, FetchResponse};
use tailwater_client_shards::OnShard;
use tailwater_shards::sync::Permit;

use super::Shared;
use super::assignment::FetcherId;
use super::error::FetchError;
use super::memory::FetcherMemory;
use super::session::is_streaming;
use crate::PeerConnection;

/// The first Fetch version with the follower's broker epoch (KIP-903).
const FETCH_VERSION: i16 = 15;

/// The time after the request's maximum wait within which the response must begin to arrive.
pub(super) const RESPONSE_DELAY_MAX: Duration = Duration::from_secs(5);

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

/// A response and the fetch that it belongs to.
pub(super) struct CompletedFetch {
    /// The request as it was sent. In a stream, it is the latest one.
    pub(super) request: Rc<FetchRequest>,
    /// The leader's response.
    pub(super) response: FetchResponse,
    /// The memory for the part of the response that exceeds the fetcher's own share.
    pub(super) permit: Option<Permit>,
}

/// A connection to one incarnation of a leader. After an error or a cancelled call, it must not be
/// used again.
pub(super) struct LeaderConnection {
    connection: Box<PeerConnection>,
    /// The leader's broker epoch when the connection was opened.
    pub(super) broker_epoch: i64,
    /// The fetch that awaits responses.
    sent: Option<(Rc<FetchRequest>, ResponseLimits)>,
    /// Whether an interrupting ApiVersions request follows that fetch.
    is_interrupted: bool,
}

impl LeaderConnection {
    /// Connects to the leader's current registration.
    pub(super) async fn open(shared: &Shared, id: FetcherId) -> Result<Self, FetchError> {
        let leader = shared
            .broker
            .image()
            .cluster()
            .and_then(|cluster| cluster.broker(id.leader_id))
            .cloned();
        let leader = leader.ok_or(FetchError::Stale)?;
        Ok(Self {
            broker_epoch: leader.epoch,
            connection: Box::new((shared.connect)(leader, id.leader_shard).await?),
            sent: None,
            is_interrupted: false,
        })
    }

    /// Returns whether no fetch is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.sent.is_none()
    }

    /// Returns whether the connection must become idle, so that it can renew its SASL session.
    pub(super) fn is_reauthentication_due(&self) -> bool {
        self.connection.is_reauthentication_due(OnShard.now())
    }

    /// Sends a fetch. Only a streaming fetch may follow one that is in flight.
    pub(super) async fn send(
        &mut self,
        request: FetchRequest,
        limits: ResponseLimits,
    ) -> Result<(), FetchError> {
        assert!(
            !self.is_interrupted,
            "an interruption is the last request in flight"
        );
        if self.is_idle() {
            self.connection.reauthenticate_if_due(OnShard.now()).await?;
        }

        self.connection
            .send(FETCH_VERSION, &request, wait_of(&request))
            .await?;
        if is_streaming(&request) {
            self.connection.expect_no_response();
        }
        self.sent = Some((Rc::new(request), limits));
        Ok(())
    }

    /// Makes the leader end the fetch in flight at once.
    pub(super) async fn interrupt(&mut self) -> Result<(), FetchError> {
        if !self.is_idle() && !self.is_interrupted {
            self.is_interrupted = true;
            self.connection
                .send(0, &ApiVersionsRequest::default(), Duration::ZERO)
                .await?;
        }
        Ok(())
    }

    /// Waits until a response begins to arrive, or forever if no fetch is in flight. Fails
    /// `delay_max` after the fetch's maximum wait. Unlike the other methods, this one may be
    /// cancelled.
    pub(super) async fn wait_for_response(
        &mut self,
        delay_max: Duration,
    ) -> Result<(), FetchError> {
        let Some((request, _)) = &self.sent else {
            return pending().await;
        };
        Ok(self
            .connection
            .wait_for_response(wait_of(request) + delay_max)
            .await?)
    }

    /// Returns the next response, or `None` at the end of a stream. `unstored_bytes` of the
    /// fetcher's part of `memory` are in use. A response that exceeds the rest comes with a permit
    /// for the excess.
    pub(super) async fn receive(
        &mut self,
        memory: &FetcherMemory,
        unstored_bytes: usize,
    ) -> Result<Option<CompletedFetch>, FetchError> {
        let connection = &mut *self.connection;
        let (request, limits) = self.sent.clone().expect("a fetch is in flight");

        // Read the response's size first, and leave the rest in the socket until there is memory.
        let bytes = connection.next_response_bytes(RESPONSE_DELAY_MAX).await?;
        let limit = limits.record_bytes_max + limits.overhead_bytes;
        if bytes > limit {
            return Err(FetchError::ResponseTooLarge { bytes, limit });
        }
        let record_bytes = bytes.saturating_sub(limits.overhead_bytes);
        let permit = memory
            .reserve(unstored_bytes + record_bytes, limits.is_in_sync)
            .await;

        connection.set_response_limit(limit);
        let response = if is_streaming(&request) {
            connection
                .receive_streamed::<FetchRequest>(FETCH_VERSION)
                .await?
        } else {
            Some(connection.receive::<FetchRequest>().await?)
        };
        connection.set_response_limit(OTHER_RESPONSE_BYTES_MAX);

        // The response to an interruption follows that of an ordinary fetch.
        if !is_streaming(&request) && self.is_interrupted {
            connection.receive::<ApiVersionsRequest>().await?;
        }
        if !is_streaming(&request) || response.is_none() {
            self.sent = None;
            self.is_interrupted = false;
        }

        Ok(response.map(|response| CompletedFetch {
            request,
            response,
            permit,
        }))
    }
}

fn wait_of(request: &FetchRequest) -> Duration {
    Duration::from_millis(request.max_wait_ms.unsigned_abs().into())
}
