//! A timer queue for coordinator state machines.

use std::collections::BTreeMap;
use std::time::Duration;

/// The handle of a scheduled timer. IDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimerId {
    at: Duration,
    sequence: u64,
}

impl TimerId {
    /// Returns the timer's deadline.
    pub fn at(self) -> Duration {
        self.at
    }
}

/// A queue of timers, ordered by deadline and then by creation order.
#[derive(Debug)]
pub struct Timers<Timer> {
    due: BTreeMap<TimerId, Timer>,
    sequence: u64,
}

impl<Timer> Default for Timers<Timer> {
    fn default() -> Self {
        Self {
            due: BTreeMap::new(),
            sequence: 0,
        }
    }
}

impl<Timer> Timers<Timer> {
    /// Schedules a timer.
    pub fn set(&mut self, at: Duration, timer: Timer) -> TimerId {
        self.sequence += 1;
        let id = TimerId {
            at,
            sequence: self.sequence,
        };
        self.due.insert(id, timer);
        id
    }

    /// Cancels a timer if it is still scheduled.
    pub fn cancel(&mut self, id: TimerId) {
        self.due.remove(&id);
    }

    /// Removes and returns the next expired timer, ignoring timers with a sequence number above
    /// `newest`. A caller passes [`Self::newest`] from before its loop, so that a timer that sets
    /// itself again cannot keep the loop running.
    pub fn pop_due(&mut self, now: Duration, newest: u64) -> Option<(TimerId, Timer)> {
        let mut due = self.due.keys().take_while(|id| id.at <= now);
        let id = *due.find(|id| id.sequence <= newest)?;
        self.due.remove_entry(&id)
    }

    /// Returns the sequence number of the most recently created timer.
    pub fn newest(&self) -> u64 {
        self.sequence
    }

    /// Returns the earliest deadline.
    pub fn next(&self) -> Option<Duration> {
        self.due.first_key_value().map(|(id, _)| id.at)
    }

    /// Returns whether a timer is still scheduled.
    pub fn is_set(&self, id: TimerId) -> bool {
        self.due.contains_key(&id)
    }

    /// Returns whether no timer is scheduled.
    pub fn is_empty(&self) -> bool {
        self.due.is_empty()
    }

    /// Returns the number of scheduled timers.
    pub fn len(&self) -> usize {
        self.due.len()
    }
}
