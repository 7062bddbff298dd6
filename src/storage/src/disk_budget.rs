//! Tracks how much disk space appends may use before they reach the disk reserve.
//!
//! The *disk reserve* is the free space that the broker leaves unused (`--disk-reserve`). Appends
//! that would use it are rejected.
//!
//! Free space is only sampled periodically, and a fast device can write a lot between samples. Each
//! sample therefore gives the shard a budget that appends consume, and a new sample is requested as
//! soon as half of the budget is used. This module does no I/O.

use std::cell::Cell;

use tailwater_shards::sync::Notify;

/// One shard's disk space budget.
pub(crate) struct DiskBudget {
    /// Number of shards that share the disk.
    shards: u64,
    /// The bytes that appends may use until the next sample.
    left: Cell<u64>,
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
            refresh_below: Cell::new(0),
            refresh_requested: Notify::new(),
        }
    }

    /// Recomputes the budget from `spare`, the free bytes above the reserve. Subtracts the shard's
    /// accepted bytes that still need space in their segments.
    pub(crate) fn refresh(&self, spare: u64, unflushed: u64) {
        let left = (spare / self.shards).saturating_sub(unflushed);
        self.left.set(left);
        self.refresh_below.set(left / 2);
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
        budget.refresh(1000, 100);
        assert!(budget.take(200));
        assert!(budget.take(1), "just above and just below half");
        assert!(!budget.try_take_optional(100));
        assert!(budget.try_take_optional(20));
        assert!(!budget.take(200));
        assert!(budget.take(179));
        assert!(!budget.take(1));
    }
}
