//! Chooses the segments to evict and the partitions to upload early. This module does no I/O.
//!
//! The *usable* space is the free space above the disk reserve plus the local segments of tiered
//! partitions. Other files and local topics reduce it. Two rules divide it:
//!
//! ```text
//!   |  unuploaded: at most 1/2  |  evictable: the rest  |  free: at least 1/4  |
//! ```
//!
//! Segments that an earlier plan has chosen are not usable space. A partition that cannot comply,
//! such as one with an open transaction, therefore does not keep the others from being chosen.
//!
//! The copies of other brokers' diskless partitions (*bucket replicas*) can be freed only as a
//! whole. They are closed once they are larger than the free and the evictable space together.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use tailwater_storage::{LocalUsage, SpaceDemand, TopicPartition};

/// One part in this many of the usable space is kept free.
const FREE_DIVISOR: u64 = 4;
/// Early uploads start when more than one part in this many is not uploaded.
const UNUPLOADED_MAX_DIVISOR: u64 = 2;
/// Early uploads leave at most one part in this many. Leaving less would upload small segments.
const UNUPLOADED_TARGET_DIVISOR: u64 = 4;

/// The state of a node's disk.
#[derive(Default)]
pub(super) struct Survey {
    /// The free bytes above the disk reserve.
    pub(super) spare_bytes: u64,
    /// One entry for each shard.
    pub(super) demands: Vec<SpaceDemand>,
    /// The tiered partitions.
    pub(super) partitions: Vec<(TopicPartition, LocalUsage)>,
    /// The size of the bucket replicas.
    pub(super) bucket_replica_bytes: u64,
    /// The bytes that the tiered partitions have uploaded so far.
    pub(super) uploaded_bytes: u64,
    /// Whether a request to the bucket has failed recently, or uploads are halted.
    pub(super) is_bucket_failing: bool,
}

/// The requests of one round.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// The offset below which each partition evicts its segments.
    pub(super) evictions: BTreeMap<TopicPartition, i64>,
    /// The partitions that upload all their records.
    pub(super) uploads: Vec<TopicPartition>,
    pub(super) closes_bucket_replicas: bool,
    pub(super) eviction_bytes: u64,
    pub(super) upload_bytes: u64,
}

impl Survey {
    pub(super) fn is_out_of_space(&self) -> bool {
        self.demands.iter().any(|demand| demand.is_out_of_space)
    }

    /// Returns the size of the segments that earlier plans have chosen, and that are still waiting.
    pub(super) fn requested_bytes(&self) -> u64 {
        self.sum(|usage| usage.requested_bytes)
    }

    /// Returns the space that uploads and evictions could free.
    pub(super) fn freeable_bytes(&self) -> u64 {
        let others = self.sum(|usage| usage.unuploaded_bytes + usage.requested_bytes);
        self.evictable_bytes() + others + self.bucket_replica_bytes
    }

    pub(super) fn plan(&self) -> Plan {
        let free_bytes = self.free_bytes();
        let unuploaded_bytes = self.sum(|usage| usage.unuploaded_bytes);
        let evictable_bytes = self.evictable_bytes();
        let usable_bytes = free_bytes + evictable_bytes + unuploaded_bytes;

        // Also keep room for each shard's next WAL file, without which its appends would stop.
        let wal_bytes: u64 = self
            .demands
            .iter()
            .map(|demand| demand.wal_file_bytes)
            .sum();
        let wanted_bytes = usable_bytes.div_ceil(FREE_DIVISOR) + wal_bytes;

        let mut plan = Plan::default();
        self.evict_oldest(wanted_bytes.saturating_sub(free_bytes), &mut plan);
        if unuploaded_bytes > usable_bytes / UNUPLOADED_MAX_DIVISOR {
            let excess_bytes = unuploaded_bytes - usable_bytes / UNUPLOADED_TARGET_DIVISOR;
            self.upload_largest(excess_bytes, &mut plan);
        }
        if self.bucket_replica_bytes > free_bytes + evictable_bytes {
            plan.closes_bucket_replicas = true;
            plan.eviction_bytes += self.bucket_replica_bytes;
        }
        plan
    }

    /// Returns the bytes that further appends may use. Every shard gets the same share of the free
    /// space, so the shard with the most unflushed data runs out first.
    fn free_bytes(&self) -> u64 {
        if self.is_out_of_space() {
            return 0;
        }
        let unflushed = self.demands.iter().map(|demand| demand.unflushed_bytes);
        let needed_bytes = unflushed.max().unwrap_or(0) * self.demands.len() as u64;
        self.spare_bytes.saturating_sub(needed_bytes)
    }

    pub(super) fn evictable_bytes(&self) -> u64 {
        self.sum(|usage| usage.evictable.iter().map(|segment| segment.bytes).sum())
    }

    fn sum(&self, bytes_of: impl Fn(&LocalUsage) -> u64) -> u64 {
        self.partitions
            .iter()
            .map(|(_, usage)| bytes_of(usage))
            .sum()
    }

    /// Chooses at least `bytes` of evictable segments, or all of them, from the oldest on.
    fn evict_oldest(&self, bytes: u64, plan: &mut Plan) {
        if bytes == 0 {
            return;
        }

        // A log can lose only its first segment, so the heap has the first that each log still has.
        let candidate = |partition: usize, position: usize| {
            let (_, usage) = &self.partitions[partition];
            let segment = usage.evictable.get(position)?;
            Some(Reverse((segment.modified_ms, partition, position)))
        };
        let mut oldest: BinaryHeap<_> = (0..self.partitions.len())
            .filter_map(|partition| candidate(partition, 0))
            .collect();

        while plan.eviction_bytes < bytes
            && let Some(Reverse((_, partition, position))) = oldest.pop()
        {
            let (tp, usage) = &self.partitions[partition];
            let segment = usage.evictable[position];
            plan.evictions.insert(*tp, segment.end_offset);
            plan.eviction_bytes += segment.bytes;
            oldest.extend(candidate(partition, position + 1));
        }
    }

    /// Chooses the fewest partitions that have at least `bytes` to upload.
    fn upload_largest(&self, bytes: u64, plan: &mut Plan) {
        let partitions = self.partitions.iter();
        let mut largest: BinaryHeap<_> = partitions
            .map(|(tp, usage)| (usage.unuploaded_bytes, *tp))
            .collect();
        while plan.upload_bytes < bytes
            && let Some((unuploaded_bytes, tp)) = largest.pop()
        {
            plan.uploads.push(tp);
            plan.upload_bytes += unuploaded_bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use tailwater_storage::EvictableSegment;
    use uuid::Uuid;

    use super::*;

    fn tp(partition: i32) -> TopicPartition {
        TopicPartition::new(Uuid::nil(), partition)
    }

    /// Returns a log with one uploaded segment of 100 bytes and 10 records for each of `times_ms`.
    fn uploaded(times_ms: &[i64]) -> LocalUsage {
        let segments = (1..)
            .zip(times_ms)
            .map(|(number, time_ms)| EvictableSegment {
                end_offset: 10 * number,
                bytes: 100,
                modified_ms: *time_ms,
            });
        LocalUsage {
            evictable: segments.collect(),
            ..LocalUsage::default()
        }
    }

    fn unuploaded(unuploaded_bytes: u64) -> LocalUsage {
        LocalUsage {
            unuploaded_bytes,
            ..LocalUsage::default()
        }
    }

    fn plan(spare_bytes: u64, logs: &[LocalUsage]) -> Plan {
        let survey = Survey {
            spare_bytes,
            partitions: (0..).map(tp).zip(logs.iter().cloned()).collect(),
            ..Survey::default()
        };
        survey.plan()
    }

    #[test]
    fn evicts_the_oldest_segments_until_a_quarter_is_free() {
        let logs = [
            uploaded(&[1, 3, 9]),
            uploaded(&[2, 7, 8]),
            uploaded(&[4, 5, 6]),
        ];
        assert_eq!(plan(300, &logs), Plan::default());
        assert_eq!(plan(299, &logs).evictions, [(tp(0), 10)].into());
        assert_eq!(plan(0, &logs).evictions, [(tp(0), 20), (tp(1), 10)].into());
    }

    #[test]
    fn uploads_the_largest_logs_once_half_is_not_uploaded() {
        let logs = [unuploaded(100), unuploaded(250), unuploaded(150)];
        assert_eq!(plan(500, &logs), Plan::default());
        assert_eq!(plan(400, &logs).uploads, [tp(1), tp(2)]);
    }

    #[test]
    fn log_that_cannot_upload_does_not_shield_the_others() {
        let stuck = LocalUsage {
            requested_bytes: 10_000,
            ..LocalUsage::default()
        };
        assert_eq!(plan(50, &[stuck, unuploaded(100)]).uploads, [tp(1)]);
    }
}
