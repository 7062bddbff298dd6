//! The role changes of a replica in a cluster, and its ISR changes as the leader.
//!
//! The controller decides who leads and who is in sync, and [`Partition::apply_state`] adopts each
//! of its decisions. A leader only proposes ISR changes: the broker sends
//! [`Partition::isr_proposal`] to the controller, and passes the response to
//! [`Partition::apply_committed_isr`]. The rules for proposals are in the `isr` module.
//!
//! A replica leads exactly while its `replica.isr` is `Some`. Being elected is not always enough: a
//! replica that may lack records must first read the *bucket* (object storage). That is always so
//! for a *diskless* partition, whose local log is only a cache of the bucket.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use tailwater_metadata::PartitionState;
use tailwater_metadata::cluster_request::{IsrChange, IsrMember};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Counter, count_many};

use crate::election::Handover;
use crate::isr::Isr;
use crate::role::isr_timeouts;
use crate::{Acks, Partition, PartitionError};

/// The replication state of a replica in a cluster, for the admin API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicationStats {
    /// Whether this replica leads the partition.
    pub is_leader: bool,
    /// The broker ID of the leader, or -1 if there is none.
    pub leader: i32,
    /// The number of replicas, without those that a reassignment is adding.
    pub replication_factor: usize,
    /// The size of the committed ISR.
    pub isr_size: usize,
    /// The effective `min.insync.replicas`.
    pub min_isr: usize,
    /// On the leader, the most records that a follower lacks, among those that have fetched in this
    /// leader epoch.
    pub follower_lag_max: i64,
}

impl Partition {
    /// Adopts the controller's state of the partition, unless a newer one is known. Does not wait
    /// for the disk.
    ///
    /// A new leader epoch fails all pending [commit waits](Self::wait_committed). If this replica
    /// is to lead while its log is being truncated or moved, it does so afterwards, and is
    /// then listed in [`deferred_leaders`](crate::ReplicaContext::deferred_leaders).
    pub fn apply_state(&self, state: &PartitionState) {
        let Some(mut replica) = self.replica() else {
            return;
        };
        if state.partition_epoch <= replica.state.partition_epoch {
            return;
        }

        let before = std::mem::replace(&mut replica.state, state.clone());

        // Remember whether this log is known to be current, which spares it the comparison with the
        // bucket when it is elected. Sharing the ISR with another replica shows that. A new *reset*
        // (a break in the history, such as an unclean election) voids what was known.
        let is_still_current = replica.has_been_in_sync && before.reset == state.reset;
        let shares_isr = state.isr.len() > 1 && state.isr.contains(&replica.context.broker_id());
        replica.has_been_in_sync = is_still_current || shares_isr;

        // Within a leader epoch the role stays the same, so only update the ISR.
        if (before.leader_epoch, before.leader) == (state.leader_epoch, state.leader) {
            let now = replica.context.clock();
            if let Some(isr) = &mut replica.isr {
                let changes = isr.commit(state, now);
                count_many(Counter::IsrExpands, changes.added);
                count_many(Counter::IsrShrinks, changes.removed);
                count_many(Counter::IsrFastShrinks, changes.removed_fast);
            }
            drop(replica);

            let high_watermark = self.high_watermark();
            self.update_min_isr_and_advance();

            // If a removal advanced the high watermark, the pending requests were waiting for the
            // removed follower. Record it as their slowest follower.
            if self.high_watermark() > high_watermark
                && let Some(removed) = before.isr.iter().find(|id| !state.isr.contains(id))
                && let Some(mut replica) = self.replica()
            {
                replica.record_ack(*removed);
            }
            return;
        }

        // A new leader epoch has begun. End the previous role.
        replica.isr = None;
        replica.early_acks.handover = None;
        self.leave_journal();
        self.is_behind_bucket.set(false);
        replica.leader_high_watermark = 0;
        replica.schedule_check(self, None);
        drop(replica);
        if !mutant::is_injected(Mutant::WaitOutlivesLeaderEpoch) {
            self.fail_commit_waits();
        }

        // Take the new role. `begin_leading` does nothing on a follower.
        self.log().observe_epoch(state.leader_epoch);
        self.begin_leading();
        self.wake_all();
        self.advance();
    }

    /// Starts the current leader epoch if this replica is its leader and is able to. Returns
    /// whether it did.
    pub(crate) fn begin_leading(&self) -> bool {
        let Some(mut replica) = self.replica() else {
            return false;
        };
        let state = &replica.state;
        if !replica.is_waiting_to_lead() || self.check_available().is_err() || self.is_moving() {
            return false;
        }

        // Some leaders must read the bucket first. This function is called again when they have
        // done so.
        if self.is_recovering() {
            self.request_takeover();
            return false;
        }
        if self.pending_bucket_check(&replica).is_some() {
            tracing::debug!(
                partition = %self.name(),
                "elected; checking remote storage before leading"
            );
            replica.context.unchecked_leaders.push(self.tp());
            return false;
        }

        // Begin the epoch in the log, unless the topic mirrors another cluster and uses that
        // cluster's epochs. The start of the epoch need not be durable before serving, because no
        // process leads twice in one epoch.
        if self.topic().followed().is_none()
            && let Err(error) = self.log().begin_epoch(state.leader_epoch)
        {
            tracing::error!(partition = %self.name(), %error, "failed to begin leader epoch");
            return false;
        }

        let min_isr = self.min_isr(state);
        let now = replica.context.clock();
        replica.isr = Some(Isr::new(state, min_isr, self.log_end(), now));
        replica.has_been_in_sync = true;
        drop(replica);

        // If the log has records from another cluster, abort their open transactions and forget
        // their producers. This cluster's coordinators do not know them.
        self.forget_adopted_producers();
        self.try_take_over_if_promoted();
        // Ignore a failure, because the task that uploads segments calls this function again.
        drop(self.abort_lost_transactions());
        true
    }

    /// Applies a change of `min.insync.replicas`, of the replicas or of the ISR, and recomputes the
    /// high watermark. If the ISR is now too small, wakes the acks=all waits so that they fail.
    pub(crate) fn update_min_isr_and_advance(&self) {
        if let Some(mut replica) = self.replica() {
            let min_isr = self.min_isr(&replica.state);
            if let Some(isr) = &mut replica.isr {
                isr.set_min_isr(min_isr);
                if isr.is_below_min() {
                    replica.wake_all();
                }
            }
        }
        self.advance();
    }

    pub(crate) fn min_isr(&self, state: &PartitionState) -> usize {
        state.effective_min_isr(self.topic().config.min_insync_replicas)
    }

    /// Reevaluates a leader's decisions after its [`ReplicaContext`](crate::ReplicaContext) has
    /// changed.
    pub fn refresh(&self) {
        if !self.is_leader() {
            return;
        }
        self.advance();
        if self.is_isolated() {
            self.wake_all();
        }
    }

    /// Proposes ISR changes whose time has come. See
    /// [`ReplicaContext::due_isr_checks`](crate::ReplicaContext::due_isr_checks).
    pub fn check_isr(&self) {
        if let Some(mut replica) = self.replica() {
            replica.schedule_check(self, None);
            let now = replica.context.clock();
            let timeouts = isr_timeouts(&replica.context, replica.followers_move_until);
            if let Some(isr) = &mut replica.isr {
                isr.remove_laggards(now, timeouts);
            }
        }
        self.advance();
    }

    /// Returns the ISR change that this leader wants the controller to commit, if any. It stays the
    /// same until a state with a higher partition epoch is applied.
    pub fn isr_proposal(&self) -> Option<IsrChange> {
        let replica = self.replica()?;
        let members = replica.isr.as_ref()?.proposal()?;
        Some(IsrChange {
            topic_id: self.tp().topic,
            partition: self.tp().partition,
            leader_epoch: replica.state.leader_epoch,
            partition_epoch: replica.state.partition_epoch,
            new_isr: members
                .iter()
                .map(|member| IsrMember {
                    id: member.id,
                    broker_epoch: member.broker_epoch,
                })
                .collect(),
        })
    }

    /// Adopts the state that the controller returned for a proposal, without waiting for the
    /// metadata image.
    ///
    /// Two kinds of state are ignored until the image brings them:
    ///
    /// - A state with a new leader epoch, so that roles and coordinators change together.
    /// - A state with eligible leader replicas (ELR, KIP-966). An ELR means that the ISR is below
    ///   `min.insync.replicas`, and this broker may not have learned of a raised minimum yet.
    pub fn apply_committed_isr(&self, state: &PartitionState) {
        let is_same_epoch = self.replica().is_some_and(|replica| {
            (replica.state.leader, replica.state.leader_epoch) == (state.leader, state.leader_epoch)
        });
        if is_same_epoch && state.elr.is_empty() {
            self.apply_state(state);
        }
    }

    /// Returns whether this replica leads, and its high watermark has reached the start of its
    /// leader epoch. Until then the high watermark may be lower than one that the previous leader
    /// reported (KIP-207).
    pub fn has_committed_epoch_start(&self) -> bool {
        let Some(replica) = self.replica() else {
            return self.is_leader();
        };
        let isr = replica.isr.as_ref();
        isr.is_some_and(|isr| self.high_watermark().0 >= isr.epoch_start())
    }

    /// Returns whether this is a leader that has lost contact with both the controller and its
    /// in-sync followers.
    #[inline]
    pub fn is_isolated(&self) -> bool {
        self.replica().is_some_and(|replica| {
            replica.isr.is_some() && replica.context.is_isolated_from(&replica.state.isr)
        })
    }

    /// Checks that the partition serves the client requests that only a leader may serve. A mirror
    /// partition does.
    ///
    /// # Errors
    /// Fails if the partition is unavailable, is not led here, or is [isolated](Self::is_isolated).
    #[inline]
    pub fn check_serves_as_leader(&self) -> Result<(), PartitionError> {
        self.check_available()?;
        if self.is_follower() || self.is_isolated() {
            Err(PartitionError::WrongRole)
        } else {
            Ok(())
        }
    }

    /// Checks the conditions in a cluster under which a leader accepts a produce request.
    ///
    /// # Errors
    /// Fails if the leader is isolated or handing over, if the ISR is needed and too small, or if
    /// the journal has no room.
    #[inline]
    pub fn check_accepts_produce(&self, acks: Acks) -> Result<(), PartitionError> {
        // `false` says that the batch is no transaction marker, which would get extra room.
        self.check_journal_room(false)?;

        let Some(replica) = self.replica() else {
            return Ok(());
        };
        let Some(isr) = &replica.isr else {
            return Ok(());
        };

        // Send the client to another broker if one has probably been elected, or is about to be.
        let handover = replica.early_acks.handover;
        if replica.context.is_isolated_from(&replica.state.isr)
            || handover.is_some_and(Handover::rejects_appends)
        {
            return Err(PartitionError::WrongRole);
        }

        let needs_isr =
            || acks.needs_high_watermark() || (acks == Acks::Leader && !replica.may_ack_early());
        if isr.is_below_min() && needs_isr() {
            Err(PartitionError::NotEnoughReplicas)
        } else {
            Ok(())
        }
    }

    /// Returns whether this replica leads, and its ISR is smaller than `min.insync.replicas`.
    pub fn is_below_min_isr(&self) -> bool {
        self.replica()
            .is_some_and(|replica| replica.isr.as_ref().is_some_and(Isr::is_below_min))
    }

    /// Returns the role, ISR and follower lag, or `None` on a standalone broker.
    pub fn replication_stats(&self) -> Option<ReplicationStats> {
        let replica = self.replica()?;

        // A follower that has not fetched in this epoch has a negative end offset.
        let followers = replica.isr.iter().flat_map(Isr::followers);
        let ends = followers.map(|follower| follower.end_offset);
        let slowest = ends.filter(|end| *end >= 0).min();

        // After a recovery, the lost replicas are added again, and the partition is
        // under-replicated until then.
        let added = replica
            .state
            .adding_replicas
            .iter()
            .filter(|id| !replica.state.lost_replicas.contains(id));

        Some(ReplicationStats {
            is_leader: replica.isr.is_some(),
            leader: replica.state.leader,
            replication_factor: replica.state.replicas.len().saturating_sub(added.count()),
            isr_size: replica.state.isr.len(),
            min_isr: self.min_isr(&replica.state),
            follower_lag_max: slowest.map_or(0, |end| self.log_end() - end),
        })
    }
}
