//! Timestamps of the most recent WAL batches, for breaking down request latency.
//!
//! A *WAL batch* is one write to the shard's write-ahead log. The WAL records when each batch is
//! built, written and durable. A request then looks up its batch by the *sequence number* that its
//! append received.
//!
//! Only the last [`ENTRIES_MAX`] batches are kept. A timestamp is zero if the batch is no longer
//! kept or has not reached that stage.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use tailwater_shards::{Instant, poll_began};

/// History length, far above the number of batches in flight.
const ENTRIES_MAX: usize = 256;

/// Monotonic clock times at which a WAL batch reached each stage; 0 if not reached yet or unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WalBatchTimes {
    /// When the batch was built from the queued appends.
    pub built_ns: u64,
    /// When the batch's write completed.
    pub written_ns: u64,
    /// When the batch and all earlier ones were durable.
    pub durable_ns: u64,
}

struct Entry {
    /// The batch's number among all batches, including those without appends.
    id: u64,
    /// The sequence number that the WAL reaches with this batch.
    end_seq: u64,
    times: WalBatchTimes,
}

/// Bounded history of WAL batch timestamps.
#[derive(Default)]
pub(super) struct BatchTimeHistory {
    /// Sorted by batch ID and sequence number.
    entries: RefCell<VecDeque<Entry>>,
    /// The sequence number and timestamps of the last durable batch looked up. They are cached
    /// because every request in a batch looks up the same timestamps.
    last: Cell<(u64, WalBatchTimes)>,
}

impl BatchTimeHistory {
    /// Records that the batch that reaches sequence number `end_seq` was built.
    pub(super) fn built(&self, id: u64, end_seq: u64, at: Instant) {
        let mut entries = self.entries.borrow_mut();
        if entries.len() == ENTRIES_MAX {
            entries.pop_front();
        }
        let times = WalBatchTimes {
            built_ns: at.as_nanos(),
            ..WalBatchTimes::default()
        };
        entries.push_back(Entry { id, end_seq, times });
    }

    /// Records when the batch's write completed.
    pub(super) fn written(&self, id: u64, at: Instant) {
        self.change(id, |times| times.written_ns = at.as_nanos());
    }

    /// Records that the batch and all earlier ones are durable.
    pub(super) fn durable(&self, id: u64) {
        self.change(id, |times| times.durable_ns = poll_began().as_nanos());
    }

    /// Changes the entries of a batch. An open batch has one for each time that it was extended.
    fn change(&self, id: u64, change: impl Fn(&mut WalBatchTimes)) {
        let mut entries = self.entries.borrow_mut();
        let earlier = entries.iter_mut().rev().skip_while(|entry| entry.id > id);
        for entry in earlier.take_while(|entry| entry.id == id) {
            change(&mut entry.times);
        }
    }

    /// Returns the timestamps of the batch with this sequence number.
    pub(super) fn of(&self, wal_seq: u64) -> WalBatchTimes {
        let (last_seq, last_times) = self.last.get();
        if last_seq == wal_seq {
            return last_times;
        }

        // The batch is the first that reaches `wal_seq`; later batches without appends repeat that
        // number. Search backwards for its predecessor, because it is usually among the latest.
        let entries = self.entries.borrow();
        let before = entries.iter().rposition(|entry| entry.end_seq < wal_seq);
        let index = before.map_or(0, |before| before + 1);
        // Without an earlier entry, a full history may already have dropped the batch.
        let is_known = index > 0 || entries.len() < ENTRIES_MAX;
        let times = match entries.get(index) {
            Some(entry) if is_known => entry.times,
            _ => WalBatchTimes::default(),
        };

        // Cache the timestamps only once they are final.
        if times.durable_ns > 0 {
            self.last.set((wal_seq, times));
        }
        times
    }
}
