//! The partitions that a shard owns.

use crate::BrokerError;
use crate::partition::Partition;
use hashbrown::HashMap;
use rustc_hash::FxBuildHasher;
use std::rc::Rc;
use tailwater_metadata::MetadataError;
use tailwater_storage::TopicPartition;

/// The partitions of one shard, by ID. The broker generates the IDs, so a fast non-cryptographic hasher is safe.
#[derive(Default)]
pub(crate) struct PartitionTable {
    partitions: HashMap<TopicPartition, Rc<Partition>, FxBuildHasher>,
}

impl PartitionTable {
    /// Returns the partition if it exists on this shard.
    pub(crate) fn find(&self, tp: TopicPartition) -> Result<Rc<Partition>, BrokerError> {
        self.partitions
            .get(&tp)
            .cloned()
            .ok_or(BrokerError::Metadata(
                MetadataError::UnknownTopicOrPartition,
            ))
    }

    pub(crate) fn contains(&self, tp: TopicPartition) -> bool {
        self.partitions.contains_key(&tp)
    }

    pub(crate) fn insert(&mut self, partition: Rc<Partition>) {
        let before = self.partitions.insert(partition.tp(), partition);
        assert!(before.is_none(), "a partition is opened once");
    }

    pub(crate) fn remove(&mut self, tp: TopicPartition) -> Option<Rc<Partition>> {
        self.partitions.remove(&tp)
    }

    /// Returns all partitions, sorted by ID for determinism.
    pub(crate) fn all(&self) -> Vec<Rc<Partition>> {
        let mut all: Vec<_> = self.partitions.values().cloned().collect();
        all.sort_unstable_by_key(|partition| partition.tp());
        all
    }
}
