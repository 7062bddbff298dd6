//! The rules for a partition's leader, ISR and ELR, like Kafka's `PartitionChangeBuilder`.
//!
//! A caller creates a [`PartitionChange`], edits its replica lists, and calls
//! [`PartitionChange::build`], which elects the leader and raises the epochs. The leader comes from
//! the first of these sets that is not empty:
//!
//! 1. The ISR.
//! 2. The ELR (eligible leader replicas, KIP-966). While the ISR is below `min.insync.replicas`,
//!    the high watermark does not advance, so a replica that leaves the ISR then still has every
//!    committed record.
//! 3. The last known leader.
//!
//! If that set has no active broker, the partition has no leader, unless an unclean election is
//! allowed. A leader from outside the ISR is chosen by [comparing logs](super::report_round).
//!
//! A leader that is not fenced has acknowledged records with acks=1 that no follower has yet. If
//! the rules replace such a leader, it stays, and the partition is marked as *handing over*. The
//! rules are applied again when the leader [resigns](PartitionChange::resign).
//!
//! # Example
//!
//! With replicas 1, 2 and 3 and `min.insync.replicas=2`:
//!
//! ```text
//!   event                  leader  ISR     ELR
//!   (start)                1       1 2 3
//!   3 is fenced            1       1 2           commits continue, so 3 falls behind
//!   2 is fenced            1       1       2     commits stop, so 2 stays complete
//!   1 loses power          none            1 2
//!   1 restarts uncleanly   none            2     1 may have lost the end of its log
//!   2 returns              2       2
//!   1 and 3 catch up       2       1 2 3
//! ```
//!
//! If 2 had restarted uncleanly too, both sets would be empty, and the last known leader, 1, would
//! be elected.

use smallvec::SmallVec;
use tailwater_mutant::{self as mutant, Mutant};

use super::brokers::{ActiveBrokers, Health};
use super::diskless_return;
use super::report_round::{self, ReportRound};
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

/// A change to one partition. The caller edits the replica lists, and [`Self::build`] derives
/// everything else.
pub(super) struct PartitionChange<'a> {
    old: &'a PartitionState,
    config: &'a TopicConfig,
    brokers: &'a ActiveBrokers,
    /// The new state, which starts as a copy of the old state.
    pub(super) draft: PartitionState,
    pub(super) election: Election,
    /// Whether to raise the partition epoch even if nothing else changes, which invalidates ISR
    /// changes in flight.
    pub(super) must_raise_epoch: bool,
    /// Whether to raise the leader epoch even if the leader stays, which makes the leader forget
    /// its followers' progress.
    pub(super) must_raise_leader_epoch: bool,
    /// A broker that may lack committed records, and so cannot be in the ELR.
    incomplete: Option<i32>,
    /// The logs that the replicas have reported since the partition lost its leader.
    pub(super) round: Option<&'a ReportRound>,
    /// If the leader has resigned, the followers that have all the records that it acknowledged.
    successors: Option<&'a [i32]>,
    /// Whether the leader must remain the leader, a replica and a member of the ISR.
    keeps_leader: bool,
}

/// Returns the members of `ids` that are not in `excluded`.
pub(super) fn without(ids: &[i32], excluded: &[i32]) -> BrokerIds {
    ids.iter()
        .copied()
        .filter(|id| !excluded.contains(id))
        .collect()
}

/// Returns whether the partition is still getting its replicas back after the recovery of a lost
/// metadata quorum. A recovery lists the lost replicas as being added, which looks like a
/// reassignment that removes nothing.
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
            draft: old.clone(),
            election: Election::IfNeeded,
            must_raise_epoch: false,
            must_raise_leader_epoch: false,
            incomplete: None,
            round: None,
            successors: None,
            keeps_leader: false,
        }
    }

    /// Lets one of `successors` replace the leader, which has resigned.
    pub(super) fn resign(&mut self, successors: &'a [i32]) {
        self.successors = Some(successors);

        // A leader that could stay is handing over to the preferred replica.
        let leader = self.old.leader;
        if self.brokers.health(leader) == Some(Health::Healthy)
            && !self.old.removing_replicas.contains(&leader)
        {
            self.election = Election::Preferred;
        }
    }

    /// Removes a broker whose log is intact from the ISR. It may become an eligible leader replica.
    pub(super) fn remove_from_isr(&mut self, broker_id: i32) {
        self.draft.isr.retain(|id| *id != broker_id);
    }

    /// Removes a broker that may have lost the end of its log from the ISR and the ELR.
    pub(super) fn remove_incomplete(&mut self, broker_id: i32) {
        self.remove_from_isr(broker_id);
        self.incomplete = Some(broker_id);
    }

    /// Removes a broker that has lost its log from the ISR and the ELR. If there are other
    /// replicas, the broker also cannot be elected as the last known leader, because the others
    /// would truncate their logs to match.
    pub(super) fn remove_lost(&mut self, broker_id: i32) {
        self.remove_incomplete(broker_id);
        if self.draft.replicas.len() > 1 && !self.draft.lost_replicas.contains(&broker_id) {
            self.draft.lost_replicas.push(broker_id);
        }
    }

    /// Makes a replica in `leader.rack` the preferred leader, if there is one that is not being
    /// removed.
    pub(super) fn prefer_leader_rack(&mut self) {
        let state = &mut self.draft;
        let rack = self.config.leader_rack.as_deref();
        let is_wanted =
            |id: &i32| self.brokers.is_in_rack(*id, rack) && !state.removing_replicas.contains(id);
        if let Some(position) = state.replicas.iter().position(is_wanted) {
            state.replicas[..=position].rotate_right(1);
        }
    }

    /// Elects the leader and raises the epochs. Returns the new state, or `None` if nothing
    /// changes.
    pub(super) fn build(mut self) -> Option<PartitionState> {
        let brokers = self.brokers;
        let rack = self.config.leader_rack.as_deref();

        // A diskless partition has its records in object storage, so any broker can lead it and the
        // rules above do not apply.
        let leader = if self.config.is_diskless {
            diskless_return::place(&mut self.draft, self.election, brokers, rack)
        } else {
            self.elect_or_hand_over()
        };

        // Set the leader, and clear the fields that no longer apply.
        let old = self.old;
        let mut new = self.draft;
        new.leader = leader.unwrap_or(NO_LEADER);
        if leader.is_some() {
            new.last_known_leader = NO_LEADER;
        }
        new.lost_replicas
            .retain(|id| new.replicas.contains(id) && !new.isr.contains(id));

        // The flag says that the automatic balancer owns the reassignment, so it ends with the
        // reassignment.
        new.is_balancing &= new.is_reassigning();
        if new == *old && !self.must_raise_epoch && !self.must_raise_leader_epoch {
            return None;
        }

        // Removing a replica also starts a new leader epoch. The replica deletes its log, so its
        // earlier fetches must not count if it is added again.
        let has_removed_replica = !without(&old.replicas, &new.replicas).is_empty();
        let is_new_epoch =
            new.leader != old.leader || self.must_raise_leader_epoch || has_removed_replica;
        new.leader_epoch = if is_new_epoch {
            old.leader_epoch.saturating_add(1)
        } else {
            old.leader_epoch
        };
        new.partition_epoch = old.partition_epoch.saturating_add(1);
        Some(new)
    }

    /// Updates the replica lists, and returns the leader. If the rules replace a leader that has yet
    /// to resign, applies them again without replacing it.
    fn elect_or_hand_over(&mut self) -> Option<i32> {
        let current = self.old.leader;
        let edited = self.draft.clone();
        let leader = self.elect();

        // A leader from outside the ISR is not following, so there is nobody to hand over to.
        let successor = leader.filter(|id| *id != current && edited.isr.contains(id));
        if successor.is_some_and(|id| self.needs_resignation_for(id)) {
            self.draft = edited;
            self.keep_leader();
            self.draft.is_handing_over = true;
            return self.elect();
        }

        // A leader that has resigned makes acks=1 wait for the rest of its epoch, so start another
        // epoch even if the leader stays.
        let has_ended = leader != Some(current) || self.successors.is_some();
        if self.draft.is_handing_over && has_ended {
            self.draft.is_handing_over = false;
            self.must_raise_leader_epoch = true;
        }
        leader
    }

    /// Returns whether electing `successor` now could lose records that the leader has acknowledged
    /// and could still pass on.
    fn needs_resignation_for(&self, successor: i32) -> bool {
        let current = self.old.leader;
        self.brokers.can_report
            && self.brokers.is_unfenced(current)
            && self.incomplete != Some(current)
            && !self.is_successor(successor)
    }

    fn is_successor(&self, id: i32) -> bool {
        self.successors.is_some_and(|ids| ids.contains(&id))
    }

    /// Undoes the caller's removal of the leader from the ISR, and postpones its removal from the
    /// replicas.
    fn keep_leader(&mut self) {
        self.keeps_leader = true;
        let leader = self.old.leader;
        let state = &mut self.draft;
        if !state.replicas.contains(&leader) {
            state.replicas.push(leader);
            state.removing_replicas.push(leader);
        }
        if !state.isr.contains(&leader) {
            state.isr.insert(0, leader);
        }
    }

    /// Updates the replica lists, and returns the leader.
    fn elect(&mut self) -> Option<i32> {
        // Only the leader of a handover can be in the ISR while it is shutting down.
        let current = self.old.leader;
        if !self.keeps_leader && self.brokers.health(current).is_none() {
            self.remove_from_isr(current);
        }

        self.complete_reassignment();
        self.remove_degraded();
        self.update_elr();
        self.update_last_known_leader();
        if self.keeps_leader {
            return Some(current);
        }

        let leader = if self.needs_reports() {
            self.leader_by_reports()
        } else {
            self.clean_leader().or_else(|| self.unclean_leader())
        };
        if let Some(leader) = leader
            && !self.draft.isr.contains(&leader)
        {
            self.restart_isr(leader);
        }
        leader
    }

    /// Returns whether the election must compare the replicas' logs.
    fn needs_reports(&self) -> bool {
        self.draft.isr.is_empty()
            && self.brokers.can_report
            && report_round::candidates(&self.draft).len() > 1
            && !mutant::is_injected(Mutant::ElectionIgnoresLogs)
    }

    /// Chooses the leader of a partition whose ISR is empty, unless more reports are awaited.
    fn leader_by_reports(&mut self) -> Option<i32> {
        let state = &self.draft;
        let no_reports = ReportRound::default();
        let round = self.round.unwrap_or(&no_reports);

        // An operator's unclean election waits for nothing, and an automatic one waits only for the
        // replicas that are running.
        let is_complete = round.has_heard_live_replicas(state, self.brokers)
            && (self.allows_unclean() || round.has_enough_copies(state, self.brokers));
        if !is_complete && self.election != Election::Unclean {
            return None;
        }

        let mut active = self.replicas_by_rack();
        active.retain(|id| self.brokers.health(*id).is_some());
        active.sort_by_key(|id| self.brokers.health(*id));
        let Some(winner) = round.winner(state, self.config, &active) else {
            let may_guess = self.allows_unclean();
            let guess = self.clean_leader().filter(|_| may_guess);
            return guess.or_else(|| self.unclean_leader());
        };

        // A log that contains an ELR member's log has all committed records too.
        if !state.elr.is_empty() && !state.elr.contains(&winner) {
            self.draft.elr.push(winner);
        }
        Some(winner)
    }

    fn min_isr(&self) -> usize {
        self.draft
            .effective_min_isr(self.config.min_insync_replicas)
            .max(1)
    }

    /// Completes a reassignment once the added replicas are in sync, and enough complete replicas
    /// remain.
    fn complete_reassignment(&mut self) {
        let leader = self.old.leader;
        let state = &mut self.draft;

        // After a recovery, each restored replica is complete as soon as it is in the ISR, without
        // waiting for the others.
        if is_recovering(state) {
            state.adding_replicas = without(&state.adding_replicas, &state.isr);
        }
        let removes_leader = state.removing_replicas.contains(&leader);
        if !state.is_reassigning() || (removes_leader && self.keeps_leader) {
            return;
        }

        // Work out the replicas and the ISR as they would be after completion.
        let replicas = without(&state.replicas, &state.removing_replicas);
        let isr = without(&state.isr, &state.removing_replicas);
        let awaited_handover = removes_leader && state.is_handing_over;
        let is_shrinking = state.adding_replicas.len() < state.removing_replicas.len();
        let required = if is_shrinking && !awaited_handover {
            // As in Kafka, a lower replication factor waits for all remaining replicas.
            replicas.len()
        } else {
            let min_isr = usize::try_from(self.config.min_insync_replicas).unwrap_or(1);
            replicas.len().min(min_isr)
        };

        let are_added_in_sync = without(&state.adding_replicas, &isr).is_empty();
        if are_added_in_sync && isr.len() >= required.max(1) {
            state.replicas = replicas;
            state.isr = isr;
            state.adding_replicas.clear();
            state.removing_replicas.clear();
        }
    }

    /// Removes *degraded* brokers, whose disk is full or stalled, from the ISR. Stops when the ISR
    /// is at its minimum size, and removes nobody if all members are degraded.
    fn remove_degraded(&mut self) {
        let is_degraded = |id: &i32| self.brokers.health(*id) == Some(Health::Degraded);
        let may_leave =
            |id: &i32| is_degraded(id) && !(self.keeps_leader && *id == self.old.leader);
        while self.draft.isr.len() > self.min_isr()
            && let Some(index) = self.draft.isr.iter().position(may_leave)
            && !self.draft.isr.iter().all(is_degraded)
        {
            self.draft.isr.remove(index);
        }
    }

    /// Keeps former ISR members eligible while the ISR is too small for the high watermark to
    /// advance (KIP-966).
    fn update_elr(&mut self) {
        if self.draft.isr.len() >= self.min_isr() {
            self.draft.elr.clear();
            return;
        }

        let is_eligible = |id: &i32| {
            (self.old.isr.contains(id) || self.old.elr.contains(id))
                && !self.draft.isr.contains(id)
                && self.incomplete != Some(*id)
        };
        self.draft.elr = self
            .draft
            .replicas
            .iter()
            .copied()
            .filter(is_eligible)
            .collect();
    }

    /// Chooses the replica to fall back on if every ISR and ELR member restarts uncleanly. That
    /// replica once had all committed records, so it still has the ones that were durable.
    fn update_last_known_leader(&mut self) {
        let state = &self.draft;
        let last = [self.old.leader, self.old.last_known_leader];
        let mut candidates = last.iter().chain(&state.elr).copied();
        let found =
            candidates.find(|id| state.replicas.contains(id) && !state.lost_replicas.contains(id));
        self.draft.last_known_leader = found.unwrap_or(NO_LEADER);
    }

    /// Chooses the leader from the ISR, or else from the ELR, or else the last known leader.
    /// Returns `None` if the first of these sets that is not empty has no active broker.
    fn clean_leader(&self) -> Option<i32> {
        let state = &self.draft;
        let last_known = [state.last_known_leader];
        let candidates: &[i32] = if !state.isr.is_empty() {
            &state.isr
        } else if !state.elr.is_empty() {
            &state.elr
        } else {
            &last_known
        };

        // Find the healthiest candidate. Among equals, a resigned leader's successors come first,
        // unless the preferred replica is being asked for.
        let mut replicas = self.replicas_by_rack();
        if self.election != Election::Preferred {
            replicas.sort_by_key(|id| !self.is_successor(*id));
        }
        let best = self
            .brokers
            .best(replicas.into_iter().filter(|id| candidates.contains(id)))?;

        let current = self.old.leader;
        if !candidates.contains(&current) {
            return Some(best);
        }

        // An active leader hands over to a healthier broker, or to a healthy preferred replica that
        // is being elected. A degraded leader may still be in an ISR of the minimum size, where
        // another leader can at least accept writes with acks=1.
        let is_best_healthy = self.brokers.health(best) == Some(Health::Healthy);
        let is_preferred =
            self.election == Election::Preferred && state.replicas.first() == Some(&best);
        let hands_over = match self.brokers.health(current) {
            None => true,
            Some(Health::InMaintenance) => is_best_healthy,
            Some(Health::Degraded) => self.brokers.health(best) != Some(Health::Degraded),
            Some(Health::Healthy) => is_preferred && is_best_healthy,
        };
        Some(if hands_over { best } else { current })
    }

    /// Returns the replicas in their order, except that those in `leader.rack` come first unless the
    /// preferred replica is being asked for.
    fn replicas_by_rack(&self) -> BrokerIds {
        let mut replicas = self.draft.replicas.clone();
        if self.election != Election::Preferred {
            let rack = self.config.leader_rack.as_deref();
            replicas.sort_by_key(|id| !self.brokers.is_in_rack(*id, rack));
        }
        replicas
    }

    fn allows_unclean(&self) -> bool {
        // The mutant is a deliberate bug, which only the simulator's self-test enables.
        self.election == Election::Unclean
            || self.config.unclean_leader_election
            || mutant::is_injected(Mutant::ElectedOutsideIsrAndElr)
    }

    /// Chooses any active replica if an unclean election is allowed, preferring the longest log.
    fn unclean_leader(&self) -> Option<i32> {
        if !self.allows_unclean() {
            return None;
        }

        // A replica that the balancer is still copying may have only a small part of the log.
        // Electing it automatically would turn a short outage into a loss, so only an operator can
        // elect it.
        let state = &self.draft;
        let is_candidate =
            |id: &i32| self.election == Election::Unclean || !state.is_balancing_to(*id);
        let mut intact = without(&state.replicas, &state.lost_replicas);
        intact.retain(|id| is_candidate(id) && self.brokers.health(*id).is_some());
        intact.sort_by_key(|id| self.brokers.health(*id));
        let longest = self
            .round
            .and_then(|round| round.longest(intact.iter().copied()));
        if let Some(best) = longest.map(|(id, _)| id).or(intact.first().copied()) {
            return Some(best);
        }

        // As a last resort, elect a lost replica, but not the broker that this change is removing.
        let others = state
            .replicas
            .iter()
            .copied()
            .filter(|id| Some(*id) != self.incomplete);
        self.brokers.best(others.filter(is_candidate))
    }

    /// Makes a leader from outside the ISR the only member of the ISR. Unless the leader comes from
    /// the ELR, this is recorded as a break in the partition's history.
    fn restart_isr(&mut self, leader: i32) {
        let was_eligible = self.draft.elr.contains(&leader);
        self.draft.isr = SmallVec::from([leader]);
        self.complete_reassignment();

        if was_eligible {
            self.update_elr();
        } else {
            // The new leader's log now defines what is committed.
            self.draft.elr.clear();
            // An earlier reset may have told the leader to *adopt the bucket*, that is, to replace
            // its log with the records in object storage. That work is unfinished while followers
            // are still marked as lost, so pass the instruction on to the new leader.
            let adopts_bucket = self.old.reset.is_some_and(|reset| reset.adopts_bucket)
                && !self.old.lost_replicas.is_empty();
            self.draft.reset = Some(LogReset {
                leader_epoch: self.old.leader_epoch.saturating_add(1),
                adopts_bucket,
            });
        }
    }
}
