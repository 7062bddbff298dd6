//! Reconciles the assignment of a consumer-protocol (KIP-848) member with its *target*, the
//! partitions that the assignor wants it to own.
//!
//! Each heartbeat calls [`Reconciler::step`] once. A member revokes the partitions outside its
//! target before it advances to the target epoch, and receives only partitions that no other member
//! owns. A partition therefore never has two owners, even if messages are lost. For example, a
//! member owns {0, 1} in epoch 1, and its target for epoch 2 is {1, 2}:
//!
//! ```text
//!   event                        state afterwards       epoch   assigned
//!   first heartbeat              UnrevokedPartitions    1       {1}
//!   it reports owning only {1}   UnreleasedPartitions   2       {1}
//!   2's owner has released it    Stable                 2       {1, 2}
//! ```
//!
//! Source: Kafka's `CurrentAssignmentBuilder`.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::member::{Member, MemberState, Owned};
use crate::assignor::Partitions;

/// The inputs to one reconciliation step, apart from the member.
pub(super) struct Reconciler<'a> {
    pub(super) target_epoch: i32,
    pub(super) target: &'a Partitions,
    /// The existing topics that the member subscribes to.
    pub(super) subscribed: &'a BTreeSet<Uuid>,
    /// Whether the current request changed the subscription.
    pub(super) subscription_changed: bool,
    /// The partitions that the member reports as owned, or `None` if the request omits them.
    pub(super) reported_owned: Option<&'a [(Uuid, Vec<i32>)]>,
    /// Returns whether another member owns a partition.
    pub(super) is_owned_by_other: &'a dyn Fn(Uuid, i32) -> bool,
}

impl Reconciler<'_> {
    /// Returns the member's state after one step, which is unchanged if it cannot make progress.
    pub(super) fn step(&self, member: &Member) -> Member {
        if !self.subscription_changed && member.is_reconciled_to(self.target_epoch) {
            return member.clone();
        }

        match member.state {
            MemberState::Stable => {
                if member.epoch != self.target_epoch {
                    self.advance(member)
                } else {
                    self.revoke_unsubscribed(member)
                }
            }
            // The member advances only when it reports that it has given up the revoked partitions.
            MemberState::UnrevokedPartitions => {
                if !self.may_still_own(&member.to_revoke) {
                    self.advance(member)
                } else if self.subscription_changed {
                    self.revoke_unsubscribed(member)
                } else {
                    member.clone()
                }
            }
            MemberState::UnreleasedPartitions => self.advance(member),
            // A later version wrote this state. The member has since reported that it owns nothing,
            // so it can enter the target epoch directly.
            MemberState::Unknown => {
                let mut known = member.clone();
                known.move_to(self.target_epoch);
                self.advance(&known)
            }
        }
    }

    /// Returns whether the member may still own any of `partitions`. That is assumed unless it
    /// reports otherwise.
    fn may_still_own(&self, partitions: &Owned) -> bool {
        let Some(reported_owned) = self.reported_owned else {
            return true;
        };
        reported_owned.iter().any(|(topic, reported)| {
            let topic_partitions = partitions.get(topic);
            topic_partitions
                .is_some_and(|all| reported.iter().any(|partition| all.contains_key(partition)))
        })
    }

    /// Revokes the partitions of topics that the member no longer subscribes to.
    fn revoke_unsubscribed(&self, member: &Member) -> Member {
        let mut next = member.clone();
        for (topic, partitions) in &member.assigned {
            if !self.subscribed.contains(topic) {
                next.assigned.remove(topic);
                let revoked = next.to_revoke.entry(*topic).or_default();
                revoked.extend(partitions);
            }
        }

        // Stop if no topic was removed.
        if next.assigned.len() == member.assigned.len() {
            return next;
        }

        // No revocation is needed if the member reports that it does not own the partitions anyway.
        if self.may_still_own(&next.to_revoke) {
            next.state = MemberState::UnrevokedPartitions;
        } else {
            next.to_revoke = member.to_revoke.clone();
        }
        next
    }

    /// Moves the member towards the target: it either revokes partitions, or enters the target
    /// epoch and receives the partitions that are free.
    fn advance(&self, member: &Member) -> Member {
        // Split the member's partitions into those that it keeps and those that it must revoke.
        let mut assigned = Owned::new();
        let mut to_revoke = Owned::new();
        for (topic, partitions) in &member.assigned {
            for (&partition, &epoch) in partitions {
                let is_retained = self.is_in_target(*topic, partition);
                let list = if is_retained {
                    &mut assigned
                } else {
                    &mut to_revoke
                };
                list.entry(*topic).or_default().insert(partition, epoch);
            }
        }

        // The member stays in its epoch until it has confirmed the revocation.
        let mut next = member.clone();
        if !to_revoke.is_empty() && self.may_still_own(&to_revoke) {
            next.state = MemberState::UnrevokedPartitions;
            next.assigned = assigned;
            next.to_revoke = to_revoke;
            return next;
        }

        // Add the target's other partitions, except those that another member still owns.
        let mut has_unreleased = false;
        for (topic, partitions) in self.target {
            for &partition in partitions {
                let is_assigned = assigned
                    .get(topic)
                    .is_some_and(|all| all.contains_key(&partition));
                if is_assigned || !self.is_in_target(*topic, partition) {
                    continue;
                }
                if (self.is_owned_by_other)(*topic, partition) {
                    has_unreleased = true;
                } else {
                    let topic_partitions: &mut BTreeMap<i32, i32> =
                        assigned.entry(*topic).or_default();
                    topic_partitions.insert(partition, self.target_epoch);
                }
            }
        }

        next.state = if has_unreleased {
            MemberState::UnreleasedPartitions
        } else {
            MemberState::Stable
        };
        next.move_to(self.target_epoch);
        next.assigned = assigned;
        next.to_revoke = Owned::new();
        next
    }

    fn is_in_target(&self, topic: Uuid, partition: i32) -> bool {
        self.subscribed.contains(&topic)
            && self
                .target
                .get(&topic)
                .is_some_and(|partitions| partitions.contains(&partition))
    }
}
