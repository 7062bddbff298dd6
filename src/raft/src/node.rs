//! This node's member of the metadata quorum: its public operations and its background tasks.
//!
//! [`RaftNode`] wraps openraft's handle. One task, [`RaftNode::track_status`], condenses openraft's
//! metrics into the term, the leader and whether this member is a *ready* leader, which alone
//! accepts proposals. A leader is ready once it has applied its whole log, and for as long as it
//! holds its *lease*: a majority has responded within two election timeouts. Another task,
//! [`RaftNode::maintain`], limits the size of the log and finishes interrupted changes of the
//! voters.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, LocalBoxFuture, select};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, RaftError as ApiError};
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{ChangeMembers, Config, LogIdOptionExt, ServerState, SnapshotPolicy};
use tailwater_shards::sync::Notify;
use tailwater_shards::{Instant, sleep, spawn, timeout};

use crate::encoding::{ADDRESS_BYTES_MAX, MEMBERS_MAX};
use crate::inbound::Inbound;
use crate::machine::Machine;
use crate::message::REQUEST_ENTRIES_MAX;
use crate::network::Network;
use crate::runtime::Clock;
use crate::storage::{self, LogStore};
use crate::types::{Data, Metrics, Raft, StoredMembership, Types, term_of};
use crate::{
    BoxError, ENTRY_BYTES_MAX, Member, MemberId, MemberStatus, QuorumStatus, RaftConfig, RaftError,
    StateMachine, Transport,
};

/// The size of the log above which a snapshot is taken and the log is purged.
const LOG_BYTES_PER_SNAPSHOT: usize = 32 << 20;

/// The interval of [`RaftNode::maintain`].
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(250);

/// The largest factor by which the timeouts are lengthened for delays. Members choose their
/// factors independently. At this factor, the leader's heartbeats are still frequent enough for a
/// member that uses the configured timeouts.
const TIMEOUT_SCALE_MAX: u32 = 6;

/// The part of the status whose changes [`RaftNode::changed`] reports.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Leadership {
    term: u64,
    leader: Option<MemberId>,
    is_ready: bool,
}

struct Shared {
    config: RaftConfig,
    raft: Raft,
    metrics: WatchReceiverOf<Types, Metrics>,
    log: LogStore,
    machine: Machine,
    network: Network,
    inbound: Rc<Inbound>,
    leadership: Cell<Leadership>,
    membership: RefCell<Arc<StoredMembership>>,
    /// The last term in which this member resigned.
    resigned_term: Cell<Option<u64>>,
    /// Why the member has stopped.
    stopped: RefCell<Option<RaftError>>,
    /// Signals a change of `leadership`, `membership` or `stopped`.
    changed: Notify,
}

/// This node's member of the quorum. Clones are handles to the same member, which runs until
/// [`Self::shutdown`].
#[derive(Clone)]
pub struct RaftNode(Rc<Shared>);

impl RaftNode {
    /// Opens or creates the log in `dir`, restores the last snapshot and starts the member. The
    /// directory must hold nothing else.
    ///
    /// # Errors
    /// [`RaftError::Corrupt`] if a file is damaged or missing, and [`RaftError::Storage`] for other
    /// failures.
    ///
    /// # Panics
    /// If the election timeout is not longer than the heartbeat interval.
    pub fn open(
        dir: &Path,
        node_id: i32,
        config: RaftConfig,
        state_machine: Rc<dyn StateMachine>,
        transport: Rc<dyn Transport>,
    ) -> LocalBoxFuture<'_, Result<Self, RaftError>> {
        Box::pin(async move {
            let opened = Box::pin(storage::open(dir, node_id)).await;
            let (log, snapshots) = opened.map_err(|error| storage::to_raft_error(dir, &error))?;
            let network = Network::new(transport, config, log.clone());

            // Restore the snapshot and start openraft. If that fails, close the log again.
            let started = Box::pin(async {
                let machine = Machine::open(state_machine, snapshots).await?;
                let settings = Arc::new(openraft_config(config));
                let raft = Raft::new(
                    log.id(),
                    settings,
                    network.clone(),
                    log.clone(),
                    machine.clone(),
                );
                Ok::<_, BoxError>((raft.await?, machine))
            });
            let (raft, machine) = match started.await {
                Ok(started) => started,
                Err(reason) => {
                    log.close().await;
                    // Do not report corruption. The checksums are valid, so the files may be from a
                    // newer version, and must be kept.
                    return Err(RaftError::Storage(format!("{}: {reason}", dir.display())));
                }
            };

            // Wait for openraft's task to run once, because until then its metrics do not describe
            // the log.
            let running = raft.with_raft_state(|_| ()).await;
            running.map_err(|fatal| stop_reason(&fatal))?;
            network.set_metrics(raft.metrics());

            let first_election = network.first_election().clone();
            let inbound = Inbound::new(raft.clone(), log.clone(), machine.clone(), first_election);
            let node = RaftNode(Rc::new(Shared {
                config,
                metrics: raft.metrics(),
                inbound: Rc::new(inbound),
                raft,
                log,
                machine,
                network,
                leadership: Cell::default(),
                membership: RefCell::default(),
                resigned_term: Cell::new(None),
                stopped: RefCell::new(None),
                changed: Notify::new(),
            }));

            node.refresh();
            spawn("raft status", node.clone().track_status()).detach();
            spawn("raft maintenance", node.clone().maintain()).detach();
            Ok(node)
        })
    }

    /// Sets the corrupt log in `dir` aside, so that the next [`Self::open`] creates a new member.
    /// The directory gets the suffix `.corrupt`, and replaces an earlier one of that name.
    ///
    /// # Errors
    /// [`RaftError::Storage`] if the directory cannot be renamed.
    pub async fn discard(dir: &Path) -> Result<(), RaftError> {
        let discarded = storage::discard(dir).await;
        discarded.map_err(|error| storage::to_raft_error(dir, &error))
    }

    /// Lengthens the timeouts, within a limit, so that an election timeout spans `delay`.
    pub fn tolerate_delay(&self, delay: Duration) {
        let configured = self.0.config.election_timeout;
        let scale = (1..TIMEOUT_SCALE_MAX).find(|scale| configured * *scale >= delay);
        if Clock::set_scale(scale.unwrap_or(TIMEOUT_SCALE_MAX)) {
            tracing::info!(
                ?delay,
                election_timeout = ?Clock::scaled(configured),
                "adapted the election timeout to the delays of the network and this node"
            );
        }
    }

    /// Returns the last time at which this member certainly led: when it sent the latest request
    /// that a majority has acknowledged. Returns `None` if it does not lead.
    pub fn confirmed_at(&self) -> Option<Instant> {
        self.ready_leader_term()?;
        self.acknowledged_at(&self.0.metrics.borrow_watched())
    }

    fn acknowledged_at(&self, metrics: &Metrics) -> Option<Instant> {
        let voter_sets = metrics.membership_config.get_joint_config();
        if voter_sets.iter().flatten().all(|id| *id == self.id()) {
            return Some(tailwater_shards::now());
        }
        let acknowledged_at = metrics.last_quorum_acked;
        acknowledged_at.map(|at| Instant::from(at.into_inner()))
    }

    /// Returns the voters for which this member waited in vain after its startup, if it then became
    /// the first leader that it knows. Later calls return none.
    pub fn take_absent_voters(&self) -> Vec<MemberId> {
        self.0.network.first_election().take_absent_voters()
    }

    /// Returns this member's identity.
    pub fn id(&self) -> MemberId {
        self.0.log.id()
    }

    /// Returns whether this member has no vote, entry or snapshot.
    pub fn is_empty(&self) -> bool {
        self.0.log.is_empty()
    }

    /// Creates a quorum of `voters`, which must all be empty and include this member.
    ///
    /// # Errors
    /// [`RaftError::Membership`] if this member is not empty or not among `voters`.
    pub fn initialize(&self, voters: Vec<Member>) -> LocalBoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            for voter in &voters {
                check_limits(voter, voters.len())?;
            }
            let voters: BTreeMap<_, _> = voters
                .into_iter()
                .map(|voter| (voter.id, voter.address))
                .collect();
            match self.0.raft.initialize(voters).await {
                Ok(()) => {
                    self.refresh();
                    Ok(())
                }
                Err(ApiError::APIError(error)) => Err(RaftError::Membership(error.to_string())),
                Err(ApiError::Fatal(fatal)) => Err(stop_reason(&fatal)),
            }
        })
    }

    /// Handles a request from another member's [`Link`](crate::Link), and returns the response.
    ///
    /// # Errors
    /// [`RaftError::InvalidRequest`] if the request is malformed, impossible or meant for another
    /// member, and [`RaftError::Storage`] while the disk is stalled.
    pub fn handle(&self, request: Bytes) -> LocalBoxFuture<'_, Result<Bytes, RaftError>> {
        Box::pin(self.0.inbound.handle(request))
    }

    /// Appends an entry of any size up to [`ENTRY_BYTES_MAX`], and returns once it is committed and
    /// applied here.
    ///
    /// # Errors
    /// [`RaftError::NotLeader`] if this member is not a ready leader, or as soon as it ceases to be
    /// one.
    pub fn propose(&self, entry: Bytes) -> LocalBoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            if entry.len() > ENTRY_BYTES_MAX {
                let message = format!(
                    "an entry of {} bytes exceeds {ENTRY_BYTES_MAX}",
                    entry.len()
                );
                return Err(RaftError::InvalidRequest(message));
            }
            self.write(self.0.raft.client_write(Data(entry))).await
        })
    }

    /// Returns the current status.
    pub fn status(&self) -> QuorumStatus {
        let leadership = self.0.leadership.get();
        let metrics = self.0.metrics.borrow_watched();
        let membership = self.0.membership.borrow();
        let voters: BTreeSet<_> = membership.voter_ids().collect();

        let members = membership.nodes().map(|(&id, address)| {
            // Only a leader tracks progress, and it is always in contact with itself.
            let matched = metrics.replication.as_ref().and_then(|all| all.get(&id));
            let responded_at = metrics.heartbeat.as_ref().and_then(|all| *all.get(&id)?);
            let is_leader = id == self.id() && matched.is_some();
            let last_contact = if is_leader {
                Some(tailwater_shards::now())
            } else {
                responded_at.map(|at| at.into_inner().into())
            };
            MemberStatus {
                member: Member {
                    id,
                    address: address.clone(),
                },
                is_voter: voters.contains(&id),
                matched: matched.map(LogIdOptionExt::next_index),
                last_contact,
            }
        });

        QuorumStatus {
            term: leadership.term,
            leader: leadership.leader,
            is_ready_leader: leadership.is_ready,
            last_leader_contact: self.0.inbound.last_leader_contact(),
            applied: self.0.machine.applied(),
            members: members.collect(),
        }
    }

    /// Returns whether the log lacks entries that this member has acknowledged to the leader, as
    /// after its disk was restored from a backup. That leader never sends those entries again. The
    /// result can also be true for a moment after an append.
    pub fn has_lost_entries(&self) -> bool {
        let last = self.0.metrics.borrow_watched().last_log_index;
        last.map_or(0, |index| index + 1) < self.0.inbound.acknowledged()
    }

    /// Returns the term if this member [is a ready leader](QuorumStatus::is_ready_leader). Does not
    /// allocate.
    pub fn ready_leader_term(&self) -> Option<u64> {
        let leadership = self.0.leadership.get();
        leadership.is_ready.then_some(leadership.term)
    }

    /// Waits until the term, the leader, its readiness or the membership changes. It misses no
    /// change after a call of [`Self::status`] if the caller awaits nothing else in between.
    pub async fn changed(&self) {
        self.0.changed.notified().await;
    }

    /// Waits until the member stops because of a storage failure, and returns that failure.
    pub async fn failed(&self) -> RaftError {
        loop {
            let stopped = self.0.stopped.borrow().clone();
            match stopped {
                None | Some(RaftError::Stopped) => self.changed().await,
                Some(failure) => return failure,
            }
        }
    }

    /// Adds a learner, or changes the address of an existing member. Does not wait for it to catch
    /// up.
    ///
    /// # Errors
    /// As [`Self::set_voters`].
    pub async fn set_member(&self, member: Member) -> Result<(), RaftError> {
        let membership = self.0.membership.borrow().clone();
        let others = membership.nodes().filter(|(id, _)| **id != member.id);
        check_limits(&member, others.count() + 1)?;
        let change = ChangeMembers::SetNodes([(member.id, member.address)].into());
        self.change_membership(change).await
    }

    /// Replaces the set of voters, all of which must be members. Former voters become learners, and
    /// a leader among them resigns soon after.
    ///
    /// # Errors
    /// [`RaftError::Membership`] if the change is invalid or another is in progress. After
    /// [`RaftError::NotLeader`], the next leader either completes the change or has no trace of it.
    pub async fn set_voters(&self, voters: Vec<MemberId>) -> Result<(), RaftError> {
        let change = ChangeMembers::ReplaceAllVoters(voters.into_iter().collect());
        self.change_membership(change).await
    }

    /// Removes a learner.
    ///
    /// # Errors
    /// As [`Self::set_voters`].
    pub async fn remove_learner(&self, id: MemberId) -> Result<(), RaftError> {
        self.change_membership(ChangeMembers::RemoveNodes([id].into()))
            .await
    }

    /// If this member leads, asks the most up-to-date responsive voter to take over. Waits for the
    /// new leader for at most the longest election timeout.
    pub fn resign(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let status = self.status();
            let candidates = status.members.iter().filter(|other| {
                let is_responsive = other
                    .last_contact
                    .is_some_and(|at| at.elapsed() < self.lease());
                other.is_voter && is_responsive && other.member.id != self.id()
            });
            let Some(successor) =
                candidates.max_by_key(|other| (other.matched, other.last_contact))
            else {
                return;
            };

            // Stop being ready first, so that no further entries are proposed during the transfer.
            self.0.resigned_term.set(Some(status.term));
            self.refresh();
            let trigger = self.0.raft.trigger();
            if trigger.transfer_leader(successor.member.id).await.is_err() {
                return;
            }

            let has_other_leader = || {
                self.0
                    .leadership
                    .get()
                    .leader
                    .is_some_and(|id| id != self.id())
            };
            let replaced = async {
                while !has_other_leader() {
                    self.changed().await;
                }
            };
            timeout(self.lease(), replaced).await.ok();
        })
    }

    /// Stops the member and closes its files.
    pub fn shutdown(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            self.stop(RaftError::Stopped);
            // An error means that openraft's task panicked, which has been logged.
            self.0.raft.shutdown().await.ok();
            self.0.network.retain_idle(|_| false);
            self.0.machine.close().await;
            self.0.log.close().await;
        })
    }

    /// Returns how long a leader accepts entries without a response from a majority.
    fn lease(&self) -> Duration {
        Clock::scaled(2 * self.0.config.election_timeout)
    }

    fn is_stopped(&self) -> bool {
        self.0.stopped.borrow().is_some()
    }

    /// Marks the member as stopped, and wakes all waiters. The first reason is kept.
    fn stop(&self, reason: RaftError) {
        self.0.stopped.borrow_mut().get_or_insert(reason);
        self.0.leadership.set(Leadership {
            term: self.0.leadership.get().term,
            leader: None,
            is_ready: false,
        });
        self.0.changed.notify_all();
    }

    fn change_membership(
        &self,
        change: ChangeMembers<MemberId, String>,
    ) -> LocalBoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            let keep_removed_as_learners = true;
            let changed = Box::pin(
                self.0
                    .raft
                    .change_membership(change, keep_removed_as_learners),
            );
            self.write(changed).await
        })
    }

    /// Runs `write`, and abandons it as soon as this member is no longer a ready leader.
    async fn write<T>(
        &self,
        write: impl Future<Output = Result<T, ApiError<Types, ClientWriteError<Types>>>>,
    ) -> Result<(), RaftError> {
        let not_leader = || (self.0.stopped.borrow().clone()).unwrap_or(RaftError::NotLeader);
        let term = self.ready_leader_term().ok_or_else(not_leader)?;

        let deposed = async {
            while self.ready_leader_term() == Some(term) {
                self.changed().await;
            }
        };
        let Either::Left((result, _)) = select(pin!(write), pin!(deposed)).await else {
            return Err(not_leader());
        };

        self.refresh();
        result.map(drop).map_err(|error| match error {
            ApiError::Fatal(fatal) => stop_reason(&fatal),
            ApiError::APIError(
                ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_),
            ) => RaftError::NotLeader,
            ApiError::APIError(error) => RaftError::Membership(error.to_string()),
        })
    }

    /// Keeps the status up to date until the member stops.
    async fn track_status(self) {
        let mut metrics = self.0.raft.metrics();
        while !self.is_stopped() {
            // A ready leader also refreshes on a timer, because its lease can expire while openraft
            // waits for the disk and publishes nothing.
            let changed = match self.ready_leader_term() {
                Some(_) => timeout(self.0.config.heartbeat_interval, metrics.changed()).await,
                None => Ok(metrics.changed().await),
            };
            self.refresh();

            // The inner error means that openraft has dropped the metrics channel. The outer one
            // would only be the timer.
            if matches!(changed, Ok(Err(_))) {
                self.stop(RaftError::Storage("the Raft task has ended".to_owned()));
            }
        }
    }

    /// Updates the status from openraft's metrics.
    fn refresh(&self) {
        if self.is_stopped() {
            return;
        }
        let metrics = self.0.metrics.borrow_watched();
        if let Err(fatal) = &metrics.running_state {
            return self.stop(stop_reason(fatal));
        }

        // openraft can still name this member as the leader when it no longer leads.
        let leads = metrics.state == ServerState::Leader;
        if leads {
            self.0.network.first_election().record_victory();
        }
        let leadership = Leadership {
            term: metrics.current_term,
            leader: metrics
                .current_leader
                .filter(|id| leads || *id != self.id()),
            is_ready: leads && self.is_ready(&metrics),
        };
        let previous = self.0.leadership.replace(leadership);
        if leadership.leader != previous.leader
            && let Some(leader) = leadership.leader
        {
            let leader = leader.node_id;
            let term = leadership.term;
            tracing::info!(leader, term, "the metadata quorum has a new leader");
        }

        let membership = &metrics.membership_config;
        let membership_changed = !Arc::ptr_eq(&self.0.membership.borrow(), membership);
        if membership_changed {
            self.0.membership.replace(membership.clone());
            let is_member = |id: &MemberId| membership.get_node(id).is_some();
            self.0.network.retain_idle(is_member);
        }

        if membership_changed || leadership != previous {
            // Turn openraft's timer off on a learner. It fires five times per heartbeat, and only
            // voters and the leader act on it.
            let mut voters =
                (membership.voter_ids()).chain(metrics.committed_membership_config.voter_ids());
            let needs_timer = leads || voters.any(|id| id == self.id());
            self.0.raft.runtime_config().tick(needs_timer);
            self.0.changed.notify_all();
        }
    }

    /// Returns whether this member, which leads, is ready.
    fn is_ready(&self, metrics: &Metrics) -> bool {
        let term = metrics.current_term;

        // The leader must be in recent contact with a majority.
        let acknowledged_at = self.acknowledged_at(metrics);
        let has_lease = acknowledged_at.is_some_and(|at| at.elapsed() < self.lease());

        // To become ready, it must also have applied its whole log. The log may hold entries whose
        // proposals failed when the lease expired, and new decisions must take those into account.
        // A leader that is ready already stays so.
        let has_applied_log = metrics
            .last_applied
            .is_some_and(|id| term_of(&id) == term && Some(id.index) == metrics.last_log_index);
        let is_up_to_date = has_applied_log || self.ready_leader_term() == Some(term);

        let has_resigned = self.0.resigned_term.get() == Some(term);
        has_lease && is_up_to_date && !has_resigned
    }

    /// Limits the log's size, and finishes changes of voters, until the member stops. Failures are
    /// retried in the next round.
    async fn maintain(self) {
        while !self.is_stopped() {
            self.0.inbound.expire_transfer();
            if self.0.log.bytes() > LOG_BYTES_PER_SNAPSHOT {
                self.shorten_log().await.ok();
            }
            if self.ready_leader_term().is_some() {
                Box::pin(self.finish_voter_change()).await;
            }
            sleep(MAINTENANCE_INTERVAL).await;
        }
    }

    /// Takes the next step towards a shorter log: purges the entries that the snapshot covers, or
    /// else takes a new snapshot.
    async fn shorten_log(&self) -> Result<(), Fatal<Types>> {
        let applied = self.0.metrics.borrow_watched().last_applied;
        let snapshot = self.0.metrics.borrow_watched().snapshot;
        let purged = self.0.metrics.borrow_watched().purged;

        let trigger = self.0.raft.trigger();
        match snapshot {
            Some(last) if snapshot > purged => trigger.purge_log(last.index).await,
            _ if applied > snapshot => trigger.snapshot().await,
            _ => Ok(()),
        }
    }

    /// Completes a change of voters that was interrupted in its joint configuration, in which both
    /// the old and the new voters count. Resigns if this leader is no longer a voter.
    async fn finish_voter_change(&self) {
        let membership = {
            let metrics = self.0.metrics.borrow_watched();
            let latest = &metrics.membership_config;
            // Wait until the latest membership is applied. A proposer that is still waiting then
            // appends the next configuration itself.
            if *latest.log_id() > metrics.last_applied {
                return;
            }
            latest.clone()
        };

        match membership.get_joint_config().as_slice() {
            // One set of voters means that no change is in progress.
            [voters] if voters.contains(&self.id()) => {}
            [_] => self.resign().await,
            _ => {
                // Any change, even an empty one, makes openraft leave the joint configuration.
                let no_change = ChangeMembers::AddVoterIds(BTreeSet::new());
                self.change_membership(no_change).await.ok();
            }
        }
    }
}

fn check_limits(member: &Member, members: usize) -> Result<(), RaftError> {
    if members > MEMBERS_MAX {
        let message = format!("a quorum cannot have more than {MEMBERS_MAX} members");
        return Err(RaftError::Membership(message));
    }
    if member.address.len() > ADDRESS_BYTES_MAX {
        let id = member.id;
        let message = format!("the address of member {id} exceeds {ADDRESS_BYTES_MAX} bytes");
        return Err(RaftError::Membership(message));
    }
    Ok(())
}

fn stop_reason(fatal: &Fatal<Types>) -> RaftError {
    match fatal {
        Fatal::Stopped => RaftError::Stopped,
        failure => RaftError::Storage(failure.to_string()),
    }
}

fn openraft_config(config: RaftConfig) -> Config {
    let millis = |duration: Duration| (duration.as_millis() as u64).max(1);
    let election_timeout = millis(config.election_timeout);
    let entries_per_snapshot = config.entries_per_snapshot.max(1);
    let config = Config {
        cluster_name: "metadata".to_owned(),
        heartbeat_interval: millis(config.heartbeat_interval),
        election_timeout_min: election_timeout,
        election_timeout_max: 2 * election_timeout,
        enable_pre_vote: Some(true),
        // A leader without a majority pauses its heartbeats, so that followers that still receive
        // them but cannot respond can elect another leader.
        quorum_loss_probe_interval: Some(4 * election_timeout),
        // The state is not persistent, so a restarted leader must not resume its term.
        enable_leader_restore: Some(false),
        allow_log_reversion: Some(false),
        max_payload_entries: REQUEST_ENTRIES_MAX as u64,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(entries_per_snapshot),
        // A member that is only slightly behind needs no snapshot.
        max_in_snapshot_log_to_keep: entries_per_snapshot / 4,
        ..Config::default()
    };
    config.validate().expect("the Raft timing is valid")
}
