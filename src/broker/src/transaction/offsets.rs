//! Transactional offset commits. The group's `__consumer_offsets` partition is added to the
//! transaction like any partition that the producer writes to.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_coordinator::{CoordinatorError, ProducerIdAndEpoch};
use tailwater_group::{
    CommitOffsets, CommitTransaction, GroupCoordinatorShard, GroupError, Reply, Request,
};
use tailwater_storage::TopicPartition;
use tailwater_transaction::Partitions;

use super::add_partitions::{ProducerTransaction, add_or_verify_partitions, not_in_transaction};
use crate::BrokerError;
use crate::broker::Broker;
use crate::coordinator::{CoordinatorKind, coordinator_of};

impl Broker {
    /// Returns the group's `__consumer_offsets` partition, for adding it to a transaction; `None`
    /// until that topic exists.
    pub fn partition_of_group(&self, group: &str) -> Option<Partitions> {
        let location = coordinator_of::<GroupCoordinatorShard>(&self.inner, group).ok()?;
        Some(of_groups(location.partition))
    }

    /// Handles TxnOffsetCommit: adds or verifies the group's partition in the transaction, then
    /// writes offsets that take effect when the transaction commits. Returns one result per offset,
    /// in order.
    pub async fn commit_offsets_in_transaction(
        &self,
        transaction: &ProducerTransaction,
        producer: ProducerIdAndEpoch,
        mut commit: CommitOffsets,
    ) -> Result<Vec<Result<(), GroupError>>, BrokerError> {
        let broker = &self.inner;
        let count = commit.offsets.len();
        let rejected = |error: GroupError| Ok(vec![Err(error); count]);

        // Find the group's partition of `__consumer_offsets`.
        let partition = match coordinator_of::<GroupCoordinatorShard>(broker, &commit.group) {
            Ok(location) => location.partition,
            Err(error) => return rejected(error.into()),
        };
        let Some(topic_id) = broker
            .image()
            .topic(GroupCoordinatorShard::TOPIC.name)
            .map(|topic| topic.id)
        else {
            return rejected(CoordinatorError::NotAvailable.into());
        };

        // Make sure that the partition is in the transaction.
        let tps = [TopicPartition::new(topic_id, partition)];
        let verified =
            add_or_verify_partitions(broker, transaction, producer, of_groups(partition), &tps)
                .await?;
        if !verified.missing.is_empty() {
            return Err(not_in_transaction(transaction));
        }

        // Commit the offsets with the guard, which lets the group coordinator reject them if the
        // transaction has ended meanwhile.
        commit.transaction = Some(CommitTransaction {
            producer_id: producer.id,
            epoch: producer.epoch,
            verified_ns: verified.guard.taken_ns,
            coordinator_epoch: verified.guard.coordinator_epoch,
        });
        let group = commit.group.clone();
        match self
            .call_group_coordinator(group, Request::Commit(commit))
            .await
        {
            Ok(Reply::Committed(results)) => Ok(results),
            Ok(other) => unreachable!("unexpected reply to an offset commit: {other:?}"),
            Err(error) => rejected(error),
        }
    }
}

/// Returns the set that contains only this `__consumer_offsets` partition.
fn of_groups(partition: i32) -> Partitions {
    BTreeMap::from([(
        GroupCoordinatorShard::TOPIC.name.into(),
        BTreeSet::from([partition]),
    )])
}
