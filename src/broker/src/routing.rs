//! Routes a request's partitions: checks that each exists, decides whether its work may be
//! forwarded to another shard, and groups the partitions by shard.
//!
//! Each partition is owned by one shard (a thread pinned to a CPU). A request normally arrives on
//! any shard, which forwards the work to the owners. With shard-direct routing, clients see each
//! shard as a broker of its own, and nothing is forwarded.
//!
//! A shard's own port then redirects clients for what other shards own, as a Kafka broker would.
//! The bootstrap port still forwards, so that scripts and health checks that know one address work.

use crate::{BrokerError, Parts};
use tailwater_metadata::{MetadataError, MetadataImage, Topic, TopicTarget};
use tailwater_shards::ShardId;

/// The shards that may serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Routing {
    /// Work for other shards is forwarded to them.
    AnyShard,
    /// Work for other shards is rejected; the client must connect to them directly.
    LocalOnly,
}

impl Routing {
    /// Returns whether shard `local` may serve work that `owner` owns.
    pub(crate) fn covers(self, local: ShardId, owner: ShardId) -> bool {
        self == Self::AnyShard || owner == local
    }
}

/// Items grouped by shard, in shard order. One item needs no allocation.
pub(crate) type ByShard<T> = Parts<(ShardId, Parts<T>)>;

/// Returns the items of `shard`, first adding an empty group if it has none.
pub(crate) fn items_of<T>(by_shard: &mut ByShard<T>, shard: ShardId) -> &mut Parts<T> {
    let position = match by_shard.binary_search_by_key(&shard, |(shard, _)| *shard) {
        Ok(position) => position,
        Err(position) => {
            by_shard.insert(position, (shard, Parts::new()));
            position
        }
    };
    let (_, items) = &mut by_shard[position];
    items
}

/// Returns the topic, or an error if it is unknown, unauthorized or has no partition `index`.
#[inline]
pub(crate) fn topic_with_partition(
    image: &MetadataImage,
    topic: TopicTarget,
    index: i32,
) -> Result<&Topic, BrokerError> {
    let id = match topic {
        TopicTarget::Known(id) => id,
        TopicTarget::UnknownName => return Err(MetadataError::UnknownTopicOrPartition.into()),
        TopicTarget::UnknownId => return Err(MetadataError::UnknownTopicId.into()),
        TopicTarget::Denied => return Err(BrokerError::TopicDenied),
        TopicTarget::DeniedTransaction => return Err(BrokerError::TransactionalIdDenied),
    };

    match image.topic_by_id(id) {
        Some(topic) if (0..topic.partitions).contains(&index) => Ok(topic),
        _ => Err(MetadataError::UnknownTopicOrPartition.into()),
    }
}
