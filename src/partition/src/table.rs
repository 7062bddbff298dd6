//! The partitions that a shard owns.

use crate::{Partition, PartitionError};
use hashbrown::HashMap;
use rustc_hash::FxBuildHasher;
use std::rc::Rc;
use tailwater_storage::TopicPartition;

/// The partitions of one shard, by ID. The broker generates the IDs, so a fast non-cryptographic hasher is safe.
#[derive(Default)]
pub struct PartitionTable {
    partitions: HashMap<TopicPartition, Rc<Partition>, FxBuildHasher>,
}

impl PartitionTable {
    /// Returns the partition if it exists on this shard.
    ///
    /// # Errors
    /// Returns [`PartitionError::NotFound`] otherwise.
    #[inline]
    pub fn find(&self, tp: TopicPartition) -> Result<Rc<Partition>, PartitionError> {
        self.partitions
            .get(&tp)
            .cloned()
            .ok_or(PartitionError::NotFound)
    }

    /// Returns whether the partition exists on this shard.
    pub fn contains(&self, tp: TopicPartition) -> bool {
        self.partitions.contains_key(&tp)
    }

    /// Adds a newly opened partition.
    ///
    /// # Panics
    /// Panics if the table already has it.
    pub fn insert(&mut self, partition: Rc<Partition>) {
        let before = self.partitions.insert(partition.tp(), partition);
        assert!(before.is_none(), "a partition is opened once");
    }

    /// Removes a partition and returns it.
    pub fn remove(&mut self, tp: TopicPartition) -> Option<Rc<Partition>> {
        self.partitions.remove(&tp)
    }

    /// Returns all partitions, sorted by ID for determinism.
    pub fn all(&self) -> Vec<Rc<Partition>> {
        let mut all: Vec<_> = self.partitions.values().cloned().collect();
        all.sort_unstable_by_key(|partition| partition.tp());
        all
    }
}
