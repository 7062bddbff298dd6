//! The memory budget shared by all group and transaction coordinators of a shard.
//!
//! This module only does the accounting. Each coordinator's state machine reports its usage through
//! a [`MemoryReservation`], and decides for itself what to reject at the limit. Log replay ignores
//! the limit. The memory in use is taken from the storage's *tail cache*, which holds recently
//! appended batches and shrinks accordingly.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tailwater_coordinator::MemoryBudget;
use tailwater_shards::{Counter, Instant, count, now};
use tailwater_storage::Storage;

/// The default memory limit, used until one is configured.
const BYTES_DEFAULT: u64 = 64 << 20;

/// The minimum interval between warnings that the limit is reached.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The memory usage and limit of a shard's coordinators.
pub(crate) struct CoordinatorMemory {
    storage: Storage,
    bytes: Cell<u64>,
    bytes_max: Cell<u64>,
    last_warning: Cell<Option<Instant>>,
}

impl CoordinatorMemory {
    pub(crate) fn new(storage: Storage) -> Rc<Self> {
        Rc::new(Self {
            storage,
            bytes: Cell::new(0),
            bytes_max: Cell::new(BYTES_DEFAULT),
            last_warning: Cell::new(None),
        })
    }

    pub(crate) fn set_limit(&self, bytes_max: u64) {
        self.bytes_max.set(bytes_max);
    }

    /// Returns the approximate usage in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Returns the memory left for a state machine that may grow until total usage reaches
    /// 1/`divisor` of the limit.
    pub(crate) fn room(&self, divisor: u64) -> MemoryBudget {
        MemoryBudget::remaining(self.bytes.get(), self.bytes_max.get() / divisor)
    }

    /// Returns whether the disk is too full to accept writes.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.storage.is_full()
    }

    /// Updates the total after one reservation has changed, and tells the tail cache how much
    /// memory to lend.
    fn resize_reservation(&self, old_bytes: u64, new_bytes: u64) {
        if old_bytes == new_bytes {
            return;
        }
        let bytes = self.bytes.get() - old_bytes + new_bytes;
        self.bytes.set(bytes);
        self.storage
            .lend(usize::try_from(bytes).unwrap_or(usize::MAX));
    }

    /// Counts a request rejected at the memory limit and logs a rate-limited warning.
    pub(crate) fn record_rejection(&self) {
        count(Counter::RejectedCoordinatorMemory);

        let last_warning = self.last_warning.get();
        if last_warning.is_some_and(|last| last.elapsed() < WARNING_INTERVAL) {
            return;
        }
        self.last_warning.set(Some(now()));

        let bytes = self.bytes.get();
        let bytes_max = self.bytes_max.get();
        tracing::warn!(
            bytes,
            bytes_max,
            "coordinator memory limit reached; rejecting new groups, members, offsets and \
             transactional IDs"
        );
    }
}

/// One state machine's part of the budget, released on drop.
pub(crate) struct MemoryReservation {
    memory: Rc<CoordinatorMemory>,
    bytes: Cell<u64>,
}

impl MemoryReservation {
    pub(crate) fn new(memory: Rc<CoordinatorMemory>) -> Self {
        Self {
            memory,
            bytes: Cell::new(0),
        }
    }

    pub(crate) fn memory(&self) -> &Rc<CoordinatorMemory> {
        &self.memory
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Records the state machine's current usage.
    pub(crate) fn set(&self, bytes: u64) {
        let old_bytes = self.bytes.replace(bytes);
        self.memory.resize_reservation(old_bytes, bytes);
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.set(0);
    }
}
