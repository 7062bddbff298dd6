//! Tracks how much disk space appends may use before they reach the disk reserve.
//!
//! The *disk reserve* is the free space that the broker leaves unused (`--disk-reserve`). Appends
//! that would use it are rejected.
//!
//! Free space is only sampled periodically, and a fast device can write a lot between samples. Each
//! sample therefore gives the shard a budget that appends consume, and a new sample is requested as
//! soon as a quarter of the budget is used.
//!
//! With tiered storage, a full disk may only be waiting for an eviction. Producers and followers
//! then wait. The append that has found the budget too small, and the broker's own appends, use the
//! *overdraft*, which is half of the reserve. This module does no I/O.

use std::cell::Cell;

use tailwater_shards::sync::Notify;

/// A fall of the free space by one part in this many is reported.
const SHRINKAGE_DIVISOR: u64 = 16;

/// One shard's disk space budget.
pub(crate) struct DiskBudget {
    /// Number of shards that share the disk.
    shards: u64,
    /// The bytes that appends may use until the next sample.
    left: Cell<u64>,
    /// The bytes beyond `left` that appends may use while an eviction is expected.
    overdraft: Cell<u64>,
    /// The most free bytes above the reserve since `space_shrunk` was last notified.
    spare_max: Cell<u64>,
    /// Notified when the free space has shrunk noticeably, or the disk has become full.
    pub(crate) space_shrunk: Notify,
    /// Remaining budget below which a new free space sample is requested; 0 once it has been
    /// requested.
    refresh_below: Cell<u64>,
    /// Wakes the task that samples free disk space.
    pub(crate) refresh_requested: Notify,
}

impl DiskBudget {
    /// Creates a budget that is unlimited until the first sample.
    pub(crate) fn new(shards: u16) -> Self {
        Self {
            shards: u64::from(shards.max(1)),
            left: Cell::new(u64::MAX),
            overdraft: Cell::new(0),
            spare_max: Cell::new(u64::MAX),
            space_shrunk: Notify::new(),
            refresh_below: Cell::new(0),
            refresh_requested: Notify::new(),
        }
    }

    /// Recomputes the budget from a sample of the `free` bytes. Subtracts `unflushed`, the shard's
    /// accepted bytes that still need space in their segments.
    pub(crate) fn refresh(&self, free: u64, reserve: u64, unflushed: u64) {
        let share_above =
            |floor: u64| (free.saturating_sub(floor) / self.shards).saturating_sub(unflushed);
        let left = share_above(reserve);
        self.left.set(left);
        self.overdraft.set(share_above(reserve / 2) - left);
        self.refresh_below.set(left - left / 4);

        let spare = free.saturating_sub(reserve);
        let spare_max = self.spare_max.get().max(spare);
        if spare < spare_max - spare_max / SHRINKAGE_DIVISOR {
            self.spare_max.set(spare);
            self.space_shrunk.notify_one();
        } else {
            self.spare_max.set(spare_max);
        }
    }

    /// Returns the bytes that appends may use until the next sample.
    pub(crate) fn left(&self) -> u64 {
        self.left.get()
    }

    /// Reserves space for an append. Returns `false` if the budget is insufficient.
    pub(crate) fn take(&self, bytes: u64) -> bool {
        let Some(left) = self.left.get().checked_sub(bytes) else {
            return false;
        };
        self.left.set(left);
        if left < self.refresh_below.get() {
            self.refresh_below.set(0);
            self.refresh_requested.notify_one();
        }
        true
    }

    /// Reserves space for an append from the rest of the budget and the overdraft. Returns `false`
    /// if both together are insufficient.
    pub(crate) fn overdraw(&self, bytes: u64) -> bool {
        let allowed = self.left.get().saturating_add(self.overdraft.get());
        let Some(rest) = allowed.checked_sub(bytes) else {
            return false;
        };
        self.left.set(0);
        self.overdraft.set(rest);
        true
    }

    /// Reserves space for optional work, only if that takes at most an eighth of the remaining
    /// budget.
    pub(crate) fn try_take_optional(&self, bytes: u64) -> bool {
        bytes <= self.left.get() / 8 && self.take(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_reservations_beyond_budget() {
        let budget = DiskBudget::new(2);
        assert!(
            budget.take(1 << 40),
            "budget is unlimited before the first sample"
        );
        budget.refresh(1500, 500, 100);
        assert!(budget.take(200));
        assert!(budget.take(1));
        assert!(!budget.try_take_optional(100));
        assert!(budget.try_take_optional(20));
        assert!(!budget.take(200));
        assert!(budget.take(179));
        assert!(!budget.take(1));
    }

    #[test]
    fn overdraft_leaves_half_of_the_reserve() {
        let budget = DiskBudget::new(2);
        budget.refresh(1200, 1000, 0);
        assert!(!budget.take(300));
        assert!(budget.overdraw(300));
        assert!(!budget.take(1));
        assert!(!budget.overdraw(51));
        assert!(budget.overdraw(50));

        budget.refresh(500, 1000, 0);
        assert!(!budget.overdraw(1));
    }
}
