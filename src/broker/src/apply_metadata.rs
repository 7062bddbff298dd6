//! Applies metadata updates on a shard of a standalone broker: opens, reconfigures and closes the partitions that it
//! owns. In a cluster, the [`replica_manager`](crate::replica_manager) does that.

use std::rc::Rc;
use std::sync::Arc;

use tailwater_group::GroupCoordinatorShard;
use tailwater_metadata::{MetadataRecord, Topic};
use tailwater_partition::{Partition, Role, log_config};
use tailwater_shards::{YieldBudget, wall_clock_ms};
use tailwater_storage::{LogConfig, TopicPartition};
use tailwater_transaction::TransactionCoordinatorShard;

use crate::broker::BrokerShard;
use crate::control_plane::MetadataDelta;
use crate::{BrokerError, coordinator};

impl BrokerShard {
    /// Applies new metadata. The metadata image and everything that depends on it change in one step, without an await.
    /// New partitions are opened before that step, and the files of deleted topics are removed after it.
    pub(crate) async fn apply_metadata(self: &Rc<Self>, delta: Arc<MetadataDelta>) {
        self.open_new_partitions(&delta).await;
        let before = self.image.replace(delta.image.clone());
        let mut dropped = Vec::new();
        for change in &delta.changes {
            match change {
                MetadataRecord::CreateTopic { id, .. }
                | MetadataRecord::CreateShadow { id, .. }
                | MetadataRecord::SetPartitions { id, .. }
                | MetadataRecord::SetOrigin { id, .. }
                | MetadataRecord::SetTopicOverrides { id, .. } => {
                    let Some(topic) = delta.image.topic_by_id(*id) else {
                        continue;
                    };
                    self.configure(topic);
                    if let Err(error) = self.open_partitions(topic) {
                        tracing::error!(topic = %topic.name, %error, "failed to open partition");
                    }
                }
                MetadataRecord::DeleteTopic { id } => {
                    self.traffic.remove(*id);
                    dropped.extend(
                        before
                            .topic_by_id(*id)
                            .map(|topic| self.stop_partitions(topic)),
                    );
                }
                MetadataRecord::SetBrokerValues { .. } => {
                    delta.image.topics().for_each(|topic| self.configure(topic))
                }
                MetadataRecord::GrantProducerIds { .. }
                | MetadataRecord::Secure(_)
                | MetadataRecord::SetBroker(_)
                | MetadataRecord::RemoveBroker { .. }
                | MetadataRecord::SetBrokerConfigs { .. }
                | MetadataRecord::SetPartitionStates { .. }
                | MetadataRecord::SetRemoteDeletion { .. }
                | MetadataRecord::SetFeatureLevel { .. } => {}
            }
        }
        coordinator::apply_metadata::<GroupCoordinatorShard>(self, &delta);
        coordinator::apply_metadata::<TransactionCoordinatorShard>(self, &delta);
        for tp in dropped.into_iter().flatten() {
            self.storage.drop_log(tp).await;
        }
    }

    /// Opens the partitions that `delta` adds. Yields periodically, because one request can add thousands.
    async fn open_new_partitions(&self, delta: &MetadataDelta) {
        let mut work = YieldBudget::default();
        for change in &delta.changes {
            let (MetadataRecord::CreateTopic { id, .. } | MetadataRecord::SetPartitions { id, .. }) =
                change
            else {
                continue;
            };
            let Some(topic) = delta.image.topic_by_id(*id) else {
                continue;
            };
            let config = Rc::new(log_config(topic));
            for tp in self.own_partitions(topic) {
                // If a partition fails to open, the caller retries it and logs the error.
                if self.is_stopping() || self.open_partition(topic, tp, &config).is_err() {
                    return;
                }
                work.spend(1).await;
            }
        }
    }

    /// Returns the partitions of `topic` that this shard owns.
    pub(crate) fn own_partitions(&self, topic: &Topic) -> impl Iterator<Item = TopicPartition> {
        let (id, shards) = (topic.id, i32::from(self.shards));
        // Partitions are assigned round-robin, starting at the owner of partition 0.
        let start = self.owner(TopicPartition::new(id, 0));
        let first = (i32::from(self.shard.0) - i32::from(start.0)).rem_euclid(shards);
        let own = (first..topic.partitions).step_by(usize::from(self.shards));
        own.map(move |partition| TopicPartition::new(id, partition))
    }

    pub(crate) fn open_partitions(&self, topic: &Arc<Topic>) -> Result<(), BrokerError> {
        let config = Rc::new(log_config(topic));
        self.own_partitions(topic)
            .try_for_each(|tp| self.open_partition(topic, tp, &config))
    }

    /// Opens a partition unless it is open already.
    fn open_partition(
        &self,
        topic: &Arc<Topic>,
        tp: TopicPartition,
        config: &Rc<LogConfig>,
    ) -> Result<(), BrokerError> {
        if self.partitions.borrow().contains(tp) {
            return Ok(());
        }
        let (role, epoch) = self.role_and_epoch(topic, tp);
        let opened = self.storage.open_log(tp, Rc::clone(config), epoch);
        let log = opened.map_err(|error| BrokerError::Storage {
            detail: error.to_string(),
        })?;
        let partition = Partition::open(log, topic.clone(), role, wall_clock_ms())?;
        self.finish_disabling_tiering(&partition);
        self.partitions.borrow_mut().insert(partition);
        Ok(())
    }

    /// Returns this replica's role, and the leader epoch that it starts. A shadow partition starts none (-1), because it
    /// adopts the epochs of its source.
    fn role_and_epoch(&self, topic: &Topic, tp: TopicPartition) -> (Role, i32) {
        if topic.followed().is_some() {
            return (Role::Shadow, -1);
        }
        let state = self.partition_state(topic, tp.partition);
        (Role::SoleLeader, state.leader_epoch)
    }

    fn stop_partitions(&self, topic: &Topic) -> Vec<TopicPartition> {
        let mut stopped = Vec::new();
        for tp in self.own_partitions(topic) {
            let partition = self.partitions.borrow_mut().remove(tp);
            if let Some(partition) = partition {
                partition.delete();
                stopped.push(tp);
            }
        }
        stopped
    }

    fn configure(&self, topic: &Arc<Topic>) {
        let config = Rc::new(log_config(topic));
        for tp in self.own_partitions(topic) {
            let partition = self.partitions.borrow().find(tp);
            if let Ok(partition) = partition {
                partition.configure(topic.clone(), Rc::clone(&config));
                partition.set_role(self.role_and_epoch(topic, tp).0);
            }
        }
    }
}
