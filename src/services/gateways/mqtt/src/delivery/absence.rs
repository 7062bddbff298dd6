//! A resumed session's way through the records of its absence, without I/O.
//!
//! The session's backlog begins with all of those records. [`Absence::next`] says which of them to
//! skip and which to read, from the *candidates* that the topic's queue index has returned.

use std::collections::HashMap;
use std::ops::Range;

use super::index::Candidates;

/// Candidates that are at most this many offsets apart share a fetch, because reading the records
/// between them costs less than another round trip.
const FETCH_GAP_MAX: i64 = 64;

/// What to do at the beginning of a range of offsets.
#[derive(Debug, PartialEq)]
pub(crate) enum AbsenceStep {
    /// Continue at this offset, because no record before it is queued for the session.
    SkipTo(i64),
    /// Match the records up to `end`. If they must be fetched, fetch up to `fetch_end`.
    Read { end: i64, fetch_end: i64 },
    /// Ask the index for further candidates.
    LookUp,
}

/// The last candidates of each partition.
#[derive(Default)]
pub(super) struct Absence(HashMap<usize, Candidates>);

impl Absence {
    pub(super) fn insert(&mut self, partition: usize, candidates: Candidates) {
        self.0.insert(partition, candidates);
    }

    /// Returns the step at `offsets.start`, which must not decrease between calls.
    pub(super) fn next(&mut self, partition: usize, offsets: &Range<i64>) -> AbsenceStep {
        let candidates = self.0.get(&partition);
        let Some(Candidates { ranges, end }) = candidates.filter(|known| offsets.start < known.end)
        else {
            return AbsenceStep::LookUp;
        };

        let passed = ranges.partition_point(|range| range.end <= offsets.start);
        let Some((first, later)) = ranges[passed..].split_first() else {
            let next_offset = offsets.end.min(*end);
            self.0.remove(&partition);
            return AbsenceStep::SkipTo(next_offset);
        };
        if offsets.start < first.start {
            return AbsenceStep::SkipTo(offsets.end.min(first.start));
        }

        let mut fetch_end = first.end;
        for range in later {
            if range.start - fetch_end > FETCH_GAP_MAX {
                break;
            }
            fetch_end = range.end;
        }
        AbsenceStep::Read {
            end: offsets.end.min(first.end),
            fetch_end,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::AbsenceStep::{LookUp, Read, SkipTo};
    use super::*;

    #[test]
    fn skips_to_each_candidate_and_fetches_near_ones_together() {
        let read = |end, fetch_end| Read { end, fetch_end };
        let mut absence = Absence::default();
        let candidates = Candidates {
            ranges: vec![10..12, 40..41, 500..501],
            end: 900,
        };
        absence.insert(0, candidates);

        let rows = [
            (0..5, SkipTo(5)),
            (5..1000, SkipTo(10)),
            (10..11, read(11, 41)),
            (11..1000, read(12, 41)),
            (12..1000, SkipTo(40)),
            (500..1000, read(501, 501)),
            (501..1000, SkipTo(900)),
            (900..1000, LookUp),
        ];
        for (offsets, step) in rows {
            assert_eq!(absence.next(0, &offsets), step, "{offsets:?}");
        }
    }
}
