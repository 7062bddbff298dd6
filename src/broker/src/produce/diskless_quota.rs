//! Limits the resources that produce requests for diskless topics hold on their connection's shard.
//!
//! A diskless topic acknowledges a batch only once the batch is in the object store. Meanwhile the
//! request holds its memory, and a *mesh credit* (a slot in the queue to another shard) for each
//! shard that it was forwarded to. Without a limit, a slow or unavailable object store would take
//! all request memory and all credits, and block the other topics.

use std::cell::RefCell;
use std::collections::BTreeMap;

use tailwater_shards::ShardId;
use tailwater_shards::sync::{Permit, Semaphore};

use crate::broker::MESH_CREDITS;

/// The approximate request memory of a partition, apart from its batch.
pub(super) const PARTITION_BYTES: usize = 512;

/// One shard's budgets for produce requests with batches of diskless topics.
pub(crate) struct DisklessQuota {
    /// The request memory that diskless requests may hold.
    bytes: Semaphore,
    /// For each owning shard, the half of its mesh credits that diskless requests may hold.
    credits: RefCell<BTreeMap<ShardId, Semaphore>>,
}

impl DisklessQuota {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes: Semaphore::new(bytes_max as u64),
            credits: RefCell::default(),
        }
    }

    /// Admits a request of this size, or returns `None` if its diskless batches must be rejected.
    /// It never waits, because a waiting request would still hold its memory.
    pub(super) fn try_admit(&self, bytes: usize) -> Option<Permit> {
        self.bytes
            .try_acquire((bytes as u64).min(self.bytes.total()))
    }

    /// Waits until an admitted request may use a mesh credit for shard `owner`.
    pub(super) fn acquire_credit(&self, owner: ShardId) -> impl Future<Output = Permit> + use<> {
        let mut credits = self.credits.borrow_mut();
        let half = || Semaphore::new(MESH_CREDITS as u64 / 2);
        credits.entry(owner).or_insert_with(half).acquire(1)
    }
}
