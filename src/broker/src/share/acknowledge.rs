//! Applies a session's acknowledgements (KIP-932) on the shard that leads their partitions.

use std::rc::Rc;

use futures_util::future::join_all;
use tailwater_codec::messages::AcknowledgementBatch;
use tailwater_group::{GroupError, HolderId};
use tailwater_shards::YieldBudget;

use super::partition::SharePartition;
use super::{ShareError, ShareKey};
use crate::BrokerError;
use crate::broker::BrokerShard;

/// Applies acknowledgements to this shard's share partitions, and waits until they are committed.
/// Returns, for each item in order, the number of records that the session still holds there.
pub(super) async fn acknowledge_local(
    broker: &BrokerShard,
    id: HolderId,
    items: Vec<(ShareKey, Vec<AcknowledgementBatch>)>,
    is_renewal: bool,
) -> Vec<Result<i64, ShareError>> {
    // Apply all before waiting for any, so that their writes can share a commit.
    let mut commits = Vec::new();
    let mut work = YieldBudget::default();
    for (key, batches) in items {
        let applied = find(broker, &key).and_then(|share| {
            let version = share.acknowledge(broker, id, &batches, is_renewal)?;
            Ok((share, version))
        });
        commits.push(async move {
            let (share, version) = applied?;
            share.wait_until_stored(version).await?;
            let held = share.window.borrow().held_by(id);
            Ok(held)
        });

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
