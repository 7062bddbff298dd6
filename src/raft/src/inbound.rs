//! Requests from other members.
//!
//! openraft asserts that its peers follow the protocol, so a faulty peer could make it panic.
//! [`Inbound::handle`] therefore checks each request against this member's vote and log before it
//! passes the request on:
//!
//! - [`check_leader`]: the sender can be the leader of its term.
//! - [`check_position`]: each entry that the request names can be in that leader's log.
//! - [`commit_position`]: the commit index is limited to the entries that are known to match the
//!   leader's.
//!
//! Snapshots arrive in chunks, which are collected here and installed together.
//!
//! A [`Vote`] is openraft's pair of a term and a member, and in a request it names the sender. The
//! vote is *committed* if that member has won the term's election. A [`LogId`] is an entry's term
//! and index.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, poll};
use openraft::raft::{
    AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use openraft::{AsyncRuntime, LogIdOptionExt, RaftState};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{Instant, now};

use crate::first_election::FirstElection;
use crate::machine::Machine;
use crate::message::{Body, Request, Response, SnapshotChunk, TERM_STEP_MAX};
use crate::runtime::ShardRuntime;
use crate::storage::LogStore;
use crate::types::{Entry, LogId, Raft, Snapshot, SnapshotMeta, Types, Vote, can_precede, term_of};
use crate::{LeaderContact, MemberId, RaftError};

/// How long one write may take before all requests are rejected, so that the leader stops counting
/// on this member.
const WRITE_DELAY_MAX: Duration = Duration::from_secs(10);

/// The size of the log above which entries are rejected until a snapshot has shortened it.
const LOG_BYTES_MAX: usize = 512 << 20;

/// How long a partly received snapshot is kept without a new chunk.
const TRANSFER_IDLE_MAX: Duration = Duration::from_secs(30);

/// The reason why a request is not passed to openraft.
enum Rejection {
    /// The sender's term is over. The response carries this member's later vote.
    Superseded(Vote),
    Error(RaftError),
}

fn invalid(reason: impl ToString) -> Rejection {
    Rejection::Error(RaftError::InvalidRequest(reason.to_string()))
}

fn stopped<E>(_: E) -> Rejection {
    Rejection::Error(RaftError::Stopped)
}

/// A partly received snapshot.
struct PartialSnapshot {
    vote: Vote,
    meta: SnapshotMeta,
    total_bytes: usize,
    data: Vec<u8>,
    last_chunk_at: Instant,
}

/// The handler of requests.
pub(crate) struct Inbound {
    raft: Raft,
    log: LogStore,
    machine: Machine,
    first_election: Rc<FirstElection>,
    /// Held from the check of a request against the log until openraft has the request, so that no
    /// other request changes the log in between.
    log_lock: Semaphore,
    transfer: RefCell<Option<PartialSnapshot>>,
    last_leader_contact: Cell<Option<LeaderContact>>,
    /// The number of entries that this member has acknowledged, according to the last heartbeat.
    acknowledged: Cell<u64>,
    /// The latest leader with a request that openraft has been given, but may not have processed
    /// yet.
    admitted_leader: Cell<Option<Vote>>,
}

impl Inbound {
    pub(crate) fn new(
        raft: Raft,
        log: LogStore,
        machine: Machine,
        first_election: Rc<FirstElection>,
    ) -> Self {
        Inbound {
            raft,
            log,
            machine,
            first_election,
            log_lock: Semaphore::new(1),
            transfer: RefCell::new(None),
            last_leader_contact: Cell::new(None),
            acknowledged: Cell::new(0),
            admitted_leader: Cell::new(None),
        }
    }

    pub(crate) fn last_leader_contact(&self) -> Option<LeaderContact> {
        self.last_leader_contact.get()
    }

    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged.get()
    }

    /// Frees a partly received snapshot whose sender has stopped.
    pub(crate) fn expire_transfer(&self) {
        let is_idle =
            |transfer: &mut PartialSnapshot| transfer.last_chunk_at.elapsed() > TRANSFER_IDLE_MAX;
        self.transfer.borrow_mut().take_if(is_idle);
    }

    /// Handles one encoded request, and returns the encoded response.
    pub(crate) async fn handle(self: &Rc<Self>, request: Bytes) -> Result<Bytes, RaftError> {
        match self.dispatch(request).await {
            Ok(response) => Ok(response.encode()),
            Err(Rejection::Superseded(vote)) => Ok(Response::Superseded(vote).encode()),
            Err(Rejection::Error(error)) => Err(error),
        }
    }

    async fn dispatch(self: &Rc<Self>, bytes: Bytes) -> Result<Response, Rejection> {
        let Request { target, vote, body } = Request::decode(&bytes).map_err(invalid)?;
        drop(bytes);

        let id = self.log.id();
        if target != id && !mutant::is_injected(Mutant::RaftTargetNotChecked) {
            return Err(invalid(format!("it is for member {target}, not {id}")));
        }
        if vote.leader_id.voted_for == id {
            return Err(invalid("it names this member as its sender"));
        }
        if self.log.write_delay() > WRITE_DELAY_MAX {
            let error = RaftError::Storage("the disk is not responding".to_owned());
            return Err(Rejection::Error(error));
        }

        match body {
            Body::Append {
                previous,
                committed,
                entries,
            } => self.append(vote, previous, committed, entries).await,
            Body::Heartbeat {
                previous,
                committed,
            } => self.heartbeat(vote, previous, committed).await,
            Body::Vote {
                last,
                transfer_from,
            } => {
                self.check(move |state| check_term(state, &vote)).await?;
                let mut request = VoteRequest::new(vote, last);
                request.leadership_transfer_from = transfer_from;
                self.raft.vote(request).await.map(ballot).map_err(stopped)
            }
            // Refuse the pre-vote while the last election may still be waiting for a disk. On slow
            // disks, each election would otherwise be replaced before it completes.
            Body::PreVote { .. } if self.log.is_election_in_progress() => {
                Err(invalid("an election is in progress"))
            }
            Body::PreVote { last } => {
                let response = self.raft.pre_vote(VoteRequest::new(vote, last)).await;
                response.map(ballot).map_err(stopped)
            }
            Body::Transfer { successor, last } => {
                self.handle_leadership_transfer(vote, successor, last).await
            }
            Body::Snapshot(chunk) => self.receive_chunk(vote, chunk).await,
        }
    }

    /// Runs `check` on openraft's state, once openraft has processed all requests that it has
    /// already been given.
    async fn check<T: 'static>(
        &self,
        check: impl FnOnce(&RaftState<Types>) -> Result<T, Rejection> + 'static,
    ) -> Result<T, Rejection> {
        self.raft.with_raft_state(check).await.map_err(stopped)?
    }

    fn record_contact(&self, leader: &Vote) {
        let contact = LeaderContact {
            leader: leader.leader_id.voted_for,
            at: now(),
        };
        self.last_leader_contact.set(Some(contact));
        self.first_election.record_other_leader();
    }

    /// Rejects the second of two concurrent requests from different leaders of one term.
    /// [`check_leader`] cannot do that, because both requests may be checked before openraft has
    /// processed either.
    fn admit(&self, leader: Vote) -> Result<(), Rejection> {
        let term = leader.leader_id.term;
        match self.admitted_leader.get() {
            Some(admitted) if admitted.leader_id.term > term => {}
            Some(admitted) if admitted.leader_id.term == term && admitted != leader => {
                return Err(invalid(format!("term {term} has another leader")));
            }
            _ => self.admitted_leader.set(Some(leader)),
        }
        Ok(())
    }

    /// Checks a leader's entries against this member's state, and returns the request for openraft.
    async fn checked_append(
        &self,
        vote: Vote,
        previous: Option<LogId>,
        committed: u64,
        entries: Vec<Entry>,
    ) -> Result<AppendEntriesRequest<Types>, Rejection> {
        let request = self.check(move |state| {
            check_leader(state, &vote)?;
            for id in previous
                .iter()
                .chain(entries.iter().map(|entry| &entry.log_id))
            {
                check_position(state, &vote, id)?;
            }
            Ok(AppendEntriesRequest {
                vote,
                prev_log_id: previous,
                leader_commit: commit_position(state, previous, &entries, committed),
                entries,
            })
        });
        let request = request.await?;

        self.admit(vote)?;
        self.record_contact(&vote);
        Ok(request)
    }

    /// Appends a leader's entries, and responds once they are durable.
    async fn append(
        &self,
        vote: Vote,
        previous: Option<LogId>,
        committed: u64,
        entries: Vec<Entry>,
    ) -> Result<Response, Rejection> {
        if !entries.is_empty() && self.log.bytes() > LOG_BYTES_MAX {
            let error = RaftError::Storage("the log is too long without a snapshot".to_owned());
            return Err(Rejection::Error(error));
        }

        let lock = self.log_lock.acquire(1).await;
        let request = self
            .checked_append(vote, previous, committed, entries)
            .await?;
        let mut response = pin!(self.raft.append_entries(request));

        // Release the lock as soon as the first poll has queued the request, so that heartbeats do
        // not wait for the disk.
        let first_poll = poll!(&mut response);
        drop(lock);
        let response = match first_poll {
            Poll::Ready(response) => response,
            Poll::Pending => response.await,
        };

        Ok(match response.map_err(stopped)? {
            Ok(_) => Response::Accepted,
            Err(AppendError::Conflict { .. }) => Response::Conflict,
            Err(AppendError::HigherVote(later)) => Response::Superseded(later),
        })
    }

    /// Handles a heartbeat, and responds without waiting for openraft.
    ///
    /// openraft would wait for earlier writes, so a slow fsync would cost the leader its lease.
    /// Responding early is safe because the response commits nothing, and the lease is not used for
    /// reads.
    async fn heartbeat(
        &self,
        vote: Vote,
        previous: Option<LogId>,
        committed: u64,
    ) -> Result<Response, Rejection> {
        // If another request holds the lock, leave out `previous`. The heartbeat then only resets
        // the election timer, and cannot affect the log.
        let lock = self.log_lock.try_acquire(1);
        let position = if lock.is_some() { previous } else { None };
        let request = self
            .checked_append(vote, position, committed, Vec::new())
            .await?;

        // One poll queues the request. Its response is not needed.
        self.raft.append_entries(request).now_or_never();

        // In a heartbeat, `previous` is the last entry that the leader knows this member to have.
        self.acknowledged.set(previous.next_index());
        Ok(Response::Accepted)
    }

    /// Handles the leader's request to transfer the leadership to `successor`.
    async fn handle_leadership_transfer(
        &self,
        vote: Vote,
        successor: MemberId,
        last: Option<LogId>,
    ) -> Result<Response, Rejection> {
        let id = self.log.id();
        let check = self.check(move |state| {
            check_leader(state, &vote)?;
            let mut voters = state.membership_state.effective().voter_ids();
            if successor == id && !voters.any(|voter| voter == id) {
                return Err(invalid("it transfers the leadership to a learner"));
            }
            Ok(())
        });
        check.await?;
        self.admit(vote)?;

        let request = TransferLeaderRequest::new(vote, successor, last);
        let outcome = self.raft.handle_transfer_leader(request).await;
        outcome.map_err(stopped)?.map_err(invalid)?;
        Ok(Response::Accepted)
    }

    /// Adds a chunk to the snapshot in transfer, and installs the snapshot if it is now complete.
    async fn receive_chunk(
        self: &Rc<Self>,
        vote: Vote,
        chunk: SnapshotChunk,
    ) -> Result<Response, Rejection> {
        self.check(move |state| check_leader(state, &vote)).await?;
        self.record_contact(&vote);
        let Some(snapshot) = self.add_chunk(vote, chunk)? else {
            return Ok(Response::Accepted);
        };

        // Install in a separate task, because the installation must finish even if the connection
        // closes. The lock limits these tasks to one.
        let this = self.clone();
        let lock = self.log_lock.acquire(1).await;
        let install = ShardRuntime::spawn(async move {
            let _lock = lock;
            this.install(vote, snapshot).await
        });
        install.await.map_err(stopped)?
    }

    /// Returns the snapshot if `chunk` completes it. A first chunk replaces any transfer in
    /// progress.
    fn add_chunk(&self, vote: Vote, chunk: SnapshotChunk) -> Result<Option<Snapshot>, Rejection> {
        let mut current = self.transfer.borrow_mut();
        if chunk.offset == 0 {
            *current = Some(PartialSnapshot {
                vote,
                meta: chunk.meta.clone(),
                total_bytes: chunk.total_bytes,
                data: Vec::new(),
                last_chunk_at: now(),
            });
        }

        let is_continued = |transfer: &&mut PartialSnapshot| {
            transfer.vote == vote
                && transfer.total_bytes == chunk.total_bytes
                && transfer.data.len() == chunk.offset
                && transfer.meta == chunk.meta
        };
        let Some(transfer) = current.as_mut().filter(is_continued) else {
            return Err(invalid("the snapshot chunk is out of order"));
        };
        transfer.data.extend_from_slice(&chunk.data);
        transfer.last_chunk_at = now();

        let complete = current.take_if(|transfer| transfer.data.len() == transfer.total_bytes);
        Ok(complete.map(|transfer| Snapshot {
            meta: transfer.meta,
            snapshot: transfer.data.into(),
        }))
    }

    /// Installs a complete snapshot, unless this member has already committed all the entries that
    /// it covers.
    async fn install(&self, vote: Vote, snapshot: Snapshot) -> Result<Response, Rejection> {
        let last = snapshot.meta.last_log_id;
        let membership = *snapshot.meta.last_membership.log_id();
        let is_needed = self.check(move |state| {
            check_leader(state, &vote)?;
            for id in last.iter().chain(&membership) {
                check_position(state, &vote, id)?;
            }
            Ok(last.as_ref() > state.local_committed())
        });
        if !is_needed.await? {
            return Ok(Response::Accepted);
        }

        // Restore the state before openraft gets the snapshot, because openraft stops if an
        // installation fails.
        self.machine.restore(&snapshot).await.map_err(invalid)?;

        // Check the leader again, because heartbeats and elections may have changed the vote
        // meanwhile.
        self.check(move |state| check_leader(state, &vote)).await?;
        self.admit(vote)?;
        let response = self.raft.install_full_snapshot(vote, snapshot).await;
        Ok(match response.map_err(stopped)?.vote {
            own if own == vote => Response::Accepted,
            later => Response::Superseded(later),
        })
    }
}

fn ballot(response: VoteResponse<Types>) -> Response {
    Response::Ballot {
        granted: response.vote_granted,
        vote: response.vote,
        last: response.last_log_id,
    }
}

/// Checks that the sender's term is at most [`TERM_STEP_MAX`] ahead of this member's.
fn check_term(state: &RaftState<Types>, vote: &Vote) -> Result<(), Rejection> {
    let term = vote.leader_id.term;
    if term > state.vote_ref().leader_id.term + TERM_STEP_MAX {
        return Err(invalid(format!("term {term} is too far ahead")));
    }
    Ok(())
}

/// Checks that the sender can be the current leader.
fn check_leader(state: &RaftState<Types>, leader: &Vote) -> Result<(), Rejection> {
    let own = *state.vote_ref();
    let term = leader.leader_id.term;
    if term < own.leader_id.term {
        return Err(Rejection::Superseded(own));
    }
    if term == own.leader_id.term && own.committed && own != *leader {
        return Err(invalid(format!("term {term} has another leader")));
    }
    check_term(state, leader)
}

/// Checks that the current leader's log can hold the entry `id`.
fn check_position(state: &RaftState<Types>, leader: &Vote, id: &LogId) -> Result<(), Rejection> {
    // Find the last entry that both logs are known to share. The leader has every committed entry,
    // and it has all of this member's entries if it wrote the last one itself.
    let last = state.log_ids.last();
    let from_leader = last.filter(|last| term_of(last) == leader.leader_id.term);
    let Some(shared) = from_leader.or(state.local_committed()) else {
        return Ok(());
    };

    let is_possible = if id.index > shared.index {
        can_precede(shared, id)
    } else if let Some(own) = state.log_ids.get(id.index) {
        own == *id
    } else {
        // The entry has been purged, so only its order relative to the shared entry can be checked.
        can_precede(id, shared)
    };
    if !is_possible {
        return Err(invalid(format!("entry {id} contradicts this member's log")));
    }
    Ok(())
}

/// Returns the last committed entry that this request proves to be in this member's log.
/// `committed` is the leader's number of committed entries.
///
/// openraft would apply entries up to any position that it is given, but the entries beyond those
/// in the request may be left over from an earlier leader. In this example the result is entry 1,
/// and the stale entry 2 is not applied:
///
/// ```text
///   index         0 1 2 3
///   leader        1 1 3 3     terms; `committed` is 4
///   this member   1 1 2
///   request         ^         `previous` is entry 1, and there are no entries
/// ```
fn commit_position(
    state: &RaftState<Types>,
    previous: Option<LogId>,
    entries: &[Entry],
    committed: u64,
) -> Option<LogId> {
    // If the logs do not match at `previous`, the request proves nothing.
    if previous.is_some_and(|id| state.log_ids.get(id.index) != Some(id)) {
        return None;
    }

    let mut sent = entries.iter().map(|entry| entry.log_id);
    if let Some(last_committed) = sent.rfind(|id| id.index < committed) {
        return Some(last_committed);
    }

    // None of the sent entries is committed, but the logs match up to `previous`.
    let proven_count = committed.min(previous.next_index());
    state.log_ids.get(proven_count.checked_sub(1)?)
}
