//! Requests to other members, and the validation of their responses.
//!
//! openraft asks the [`Network`] for one [`Peer`] for each stream of requests to a member:
//! replication, heartbeats, or an election. A `Peer` encodes each request, and turns any response
//! that a correct member could not have sent into a failure.
//!
//! openraft abandons a heartbeat after one interval and a pre-vote request after one election
//! timeout. Connecting and authenticating can take longer, and dropping a call closes its
//! connection, so such calls are made to outlive openraft's wait.
//!
//! A [`Vote`] is openraft's pair of a term and a member. The leader's *lease* is the time for which
//! it keeps accepting entries without a response from a majority. `Clock::scaled` lengthens a
//! timeout on a slow network.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, LocalBoxFuture, select};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{AsyncRuntime, LogIdOptionExt, RaftNetworkFactory, RaftNetworkV2};
use tailwater_shards::{Instant, now};

use crate::first_election::FirstElection;
use crate::message::{Body, Request, Response, SnapshotChunk, TERM_STEP_MAX};
use crate::runtime::{Clock, ShardRuntime, without_timeout};
use crate::storage::LogStore;
use crate::types::{LogId, Metrics, Snapshot, Types, Vote};
use crate::{Link, Member, MemberId, RaftConfig, Transport};

/// The timeout of a small request. A member keeps the entries of a request that timed out, so a
/// slower disk only causes retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The lowest transfer rate at which a large request still completes within its timeout.
const BYTES_PER_MS_MIN: u64 = 1000;

const SNAPSHOT_CHUNK_BYTES: usize = 4 << 20;

type Failure = Unreachable<Types>;

fn unexpected(response: &Response) -> Failure {
    Failure::from_string(format!("invalid response: {response:?}"))
}

fn timeout_for(bytes: usize) -> Duration {
    Clock::scaled(CALL_TIMEOUT) + Duration::from_millis(bytes as u64 / BYTES_PER_MS_MIN)
}

/// A link and the address that it leads to.
struct Connection {
    address: String,
    link: Box<dyn Link>,
}

impl Connection {
    async fn call(&mut self, request: Bytes, timeout: Duration) -> Result<Response, Failure> {
        let response = self.link.call(request, timeout).await;
        let response = response.map_err(Failure::from_string)?;
        Response::decode(&response).map_err(|error| Failure::new(&error))
    }
}

struct Shared {
    transport: Rc<dyn Transport>,
    config: RaftConfig,
    log: LogStore,
    first_election: Rc<FirstElection>,
    metrics: OnceCell<WatchReceiverOf<Types, Metrics>>,
    /// At most one idle connection per member for elections, for which openraft creates a new
    /// [`Peer`] each time.
    idle: RefCell<BTreeMap<MemberId, Connection>>,
}

/// The source of [`Peer`]s.
#[derive(Clone)]
pub(crate) struct Network(Rc<Shared>);

impl Network {
    pub(crate) fn new(transport: Rc<dyn Transport>, config: RaftConfig, log: LogStore) -> Self {
        Network(Rc::new(Shared {
            transport,
            config,
            log,
            first_election: Rc::new(FirstElection::new()),
            metrics: OnceCell::new(),
            idle: RefCell::default(),
        }))
    }

    pub(crate) fn first_election(&self) -> &Rc<FirstElection> {
        &self.0.first_election
    }

    /// Sets the source of the members' current addresses and progress.
    pub(crate) fn set_metrics(&self, metrics: WatchReceiverOf<Types, Metrics>) {
        self.0.metrics.get_or_init(|| metrics);
    }

    /// Closes the idle connections to members for which `keep` returns false.
    pub(crate) fn retain_idle(&self, keep: impl Fn(&MemberId) -> bool) {
        self.0.idle.borrow_mut().retain(|id, _| keep(id));
    }

    fn peer(&self, id: MemberId, address: &str, sends_heartbeats: bool) -> Peer {
        let address = address.to_owned();
        Peer {
            network: self.0.clone(),
            member: Member { id, address },
            sends_heartbeats,
            connection: None,
            heartbeat: None,
        }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, id: MemberId, address: &String) -> Peer {
        self.peer(id, address, false)
    }

    async fn new_heartbeat_client(&mut self, id: MemberId, address: &String) -> Peer {
        self.peer(id, address, true)
    }
}

/// A heartbeat in flight.
struct Heartbeat {
    sent_at: Instant,
    call: LocalBoxFuture<'static, (Connection, Result<Response, Failure>)>,
}

/// The sender of one sequence of requests to one member.
pub(crate) struct Peer {
    network: Rc<Shared>,
    member: Member,
    sends_heartbeats: bool,
    connection: Option<Connection>,
    heartbeat: Option<Heartbeat>,
}

impl Peer {
    fn request(&self, vote: Vote, body: Body) -> Bytes {
        let target = self.member.id;
        Request { target, vote, body }.encode()
    }

    /// Takes the connection, or creates one if there is no connection to the member's current
    /// address. The address is looked up each time, because openraft does not replace a peer when
    /// its address changes.
    fn take_connection(&mut self) -> Connection {
        if let Some(metrics) = self.network.metrics.get()
            && let metrics = metrics.borrow_watched()
            && let Some(address) = metrics.membership_config.get_node(&self.member.id)
        {
            self.member.address.clone_from(address);
        }

        let current = self.connection.take();
        let current = current.filter(|connection| connection.address == self.member.address);
        current.unwrap_or_else(|| Connection {
            address: self.member.address.clone(),
            link: self.network.transport.link(&self.member),
        })
    }

    async fn call(&mut self, request: Bytes, timeout: Duration) -> Result<Response, Failure> {
        let connection = self.take_connection();
        let connection = self.connection.insert(connection);
        connection.call(request, timeout).await
    }

    /// Sends a heartbeat, or waits for the previous heartbeat if openraft abandoned it.
    async fn call_heartbeat(&mut self, request: Bytes) -> Result<Response, Failure> {
        loop {
            let was_abandoned = self.heartbeat.is_some();
            if !was_abandoned {
                self.start_heartbeat(request.clone());
            }

            // The call stays in `self` while it is awaited, so that it survives if openraft drops
            // this future.
            let heartbeat = self.heartbeat.as_mut().expect("a heartbeat is in flight");
            let (connection, response) = heartbeat.call.as_mut().await;
            let lease = Clock::scaled(2 * self.network.config.election_timeout);
            let is_recent = heartbeat.sent_at.elapsed() < lease;
            self.connection = Some(connection);
            self.heartbeat = None;

            // Discard the response to a previous heartbeat that is older than the leader's lease,
            // and send a new heartbeat. Such a response does not show that the member is still
            // alive.
            if is_recent || !was_abandoned {
                return response;
            }
        }
    }

    /// Stores a new heartbeat call, which owns the connection until it completes.
    fn start_heartbeat(&mut self, request: Bytes) {
        // Reuse the election's connection. A new leader's first heartbeat must arrive within an
        // election timeout, and connecting can take longer.
        if self.connection.is_none() {
            self.connection = self.network.idle.borrow_mut().remove(&self.member.id);
        }

        let mut connection = self.take_connection();
        let call = Box::pin(async move {
            let response = connection.call(request, timeout_for(0)).await;
            (connection, response)
        });
        self.heartbeat = Some(Heartbeat {
            sent_at: now(),
            call,
        });
    }

    /// Sends a request of an election in a task of its own, on the shared idle connection if there
    /// is one.
    async fn call_detached(&mut self, request: Bytes) -> Result<Response, Failure> {
        let network = self.network.clone();
        let id = self.member.id;
        self.connection = network.idle.borrow_mut().remove(&id);
        let was_idle = self.connection.is_some();
        let mut connection = self.take_connection();

        let call = ShardRuntime::spawn(async move {
            let mut response = connection.call(request.clone(), timeout_for(0)).await;
            // Retry once, because the member may have closed the connection while it was idle.
            if response.is_err() && was_idle {
                response = connection.call(request, timeout_for(0)).await;
            }
            if response.is_ok() {
                network.idle.borrow_mut().insert(id, connection);
            }
            response
        });
        call.await.map_err(|error| Failure::new(&error))?
    }

    /// Asks for a vote or a pre-vote. `term` is the candidate's durable term.
    async fn call_election(
        &mut self,
        own: Vote,
        term: u64,
        body: Body,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        match self.call_detached(self.request(own, body)).await? {
            Response::Ballot {
                granted,
                vote,
                last,
            } if vote.leader_id.term <= term || supersedes(&vote, &own, term) => {
                Ok(VoteResponse::new(vote, last, granted))
            }
            response => Err(unexpected(&response).into()),
        }
    }

    /// Returns the voters other than this member.
    fn other_voters(&self) -> Vec<MemberId> {
        let Some(metrics) = self.network.metrics.get() else {
            return Vec::new();
        };
        let metrics = metrics.borrow_watched();
        let voters = metrics.membership_config.voter_ids();
        voters.filter(|id| *id != self.network.log.id()).collect()
    }

    /// Returns whether the member has acknowledged the entry `id` to this leader.
    fn has_acknowledged(&self, id: LogId) -> bool {
        self.network.metrics.get().is_some_and(|metrics| {
            let metrics = metrics.borrow_watched();
            let progress = metrics.replication.as_ref();
            let matched = progress.and_then(|all| *all.get(&self.member.id)?);
            id.index < matched.next_index()
        })
    }

    /// Sends a snapshot in chunks. Returns `vote` if the member has installed it, or else the
    /// member's later vote.
    async fn send_snapshot(&mut self, vote: Vote, snapshot: Snapshot) -> Result<Vote, Failure> {
        let total_bytes = snapshot.snapshot.len();
        for offset in (0..total_bytes.max(1)).step_by(SNAPSHOT_CHUNK_BYTES) {
            let end = total_bytes.min(offset + SNAPSHOT_CHUNK_BYTES);
            let chunk = SnapshotChunk {
                meta: snapshot.meta.clone(),
                total_bytes,
                offset,
                data: snapshot.snapshot.slice(offset..end),
            };

            // The response to the last chunk waits until the whole snapshot is installed.
            let is_last = end == total_bytes;
            let timeout = timeout_for(if is_last { total_bytes } else { end - offset });
            let request = self.request(vote, Body::Snapshot(chunk));
            match self.call(request, timeout).await? {
                Response::Accepted => {}
                Response::Superseded(later) if supersedes(&later, &vote, vote.leader_id.term) => {
                    return Ok(later);
                }
                response => return Err(unexpected(&response)),
            }
        }
        Ok(vote)
    }
}

/// Returns whether a peer's `vote` plausibly shows that this member's `term` is over. `own` is this
/// member's vote.
///
/// The peer's vote must be in a later term. It must also be for another member, because no one can
/// have voted for this member in a term that it has not reached.
fn supersedes(vote: &Vote, own: &Vote, term: u64) -> bool {
    (term + 1..=term + TERM_STEP_MAX).contains(&vote.leader_id.term)
        && vote.leader_id.voted_for != own.leader_id.voted_for
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let vote = request.vote;
        let previous = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id);
        let committed = request.leader_commit.next_index();

        let response = if self.sends_heartbeats {
            let body = Body::Heartbeat {
                previous,
                committed,
            };
            self.call_heartbeat(self.request(vote, body)).await?
        } else {
            let body = Body::Append {
                previous,
                committed,
                entries: request.entries,
            };
            let request = self.request(vote, body);
            let timeout = timeout_for(request.len());
            self.call(request, timeout).await?
        };

        match response {
            Response::Accepted => Ok(Ok(last.or(previous))),
            // A conflict at an acknowledged entry is invalid, because a member cannot lose such an
            // entry.
            Response::Conflict
                if let Some(log_id) = previous
                    && !self.has_acknowledged(log_id) =>
            {
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            Response::Superseded(later) if supersedes(&later, &vote, vote.leader_id.term) => {
                Ok(Err(AppendError::HigherVote(later)))
            }
            response => Err(unexpected(&response).into()),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let body = Body::Vote {
            last: request.last_log_id,
            transfer_from: request.leadership_transfer_from,
        };
        let term = request.vote.leader_id.term;
        // The response waits for the voter's disk. openraft would discard it after one election
        // timeout.
        without_timeout(self.call_election(request.vote, term, body)).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        // Do not start another election while the last one waits for a disk. An election takes two
        // syncs in a row, so on slow disks each would otherwise time out and be replaced by the
        // next.
        if self.network.log.is_election_in_progress() {
            return Err(Failure::from_string("an election is in progress").into());
        }

        // A pre-vote names the next term, which this member has not started.
        let last = request.last_log_id;
        let term = request.vote.leader_id.term - 1;
        let response = self
            .call_election(request.vote, term, Body::PreVote { last })
            .await?;

        let first_election = &self.network.first_election;
        first_election.record_report(self.member.id, response.last_log_id);
        if response.vote_granted && !first_election.may_stand(last, &self.other_voters()) {
            return Err(Failure::from_string("waiting for the other voters' logs").into());
        }
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        match select(pin!(cancel), pin!(self.send_snapshot(vote, snapshot))).await {
            Either::Left((closed, _)) => Err(closed.into()),
            Either::Right((vote, _)) => Ok(SnapshotResponse::new(vote?)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let body = Body::Transfer {
            successor: *request.to_node_id(),
            last: request.last_log_id().copied(),
        };
        let request = self.request(*request.from_leader(), body);
        // openraft only logs the outcome: after a failed transfer, the voters elect a leader as
        // usual.
        self.call_detached(request).await?;
        Ok(Ok(()))
    }

    fn backoff(&self) -> Option<Backoff> {
        let interval = self.network.config.heartbeat_interval;
        Some(Backoff::new(std::iter::repeat(interval)))
    }
}
