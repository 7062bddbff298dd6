//! Builds the values of DescribeConfigs' status keys about shards: where a topic's partitions are,
//! and which partitions have moved.

use std::sync::Arc;

use tailwater_broker::{BrokerError, CompletedMove};
use tailwater_client::{ShardMove, TopicShards};
use tailwater_metadata::MetadataError;
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::YieldBudget;

use crate::security::Authorizer;
use crate::shard::Shard;

/// Returns the value of [`TopicShards::CONFIG`] for the topic `name`. `moves` are the broker's
/// latest moves.
pub(super) fn topic_shards(
    shard: &Shard,
    name: &str,
    moves: &[Arc<CompletedMove>],
) -> Result<String, BrokerError> {
    let image = shard.broker.image();
    let topic = image
        .topic(name)
        .ok_or(MetadataError::UnknownTopicOrPartition)?;

    let table = shard.broker.shard_table();
    let owners = table.owners_of(topic.id).iter().map(|owner| owner.0);
    let own_moves = moves.iter().filter(|moved| moved.topic_id == topic.id);
    let status = TopicShards {
        shards: (0..).zip(owners).collect(),
        moves: own_moves.map(|moved| to_shard_move(shard, moved)).collect(),
    };
    Ok(serde_json::to_string(&status).expect("the status is plain data"))
}

/// Returns the value of [`ShardMove::CONFIG`]: those of `moves` whose topics the user may describe.
pub(super) async fn visible_moves(
    shard: &Shard,
    authorizer: &Authorizer<'_>,
    moves: &[Arc<CompletedMove>],
) -> String {
    let mut visible = Vec::new();
    let mut work = YieldBudget::default();
    for moved in moves {
        if authorizer.is_allowed(Operation::Describe, ResourceType::Topic, &moved.topic) {
            visible.push(to_shard_move(shard, moved));
        }
        work.spend(1).await;
    }
    serde_json::to_string(&visible).expect("the moves are plain data")
}

/// Converts a move to the form in which clients get it.
fn to_shard_move(shard: &Shard, moved: &CompletedMove) -> ShardMove {
    ShardMove {
        time_ms: moved.time_ms,
        broker: shard.broker.broker_id(),
        topic: moved.topic.to_string(),
        partitions: moved.partitions.clone(),
        from_shard: moved.source.0,
        to_shard: moved.target.0,
        pause_us: u64::try_from(moved.pause.as_micros()).unwrap_or(u64::MAX),
        reason: moved.reason.clone(),
    }
}
