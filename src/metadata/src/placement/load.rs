//! The load of a shard, and the part of it that each topic causes.
//!
//! A shard knows exactly how busy it was, but timing each topic's work would slow down requests and
//! miss the work that is shared, such as WAL writes. The shard counts *work units* instead, and
//! divides its load in proportion to them. Loads are in thousandths (permille) of a saturated
//! shard.

use std::cmp::Reverse;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The load of a shard that is never idle.
pub(super) const FULL: u16 = 1000;

/// The load from which a shard counts as saturated. Queueing delays grow quickly above it, and a
/// shard that shares its CPU with other threads never reaches [`FULL`].
pub(super) const SATURATED: u16 = 700;

/// The load from which a topic is always listed.
pub(super) const LISTED: u16 = 20;

/// The number of topics that a saturated shard lists however small they are, so that a shard with
/// many small topics can be relieved.
const SATURATED_TOPICS_MIN: usize = 16;

/// The most topics that a shard lists.
const TOPICS_MAX: usize = (FULL / LISTED) as usize;

/// The number of bytes that cost about as much as one batch or one read does.
const BYTES_PER_UNIT: u64 = 16 << 10;

/// The most CPU time that one work unit can explain. It is far above the usual cost. Its purpose is
/// that a trickle of records is not blamed when, for example, a coordinator saturates the shard.
const UNIT_TIME_MAX: Duration = Duration::from_millis(2);

/// An amount of work, in which a batch or a read counts as much as 16 KiB of records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Work(u64);

impl Work {
    /// Returns the work of one batch or one read of `bytes`.
    #[inline]
    pub fn of_operation(bytes: usize) -> Self {
        Self(BYTES_PER_UNIT + bytes as u64)
    }

    fn units(self) -> f64 {
        self.0 as f64 / BYTES_PER_UNIT as f64
    }
}

impl std::ops::AddAssign for Work {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        self.0 += other.0;
    }
}

/// The work that a shard has done for its partitions of one topic.
#[derive(Clone, Copy, Debug, Default)]
pub struct TopicWork {
    total: Work,
    /// The work of the busiest partition.
    partition_max: Work,
    is_moving: bool,
}

impl TopicWork {
    /// Adds the work of one partition. `is_moving` says whether the partition is placed on another
    /// shard, to which it has moved during the measurement or has yet to move.
    pub fn add_partition(&mut self, work: Work, is_moving: bool) {
        self.total += work;
        self.partition_max = self.partition_max.max(work);
        self.is_moving |= is_moving;
    }
}

/// What a shard has measured in one interval.
#[derive(Clone, Debug, Default)]
pub struct ShardMeasurement {
    /// The length of the interval.
    pub elapsed: Duration,
    /// The time for which the shard was working, and neither parked nor spinning.
    pub busy: Duration,
    /// The time for which at least one append waited for space in the shard's WAL.
    pub wal_blocked: Duration,
    /// The work for the shard's connections, which stays when partitions move.
    pub connection_work: Work,
    /// The work for the shard's partitions, by topic ID.
    pub topics: Vec<(Uuid, TopicWork)>,
}

impl ShardMeasurement {
    /// Returns the shard's load: the larger of its busy and its blocked fraction.
    pub fn permille(&self) -> u16 {
        self.permille_of(self.busy.max(self.wal_blocked).as_secs_f64())
    }

    fn permille_of(&self, seconds: f64) -> u16 {
        // An empty interval gives NaN or infinity, which the cast turns into 0 or the maximum.
        let permille = seconds / self.elapsed.as_secs_f64() * f64::from(FULL);
        (permille.round() as u16).min(FULL)
    }

    /// Divides the load among the connections and the topics.
    pub fn into_load(mut self) -> ShardLoad {
        let permille = self.permille();
        let units: f64 = self.topics.iter().map(|(_, work)| work.total.units()).sum();
        if units == 0.0 {
            return ShardLoad {
                permille,
                ..ShardLoad::default()
            };
        }

        // The partitions share the busy time with the connections, but they alone fill the WAL.
        let share = units / (units + self.connection_work.units());
        let busy_s = (self.busy.as_secs_f64() * share).min(units * UNIT_TIME_MAX.as_secs_f64());
        let partitions_permille = self.permille_of(busy_s.max(self.wal_blocked.as_secs_f64()));

        self.topics
            .sort_unstable_by_key(|(id, work)| (Reverse(work.total), *id));
        let mut topics = Vec::new();
        for (id, work) in self.topics.iter().take(TOPICS_MAX) {
            let topic_permille =
                (f64::from(partitions_permille) * work.total.units() / units) as u16;
            let lists_small = permille >= SATURATED && topics.len() < SATURATED_TOPICS_MIN;
            if topic_permille == 0 || (topic_permille < LISTED && !lists_small) {
                break;
            }
            topics.push(TopicLoad {
                id: *id,
                permille: topic_permille,
                is_divisible: work.partition_max.units() < 0.8 * work.total.units(),
                is_moving: work.is_moving,
            });
        }

        ShardLoad {
            permille,
            partitions_permille,
            topics,
        }
    }
}

/// The load of one shard in about the last second. The default is an idle shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardLoad {
    /// The whole load.
    pub(super) permille: u16,
    /// The part of the load that would leave with the shard's partitions.
    pub(super) partitions_permille: u16,
    /// The topics that cause the most load, largest first.
    pub(super) topics: Vec<TopicLoad>,
}

/// The load that one topic causes on one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TopicLoad {
    pub(super) id: Uuid,
    pub(super) permille: u16,
    /// Whether more shards could share the load, which they cannot if one partition has most of it.
    pub(super) is_divisible: bool,
    /// Whether the load includes a partition that is placed on another shard.
    pub(super) is_moving: bool,
}

impl ShardLoad {
    /// Returns whether the values are consistent and within their limits.
    pub(crate) fn is_valid(&self) -> bool {
        self.permille <= FULL
            && self.partitions_permille <= self.permille
            && self.topics.len() <= TOPICS_MAX
            && self
                .topics
                .iter()
                .map(|topic| topic.permille)
                .try_fold(self.partitions_permille, u16::checked_sub)
                .is_some()
    }

    pub(super) fn of_topic(&self, id: Uuid) -> Option<&TopicLoad> {
        self.topics.iter().find(|topic| topic.id == id)
    }
}
