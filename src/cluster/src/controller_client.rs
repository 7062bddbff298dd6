//! Sends requests to the active controller, on whichever node it runs.
//!
//! The controller is the Raft leader. If that is this node, a request is a local call. Otherwise
//! the client tries the leader that it last heard of, follows the hints in `NotController`
//! responses, and falls back to asking the configured voters in rotation.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, FutureExt, select};
use tailwater_backoff::Backoff;
use tailwater_client::Address;
use tailwater_metadata::{ControllerCall, ControllerRequest, ControllerResponse, MetadataError};
use tailwater_raft::{Member, MemberId};
use tailwater_shards::{ShardId, now, timeout};

use crate::quorum::Quorum;
use crate::rpc::{self, ControllerOutcome, PeerRequest, PeerResponse, RequestBody};
use crate::{PeerConnection, PeerConnector, PeerError};

/// The pause between attempts. An election ends it early.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(100));
/// The most idle connections that are kept.
const IDLE_CONNECTIONS_MAX: usize = 4;

/// The error of a request to which no controller has responded. It may have taken effect, or may
/// still do so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NoResponse;

/// A controller's response, and the metadata version that it depends on.
pub(crate) struct Versioned<R> {
    /// The response.
    pub(crate) response: R,
    /// The metadata version that includes the request's changes.
    pub(crate) metadata_version: u64,
}

/// A client of the active controller. Concurrent requests use separate connections, so that a
/// heartbeat never waits behind an admin request.
pub(crate) struct ControllerClient {
    quorum: Rc<Quorum>,
    peers: PeerConnector,
    /// The controller's address according to the last response or election, until a request to it
    /// fails.
    controller: RefCell<Option<Address>>,
    /// The local Raft member's leader at the last attempt.
    last_leader: Cell<Option<MemberId>>,
    /// Selects the node to ask next while the controller is unknown.
    next_candidate: Cell<usize>,
    idle: RefCell<Vec<PeerConnection>>,
}

impl ControllerClient {
    pub(crate) fn new(quorum: Rc<Quorum>, peers: PeerConnector) -> Self {
        Self {
            quorum,
            peers,
            controller: RefCell::default(),
            last_leader: Cell::default(),
            next_candidate: Cell::new(0),
            idle: RefCell::default(),
        }
    }

    /// Like [`Self::call`], with the response type of the request.
    pub(crate) async fn call_typed<C: ControllerCall>(
        &self,
        request: C,
        limit: Duration,
    ) -> Result<Versioned<C::Response>, NoResponse> {
        let decided = self.call(request.into(), limit).await?;
        Ok(Versioned {
            response: C::extract_response(decided.response).ok_or(NoResponse)?,
            metadata_version: decided.metadata_version,
        })
    }

    /// Sends `request` until a controller responds or `limit` has passed. Returns the response, and
    /// the metadata version that includes its changes.
    pub(crate) async fn call(
        &self,
        request: ControllerRequest,
        limit: Duration,
    ) -> Result<Versioned<ControllerResponse>, NoResponse> {
        // Never repeat an ISR change whose outcome is unknown. The retry could be rejected although
        // the first attempt may still be committed, and the partition's leader must know that
        // (KIP-497).
        let may_repeat = !matches!(request, ControllerRequest::AlterPartition(_));

        let deadline = now() + limit;
        let attempts = async {
            let mut backoff = RETRY_BACKOFF;
            loop {
                match self.attempt(&request, deadline - now().min(deadline)).await {
                    ControllerOutcome::Done {
                        response,
                        metadata_version,
                    } if response.is_response_to(&request) => {
                        // A controller with older metadata than this broker's has been replaced, so
                        // try again.
                        if !is_from_stale_controller(&response) {
                            return Ok(Versioned {
                                response,
                                metadata_version,
                            });
                        }
                    }
                    // The request had no effect, so any request can be repeated.
                    ControllerOutcome::NotController { .. } => {}
                    // The outcome is unknown, or the response is of the wrong type.
                    _ if may_repeat => {}
                    _ => return Err(NoResponse),
                }

                // Pause before the next attempt, unless an election brings news.
                let _ = timeout(backoff.next_delay(), self.quorum.raft.changed()).await;
            }
        };

        timeout(limit, attempts.boxed_local())
            .await
            .unwrap_or(Err(NoResponse))
    }

    /// Sends `request` once. Gives up as soon as this node learns of another leader.
    async fn attempt(&self, request: &ControllerRequest, limit: Duration) -> ControllerOutcome {
        let leader = self.quorum.leader();
        let leader_id = leader.as_ref().map(|leader| leader.id);
        if leader_id == Some(self.quorum.raft.id()) {
            return self.quorum.handle_controller_request(request.clone()).await;
        }

        // Race the request against the election of another leader.
        let address = self.target(leader);
        let elected = async {
            while self
                .quorum
                .leader()
                .is_none_or(|leader| Some(leader.id) == leader_id)
            {
                self.quorum.raft.changed().await;
            }
        };
        let is_sent = Cell::new(false);
        let sending = self.send(&address, request, limit, &is_sent).boxed_local();
        if let Either::Left((Ok(outcome), _)) = select(sending, pin!(elected)).await {
            return outcome;
        }

        // The attempt failed. It may have taken effect only if the request was sent.
        self.idle.borrow_mut().clear();
        if is_sent.get() {
            ControllerOutcome::Unknown
        } else {
            ControllerOutcome::NotController {
                leader_address: None,
            }
        }
    }

    /// Returns the address to try: a newly elected `leader`, the last known controller, or else the
    /// next candidate.
    fn target(&self, leader: Option<Member>) -> Address {
        let leader_address = leader
            .as_ref()
            .and_then(|leader| leader.address.parse::<Address>().ok());
        let leader_id = leader.map(|leader| leader.id);

        // A new election result overrides what earlier responses have said.
        if self.last_leader.replace(leader_id) != leader_id && leader_id.is_some() {
            self.controller.replace(leader_address.clone());
        }

        if let Some(address) = self.controller.borrow().clone() {
            return address;
        }
        // Alternate between the Raft leader, if one is known, and the configured voters. The voters
        // are needed because a node that is not a Raft member hears of no elections.
        let voters = &self.quorum.configured_voters;
        let turn = self
            .next_candidate
            .replace(self.next_candidate.get().wrapping_add(1));
        match leader_address {
            Some(address) if turn.is_multiple_of(2) => address,
            _ => voters[turn / 2 % voters.len()].address.clone(),
        }
    }

    /// Sends `request` to `address`, and remembers what the response says about the controller's
    /// location. Sets `is_sent` as soon as the request may have reached that node.
    async fn send(
        &self,
        address: &Address,
        request: &ControllerRequest,
        limit: Duration,
        is_sent: &Cell<bool>,
    ) -> Result<ControllerOutcome, PeerError> {
        // Unless this attempt gets a response, the next one tries another address. That includes
        // cancellation.
        let forget = ForgetOnDrop {
            controller: &self.controller,
            address,
        };

        self.idle.borrow_mut().retain(|idle| idle.addr() == address);
        let idle = self.idle.borrow_mut().pop();
        let mut connection = match idle {
            Some(connection) => connection,
            None => self.peers.connect(address, ShardId(0)).await?,
        };

        let request = PeerRequest {
            cluster_id: self.quorum.cluster_id.get(),
            body: RequestBody::Controller(request.clone()),
        };
        is_sent.set(true);
        let response = rpc::call(&mut connection, rpc::encode(&request, &[]), limit).await?;
        let PeerResponse::Controller(outcome) = response.header else {
            return Err(PeerError::UnexpectedResponse);
        };

        // Dropping the guard clears the known controller. The response then says where it is, if
        // the node knows.
        drop(forget);
        match &outcome {
            ControllerOutcome::Done { .. } => {
                self.controller.replace(Some(address.clone()));
            }
            ControllerOutcome::NotController { leader_address } => {
                let hint = leader_address
                    .as_ref()
                    .and_then(|address| address.parse().ok());
                self.controller.replace(hint);
            }
            ControllerOutcome::Unknown => {}
        }

        let mut idle = self.idle.borrow_mut();
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push(connection);
        }
        Ok(outcome)
    }
}

/// Clears the known controller when dropped, if it is still the given address.
struct ForgetOnDrop<'a> {
    controller: &'a RefCell<Option<Address>>,
    address: &'a Address,
}

impl Drop for ForgetOnDrop<'_> {
    fn drop(&mut self) {
        self.controller
            .borrow_mut()
            .take_if(|known| known == self.address);
    }
}

/// Returns whether a controller has rejected the whole request because its metadata is older than
/// this broker's.
fn is_from_stale_controller(response: &ControllerResponse) -> bool {
    matches!(
        response,
        ControllerResponse::RegisterBroker(Err(MetadataError::NotController))
            | ControllerResponse::BrokerHeartbeat(Err(MetadataError::NotController))
            | ControllerResponse::AlterPartition(Err(MetadataError::NotController))
            | ControllerResponse::ReportLostReplicas(Err(MetadataError::NotController))
    )
}
