//! Chooses the brokers that serve a diskless partition to the consumers of other racks.
//!
//! A *diskless* partition has one replica, its leader, and keeps its records in the *bucket*
//! (object storage). Any broker can read them there without traffic between zones. A *bucket
//! reader* is the broker of a rack that does so for a leader, and a *bucket replica* is its copy of
//! a partition. The leader redirects consumers to it as it would to a follower (KIP-392).
//!
//! A leader's newest records are in objects that its partitions share. All of those partitions
//! therefore have the same reader in each rack, which downloads each object once. The n-th broker
//! of a rack is paired with the n-th broker of each other rack:
//!
//! ```text
//!   rack a    rack b    rack c
//!     1         2         3        the readers of 1 are 2 and 3
//!     4         5        (6)       the readers of 4 are 5 and, while 6 is down, 3
//! ```
//!
//! The choice depends only on the metadata, so all brokers agree on it without a further record.

use std::collections::BTreeMap;

use crate::{BrokerIds, MetadataImage, Topic};

/// The bucket readers of every broker.
#[derive(Debug, Default)]
pub struct BucketReaders {
    /// By the leader's ID, one reader for each other rack that has a suitable broker.
    by_leader: BTreeMap<i32, BrokerIds>,
}

impl BucketReaders {
    /// Returns whether the cluster has a bucket, and lets consumers read in their own rack.
    pub(crate) fn are_enabled(image: &MetadataImage) -> bool {
        let settings = image.settings();
        settings.replica_fetch.is_rack_aware && settings.has_remote_storage()
    }

    /// Pairs the brokers of `image`, in time proportional to brokers times racks.
    pub fn new(image: &MetadataImage) -> Self {
        let Some(cluster) = image.cluster().filter(|_| Self::are_enabled(image)) else {
            return Self::default();
        };

        // Group the brokers that can be readers by rack, in the order of their IDs.
        let mut suitable = BTreeMap::<&str, Vec<i32>>::new();
        for broker in cluster.brokers() {
            let id = broker.identity.id;
            if let Some(rack) = broker.identity.rack.as_deref()
                && broker.is_active()
                && !broker.is_unfit_bucket_reader
                && !cluster.is_in_maintenance(id)
            {
                suitable.entry(rack).or_default().push(id);
            }
        }

        // Pair each broker by its position in its own rack. Brokers that are down keep their
        // positions, so a failure does not change the readers of the other brokers in that rack.
        let mut by_leader = BTreeMap::new();
        let mut positions = BTreeMap::<Option<&str>, usize>::new();
        for leader in cluster.brokers() {
            let leader_rack = leader.identity.rack.as_deref();
            let position = positions.entry(leader_rack).or_default();
            let readers = suitable
                .iter()
                .filter(|(rack, _)| Some(**rack) != leader_rack)
                .map(|(_, ids)| ids[*position % ids.len()]);
            by_leader.insert(leader.identity.id, readers.collect());
            *position += 1;
        }
        Self { by_leader }
    }

    /// Returns the readers of a partition of `topic`: at most one for each rack other than the
    /// leader's. Only diskless topics have readers. A mirror has none, because it may be truncated.
    pub fn of(&self, topic: &Topic, partition: i32) -> &[i32] {
        if !topic.config.is_diskless || topic.followed().is_some() {
            return &[];
        }
        let leader = topic.state(partition).map(|state| state.leader);
        let readers = leader.and_then(|leader| self.by_leader.get(&leader));
        readers.map_or(&[], |readers| &readers[..])
    }
}
