//! The memory budget shared by all group and transaction coordinators of a shard.
//!
//! This module only does the accounting. Each coordinator's state machine reports its usage through
//! a [`MemoryReservation`], in total and by owner, and decides for itself what to reject at the
//! limit. Log replay ignores the limit. The memory in use is taken from the storage's *tail cache*,
//! which holds recently appended batches and shrinks accordingly.
//!
//! State that can be evicted to disk never causes a rejection, so it is counted apart. This *cache*
//! may use 3/8 of the limit in addition, and the indexes and filters of evicted state another 1/8.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_coordinator::{Charges, CoordinatorShard, MemoryBudget, Owner};
use tailwater_metadata::Utilization;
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
    cache_bytes: Cell<u64>,
    index_bytes: Cell<u64>,
    /// The part of `bytes` that each principal holds.
    by_owner: RefCell<Charges>,
    last_warning: Cell<Option<Instant>>,
}

impl CoordinatorMemory {
    pub(crate) fn new(storage: Storage) -> Rc<Self> {
        Rc::new(Self {
            storage,
            bytes: Cell::new(0),
            bytes_max: Cell::new(BYTES_DEFAULT),
            cache_bytes: Cell::new(0),
            index_bytes: Cell::new(0),
            by_owner: RefCell::default(),
            last_warning: Cell::new(None),
        })
    }

    pub(crate) fn set_limit(&self, bytes_max: u64) {
        self.bytes_max.set(bytes_max);
    }

    /// Returns the approximate usage that counts towards the limit, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Returns the approximate usage in bytes, including the cache and the indexes.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.bytes.get() + self.cache_bytes.get() + self.index_bytes.get()
    }

    /// Returns the size above which state is evicted from the cache.
    pub(crate) fn cache_target_bytes(&self) -> u64 {
        self.bytes_max.get() / 4
    }

    pub(crate) fn is_cache_above_target(&self) -> bool {
        self.cache_bytes.get() > self.cache_target_bytes()
    }

    /// Returns whether eviction has fallen so far behind that additions to the cache must wait.
    pub(crate) fn is_cache_full(&self) -> bool {
        self.cache_bytes.get() > self.bytes_max.get() / 8 * 3
    }

    /// Returns the memory that is left for the indexes and filters of evicted state.
    pub(crate) fn index_room(&self) -> u64 {
        (self.bytes_max.get() / 8).saturating_sub(self.index_bytes.get())
    }

    pub(crate) fn charge_index(&self, bytes: u64) {
        self.resize(&self.index_bytes, 0, bytes);
    }

    pub(crate) fn release_index(&self, bytes: u64) {
        self.resize(&self.index_bytes, bytes, 0);
    }

    /// Returns the bytes that are charged to `principal`.
    pub(crate) fn held_by(&self, principal: &str) -> u64 {
        self.by_owner.borrow().held_by(principal)
    }

    /// Returns the memory that is left for `payer`.
    pub(crate) fn room_for(&self, payer: Option<&Owner>) -> MemoryBudget {
        self.room_below(1).for_owner(payer, &self.by_owner.borrow())
    }

    /// Returns the memory that is left until total usage reaches 1/`divisor` of the limit.
    pub(crate) fn room_below(&self, divisor: u64) -> MemoryBudget {
        MemoryBudget::remaining(self.bytes.get(), self.bytes_max.get() / divisor)
    }

    /// Returns the usage and the limit in bytes.
    pub(crate) fn utilization(&self) -> Utilization {
        Utilization {
            used: self.bytes.get(),
            limit: self.bytes_max.get(),
        }
    }

    /// Returns whether the disk is too full to accept writes.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.storage.is_full()
    }

    /// Updates one of the totals after a part of it has changed, and tells the tail cache how much
    /// memory to lend.
    fn resize(&self, total: &Cell<u64>, old_bytes: u64, new_bytes: u64) {
        if old_bytes == new_bytes {
            return;
        }
        total.set(total.get() - old_bytes + new_bytes);
        self.storage
            .lend(usize::try_from(self.total_bytes()).unwrap_or(usize::MAX));
    }

    /// Counts a request of `payer` that was rejected at the limit, and logs a rate-limited warning.
    pub(crate) fn record_rejection(&self, payer: Option<&Owner>) {
        count(Counter::RejectedCoordinatorMemory);

        let last_warning = self.last_warning.get();
        if last_warning.is_some_and(|last| last.elapsed() < WARNING_INTERVAL) {
            return;
        }
        self.last_warning.set(Some(now()));

        let bytes = self.bytes.get();
        let bytes_max = self.bytes_max.get();
        let by_owner = self.by_owner.borrow();
        let largest = by_owner.amounts().max_by_key(|(_, bytes)| *bytes);
        tracing::warn!(
            bytes,
            bytes_max,
            principal = payer.map(|payer| &*payer.principal),
            principal_bytes = payer.map(|payer| by_owner.held_by(&payer.principal)),
            largest_owner = largest.map(|(principal, _)| &**principal),
            largest_owner_bytes = largest.map(|(_, bytes)| bytes),
            "coordinator memory limit reached; rejecting new groups, members, offsets and \
             transactions of the largest owners; see `tailwater users usage`"
        );
    }
}

/// One state machine's part of the budget, released on drop.
pub(crate) struct MemoryReservation {
    memory: Rc<CoordinatorMemory>,
    bytes: Cell<u64>,
    cached_bytes: Cell<u64>,
    /// The part of `bytes` that each principal holds.
    by_owner: RefCell<Charges>,
}

impl MemoryReservation {
    pub(crate) fn new(memory: Rc<CoordinatorMemory>) -> Self {
        Self {
            memory,
            bytes: Cell::new(0),
            cached_bytes: Cell::new(0),
            by_owner: RefCell::default(),
        }
    }

    pub(crate) fn memory(&self) -> &Rc<CoordinatorMemory> {
        &self.memory
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Records the current usage in total.
    pub(crate) fn set(&self, bytes: u64) {
        let old_bytes = self.bytes.replace(bytes);
        self.memory.resize(&self.memory.bytes, old_bytes, bytes);
    }

    pub(crate) fn cached_bytes(&self) -> u64 {
        self.cached_bytes.get()
    }

    /// Records the current size of the state that can be evicted.
    pub(crate) fn set_cached(&self, bytes: u64) {
        let old_bytes = self.cached_bytes.replace(bytes);
        self.memory
            .resize(&self.memory.cache_bytes, old_bytes, bytes);
    }

    /// Records the current usage of a state machine, in total and by owner.
    pub(crate) fn follow(&self, machine: &mut impl CoordinatorShard) {
        self.set(machine.bytes());
        self.set_cached(machine.cached_bytes());
        for (principal, bytes) in machine.take_charges().amounts() {
            self.charge(principal, bytes);
        }
    }

    /// Records that `principal` holds `bytes` more of the usage, or less if `bytes` is negative.
    pub(crate) fn charge(&self, principal: &Arc<str>, bytes: i64) {
        self.by_owner.borrow_mut().add(principal, bytes);
        self.memory.by_owner.borrow_mut().add(principal, bytes);
    }

    /// Releases all memory, for all owners.
    pub(crate) fn clear(&self) {
        self.set(0);
        self.set_cached(0);
        for (principal, bytes) in self.by_owner.take().amounts() {
            self.memory.by_owner.borrow_mut().add(principal, -bytes);
        }
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.clear();
    }
}
