//! The controller's decisions about the brokers and partitions of a cluster, by the rules of Kafka
//! 4.3.
//!
//! Every event that affects a partition (a broker that is fenced or returns, an ISR change, an
//! election, a reassignment, a configuration change) is handled in the same way. The handler edits
//! the replica lists in a [`PartitionChange`], which then derives the leader, the ELR and the
//! epochs. See [`partition_change`] for those rules and an example.
//!
//! Invariants of every partition:
//! - The leader is in the ISR (the in-sync replicas). Every ISR member is an active broker, except
//!   for a leader that is handing over because it is shutting down.
//! - Every member of the ISR and the ELR (the eligible leader replicas, KIP-966) has all committed
//!   records. The ELR is therefore empty unless the ISR is below its minimum size, where the high
//!   watermark does not advance.

mod alter_partition;
mod balancing;
mod brokers;
mod bucket_conflict;
mod configs;
pub(super) mod diskless;
mod diskless_return;
mod elections;
mod partition_change;
mod placement;
mod reassignment;
mod reconcile;
mod registration;
mod report_round;
mod reports;
mod sessions;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_group::TopicIdPartition;
use uuid::Uuid;

use self::brokers::ActiveBrokers;
use self::elections::PreferredLeaderSchedule;
use self::partition_change::PartitionChange;
use self::reconcile::LastPass;
use self::reports::Reports;
use self::sessions::Sessions;
use super::{Controller, Decision, REQUEST_PARTITIONS_MAX};
use crate::{
    BrokerRegistration, MetadataError, MetadataRecord, MetadataState, Nodes, PartitionState, Topic,
};

pub(super) use configs::check_per_broker_keys;

/// The most registered brokers.
const BROKERS_MAX: usize = 256;
/// The most replicas of one partition. A reassignment may temporarily have twice as many.
const REPLICAS_MAX: usize = 32;
/// The most partition states in one record. A record must fit in one Raft entry, and a state takes
/// up to about 1 KiB. The states of new partitions must be in a single record.
const RECORD_STATES_MAX: usize = REQUEST_PARTITIONS_MAX;

/// The timing of a cluster's controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ControllerConfig {
    /// `broker.session.timeout.ms`: a broker is fenced after this time without a heartbeat.
    pub session_timeout: Duration,
}

/// The state that an active controller keeps in memory only. The next controller rebuilds it from
/// the metadata.
#[derive(Clone)]
pub(super) struct ClusterControl {
    sessions: Sessions,
    schedule: PreferredLeaderSchedule,
    last_pass: LastPass,
    reports: Reports,
    /// See [`Controller::set_committed_version`].
    committed_version: u64,
}

/// The records of a decision, which have already been applied.
type Records = Vec<MetadataRecord>;

/// The new partition states of one request, which are recorded topic by topic.
#[derive(Default)]
struct PendingStates(BTreeMap<Uuid, BTreeMap<i32, PartitionState>>);

impl PendingStates {
    /// Returns a partition's state, including earlier changes by the same request.
    fn get<'a>(
        &'a self,
        topic: &'a Topic,
        partition: i32,
    ) -> Result<&'a PartitionState, MetadataError> {
        let pending = self
            .0
            .get(&topic.id)
            .and_then(|states| states.get(&partition));
        let state = pending.or_else(|| topic.state(partition));
        state.ok_or(MetadataError::UnknownTopicOrPartition)
    }

    fn set(&mut self, topic: &Topic, partition: i32, state: PartitionState) {
        self.0.entry(topic.id).or_default().insert(partition, state);
    }
}

/// The interface that only a cluster's controller uses. Times are monotonic, from an arbitrary
/// origin. Returned records have already been applied to the state, as with [`Controller::handle`].
///
/// # Panics
/// All methods panic on a controller that was not created by [`Self::activate`].
impl Controller {
    /// Creates the active controller of a cluster from the committed state. Every unfenced broker
    /// starts a new session.
    pub fn activate(state: MetadataState, config: ControllerConfig, now: Duration) -> Self {
        let mut sessions = Sessions::new(config.session_timeout, now);
        let image = state.image();
        let brokers = image
            .cluster()
            .into_iter()
            .flat_map(|cluster| cluster.brokers());
        for broker in brokers {
            if broker.is_fenced {
                sessions.record_fencing(broker.identity.id, image.version());
            } else {
                sessions.renew(broker.identity.id);
            }
        }

        let control = ClusterControl {
            sessions,
            schedule: PreferredLeaderSchedule::new(image, now),
            last_pass: LastPass::default(),
            reports: Reports::new(image),
            committed_version: u64::MAX,
        };

        let node_id = image
            .settings()
            .value("node.id")
            .and_then(|id| id.parse().ok());

        // The generation, here 0, counts a standalone broker's restarts to derive its leader
        // epochs. A cluster stores its epochs instead.
        Self {
            control: Some(Box::new(control)),
            ..Self::new(state, 0, Nodes::one(node_id.unwrap_or(-1)))
        }
    }

    /// Sets the time for the calls that follow. If it has jumped by more than half the session
    /// timeout, this controller was paused, and all sessions are extended by the jump.
    pub fn set_time(&mut self, now: Duration) {
        self.control_mut().sessions.set_time(now);
    }

    /// Sets the version up to which the records are committed. Without this call, all count as
    /// committed.
    pub fn set_committed_version(&mut self, version: u64) {
        self.control_mut().committed_version = version;
    }

    /// Replaces [`ControllerConfig::session_timeout`], also for the current sessions.
    pub fn set_session_timeout(&mut self, timeout: Duration) {
        self.control_mut().sessions.timeout = timeout;
    }

    /// Does the periodic work: fences brokers whose session has expired, moves partitions off
    /// brokers that cannot serve them, ends the waits for reports, and returns leadership to
    /// preferred replicas. Call it every few tens of milliseconds.
    pub fn tick(&mut self) -> Vec<MetadataRecord> {
        let mut records = Vec::new();
        while let Some(broker_id) = self.control().sessions.oldest_expired() {
            records.append(&mut self.end_session(broker_id));
        }
        self.reconcile(&mut records);
        self.elect_overdue_leaders(&mut records);
        self.elect_due_preferred_leaders(&mut records);
        records
    }

    /// Sets the number of voters, on which the default replication factor and `min.insync.replicas`
    /// depend. Call it after [`Self::activate`] before any request, and whenever the number
    /// changes.
    pub fn set_voter_count(&mut self, voters: usize) -> Vec<MetadataRecord> {
        let mut records = Vec::new();
        self.ensure_replicated_defaults(voters, &mut records);
        self.ensure_default_min_isr(&mut records);
        // The static `unclean.leader.election.enable` may differ from the previous controller's.
        self.elect_missing_leaders(&mut records);
        records
    }

    /// Counts a broker's session from `last_contact` instead of from the activation. The new
    /// controller calls this for the previous controller, whose last contact it knows.
    pub fn backdate_session(&mut self, broker_id: i32, last_contact: Duration) {
        self.control_mut()
            .sessions
            .backdate(broker_id, last_contact);
    }

    /// Ends a broker's session now, because a connection to it was refused.
    pub fn end_session(&mut self, broker_id: i32) -> Vec<MetadataRecord> {
        let mut records = Vec::new();
        self.control_mut().sessions.end(broker_id);
        if let Some(broker) = self.broker(broker_id)
            && !broker.is_fenced
        {
            let broker = broker.clone();
            self.control_mut().sessions.count_failure(broker_id);
            self.fence(broker, &mut records);
        }
        records
    }
}

impl Controller {
    pub(super) fn is_clustered(&self) -> bool {
        self.control.is_some()
    }

    /// Returns the time of the last [`Self::set_time`], or `None` on a standalone broker.
    pub(super) fn cluster_time(&self) -> Option<Duration> {
        Some(self.control.as_ref()?.sessions.now())
    }

    fn control(&self) -> &ClusterControl {
        self.control
            .as_ref()
            .expect("controller belongs to a cluster")
    }

    fn control_mut(&mut self) -> &mut ClusterControl {
        self.control
            .as_mut()
            .expect("controller belongs to a cluster")
    }

    fn broker(&self, id: i32) -> Option<&BrokerRegistration> {
        self.state.image().cluster()?.broker(id)
    }

    pub(super) fn brokers(&self) -> impl Iterator<Item = &BrokerRegistration> {
        let cluster = self.state.image().cluster();
        cluster.into_iter().flat_map(|cluster| cluster.brokers())
    }

    /// Runs `decide`, which applies and collects records. Rejects the request on a standalone
    /// broker.
    pub(super) fn decide_in_cluster<T>(
        &mut self,
        decide: impl FnOnce(&mut Self, &mut Records) -> Result<T, MetadataError>,
    ) -> Decision<Result<T, MetadataError>> {
        self.decide(|this, records| {
            if !this.is_clustered() {
                let message = "This broker is standalone, and is not the controller of a cluster.";
                return Err(MetadataError::InvalidRequest(message.to_owned()));
            }
            decide(this, records)
        })
    }

    /// Applies `edit` to the partitions that `is_affected` selects, and records the states that
    /// change. An empty `edit` is useful too, because building the change runs any election that
    /// has become possible.
    fn change_partitions(
        &mut self,
        is_affected: impl Fn(&Topic, &PartitionState) -> bool,
        edit: impl Fn(&mut PartitionChange<'_>),
        records: &mut Records,
    ) {
        let brokers = self.active_brokers();
        let image = self.state.image().clone();
        for topic in image.topics() {
            let mut states = Vec::new();
            for (index, state) in (0..).zip(&topic.states) {
                if !is_affected(topic, state) {
                    continue;
                }
                let mut change = PartitionChange::new(state, &topic.config, &brokers);
                let partition = TopicIdPartition::new(topic.id, index);
                change.round = self.control().reports.round(partition);
                edit(&mut change);
                if let Some(new) = change.build() {
                    states.push((index, new));
                }
            }
            self.write_states(topic, states, records);
        }
    }

    /// Records new states for some partitions of a topic. Does nothing if there are none, as on a
    /// standalone broker.
    pub(super) fn write_new_states(
        &mut self,
        id: Uuid,
        states: Vec<(i32, PartitionState)>,
        records: &mut Records,
    ) {
        if let Some(topic) = self.state.image().topic_by_id(id).cloned() {
            self.write_states(&topic, states, records);
        }
    }

    fn write_pending(&mut self, pending: PendingStates, records: &mut Records) {
        for (id, states) in pending.0 {
            self.write_new_states(id, states.into_iter().collect(), records);
        }
    }

    /// Records new states for some partitions of `topic`, which must still have the old states, and
    /// updates the schedule of preferred leader elections and the requests for reports.
    fn write_states(
        &mut self,
        topic: &Topic,
        mut states: Vec<(i32, PartitionState)>,
        records: &mut Records,
    ) {
        if states.is_empty() {
            return;
        }

        // A *reset* records an unclean election. Its only use is to tell a leader why its log
        // differs from the segments in object storage. Without object storage, keep the old value.
        let has_bucket = topic.config.remote_storage_enable
            || self.state.image().settings().has_remote_storage();
        if !has_bucket {
            for (index, state) in &mut states {
                state.reset = topic.state(*index).and_then(|old| old.reset);
            }
        }

        let control = self.control_mut();
        control
            .schedule
            .update(topic, &states, control.sessions.now());

        for states in states.chunks(RECORD_STATES_MAX) {
            let id = topic.id;
            let states = states.to_vec();
            self.write(MetadataRecord::SetPartitionStates { id, states }, records);
        }

        let version = self.state.version();
        self.control_mut().reports.update(topic, &states, version);
    }

    /// Cancels the scheduled elections of a deleted topic. Does nothing on a standalone broker.
    pub(super) fn cancel_elections(&mut self, topic: &Topic) {
        if let Some(control) = &mut self.control {
            control.schedule.remove(topic);
            control.reports.remove_topic(topic);
        }
    }

    fn active_brokers(&self) -> ActiveBrokers {
        ActiveBrokers::new(self.state.image(), &self.control().sessions)
    }
}
