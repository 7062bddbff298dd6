//! The rules for a partition's leader, ISR and ELR, like Kafka's `PartitionChangeBuilder`.

use smallvec::smallvec;
use tailwater_mutant::{self as mutant, Mutant};

use super::brokers::{ActiveBrokers, Health};
use crate::config::TopicConfig;
use crate::{BrokerIds, LogReset, NO_LEADER, PartitionState};

/// The kind of election that a change holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Election {
    /// Keeps the leader if it can continue.
    IfNeeded,
    /// Elects the preferred replica if it is healthy and in the ISR.
    Preferred,
    /// As a last resort, elects a replica that may lack committed records.
    Unclean,
}

/// A change to one partition. The caller edits the replica lists, and [`Self::build`] derives everything else.
pub(super) struct PartitionChange<'a> {
    old: &'a PartitionState,
    config: &'a TopicConfig,
    brokers: &'a ActiveBrokers,
    /// The new state.
    pub(super) target: PartitionState,
    pub(super) election: Election,
    /// Whether to raise the partition epoch even if nothing else changes, which invalidates ISR changes in flight.
    pub(super) must_raise_epoch: bool,
    /// Whether to raise the leader epoch even if the leader stays, which makes it forget its followers' progress.
    pub(super) must_raise_leader_epoch: bool,
    /// A broker that may lack committed records, and so cannot be in the ELR.
    incomplete: Option<i32>,
}

/// Returns the members of `ids` that are not in `excluded`.
pub(super) fn without(ids: &[i32], excluded: &[i32]) -> BrokerIds {
    ids.iter()
        .copied()
        .filter(|id| !excluded.contains(id))
        .collect()
}

/// Returns whether the reassignment only adds the replicas that were lost with the quorum.
pub(super) fn is_recovering(state: &PartitionState) -> bool {
    state.reset.is_some()
        && state.removing_replicas.is_empty()
        && !state.adding_replicas.is_empty()
        && without(&state.adding_replicas, &state.lost_replicas).is_empty()
}

impl<'a> PartitionChange<'a> {
    pub(super) fn new(
        old: &'a PartitionState,
        config: &'a TopicConfig,
        brokers: &'a ActiveBrokers,
    ) -> Self {
        Self {
            old,
            config,
            brokers,
            target: old.clone(),
            election: Election::IfNeeded,
            must_raise_epoch: false,
            must_raise_leader_epoch: false,
            incomplete: None,
        }
    }

    /// Removes a broker whose log is intact from the ISR. It may become an eligible leader replica.
    pub(super) fn remove_from_isr(&mut self, broker_id: i32) {
        self.target.isr.retain(|id| *id != broker_id);
    }

    /// Removes a broker that may have lost the end of its log from the ISR and the ELR.
    pub(super) fn remove_incomplete(&mut self, broker_id: i32) {
        self.remove_from_isr(broker_id);
        self.incomplete = Some(broker_id);
    }

    /// Removes a broker that has lost its log from the ISR and the ELR. If there are other replicas, it also cannot be
    /// elected as the last known leader, because they would truncate their logs to match.
    pub(super) fn remove_lost(&mut self, broker_id: i32) {
        self.remove_incomplete(broker_id);
        if self.target.replicas.len() > 1 && !self.target.lost_replicas.contains(&broker_id) {
            self.target.lost_replicas.push(broker_id);
        }
    }

    /// Makes a replica in `leader.rack` the preferred leader, if there is one that is not being removed.
    pub(super) fn prefer_leader_rack(&mut self) {
        let state = &mut self.target;
        let rack = self.config.leader_rack.as_deref();
        let is_wanted =
            |id: &i32| self.brokers.is_in_rack(*id, rack) && !state.removing_replicas.contains(id);
        if let Some(position) = state.replicas.iter().position(is_wanted) {
            state.replicas[..=position].rotate_right(1);
        }
    }

    /// Returns the new state, or `None` if nothing changes.
    pub(super) fn build(mut self) -> Option<PartitionState> {
        let brokers = self.brokers;
        let rack = self.config.leader_rack.as_deref();
        let leader = if self.config.is_diskless {
            brokers.diskless.place(&mut self.target, brokers, rack)
        } else {
            self.elect()
        };
        let old = self.old;
        let mut new = self.target;
        new.leader = leader.unwrap_or(NO_LEADER);
        if leader.is_some() {
            new.last_known_leader = NO_LEADER;
        }
        new.lost_replicas
            .retain(|id| new.replicas.contains(id) && !new.isr.contains(id));
        new.is_balancing &= new.is_reassigning();
        if new == *old && !self.must_raise_epoch && !self.must_raise_leader_epoch {
            return None;
        }
        // A removed replica deletes its log. If it is added again, its earlier fetches must no longer count.
        let is_new_epoch = new.leader != old.leader
            || self.must_raise_leader_epoch
            || !without(&old.replicas, &new.replicas).is_empty();
        new.leader_epoch = old.leader_epoch.saturating_add(is_new_epoch.into());
        new.partition_epoch = old.partition_epoch.saturating_add(1);
        Some(new)
    }

    /// Updates the replica lists, and returns the leader.
    fn elect(&mut self) -> Option<i32> {
        self.complete_reassignment();
        self.remove_degraded();
        self.update_elr();
        self.update_last_known_leader();
        let leader = self.clean_leader().or_else(|| self.unclean_leader());
        if let Some(leader) = leader.filter(|leader| !self.target.isr.contains(leader)) {
            self.restart_isr(leader);
        }
        leader
    }

    fn min_isr(&self) -> usize {
        self.target
            .effective_min_isr(self.config.min_insync_replicas)
            .max(1)
    }

    /// Completes a reassignment once the added replicas are in sync, and enough complete replicas remain.
    fn complete_reassignment(&mut self) {
        let state = &mut self.target;
        if is_recovering(state) {
            state.adding_replicas = without(&state.adding_replicas, &state.isr);
        }
        if !state.is_reassigning() {
            return;
        }
        let replicas = without(&state.replicas, &state.removing_replicas);
        let isr = without(&state.isr, &state.removing_replicas);
        let required = if state.adding_replicas.len() < state.removing_replicas.len() {
            // As in Kafka, a lower replication factor waits for all remaining replicas.
            replicas.len()
        } else {
            replicas
                .len()
                .min(usize::try_from(self.config.min_insync_replicas).unwrap_or(1))
        };
        if isr.len() >= required.max(1) && without(&state.adding_replicas, &isr).is_empty() {
            state.replicas = replicas;
            state.isr = isr;
            state.adding_replicas.clear();
            state.removing_replicas.clear();
        }
    }

    /// Removes degraded brokers from the ISR while it keeps its minimum size and a member that is not degraded.
    fn remove_degraded(&mut self) {
        let is_degraded = |id: &i32| self.brokers.health(*id) == Some(Health::Degraded);
        while self.target.isr.len() > self.min_isr()
            && let Some(index) = self.target.isr.iter().position(is_degraded)
            && !self.target.isr.iter().all(is_degraded)
        {
            self.target.isr.remove(index);
        }
    }

    /// Keeps former ISR members eligible while the ISR is too small for the high watermark to advance (KIP-966).
    fn update_elr(&mut self) {
        if self.target.isr.len() >= self.min_isr() {
            self.target.elr.clear();
            return;
        }
        let is_eligible = |id: &i32| {
            (self.old.isr.contains(id) || self.old.elr.contains(id))
                && !self.target.isr.contains(id)
                && self.incomplete != Some(*id)
        };
        self.target.elr = self
            .target
            .replicas
            .iter()
            .copied()
            .filter(is_eligible)
            .collect();
    }

    /// Chooses the replica to fall back on if every ISR and ELR member restarts uncleanly. It had all committed records,
    /// so it still has those that were durable.
    fn update_last_known_leader(&mut self) {
        let state = &self.target;
        let last = [self.old.leader, self.old.last_known_leader];
        let mut candidates = last.iter().chain(&state.elr).copied();
        let found =
            candidates.find(|id| state.replicas.contains(id) && !state.lost_replicas.contains(id));
        self.target.last_known_leader = found.unwrap_or(NO_LEADER);
    }

    /// Chooses the leader from the ISR, else from the ELR, else the last known leader.
    fn clean_leader(&self) -> Option<i32> {
        let state = &self.target;
        let last_known = [state.last_known_leader];
        let candidates: &[i32] = match (state.isr.is_empty(), state.elr.is_empty()) {
            (false, _) => &state.isr,
            (true, false) => &state.elr,
            (true, true) => &last_known,
        };
        let health = |id| self.brokers.health(id).filter(|_| candidates.contains(&id));
        let mut replicas = state.replicas.clone();
        if self.election != Election::Preferred {
            let rack = self.config.leader_rack.as_deref();
            replicas.sort_by_key(|id| !self.brokers.is_in_rack(*id, rack));
        }
        let best = self
            .brokers
            .best(replicas.into_iter().filter(|id| candidates.contains(id)))?;
        let is_best_healthy = health(best) == Some(Health::Healthy);
        let is_preferred =
            self.election == Election::Preferred && state.replicas.first() == Some(&best);
        let keeps_leader = match health(self.old.leader) {
            None => false,
            Some(Health::InMaintenance) => !is_best_healthy,
            Some(Health::Healthy | Health::Degraded) => !(is_preferred && is_best_healthy),
        };
        Some(if keeps_leader { self.old.leader } else { best })
    }

    /// Chooses any active replica if that is allowed, preferring those that still have a log.
    fn unclean_leader(&self) -> Option<i32> {
        let is_allowed = self.election == Election::Unclean
            || self.config.unclean_leader_election
            || mutant::is(Mutant::ElectedOutsideIsrAndElr);
        if !is_allowed {
            return None;
        }
        let state = &self.target;
        // The balancer's unfinished copy must not turn a short outage into a loss, so only an operator can elect it.
        let is_candidate =
            |id: &i32| self.election == Election::Unclean || !state.is_balancing_to(*id);
        let intact = without(&state.replicas, &state.lost_replicas);
        let best = self.brokers.best(intact.into_iter().filter(is_candidate));
        let others = state
            .replicas
            .iter()
            .copied()
            .filter(|id| Some(*id) != self.incomplete);
        best.or_else(|| self.brokers.best(others.filter(is_candidate)))
    }

    /// Makes a leader from outside the ISR its only member.
    fn restart_isr(&mut self, leader: i32) {
        let was_eligible = self.target.elr.contains(&leader);
        self.target.isr = smallvec![leader];
        self.complete_reassignment();
        if was_eligible {
            self.update_elr();
        } else {
            // The new leader's log now defines what is committed.
            self.target.elr.clear();
            // An adoption is incomplete while its followers are lost.
            let adopts_bucket = self.old.reset.is_some_and(|reset| reset.adopts_bucket)
                && !self.old.lost_replicas.is_empty();
            self.target.reset = Some(LogReset {
                leader_epoch: self.old.leader_epoch.saturating_add(1),
                adopts_bucket,
            });
        }
    }
}
