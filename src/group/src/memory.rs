//! Estimates of the memory used by groups and offsets.
//!
//! Each step of the coordinator receives the remaining memory budget
//! ([`tailwater_coordinator::MemoryBudget`]). When it runs low, new groups, members and offsets are
//! rejected first. Existing ones may grow slightly further, so that current members can still
//! rebalance when no new members are admitted. Offsets that replace others of the same size, and
//! records replayed from the log, are always accepted. `ownership` decides who pays.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_coordinator::MemoryLimitExceeded;

use crate::error::GroupError;

impl From<MemoryLimitExceeded> for GroupError {
    fn from(MemoryLimitExceeded(rejection): MemoryLimitExceeded) -> Self {
        GroupError::LimitReached(format!(
            "The coordinator has reached its memory limit for groups, members and offsets; \
             {rejection} (in bytes). Delete unused groups, or give the broker more memory."
        ))
    }
}

/// The bytes that a group has gained and lost. They are kept apart, because what one principal adds
/// must not cancel what it removes of another principal's entries.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SizeChange {
    pub(crate) added: u64,
    pub(crate) freed: u64,
}

impl SizeChange {
    /// Returns the size of a group that had `bytes` before this change.
    pub(crate) fn applied_to(self, bytes: u64) -> u64 {
        (bytes + self.added).saturating_sub(self.freed)
    }

    fn include(&mut self, other: SizeChange) {
        self.added += other.added;
        self.freed += other.freed;
    }
}

/// The estimated memory of one kind of state, with the recent changes of each group's part.
#[derive(Debug, Default)]
pub(crate) struct MemoryUsage {
    total: u64,
    changes: BTreeMap<Arc<str>, SizeChange>,
}

impl MemoryUsage {
    /// Returns the memory of all groups in bytes.
    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Records that something in `group` has changed its size from `before` to `after` bytes.
    pub(crate) fn resize(&mut self, group: &str, before: u64, after: u64) {
        if before == after {
            return;
        }

        self.total = self.total - before + after;
        let change = SizeChange {
            added: after.saturating_sub(before),
            freed: before.saturating_sub(after),
        };
        if let Some(earlier) = self.changes.get_mut(group) {
            earlier.include(change);
        } else {
            self.changes.insert(group.into(), change);
        }
    }

    /// Adds each group's change since the last call to `changes`.
    pub(crate) fn move_changes_to(&mut self, changes: &mut BTreeMap<Arc<str>, SizeChange>) {
        while let Some((group, change)) = self.changes.pop_first() {
            changes.entry(group).or_default().include(change);
        }
    }
}

/// The fixed overhead of a group, including its map entry and timers.
pub(crate) const GROUP_BYTES: u64 = 1_024;

/// The fixed overhead of a member, including its index entries and timers.
pub(crate) const MEMBER_BYTES: u64 = 768;

/// The fixed overhead of a group's offset map.
pub(crate) const COMMITTED_BYTES: u64 = 512;

/// The fixed overhead of one topic in a group's offset map: a B-tree node.
pub(crate) const TOPIC_BYTES: u64 = 768;

/// The size of a committed offset, excluding its metadata.
pub(crate) const OFFSET_BYTES: u64 = 144;

/// The minimum metadata size charged for every offset. Replacing an existing offset with up to this
/// much metadata therefore succeeds even when the memory budget is exhausted.
pub(crate) const METADATA_BYTES: u64 = 64;

/// Returns the estimated memory usage of an empty group with this ID.
pub(crate) fn group_bytes(id: &str) -> u64 {
    GROUP_BYTES + 2 * id.len() as u64
}
