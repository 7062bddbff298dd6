//! An MQTT connection's queue of unsent messages in one Kafka topic.
//!
//! The queue has no messages, only ranges of offsets that may match the connection's filters. The
//! topic's reader calls [`Backlog::push`] for each match. The connection takes [`Backlog::first`],
//! matches those records again, sends them, and calls [`Backlog::advance`]. A range may therefore
//! include records that do not match, which lets a long queue merge its ranges and stay small.

use std::collections::VecDeque;
use std::ops::Range;

use crate::session::Offsets;

/// With this many ranges, a further record extends the last range of its partition, which then
/// includes unmatched records.
const RANGES_MAX: usize = 128;

/// Consecutive offsets of one partition.
#[derive(Debug, PartialEq)]
pub(crate) struct PartitionRange {
    pub(crate) partition: usize,
    pub(crate) offsets: Range<i64>,
}

/// The ranges that may have unsent messages, oldest first.
#[derive(Default)]
pub(super) struct Backlog {
    ranges: VecDeque<PartitionRange>,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Adds offsets, which must not precede the partition's offsets in the previous call.
    pub(super) fn push(&mut self, partition: usize, offsets: Range<i64>) {
        let count = self.ranges.len();
        if let Some(index) = self
            .ranges
            .iter()
            .rposition(|range| range.partition == partition)
        {
            let last = &mut self.ranges[index].offsets;
            let continues_newest = index + 1 == count && last.end >= offsets.start;

            // At the limit, extend any range but the oldest. The oldest must end, or the other
            // partitions would starve.
            let must_merge = count >= RANGES_MAX && index > 0;
            if continues_newest || must_merge {
                last.end = offsets.end;
                return;
            }
        }
        self.ranges.push_back(PartitionRange { partition, offsets });
    }

    /// Returns the oldest range that begins before `limit`, cut off at `limit`. Skips the
    /// `postponed` partitions, which have no leader.
    pub(super) fn first(
        &self,
        limit: Option<&Offsets>,
        postponed: &[usize],
    ) -> Option<PartitionRange> {
        for range in &self.ranges {
            let partition = range.partition;
            let end = limit.map_or(i64::MAX, |limit| limit.of(partition));
            if range.offsets.start < end && !postponed.contains(&partition) {
                let offsets = range.offsets.start..range.offsets.end.min(end);
                return Some(PartitionRange { partition, offsets });
            }
        }
        None
    }

    /// Removes the offsets before `offset` from the partition's first range.
    pub(super) fn advance(&mut self, partition: usize, offset: i64) {
        if let Some(index) = self
            .ranges
            .iter()
            .position(|range| range.partition == partition)
        {
            let offsets = &mut self.ranges[index].offsets;
            offsets.start = offset;
            if offsets.is_empty() {
                self.ranges.remove(index);
            }
        }
    }

    /// Returns the offsets before which nothing is left to send: each partition's first offset in
    /// the backlog, or its offset in `ends` if it has none there.
    pub(super) fn cursor(&self, ends: &Offsets) -> Offsets {
        // Go from newest to oldest, so that each partition's oldest range is assigned last.
        let mut cursor = ends.clone();
        for range in self.ranges.iter().rev() {
            cursor.0[range.partition] = range.offsets.start;
        }
        cursor
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stays_bounded_and_yields_every_offset_once_and_in_order() {
        let mut backlog = Backlog::default();
        let mut read = [vec![], vec![], vec![]];
        let matched = || {
            (5..5000)
                .step_by(7)
                .map(|offset| (offset as usize % 3, offset))
        };
        for (partition, offset) in matched().flat_map(|place| [place, place]) {
            backlog.push(partition, offset..offset + 1);
        }
        assert_eq!(backlog.ranges.len(), RANGES_MAX);
        assert_eq!(backlog.cursor(&Offsets(vec![5000; 4])).0, [12, 19, 5, 5000]);
        while let Some(PartitionRange {
            partition,
            offsets: range,
        }) = backlog.first(None, &[])
        {
            backlog.advance(partition, range.end);
            read[partition].extend(range);
        }
        assert!(
            read.iter()
                .all(|offsets| offsets.is_sorted_by(|a, b| a < b))
        );
        assert!(matched().all(|(partition, offset)| read[partition].contains(&offset)));
    }
}
