//! A connection's queue in one topic, which consists of offsets.

use std::collections::VecDeque;
use std::ops::Range;

use crate::session::Offsets;

/// With this many ranges, a further record extends the last range of its partition, which then includes unmatched records.
const RANGES_MAX: usize = 128;

/// The partitions and ranges of offsets that may have unsent messages, oldest first.
#[derive(Default)]
pub(super) struct Backlog(VecDeque<(usize, Range<i64>)>);

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds offsets that do not precede those of the partition's last call.
    pub(super) fn push(&mut self, partition: usize, offsets: Range<i64>) {
        let count = self.0.len();
        if let Some(index) = self.0.iter().rposition(|it| it.0 == partition) {
            let last = &mut self.0[index].1;
            // The first range must end, or the other partitions would starve.
            if index + 1 == count && last.end >= offsets.start || count >= RANGES_MAX && index > 0 {
                last.end = offsets.end;
                return;
            }
        }
        self.0.push_back((partition, offsets));
    }

    /// Returns the oldest offsets, or the oldest that are before `limit`, except in the `postponed` partitions.
    pub(super) fn first(
        &self,
        limit: Option<&Offsets>,
        postponed: &[usize],
    ) -> Option<(usize, Range<i64>)> {
        let end = |partition| limit.map_or(i64::MAX, |it| it.of(partition));
        let (partition, range) = self.0.iter().find(|(partition, range)| {
            range.start < end(*partition) && !postponed.contains(partition)
        })?;
        Some((*partition, range.start..range.end.min(end(*partition))))
    }

    /// Removes the offsets before `offset` from the partition's first range.
    pub(super) fn advance(&mut self, partition: usize, offset: i64) {
        if let Some(index) = self.0.iter().position(|it| it.0 == partition) {
            self.0[index].1.start = offset;
            if self.0[index].1.is_empty() {
                self.0.remove(index);
            }
        }
    }

    /// Returns each partition's first offset in the backlog, or else its end.
    pub(super) fn cursor(&self, ends: &Offsets) -> Offsets {
        let mut cursor = ends.clone();
        for (partition, range) in self.0.iter().rev() {
            cursor.0[*partition] = range.start;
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
        for (partition, offset) in matched().flat_map(|it| [it, it]) {
            backlog.push(partition, offset..offset + 1);
        }
        assert_eq!(backlog.0.len(), RANGES_MAX);
        assert_eq!(backlog.cursor(&Offsets(vec![5000; 4])).0, [12, 19, 5, 5000]);
        while let Some((partition, range)) = backlog.first(None, &[]) {
            backlog.advance(partition, range.end);
            read[partition].extend(range);
        }
        assert!(read.iter().all(|it| it.is_sorted_by(|a, b| a < b)));
        assert!(matched().all(|(partition, offset)| read[partition].contains(&offset)));
    }
}
