//! This node's part in the metadata quorum: its Raft member, and the active controller while that
//! member leads.
//!
//! [`Quorum`] is created once at startup. It has three jobs:
//!
//! - [`Quorum::handle_peer_request`] dispatches every control plane request from another node.
//! - [`Quorum::run`] waits until this node is elected, runs an [`ActiveController`] for that term,
//!   and discards it when the term ends.
//! - It tells the rest of the control plane who leads, and how long a broker's session lasts.
//!
//! Two repairs by an operator affect the quorum. A *recovery* forms a new quorum, with a new ID,
//! from one surviving node after most voters were lost. A *restore* starts a node from a backup of
//! its disk, or a whole cluster from the object storage bucket.
//!
//! Every node is a Raft member, even if it does not vote. Metadata and snapshots then have only one
//! way to reach a node, and any broker can become a voter. The cost is a Raft heartbeat to every
//! broker, and an fsync on every broker for each metadata change.

mod active_controller;
mod balancing;
mod discovery;
mod membership;
mod metadata_log;
mod recovery;
mod restored;
mod transport;

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{FutureExt, join4, select};
use tailwater_broker::share::ShareMessageError;
use tailwater_broker::{Broker, BrokerError};
use tailwater_metadata::balancer::BalancerStatus;
use tailwater_metadata::cluster_request::ADAPTED_SESSION_MAX;
use tailwater_metadata::config::BrokerSettings;
use tailwater_metadata::{
    ControllerConfig, ControllerRequest, ControllerResponse, MetadataError, MetadataState,
};
use tailwater_partition::PeerStatus;
use tailwater_raft::{Member, MemberId, RaftConfig, RaftError, RaftNode};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{Counter, Instant, count, now, random_uuid, sleep, timeout};
use uuid::Uuid;

use crate::cluster_id::{StoredClusterId, kafka_format};
use crate::delays::LocalDelays;
use crate::error::Failure;
use crate::rpc::{
    self, ControllerOutcome, Message, MessageError, PeerIdentity, PeerRequest, PeerResponse,
    RequestBody,
};
use crate::{
    ClusterConfig, ClusterError, PeerConnector, PeerError, StorageSettings, Voter, consumer_lag,
};
use active_controller::ActiveController;
use balancing::LoadClient;
use membership::MembershipChange;
pub(crate) use metadata_log::UnpublishedMetadata;
use metadata_log::{CommittedMetadata, initial_entry};
use transport::{PeerTransport, RefusedConnections, moved_voters};

pub use discovery::{ProbeError, has_joined_cluster};
pub(crate) use discovery::{check_voters, discover};
pub use recovery::{Survivor, recover_quorum};
pub(crate) use restored::restored_state;

/// The directory of the Raft files, inside the cluster directory.
const LOG_DIR_NAME: &str = "metadata";
const ENTRIES_PER_SNAPSHOT: u64 = 2000;
/// The pause before a controller whose commit failed starts again, if this node still leads.
const REACTIVATION_PAUSE: Duration = Duration::from_millis(20);
/// The interval at which the membership is compared with the registrations when the metadata does
/// not change.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_millis(250);
/// The number of consecutive checks without a request from another node after which a controller
/// resigns. There are ten checks in a session timeout. The controller thus waits longer than a
/// heartbeat's timeout (half a session), but resigns before any session expires.
const SILENT_CHECKS_MAX: u32 = 7;
const MISMATCH_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The minimum session timeout, in network round trips. Half of it must suffice to connect,
/// authenticate and send a heartbeat.
const SESSION_ROUND_TRIPS: u32 = 16;
/// The minimum session timeout, as a multiple of this node's longest recent delay.
const SESSION_DELAYS: u32 = 3;

/// The reason why another node's request is rejected. The message is sent to that node.
#[derive(Debug, thiserror::Error)]
enum Rejection {
    #[error(transparent)]
    Malformed(#[from] MessageError),
    /// The request is not for this node's cluster, which has the given ID.
    #[error("the node belongs to another cluster, {}", kafka_format(*.0))]
    OtherCluster(Uuid),
    #[error("the restored node is still starting")]
    RestoredNodeStarting,
    #[error(transparent)]
    Raft(#[from] RaftError),
    #[error(transparent)]
    ConsumerLag(#[from] consumer_lag::TooManyQueries),
    #[error(transparent)]
    Share(#[from] ShareMessageError),
    #[error(transparent)]
    Broker(#[from] BrokerError),
}

/// This node's part in the metadata quorum.
pub(crate) struct Quorum {
    pub(crate) raft: RaftNode,
    pub(crate) metadata: Rc<CommittedMetadata>,
    pub(crate) cluster_id: Rc<StoredClusterId>,
    /// `--voters`, sorted by node ID.
    pub(crate) configured_voters: Rc<[Voter]>,
    /// Whether the data directory had partition logs at startup.
    had_logs: bool,
    /// Whether this node was restored from the bucket, and has yet to add the other voters.
    has_cluster_plan: Cell<bool>,
    /// Whether a request from another cluster has been logged.
    has_seen_other_cluster: Cell<bool>,
    storage: StorageSettings,
    next_mismatch_warning: Cell<Instant>,
    /// Set by every controller request from another node; see [`Self::resign_if_unreachable`].
    has_peer_request: Cell<bool>,
    /// See [`Self::last_leader_contact`].
    last_led_at: Cell<Option<Instant>>,
    /// `broker.session.timeout.ms`.
    session_timeout_min: Duration,
    /// See [`ClusterConfig::lease`].
    lease: Duration,
    /// See [`ClusterConfig::succession_time_min`].
    succession_time_min: Duration,
    pub(crate) delays: LocalDelays,
    /// The latest result of the peer monitor.
    pub(crate) peer_status: RefCell<PeerStatus>,
    /// The controller, while this node is the active one.
    active: RefCell<Option<Rc<ActiveController>>>,
    /// The members whose ports have refused a connection, which the controller fences at once.
    refused: Rc<RefusedConnections>,
    /// Allows one membership change at a time.
    membership_lock: Semaphore,
    failure: Rc<Failure>,
}

/// The inputs of [`Quorum::open`].
pub(crate) struct QuorumParams<'a> {
    /// The cluster directory, inside the data directory.
    pub(crate) dir: &'a Path,
    pub(crate) node_id: i32,
    pub(crate) config: &'a ClusterConfig,
    pub(crate) settings: Arc<BrokerSettings>,
    pub(crate) had_logs: bool,
    pub(crate) has_cluster_plan: bool,
    pub(crate) storage: StorageSettings,
    pub(crate) peers: PeerConnector,
    pub(crate) failure: Rc<Failure>,
}

impl Quorum {
    /// Opens the metadata log. If it is corrupt and there are other voters, the node continues as a
    /// new member.
    pub(crate) async fn open(params: QuorumParams<'_>) -> Result<Self, ClusterError> {
        let config = params.config;
        let node_id = params.node_id;
        let mut voters = config.voters.clone();
        voters.sort_by_key(|voter| voter.node_id);
        let transport = PeerTransport {
            peers: params.peers,
            cluster_id: Rc::new(StoredClusterId::load(params.dir).await?),
            configured_voters: voters.into(),
            refused: Rc::default(),
            use_configured: Rc::default(),
        };
        let raft_config = RaftConfig {
            heartbeat_interval: config.election_timeout / 3,
            election_timeout: config.election_timeout,
            entries_per_snapshot: ENTRIES_PER_SNAPSHOT,
        };

        let log_dir = params.dir.join(LOG_DIR_NAME);
        let open = async || {
            let metadata = Rc::new(CommittedMetadata::new(
                Arc::clone(&params.settings),
                Rc::clone(&params.failure),
            ));
            let opening = RaftNode::open(
                &log_dir,
                node_id,
                raft_config,
                metadata.clone(),
                Rc::new(transport.clone()),
            );
            Ok((Box::pin(opening).await?, metadata))
        };

        // With other voters, a log that is outdated or corrupt can be discarded and copied from
        // them.
        let has_other_voters = config.voters.iter().any(|voter| voter.node_id != node_id);
        if config.restored_from_backup && has_other_voters {
            discard_restored_log(&log_dir, &transport, node_id).await?;
        }
        let (raft, metadata) = match open().await {
            Err(RaftError::Corrupt(reason)) if has_other_voters => {
                tracing::error!(
                    reason,
                    "the metadata log is corrupt; copying it from the other nodes"
                );
                RaftNode::discard(&log_dir).await?;
                open().await?
            }
            opened => opened?,
        };

        // If all voters have new addresses, redirect connections away from the recorded ones.
        transport
            .peers
            .set_moves(moved_voters(config, node_id, &raft.status().members));
        Ok(Self {
            raft,
            metadata,
            cluster_id: transport.cluster_id,
            configured_voters: transport.configured_voters,
            had_logs: params.had_logs,
            has_cluster_plan: Cell::new(params.has_cluster_plan),
            storage: params.storage,
            next_mismatch_warning: Cell::new(now()),
            has_seen_other_cluster: Cell::new(false),
            has_peer_request: Cell::new(false),
            last_led_at: Cell::new(None),
            session_timeout_min: config.session_timeout,
            lease: config.lease(),
            succession_time_min: config.succession_time_min(),
            delays: LocalDelays::default(),
            peer_status: RefCell::default(),
            active: RefCell::default(),
            refused: transport.refused,
            membership_lock: Semaphore::new(1),
            failure: params.failure,
        })
    }

    /// Makes this empty member the only voter of a new cluster, and commits `state` as the
    /// cluster's first state.
    pub(crate) async fn form_alone(
        &self,
        address: String,
        state: &MetadataState,
    ) -> Result<(), RaftError> {
        let id = self.raft.id();
        self.raft.initialize(vec![Member { id, address }]).await?;
        self.wait_for_leadership().await;
        self.raft.propose(initial_entry(state)).await
    }

    /// Returns the IDs of the quorums that recoveries have replaced, starting with the cluster ID.
    pub(crate) fn former_ids(&self) -> Vec<Uuid> {
        let ids = self
            .metadata
            .state()
            .and_then(|state| Some(state.image().cluster()?.former_quorum_ids()));
        ids.unwrap_or_default()
    }

    fn identity(&self) -> PeerIdentity {
        PeerIdentity {
            member: self.raft.id(),
            former_ids: self.former_ids(),
            clock_ms: tailwater_shards::host_clock_ms(),
            storage: self.storage.clone(),
            cluster_id: self.cluster_id.get(),
            // A node with partition logs must not help to form a new cluster, which would delete
            // those logs as unassigned.
            is_empty: self.raft.is_empty() && self.cluster_id.get().is_none() && !self.had_logs,
            has_leader: self.raft.status().leader.is_some(),
            configured_voters: self
                .configured_voters
                .iter()
                .map(|voter| voter.node_id)
                .collect(),
        }
    }

    /// Returns the session timeout, which is longer than configured on a slow network, and after
    /// delays of this node.
    pub(crate) fn session_timeout(&self) -> Duration {
        let for_network = self.peer_status.borrow().round_trip * SESSION_ROUND_TRIPS;
        for_network
            .max(self.delays.longest() * SESSION_DELAYS)
            .min(ADAPTED_SESSION_MAX)
            .max(self.session_timeout_min)
    }

    /// Checks that `peer` is node `node_id` of this cluster. Warns if its storage settings differ,
    /// and stops this node if the cluster was recovered without it.
    pub(crate) fn check_peer(&self, node_id: i32, peer: &PeerIdentity) -> Result<(), PeerError> {
        if peer.has_replaced(self.cluster_id.get()) {
            self.failure.report(ClusterError::QuorumReplaced(node_id));
        }

        let is_other_cluster = match (peer.cluster_id, self.cluster_id.get()) {
            (Some(theirs), Some(ours)) => theirs != ours,
            _ => false,
        };
        if peer.member.node_id != node_id || is_other_cluster {
            return Err(PeerError::UnexpectedResponse);
        }

        let theirs = &peer.storage;
        if *theirs != self.storage && now() >= self.next_mismatch_warning.get() {
            self.next_mismatch_warning
                .set(now() + MISMATCH_WARNING_INTERVAL);
            count(Counter::PeerStorageMismatches);
            tracing::warn!(
                node = node_id,
                %theirs,
                ours = %self.storage,
                "another node has different storage settings; give all nodes the same"
            );
        }
        Ok(())
    }

    /// Returns the Raft leader, as far as this node knows.
    pub(crate) fn leader(&self) -> Option<Member> {
        let status = self.raft.status();
        let mut members = status.members.into_iter().map(|known| known.member);
        members.find(|member| Some(member.id) == status.leader)
    }

    /// Returns when a Raft leader last contacted this node, or `None` if none has or if this node
    /// leads. A former leader counts the last call in which it led, because its successor may be
    /// unable to reach it.
    pub(crate) fn last_leader_contact(&self) -> Option<Instant> {
        let status = self.raft.status();
        if status.leader == Some(self.raft.id()) {
            self.last_led_at.set(Some(now()));
            return None;
        }
        let contact = status.last_leader_contact.map(|contact| contact.at);
        contact.max(self.last_led_at.get())
    }

    /// Returns whether node `node_id` has a vote.
    pub(crate) fn is_voter(&self, node_id: i32) -> bool {
        let voters = membership::voters(&self.raft.status());
        voters.iter().any(|voter| voter.node_id == node_id)
    }

    /// Returns whether this node is the active controller.
    pub(crate) fn is_active_controller(&self) -> bool {
        self.active.borrow().is_some()
    }

    /// Returns the balancer's status if this node is the active controller.
    pub(crate) fn balancer_status(&self) -> Option<Arc<BalancerStatus>> {
        let active = self.active.borrow();
        Some(Arc::clone(&active.as_ref()?.balancer_status.borrow()))
    }

    /// Handles an encoded [`PeerRequest`].
    pub(crate) async fn handle_peer_request(&self, broker: &Broker, payload: Bytes) -> Bytes {
        let handled = self.try_handle_peer_request(broker, payload).await;
        let response = handled.unwrap_or_else(|rejection| {
            Message::without_attachment(PeerResponse::Rejected(rejection.to_string()))
        });
        rpc::encode(&response.header, &response.attachment)
    }

    /// Returns the response and its attachment, or the reason for rejecting the request.
    async fn try_handle_peer_request(
        &self,
        broker: &Broker,
        payload: Bytes,
    ) -> Result<Message<PeerResponse>, Rejection> {
        let Message {
            header: request,
            attachment,
        } = rpc::decode::<PeerRequest>(payload).await?;

        // Reject a request from another cluster.
        if let (Some(theirs), Some(ours)) = (request.cluster_id, self.known_cluster_id())
            && theirs != ours
        {
            // Warn once, unless the sender belongs to the quorum that a recovery has replaced. Such
            // a node notices that by itself and exits.
            if !self.former_ids().contains(&theirs) && !self.has_seen_other_cluster.replace(true) {
                let cluster = kafka_format(theirs);
                tracing::warn!(
                    cluster,
                    "a node of another cluster expects a member at this address; check --voters"
                );
            }
            return Err(Rejection::OtherCluster(ours));
        }

        let response = match request.body {
            RequestBody::Identify => PeerResponse::Identity(self.identity()),
            RequestBody::Raft => {
                return Ok(Message {
                    header: PeerResponse::Raft,
                    attachment: self.raft.handle(attachment).await?,
                });
            }
            RequestBody::Controller(_) if self.is_restored_node_starting() => {
                return Err(Rejection::RestoredNodeStarting);
            }
            RequestBody::Controller(request) => {
                self.has_peer_request.set(true);
                let outcome = Box::pin(self.handle_controller_request(request)).await;
                PeerResponse::Controller(outcome)
            }
            RequestBody::ConsumerLag(request) => {
                let lags = Box::pin(consumer_lag::handle(broker, request)).await?;
                PeerResponse::ConsumerLag(lags)
            }
            RequestBody::Load => PeerResponse::Load(Box::pin(broker.load_report()).await?),
            RequestBody::Link(query) => {
                let report = Box::pin(broker.handle_link_query(query)).await;
                PeerResponse::Link(Box::new(report))
            }
            RequestBody::Upload(request) => {
                PeerResponse::Upload(Box::pin(broker.handle_upload_request(request)).await?)
            }
            RequestBody::Share => {
                return Ok(Message {
                    header: PeerResponse::Share,
                    attachment: Box::pin(broker.handle_share_calls(attachment)).await?,
                });
            }
            RequestBody::SchemaLog(request) => {
                let chunk = Box::pin(broker.read_schema_log(request)).await?;
                PeerResponse::SchemaLog(chunk)
            }
        };
        Ok(Message::without_attachment(response))
    }

    /// Returns the cluster ID, even if it has not been stored apart from the metadata log yet.
    fn known_cluster_id(&self) -> Option<Uuid> {
        let in_log = || Some(self.metadata.state()?.image().cluster()?.quorum_id());
        self.cluster_id.get().or_else(in_log)
    }

    /// Handles a request if this node is the active controller.
    pub(crate) async fn handle_controller_request(
        &self,
        request: ControllerRequest,
    ) -> ControllerOutcome {
        let Some(active) = self.active.borrow().clone() else {
            // Point the sender to the leader. That may still be this node after it has lost its
            // majority, and it must not name itself then.
            let leader = self.leader().filter(|leader| leader.id != self.raft.id());
            let leader_address = leader.map(|leader| leader.address);
            return ControllerOutcome::NotController { leader_address };
        };

        // Requests about the quorum's membership are handled here, and all others by the
        // controller.
        let member = |node_id, directory| MemberId { node_id, directory };
        let response = match request {
            ControllerRequest::DescribeQuorum(_) => ControllerResponse::DescribeQuorum(
                membership::describe(&self.raft.status(), self.raft.id()),
            ),
            ControllerRequest::AddVoter(request) => {
                let _permit = self.membership_lock.acquire(1).await;
                let id = member(request.node_id, request.directory);
                ControllerResponse::AddVoter(membership::add_voter(&self.raft, id).await)
            }
            ControllerRequest::RemoveVoter(request) => {
                let _permit = self.membership_lock.acquire(1).await;
                let id = member(request.node_id, request.directory);
                ControllerResponse::RemoveVoter(membership::remove_voter(&self.raft, id).await)
            }
            ControllerRequest::UnregisterBroker(request) if self.is_voter(request.broker_id) => {
                // An unregistered broker exits, and the quorum would then lack its vote.
                ControllerResponse::UnregisterBroker(Err(MetadataError::InvalidRequest(format!(
                    "Node {0} is a voter. Remove its vote first: `tailwater cluster remove-voter \
                     {0}`.",
                    request.broker_id
                ))))
            }
            request => return self.with_lease(active.handle(request).await),
        };
        ControllerOutcome::Done {
            response,
            metadata_version: self.metadata.version(),
        }
    }

    /// Adds the lease to a heartbeat's response. This controller may have been paused or cut off, so
    /// the lease ends before a successor could fence the broker.
    fn with_lease(&self, mut outcome: ControllerOutcome) -> ControllerOutcome {
        if let ControllerOutcome::Done {
            response: ControllerResponse::BrokerHeartbeat(Ok(response)),
            ..
        } = &mut outcome
        {
            let confirmed_at = self.raft.confirmed_at();
            let left = confirmed_at.map(|at| self.succession_time_min.saturating_sub(at.elapsed()));
            response.lease_ms = Some(rpc::millis(left.unwrap_or_default().min(self.lease)));
        }
        outcome
    }

    /// Runs the active controller whenever this node leads the quorum. Never returns.
    pub(crate) async fn run(&self, broker: &Broker, peers: &PeerConnector) {
        loop {
            let term = self.wait_for_leadership().await;
            let deposed = async {
                while self.raft.ready_leader_term() == Some(term) {
                    self.raft.changed().await;
                }
            };
            let loads = LoadClient::new(broker, peers);
            select(self.lead(term, loads).boxed_local(), pin!(deposed)).await;
            self.deactivate();
            sleep(REACTIVATION_PAUSE).await;
        }
    }

    /// Stops acting as the controller, and fails the requests that wait for it.
    pub(crate) fn deactivate(&self) {
        if let Some(active) = self.active.take() {
            active.depose();
            tracing::info!("this node is no longer the active controller");
        }
    }

    async fn wait_for_leadership(&self) -> u64 {
        loop {
            if let Some(term) = self.raft.ready_leader_term() {
                return term;
            }
            self.raft.changed().await;
        }
    }

    /// Runs the active controller until one of its commits fails.
    async fn lead(&self, term: u64, loads: LoadClient<'_>) {
        // The first leader of a new cluster commits the initial state, and is then activated again.
        let Some(state) = self.metadata.state() else {
            return self.create_initial_state().await;
        };

        // The previous leader's last contact lets the new controller fence that node sooner if it
        // has died.
        let status = self.raft.status();
        let previous_leader_contact = status.last_leader_contact;
        let voters = membership::voters(&status);
        let voter_count = voters.len();
        let active = Rc::new(ActiveController::new(
            state,
            ControllerConfig {
                session_timeout: self.session_timeout(),
            },
            voter_count,
            previous_leader_contact,
        ));
        active.set_awaited_voters(&voters, &self.raft.take_absent_voters());
        self.active.replace(Some(Rc::clone(&active)));
        tracing::info!(term, "this node is now the active controller");

        // The background tasks never return. They are dropped when a commit fails.
        let commits = async {
            let error = active.commit_decisions(&self.raft, &self.metadata).await;
            tracing::debug!(%error, "metadata commit failed");
        };
        let background = join4(
            active.watch_brokers(&self.refused, || self.session_timeout()),
            self.resign_if_unreachable(),
            self.maintain_membership(&active, voter_count),
            balancing::run(&active, &self.metadata, loads).boxed_local(),
        );
        select(pin!(commits), pin!(background)).await;
    }

    /// Resigns if no other node sends requests although a majority responds to Raft. Never returns.
    ///
    /// In that case this node can connect to the others, but they cannot connect to it. It would
    /// receive no heartbeats, and fence all of them.
    async fn resign_if_unreachable(&self) {
        // Count checks instead of measuring time, so that a pause of this process is not taken for
        // silence.
        let mut silent_checks = 0;
        loop {
            sleep(self.session_timeout() / 10).await;
            silent_checks = if self.has_peer_request.take() {
                0
            } else {
                silent_checks + 1
            };
            if silent_checks == SILENT_CHECKS_MAX {
                silent_checks = 0;
                if membership::voters(&self.raft.status()).len() > 1 {
                    tracing::warn!(
                        "no other node reaches this controller, so it resigns; check that they \
                         can connect to its cluster address"
                    );
                    self.raft.resign().await;
                }
            }
        }
    }

    /// Commits the empty metadata of a new cluster, with a random cluster ID.
    async fn create_initial_state(&self) {
        let cluster_id = Uuid::from_bytes(random_uuid());
        let empty = self.metadata.empty_state();

        // Reuse the conversion of a standalone broker, as if this were its first startup
        // (generation 1). A conversion fails only for the metadata of a read-only broker or of a
        // cluster.
        let state = empty.into_cluster(cluster_id, self.raft.id().node_id, 1);
        let state = state.expect("empty metadata has no views of a bucket");
        if let Err(error) = self.raft.propose(initial_entry(&state)).await {
            tracing::debug!(%error, "metadata commit failed");
        }
    }

    /// Makes every registered broker a member, and tells the controller when the number of voters
    /// changes. Never returns.
    async fn maintain_membership(&self, active: &ActiveController, mut voter_count: usize) {
        loop {
            let permit = self.membership_lock.acquire(1).await;
            let status = self.raft.status();
            let voters = membership::voters(&status);

            // A leader that has been removed from the voters steps down.
            if !voters.contains(&self.raft.id()) {
                self.raft.resign().await;
            } else if voters.len() != voter_count {
                voter_count = voters.len();
                active.set_voter_count(voter_count).await;
            }

            // Make one change at a time, and look again at once if it succeeded.
            let state = self.metadata.state();
            let cluster = state.as_ref().and_then(|state| state.image().cluster());
            if let Some(change) =
                cluster.and_then(|cluster| MembershipChange::next(cluster, &status))
            {
                match change.apply(&self.raft).await {
                    Ok(()) => continue,
                    Err(error) => tracing::debug!(%error, "membership change failed"),
                }
            }

            drop(permit);
            let _ = timeout(MEMBERSHIP_INTERVAL, self.metadata.changed()).await;
        }
    }
}

/// Gives a node that was restored from a backup a new Raft identity, because its log lacks votes
/// and entries that it has acknowledged.
///
/// Fails unless the other voters are running. If most voters discarded their logs at once, the
/// metadata would be lost.
async fn discard_restored_log(
    log_dir: &Path,
    transport: &PeerTransport,
    node_id: i32,
) -> Result<(), ClusterError> {
    let own_id = transport.cluster_id.get();
    let peer = discovery::find_running_quorum(
        &transport.peers,
        &transport.configured_voters,
        node_id,
        own_id,
    )
    .await;
    let peer = peer.ok_or(ClusterError::RestoredWithoutQuorum)?;

    // `is_injected` is true only when the simulator's self-test enables this deliberate bug.
    if !mutant::is_injected(Mutant::RestoredNodeKeepsRaftIdentity) {
        RaftNode::discard(log_dir).await?;
    }

    // Adopt the new quorum ID if the cluster was recovered after the backup was taken.
    if let Some(id) = peer.cluster_id.filter(|_| peer.has_replaced(own_id)) {
        transport.cluster_id.replace(id).await?;
    }
    Ok(())
}
