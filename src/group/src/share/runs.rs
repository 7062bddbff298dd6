//! The *runs* of a delivery window: ranges of consecutive offsets with the same state and delivery
//! count. They are indexed by state, so that a change to one record does not visit the others.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use super::window::HolderId;

/// A session's lock on delivered records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Lock {
    pub(super) holder: HolderId,
    pub(super) deadline: Duration,
    pub(super) waives_limit: bool,
}

/// The delivery state of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The record can be delivered.
    Available,
    /// The record has been delivered, and its acknowledgement is pending.
    Held(Lock),
    /// The record has failed, and becomes available at this time.
    BackingOff { until: Duration },
    /// The record waits for the dead-letter topic.
    Archiving { is_rejected: bool },
    /// The record will not be delivered again.
    Finished,
}

/// Consecutive offsets with the same state.
#[derive(Debug, Clone, Copy)]
pub(super) struct OffsetRun {
    /// The offset after the run.
    pub(super) end: i64,
    pub(super) state: State,
    pub(super) deliveries: i16,
}

/// What an unfinished run waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Awaited {
    Delivery,
    DeadLetterTopic,
    /// The expiry of a lock, or the end of a backoff.
    Deadline(Duration),
}

impl Awaited {
    fn of(state: State) -> Option<Self> {
        match state {
            State::Available => Some(Self::Delivery),
            State::Archiving { .. } => Some(Self::DeadLetterTopic),
            State::Held(lock) => Some(Self::Deadline(lock.deadline)),
            State::BackingOff { until } => Some(Self::Deadline(until)),
            State::Finished => None,
        }
    }
}

/// A set of runs that do not overlap.
#[derive(Debug, Default)]
pub(super) struct Runs {
    by_first: BTreeMap<i64, OffsetRun>,
    /// The first offsets of the unfinished runs.
    by_awaited: BTreeSet<(Awaited, i64)>,
    /// The number of offsets that each holder has locked.
    held: BTreeMap<HolderId, i64>,
}

impl Runs {
    pub(super) fn len(&self) -> usize {
        self.by_first.len()
    }

    pub(super) fn first_offset(&self) -> Option<i64> {
        self.by_first.keys().next().copied()
    }

    /// Returns the estimated memory in bytes, for tree nodes that are half full.
    pub(super) fn bytes(&self) -> usize {
        let bytes = size_of::<(i64, OffsetRun)>() * self.by_first.len()
            + size_of::<(Awaited, i64)>() * self.by_awaited.len();
        2 * bytes
    }

    /// Returns the number of locked offsets.
    pub(super) fn held(&self) -> i64 {
        self.held.values().sum()
    }

    pub(super) fn held_by(&self, holder: HolderId) -> i64 {
        self.held.get(&holder).copied().unwrap_or(0)
    }

    /// Returns the runs that overlap `offsets`, each with its first offset.
    pub(super) fn overlapping(
        &self,
        offsets: &Range<i64>,
    ) -> impl Iterator<Item = (i64, OffsetRun)> + use<'_> {
        let Range { start, end } = *offsets;
        let from = self.before(start + 1).map_or(start, |(first, _)| first);
        self.by_first
            .range(from..end.max(from))
            .filter(move |(_, run)| run.end > start)
            .map(|(first, run)| (*first, *run))
    }

    /// Returns the runs that wait for something from `from` to `to`, each with its first offset.
    /// Runs that wait for the same thing ascend by offset.
    pub(super) fn awaiting(
        &self,
        from: Awaited,
        to: Awaited,
    ) -> impl Iterator<Item = (i64, OffsetRun)> {
        self.by_awaited
            .range((from, i64::MIN)..=(to, i64::MAX))
            .map(|(_, first)| (*first, self.by_first[first]))
    }

    /// Returns the last run that starts below `offset`, with its first offset.
    pub(super) fn before(&self, offset: i64) -> Option<(i64, OffsetRun)> {
        let (first, run) = self.by_first.range(..offset).next_back()?;
        Some((*first, *run))
    }

    /// Adds a run that overlaps no other.
    pub(super) fn insert(&mut self, first: i64, run: OffsetRun) {
        self.by_first.insert(first, run);
        self.by_awaited
            .extend(Awaited::of(run.state).map(|awaited| (awaited, first)));
        self.count_held(run.state, run.end - first);
    }

    /// Removes and returns the run that starts at `first`.
    pub(super) fn remove(&mut self, first: i64) -> Option<OffsetRun> {
        let run = self.by_first.remove(&first)?;
        if let Some(awaited) = Awaited::of(run.state) {
            self.by_awaited.remove(&(awaited, first));
        }
        self.count_held(run.state, first - run.end);
        Some(run)
    }

    /// Moves the end of the run that starts at `first`.
    pub(super) fn set_end(&mut self, first: i64, end: i64) {
        let run = self.by_first.get_mut(&first).expect("the run exists");
        let growth = end - run.end;
        run.end = end;
        let state = run.state;
        self.count_held(state, growth);
    }

    /// Splits the run that contains `offset`, so that a run starts there.
    pub(super) fn split_at(&mut self, offset: i64) {
        if let Some((first, run)) = self.before(offset)
            && run.end > offset
        {
            self.set_end(first, offset);
            self.insert(offset, run);
        }
    }

    fn count_held(&mut self, state: State, change: i64) {
        let State::Held(lock) = state else {
            return;
        };
        let count = self.held.entry(lock.holder).or_default();
        *count += change;
        if *count == 0 {
            self.held.remove(&lock.holder);
        }
    }
}
