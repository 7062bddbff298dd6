//! A table of what the gateway has learned about partitions. Every value can be rebuilt from the
//! brokers, so eviction costs only time.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use tailwater_client::Topic;
use tailwater_service::lock;
use tokio::time::Instant;

/// At this number of partitions, the less recently used half is evicted.
const LOGS_MAX: usize = 16_384;
/// The time after which [`Cache::expire`] evicts an unused value.
const UNUSED_MAX: Duration = Duration::from_mins(4);

/// One version of a partition's log. It includes the leader epoch, because a new leader may have
/// truncated the log.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct LogId {
    topic_id: u128,
    partition: i32,
    leader_epoch: Option<i32>,
}

impl LogId {
    pub(crate) fn new(topic: &Topic, partition: i32) -> Self {
        Self {
            topic_id: topic.id.as_u128(),
            partition,
            leader_epoch: topic.partition(partition).map(|found| found.leader_epoch),
        }
    }
}

struct Cached<T> {
    value: T,
    used: Instant,
}

/// A value for each recently used partition.
#[derive(Default)]
pub(crate) struct Cache<T> {
    by_log: Mutex<HashMap<LogId, Cached<T>>>,
}

impl<T: Default> Cache<T> {
    /// Calls `access` with a partition's value, which starts as the default.
    pub(crate) fn with<R>(&self, log: LogId, access: impl FnOnce(&mut T) -> R) -> R {
        let mut by_log = lock(&self.by_log);
        if by_log.len() >= LOGS_MAX && !by_log.contains_key(&log) {
            let mut times = Vec::from_iter(by_log.values().map(|cached| cached.used));
            let median = *times.select_nth_unstable(LOGS_MAX / 2).1;
            by_log.retain(|_, cached| cached.used > median);
        }

        let now = Instant::now();
        let cached = by_log.entry(log).or_insert_with(|| Cached {
            value: T::default(),
            used: now,
        });
        cached.used = now;
        access(&mut cached.value)
    }

    pub(crate) fn evict_if(&self, is_evicted: impl Fn(&T) -> bool) {
        lock(&self.by_log).retain(|_, cached| !is_evicted(&cached.value));
    }

    /// Evicts the values that have not been used for a while.
    pub(crate) fn expire(&self) {
        lock(&self.by_log).retain(|_, cached| cached.used.elapsed() < UNUSED_MAX);
    }
}
