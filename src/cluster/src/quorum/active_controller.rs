//! Runs the metadata controller while this node leads the Raft quorum.
//!
//! [`ActiveController::handle`] passes a request to the [`Controller`] state machine. Its
//! *decision* is a response and the metadata records that the request causes. The records are
//! queued, [`ActiveController::commit_decisions`] proposes them to Raft, and the response is
//! returned once they are committed. The metadata *version* counts the records.
//!
//! Decisions are made on a state that includes uncommitted records, so they do not wait for each
//! other's commits. If a commit fails, that state is discarded together with the
//! `ActiveController`.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_broker::BudgetWarning;
use tailwater_metadata::balancer::{BalancerStatus, LoadReport, Observation};
use tailwater_metadata::{
    BrokerRegistration, Controller, ControllerConfig, ControllerRequest, ControllerResponse,
    MetadataImage, MetadataRecord, MetadataState,
};
use tailwater_raft::{LeaderContact, MemberId, RaftError, RaftNode};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::{Notify, Semaphore};
use tailwater_shards::{
    Counter, Instant, count_many, now, random_u64, spawn_blocking, timeout, wall_clock_ms,
};

use super::metadata_log::{CommittedMetadata, records_entry};
use super::transport::RefusedConnections;
use crate::controller_client::Versioned;
use crate::rpc::{ControllerOutcome, cluster_address};

/// The interval of the controller's periodic work, such as expiring sessions.
const TICK_INTERVAL: Duration = Duration::from_millis(25);
/// The most items (topics, partitions, ACLs) in a request that is decided directly on shard 0.
/// Larger requests go to a worker thread.
const INLINE_ITEMS_MAX: usize = 64;
/// Decisions are added to a Raft entry while it is smaller than this.
const ENTRY_BYTES_TARGET: usize = 1 << 20;
/// The limit on the records of one Raft entry, with room for their framing.
const ENTRY_BYTES_MAX: usize = 15 << 20;
/// The most partitions that one log line names.
const LOGGED_PARTITIONS_MAX: usize = 20;

/// Encoded records that are committed atomically.
struct Batch {
    records: Vec<Bytes>,
    bytes: usize,
}

/// The active controller of one Raft term.
pub(super) struct ActiveController {
    controller: RefCell<Controller>,
    /// Allows one decision at a time. It is asynchronous, because a decision may run on a worker
    /// thread.
    decision_lock: Semaphore,
    /// Large requests take this before `decision_lock`, so that a heartbeat waits behind at most
    /// one of them.
    large_decision_lock: Semaphore,
    /// The decisions that have not been proposed yet. The queue needs no limit of its own: a
    /// request's decision keeps its connection waiting, and the other decisions, which fence
    /// brokers or move leaders, are limited by the size of the metadata.
    queue: RefCell<VecDeque<Batch>>,
    queued: Notify,
    /// The version up to which this controller's decisions are committed.
    committed_version: Cell<u64>,
    is_deposed: Cell<bool>,
    /// Signalled when `committed_version` or `is_deposed` changes.
    progress: Notify,
    budget_warning: BudgetWarning,
    pub(super) balancer_status: RefCell<Arc<BalancerStatus>>,
}

impl ActiveController {
    /// Starts from the committed `state`. `previous` is the last contact with the previous
    /// controller.
    pub(super) fn new(
        state: MetadataState,
        config: ControllerConfig,
        voters: usize,
        previous: Option<LeaderContact>,
    ) -> Self {
        let committed_version = Cell::new(state.image().version());
        let mut controller = Controller::activate(state, config, since_origin(now()));
        if let Some(contact) = previous {
            // Count the previous controller's session from its last contact, so that a dead one is
            // fenced sooner. Leave it a quarter of a session, because after a long election it may
            // be alive and need time to send a heartbeat.
            let earliest = since_origin(now()).saturating_sub(config.session_timeout * 3 / 4);
            controller.backdate_session(
                contact.leader.node_id,
                since_origin(contact.at).max(earliest),
            );
        }

        // Some defaults depend on the number of voters, so setting it can produce records.
        let defaults = controller.set_voter_count(voters);
        let this = Self {
            controller: RefCell::new(controller),
            decision_lock: Semaphore::new(1),
            large_decision_lock: Semaphore::new(1),
            queue: RefCell::default(),
            queued: Notify::new(),
            committed_version,
            is_deposed: Cell::new(false),
            progress: Notify::new(),
            budget_warning: BudgetWarning::default(),
            balancer_status: RefCell::default(),
        };
        this.enqueue(&defaults);
        this
    }

    /// Fails all requests that wait for a commit.
    pub(super) fn depose(&self) {
        self.is_deposed.set(true);
        self.progress.notify_all();
    }

    /// Decides a request, and waits until every record that the response depends on is committed.
    pub(super) async fn handle(&self, request: ControllerRequest) -> ControllerOutcome {
        let Versioned {
            response,
            metadata_version: version,
        } = self.decide(request).await;

        // Respond to a heartbeat without waiting for the commit. A broker sends one heartbeat at a
        // time, so a slow commit would make its session expire.
        let is_urgent = matches!(response, ControllerResponse::BrokerHeartbeat(Ok(_)));

        // `is_injected` is true only when the simulator's self-test enables this deliberate bug.
        while !is_urgent
            && self.committed_version.get() < version
            && !mutant::is_injected(Mutant::ControllerRespondsBeforeCommit)
        {
            if self.is_deposed.get() {
                return ControllerOutcome::Unknown;
            }
            self.progress.notified().await;
        }

        ControllerOutcome::Done {
            response,
            metadata_version: self.committed_version.get(),
        }
    }

    /// Decides a request and queues its records. Returns the response, and the metadata version
    /// that the response depends on.
    async fn decide(&self, request: ControllerRequest) -> Versioned<ControllerResponse> {
        let is_large =
            request.has_more_items_than(INLINE_ITEMS_MAX, self.controller.borrow().state().image());
        let _large_permit = if is_large {
            Some(self.large_decision_lock.acquire(1).await)
        } else {
            None
        };
        let _permit = self.decision_lock.acquire(1).await;

        self.controller.borrow_mut().set_time(since_origin(now()));
        self.controller
            .borrow_mut()
            .set_wall_clock_ms(wall_clock_ms());
        self.controller
            .borrow_mut()
            .set_committed_version(self.committed_version.get());
        let decision = if is_large {
            // Decide on a copy of the controller, on a worker thread. If this future is dropped
            // meanwhile, the copy is discarded and the request has no effect.
            let mut copy = self.controller.borrow().clone();
            let (decision, copy) = spawn_blocking(move || {
                let decision = copy.handle(request);
                (decision, copy)
            })
            .await;
            self.controller.replace(copy);
            decision
        } else {
            self.controller.borrow_mut().handle(request)
        };

        let reason = match decision.response {
            ControllerResponse::RegisterBroker(_) => None,
            _ => Some("the broker requested it"),
        };
        log_broker_changes(&decision.records, reason);
        log_election_notices(&mut self.controller.borrow_mut());
        self.budget_warning.log_for(&self.controller.borrow());
        self.enqueue(&decision.records);
        Versioned {
            response: decision.response,
            metadata_version: self.controller.borrow().state().image().version(),
        }
    }

    /// Returns the metadata, including uncommitted changes.
    pub(super) fn image(&self) -> MetadataImage {
        self.controller.borrow().state().image().clone()
    }

    /// Combines the brokers' load reports with the metadata, as input for the partition balancer.
    /// See [`Controller::observe`].
    pub(super) fn observe(&self, reports: BTreeMap<i32, LoadReport>) -> Observation {
        self.controller.borrow().observe(reports)
    }

    /// Passes on which of the `voters` this controller's election has waited for in vain.
    pub(super) fn set_awaited_voters(&self, voters: &[MemberId], absent: &[MemberId]) {
        if absent.is_empty() {
            return;
        }
        let present = voters.iter().filter(|id| !absent.contains(id));
        let present = present.map(|id| id.node_id).collect();
        let absent = absent.iter().map(|id| id.node_id).collect();
        let mut controller = self.controller.borrow_mut();
        controller.set_awaited_voters(present, absent);
    }

    /// Runs a change that no request is waiting for.
    pub(super) async fn update(&self, change: impl FnOnce(&mut Controller) -> Vec<MetadataRecord>) {
        let _permit = self.decision_lock.acquire(1).await;
        let mut controller = self.controller.borrow_mut();
        controller.set_time(since_origin(now()));
        let records = change(&mut controller);
        log_election_notices(&mut controller);
        self.enqueue(&records);
    }

    pub(super) async fn set_voter_count(&self, voters: usize) {
        self.update(|controller| controller.set_voter_count(voters))
            .await;
    }

    fn enqueue(&self, records: &[MetadataRecord]) {
        if !records.is_empty() {
            self.queue
                .borrow_mut()
                .extend(into_batches(records, ENTRY_BYTES_MAX));
            self.queued.notify_all();
        }
    }

    /// Proposes the queued decisions, one entry at a time. Returns when an entry may not have taken
    /// effect.
    pub(super) async fn commit_decisions(
        &self,
        raft: &RaftNode,
        metadata: &CommittedMetadata,
    ) -> RaftError {
        loop {
            let records = self.next_entry();
            if records.is_empty() {
                self.queued.notified().await;
                continue;
            }

            // Every node skips an entry whose base version is not its current version. The random
            // ID shows afterwards whether this entry was applied.
            let id = random_u64();
            let base_version = self.committed_version.get();
            if let Err(error) = raft
                .propose(records_entry(id, base_version, &records))
                .await
            {
                return error;
            }
            if metadata.last_entry_id() != Some(id) {
                // An entry from this node's previous leadership came first, and this one was
                // skipped.
                return RaftError::NotLeader;
            }

            self.committed_version
                .set(base_version + records.len() as u64);
            self.progress.notify_all();
        }
    }

    /// Takes the records of the next Raft entry from the queue: whole decisions, and at least one.
    fn next_entry(&self) -> Vec<Bytes> {
        let mut queue = self.queue.borrow_mut();
        let mut records = Vec::new();
        let mut bytes = 0;
        while let Some(batch) =
            queue.pop_front_if(|batch| bytes == 0 || bytes + batch.bytes <= ENTRY_BYTES_TARGET)
        {
            bytes += batch.bytes;
            records.extend(batch.records);
        }
        records
    }

    /// Fences brokers that have died or gone silent, and does the controller's other periodic work.
    /// Never returns.
    pub(super) async fn watch_brokers(
        &self,
        refused: &RefusedConnections,
        session_timeout: impl Fn() -> Duration,
    ) {
        // Forget the connections that were refused before this term. Those processes may have
        // restarted.
        drop(refused.take());
        loop {
            let _ = timeout(TICK_INTERVAL, refused.added.notified()).await;
            let tick = |controller: &mut Controller| {
                controller.set_session_timeout(session_timeout());

                // A refused connection proves that a process has exited, so fence its broker
                // without waiting for the session timeout. The address and directory must still be
                // the broker's.
                let mut records = Vec::new();
                for (member, address) in refused.take() {
                    let is_same = |broker: &BrokerRegistration| {
                        broker.identity.metadata_directory == member.directory
                            && cluster_address(broker) == address
                    };
                    let cluster = controller.state().image().cluster();
                    if cluster
                        .and_then(|cluster| cluster.broker(member.node_id))
                        .is_some_and(is_same)
                    {
                        records.extend(controller.end_session(member.node_id));
                    }
                }
                log_broker_changes(&records, Some("it refuses connections"));

                let periodic = controller.tick();
                log_broker_changes(&periodic, Some("its session timed out"));
                records.extend(periodic);
                records
            };
            self.update(tick).await;
        }
    }
}

/// Converts an instant to the controller's notion of time.
fn since_origin(instant: Instant) -> Duration {
    instant - Instant::from_nanos(0)
}

/// Logs the elections that wait for a replica that is down, and those that have given up on it.
fn log_election_notices(controller: &mut Controller) {
    let notices = controller.take_election_notices();
    let first = |names: &[String]| names[..names.len().min(LOGGED_PARTITIONS_MAX)].join(",");
    if !notices.waiting.is_empty() {
        tracing::info!(
            count = notices.waiting.len(),
            partitions = first(&notices.waiting),
            brokers = ?notices.absent_brokers,
            "elections wait up to 10 s for brokers that are down and may have more records"
        );
    }
    if !notices.unconfirmed.is_empty() {
        count_many(
            Counter::UnconfirmedElections,
            notices.unconfirmed.len() as u64,
        );
        tracing::warn!(
            count = notices.unconfirmed.len(),
            partitions = first(&notices.unconfirmed),
            absent_brokers = ?notices.absent_brokers,
            "possible loss: elected restarted replicas without comparing their logs, because no \
             other replica reported in time"
        );
    }
}

/// Logs the changes to brokers in `records`. `reason` is `None` for a registration. A new broker
/// starts out fenced, but that state is not logged, because it is not a failure.
fn log_broker_changes(records: &[MetadataRecord], reason: Option<&str>) {
    for record in records {
        match record {
            MetadataRecord::SetBroker(broker) => {
                let id = broker.identity.id;
                let epoch = broker.epoch;
                let state = match (broker.is_fenced, broker.is_shutting_down) {
                    (true, _) => "fenced",
                    (false, true) => "shutting down",
                    (false, false) if broker.is_unfit_bucket_reader => {
                        "active, but its disk is full or stalled, or it cannot reach the bucket"
                    }
                    (false, false) => "active",
                };
                match reason {
                    None => tracing::info!(broker = id, epoch, "broker registered"),
                    Some(reason) => {
                        tracing::info!(broker = id, epoch, state, reason, "broker state changed")
                    }
                }
            }
            MetadataRecord::RemoveBroker { id } => {
                tracing::info!(broker = id, "broker unregistered");
            }
            _ => {}
        }
    }
}

/// Encodes a decision as one batch, or as several if it exceeds `bytes_max`.
///
/// A decision that is split is not atomic. To keep every state valid, a record that creates or
/// grows a topic stays in one batch with the partition states that follow it. A new owner stays
/// with the change that it is charged for, and a new topic's placement with the topic.
fn into_batches(records: &[MetadataRecord], bytes_max: usize) -> Vec<Batch> {
    let continues = |first: &MetadataRecord, second: &MetadataRecord| {
        let adds_partitions = matches!(
            first,
            MetadataRecord::CreateTopic { .. }
                | MetadataRecord::CreateMirror { .. }
                | MetadataRecord::SetPartitions { .. }
        );
        match second {
            MetadataRecord::SetPartitionStates { .. } => adds_partitions,
            MetadataRecord::SetOwner { .. } => true,
            // Removing `log.shard.width` can place more topics than fit in one batch.
            MetadataRecord::SetPlacement { .. } => {
                !matches!(first, MetadataRecord::SetPlacement { .. })
            }
            _ => false,
        }
    };
    let mut batches: Vec<Batch> = Vec::new();
    for unit in records.chunk_by(continues) {
        let records: Vec<Bytes> = unit.iter().map(MetadataRecord::encode).collect();

        // Each record has a four-byte length prefix in the entry.
        let bytes = records.iter().map(|record| record.len() + 4).sum();
        match batches.last_mut() {
            Some(last) if last.bytes + bytes <= bytes_max => {
                last.records.extend(records);
                last.bytes += bytes;
            }
            _ => batches.push(Batch { records, bytes }),
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn oversized_decision_is_split_between_topics() {
        let id = Uuid::nil();
        let grow = MetadataRecord::SetPartitions { id, partitions: 2 };
        let states = MetadataRecord::SetPartitionStates {
            id,
            states: Vec::new(),
        };
        let records = [grow.clone(), states.clone(), grow, states];
        let sizes = |bytes_max| {
            let batches = into_batches(&records, bytes_max);
            batches
                .iter()
                .map(|batch| batch.records.len())
                .collect::<Vec<_>>()
        };
        assert_eq!(sizes(1000), [4]);
        assert_eq!(sizes(1), [2, 2]);
    }
}
