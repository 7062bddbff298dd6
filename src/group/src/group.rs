//! [`Group`], which gives the coordinator one interface to all kinds of group.
//!
//! Offset requests, ListGroups, DeleteGroups, snapshots and memory accounting apply to every group,
//! whatever its protocol. Each method here forwards such an operation to the group's own type.
//! *Modern* is the common name of share groups (KIP-932) and streams groups (KIP-1071).

use std::sync::Arc;

use tailwater_coordinator::{Record, ReplyTo, TimerId};
use uuid::Uuid;

use crate::classic::ClassicGroup;
use crate::consumer::ConsumerGroup;
use crate::error::GroupError;
use crate::memory::group_bytes;
use crate::modern::ModernGroup;
use crate::reply::Listed;
use crate::request::{CommitOffsets, FetchOffsets};
use crate::snapshot::SnapshotPosition;
use crate::step::Step;

/// A group of any kind.
#[derive(Debug)]
pub(crate) enum Group {
    /// A classic-protocol group, or a simple group that only stores offsets.
    Classic(ClassicGroup),
    /// A consumer-protocol (KIP-848) group.
    Consumer(ConsumerGroup),
    /// A share group or a streams group.
    Modern(Box<dyn ModernGroup>),
}

impl Group {
    /// Returns the estimated memory usage in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Group::Classic(group) => group.bytes(),
            Group::Consumer(group) => group.bytes(),
            Group::Modern(group) => {
                let base = group.base();
                group_bytes(&base.store.group) + base.store.bytes() + base.transient_bytes
            }
        }
    }

    /// Returns the estimated size of all members except the given one. JoinGroup and
    /// ConsumerGroupHeartbeat use it to check that the group's records still fit in one batch. A
    /// share or streams group accepts neither request, and returns 0.
    pub(crate) fn bytes_excluding(&self, member: &str, instance: Option<&Arc<str>>) -> u64 {
        match self {
            Group::Classic(group) => group.bytes_excluding(member, instance),
            Group::Consumer(group) => group.bytes_excluding(member, instance),
            Group::Modern(_) => 0,
        }
    }

    /// Returns the number of members.
    pub(crate) fn members(&self) -> usize {
        match self {
            Group::Classic(group) => group.members(),
            Group::Consumer(group) => group.members(),
            Group::Modern(group) => group.base().deadlines.len(),
        }
    }

    /// Starts the group's timers after its records have been replayed.
    pub(crate) fn loaded(&mut self, step: &mut Step<'_>) {
        match self {
            Group::Classic(group) => group.loaded(step),
            Group::Consumer(group) => {
                group.loaded(step.inputs, step.config, step.topics);
                group.rearm(step);
            }
            Group::Modern(group) => group.loaded(step),
        }
    }

    /// Cancels the group's timers.
    pub(crate) fn cancel_timers(&mut self, step: &mut Step<'_>) {
        match self {
            Group::Classic(group) => group.cancel_timers(step),
            Group::Consumer(group) => {
                if let Some(timer) = group.timer.take() {
                    step.timers.cancel(timer);
                }
            }
            Group::Modern(group) => group.base_mut().cancel_timer(step),
        }
    }

    /// Returns whether the group was never persisted and has no members.
    pub(crate) fn is_disposable(&self) -> bool {
        match self {
            Group::Classic(group) => group.is_disposable(),
            Group::Consumer(_) | Group::Modern(_) => false,
        }
    }

    /// Returns whether the group has no members and no pending member IDs.
    pub(crate) fn is_idle(&self) -> bool {
        match self {
            Group::Classic(group) => group.is_idle(),
            Group::Consumer(group) => group.is_empty(),
            Group::Modern(group) => group.is_idle(),
        }
    }

    /// Validates an offset commit as a whole. Only classic groups check at this level.
    pub(crate) fn validate_commit(&self, commit: &CommitOffsets) -> Result<(), GroupError> {
        match self {
            Group::Classic(group) => group.validate_commit(commit),
            Group::Consumer(_) | Group::Modern(_) => Ok(()),
        }
    }

    /// Validates the commit of one partition's offset. Classic groups check only the commit as a
    /// whole.
    pub(crate) fn validate_offset(
        &self,
        commit: &CommitOffsets,
        topic: Uuid,
        partition: i32,
    ) -> Result<(), GroupError> {
        match self {
            Group::Classic(_) => Ok(()),
            Group::Consumer(group) => group.check_commit(commit, topic, partition),
            Group::Modern(group) => group.check_commit(commit, topic, partition),
        }
    }

    /// Validates an offset fetch. Classic groups allow every fetch.
    pub(crate) fn validate_fetch(&self, fetch: &FetchOffsets) -> Result<(), GroupError> {
        match self {
            Group::Classic(_) => Ok(()),
            Group::Consumer(group) => {
                group.check_fetch(fetch.member.as_deref(), fetch.member_epoch)
            }
            Group::Modern(group) => group.check_fetch(fetch.member.as_deref(), fetch.member_epoch),
        }
    }

    /// Checks that the group's offsets may be deleted.
    pub(crate) fn validate_offset_delete(&self) -> Result<(), GroupError> {
        match self {
            Group::Classic(group) => group.validate_offset_delete(),
            Group::Consumer(_) => Ok(()),
            Group::Modern(group) => group.check_offset_change(),
        }
    }

    /// Checks that the group may be deleted.
    pub(crate) fn validate_delete(&self) -> Result<(), GroupError> {
        match self {
            Group::Classic(group) => group.validate_delete(),
            _ if self.members() == 0 => Ok(()),
            _ => Err(GroupError::NonEmptyGroup),
        }
    }

    /// Returns whether the group subscribes to a topic.
    pub(crate) fn is_subscribed(&self, topic: &str) -> bool {
        match self {
            Group::Classic(group) => group.is_subscribed(topic),
            Group::Consumer(group) => group.is_subscribed_to(topic),
            Group::Modern(group) => group.is_subscribed(topic),
        }
    }

    /// Returns when the retention period starts for an offset committed at `commit_ms`, or `None`
    /// if offsets cannot expire in the current state.
    pub(crate) fn retention_start_ms(&self, commit_ms: i64) -> Option<i64> {
        match self {
            Group::Classic(group) => group.retention_start_ms(commit_ms),
            Group::Consumer(_) | Group::Modern(_) => Some(commit_ms),
        }
    }

    /// Returns the group's ListGroups entry.
    pub(crate) fn listed(&self) -> Listed {
        match self {
            Group::Classic(group) => group.listed(),
            Group::Consumer(group) => group.listed(),
            Group::Modern(group) => group.listed(),
        }
    }

    /// Appends the tombstones that delete the group to `records`.
    pub(crate) fn tombstones(&self, records: &mut Vec<Record>) {
        match self {
            Group::Classic(group) => group.tombstones(records),
            Group::Consumer(group) => group.tombstones(records),
            Group::Modern(group) => group.base().store.tombstones(records),
        }
    }

    /// Returns the group's snapshot records after the position `after`.
    pub(crate) fn snapshot_records(
        &self,
        after: &SnapshotPosition,
    ) -> impl Iterator<Item = (SnapshotPosition, Record)> {
        // Each kind has its own iterator type. Chaining three options avoids boxing the one that
        // applies.
        let (classic, consumer, modern) = match self {
            Group::Classic(group) => (group.snapshot_record(after), None, None),
            Group::Consumer(group) => (None, Some(group.snapshot_records(after)), None),
            Group::Modern(group) => (None, None, Some(group.base().store.snapshot_records(after))),
        };
        classic
            .into_iter()
            .chain(consumer.into_iter().flatten())
            .chain(modern.into_iter().flatten())
    }

    /// Returns the requests that are waiting for other members.
    pub(crate) fn waiting(&self) -> Vec<ReplyTo> {
        match self {
            Group::Classic(group) => group.waiting().collect(),
            Group::Consumer(_) | Group::Modern(_) => Vec::new(),
        }
    }

    /// Panics if an invariant is violated. Returns the group's scheduled timers.
    pub(crate) fn check_invariants(&self) -> Vec<TimerId> {
        match self {
            Group::Classic(group) => group.check_invariants(),
            Group::Consumer(group) => {
                group.check_invariants();
                assert_eq!(group.timer.map(TimerId::at), group.next_deadline());
                group.timer.into_iter().collect()
            }
            Group::Modern(group) => {
                group.check_invariants();
                group.base().timer.into_iter().collect()
            }
        }
    }
}
