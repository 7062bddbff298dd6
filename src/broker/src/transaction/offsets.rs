//! Offsets of groups that are committed with a transaction: the partition that a group's coordinator keeps them
//! in belongs to the transaction as those of its batches do.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_group::{
    CommitOffsets, Coordinator as Groups, GroupError, OfTransaction, Reply, Request,
};
use tailwater_transaction::Partitions;

use super::join::{ProducerTransaction, join, not_joined};
use crate::BrokerError;
use crate::broker::Broker;
use crate::coordinator::{Hosted, coordinator_of};

impl Broker {
    /// The partition that a group's offsets are kept in, to be added to a transaction; none while there are no
    /// coordinators of groups.
    pub fn partition_of_group(&self, group: &str) -> Option<Partitions> {
        let (partition, _) = coordinator_of::<Groups>(&self.inner, group).ok()?;
        Some(of_groups(partition))
    }

    /// TxnOffsetCommit: has the group's partition join the producer's transaction, and then commits offsets that
    /// count once the transaction does; an outcome for each, in order.
    pub async fn commit_offsets_in_transaction(
        &self,
        transaction: &ProducerTransaction,
        producer: (i64, i16),
        mut commit: CommitOffsets,
    ) -> Result<Vec<Result<(), GroupError>>, BrokerError> {
        let (broker, count) = (&self.inner, commit.offsets.len());
        let refused = |error: GroupError| Ok(vec![Err(error); count]);
        let (partitions, owner) = match coordinator_of::<Groups>(broker, &commit.group) {
            Ok((partition, owner)) => (of_groups(partition), owner),
            Err(trouble) => return refused(trouble.into()),
        };
        let joined = join(broker, transaction, producer, partitions, &[owner]).await?;
        if !joined.missing.is_empty() {
            return Err(not_joined(transaction));
        }
        commit.transaction = Some(OfTransaction {
            producer_id: producer.0,
            epoch: producer.1,
            token: joined.token,
        });
        let group = commit.group.clone();
        match self.ask_group(group, Request::Commit(commit)).await {
            Ok(Reply::Committed(results)) => Ok(results),
            Ok(other) => unreachable!("the reply belongs to the request: {other:?}"),
            Err(error) => refused(error),
        }
    }
}

/// That partition of the groups' topic.
fn of_groups(partition: i32) -> Partitions {
    BTreeMap::from([(Groups::TOPIC.name.into(), BTreeSet::from([partition]))])
}
