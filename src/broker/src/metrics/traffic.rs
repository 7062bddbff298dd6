//! Counters of client traffic per topic.
//!
//! The counters belong to the shard and not to a partition, so they keep their values when a
//! replica moves to another broker.

use std::cell::RefCell;
use std::ops::AddAssign;

use hashbrown::HashMap;
use rustc_hash::FxBuildHasher;
use tailwater_shards::poll_began;
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::load::RecentTraffic;
use crate::broker::BrokerShard;

/// What producers have appended and consumers have fetched. Replication is not included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The bytes of the appended batches.
    pub bytes_in: u64,
    /// The records in the appended batches.
    pub records_in: u64,
    /// The bytes of the batches in fetch responses.
    pub bytes_out: u64,
    /// The offsets by which fetch responses advanced their consumers.
    pub records_out: u64,
}

impl Traffic {
    /// Returns the traffic since the counters had the values `earlier`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        Self {
            bytes_in: self.bytes_in.saturating_sub(earlier.bytes_in),
            records_in: self.records_in.saturating_sub(earlier.records_in),
            bytes_out: self.bytes_out.saturating_sub(earlier.bytes_out),
            records_out: self.records_out.saturating_sub(earlier.records_out),
        }
    }
}

impl AddAssign for Traffic {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        self.bytes_in += other.bytes_in;
        self.records_in += other.records_in;
        self.bytes_out += other.bytes_out;
        self.records_out += other.records_out;
    }
}

/// One shard's counters, by topic ID. A topic has an entry from its first traffic until its
/// deletion.
#[derive(Default)]
pub(crate) struct TopicTraffic {
    totals: RefCell<HashMap<Uuid, Traffic, FxBuildHasher>>,
    pub(super) recent: RefCell<RecentTraffic>,
}

impl TopicTraffic {
    pub(crate) fn of(&self, topic: Uuid) -> Option<Traffic> {
        self.totals.borrow().get(&topic).copied()
    }

    /// Drops the counters of a deleted topic.
    pub(crate) fn remove(&self, topic: Uuid) {
        self.totals.borrow_mut().remove(&topic);
    }
}

impl BrokerShard {
    /// Adds to the counters of a partition and its topic.
    #[inline]
    pub(crate) fn count_traffic(&self, tp: TopicPartition, traffic: Traffic) {
        // `poll_began` is a cached clock reading, which is cheaper than `now`.
        self.traffic
            .recent
            .borrow_mut()
            .add(tp, traffic, poll_began());

        let topic = tp.topic;
        let mut by_topic = self.traffic.totals.borrow_mut();
        if let Some(total) = by_topic.get_mut(&topic) {
            *total += traffic;
        } else if self.image.borrow().topic_by_id(topic).is_some() {
            // A fetch can complete after its topic's deletion, and must not leave an entry behind.
            by_topic.insert(topic, traffic);
        }
    }
}
