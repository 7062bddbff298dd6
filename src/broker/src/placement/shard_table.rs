//! The shard table, which says which shard of this process owns each partition.

use std::fmt;
use std::sync::Arc;

use rpds::HashTrieMapSync;
use rustc_hash::FxBuildHasher;
use tailwater_metadata::Topic;
use tailwater_shards::ShardId;
use tailwater_storage::TopicPartition;
use uuid::Uuid;

/// The owner of each partition of every topic, including those of which this node has no replica.
/// Clones share their structure, so a copy for each shard is cheap.
#[derive(Clone, Default)]
pub struct ShardTable {
    /// The owners of each topic's partitions, by partition index. The broker generates the IDs, so
    /// a fast non-cryptographic hasher is safe.
    owners: HashTrieMapSync<Uuid, Arc<[ShardId]>, FxBuildHasher>,
    /// The number of times that partitions have changed their owner.
    moves: u32,
}

impl ShardTable {
    /// Returns the shard that owns a partition. An unknown partition belongs to shard 0, which
    /// reports that it does not exist.
    #[inline]
    pub(crate) fn owner(&self, tp: TopicPartition) -> ShardId {
        let index = usize::try_from(tp.partition).unwrap_or(usize::MAX);
        let owner = self.owners_of(tp.topic).get(index);
        owner.copied().unwrap_or(ShardId(0))
    }

    /// Returns the owner of each partition of a topic, by partition index. The result is empty for
    /// an unknown topic.
    #[inline]
    pub fn owners_of(&self, topic: Uuid) -> &[ShardId] {
        self.owners.get(&topic).map_or(&[], |owners| owners)
    }

    /// Returns a number that changes whenever a partition gets another owner.
    #[inline]
    pub(crate) fn moves(&self) -> u32 {
        self.moves
    }

    /// Returns the partitions of a topic that `shard` owns. Visits all partitions of the topic.
    pub(crate) fn owned_by(
        &self,
        shard: ShardId,
        topic: Uuid,
    ) -> impl Iterator<Item = TopicPartition> + use<> {
        let owners = self.owners.get(&topic).cloned().unwrap_or_default();
        let partitions = i32::try_from(owners.len()).expect("a partition count fits in i32");
        (0..partitions)
            .filter(move |partition| owners[partition.unsigned_abs() as usize] == shard)
            .map(move |partition| TopicPartition::new(topic, partition))
    }

    /// Gives the partitions of `topic` that have no owner yet to the shards that `choose` returns.
    pub(crate) fn add_partitions(&mut self, topic: &Topic, choose: impl Fn(i32) -> ShardId) {
        let known = self.owners_of(topic.id);
        let first_new = i32::try_from(known.len()).expect("a partition count fits in i32");
        if first_new >= topic.partitions {
            return;
        }

        let added = (first_new..topic.partitions).map(choose);
        let owners = known.iter().copied().chain(added).collect();
        self.owners.insert_mut(topic.id, owners);
    }

    pub(super) fn remove_topic(&mut self, topic: Uuid) {
        self.owners.remove_mut(&topic);
    }

    /// Gives these partitions of `topic` to `owner`. Does nothing if the topic was deleted.
    pub(super) fn reassign(&mut self, topic: Uuid, partitions: &[i32], owner: ShardId) {
        let mut owners = self.owners_of(topic).to_vec();
        if owners.is_empty() || partitions.is_empty() {
            return;
        }

        for partition in partitions {
            owners[partition.unsigned_abs() as usize] = owner;
        }
        self.owners.insert_mut(topic, owners.into());
        self.moves = self.moves.wrapping_add(1);
    }
}

impl fmt::Debug for ShardTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(&self.owners).finish()
    }
}
