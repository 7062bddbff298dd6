//! Keeps the appends of one request in one WAL batch, so that they share one write and one fsync.
//!
//! A *WAL batch* is one write to the shard's write-ahead log. It normally ends at a size limit,
//! which could fall between two partitions of one produce request. While the request holds an
//! [`AppendGroup`], the write queue gets a higher limit from `take_batch_limit` for every append
//! but the first.
//!
//! The limit is not raised for all appends, because under a backlog every acknowledgement would
//! then wait for a longer write.

use std::rc::Rc;

use super::Wal;

/// The size limit of a WAL batch that a group extends, as a multiple of the usual limit. With the
/// default limit, this covers the 1 MiB requests of clients with default settings, plus the entry
/// headers.
pub(super) const GROUP_SIZE_FACTOR: usize = 4;

/// The position of the next append in a group.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum GroupPosition {
    #[default]
    Outside,
    First,
    Later,
}

/// A guard that keeps the shard's appends together until it is dropped. It must not be held across
/// an await. See [`Storage::group_appends`](crate::Storage::group_appends).
#[must_use = "the group ends when the guard is dropped"]
pub struct AppendGroup {
    wal: Rc<Wal>,
}

impl Drop for AppendGroup {
    fn drop(&mut self) {
        self.wal.group_position.set(GroupPosition::Outside);
    }
}

impl Wal {
    pub(crate) fn group_appends(self: &Rc<Self>) -> AppendGroup {
        self.group_position.set(GroupPosition::First);
        AppendGroup {
            wal: Rc::clone(self),
        }
    }

    /// Returns the size limit of the WAL batch for the item that is being queued. A group's first
    /// item has the usual limit, so that a batch exceeds that limit by at most one group. Call this
    /// once per item, because it advances the position in the group.
    #[inline]
    pub(super) fn take_batch_limit(&self) -> usize {
        match self.group_position.get() {
            GroupPosition::Outside => self.limits.wal_batch_bytes_max,
            GroupPosition::First => {
                self.group_position.set(GroupPosition::Later);
                self.limits.wal_batch_bytes_max
            }
            GroupPosition::Later => self.limits.group_bytes_max,
        }
    }
}
