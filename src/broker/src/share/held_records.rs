//! The limit on the records that one share session holds, which makes sure that one request can
//! acknowledge them all.

use std::collections::BTreeMap;

use tailwater_shards::{Instant, now};
use tailwater_storage::TopicPartition;

/// The most records that one session has locked, in all its partitions together. The server checks
/// at compile time that its limit on requests admits their acknowledgements.
pub const HELD_RECORDS_MAX: i64 = 28_000;

/// A session's locks in one partition, as the partition last reported them.
struct PartitionLocks {
    count: i64,
    /// The time by which all of them have expired.
    deadline: Instant,
}

/// An upper bound on the records that a session has locked. The partitions report their exact
/// numbers with each delivery and acknowledgement, but not when locks expire.
#[derive(Default)]
pub(super) struct HeldRecords {
    by_partition: BTreeMap<TopicPartition, PartitionLocks>,
    total: i64,
}

impl HeldRecords {
    /// Records that the session has `count` locks in a partition, which end by `deadline`.
    pub(super) fn set(&mut self, tp: TopicPartition, count: i64, deadline: Instant) {
        let old = if count == 0 {
            self.by_partition.remove(&tp)
        } else {
            self.by_partition
                .insert(tp, PartitionLocks { count, deadline })
        };
        self.total += count - old.map_or(0, |locks| locks.count);
    }

    /// Forgets the expired locks, if they would otherwise reduce a fetch of `wanted` records.
    pub(super) fn make_room(&mut self, wanted: i64) {
        if wanted <= self.room() {
            return;
        }

        let current_time = now();
        self.by_partition
            .retain(|_, locks| current_time < locks.deadline);
        self.total = self.by_partition.values().map(|locks| locks.count).sum();
    }

    /// Returns the number of further records that the session may lock.
    pub(super) fn room(&self) -> i64 {
        (HELD_RECORDS_MAX - self.total).max(0)
    }
}
