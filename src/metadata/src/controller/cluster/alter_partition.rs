//! Handles the ISR changes that brokers request.
//!
//! With AlterPartition (KIP-497), a leader proposes a new ISR. The controller checks the proposal's
//! epochs and members, and responds with the new state. With ReportLostReplicas, a broker says that
//! its own logs are corrupt, and leaves their ISR and ELR (eligible leader replicas, KIP-966).
//!
//! A broker is *active* if it is neither fenced nor shutting down, and *degraded* if its disk is
//! full or stalled.

use tailwater_mutant::{self as mutant, Mutant};

use super::brokers::{ActiveBrokers, Health};
use super::partition_change::PartitionChange;
use super::{PendingStates, Records};
use crate::cluster_request::{
    AlterPartitionRequest, AlterPartitionResponse, IsrChange, IsrMember, ReportLostReplicasRequest,
};
use crate::{BrokerIds, Controller, MetadataError, PartitionState, Topic};

impl Controller {
    /// Handles a leader's proposed ISR changes. Each partition succeeds or fails on its own.
    pub(in crate::controller) fn alter_partition(
        &mut self,
        request: &AlterPartitionRequest,
        records: &mut Records,
    ) -> AlterPartitionResponse {
        self.check_broker_epoch(request.broker_id, request.broker_epoch)?;
        let brokers = self.active_brokers();
        let mut pending = PendingStates::default();
        let changes = request.changes.iter();
        let results = changes
            .map(|change| self.alter_isr(request.broker_id, change, &brokers, &mut pending))
            .collect();
        self.write_pending(pending, records);
        Ok(results)
    }

    /// Applies one proposal, and returns the partition's new state. That state begins a handover if
    /// the change completes a reassignment, or if it gives a successor to a leader that is degraded
    /// or in maintenance.
    fn alter_isr(
        &self,
        leader: i32,
        proposal: &IsrChange,
        brokers: &ActiveBrokers,
        pending: &mut PendingStates,
    ) -> Result<PartitionState, MetadataError> {
        let topic = self.state.image().topic_by_id(proposal.topic_id);
        let topic = topic.ok_or(MetadataError::UnknownTopicId)?;
        let state = pending.get(topic, proposal.partition)?;
        let isr = check_proposal(leader, proposal, state)?;

        let is_eligible = self.are_members_eligible(proposal, topic, state, brokers);

        // The draft keeps the old ISR if a member is rejected.
        let mut change = PartitionChange::new(state, &topic.config, brokers);
        if is_eligible {
            change.draft.isr = isr;
        }

        // Raise the partition epoch even when rejecting the members, so that a delayed copy of this
        // request is never accepted. After any response, the leader stops waiting for the proposed
        // members, and commits records without them. A late copy would then put a replica into the
        // ISR that lacks committed records.
        change.must_raise_epoch = !is_eligible || change.draft.isr != state.isr;
        let Some(new) = change.build() else {
            return Ok(state.clone());
        };
        pending.set(topic, proposal.partition, new.clone());

        if !is_eligible {
            return Err(MetadataError::IneligibleReplica);
        }
        Ok(new)
    }

    /// Returns whether all members are active (KIP-841) and have their current broker epoch
    /// (KIP-903). A degraded broker may join only an ISR that is below its minimum size.
    fn are_members_eligible(
        &self,
        proposal: &IsrChange,
        topic: &Topic,
        state: &PartitionState,
        brokers: &ActiveBrokers,
    ) -> bool {
        let is_below_min =
            state.isr.len() < state.effective_min_isr(topic.config.min_insync_replicas);
        proposal.new_isr.iter().all(|member| {
            let id = member.id;
            let epoch = member.broker_epoch;
            let is_member = state.isr.contains(&id);

            // A leader may send -1 as the epoch of a broker that is in the ISR already. The mutant
            // is a deliberate bug, which only the simulator's self-test enables.
            let is_current = self.broker(id).is_some_and(|broker| broker.epoch == epoch)
                || (is_member && epoch == -1)
                || mutant::is_injected(Mutant::StaleBrokerEpochJoinsIsr);
            let may_join = |health| health != Health::Degraded || is_member || is_below_min;
            // A leader that is shutting down stays in the ISR until it has handed over.
            is_current && (id == state.leader || brokers.health(id).is_some_and(may_join))
        })
    }

    /// Removes a broker's corrupt replicas from their ISR and ELR. Skips a partition if the broker
    /// is not among its replicas, or is its only replica.
    pub(in crate::controller) fn report_lost_replicas(
        &mut self,
        request: &ReportLostReplicasRequest,
        records: &mut Records,
    ) -> Result<(), MetadataError> {
        self.check_broker_epoch(request.broker_id, request.broker_epoch)?;
        let brokers = self.active_brokers();
        let mut pending = PendingStates::default();
        for &(topic_id, partition) in &request.partitions {
            if let Some(topic) = self.state.image().topic_by_id(topic_id)
                && let Some(state) = topic.state(partition)
                && state.replicas.len() > 1
                && state.replicas.contains(&request.broker_id)
            {
                let mut change = PartitionChange::new(state, &topic.config, &brokers);
                change.remove_lost(request.broker_id);
                // Raise the leader epoch, so that the leader does not add the replica to the ISR
                // again because of an earlier fetch. The broker epoch cannot prevent that, because
                // it stays the same.
                change.must_raise_leader_epoch = true;
                if let Some(new) = change.build() {
                    pending.set(topic, partition, new);
                }
            }
        }
        self.write_pending(pending, records);
        Ok(())
    }
}

/// Checks a proposal against the partition's state, in Kafka's order. Returns the proposed ISR.
fn check_proposal(
    leader: i32,
    proposal: &IsrChange,
    state: &PartitionState,
) -> Result<BrokerIds, MetadataError> {
    let invalid = |message: &str| Err(MetadataError::InvalidRequest(message.to_owned()));

    // A leader with newer epochs has heard from a newer controller.
    if proposal.leader_epoch > state.leader_epoch
        || proposal.partition_epoch > state.partition_epoch
    {
        return Err(MetadataError::NotController);
    }
    if proposal.leader_epoch < state.leader_epoch {
        return Err(MetadataError::FencedLeaderEpoch);
    }
    if leader != state.leader {
        return invalid("Only the leader may change the ISR.");
    }
    if proposal.partition_epoch < state.partition_epoch {
        return Err(MetadataError::InvalidUpdateVersion);
    }

    let mut isr = BrokerIds::new();
    for IsrMember { id, .. } in &proposal.new_isr {
        if !state.replicas.contains(id) || isr.contains(id) {
            return invalid("The members of the ISR must be distinct replicas of the partition.");
        }
        isr.push(*id);
    }
    if !isr.contains(&leader) {
        return invalid("The ISR must include the leader.");
    }
    Ok(isr)
}
