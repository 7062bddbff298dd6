//! The ranges of keys in which earlier scans have found nothing.
//!
//! A deleted key stays in the store as a tombstone until a compaction removes it. A queue, such as
//! an operator's timers, is read and deleted from its front, so each scan would pass the tombstones
//! of all earlier ones. Remembering where a scan has found nothing lets the next one skip that part.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;

use super::successor;

/// The limits at which all ranges are forgotten. That costs one slow scan of each queue.
const RANGES_MAX: usize = 32_768;
const BOUND_BYTES_MAX: usize = 256;

/// Ranges of full keys that have no value. They neither overlap nor touch.
#[derive(Default)]
pub(super) struct EmptyRanges {
    /// The end of each range, by its start.
    ends: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl EmptyRanges {
    /// Returns the last range that starts at or before `key`.
    fn starting_up_to(&self, key: &[u8]) -> Option<(&Vec<u8>, &Vec<u8>)> {
        let mut earlier = self.ends.range::<[u8], _>((Unbounded, Included(key)));
        earlier.next_back()
    }

    /// Notes that a range has no values, and merges it with the ranges that it touches.
    pub(super) fn insert(&mut self, mut range: Range<Vec<u8>>) {
        if range.is_empty() || range.start.len().max(range.end.len()) > BOUND_BYTES_MAX {
            return;
        }
        if self.ends.len() >= RANGES_MAX {
            self.ends.clear();
        }

        while let Some((start, end)) = self.starting_up_to(&range.end)
            && *end >= range.start
        {
            let start = start.clone();
            range.end = range.end.max(end.clone());
            self.ends.remove(&start);
            range.start = range.start.min(start);
        }
        self.ends.insert(range.start, range.end);
    }

    /// Notes that a key may have a value, and splits the range that contains it.
    pub(super) fn exclude(&mut self, key: &[u8]) {
        let containing = self.starting_up_to(key).filter(|(_, end)| *key < end[..]);
        let Some((start, end)) = containing else {
            return;
        };

        let before = start.clone()..key.to_vec();
        let after = successor(key)..end.clone();
        self.ends.remove(&before.start);
        self.insert(before);
        self.insert(after);
    }

    /// Removes the next part that may have values from one end of `rest`, and returns that part.
    pub(super) fn take_part(
        &self,
        rest: &mut Range<Vec<u8>>,
        is_reverse: bool,
    ) -> Option<Range<Vec<u8>>> {
        if is_reverse {
            self.take_last_part(rest)
        } else {
            self.take_first_part(rest)
        }
    }

    fn take_first_part(&self, rest: &mut Range<Vec<u8>>) -> Option<Range<Vec<u8>>> {
        if let Some((_, end)) = self.starting_up_to(&rest.start)
            && *end > rest.start
        {
            rest.start.clone_from(end);
        }
        if rest.start >= rest.end {
            return None;
        }

        let inside = (Excluded(&rest.start[..]), Excluded(&rest.end[..]));
        let next_empty = self.ends.range::<[u8], _>(inside).next();
        let end = next_empty.map_or(&rest.end, |(start, _)| start).clone();
        Some(std::mem::replace(&mut rest.start, end.clone())..end)
    }

    fn take_last_part(&self, rest: &mut Range<Vec<u8>>) -> Option<Range<Vec<u8>>> {
        let before_end = (Unbounded, Excluded(&rest.end[..]));
        let mut earlier = self.ends.range::<[u8], _>(before_end).rev().peekable();
        if let Some((start, _)) = earlier.next_if(|(_, end)| **end >= rest.end) {
            rest.end.clone_from(start);
        }
        if rest.start >= rest.end {
            return None;
        }

        let start = match earlier.next() {
            Some((_, end)) if *end > rest.start => end.clone(),
            _ => rest.start.clone(),
        };
        Some(start.clone()..std::mem::replace(&mut rest.end, start))
    }
}
