//! Applies a session's acknowledgements (KIP-932) on the shard that leads their partitions.

use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join_all;
use tailwater_codec::messages::AcknowledgementBatch;
use tailwater_group::{GroupError, HolderId};
use tailwater_shards::YieldBudget;
use tailwater_storage::TopicPartition;

use super::partition::SharePartition;
use super::{ShareError, ShareKey};
use crate::BrokerError;
use crate::broker::BrokerShard;

/// Applies acknowledgements to this shard's share partitions, and waits until they are committed.
/// Returns, for each item in order, the number of records that the session still holds there.
pub(super) async fn acknowledge_local(
    broker: &BrokerShard,
    group: &Arc<str>,
    id: HolderId,
    items: Vec<(TopicPartition, Arc<[AcknowledgementBatch]>)>,
    is_renewal: bool,
) -> Vec<Result<i64, ShareError>> {
    // Apply all before waiting for any, so that their writes can share a commit.
    let mut commits = Vec::new();
    let mut work = YieldBudget::default();
    for (tp, batches) in items {
        let applied = find(broker, &ShareKey::new(group, tp))
            .and_then(|share| share.acknowledge(broker, id, &batches, is_renewal));
        commits.push(async move { applied?.committed().await });

        let types = batches.iter().map(|batch| batch.acknowledge_types.len());
        work.spend(types.sum()).await;
    }
    join_all(commits).await
}

/// Returns the share partition in which a session can have locks.
fn find(broker: &BrokerShard, key: &ShareKey) -> Result<Rc<SharePartition>, ShareError> {
    if let Some(share) = broker.shares.find(key) {
        return Ok(share);
    }

    // A leader without a share partition has no locks that could be acknowledged.
    let partition = broker.partitions.borrow().find(key.tp);
    if partition.is_ok_and(|partition| partition.is_leader()) {
        Err(GroupError::InvalidRecordState.into())
    } else {
        Err(BrokerError::NotLeaderOrFollower.into())
    }
}
