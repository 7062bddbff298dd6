//! What storage tells the broker about disk space, so that the broker can evict the local copies of
//! uploaded segments before an append is rejected.

use crate::storage::{Storage, free_bytes};

/// The disk space that one shard will need without any further append.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SpaceDemand {
    /// The accepted bytes that are not in their segment files yet.
    pub unflushed_bytes: u64,
    /// The size of the next file of the write-ahead log.
    pub wal_file_bytes: u64,
    /// Whether appends wait or are rejected for lack of space.
    pub is_out_of_space: bool,
}

impl Storage {
    /// Measures the free bytes above the disk reserve. Returns `None` if that fails.
    pub async fn measure_spare_bytes(&self) -> Option<u64> {
        let config = &self.shared().config;
        let free = free_bytes(config).await?;
        Some(free.saturating_sub(config.disk_reserve_bytes))
    }

    /// Returns what this shard needs of the free space. Visits every log.
    #[must_use]
    pub fn space_demand(&self) -> SpaceDemand {
        let shared = self.shared();
        SpaceDemand {
            unflushed_bytes: shared.unflushed_bytes() + shared.wal.pending_bytes() as u64,
            wal_file_bytes: shared.wal.file_bytes(),
            is_out_of_space: shared.is_full(),
        }
    }

    /// Waits until the free space above the reserve has shrunk by a sixteenth, or the disk has
    /// become full. Only one task may call this.
    pub async fn wait_until_space_shrinks(&self) {
        self.shared().disk_budget.space_shrunk.notified().await;
    }

    /// Sets whether space is about to be freed. While that is so, a full disk makes
    /// [`Self::wait_for_capacity`] wait, and does not count as [full](Self::is_full). A full disk
    /// is also measured again at once.
    pub fn set_eviction_expected(&self, is_expected: bool) {
        let shared = self.shared();
        shared.is_eviction_expected.set(is_expected);
        if !is_expected {
            shared.eviction_wait_ended.notify_all();
        }
        if shared.is_full() {
            shared.disk_budget.refresh_requested.notify_one();
        }
    }

    /// Returns whether the disk is full, and appends wait for an eviction.
    #[must_use]
    pub fn awaits_eviction(&self) -> bool {
        self.shared().awaits_eviction()
    }
}
