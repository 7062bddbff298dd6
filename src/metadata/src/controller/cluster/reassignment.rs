//! Starts and cancels reassignments (KIP-455). [`PartitionChange`] completes them.
//!
//! During a reassignment, a partition has both its old and its new replicas, so it never has fewer
//! complete copies than before. The *target* is the replica list that the partition should have at
//! the end. This example moves a replica from broker 3 to broker 4:
//!
//! ```text
//!   event                replicas   adding   removing   ISR
//!   (start)              1 2 3                          1 2 3
//!   target is 1 2 4      1 2 4 3    4        3          1 2 3
//!   4 joins the ISR      1 2 4                          1 2 4
//! ```
//!
//! The ISR change that adds broker 4 also completes the reassignment. Cancelling before then drops
//! broker 4 instead of broker 3.

use super::brokers::ActiveBrokers;
use super::partition_change::{PartitionChange, is_recovering, without};
use super::{PendingStates, REPLICAS_MAX, Records, diskless};
use crate::cluster_request::AlterReassignmentsRequest;
use crate::{BrokerIds, Controller, MetadataError, PartitionState, Topic};

impl Controller {
    /// Handles AlterPartitionReassignments. An entry with a target starts a reassignment, and an
    /// entry without a target cancels one. Returns one result for each entry, in order.
    pub(in crate::controller) fn alter_reassignments(
        &mut self,
        request: &AlterReassignmentsRequest,
        records: &mut Records,
    ) -> Vec<Result<(), MetadataError>> {
        let brokers: Option<ActiveBrokers> = self.is_clustered().then(|| self.active_brokers());
        let mut pending = PendingStates::default();
        let mut reassign = |name: &str, index: i32, target: Option<&BrokerIds>| {
            let topic = self.topic_with_partition(name, index)?;
            if let Some(target) = target {
                self.check_assignment(target, None)?;
            }
            let Some(brokers) = &brokers else {
                // On a standalone broker, the only valid target is the current assignment, and
                // there is nothing to cancel.
                return match target {
                    Some(_) => Ok(()),
                    None => Err(MetadataError::NoReassignmentInProgress),
                };
            };

            let state = pending.get(topic, index)?;
            let mut change = PartitionChange::new(state, &topic.config, brokers);
            if let Some(target) = target {
                // A diskless partition has its records in object storage and moves at once, so its
                // new broker must be able to take over now.
                if topic.config.is_diskless && *target != state.replicas {
                    diskless::check_target(target, brokers)?;
                }

                // A broker that an operator has cordoned may keep its replicas, but gets no new
                // ones.
                self.check_not_cordoned(&without(target, &state.replicas))?;
                start(
                    &mut change.draft,
                    target,
                    request.allow_replication_factor_change,
                )?;
            } else {
                cancel(&mut change.draft, topic, index)?;
            }

            // Derive the leader and the epochs from the draft. `None` means that nothing has
            // changed.
            if let Some(new) = change.build() {
                pending.set(topic, index, new);
            }
            Ok(())
        };

        let entries = request.reassignments.iter();
        let results = entries
            .map(|(name, index, target)| reassign(name, *index, target.as_ref()))
            .collect();
        self.write_pending(pending, records);
        results
    }
}

/// Edits `state` to start a reassignment to the replicas `target`, or to replace the target of the
/// ongoing reassignment.
pub(super) fn start(
    state: &mut PartitionState,
    target: &BrokerIds,
    may_change_factor: bool,
) -> Result<(), MetadataError> {
    let factor = without(&state.replicas, &state.removing_replicas).len();
    if !may_change_factor && target.len() != factor {
        return Err(MetadataError::InvalidReplicationFactor(format!(
            "The replication factor is changed from {factor} to {}",
            target.len()
        )));
    }
    let removing = without(&state.replicas, target);
    if removing.len() > REPLICAS_MAX {
        return Err(MetadataError::InvalidReplicaAssignment(format!(
            "A reassignment removes at most {REPLICAS_MAX} replicas. Cancel the ongoing one first."
        )));
    }

    // A replica that an earlier target was adding is still being added if the new target keeps it.
    let original = without(&state.replicas, &state.adding_replicas);
    state.adding_replicas = without(target, &original);
    state.replicas = target.iter().chain(&removing).copied().collect();
    state.removing_replicas = removing;

    // The flag says that the automatic balancer owns the reassignment and may abandon it. Clear the
    // flag, so that an operator's request takes the move over. When the balancer is the caller, it
    // sets the flag again afterwards.
    state.is_balancing = false;

    // The target also replaces the broker to which a diskless partition was to return.
    state.displaced_from = None;
    Ok(())
}

/// Cancels a reassignment by dropping the replicas that it was adding. Fails if only those replicas
/// are known to have all committed records, unless unclean elections are enabled.
fn cancel(state: &mut PartitionState, topic: &Topic, index: i32) -> Result<(), MetadataError> {
    if !state.is_reassigning() {
        return Err(MetadataError::NoReassignmentInProgress);
    }
    if is_recovering(state) {
        return Err(MetadataError::InvalidReplicaAssignment(format!(
            "The replicas of {}:{index} are being restored after a recovery. Assign other \
             replicas instead of cancelling.",
            topic.name
        )));
    }

    // Check that the remaining replicas can elect a leader without an unclean election. An election
    // chooses from the ISR, and then from the ELR (eligible leader replicas, KIP-966), so one of
    // the remaining replicas must be in either set. If both sets are empty, the election falls back
    // on the last known leader, which must then not be among the dropped replicas.
    let replicas = without(&state.replicas, &state.adding_replicas);
    let is_complete = |id: &i32| state.isr.contains(id) || state.elr.contains(id);
    let are_isr_and_elr_empty = state.isr.is_empty() && state.elr.is_empty();
    let is_clean = replicas.iter().any(is_complete)
        || (are_isr_and_elr_empty && !state.adding_replicas.contains(&state.last_known_leader));
    if !is_clean && !topic.config.unclean_leader_election {
        return Err(MetadataError::InvalidReplicaAssignment(format!(
            "Unable to revert partition assignment for {}:{index} because it would require an \
             unclean leader election.",
            topic.name
        )));
    }

    state.isr = without(&state.isr, &state.adding_replicas);
    state.replicas = replicas;
    state.adding_replicas.clear();
    state.removing_replicas.clear();
    Ok(())
}
