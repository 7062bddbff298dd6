//! The counters that the request path keeps for the shard balancer.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use hashbrown::HashMap;
use rustc_hash::FxBuildHasher;
use tailwater_metadata::Work;
use tailwater_shards::sync::Notify;
use tailwater_shards::{Instant, ShardId, now, poll_began};
use tailwater_storage::TopicPartition;

/// The length of a measuring interval, in nanoseconds.
const INTERVAL_NANOS: u64 = 1_000_000_000;

/// Returns the end of the interval that contains `time`. All shards have the same intervals.
pub(super) fn interval_end(time: Instant) -> Instant {
    Instant::from_nanos((time.as_nanos() / INTERVAL_NANOS + 1) * INTERVAL_NANOS)
}

/// The work that one shard has done in the current interval. The meter has no timer: the first work
/// after the end of an interval signals that end.
pub(crate) struct LoadMeter {
    /// False if the shard's load cannot affect any placement. Nothing is counted then.
    pub(super) is_enabled: bool,
    interval_end: Cell<Instant>,
    pub(super) interval_ended: Notify,
    /// The work for each partition that has had any.
    pub(super) partition_work: RefCell<HashMap<TopicPartition, Work, FxBuildHasher>>,
    pub(super) connection_work: Cell<Work>,
    /// The number of appends that wait for space in the WAL.
    wal_waiters: Cell<usize>,
    /// The time up to which `wal_blocked` is complete.
    wal_blocked_until: Cell<Instant>,
    wal_blocked: Cell<Duration>,
}

/// An append's wait for space in the WAL, which ends when this is dropped.
pub(crate) struct WalWaitGuard<'a>(&'a LoadMeter);

impl LoadMeter {
    pub(crate) fn new(shard: ShardId, log_shards: u16) -> Self {
        Self {
            is_enabled: log_shards > 1 && shard.0 < log_shards,
            interval_end: Cell::new(interval_end(now())),
            interval_ended: Notify::new(),
            partition_work: RefCell::default(),
            connection_work: Cell::default(),
            wal_waiters: Cell::new(0),
            wal_blocked_until: Cell::new(now()),
            wal_blocked: Cell::default(),
        }
    }

    /// Counts an append or a read of `bytes` in one of this shard's partitions.
    #[inline]
    pub(crate) fn count_partition_work(&self, tp: TopicPartition, bytes: usize) {
        if !self.is_enabled {
            return;
        }
        *self.partition_work.borrow_mut().entry(tp).or_default() += Work::of_operation(bytes);

        // `poll_began` is a cached clock reading, which is cheaper than `now`.
        let time = poll_began();
        if time >= self.interval_end.get() {
            self.interval_end.set(interval_end(time));
            self.interval_ended.notify_one();
        }
    }

    /// Counts `bytes` of one partition that a connection of this shard has received or will send.
    #[inline]
    pub(crate) fn count_connection_work(&self, bytes: usize) {
        let mut work = self.connection_work.get();
        work += Work::of_operation(bytes);
        self.connection_work.set(work);
    }

    /// Counts the WAL as blocked for as long as the returned guard lives.
    pub(crate) fn begin_wal_wait(&self) -> WalWaitGuard<'_> {
        self.update_wal_blocked();
        self.wal_waiters.update(|count| count + 1);
        WalWaitGuard(self)
    }

    /// Returns the time for which the WAL has been blocked since the previous call.
    pub(super) fn take_wal_blocked(&self) -> Duration {
        self.update_wal_blocked();
        self.wal_blocked.take()
    }

    fn update_wal_blocked(&self) {
        let time = now();
        let since = self.wal_blocked_until.replace(time);
        if self.wal_waiters.get() > 0 {
            self.wal_blocked.update(|blocked| blocked + (time - since));
        }
    }
}

impl Drop for WalWaitGuard<'_> {
    fn drop(&mut self) {
        // The shard's clock is gone when its tasks are dropped at exit.
        if tailwater_shards::in_shard() {
            self.0.update_wal_blocked();
        }
        self.0.wal_waiters.update(|count| count - 1);
    }
}

#[cfg(test)]
mod tests {
    use tailwater_shards::sim::Simulation;
    use tailwater_shards::sleep;

    use super::*;

    #[test]
    fn overlapping_wal_waits_count_once_and_in_the_interval_of_their_time() {
        Simulation::new(1).run(async {
            let second = Duration::from_secs(1);
            let meter = LoadMeter::new(ShardId(0), 2);
            sleep(second).await;
            let first = meter.begin_wal_wait();
            sleep(second).await;
            let overlapping = meter.begin_wal_wait();
            sleep(second).await;
            assert_eq!(meter.take_wal_blocked().as_secs(), 2);

            drop(first);
            sleep(second).await;
            drop(overlapping);
            sleep(second).await;
            assert_eq!(meter.take_wal_blocked().as_secs(), 1);
        });
    }
}
