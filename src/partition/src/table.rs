//! The partitions that a shard owns.

use crate::{Partition, PartitionError, ProducerBudget, ReplicaContext};
use hashbrown::HashMap;
use rustc_hash::FxBuildHasher;
use std::rc::Rc;
use tailwater_storage::TopicPartition;

/// The partitions of one shard, by ID. The broker generates the IDs, so a fast non-cryptographic
/// hasher is safe.
pub struct PartitionTable {
    partitions: HashMap<TopicPartition, Rc<Partition>, FxBuildHasher>,
    /// The source of the current metadata.
    context: Rc<ReplicaContext>,
    producer_budget: Rc<ProducerBudget>,
    is_cluster_node: bool,
}

impl PartitionTable {
    /// Creates an empty table.
    pub fn new(
        context: Rc<ReplicaContext>,
        producer_budget: Rc<ProducerBudget>,
        is_cluster_node: bool,
    ) -> Self {
        Self {
            partitions: HashMap::default(),
            context,
            producer_budget,
            is_cluster_node,
        }
    }

    /// Returns the budget to which the partitions' producer states are charged.
    pub fn producer_budget(&self) -> &Rc<ProducerBudget> {
        &self.producer_budget
    }

    /// Returns the partition if it is open on this shard.
    ///
    /// # Errors
    /// Returns [`PartitionError::WrongRole`] if another shard or broker may have it, and
    /// otherwise [`PartitionError::NotFound`].
    #[inline]
    pub fn find(&self, tp: TopicPartition) -> Result<Rc<Partition>, PartitionError> {
        let partition = self.partitions.get(&tp).cloned();
        partition.ok_or_else(|| self.error_for_missing(tp))
    }

    #[cold]
    fn error_for_missing(&self, tp: TopicPartition) -> PartitionError {
        let image = self.context.image();
        let topic = image.topic_by_id(tp.topic);
        let may_exist = if self.is_cluster_node {
            // The node may have no cluster metadata yet, or lag behind the other nodes.
            image.cluster().is_none() || topic.is_some()
        } else {
            // The partition has moved to another shard since the request was routed.
            topic.is_some_and(|topic| (0..topic.partitions).contains(&tp.partition))
        };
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
        self.producer_budget.add(&partition);
        let before = self.partitions.insert(partition.tp(), partition);
        assert!(before.is_none(), "a partition is opened once");
    }

    /// Removes a partition and returns it.
    pub fn remove(&mut self, tp: TopicPartition) -> Option<Rc<Partition>> {
        self.partitions.remove(&tp)
    }

    /// Returns the number of partitions.
    pub fn count(&self) -> usize {
        self.partitions.len()
    }

    /// Returns all partitions, sorted by ID for determinism.
    pub fn all(&self) -> Vec<Rc<Partition>> {
        let mut all: Vec<_> = self.partitions.values().cloned().collect();
        all.sort_unstable_by_key(|partition| partition.tp());
        all
    }
}
