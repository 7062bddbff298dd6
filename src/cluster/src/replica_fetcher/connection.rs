//! A replica fetcher's connection to its leader.
//!
//! Several Fetch requests can be in flight, and their responses arrive in order. The fetcher calls
//! `send`, then `wait_for_response`, and then `receive`, which reads the response once there is
//! memory for it.
//!
//! The leader holds a fetch until it has records, but responds at once when another request arrives
//! on the connection. To *interrupt* a fetch, for example because it lacks a new partition, the
//! follower therefore sends a cheap ApiVersions request behind it.

use std::collections::VecDeque;
use std::future::pending;
use std::time::Duration;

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

/// A fetch that the leader has responded to.
pub(super) struct CompletedFetch {
    /// The request as it was sent.
    pub(super) request: FetchRequest,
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
    /// The fetches in flight, oldest first.
    sent: VecDeque<(FetchRequest, ResponseLimits)>,
    /// Whether an interrupting ApiVersions request follows those fetches.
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
            sent: VecDeque::new(),
            is_interrupted: false,
        })
    }

    /// Returns whether no fetch is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.sent.is_empty()
    }

    /// Sends a fetch, which makes the leader respond to earlier ones at once.
    pub(super) async fn send(
        &mut self,
        request: FetchRequest,
        limits: ResponseLimits,
    ) -> Result<(), FetchError> {
        assert!(
            !self.is_interrupted,
            "an interruption is the last request in flight"
        );
        self.connection.reauthenticate_if_due(OnShard.now()).await?;
        self.connection
            .send(FETCH_VERSION, &request, wait_of(&request))
            .await?;
        self.sent.push_back((request, limits));
        Ok(())
    }

    /// Makes the leader respond to the fetches in flight at once.
    pub(super) async fn interrupt(&mut self) -> Result<(), FetchError> {
        if !self.is_idle() && !self.is_interrupted {
            self.is_interrupted = true;
            self.connection
                .send(0, &ApiVersionsRequest::default(), Duration::ZERO)
                .await?;
        }
        Ok(())
    }

    /// Waits until a response begins to arrive, or forever if no fetch is in flight. Unlike the
    /// other methods, this one may be cancelled.
    pub(super) async fn wait_for_response(&mut self) -> Result<(), FetchError> {
        let Some((request, _)) = self.sent.front() else {
            return pending().await;
        };
        Ok(self
            .connection
            .wait_for_response(wait_of(request) + RESPONSE_DELAY_MAX)
            .await?)
    }

    /// Returns the oldest fetch and its response. A response that exceeds the fetcher's part of
    /// `memory` comes with a permit for the excess.
    pub(super) async fn receive(
        &mut self,
        memory: &FetcherMemory,
    ) -> Result<CompletedFetch, FetchError> {
        let connection = &mut *self.connection;
        let (request, limits) = self.sent.pop_front().expect("a fetch is in flight");

        // Read the response's size first, and leave the rest in the socket until there is memory.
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

        // The response to an interruption follows that of the last fetch.
        if self.sent.is_empty() && self.is_interrupted {
            self.is_interrupted = false;
            connection.receive::<ApiVersionsRequest>().await?;
        }
        Ok(CompletedFetch {
            request,
            response,
            permit,
        })
    }
}

fn wait_of(request: &FetchRequest) -> Duration {
    Duration::from_millis(request.max_wait_ms.unsigned_abs().into())
}
