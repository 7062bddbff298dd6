//! Tracks how much disk space appends may use before they reach the disk reserve.
//!
//! Free space is only sampled periodically, and a fast device can write a lot between samples. Each sample therefore
//! gives the shard a budget that appends consume, and a new sample is requested as soon as half of the budget is used.
//! This module does no I/O.

use std::cell::Cell;

use tailwater_shards::sync::Notify;

/// One shard's disk space budget.
pub(crate) struct DiskRoom {
    /// Number of shards that share the disk.
    shards: u64,
    left: Cell<u64>,
    /// Remaining budget below which a new free space sample is requested; 0 once it has been requested.
    look_below: Cell<u64>,
    /// Wakes the task that samples free disk space.
    pub(crate) look: Notify,
}

impl DiskRoom {
    /// Creates a budget that is unlimited until the first sample.
    pub(crate) fn new(shards: u16) -> Self {
        Self {
            shards: u64::from(shards.max(1)),
            left: Cell::new(u64::MAX),
            look_below: Cell::new(0),
            look: Notify::new(),
        }
    }

    /// Recomputes the budget from `spare`, the free bytes above the reserve. Subtracts the shard's unflushed WAL bytes,
    /// which will need space a second time in their segments.
    pub(crate) fn looked(&self, spare: u64, outstanding: u64) {
        let left = (spare / self.shards).saturating_sub(outstanding);
        self.left.set(left);
        self.look_below.set(left / 2);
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
        if left < self.look_below.get() {
            self.look_below.set(0);
            self.look.notify_one();
        }
        true
    }

    /// Reserves space for optional work, only if that takes at most an eighth of the remaining budget.
    pub(crate) fn take_ahead(&self, bytes: u64) -> bool {
        bytes <= self.left.get() / 8 && self.take(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_used_up_and_half_of_it_asks_for_another_look() {
        let room = DiskRoom::new(2);
        assert!(room.take(1 << 40), "budget is unlimited before the first sample");
        room.looked(1000, 100);
        assert!(room.take(200));
        assert!(room.take(1), "just above and just below half");
        assert!(!room.take_ahead(100));
        assert!(room.take_ahead(20));
        assert!(!room.take(200));
        assert!(room.take(179));
        assert!(!room.take(1));
    }
}
