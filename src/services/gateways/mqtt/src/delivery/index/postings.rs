//! The offsets of one Kafka topic at which one filter may have a message.
//!
//! The list may include offsets that do not match, but never lacks one that does. Every way of
//! saving memory therefore makes a list less exact, and none makes it wrong.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::session::Offsets;

/// The approximate memory of a partition's list without its ranges, and of a range with the spare
/// capacity of its vector.
const LIST_BYTES: usize = 128;
pub(super) const RANGE_BYTES: usize = 32;
/// The memory at which the postings of one filter are coarsened, which is about 16,000 ranges.
const BYTES_MAX: usize = 512 << 10;

/// The start and the exclusive end of a range of offsets. It is stored as an array, which is a
/// third of the size of a [`Range`].
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Span(i64, i64);

/// The postings of one filter. They are part of the stored format.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Postings {
    /// The offsets from which the lists are complete. Any earlier record may match.
    from: Offsets,
    /// The ascending and disjoint ranges of each partition that has any.
    lists: BTreeMap<usize, Vec<Span>>,
    /// The approximate memory of `lists`.
    bytes: usize,
}

impl Postings {
    pub(super) fn starting_at(from: Offsets) -> Self {
        Self {
            from,
            lists: BTreeMap::new(),
            bytes: 0,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Removes the empty lists, and recomputes [`Self::bytes`].
    fn measure(&mut self) {
        self.lists.retain(|_, list| !list.is_empty());
        self.bytes = 0;
        for list in self.lists.values_mut() {
            list.shrink_to_fit();
            self.bytes += LIST_BYTES + RANGE_BYTES * list.len();
        }
    }

    /// Adds offsets that may match. The offsets before the end of the partition's last range are
    /// already decided, and are ignored.
    pub(super) fn push(&mut self, partition: usize, offsets: &Range<i64>) {
        let list = self.lists.entry(partition).or_default();
        match list.last_mut() {
            Some(last) if last.1 >= offsets.start => last.1 = last.1.max(offsets.end),
            _ => {
                self.bytes += RANGE_BYTES + if list.is_empty() { LIST_BYTES } else { 0 };
                list.push(Span(offsets.start, offsets.end));

                // With thousands of partitions, coarsening may gain nothing. Do not repeat it then.
                if self.bytes > BYTES_MAX && list.len() > 2 {
                    self.coarsen();
                }
            }
        }
    }

    /// Halves the number of ranges in each partition, by closing the smallest gaps.
    pub(super) fn coarsen(&mut self) {
        for list in self.lists.values_mut() {
            // Gap `i` is between the ranges `i - 1` and `i`.
            let mut gaps = Vec::from_iter(1..list.len());
            gaps.sort_by_key(|&index| list[index].0 - list[index - 1].1);
            let mut is_closed = vec![false; list.len()];
            for &index in &gaps[..list.len() / 2] {
                is_closed[index] = true;
            }

            let mut merged = Vec::<Span>::new();
            for (span, is_closed) in list.iter().zip(is_closed) {
                match merged.last_mut() {
                    Some(last) if is_closed => last.1 = span.1,
                    _ => merged.push(*span),
                }
            }
            *list = merged;
        }
        self.measure();
    }

    /// Forgets what is known about the records before `offsets`.
    pub(super) fn forget_before(&mut self, offsets: &Offsets) {
        self.from = self.from.merge(offsets, i64::max);
        for (partition, list) in &mut self.lists {
            let from = self.from.of(*partition);
            list.retain(|span| span.1 > from);
        }
        self.measure();
    }

    /// Merges the ranges before the start of each partition's log. They only have to show that a
    /// session may have lost something.
    pub(super) fn merge_deleted(&mut self, log_starts: &Offsets) {
        for (partition, list) in &mut self.lists {
            let count = list.partition_point(|span| span.1 <= log_starts.of(*partition));
            if count > 1 {
                list[0].1 = list[count - 1].1;
                list.drain(1..count);
            }
        }
        self.measure();
    }

    /// Empties a partition that will be indexed again from `offset` on.
    pub(super) fn rewind(&mut self, partition: usize, offset: i64) {
        self.lists.remove(&partition);
        self.from.set(partition, offset);
        self.measure();
    }

    /// Returns the parts of `offsets` that may match, in ascending order.
    pub(super) fn within(
        &self,
        partition: usize,
        offsets: Range<i64>,
    ) -> impl Iterator<Item = Range<i64>> {
        let Range { start, end } = offsets;
        let from = self.from.of(partition).max(start).min(end);
        let unknown = (start < from).then_some(start..from);

        let list = self.lists.get(&partition).map_or(&[][..], Vec::as_slice);
        let first = list.partition_point(|span| span.1 <= from);
        let known = list[first..]
            .iter()
            .map(move |span| span.0.max(from)..span.1.min(end))
            .take_while(|range| !range.is_empty());
        unknown.into_iter().chain(known)
    }
}
