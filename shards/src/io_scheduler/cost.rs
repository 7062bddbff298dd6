//! The I/O scheduler's cost model. A device limits two resources independently: operations per
//! second (IOPS) and bytes per second. [`Operation::cost`] says how much of each a file operation
//! takes. For example, a write of 1 MiB costs four operations and 1 MiB.
//!
//! The two costs are not added into one budget, as in Seastar's scheduler, because a cloud volume
//! provides its full IOPS and its full bandwidth at the same time. Directory operations,
//! truncations and a `file://` bucket are not charged.

use std::ops::{Index, IndexMut};

/// The largest transfer that cloud volumes count as one operation.
pub(crate) const OPERATION_BYTES_MAX: usize = 256 << 10;

/// The number of WAL writes per second that each shard should get. At this rate, an append waits
/// for the next write about as long as one write takes on a cloud volume.
const WAL_WRITES_PER_S_PER_SHARD: f64 = 750.0;

/// Something of which a device provides a limited amount per second.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum IoResource {
    /// Reads and writes of up to 256 KiB (IOPS).
    Operations,
    /// Bytes read or written (bandwidth).
    Bytes,
}

impl IoResource {
    /// Both resources.
    pub const ALL: [IoResource; 2] = [IoResource::Operations, IoResource::Bytes];

    /// Returns the resource's name for metrics.
    pub const fn name(self) -> &'static str {
        match self {
            IoResource::Operations => "operations",
            IoResource::Bytes => "bytes",
        }
    }

    /// Returns the lowest supported limit per second. Below it, requests and heartbeats would time
    /// out.
    pub const fn limit_min(self) -> u64 {
        match self {
            IoResource::Operations => 25,
            IoResource::Bytes => 4 << 20,
        }
    }

    pub(super) const fn other(self) -> IoResource {
        match self {
            IoResource::Operations => IoResource::Bytes,
            IoResource::Bytes => IoResource::Operations,
        }
    }
}

/// One value for each [`IoResource`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct PerResource<T> {
    /// The value for [`IoResource::Operations`].
    pub operations: T,
    /// The value for [`IoResource::Bytes`].
    pub bytes: T,
}

impl<T> PerResource<T> {
    /// Calls `value` for each resource.
    pub fn from_fn(mut value: impl FnMut(IoResource) -> T) -> Self {
        Self {
            operations: value(IoResource::Operations),
            bytes: value(IoResource::Bytes),
        }
    }
}

impl<T> Index<IoResource> for PerResource<T> {
    type Output = T;

    fn index(&self, resource: IoResource) -> &T {
        match resource {
            IoResource::Operations => &self.operations,
            IoResource::Bytes => &self.bytes,
        }
    }
}

impl<T> IndexMut<IoResource> for PerResource<T> {
    fn index_mut(&mut self, resource: IoResource) -> &mut T {
        match resource {
            IoResource::Operations => &mut self.operations,
            IoResource::Bytes => &mut self.bytes,
        }
    }
}

/// A device's operations and bytes per second, where known.
pub type IoLimits = PerResource<Option<u64>>;

/// Returns the largest number of log shards that suits a device with `iops` operations per second.
/// Each of them writes its own WAL, and should get about 750 writes per second.
pub fn shards_for_iops(iops: u64) -> usize {
    ((iops as f64 / WAL_WRITES_PER_S_PER_SHARD).round() as usize).max(1)
}

/// The operations and bytes that a file operation takes from its device.
pub(super) type Cost = PerResource<u64>;

/// A file operation, with its size in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation {
    Read(usize),
    Write(usize),
    DurableWrite(usize),
    Sync,
}

impl Operation {
    /// The cost of syncing a file that has grown: a commit of the file system's journal, which
    /// concurrent syncs partly share.
    const JOURNAL_COMMIT: Cost = Cost {
        operations: 2,
        bytes: 8 << 10,
    };

    /// Returns the cost. Syncing the WAL costs nothing extra, because it overwrites allocated
    /// blocks.
    pub(super) fn cost(self, is_wal: bool) -> Cost {
        let len = match self {
            Operation::Read(len) | Operation::Write(len) | Operation::DurableWrite(len) => len,
            Operation::Sync => 0,
        };
        let mut cost = Cost {
            operations: len.div_ceil(OPERATION_BYTES_MAX) as u64,
            bytes: len as u64,
        };

        let syncs = matches!(self, Operation::DurableWrite(_) | Operation::Sync);
        if syncs && !is_wal {
            cost.operations += Self::JOURNAL_COMMIT.operations;
            cost.bytes += Self::JOURNAL_COMMIT.bytes;
        }
        cost
    }
}
