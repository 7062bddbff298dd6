//! Collects the [reports](crate::replica_report) that elections wait for.
//!
//! A partition waits for reports in two states:
//!
//! - It has no leader. Its replicas report their logs for a [`ReportRound`].
//! - It [is handing over](PartitionState::is_handing_over). Its leader reports its resignation.
//!
//! The requests and the reports travel in heartbeats, which also reach a broker that cannot apply
//! metadata because its disk has stalled. A request is repeated until its report has arrived, so a
//! broker keeps no state for it, and a new controller starts again from the metadata.

use std::ops::RangeInclusive;
use std::time::Duration;

use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use tailwater_group::TopicIdPartition;
use uuid::Uuid;

use super::brokers::ActiveBrokers;
use super::partition_change::PartitionChange;
use super::report_round::{REPORT_WAIT_MAX, ReportRound, candidates};
use super::{PendingStates, Records};
use crate::replica_report::{
    ElectionNotices, LogSummary, REPORTS_MAX, ReplicaReport, ReplicaStatus, ReportRequest,
    SUMMARY_EPOCHS_MAX,
};
use crate::{Controller, MetadataImage, NO_LEADER, PartitionState, Topic};

const FIRST_PARTITION: TopicIdPartition = TopicIdPartition::new(Uuid::nil(), i32::MIN);
const LAST_PARTITION: TopicIdPartition = TopicIdPartition::new(Uuid::max(), i32::MAX);

/// A broker's replica of a partition.
type ReplicaId = (i32, TopicIdPartition);

/// A report that has not arrived.
#[derive(Clone, Copy, Debug)]
struct MissingReport {
    leader_epoch: i32,
    is_resignation: bool,
    /// The metadata version that needs the report. It is requested only once that is committed,
    /// because a leader that has begun to hand over relies on a later controller to finish.
    version: u64,
}

/// The voters of a controller that was elected only after a full wait for some of them.
#[derive(Clone, Default)]
struct AwaitedVoters {
    present: Vec<i32>,
    /// The voters that did not start during that wait, and have not registered since.
    absent: Vec<i32>,
    /// When new rounds need a wait of their own again.
    until: Duration,
}

impl AwaitedVoters {
    /// Returns whether the wait for the voters has covered all replicas that `round` lacks.
    fn cover(&self, round: &ReportRound, state: &PartitionState, now: Duration) -> bool {
        let is_covered = |id: &i32| match round.log(*id) {
            Some(_) => self.present.contains(id),
            None => self.absent.contains(id),
        };
        now < self.until && candidates(state).iter().all(is_covered)
    }
}

/// The reports that the controller has and lacks. The number of replicas bounds both.
#[derive(Clone, Default)]
pub(super) struct Reports {
    missing: RedBlackTreeMapSync<ReplicaId, MissingReport>,
    rounds: RedBlackTreeMapSync<TopicIdPartition, ReportRound>,
    /// The deadlines of the rounds. An entry can outlive its round, and then has no effect.
    deadlines: RedBlackTreeSetSync<(Duration, TopicIdPartition)>,
    awaited_voters: AwaitedVoters,
    /// See [`Controller::take_election_notices`].
    notices: ElectionNotices,
}

/// Returns the brokers whose reports a partition needs in `state`.
fn reporters<'a>(topic: &Topic, state: &'a PartitionState) -> &'a [i32] {
    if state.leader == NO_LEADER && state.replicas.len() > 1 && !topic.config.is_diskless {
        &state.replicas
    } else if state.is_handing_over {
        std::slice::from_ref(&state.leader)
    } else {
        &[]
    }
}

fn replicas_of(broker_id: i32) -> RangeInclusive<ReplicaId> {
    (broker_id, FIRST_PARTITION)..=(broker_id, LAST_PARTITION)
}

impl Reports {
    pub(super) fn new(image: &MetadataImage) -> Self {
        let mut reports = Self::default();
        for topic in image.topics() {
            for (index, state) in (0..).zip(&topic.states) {
                reports.request(topic, index, state, image.version());
            }
        }
        reports
    }

    pub(super) fn round(&self, partition: TopicIdPartition) -> Option<&ReportRound> {
        self.rounds.get(&partition)
    }

    /// Notes the reports that a partition needs in `state`, and does not have yet.
    fn request(&mut self, topic: &Topic, index: i32, state: &PartitionState, version: u64) {
        let partition = TopicIdPartition::new(topic.id, index);
        let missing = MissingReport {
            leader_epoch: state.leader_epoch,
            is_resignation: state.leader != NO_LEADER,
            version,
        };
        for &id in reporters(topic, state) {
            let round = self.rounds.get(&partition);
            if round.is_none_or(|round| round.log(id).is_none()) {
                self.missing.insert_mut((id, partition), missing);
            }
        }
    }

    fn cancel(&mut self, topic: &Topic, index: i32, state: &PartitionState) {
        let partition = TopicIdPartition::new(topic.id, index);
        for &id in reporters(topic, state) {
            self.missing.remove_mut(&(id, partition));
        }
    }

    /// Follows the new `states` of `topic`, which are part of metadata `version`. `topic` must
    /// still have the old states.
    pub(super) fn update(&mut self, topic: &Topic, states: &[(i32, PartitionState)], version: u64) {
        for (index, new) in states {
            let partition = TopicIdPartition::new(topic.id, *index);
            if let Some(old) = topic.state(*index) {
                self.cancel(topic, *index, old);

                // The reports of a round hold only in its leader epoch.
                if new.leader_epoch != old.leader_epoch
                    && let Some(round) = self.rounds.get(&partition)
                {
                    if new.leader != NO_LEADER && round.rests_on_one_copy(old) {
                        self.notices
                            .unconfirmed
                            .push(format!("{}-{index}", topic.name));
                        self.notices.absent_brokers.extend(round.absent(old));
                    }
                    self.rounds.remove_mut(&partition);
                }
            }
            self.request(topic, *index, new, version);
        }
    }

    /// Forgets the partitions of a deleted topic.
    pub(super) fn remove_topic(&mut self, topic: &Topic) {
        for (index, state) in (0..).zip(&topic.states) {
            self.cancel(topic, index, state);
            self.rounds
                .remove_mut(&TopicIdPartition::new(topic.id, index));
        }
    }

    /// Requests the reports of a broker again, because it has restarted, and gives it the full wait.
    pub(super) fn forget_broker(&mut self, id: i32, image: &MetadataImage, now: Duration) {
        self.awaited_voters.absent.retain(|absent| *absent != id);

        let rounds = self.rounds.iter();
        let reported = rounds.filter(|(_, round)| round.log(id).is_some());
        let reported: Vec<TopicIdPartition> = reported.map(|(partition, _)| *partition).collect();

        for partition in reported {
            if let Some(round) = self.rounds.get_mut(&partition) {
                round.remove(id);
                round.deadline = Some(now + REPORT_WAIT_MAX);
                self.deadlines
                    .insert_mut((now + REPORT_WAIT_MAX, partition));
            }
            if let Some(topic) = image.topic_by_id(partition.topic_id)
                && let Some(state) = topic.state(partition.index)
            {
                self.request(topic, partition.index, state, image.version());
            }
        }
    }

    /// Returns whether any report of this broker is missing.
    fn awaits(&self, broker_id: i32) -> bool {
        self.missing.range(replicas_of(broker_id)).next().is_some()
    }

    /// Returns the next requests for a broker. They begin after the partition `previous` and wrap
    /// around, so that replicas which cannot report yet do not keep the others waiting.
    pub(super) fn requests(
        &self,
        broker_id: i32,
        previous: Option<TopicIdPartition>,
        committed_version: u64,
    ) -> Vec<ReportRequest> {
        let all = replicas_of(broker_id);
        let split = (broker_id, previous.unwrap_or(FIRST_PARTITION));
        let later = self.missing.range(split..=*all.end());
        let earlier = self.missing.range(*all.start()..split);

        let page = later.chain(earlier).take(REPORTS_MAX);
        page.filter(|(_, missing)| missing.version <= committed_version)
            .map(|((_, partition), missing)| ReportRequest {
                topic_id: partition.topic_id,
                partition: partition.index,
                leader_epoch: missing.leader_epoch,
            })
            .collect()
    }

    fn add_log(
        &mut self,
        (id, partition): ReplicaId,
        state: &PartitionState,
        mut log: LogSummary,
        now: Duration,
    ) {
        let excess = log.epochs.len().saturating_sub(SUMMARY_EPOCHS_MAX);
        log.epochs.drain(..excess);

        let mut round = self.rounds.get(&partition).cloned().unwrap_or_default();
        round.add(state, id, log, now);
        if self.awaited_voters.cover(&round, state, now) {
            round.deadline = Some(now);
        }
        if let Some(deadline) = round.deadline {
            self.deadlines.insert_mut((deadline, partition));
        }
        self.rounds.insert_mut(partition, round);
        self.missing.remove_mut(&(id, partition));
    }

    /// Adds a notice if a partition has begun to wait for replicas that are down.
    fn note_wait(
        &mut self,
        topic: &Topic,
        partition: TopicIdPartition,
        state: &PartitionState,
        brokers: &ActiveBrokers,
    ) {
        if let Some(round) = self.rounds.get(&partition)
            && round.awaits_only_stopped_replicas(state, brokers)
        {
            let name = format!("{}-{}", topic.name, partition.index);
            self.notices.waiting.push(name);
            self.notices.absent_brokers.extend(round.absent(state));
        }
    }

    /// Removes and returns some of the partitions whose deadline has passed.
    fn take_overdue(&mut self, now: Duration) -> Vec<TopicIdPartition> {
        let mut overdue = Vec::new();
        while let Some(&(deadline, partition)) = self.deadlines.first()
            && deadline <= now
            && overdue.len() < REPORTS_MAX
        {
            self.deadlines.remove_mut(&(deadline, partition));
            overdue.push(partition);
        }
        overdue
    }
}

impl Controller {
    /// Tells a new controller that its own election has waited for the `absent` voters in vain,
    /// while the `present` ones were running. Their partitions then do not wait a second time.
    pub fn set_awaited_voters(&mut self, present: Vec<i32>, absent: Vec<i32>) {
        let control = self.control_mut();
        control.reports.awaited_voters = AwaitedVoters {
            present,
            absent,
            until: control.sessions.now() + REPORT_WAIT_MAX,
        };
    }

    /// Returns the elections that have lacked a report since the last call.
    pub fn take_election_notices(&mut self) -> ElectionNotices {
        std::mem::take(&mut self.control_mut().reports.notices)
    }

    /// Returns whether a broker still leads a partition that is handing over.
    pub(super) fn is_handing_over(&self, id: i32) -> bool {
        let mut missing = self.control().reports.missing.range(replicas_of(id));
        ActiveBrokers::can_report(self.state.image())
            && missing.any(|(_, missing)| missing.is_resignation)
    }

    /// Returns the requests for a broker's next heartbeat, or `None` if it owes no report.
    pub(super) fn report_requests(&mut self, id: i32) -> Option<Vec<ReportRequest>> {
        let control = self.control();
        if !control.reports.awaits(id) || !ActiveBrokers::can_report(self.state.image()) {
            return None;
        }

        let control = self.control_mut();
        let session = control.sessions.renew(id);
        let requests =
            control
                .reports
                .requests(id, session.last_requested, control.committed_version);
        session.last_requested = requests
            .last()
            .map(|last| TopicIdPartition::new(last.topic_id, last.partition));
        Some(requests)
    }

    /// Takes the reports of broker `id`, and holds the elections that they allow.
    pub(super) fn handle_reports(
        &mut self,
        id: i32,
        reports: &[ReplicaReport],
        records: &mut Records,
    ) {
        if reports.is_empty() {
            return;
        }

        let brokers = self.active_brokers();
        let image = self.state.image().clone();
        let mut pending = PendingStates::default();
        for ReplicaReport { request, status } in reports.iter().take(REPORTS_MAX) {
            // Ignore a report that is outdated or repeated.
            let partition = TopicIdPartition::new(request.topic_id, request.partition);
            let missing = self.control().reports.missing.get(&(id, partition));
            if missing.is_none_or(|missing| missing.leader_epoch != request.leader_epoch) {
                continue;
            }
            let Some(topic) = image.topic_by_id(request.topic_id) else {
                continue;
            };
            let Some(state) = topic.state(request.partition) else {
                continue;
            };

            let mut change = PartitionChange::new(state, &topic.config, &brokers);
            match status {
                ReplicaStatus::Resigned { successors } if state.leader == id => {
                    change.resign(successors);
                }
                ReplicaStatus::Leaderless(log) if state.leader == NO_LEADER => {
                    let reports = &mut self.control_mut().reports;
                    reports.add_log((id, partition), state, log.clone(), brokers.now);
                    change.round = reports.round(partition);
                }
                _ => continue,
            }
            if let Some(new) = change.build() {
                pending.set(topic, request.partition, new);
            } else {
                let reports = &mut self.control_mut().reports;
                reports.note_wait(topic, partition, state, &brokers);
            }
        }
        self.write_pending(pending, records);
    }

    /// Holds the elections whose wait for reports has ended.
    pub(super) fn elect_overdue_leaders(&mut self, records: &mut Records) {
        let now = self.control().sessions.now();
        let overdue = self.control_mut().reports.take_overdue(now);
        if overdue.is_empty() {
            return;
        }

        let brokers = self.active_brokers();
        let mut pending = PendingStates::default();
        for partition in overdue {
            if let Some(round) = self.control().reports.round(partition)
                && let Some(topic) = self.state.image().topic_by_id(partition.topic_id)
                && let Some(state) = topic.state(partition.index)
            {
                let mut change = PartitionChange::new(state, &topic.config, &brokers);
                change.round = Some(round);
                if let Some(new) = change.build() {
                    pending.set(topic, partition.index, new);
                }
            }
        }
        self.write_pending(pending, records);
    }
}
