//! Carries Raft messages over the cluster listeners, and notices members whose process has died.
//!
//! Raft asks [`PeerTransport`] for a *link* to each other member, which connects on demand and
//! sends one request at a time. A refused connection shows that the member's process is not
//! running. It is noted in [`RefusedConnections`], so that the controller can fence that broker at
//! once.
//!
//! A voter has two addresses: the one *recorded* in the metadata log, and the one *configured* in
//! `--voters`. They usually agree. After a failure a link alternates between them, so that a quorum
//! can still form when most voters have moved.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_client::{Address, Error as ClientError};
use tailwater_raft::{BoxError, Link, Member, MemberId, MemberStatus, Transport};
use tailwater_shards::sync::Notify;
use tailwater_shards::{ShardId, timeout};

use crate::cluster_id::StoredClusterId;
use crate::peer::AddressChange;
use crate::rpc::{self, PeerRequest, PeerResponse, RequestBody};
use crate::{ClusterConfig, PeerConnection, PeerConnector, PeerError, Voter};

/// The limit on [`PeerTransport::use_configured`]. It is well above the number of voters, so only
/// replaced members can fill it.
const ADDRESS_HINTS_MAX: usize = 64;

/// The members whose address has refused a connection since the active controller last checked.
#[derive(Default)]
pub(super) struct RefusedConnections {
    /// By node ID, so that the number of members limits its size.
    members: RefCell<BTreeMap<i32, (MemberId, Address)>>,
    pub(super) added: Notify,
}

impl RefusedConnections {
    pub(super) fn take(&self) -> impl Iterator<Item = (MemberId, Address)> + use<> {
        self.members.take().into_values()
    }
}

/// The network of this node's Raft member.
#[derive(Clone)]
pub(super) struct PeerTransport {
    pub(super) peers: PeerConnector,
    pub(super) cluster_id: Rc<StoredClusterId>,
    pub(super) configured_voters: Rc<[Voter]>,
    pub(super) refused: Rc<RefusedConnections>,
    /// The members that a new link first tries at their address in `--voters`. Links share this
    /// set, because Raft creates a new link for each vote request, which would otherwise always try
    /// the recorded address. Cleared when it exceeds [`ADDRESS_HINTS_MAX`].
    pub(super) use_configured: Rc<RefCell<BTreeSet<MemberId>>>,
}

impl Transport for PeerTransport {
    fn link(&self, to: &Member) -> Box<dyn Link> {
        // `--voters` is the fallback, so that a quorum can still form after most voters' addresses
        // have changed.
        let mut voters = self.configured_voters.iter();
        let configured = voters.find(|voter| voter.node_id == to.id.node_id);
        Box::new(PeerLink {
            transport: self.clone(),
            member: to.id,
            recorded: to.address.parse().ok(),
            configured: configured.map(|voter| voter.address.clone()),
            uses_configured: self.use_configured.borrow().contains(&to.id),
            connection: None,
        })
    }
}

/// The connection of this node's Raft member to one other member.
struct PeerLink {
    transport: PeerTransport,
    member: MemberId,
    /// The member's addresses in the metadata log and in `--voters`.
    recorded: Option<Address>,
    configured: Option<Address>,
    /// Which of them to try next.
    uses_configured: bool,
    /// The idle connection. It is taken out during a call, so that a cancelled call closes it.
    connection: Option<PeerConnection>,
}

impl Link for PeerLink {
    fn call(
        &mut self,
        request: Bytes,
        limit: Duration,
    ) -> LocalBoxFuture<'_, Result<Bytes, BoxError>> {
        let header = PeerRequest {
            cluster_id: self.transport.cluster_id.get(),
            body: RequestBody::Raft,
        };
        let request = rpc::encode(&header, &request);
        Box::pin(async move {
            match timeout(limit, Box::pin(self.send(request, limit))).await {
                Ok(result) => Ok(result?),
                Err(_) => Err(PeerError::TimedOut(limit).into()),
            }
        })
    }
}

impl PeerLink {
    async fn send(&mut self, request: Bytes, limit: Duration) -> Result<Bytes, PeerError> {
        if let Some(connection) = self.connection.take() {
            match self.send_on(connection, request.clone(), limit).await {
                // Reconnect at once, because a refused connection shows that the process has died.
                // Raft tolerates the duplicate request.
                Err(PeerError::Connection(ClientError::Broken { .. })) => {}
                result => return result,
            }
        }

        // Assume a failure, so that the next attempt uses the other address even if this one is
        // cancelled.
        let uses_configured = self.uses_configured;
        self.select_address(!uses_configured);
        let connection = self.connect(uses_configured).await?;
        let response = self.send_on(connection, request, limit).await?;
        self.select_address(uses_configured);
        Ok(response)
    }

    /// Chooses the address for the next attempt, also for later links to the same member.
    fn select_address(&mut self, uses_configured: bool) {
        self.uses_configured = uses_configured && self.configured.is_some();
        let mut members = self.transport.use_configured.borrow_mut();
        if members.len() > ADDRESS_HINTS_MAX {
            members.clear();
        }
        if self.uses_configured {
            members.insert(self.member);
        } else {
            members.remove(&self.member);
        }
    }

    async fn connect(&self, uses_configured: bool) -> Result<PeerConnection, PeerError> {
        let address = if uses_configured {
            self.configured.clone()
        } else {
            self.recorded.clone()
        };
        let address = address.ok_or(PeerError::InvalidMemberAddress)?;

        // Tell the active controller about a refusal, so that it can fence the broker at once.
        let connected = self.transport.peers.connect(&address, ShardId(0)).await;
        if connected.as_ref().is_err_and(PeerError::is_refused) {
            let refused = &self.transport.refused;
            refused
                .members
                .borrow_mut()
                .insert(self.member.node_id, (self.member, address));
            refused.added.notify_all();
        }
        connected
    }

    async fn send_on(
        &mut self,
        mut connection: PeerConnection,
        request: Bytes,
        limit: Duration,
    ) -> Result<Bytes, PeerError> {
        let response = rpc::call(&mut connection, request, limit).await?;
        if !matches!(response.header, PeerResponse::Raft) {
            return Err(PeerError::UnexpectedResponse);
        }
        self.connection = Some(connection);
        Ok(response.attachment)
    }
}

/// Returns the recorded and the configured address of each voter if this node and all voters have
/// moved, and otherwise nothing.
///
/// The old addresses must not be dialled then. The cluster may have been started from copies of the
/// disks, and the original cluster may still be running at those addresses.
pub(super) fn moved_voters(
    config: &ClusterConfig,
    node_id: i32,
    members: &[MemberStatus],
) -> Vec<AddressChange> {
    // Returns a node's recorded address if no configured node has that address any more.
    let retired_address = |node_id| {
        let known = members
            .iter()
            .find(|known| known.member.id.node_id == node_id)?;
        let recorded: Address = known.member.address.parse().ok()?;
        let is_in_use = recorded == config.advertise
            || config.voters.iter().any(|voter| voter.address == recorded);
        (!is_in_use).then_some(recorded)
    };

    if retired_address(node_id).is_none() {
        return Vec::new();
    }
    let mut moves = Vec::new();
    for voter in &config.voters {
        let Some(recorded) = retired_address(voter.node_id) else {
            return Vec::new();
        };
        moves.push(AddressChange {
            old: recorded,
            new: voter.address.clone(),
        });
    }
    moves
}
