//! Makes a shard's replicas match the cluster metadata. Nothing here waits for the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join_all;
use tailwater_group::GroupCoordinatorShard;
use tailwater_metadata::{MetadataImage, MetadataRecord, PartitionState, Topic};
use tailwater_partition::{Partition, Role, Truncation, log_config};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{YieldBudget, spawn, wall_clock_ms};
use tailwater_storage::{LogConfig, TopicPartition};
use tailwater_transaction::TransactionCoordinatorShard;
use uuid::Uuid;

use super::LostReplica;
use crate::broker::BrokerShard;
use crate::control_plane::MetadataDelta;
use crate::{BrokerError, coordinator};

/// A new image, and what differs from the previous one. All shards share it.
#[derive(Debug)]
pub(crate) struct ClusterUpdate {
    image: Arc<MetadataImage>,
    /// The partitions that have a new state, or `None` if any may have.
    partitions: Option<Vec<TopicPartition>>,
    deleted_topics: Vec<Uuid>,
    /// The topics whose configuration has changed, or `None` if that of any may have.
    reconfigured_topics: Option<BTreeSet<Uuid>>,
    /// Whether a broker's registration or the settings may have changed.
    affects_all_leaders: bool,
}

impl ClusterUpdate {
    /// Describes the step from `before` to `image`, which `changes` caused if they are known.
    pub(crate) fn new(
        before: &MetadataImage,
        image: Arc<MetadataImage>,
        changes: Option<Vec<MetadataRecord>>,
    ) -> Self {
        let Some(changes) = changes.filter(|_| before.cluster().is_some()) else {
            let ids = before.topics().map(|topic| topic.id);
            return Self {
                deleted_topics: ids.filter(|id| image.topic_by_id(*id).is_none()).collect(),
                image,
                partitions: None,
                reconfigured_topics: None,
                affects_all_leaders: true,
            };
        };
        let (mut partitions, mut deleted_topics) = (Vec::new(), Vec::new());
        let (mut reconfigured, mut have_brokers_changed) = (BTreeSet::new(), false);
        for change in changes {
            match change {
                MetadataRecord::SetPartitionStates { id, states } => {
                    let indexes = states.into_iter().map(|(index, _)| index);
                    partitions.extend(indexes.map(|index| TopicPartition::new(id, index)));
                }
                MetadataRecord::DeleteTopic { id } => deleted_topics.push(id),
                MetadataRecord::SetTopicOverrides { id, .. } => {
                    reconfigured.insert(id);
                }
                MetadataRecord::SetBroker(_) | MetadataRecord::RemoveBroker { .. } => {
                    have_brokers_changed = true
                }
                // New partitions come with their states, and new settings are detected below.
                MetadataRecord::CreateTopic { .. }
                | MetadataRecord::SetPartitions { .. }
                | MetadataRecord::SetBrokerValues { .. }
                | MetadataRecord::SetBrokerConfigs { .. }
                | MetadataRecord::CreateShadow { .. }
                | MetadataRecord::SetOrigin { .. }
                | MetadataRecord::GrantProducerIds { .. }
                | MetadataRecord::Secure(_)
                | MetadataRecord::SetRemoteDeletion { .. }
                | MetadataRecord::SetFeatureLevel { .. } => {}
            }
        }
        let has_same_settings = Arc::ptr_eq(before.settings(), image.settings());
        Self {
            image,
            partitions: Some(partitions),
            deleted_topics,
            reconfigured_topics: has_same_settings.then_some(reconfigured),
            affects_all_leaders: have_brokers_changed || !has_same_settings,
        }
    }
}

/// The storage configuration of each topic, so that its logs share one.
#[derive(Default)]
struct LogConfigs(BTreeMap<Uuid, Rc<LogConfig>>);

impl LogConfigs {
    fn get(&mut self, topic: &Topic) -> Rc<LogConfig> {
        let config = self.0.entry(topic.id);
        Rc::clone(config.or_insert_with(|| Rc::new(log_config(topic))))
    }
}

impl BrokerShard {
    /// Applies new cluster metadata. The image, the roles and the coordinators change in one step, without an await. New
    /// replicas are opened before that step, and serve nothing until then.
    pub(crate) async fn apply_cluster_update(self: &Rc<Self>, update: &ClusterUpdate) {
        let (image, mut configs) = (&update.image, LogConfigs::default());
        let mut work = YieldBudget::default();
        let affected = self.affected_partitions(update).await;
        for tp in &affected {
            if let Some((topic, _)) = self.assignment(image, *tp) {
                self.open_replica(topic, *tp, &mut configs);
            }
            work.spend(1).await;
        }
        self.image.replace(Arc::clone(image));
        self.replica_manager().context.set_image(Arc::clone(image));
        let mut partitions = affected;
        match &update.reconfigured_topics {
            Some(ids) => {
                let topics = ids.iter().filter_map(|id| image.topic_by_id(*id));
                partitions.extend(topics.flat_map(|topic| self.own_partitions(topic)));
            }
            None => partitions.extend(self.partitions.borrow().all().iter().map(|of| of.tp())),
        }
        self.reconcile_all(partitions);
        if update.affects_all_leaders {
            self.refresh_leaders();
        }
        for id in &update.deleted_topics {
            self.traffic.remove(*id);
        }
        self.update_coordinators(update.deleted_topics.clone());
    }

    /// Returns this shard's partitions whose replica may have to be opened, dropped or given a new role.
    async fn affected_partitions(&self, update: &ClusterUpdate) -> BTreeSet<TopicPartition> {
        let mut affected = BTreeSet::new();
        let mut work = YieldBudget::default();
        let Some(changed) = &update.partitions else {
            // At the first image, this includes the recovered logs that are no longer assigned here.
            affected.extend(self.storage.recovered_logs());
            for topic in update.image.topics() {
                let own = self.own_partitions(topic);
                affected.extend(own.filter(|tp| self.assignment(&update.image, *tp).is_some()));
                work.spend(topic.states.len()).await;
            }
            return affected;
        };
        affected.extend(changed.iter().filter(|tp| self.owner(**tp) == self.shard));
        let before = self.image();
        for topic in update
            .deleted_topics
            .iter()
            .filter_map(|id| before.topic_by_id(*id))
        {
            affected.extend(self.own_partitions(topic));
        }
        affected
    }

    /// Returns a partition's topic and state if `image` assigns a replica of it to this broker.
    fn assignment<'a>(
        &self,
        image: &'a MetadataImage,
        tp: TopicPartition,
    ) -> Option<(&'a Arc<Topic>, &'a PartitionState)> {
        let topic = image.topic_by_id(tp.topic)?;
        let state = topic.state(tp.partition)?;
        state
            .replicas
            .contains(&self.broker_id())
            .then_some((topic, state))
    }

    /// Returns whether the replica is corrupt, and may now be dropped and fetched again.
    pub(super) fn is_replaceable(&self, tp: TopicPartition) -> bool {
        let (image, lost) = (self.image.borrow(), self.replica_manager().lost.borrow());
        let found = lost.get(&tp).zip(self.assignment(&image, tp));
        found.is_some_and(|(lost, (_, state))| lost.is_replaceable(state, self.broker_id()))
    }

    /// Makes the given replicas match the current image. The caller then updates the coordinators.
    pub(super) fn reconcile_all(self: &Rc<Self>, tps: impl IntoIterator<Item = TopicPartition>) {
        let (image, manager) = (self.image(), self.replica_manager());
        let (mut configs, mut dropped, mut closed) =
            (LogConfigs::default(), Vec::new(), Vec::new());
        for tp in tps {
            let assignment = self.assignment(&image, tp);
            if let Some((topic, state)) = assignment.filter(|_| !self.is_replaceable(tp)) {
                if let Some(lost) = manager.lost.borrow_mut().get_mut(&tp)
                    && lost.is_elected_again(state, self.broker_id())
                {
                    *lost = LostReplica::new(state.leader_epoch);
                    manager.context.offline.push(tp);
                }
                if let Some(partition) = self.open_replica(topic, tp, &mut configs) {
                    update_replica(&partition, topic, state, &mut configs);
                    manager.changed.push(tp);
                }
                continue;
            }
            closed.extend(self.close_replica(&image, tp));
            if self.storage.has_log(tp) && manager.dropping.borrow_mut().insert(tp) {
                manager.changed.push(tp);
                dropped.push(tp);
            }
        }
        if !dropped.is_empty() {
            spawn("drop replicas", Rc::clone(self).drop_logs(dropped, closed)).detach();
        }
    }

    /// Returns the replica, which it opens without a role if necessary. Returns `None` if that is not possible now.
    fn open_replica(
        &self,
        topic: &Arc<Topic>,
        tp: TopicPartition,
        configs: &mut LogConfigs,
    ) -> Option<Rc<Partition>> {
        let manager = self.replica_manager();
        if let Some(partition) = self.replica(tp) {
            return Some(partition);
        }
        if self.is_stopping()
            || manager.dropping.borrow().contains(&tp)
            || manager.lost.borrow().contains_key(&tp)
        {
            return None;
        }
        // This fails only during shutdown.
        let log = self.storage.open_log(tp, configs.get(topic), -1).ok()?;
        let role = Role::Replica(Rc::clone(&manager.context));
        match Partition::open(log, Arc::clone(topic), role, wall_clock_ms()) {
            Ok(partition) => {
                self.finish_disabling_tiering(&partition);
                self.partitions.borrow_mut().insert(Rc::clone(&partition));
                Some(partition)
            }
            Err(error) => {
                tracing::error!(topic = %topic.name, partition = tp.partition, %error, "failed to open replica");
                manager.lost.borrow_mut().insert(tp, LostReplica::new(-1));
                manager.context.offline.push(tp);
                None
            }
        }
    }

    /// Closes a replica if it is open, and returns it.
    fn close_replica(&self, image: &MetadataImage, tp: TopicPartition) -> Option<Rc<Partition>> {
        let was_lost = self
            .replica_manager()
            .lost
            .borrow_mut()
            .remove(&tp)
            .is_some();
        let partition = self.partitions.borrow_mut().remove(tp)?;
        if image.topic_by_id(tp.topic).is_some() {
            tracing::info!(partition = %partition.name(), is_corrupt = was_lost, "deleting replica");
            partition.remove();
        } else {
            partition.delete();
        }
        Some(partition)
    }

    /// Drops logs, and then opens empty ones for those that are assigned here again. Their `closed` partitions must live
    /// until then, or a checkpoint could store a log without its producer state.
    async fn drop_logs(self: Rc<Self>, mut tps: Vec<TopicPartition>, closed: Vec<Rc<Partition>>) {
        join_all(tps.iter().map(|tp| self.storage.drop_log(*tp))).await;
        drop(closed);
        let image = self.image();
        tps.retain(|tp| {
            self.replica_manager().dropping.borrow_mut().remove(tp);
            self.assignment(&image, *tp).is_some()
        });
        self.reconcile_all(tps);
        self.update_coordinators(Vec::new());
    }

    /// Opens and closes coordinators after role changes, and tells them of deleted topics.
    pub(super) fn update_coordinators(self: &Rc<Self>, deleted_topics: Vec<Uuid>) {
        let deleted = deleted_topics.into_iter();
        let delta = MetadataDelta {
            image: self.image(),
            changes: deleted
                .map(|id| MetadataRecord::DeleteTopic { id })
                .collect(),
        };
        coordinator::apply_metadata::<GroupCoordinatorShard>(self, &delta);
        coordinator::apply_metadata::<TransactionCoordinatorShard>(self, &delta);
    }
}

/// Gives a replica its topic's current configuration and its current state.
fn update_replica(
    partition: &Rc<Partition>,
    topic: &Arc<Topic>,
    state: &PartitionState,
    configs: &mut LogConfigs,
) {
    let epoch_before = partition.followed_leader().map(|of| of.leader_epoch);
    let is_reconfigured = {
        let current = partition.topic();
        current.config != topic.config || current.overrides != topic.overrides
    };
    if is_reconfigured {
        partition.configure_with_state(Arc::clone(topic), configs.get(topic), state);
    } else {
        partition.apply_state(state);
    }
    if mutant::is(Mutant::FollowerTruncatesToHighWatermark)
        && partition
            .followed_leader()
            .is_some_and(|of| Some(of.leader_epoch) != epoch_before)
    {
        let partition = Rc::clone(partition);
        let truncate = async move {
            let truncation = Truncation::TruncateTo(partition.high_watermark().0);
            partition.sync().await?;
            Box::pin(partition.truncate::<BrokerError>(truncation, async { Ok(()) })).await
        };
        spawn("truncation", truncate).detach();
    }
}
