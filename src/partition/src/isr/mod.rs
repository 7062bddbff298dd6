//! A leader's in-sync replicas (ISR): the high watermark that they allow, and the changes to
//! propose to the controller.
//!
//! [`Isr`] is a state machine without I/O or a clock, and lasts for one leader epoch. The partition
//! calls [`Isr::update`] after every event, [`Isr::remove_laggards`] from a timer, and
//! [`Isr::commit`] with each new state from the controller. A follower moves through these states:
//!
//! ```text
//!             nearly caught up             caught up              controller commits
//!   OutOfSync ---------------> Joining --------------> Proposed -------------------> InSync
//!       ^                         | wait expires          | controller rejects         |
//!       +-------------------------+-----------------------+----------------------------+
//!                                                            controller commits a removal
//! ```
//!
//! A follower that has already caught up skips `Joining`. The high watermark waits for followers in
//! every state but `OutOfSync`. The `Proposed` and `InSync` followers form the *maximal ISR*.
//!
//! The leader proposes to remove a follower for one of two reasons:
//!
//! - It *lags*: it has been behind the leader's log for `replica.lag.time.max.ms`, as in Kafka.
//! - It *stalls*: it alone has held back the high watermark for `replica.stall.time.max.ms`. This
//!   *fast removal* must leave `min.insync.replicas` and a majority of the replicas in the ISR.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.
//!
//! # Invariant
//!
//! The high watermark waits for every follower that the controller may have in the ISR, because the
//! controller may elect any of them. A proposed addition therefore counts at once, and a proposed
//! removal only when it is committed (KIP-497). For example, with leader A and followers B and C:
//!
//! ```text
//!   event                        log ends of A, B, C   committed ISR   high watermark
//!   C stalls                     20  20  10            A B C           10
//!   A proposes to remove C       20  20  10            A B C           10  (C may be elected)
//!   the controller commits       20  20  10            A B             20
//!   C catches up and is proposed 20  20  20            A B             20
//!   A and B store more           30  30  20            A B             20  (C may be elected)
//!   C fetches again              30  30  30            A B             30
//! ```
//!
//! Only a higher partition epoch ends a proposal, because a request that timed out may still be
//! committed, whatever the response to its retry. The controller raises the partition epoch even
//! when it rejects a member.

mod follower_progress;
#[cfg(test)]
mod tests;

use std::time::Duration;

use smallvec::SmallVec;
use tailwater_metadata::PartitionState;
use tailwater_shards::mutant::{self, Mutant};

use crate::{FollowerFetch, FollowerStatus};
use follower_progress::{FollowerProgress, JOIN_WAIT_MAX, Membership};

/// The limits on a follower's lag.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IsrTimeouts {
    /// `replica.lag.time.max.ms`.
    pub(crate) lag_max: Duration,
    /// `replica.stall.time.max.ms`, plus the time to transfer a recent large batch; `None` disables
    /// fast removal.
    pub(crate) stall_max: Option<Duration>,
}

/// The state outside the ISR on which its decisions depend.
pub(crate) struct IsrInputs<'a> {
    /// A clock that stands still while the leader is paused.
    pub(crate) now: Duration,
    pub(crate) timeouts: IsrTimeouts,
    /// The offset below which the leader's own log satisfies acks=all.
    pub(crate) local_end: i64,
    /// The offset below which followers can fetch.
    pub(crate) written_end: i64,
    pub(crate) high_watermark: i64,
    /// Whether the controller is reachable. If not, nobody is proposed, because a proposed member
    /// that then fails would block the partition until the controller returns.
    pub(crate) has_controller: bool,
    /// Returns a broker's epoch if it is neither fenced nor shutting down (KIP-841).
    pub(crate) active_epoch: &'a dyn Fn(i32) -> Option<i64>,
}

/// The broker epoch that a proposal gives for a broker that is already in the ISR.
const NO_BROKER_EPOCH: i64 = -1;

/// The members of a proposed ISR.
pub(crate) type ProposedIsr = SmallVec<ProposedMember, 4>;

/// A broker in a proposed ISR.
#[derive(Debug)]
pub(crate) struct ProposedMember {
    /// The broker ID.
    pub(crate) id: i32,
    /// The broker epoch, or [`NO_BROKER_EPOCH`] if the broker is already in the ISR.
    pub(crate) broker_epoch: i64,
}

/// An ISR change that the controller may still commit.
#[derive(Debug)]
struct Proposal {
    members: ProposedIsr,
    /// The follower that the proposal removes for holding back the high watermark.
    stalled: Option<i32>,
}

/// The number of followers that a committed state added or removed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct IsrChanges {
    pub(crate) added: u64,
    /// Not including fast removals.
    pub(crate) removed: u64,
    pub(crate) removed_fast: u64,
}

/// The followers of a partition that this broker leads.
#[derive(Debug)]
pub(crate) struct Isr {
    leader: i32,
    /// The log end offset when the leader epoch began.
    epoch_start: i64,
    min_isr: usize,
    /// All other replicas, whether in sync or not.
    followers: Vec<FollowerProgress>,
    proposal: Option<Proposal>,
    /// Whether `proposal` has changed since [`Self::take_new_proposal`].
    has_new_proposal: bool,
}

impl Isr {
    /// Starts a leader epoch at offset `epoch_start`, without any knowledge of the followers'
    /// progress.
    pub(crate) fn new(
        state: &PartitionState,
        min_isr: usize,
        epoch_start: i64,
        now: Duration,
    ) -> Self {
        let mut isr = Self {
            leader: state.leader,
            epoch_start,
            min_isr,
            followers: Vec::with_capacity(state.replicas.len().saturating_sub(1)),
            proposal: None,
            has_new_proposal: false,
        };
        isr.commit(state, now);
        isr
    }

    /// Adopts a state with a higher partition epoch. That settles any proposal, because the
    /// controller rejects requests that are based on an older one.
    pub(crate) fn commit(&mut self, state: &PartitionState, now: Duration) -> IsrChanges {
        let stalled = self.proposal.take().and_then(|proposal| proposal.stalled);

        // Start tracking the replicas that are new.
        for &id in state.replicas.iter().filter(|id| **id != self.leader) {
            if !self.followers.iter().any(|follower| follower.id == id) {
                self.followers.push(FollowerProgress::new(id, now));
            }
        }

        let mut changes = IsrChanges::default();
        for follower in &mut self.followers {
            if state.isr.contains(&follower.id) {
                if !follower.is_in_sync() {
                    follower.record_joined(now);
                    changes.added += 1;
                }
                continue;
            }

            // The follower is outside the committed ISR. Record why.
            match follower.membership {
                Membership::InSync if stalled == Some(follower.id) => {
                    follower.record_fast_removal(now);
                    changes.removed_fast += 1;
                }
                Membership::InSync => changes.removed += 1,
                Membership::Proposed => follower.record_rejection(now),
                Membership::OutOfSync | Membership::Joining(_) => {}
            }
            follower.membership = Membership::OutOfSync;
        }

        self.followers
            .retain(|follower| state.replicas.contains(&follower.id));
        changes
    }

    pub(crate) fn set_min_isr(&mut self, min_isr: usize) {
        self.min_isr = min_isr;
    }

    pub(crate) fn epoch_start(&self) -> i64 {
        self.epoch_start
    }

    /// Returns whether the committed ISR is smaller than `min.insync.replicas`.
    pub(crate) fn is_below_min(&self) -> bool {
        self.size() < self.min_isr
    }

    pub(crate) fn followers(&self) -> impl Iterator<Item = FollowerStatus> {
        self.followers.iter().map(|follower| FollowerStatus {
            broker_id: follower.id,
            is_in_sync: follower.is_in_sync(),
            end_offset: follower.end_offset,
            log_start: follower.log_start,
        })
    }

    /// Returns the last fetch of each follower that has sent one.
    pub(crate) fn last_fetches(&self) -> Vec<FollowerFetch> {
        let followers = self.followers.iter();
        followers
            .filter(|follower| follower.end_offset >= 0)
            .map(|follower| FollowerFetch {
                broker_id: follower.id,
                broker_epoch: follower.broker_epoch,
                offset: follower.end_offset,
                log_start: follower.log_start,
            })
            .collect()
    }

    /// Records a fetch. Returns the follower's previous log start offset, or `None` if the sender
    /// is not a follower.
    pub(crate) fn record_fetch(&mut self, fetch: FollowerFetch) -> Option<i64> {
        let mut followers = self.followers.iter_mut();
        let follower = followers.find(|follower| follower.id == fetch.broker_id)?;

        // A restarted follower is not delayed for what its previous process did.
        if follower.broker_epoch != fetch.broker_epoch {
            follower.broker_epoch = fetch.broker_epoch;
            follower.clear_delays();
        } else if follower.is_in_maximal_isr() && fetch.offset < follower.end_offset {
            // A member's log never shrinks within a leader epoch, so this fetch was delayed on an
            // earlier connection. Recording it would hold back the high watermark.
            return Some(follower.log_start);
        }

        follower.set_end_offset(fetch.offset);
        Some(std::mem::replace(&mut follower.log_start, fetch.log_start))
    }

    /// Returns the new high watermark, measures the followers' lag and proposes those that have
    /// caught up. Must be called after every change to this state or to the inputs.
    pub(crate) fn update(&mut self, mut inputs: IsrInputs<'_>) -> i64 {
        inputs.high_watermark = self.high_watermark(&inputs);

        for index in 0..self.followers.len() {
            // Compare the follower with the slowest of the leader and the other members. Every
            // member has at least the committed records.
            let id = self.followers[index].id;
            let others = self.followers.iter();
            let others_end = others
                .filter(|other| other.id != id && other.is_in_maximal_isr())
                .map(|other| other.end_offset.max(inputs.high_watermark))
                .fold(inputs.local_end, i64::min);
            let is_close = self.followers[index].measure_lag(others_end, &inputs);
            if !self.followers[index].is_in_maximal_isr() {
                self.update_outsider(index, is_close, &inputs);
            }
        }

        let is_proposed = |follower: &FollowerProgress| follower.membership == Membership::Proposed;
        if self.proposal.is_none() && self.followers.iter().any(is_proposed) {
            self.propose(FollowerProgress::is_in_maximal_isr, None);
        }

        // Compute the high watermark again, because it may no longer wait for a joining follower.
        self.high_watermark(&inputs)
    }

    /// Proposes to remove the followers that have lagged or stalled for too long. Only the timer
    /// calls this function, because only the timer knows whether the leader was paused.
    pub(crate) fn remove_laggards(&mut self, now: Duration, timeouts: IsrTimeouts) {
        if self.proposal.is_some() {
            return;
        }

        let is_due = |follower: &FollowerProgress, deadline: Option<Duration>| {
            follower.is_in_sync() && deadline.is_some_and(|at| at <= now)
        };

        // Remove all followers that exceed `replica.lag.time.max.ms`.
        let lags = |follower: &FollowerProgress| is_due(follower, follower.lag_deadline(timeouts));
        if self.followers.iter().any(lags) {
            return self.propose(|follower| follower.is_in_sync() && !lags(follower), None);
        }

        // Otherwise remove one stalled follower, if the ISR can spare it.
        let mut followers = self.followers.iter();
        let stalled =
            followers.find(|follower| is_due(follower, follower.stall_deadline(timeouts)));
        if let Some(id) = stalled.map(|follower| follower.id)
            && self.allows_fast_removal()
        {
            self.propose(
                |follower| follower.is_in_sync() && follower.id != id,
                Some(id),
            );
        }
    }

    /// Returns when [`Self::remove_laggards`] and [`Self::update`] must next be called if nothing
    /// else happens.
    pub(crate) fn next_deadline(&self, now: Duration, timeouts: IsrTimeouts) -> Option<Duration> {
        let allows_fast_removal = self.allows_fast_removal();
        let deadline = |follower: &FollowerProgress| match follower.membership {
            Membership::Joining(until) => Some(until),
            _ if self.proposal.is_some() => None,
            Membership::InSync => {
                let lag = follower.lag_deadline(timeouts);
                if !allows_fast_removal {
                    return lag;
                }
                follower
                    .stall_deadline(timeouts)
                    .into_iter()
                    .chain(lag)
                    .min()
            }
            Membership::OutOfSync | Membership::Proposed => {
                // The follower may be proposed when a delay ends.
                let delays = follower.readmit_at.into_iter().chain([follower.retry_at]);
                delays.filter(|at| *at > now).min()
            }
        };
        self.followers.iter().filter_map(deadline).min()
    }

    /// Returns the ISR to send to the controller, if any.
    pub(crate) fn proposal(&self) -> Option<&ProposedIsr> {
        self.proposal.as_ref().map(|proposal| &proposal.members)
    }

    /// Returns whether a proposal was made since the last call.
    pub(crate) fn take_new_proposal(&mut self) -> bool {
        std::mem::take(&mut self.has_new_proposal)
    }

    /// Returns the size of the committed ISR, including the leader.
    fn size(&self) -> usize {
        let followers = self.followers.iter();
        1 + followers.filter(|follower| follower.is_in_sync()).count()
    }

    /// Returns whether the ISR, less one member, still has its minimum size and a majority of the
    /// replicas.
    fn allows_fast_removal(&self) -> bool {
        let replicas = self.followers.len() + 1;
        self.size() > self.min_isr.max(replicas / 2 + 1)
    }

    /// Returns the lowest end offset among the leader and the awaited followers, but never less
    /// than the current high watermark.
    fn high_watermark(&self, inputs: &IsrInputs<'_>) -> i64 {
        // Hold the high watermark while the ISR is too small. Replicas that leave such an ISR stay
        // eligible as leaders (KIP-966), and they have only the records that were committed by
        // then.
        if self.is_below_min() && !mutant::is_injected(Mutant::HighWatermarkAdvancesBelowMinIsr) {
            return inputs.high_watermark;
        }

        let is_awaited = |follower: &&FollowerProgress| match follower.membership {
            Membership::OutOfSync => false,
            Membership::Joining(_) => true,
            Membership::Proposed => !mutant::is_injected(Mutant::ProposedIsrMemberIgnored),
            Membership::InSync if mutant::is_injected(Mutant::IsrRemovalCountedEarly) => self
                .proposal()
                .is_none_or(|members| members.iter().any(|member| member.id == follower.id)),
            Membership::InSync => true,
        };

        let awaited = self.followers.iter().filter(is_awaited);
        let ends = awaited.map(|follower| follower.end_offset);
        ends.fold(inputs.local_end, i64::min)
            .max(inputs.high_watermark)
    }

    /// Decides whether a follower outside the maximal ISR stays out of sync, is joining, or is
    /// proposed. `is_close` says that the follower has just closed a gap to the others quickly.
    fn update_outsider(&mut self, index: usize, is_close: bool, inputs: &IsrInputs<'_>) {
        let now = inputs.now;
        let is_below_min = self.is_below_min();
        // A new member must have all committed records. A new leader's high watermark may be stale,
        // but all records that earlier leaders committed are below the start of its epoch.
        let required_end = if mutant::is_injected(Mutant::IsrJoinedBeforeEpochStart) {
            inputs.high_watermark
        } else {
            inputs.high_watermark.max(self.epoch_start)
        };

        let follower = &mut self.followers[index];
        let active_epoch = (inputs.active_epoch)(follower.id);
        if active_epoch.is_none() {
            follower.clear_delays();
        }

        // Decide whether the follower may join at all. An ISR that is too small takes a follower
        // back without the readmission delay.
        let can_propose = self.proposal.is_none() && inputs.has_controller;
        let is_active = active_epoch == Some(follower.broker_epoch);
        let is_readmitted = is_below_min || follower.readmit_at.is_none_or(|at| at <= now);
        let is_lagging = follower
            .lag_deadline(inputs.timeouts)
            .is_some_and(|at| at <= now);
        let is_eligible =
            can_propose && is_active && follower.retry_at <= now && is_readmitted && !is_lagging;

        // The first matching rule applies. A follower that has all required records is proposed. A
        // follower that is only close makes the high watermark wait for it, for a limited time.
        follower.membership = match follower.membership {
            _ if !is_eligible => Membership::OutOfSync,
            _ if follower.end_offset >= required_end => Membership::Proposed,
            Membership::Joining(until) if until > now => Membership::Joining(until),
            Membership::OutOfSync if is_close => Membership::Joining(now + JOIN_WAIT_MAX),
            _ => Membership::OutOfSync,
        };
    }

    /// Proposes an ISR of the leader and the followers that satisfy `is_member`.
    fn propose(&mut self, is_member: impl Fn(&FollowerProgress) -> bool, stalled: Option<i32>) {
        self.proposal = Some(Proposal {
            members: self.members(is_member),
            stalled,
        });
        self.has_new_proposal = true;
    }

    fn members(&self, is_member: impl Fn(&FollowerProgress) -> bool) -> ProposedIsr {
        let followers = self.followers.iter().filter(|follower| is_member(follower));
        let followers = followers.map(|follower| {
            let broker_epoch = if follower.is_in_sync() {
                NO_BROKER_EPOCH
            } else {
                follower.broker_epoch
            };
            ProposedMember {
                id: follower.id,
                broker_epoch,
            }
        });
        let leader = ProposedMember {
            id: self.leader,
            broker_epoch: NO_BROKER_EPOCH,
        };
        [leader].into_iter().chain(followers).collect()
    }
}
