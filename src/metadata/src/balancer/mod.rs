//! Decides which replicas the controller moves by itself.
//!
//! In each round, the active controller collects a [`LoadReport`] from every broker, passes an
//! [`Observation`] to [`Balancer::run_round`], and hands the [`Change`]s to
//! [`Controller::apply_balancing`](crate::Controller::apply_balancing).
//!
//! The balancer only starts ordinary reassignments, so it adds no way to delete a replica. It
//! writes no configuration, because a throttle could not be set on a dead broker or removed from a
//! deleted topic: the mark `is_balancing` on a partition implies the throttle. That mark is the
//! only durable state, and an operator's reassignment clears it. Outages are read from the metadata
//! and not from events, so a new controller knows of brokers that died before it started.
//!
//! - A change applies only to the partition epoch that it was planned for, and only while the
//!   partition has a leader. Abandoning a copy shrinks neither the ISR nor the ELR.
//! - Optional moves wait for the previous moves and for new reports, because old measurements would
//!   cause an overshoot. They stop 5% short of the disk limit, so that moves for racks and moves
//!   for full disks do not undo each other.
//! - A broker gets further moves only while the write rates of its moving partitions add up to at
//!   most half of the throttle. Otherwise none of the copies might catch up.

mod history;
mod round;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tailwater_codec::TopicPartition;
use tailwater_group::TopicIdPartition;
use uuid::Uuid;

use self::history::History;
use self::round::Round;
pub use self::status::{BalancerState, BalancerStatus, BrokerLoad, MoveStatus, Obstacle};
use crate::config::BalancerMode;
use crate::{BrokerIds, BrokerRegistration, MetadataImage};

/// A broker's measurements of its disk and its replicas. The balancer tolerates any values, since
/// they come from a peer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LoadReport {
    /// The size of the data directory's volume.
    pub total_bytes: u64,
    /// The free space on that volume.
    pub free_bytes: u64,
    /// The size in bytes and the high watermark of each replica, by topic ID and partition index.
    pub replicas: BTreeMap<Uuid, BTreeMap<i32, (u64, i64)>>,
    /// The bytes per second that clients have recently written and read, by topic ID and partition
    /// index. It includes partitions that have since moved away.
    pub traffic: BTreeMap<Uuid, BTreeMap<i32, TrafficRates>>,
}

/// The rates at which clients write to and read from a partition. Serialized as a pair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(u64, u64)", into = "(u64, u64)")]
pub struct TrafficRates {
    /// The rate at which clients write.
    pub written_bytes_per_s: u64,
    /// The rate at which clients read.
    pub read_bytes_per_s: u64,
}

impl From<(u64, u64)> for TrafficRates {
    fn from((written_bytes_per_s, read_bytes_per_s): (u64, u64)) -> Self {
        Self {
            written_bytes_per_s,
            read_bytes_per_s,
        }
    }
}

impl From<TrafficRates> for (u64, u64) {
    fn from(rates: TrafficRates) -> Self {
        (rates.written_bytes_per_s, rates.read_bytes_per_s)
    }
}

impl LoadReport {
    fn used_bytes(&self) -> f64 {
        self.total_bytes.saturating_sub(self.free_bytes) as f64
    }
}

/// What a broker's [`LoadReport`] says about one of its replicas.
#[derive(Clone, Copy, Default)]
struct ReplicaReport {
    size_bytes: u64,
    high_watermark: i64,
}

/// The input of a round, from [`Controller::observe`](crate::Controller::observe).
#[derive(Debug)]
pub struct Observation {
    pub(crate) image: MetadataImage,
    /// The brokers whose disk is full or stalled.
    pub(crate) degraded: BTreeSet<i32>,
    /// Whether some broker cannot reach the object store.
    pub(crate) has_bucket_outage: bool,
    pub(crate) reports: BTreeMap<i32, LoadReport>,
    pub(crate) now: Duration,
}

impl Observation {
    fn is_active(&self, broker: i32) -> bool {
        let registration = self
            .image
            .cluster()
            .and_then(|cluster| cluster.broker(broker));
        registration.is_some_and(BrokerRegistration::is_active)
    }

    /// Returns the size and high watermark that `broker` has reported for a partition.
    fn replica(&self, broker: i32, partition: TopicIdPartition) -> Option<ReplicaReport> {
        let of_topic = self
            .reports
            .get(&broker)?
            .replicas
            .get(&partition.topic_id)?;
        let &(size_bytes, high_watermark) = of_topic.get(&partition.index)?;
        Some(ReplicaReport {
            size_bytes,
            high_watermark,
        })
    }
}

/// A decision about one partition. The controller ignores it if the partition epoch has changed
/// since it was made.
#[derive(Clone, Debug)]
pub struct Change {
    pub(crate) topic_id: Uuid,
    pub(crate) partition_epoch: i32,
    /// The partition.
    pub partition: TopicPartition,
    /// What to do.
    pub action: Action,
    /// Why, as a phrase for the log.
    pub reason: &'static str,
}

/// What a [`Change`] does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Gives the partition these replicas, of which the first is the preferred leader.
    Reassign(BrokerIds),
    /// Stops copying the partition to these brokers, which are in neither its ISR nor its ELR.
    Abandon(BrokerIds),
}

/// Returns whether the balancer may ask for reports and start moves.
pub fn is_enabled(image: &MetadataImage) -> bool {
    image.settings().balancer.mode != BalancerMode::Off
}

/// Returns whether a reassignment that the balancer started is in progress. Visits every partition.
pub fn has_moves(image: &MetadataImage) -> bool {
    let mut states = image.topics().flat_map(|topic| &topic.states);
    states.any(|state| state.is_balancing)
}

/// The balancer of one active controller. The next controller starts with an empty history, which
/// only delays further moves.
#[derive(Debug, Default)]
pub struct Balancer {
    history: History,
}

impl Balancer {
    /// Decides the next changes, and describes the situation. Takes time proportional to replicas
    /// times brokers, so it must not run on a shard.
    pub fn run_round(&mut self, observation: &Observation) -> (Vec<Change>, BalancerStatus) {
        self.history.update(observation);
        Round::new(observation, &mut self.history).run()
    }
}
