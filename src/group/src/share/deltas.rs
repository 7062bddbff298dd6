//! Snapshots and deltas: the two forms in which a partition's leader writes its [`ShareState`].
//!
//! A *snapshot* is the whole state. A *delta* has the same fields, but only the batches that have
//! changed since the previous write. The leader's [`ChangeTracker`] chooses between them, and the
//! coordinator stores either as one record. Each delta since the snapshot has a key of its own, so
//! compaction keeps them all, and the next snapshot deletes them:
//!
//! ```text
//!   key     snapshot   delta 0    delta 1    snapshot   delta 0     delta 1     delta 0
//!   value   whole      offset 7   offset 9   whole      tombstone   tombstone   offset 12
//! ```
//!
//! The state thus depends only on the latest record of each key, in whichever order they replay.

use std::ops::Range;

use super::{DeliveryWindow, ShareState};

/// The most deltas after one snapshot.
pub(super) const DELTAS_MAX: usize = 1000;
/// The size of a delta's record without its batches, in units of one batch.
const DELTA_OVERHEAD: usize = 5;
/// The ratio of all deltas' size to the whole state's at which a snapshot replaces them. Snapshots
/// therefore add half to the bytes that the deltas write.
const DELTAS_SIZE_FACTOR: usize = 2;

/// A write of a share partition's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateWrite {
    /// The whole state.
    Snapshot(ShareState),
    /// The changes since the previous write, which must have succeeded.
    Delta(ShareState),
}

/// The changes to a window since its last write.
#[derive(Debug, Default)]
pub(super) struct ChangeTracker {
    /// The offsets that have changed, or `None` if the next write must be a snapshot.
    changed: Option<Vec<Range<i64>>>,
    /// The number of deltas since the snapshot.
    deltas: usize,
    /// The size of those deltas, in batches.
    deltas_size: usize,
}

impl ChangeTracker {
    /// Records a change to a window of `run_count` runs. Once a snapshot would be smaller than the
    /// list of changes, the list is dropped, which bounds its memory.
    pub(super) fn record(&mut self, offsets: Range<i64>, run_count: usize) {
        let Some(changed) = &mut self.changed else {
            return;
        };
        if changed.len() + DELTA_OVERHEAD < run_count {
            changed.push(offsets);
        } else {
            self.changed = None;
        }
    }

    /// Makes the next write a snapshot.
    pub(super) fn require_snapshot(&mut self) {
        self.changed = None;
    }

    /// Starts a write of a window of `run_count` runs. Returns the ascending, disjoint ranges that
    /// a delta must have, or `None` if the write must be a snapshot.
    pub(super) fn take(&mut self, run_count: usize) -> Option<Vec<Range<i64>>> {
        if let Some(changed) = self.changed.replace(Vec::new()) {
            let size = changed.len() + DELTA_OVERHEAD;
            self.deltas += 1;
            self.deltas_size += size;
            if size < run_count
                && self.deltas <= DELTAS_MAX
                && self.deltas_size <= DELTAS_SIZE_FACTOR * run_count
            {
                return Some(union(changed));
            }
        }

        self.deltas = 0;
        self.deltas_size = 0;
        None
    }
}

/// Sorts ranges, and merges those that touch.
fn union(mut ranges: Vec<Range<i64>>) -> Vec<Range<i64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut merged = Vec::<Range<i64>>::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => merged.push(range),
        }
    }
    merged
}

impl ShareState {
    /// Returns whether this delta was written after `snapshot`, by the same leader. The log can
    /// have older deltas if a crash has interrupted their deletion.
    pub(super) fn follows(&self, snapshot: &Self) -> bool {
        self.state_epoch == snapshot.state_epoch
            && self.leader_epoch == snapshot.leader_epoch
            && self.sequence > snapshot.sequence
    }

    /// Returns this snapshot with the deltas that follow it, which are in the order of writing.
    pub(super) fn with_deltas(&self, deltas: &[&Self]) -> Self {
        let Some(&last) = deltas.last() else {
            return self.clone();
        };

        // The coordinator does not know the log end offset, so `i64::MAX` cuts nothing off.
        let start = Self::new(last.state_epoch, last.start_offset);
        let mut window = DeliveryWindow::restore(&start, i64::MAX);
        window.apply(&self.batches, i64::MAX);
        for delta in deltas {
            window.apply(&delta.batches, i64::MAX);
        }

        let merged = window.to_state();
        Self {
            start_offset: merged.start_offset,
            batches: merged.batches,
            ..*last
        }
    }
}
