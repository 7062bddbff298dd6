//! The election of a leader by comparing logs, for a partition whose ISR is empty.
//!
//! The metadata says which replicas are *eligible*: the ELR, or else the last known leader. But a
//! restarted replica can lack committed records without knowing it, because a damaged last write
//! looks like a torn one, and an old snapshot of the disk looks intact. So the replicas report
//! their logs, and the longest wins:
//!
//! ```text
//!   replica   eligible   epochs and end offset
//!   1         no         5: 0..101               elected, because it extends the log of 2
//!   2         yes        5: 0..100               its last write was damaged
//!   3         yes        (down)
//! ```
//!
//! A replica that is not eligible wins only if its log contains the best eligible log. A later
//! epoch is not enough. The replica may be a former leader whose last records were never copied,
//! while a later leader committed older records at those offsets (figure 8 of the Raft paper).

use std::time::Duration;

use tailwater_mutant::{self as mutant, Mutant};

use super::brokers::{ActiveBrokers, Health};
use crate::config::TopicConfig;
use crate::replica_report::LogSummary;
use crate::{BrokerIds, PartitionState};

/// The longest wait for further reports, from the first report of an eligible replica.
pub(super) const REPORT_WAIT_MAX: Duration = Duration::from_secs(10);

/// The reports of one partition in one leader epoch.
#[derive(Clone, Debug, Default)]
pub(super) struct ReportRound {
    logs: Vec<(i32, LogSummary)>,
    /// When the wait for further reports ends, once there is a report.
    pub(super) deadline: Option<Duration>,
}

/// Returns the replicas that the metadata allows to lead a partition whose ISR is empty.
pub(super) fn eligible_replicas(state: &PartitionState) -> &[i32] {
    if state.elr.is_empty() && state.replicas.contains(&state.last_known_leader) {
        std::slice::from_ref(&state.last_known_leader)
    } else {
        &state.elr
    }
}

/// Returns the replicas whose logs are worth comparing. A lost replica and a new copy are not,
/// because in a compacted topic they may have missed a tombstone.
pub(super) fn candidates(state: &PartitionState) -> BrokerIds {
    let eligible = eligible_replicas(state);
    let is_candidate = |id: &i32| {
        eligible.contains(id)
            || !(state.lost_replicas.contains(id) || state.adding_replicas.contains(id))
    };
    let replicas = state.replicas.iter().copied();
    replicas.filter(is_candidate).collect()
}

impl ReportRound {
    pub(super) fn log(&self, broker_id: i32) -> Option<&LogSummary> {
        let found = self.logs.iter().find(|(id, _)| *id == broker_id);
        found.map(|(_, log)| log)
    }

    /// Adds a report. The first one starts the wait, and the first eligible one restarts it.
    pub(super) fn add(&mut self, state: &PartitionState, id: i32, log: LogSummary, now: Duration) {
        let eligible = eligible_replicas(state);
        let is_first_eligible = eligible.contains(&id) && self.count_reports(eligible) == 0;
        if is_first_eligible || self.deadline.is_none() {
            self.deadline = Some(now + REPORT_WAIT_MAX);
        }

        self.remove(id);
        self.logs.push((id, log));
    }

    pub(super) fn remove(&mut self, broker_id: i32) {
        self.logs.retain(|(id, _)| *id != broker_id);
    }

    /// Returns the candidates that have not reported.
    pub(super) fn absent(&self, state: &PartitionState) -> BrokerIds {
        let mut absent = candidates(state);
        absent.retain(|id| self.log(*id).is_none());
        absent
    }

    /// Returns whether only replicas that are down keep an eligible one from being elected.
    pub(super) fn awaits_only_stopped_replicas(
        &self,
        state: &PartitionState,
        brokers: &ActiveBrokers,
    ) -> bool {
        self.count_reports(eligible_replicas(state)) > 0
            && !self.absent(state).iter().any(|id| brokers.is_live(*id))
            && !self.has_enough_copies(state, brokers)
    }

    fn count_reports(&self, ids: &[i32]) -> usize {
        ids.iter().filter(|id| self.log(**id).is_some()).count()
    }

    /// Returns whether the wait has ended, or no running replica has yet to report. A broker with a
    /// stalled disk is not awaited, because it cannot apply the new leader epoch.
    pub(super) fn has_heard_live_replicas(
        &self,
        state: &PartitionState,
        brokers: &ActiveBrokers,
    ) -> bool {
        let is_awaited = |id: &i32| {
            brokers.is_live(*id)
                && brokers.health(*id) != Some(Health::Degraded)
                && (self.log(*id).is_none() || brokers.health(*id).is_none())
        };
        self.is_overdue(brokers) || !candidates(state).iter().any(is_awaited)
    }

    fn is_overdue(&self, brokers: &ActiveBrokers) -> bool {
        self.deadline
            .is_some_and(|deadline| deadline <= brokers.now)
    }

    /// Returns whether one of these eligible replicas has been in sync without a restart since, so
    /// that its log needs no confirmation.
    fn has_been_in_sync(&self, eligible: &[i32]) -> bool {
        let mut logs = eligible.iter().filter_map(|id| self.log(*id));
        logs.any(|log| log.has_been_in_sync)
    }

    /// Returns whether an election need not wait for a replica that is down: the wait has ended, or
    /// one damaged log cannot decide the result. Without an ELR, every log may be incomplete.
    pub(super) fn has_enough_copies(
        &self,
        state: &PartitionState,
        brokers: &ActiveBrokers,
    ) -> bool {
        let has_two_of = |ids: &[i32]| self.count_reports(ids) >= ids.len().min(2);
        self.is_overdue(brokers)
            || self.absent(state).is_empty()
            || self.has_been_in_sync(&state.elr)
            || (!state.elr.is_empty() && has_two_of(&state.elr) && has_two_of(&candidates(state)))
    }

    /// Returns whether an election now would rest on one restarted copy, although there are others.
    pub(super) fn rests_on_one_copy(&self, state: &PartitionState) -> bool {
        let candidates = candidates(state);
        candidates.len() > 1
            && self.count_reports(&candidates) == 1
            && !self.has_been_in_sync(&state.elr)
    }

    /// Returns the first of `ids` whose log no other one is ahead of. Skips those without a report.
    pub(super) fn longest(&self, ids: impl Iterator<Item = i32>) -> Option<(i32, &LogSummary)> {
        let logs = ids.filter_map(|id| Some((id, self.log(id)?)));
        logs.reduce(|best, next| {
            if next.1.is_ahead_of(best.1) {
                next
            } else {
                best
            }
        })
    }

    /// Returns the log that the leader must have: the longest that an eligible replica has reported.
    /// A replica that has stopped since counts too, unless the `active` ones confirm each other.
    fn required_log(&self, eligible: &[i32], active: &[i32]) -> Option<&LogSummary> {
        let mut running = BrokerIds::from(eligible);
        running.retain(|id| active.contains(id));
        let is_confirmed = self.count_reports(&running) >= 2 || self.has_been_in_sync(&running);

        let compared = if is_confirmed { &running } else { eligible };
        self.longest(compared.iter().copied()).map(|(_, log)| log)
    }

    /// Chooses the leader among the `active` replicas, which are in the order of preference.
    /// Returns `None` if none of them is known to have the [required log](Self::required_log).
    pub(super) fn winner(
        &self,
        state: &PartitionState,
        config: &TopicConfig,
        active: &[i32],
    ) -> Option<i32> {
        let eligible = eligible_replicas(state);
        let required = self.required_log(eligible, active)?;

        // Without an ELR, the last leader has restarted and admitted a loss. With `write.caching`
        // that is only its unsynced end. Otherwise its log may be an old one that has diverged.
        let may_have_diverged = state.elr.is_empty() && !config.write_caching;

        // A log from before an unclean election can disagree with the bucket, which the leader
        // after that election has cut.
        let reset_epoch = state.reset.map(|reset| reset.leader_epoch);
        let candidates = candidates(state);
        let qualifies = |id: i32, log: &LogSummary| {
            if eligible.contains(&id) || mutant::is_injected(Mutant::DivergentLogElected) {
                return !required.is_ahead_of(log);
            }
            let is_better =
                log.contains(required) || (may_have_diverged && log.is_ahead_of(required));
            is_better && candidates.contains(&id) && log.last_epoch() >= reset_epoch
        };

        // Among equal logs, prefer an eligible replica.
        let mut qualified = BrokerIds::from(active);
        qualified.retain(|id| self.log(*id).is_some_and(|log| qualifies(*id, log)));
        qualified.sort_by_key(|id| !eligible.contains(id));
        self.longest(qualified.into_iter()).map(|(id, _)| id)
    }
}
