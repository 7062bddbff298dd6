//! Limits what the requests that wait for a journal hold on their connection's shard, so that a slow or unavailable
//! bucket leaves request memory and mesh credits to other topics.

use std::cell::RefCell;
use std::collections::BTreeMap;

use tailwater_shards::ShardId;
use tailwater_shards::sync::{Permit, Semaphore};

use crate::broker::MESH_CREDITS;

/// The approximate request memory of a partition, apart from its batch.
pub(super) const PARTITION_BYTES: usize = 512;

/// One shard's budgets for produce requests with batches of diskless topics.
pub(crate) struct DisklessQuota {
    bytes: Semaphore,
    credits: RefCell<BTreeMap<ShardId, Semaphore>>,
}

impl DisklessQuota {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes: Semaphore::new(bytes_max as u64),
            credits: RefCell::default(),
        }
    }

    /// Admits a request of this size, or returns `None` if its diskless batches must be rejected. A request that waited
    /// here would hold its memory.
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
