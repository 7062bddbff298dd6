//! A log's leader epochs and their start offsets, like Kafka's leader epoch checkpoint.
//!
//! Appends add to the history, and truncation and retention shorten it. It answers
//! OffsetForLeaderEpoch, and lets reads check each batch's epoch. For example, the history
//! `[(2, 0), (5, 100)]` says that epoch 2 has the offsets 0..100, and epoch 5 the rest. A request
//! for epoch 3 is then answered with epoch 2 and end offset 100.

use std::cell::{Cell, RefCell};

/// The start of a leader epoch in a log: one entry of the log's epoch history (KIP-101).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochStart {
    /// The epoch.
    pub leader_epoch: i32,
    /// The offset of the epoch's first record.
    pub start_offset: i64,
}

impl EpochStart {
    /// Creates the entry of an epoch that starts at `start_offset`.
    #[must_use]
    pub const fn new(leader_epoch: i32, start_offset: i64) -> Self {
        Self {
            leader_epoch,
            start_offset,
        }
    }
}

/// The end of a leader epoch in a log (KIP-101, KIP-279).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochEnd {
    /// The highest epoch that is not above the requested one, or -1 if there is none.
    pub leader_epoch: i32,
    /// The end offset of that epoch, or -1 if there is none.
    pub end_offset: i64,
}

impl EpochEnd {
    /// Creates the end of an epoch whose records lie below `end_offset`.
    #[must_use]
    pub const fn new(leader_epoch: i32, end_offset: i64) -> Self {
        Self {
            leader_epoch,
            end_offset,
        }
    }
}

/// A log's current leader epoch and its epoch history.
///
/// Invariant: the current epoch is not older than any epoch in the history. It is newer if a
/// follower knows of an epoch for which it has no records yet.
pub(super) struct LeaderEpochs {
    current: Cell<i32>,
    history: RefCell<Epochs>,
}

impl LeaderEpochs {
    pub(super) fn new(history: Epochs) -> Self {
        Self {
            current: Cell::new(history.latest().unwrap_or(-1)),
            history: RefCell::new(history),
        }
    }

    /// Returns the current leader epoch, or -1 if there is none yet.
    #[inline]
    pub(super) fn current(&self) -> i32 {
        self.current.get()
    }

    /// Returns the latest epoch that has a start offset, and that offset.
    pub(super) fn latest(&self) -> Option<EpochStart> {
        self.history.borrow().entries().last().copied()
    }

    /// Returns each epoch in the history with its start offset, oldest first.
    pub(super) fn to_vec(&self) -> Vec<EpochStart> {
        self.history.borrow().entries().to_vec()
    }

    /// Returns the leader epoch of the record at `offset`.
    pub(super) fn at(&self, offset: i64) -> Option<i32> {
        self.history.borrow().at(offset)
    }

    /// Works like [`Epochs::end_of`], but also covers the epochs between the history and the
    /// current epoch.
    pub(super) fn end_of(&self, epoch: i32, end: i64) -> Option<EpochEnd> {
        let history = self.history.borrow();
        if let Some(found) = history.end_of(epoch, end) {
            return Some(found);
        }

        // The history does not have the epoch, but the log knows of it. No records follow the
        // history's latest epoch, so that epoch ends at `end`.
        if (0..=self.current()).contains(&epoch) {
            return Some(EpochEnd::new(history.latest().unwrap_or(epoch), end));
        }
        None
    }

    /// Makes `epoch` the current epoch, starting at offset `start`. It must not be older than
    /// [`Self::latest`].
    pub(super) fn begin(&self, epoch: i32, start: i64) {
        self.current.set(epoch);
        self.history.borrow_mut().begin(epoch, start);
    }

    /// Raises the current epoch to `epoch` without assigning it a start offset.
    #[inline]
    pub(super) fn observe(&self, epoch: i32) {
        self.current.update(|current| current.max(epoch));
    }

    /// Records the append of a batch. The first batch of an epoch starts that epoch.
    #[inline]
    pub(super) fn record_batch(&self, epoch: i32, base_offset: i64) {
        self.observe(epoch);
        self.history.borrow_mut().begin(epoch, base_offset);
    }

    /// Forgets the part of the epoch history that lies before `log_start`. See
    /// [`Epochs::trim_start`].
    pub(super) fn trim_start(&self, log_start: i64) {
        self.history.borrow_mut().trim_start(log_start);
    }

    /// Removes the epochs that start at or after `end` from the history. The current epoch stays.
    pub(super) fn truncate_to(&self, end: i64) {
        self.history.borrow_mut().truncate_from_end(end);
    }

    /// Empties the history. The current epoch stays.
    pub(super) fn clear_history(&self) {
        self.history.take();
    }

    pub(super) fn check_invariants(&self) {
        let history = self.history.borrow();
        assert!(
            history
                .entries()
                .is_sorted_by(|entry, next| entry.leader_epoch < next.leader_epoch
                    && entry.start_offset < next.start_offset),
            "epochs and their start offsets must be strictly increasing"
        );
        assert!(
            history
                .latest()
                .is_none_or(|latest| latest <= self.current())
        );
    }
}

/// The epoch history of one log, oldest first.
///
/// Invariant: both epochs and start offsets are strictly increasing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Epochs {
    /// Each epoch with its start offset.
    entries: Vec<EpochStart>,
}

impl Epochs {
    pub(crate) fn from_entries(entries: Vec<EpochStart>) -> Self {
        let mut epochs = Self::default();
        for entry in entries {
            epochs.begin(entry.leader_epoch, entry.start_offset);
        }
        epochs
    }

    pub(crate) fn entries(&self) -> &[EpochStart] {
        &self.entries
    }

    pub(crate) fn latest(&self) -> Option<i32> {
        self.entries.last().map(|entry| entry.leader_epoch)
    }

    /// Records that `epoch` starts at offset `start`. Earlier epochs without records are removed.
    /// Does nothing unless `epoch` is newer than the latest one.
    pub(crate) fn begin(&mut self, epoch: i32, start: i64) {
        if self.latest().is_some_and(|latest| latest >= epoch) {
            return;
        }

        while self
            .entries
            .last()
            .is_some_and(|entry| entry.start_offset >= start)
        {
            self.entries.pop();
        }

        if self.entries.is_empty() {
            // Most logs have only one epoch.
            self.entries.reserve_exact(1);
        }
        self.entries.push(EpochStart::new(epoch, start));
    }

    /// Removes the epochs that start at or after `end`.
    pub(crate) fn truncate_from_end(&mut self, end: i64) {
        self.entries.retain(|entry| entry.start_offset < end);
    }

    /// Returns the leader epoch of the record at `offset`.
    pub(crate) fn at(&self, offset: i64) -> Option<i32> {
        let after = self
            .entries
            .partition_point(|entry| entry.start_offset <= offset);
        after
            .checked_sub(1)
            .and_then(|index| self.entries.get(index))
            .map(|entry| entry.leader_epoch)
    }

    /// Implements OffsetForLeaderEpoch: returns the largest epoch not above `epoch` and the start
    /// offset of the next epoch, or `end` for the latest epoch. Returns `None` if `epoch` is newer
    /// than all known epochs.
    pub(crate) fn end_of(&self, epoch: i32, end: i64) -> Option<EpochEnd> {
        if epoch < 0 {
            return None;
        }

        let after = self
            .entries
            .partition_point(|entry| entry.leader_epoch <= epoch);
        let floor_epoch = self.entries[..after].last().map(|entry| entry.leader_epoch);
        match self.entries.get(after) {
            // An epoch that is older than the whole history is reported unchanged.
            Some(next) => Some(EpochEnd::new(
                floor_epoch.unwrap_or(epoch),
                end.min(next.start_offset),
            )),
            None if floor_epoch == Some(epoch) => Some(EpochEnd::new(epoch, end)),
            None => None,
        }
    }

    /// Removes the epochs that end at or before `log_start`, and moves the start of the epoch that
    /// contains it up to `log_start`.
    pub(crate) fn trim_start(&mut self, log_start: i64) {
        let after = self
            .entries
            .partition_point(|entry| entry.start_offset <= log_start);
        if after > 1 {
            self.entries.drain(..after - 1);
        }
        if let Some(first) = self.entries.first_mut()
            && first.start_offset < log_start
        {
            first.start_offset = log_start;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_ends_at_start_of_next_epoch() {
        let epochs = Epochs::from_entries(vec![
            EpochStart::new(2, 0),
            EpochStart::new(5, 10),
            EpochStart::new(7, 20),
        ]);
        assert_eq!(epochs.end_of(2, 30), Some(EpochEnd::new(2, 10)));
        assert_eq!(epochs.end_of(3, 30), Some(EpochEnd::new(2, 10)));
        assert_eq!(epochs.end_of(5, 30), Some(EpochEnd::new(5, 20)));
        assert_eq!(epochs.end_of(7, 30), Some(EpochEnd::new(7, 30)));
        assert_eq!(epochs.end_of(8, 30), None);
        assert_eq!(epochs.end_of(1, 30), Some(EpochEnd::new(1, 0)));
        assert_eq!(epochs.end_of(-1, 30), None);
    }

    #[test]
    fn empty_epoch_is_replaced() {
        let mut epochs = Epochs::from_entries(vec![EpochStart::new(2, 0), EpochStart::new(5, 10)]);
        epochs.begin(6, 10);
        assert_eq!(
            epochs.entries(),
            [EpochStart::new(2, 0), EpochStart::new(6, 10)]
        );
        epochs.begin(4, 12);
        assert_eq!(
            epochs.entries(),
            [EpochStart::new(2, 0), EpochStart::new(6, 10)],
            "an older epoch must be ignored"
        );
    }

    #[test]
    fn trims_epochs_below_log_start() {
        let mut epochs = Epochs::from_entries(vec![
            EpochStart::new(2, 0),
            EpochStart::new(5, 10),
            EpochStart::new(7, 20),
        ]);
        epochs.trim_start(15);
        assert_eq!(
            epochs.entries(),
            [EpochStart::new(5, 15), EpochStart::new(7, 20)]
        );
        assert_eq!(epochs.at(14), None);
        assert_eq!(epochs.at(25), Some(7));
    }
}
