//! Decides whether a request may be forwarded to other shards.

use crate::broker::BrokerShard;
use tailwater_shards::ShardId;
use tailwater_storage::TopicPartition;

/// The shards that may serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Routing {
    /// Work for other shards is forwarded to them.
    AnyShard,
    /// Work for other shards is rejected; the client must connect to them directly.
    LocalOnly,
}

impl Routing {
    /// Returns whether this shard may serve work that `owner` owns.
    pub(crate) fn covers(self, broker: &BrokerShard, owner: ShardId) -> bool {
        self == Self::AnyShard || owner == broker.shard
    }

    /// Like [`Routing::covers`], for the owner of a partition.
    pub(crate) fn covers_partition(self, broker: &BrokerShard, tp: TopicPartition) -> bool {
        self.covers(broker, broker.owner(tp))
    }
}
