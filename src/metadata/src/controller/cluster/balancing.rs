//! Connects the controller to the *balancer*, which moves replicas automatically, and validates the
//! balancer's configuration.
//!
//! In each round, [`Controller::observe`] gives the balancer a copy of the state. The balancer
//! plans on another thread, so the state may change meanwhile. [`Controller::apply_balancing`]
//! therefore checks each of its decisions again before it starts or abandons a reassignment.

use std::collections::{BTreeMap, BTreeSet};

use super::brokers::{ActiveBrokers, Health};
use super::partition_change::{Election, PartitionChange, without};
use super::{PendingStates, diskless, reassignment};
use crate::balancer::{self, Action, Change, LoadReport, Observation};
use crate::config::{BrokerScope, LEADER_RACK_CONFIG, Overrides};
use crate::{Controller, MetadataError, MetadataRecord, NO_LEADER, PartitionState, Topic};

impl Controller {
    /// Combines the brokers' `reports`, by broker ID, with the current state into the input of a
    /// balancer's round.
    ///
    /// # Panics
    /// Panics on a standalone broker.
    pub fn observe(&self, reports: BTreeMap<i32, LoadReport>) -> Observation {
        let sessions = &self.control().sessions;
        let ids = self.brokers().map(|broker| broker.identity.id);
        Observation {
            image: self.state.image().clone(),
            degraded: BTreeSet::from_iter(ids.filter(|id| sessions.is_degraded(*id))),
            has_bucket_outage: sessions.has_bucket_outage(),
            reports,
            now: sessions.now(),
        }
    }

    /// Applies the balancer's `changes`, and removes from the list the changes that no longer fit
    /// the state. The returned records have already been applied.
    ///
    /// # Panics
    /// Panics on a standalone broker.
    pub fn apply_balancing(&mut self, changes: &mut Vec<Change>) -> Vec<MetadataRecord> {
        let brokers = self.active_brokers();
        let mut pending = PendingStates::default();
        changes.retain(|change| {
            let Some(topic) = self.state.image().topic_by_id(change.topic_id) else {
                return false;
            };
            let Some(state) = self.balanced_state(topic, change, &brokers) else {
                return false;
            };
            let index = change.partition.partition;
            pending.set(topic, index, state);
            true
        });

        let mut records = Vec::new();
        self.write_pending(pending, &mut records);
        records
    }

    /// Returns a partition's state after `change`, or `None` if the change is outdated, is no
    /// longer allowed or has no effect.
    fn balanced_state(
        &self,
        topic: &Topic,
        change: &Change,
        brokers: &ActiveBrokers,
    ) -> Option<PartitionState> {
        let index = change.partition.partition;
        let old = topic.state(index)?;
        if old.partition_epoch != change.partition_epoch || old.leader == NO_LEADER {
            return None;
        }

        let mut new = PartitionChange::new(old, &topic.config, brokers);
        match &change.action {
            Action::Abandon(added) => abandon(&mut new.draft, added),
            Action::Reassign(target) => {
                let added = without(target, &old.replicas);
                let is_healthy = |id: &i32| brokers.health(*id) == Some(Health::Healthy);
                if !balancer::is_enabled(self.state.image()) || !added.iter().all(is_healthy) {
                    return None;
                }
                self.check_not_cordoned(&added).ok()?;
                if topic.config.is_diskless {
                    diskless::check_target(target, brokers).ok()?;
                }

                // Start an ordinary reassignment that may not change the replication factor, and
                // mark it as the balancer's own.
                reassignment::start(&mut new.draft, target, false).ok()?;
                new.draft.is_balancing = true;
                if target.first() != old.replicas.first() {
                    new.election = Election::Preferred;
                }
            }
        }
        new.build()
    }

    /// Checks the `balancer.*` keys among new dynamic broker `values`.
    pub(in crate::controller) fn check_balancer_keys(
        &self,
        scope: BrokerScope,
        values: &Overrides,
    ) -> Result<(), MetadataError> {
        let Some(key) = values.keys().find(|key| key.starts_with("balancer.")) else {
            return Ok(());
        };
        if scope != BrokerScope::AllBrokers {
            let message = format!("{key} can be set only for all brokers.");
            return Err(MetadataError::InvalidConfig(message));
        }

        // A standalone broker rejects a change that turns the balancer on.
        match values.get("balancer.mode").map(String::as_str) {
            None | Some("off") => Ok(()),
            Some(mode)
                if !self.is_clustered()
                    && self.state.image().settings().value("balancer.mode") != Some(mode) =>
            {
                Err(MetadataError::InvalidConfig(format!(
                    "balancer.mode={mode} needs a cluster, but this broker is standalone."
                )))
            }
            Some(_) => Ok(()),
        }
    }

    /// Checks `leader.rack` in a topic's `new` overrides. A changed value must be the rack of a
    /// registered broker.
    pub(in crate::controller) fn check_leader_rack(
        &self,
        old: &Overrides,
        new: &Overrides,
    ) -> Result<(), MetadataError> {
        let Some(rack) = new.get(LEADER_RACK_CONFIG) else {
            return Ok(());
        };
        let racks = BTreeSet::from_iter(
            self.brokers()
                .filter_map(|broker| broker.identity.rack.as_ref()),
        );
        if rack.is_empty() || old.get(LEADER_RACK_CONFIG) == Some(rack) || racks.contains(rack) {
            return Ok(());
        }

        let reason = if self.is_clustered() {
            format!(
                "the registered brokers have the racks {:?}",
                Vec::from_iter(racks)
            )
        } else {
            "this broker is standalone".to_owned()
        };
        Err(MetadataError::InvalidConfig(format!(
            "{LEADER_RACK_CONFIG}={rack} would have no effect, because {reason}."
        )))
    }
}

/// Stops adding the `added` replicas. Each gives its place in the replica list back to a replica
/// that was being removed. Unlike a cancellation, this keeps the other added replicas, so the ISR
/// and the ELR never shrink.
///
/// For example, a move from `1 2 3` to `1 4 5` abandons 5. If 3 is the replica that is kept, the
/// move continues towards `1 4 3`.
fn abandon(state: &mut PartitionState, added: &[i32]) {
    // Sort the in-sync replicas last, so that they are the first to be kept.
    state
        .removing_replicas
        .sort_by_key(|id| (state.isr.contains(id), state.elr.contains(id)));

    for &dropped in added {
        let Some(kept) = state.removing_replicas.pop() else {
            return;
        };
        state.adding_replicas.retain(|id| *id != dropped);
        state.replicas.retain(|id| *id != kept);
        for id in state.replicas.iter_mut().filter(|id| **id == dropped) {
            *id = kept;
        }
    }
}
