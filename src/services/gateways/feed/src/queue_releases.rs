//! The pause before a queue's member gives back a record that it has released before.
//!
//! A release is no failure, so the broker neither counts it nor backs off. The broker also delivers
//! the lowest offset first. A client that takes one message at a time and always releases the same
//! one would therefore get nothing else. From the second release on, the member *defers* the
//! release: it keeps the lock for a while, and meanwhile fetches the records behind it.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

/// The pause if the queue has no other record, which only limits the rate of redeliveries.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// The pause while other records are delivered.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The limit on remembered records, at which all are forgotten, and on deferred records, at which
/// further ones are released at once.
const RECORDS_MAX: usize = 4096;

/// The releases of one member. `T` is what it needs to release a record later.
pub(crate) struct Releases<T> {
    /// The partitions and offsets of the records that the member has released.
    released: BTreeSet<(i32, i64)>,
    /// The deferred records, each with the start of its pause, oldest first.
    deferred: VecDeque<(Instant, T)>,
}

impl<T> Default for Releases<T> {
    fn default() -> Self {
        Self {
            released: BTreeSet::new(),
            deferred: VecDeque::new(),
        }
    }
}

impl<T> Releases<T> {
    /// Notes a release, and returns whether it must be deferred.
    pub(crate) fn must_defer(&mut self, partition: i32, offset: i64) -> bool {
        if self.released.contains(&(partition, offset)) {
            return self.deferred.len() < RECORDS_MAX;
        }

        if self.released.len() == RECORDS_MAX {
            self.released.clear();
        }
        self.released.insert((partition, offset));
        false
    }

    pub(crate) fn defer(&mut self, record: T, now: Instant) {
        self.deferred.push_back((now, record));
    }

    /// Forgets the releases of a record that has got another outcome.
    pub(crate) fn forget(&mut self, partition: i32, offset: i64) {
        self.released.remove(&(partition, offset));
    }

    /// Takes a record whose pause is over. `is_idle` says that the queue has no other record.
    pub(crate) fn pop_due(
        &mut self,
        is_idle: bool,
        lock_duration: Duration,
        now: Instant,
    ) -> Option<T> {
        // The locks of deferred records are not renewed. Members renew after a third of the
        // duration, so another third is safe.
        let pause = if is_idle { PAUSE_MIN } else { PAUSE_MAX };
        let pause = pause.min(lock_duration / 3);

        let (_, record) = self
            .deferred
            .pop_front_if(|(since, _)| *since + pause <= now)?;
        Some(record)
    }

    pub(crate) fn take_all(&mut self) -> Vec<T> {
        self.deferred.drain(..).map(|(_, record)| record).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_repeated_release_is_deferred() {
        let mut releases = Releases::<()>::default();
        assert!(!releases.must_defer(0, 7));
        assert!(!releases.must_defer(1, 7));
        assert!(releases.must_defer(0, 7));

        releases.forget(0, 7);
        assert!(!releases.must_defer(0, 7));
    }

    #[test]
    fn pause_is_short_in_an_idle_queue_and_ends_before_the_lock() {
        // Whether the queue is idle, the lock's seconds, and the expected pause in milliseconds.
        for (is_idle, lock_s, pause_ms) in [(true, 30, 500), (false, 30, 5000), (false, 3, 1000)] {
            let start = Instant::now();
            let mut releases = Releases::default();
            releases.defer("record", start);

            let mut pop_after = |elapsed_ms| {
                let now = start + Duration::from_millis(elapsed_ms);
                releases.pop_due(is_idle, Duration::from_secs(lock_s), now)
            };
            assert_eq!(pop_after(pause_ms - 1), None);
            assert_eq!(pop_after(pause_ms), Some("record"));
        }
    }

    #[test]
    fn memory_is_bounded() {
        let mut releases = Releases::default();
        for offset in 0..3 * RECORDS_MAX as i64 {
            releases.must_defer(0, offset);
            if releases.must_defer(0, offset) {
                releases.defer((), Instant::now());
            }
        }
        assert!(releases.released.len() <= RECORDS_MAX);
        assert_eq!(releases.take_all().len(), RECORDS_MAX);
    }
}
