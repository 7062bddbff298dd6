//! Measures the load that connections put on their shard, at almost no cost until the shard is
//! saturated.
//!
//! Connections only count their polls, and the [`SaturationDetector`] reads the shard's busy
//! time when enough have passed. It needs no timer. Each connection's CPU time and partitions are
//! recorded only while the balancer takes a *sample*.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_shards::sync::Notify;
use tailwater_shards::{Instant, ShardId, metrics, now, shard};

use super::TargetReservation;
use super::plan::SATURATED_LOAD_MIN;

/// The number of polls between two readings of the clock.
const POLLS_PER_CHECK: u32 = 64;
/// The shortest time over which the detector measures the shard's load.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A check of the shard's load that the polls of its connections trigger.
#[derive(Debug, Default)]
pub(crate) struct SaturationDetector {
    /// The number of polls so far, which wraps around.
    polls: Cell<u32>,
    /// When the shard's busy time was last read.
    checked_at: Cell<Option<Instant>>,
    /// The shard's busy time at `checked_at`.
    busy_time: Cell<Duration>,
    /// Notified when a check finds the shard saturated.
    pub(super) saturated: Notify,
}

impl SaturationDetector {
    #[inline]
    fn record_poll(&self) {
        let polls = self.polls.get().wrapping_add(1);
        self.polls.set(polls);
        if polls.is_multiple_of(POLLS_PER_CHECK) {
            self.check();
        }
    }

    /// Notifies the balancer if the shard has been saturated since the last check.
    #[cold]
    fn check(&self) {
        let at = now();
        let elapsed = self.checked_at.get().map(|checked_at| at - checked_at);
        if elapsed.is_some_and(|elapsed| elapsed < CHECK_INTERVAL) {
            return;
        }

        let busy_time = metrics().busy_time.of_shard(shard());
        let worked = busy_time.saturating_sub(self.busy_time.replace(busy_time));
        self.checked_at.set(Some(at));

        let load = elapsed.map(|elapsed| worked.div_duration_f64(elapsed));
        if load.is_some_and(|load| load >= SATURATED_LOAD_MIN) {
            self.saturated.notify_one();
        }
    }
}

/// What one connection did during a sample.
#[derive(Debug, Default)]
pub(super) struct LoadSample {
    pub(super) cpu_time: Duration,
    /// How often the connection wrote or read a partition of each shard.
    partition_uses: BTreeMap<ShardId, u64>,
}

impl LoadSample {
    /// Returns the shard that had more than half of the connection's partition uses.
    pub(super) fn preferred_shard(&self) -> Option<ShardId> {
        let total: u64 = self.partition_uses.values().sum();
        let (shard, _) = self
            .partition_uses
            .iter()
            .find(|(_, uses)| **uses > total / 2)?;
        Some(*shard)
    }
}

/// The part of a connection's state through which the balancer measures and migrates it.
#[derive(Debug, Default)]
pub(crate) struct ConnectionLoad {
    /// Set if the connection's listener allows migrations.
    detector: OnceCell<Rc<SaturationDetector>>,
    /// Present during a sample.
    sample: RefCell<Option<Box<LoadSample>>>,
    /// The shard to which the connection is to migrate before its next request.
    target: RefCell<Option<Arc<TargetReservation>>>,
    /// When the connection arrived from another shard.
    pub(crate) migrated_at: Cell<Option<Instant>>,
}

impl ConnectionLoad {
    /// Lets the balancer that waits for `detector` migrate this connection.
    pub(crate) fn allow_migration(&self, detector: &Rc<SaturationDetector>) {
        self.detector.get_or_init(|| Rc::clone(detector));
    }

    pub(super) fn allows_migration(&self) -> bool {
        self.detector.get().is_some()
    }

    /// Records that the connection's task is being polled.
    #[inline]
    pub(crate) fn record_poll(&self) {
        if let Some(detector) = self.detector.get() {
            detector.record_poll();
        }
    }

    /// Returns whether the connection's CPU time and partitions are to be recorded.
    #[inline]
    pub(crate) fn is_sampled(&self) -> bool {
        self.sample.borrow().is_some()
    }

    /// Adds CPU time to the sample, if there is one.
    pub(crate) fn record_cpu_time(&self, cpu_time: Duration) {
        if let Some(sample) = self.sample.borrow_mut().as_mut() {
            sample.cpu_time += cpu_time;
        }
    }

    /// Adds the use of a partition on shard `owner` to the sample, if there is one.
    pub(crate) fn record_partition_use(&self, owner: ShardId) {
        if let Some(sample) = self.sample.borrow_mut().as_mut() {
            *sample.partition_uses.entry(owner).or_default() += 1;
        }
    }

    pub(super) fn begin_sample(&self) {
        self.sample.replace(Some(Box::default()));
    }

    pub(super) fn end_sample(&self) -> Option<Box<LoadSample>> {
        self.sample.take()
    }

    /// Asks the connection to migrate before its next request.
    pub(crate) fn set_target(&self, target: Arc<TargetReservation>) {
        self.target.replace(Some(target));
    }

    /// Returns whether the connection has been asked to migrate.
    #[inline]
    pub(crate) fn has_target(&self) -> bool {
        self.target.borrow().is_some()
    }

    /// Removes the request to migrate, and returns its target.
    pub(crate) fn take_target(&self) -> Option<Arc<TargetReservation>> {
        self.target.take()
    }
}
