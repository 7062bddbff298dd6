//! I/O classes and their counters.
//!
//! Every file operation names its [`IoClass`], which says what the operation is for. The I/O
//! scheduler looks up the class's limits here. They favour the writes that acknowledgements wait
//! for over all other I/O.

use super::FULL_SHARE;

/// The purpose of a file operation, which determines its limits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum IoClass {
    /// WAL writes, which acknowledgements wait for. This class has no concurrency limit.
    Wal,
    /// Writes of large appends directly to their segments, which acknowledgements also wait for.
    /// The storage layer limits their concurrency.
    Bypass,
    /// Reads near the end of a log, for consumers that are caught up.
    TailRead,
    /// Reads of old data.
    ColdRead,
    /// Flushes of data from the WAL to segment files.
    SegmentFlush,
    /// All other file I/O: checkpoints, recovery, zeroing and compaction.
    Maintenance,
}

impl IoClass {
    /// All classes, in order.
    pub const ALL: [IoClass; 6] = [
        IoClass::Wal,
        IoClass::Bypass,
        IoClass::TailRead,
        IoClass::ColdRead,
        IoClass::SegmentFlush,
        IoClass::Maintenance,
    ];

    /// Returns the class's name for metrics.
    pub fn name(self) -> &'static str {
        match self {
            IoClass::Wal => "wal",
            IoClass::Bypass => "bypass",
            IoClass::TailRead => "tail_read",
            IoClass::ColdRead => "cold_read",
            IoClass::SegmentFlush => "segment_flush",
            IoClass::Maintenance => "maintenance",
        }
    }

    /// Returns the class's limit on in-flight operations across all shards, or `None` if it is
    /// unlimited.
    ///
    /// An NVMe device serves a few dozen requests in parallel. Further requests queue inside it and
    /// delay WAL writes. Cold reads get fewer than their limit if they cause such delays.
    pub const fn device_in_flight_max(self) -> Option<u64> {
        match self {
            IoClass::Wal | IoClass::Bypass => None,
            IoClass::TailRead => Some(32),
            IoClass::ColdRead => Some(32),
            IoClass::SegmentFlush => Some(8),
            IoClass::Maintenance => Some(8),
        }
    }

    /// Returns the minimum fraction of time, in thousandths, that the class may run when it is
    /// throttled because acknowledgements are late. WAL space must still be freed, and consumers
    /// that are nearly caught up must not fall behind.
    pub(super) const fn share_min(self) -> u32 {
        match self {
            IoClass::Wal | IoClass::Bypass => FULL_SHARE,
            IoClass::TailRead => 250,
            IoClass::ColdRead => 31,
            IoClass::SegmentFlush | IoClass::Maintenance => 125,
        }
    }

    /// Returns the class's weight. On a device with a limit, the classes divide the capacity that
    /// the WAL leaves unused in proportion to their weights.
    pub(super) const fn weight(self) -> u64 {
        match self {
            IoClass::Wal | IoClass::Bypass | IoClass::TailRead | IoClass::SegmentFlush => 4,
            IoClass::ColdRead | IoClass::Maintenance => 2,
        }
    }

    /// Returns whether freeing WAL space depends on this class.
    pub(super) const fn frees_wal(self) -> bool {
        match self {
            IoClass::TailRead | IoClass::SegmentFlush | IoClass::Maintenance => true,
            IoClass::Wal | IoClass::Bypass | IoClass::ColdRead => false,
        }
    }

    pub(super) const fn index(self) -> usize {
        self as usize
    }
}

/// One class's I/O counters on one shard since startup. Failed operations are counted, with zero
/// bytes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ClassStats {
    /// Completed reads.
    pub reads: u64,
    /// Completed writes.
    pub writes: u64,
    /// Completed syncs. A `write_durable` counts as one write and one sync.
    pub syncs: u64,
    /// Bytes read.
    pub bytes_read: u64,
    /// Bytes written.
    pub bytes_written: u64,
}

/// The I/O counters of all classes on one shard.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct IoStats {
    pub(super) classes: [ClassStats; IoClass::ALL.len()],
}

impl IoStats {
    /// Returns the counters of one class.
    pub fn class(&self, class: IoClass) -> ClassStats {
        self.classes[class.index()]
    }

    /// Returns the counters summed over all classes.
    pub fn total(&self) -> ClassStats {
        let mut total = ClassStats::default();
        for class in &self.classes {
            total.reads += class.reads;
            total.writes += class.writes;
            total.syncs += class.syncs;
            total.bytes_read += class.bytes_read;
            total.bytes_written += class.bytes_written;
        }
        total
    }
}
