//! Tracks the external entries that were logged before their records were durable. This module
//! does no I/O.
//!
//! The [bypass](crate::bypass) writes a large append to its segment and its external entry to the
//! write-ahead log (WAL) at the same time. Such an entry is *unconfirmed*: after a crash, it may
//! describe records that never reached the disk. Every WAL batch therefore records the *confirmed
//! LSN*, the position in the WAL below which those records are durable too:
//!
//! ```text
//!   WAL batch          A         B          C         D
//!   WAL's fsync        done      done       done      in flight
//!   segment's fsync    done      in flight  done      done
//!                                ^ confirmed LSN      ^ durable LSN
//! ```
//!
//! [Recovery](crate::recovery) checks the segment writes of the entries above that LSN.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

use tailwater_shards::mutant::{self, Mutant};

use super::Wal;
use super::end_marker::LogEndEntry;

/// The completion of a segment's fsync. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct SegmentSync(Rc<Cell<bool>>);

impl SegmentSync {
    pub(crate) fn is_done(&self) -> bool {
        self.0.get()
    }
}

/// An unconfirmed entry in a WAL batch.
struct UnconfirmedEntry {
    /// The log's end offset once the entry is confirmed, and the LSN of its WAL batch.
    log_end: LogEndEntry,
    segment_sync: SegmentSync,
}

/// A WAL's unconfirmed entries, in LSN order. They are confirmed in that order. The size of the
/// WAL bounds their number.
#[derive(Default)]
pub(super) struct UnconfirmedEntries {
    entries: VecDeque<UnconfirmedEntry>,
}

impl UnconfirmedEntries {
    pub(super) fn push(&mut self, log_end: LogEndEntry, segment_sync: SegmentSync) {
        self.entries.push_back(UnconfirmedEntry {
            log_end,
            segment_sync,
        });
    }

    /// Removes the first entry if both it and its records are durable, and returns the end of its
    /// log.
    fn pop_confirmed(&mut self, durable_lsn: u64) -> Option<LogEndEntry> {
        let is_confirmed = |entry: &mut UnconfirmedEntry| {
            let is_synced = entry.segment_sync.is_done()
                || mutant::is_injected(Mutant::RoundConfirmedBeforeSync);
            is_synced && entry.log_end.lsn < durable_lsn
        };
        let entry = self.entries.pop_front_if(is_confirmed)?;
        Some(entry.log_end)
    }
}

impl Wal {
    /// Returns the LSN below which all batches, and the records of their external entries, are
    /// durable.
    pub(super) fn confirmed_lsn(&self) -> u64 {
        let durable_lsn = self.durable_lsn();
        match self.unconfirmed.borrow().entries.front() {
            Some(first) => first.log_end.lsn.min(durable_lsn),
            None => durable_lsn,
        }
    }

    /// Records that the records of an external entry are durable in their segment file.
    pub(crate) fn complete_segment_sync(&self, segment_sync: &SegmentSync) {
        segment_sync.0.set(true);
        self.confirm_entries();
        self.wake_flush_task_after_fsync();
    }

    /// Returns whether the oldest WAL file has an unconfirmed entry, and so cannot be freed yet.
    pub(crate) fn is_oldest_file_unconfirmed(&self) -> bool {
        let unconfirmed = self.unconfirmed.borrow();
        let first = unconfirmed.entries.front();
        first.is_some_and(|first| first.log_end.lsn < self.replay_lsn_without_oldest())
    }

    /// Confirms the leading entries whose two fsyncs have completed.
    pub(super) fn confirm_entries(&self) {
        let durable_lsn = self.durable_lsn();
        let mut unconfirmed = self.unconfirmed.borrow_mut();
        while let Some(log_end) = unconfirmed.pop_confirmed(durable_lsn) {
            self.end_marker.note_confirmed(&log_end);

            // An idle WAL must record the new confirmed LSN in a no-op batch.
            self.signals.flusher_work.notify_one();
        }
    }
}
