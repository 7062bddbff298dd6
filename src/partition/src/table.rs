//! The partitions that a shard owns.

use crate::{Partition, PartitionError, ReplicaContext};
use hashbrown::HashMap;
use rustc_hash::FxBuildHasher;
use std::rc::Rc;
use tailwater_storage::TopicPartition;

/// The partitions of one shard, by ID. The broker generates the IDs, so a fast non-cryptographic
/// hasher is safe.
pub struct PartitionTable {
    partitions: HashMap<TopicPartition, Rc<Partition>, FxBuildHasher>,
    /// Present on a cluster node.
    context: Option<Rc<ReplicaContext>>,
}

impl PartitionTable {
    /// Creates an empty table. A cluster node passes its `context`.
    pub fn new(context: Option<Rc<ReplicaContext>>) -> Self {
        Self {
            partitions: HashMap::default(),
            context,
        }
    }

    /// Returns the partition if it is open on this shard.
    ///
    /// # Errors
    /// Returns [`PartitionError::WrongRole`] if other brokers may have it, and otherwise
    /// [`PartitionError::NotFound`].
    #[inline]
    pub fn find(&self, tp: TopicPartition) -> Result<Rc<Partition>, PartitionError> {
        let partition = self.partitions.get(&tp).cloned();
        partition.ok_or_else(|| self.error_for_missing(tp))
    }

    #[cold]
    fn error_for_missing(&self, tp: TopicPartition) -> PartitionError {
        // On a cluster node, the partition may be on another broker if its topic exists, or if the
        // node has no cluster metadata yet.
        let may_exist = self.context.as_ref().is_some_and(|context| {
            let image = context.image();
            image.cluster().is_none() || image.topic_by_id(tp.topic).is_some()
        });
        if may_exist {
            PartitionError::WrongRole
        } else {
            PartitionError::NotFound
        }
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
