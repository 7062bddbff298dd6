//! Makes a shard's replicas match the metadata.
//!
//! Shard 0 calls [`BrokerShard::publish_metadata`] with each new image, and every shard then runs
//! [`BrokerShard::apply_metadata`]. That works out which replicas the image affects, and passes
//! them to [`BrokerShard::reconcile_all`], which opens and updates the replicas that are assigned
//! to this broker, and closes the others and drops their logs.
//!
//! To *drop* a log is to delete it from the disk, which happens in the background. A *lost* replica
//! is corrupt or could not be opened. It is *replaced* when that is safe: its log is dropped, and
//! an empty log is fetched again from the leader.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join_all;
use tailwater_group::GroupCoordinatorShard;
use tailwater_metadata::{
    MetadataImage, MetadataRecord, OFFSETS_TOPIC, PartitionState, TRANSACTIONS_TOPIC, Topic,
};
use tailwater_partition::{Partition, PartitionError, Role, Truncation, log_config};
use tailwater_record::NO_LEADER_EPOCH;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{YieldBudget, spawn, wall_clock_ms};
use tailwater_storage::{LogConfig, TopicPartition};
use tailwater_transaction::TransactionCoordinatorShard;
use uuid::Uuid;

use super::LostReplica;
use super::update::MetadataUpdate;
use crate::broker::BrokerShard;
use crate::placement::ShardTable;
use crate::{BrokerError, coordinator, state_log};

/// The number of replicas that are updated between two chances to yield.
const REPLICAS_PER_CHUNK: usize = 32;

/// Whether the publication of metadata waits until the logs of the replicas that it closes are
/// dropped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogDrops {
    /// The publication waits, so that the next update can open the same partitions at once.
    Awaited,
    /// The publication does not wait, so that a slow disk cannot delay a change of leader.
    InBackground,
}

/// A cache of each topic's storage configuration, so that the logs of a topic share one allocation.
#[derive(Default)]
struct LogConfigs(BTreeMap<Uuid, Rc<LogConfig>>);

impl LogConfigs {
    fn get(&mut self, topic: &Topic) -> Rc<LogConfig> {
        let config = self.0.entry(topic.id);
        Rc::clone(config.or_insert_with(|| Rc::new(log_config(topic))))
    }
}

impl BrokerShard {
    /// Opens the replicas of the metadata that the broker starts with. Drops no log, because a
    /// cluster node starts with empty metadata.
    pub(crate) fn open_recovered_replicas(self: &Rc<Self>) -> Result<(), PartitionError> {
        let mut configs = LogConfigs::default();
        for topic in self.image().topics() {
            for tp in self.own_partitions(topic) {
                self.open_replica(topic, tp, &mut configs)?;
            }
        }
        Ok(())
    }

    /// Applies committed metadata on every shard, and returns when all have. `changes` are the
    /// records since the previous image, or `None` if anything may have changed. Must be called on
    /// shard 0, one call at a time.
    pub(crate) async fn publish_metadata(
        &self,
        image: Arc<MetadataImage>,
        changes: Option<Vec<MetadataRecord>>,
        drops: LogDrops,
    ) {
        if let Some(changes) = &changes {
            self.clamp_warning.log_for(&image, changes);
        }
        state_log::log_update(&self.image(), &image, changes.as_deref());

        // Hold the table lock until all shards have the image, so that no partition changes its
        // owner meanwhile.
        let lock = self.mover.lock_table().await;
        let update = MetadataUpdate::new(&self.image(), image, changes, self.log_shards);
        let update = Arc::new(update);
        let table = self.table_with_new_partitions(&update).await;

        // Note which topics may have to move, and why.
        let topics_to_place = update.topics_to_place();
        let has_deletions = !update.deleted_topics.is_empty();
        self.mover.history.note_changes(
            &self.image(),
            &update.image,
            topics_to_place.iter().chain(&update.deleted_topics),
            self.log_shards,
        );

        let apply = async move |broker: &Rc<BrokerShard>| {
            broker.router.set_table(table);
            broker.apply_metadata(&update).await;
            broker.links.metadata_applied.notify_all();
        };
        // Ignore errors: a shard is unreachable only when the process is shutting down.
        self.broadcast(apply).await;
        drop(lock);

        self.check_placements(topics_to_place);
        self.resume_load_reports();

        if drops == LogDrops::Awaited && has_deletions {
            let wait = async |broker: &Rc<BrokerShard>| {
                broker.replica_manager.wait_for_drops().await;
            };
            self.broadcast(wait).await;
        }
    }

    /// Returns the shard table with the partitions that `update` adds, each on the shard where the
    /// metadata places it. The deleted topics remain until each shard has closed their partitions.
    async fn table_with_new_partitions(&self, update: &MetadataUpdate) -> ShardTable {
        let image = &update.image;
        let slots = image.slots(self.log_shards);
        let topics: Vec<&Arc<Topic>> = match &update.partitions {
            Some(tps) => {
                let ids: BTreeSet<Uuid> = tps.iter().map(|tp| tp.topic).collect();
                let topics = ids.into_iter().filter_map(|id| image.topic_by_id(id));
                topics.collect()
            }
            None => image.topics().collect(),
        };

        let mut table = self.router.table().clone();
        let mut work = YieldBudget::default();
        for topic in topics {
            let place = |partition| topic.placed_shard(partition, slots, self.log_shards);
            table.add_partitions(topic, place);
            work.spend(1).await;
        }
        table
    }

    /// Applies new metadata to this shard. Never waits for the disk.
    ///
    /// The image, the coordinators and the coordinators' partitions change in one step, without an
    /// await. The other replicas follow in that step too, unless there are so many that the shard
    /// must yield. A replica whose turn has not come behaves as on a node that has yet to receive
    /// the update.
    async fn apply_metadata(self: &Rc<Self>, update: &MetadataUpdate) {
        let image = &update.image;
        let mut configs = LogConfigs::default();
        let mut work = YieldBudget::default();

        // Open the new replicas first, so that they exist once requests see the new image.
        let affected = self.affected_partitions(update).await;
        for tp in &affected {
            if let Some((topic, _)) = self.assignment(image, *tp) {
                self.ensure_replica(topic, *tp, &mut configs);
            }
            work.spend(1).await;
        }

        // Switch to the new image. There must be no await from here until the coordinators are
        // updated.
        if update.affects_all_leaders {
            self.replica_manager.failovers.update(&self.image(), image);
        }
        let before = self.image.replace(Arc::clone(image));
        self.replica_manager.context.set_image(Arc::clone(image));
        if image.settings().poll != before.settings().poll {
            tailwater_shards::set_poll_mode(image.settings().poll);
        }

        // Update the replicas of the coordinators' topics in this same step. After a change of the
        // broker settings or of the number of slots, do so for all affected replicas. A replica
        // reads the settings from the image when it is elected, and must not combine new settings
        // with its old state.
        let reconfigured = self.reconfigured_partitions(update);
        let has_new_settings = update.reconfigured_topics.is_none();
        let internal_ids = internal_topic_ids(&before, image);
        let (at_once, others): (Vec<_>, Vec<_>) =
            affected.iter().chain(&reconfigured).partition(|tp| {
                internal_ids.contains(&tp.topic) || (has_new_settings && affected.contains(tp))
            });
        self.reconcile_all(at_once);

        for id in &update.deleted_topics {
            self.traffic.remove(*id);
            self.router.remove_topic(*id);
        }
        self.update_coordinators(&update.deleted_topics);
        self.apply_marks_to_bucket_replicas(&update.marked_partitions);

        // Update the remaining replicas, yielding between chunks.
        let mut work = YieldBudget::default();
        for chunk in others.chunks(REPLICAS_PER_CHUNK) {
            self.reconcile_all(chunk.iter().copied());
            work.spend(chunk.len()).await;
        }
        if update.affects_all_leaders {
            self.refresh_leaders().await;
        }
    }

    /// Returns this shard's partitions whose topic configuration may have changed.
    fn reconfigured_partitions(&self, update: &MetadataUpdate) -> Vec<TopicPartition> {
        let Some(ids) = &update.reconfigured_topics else {
            let open = self.partitions.borrow().all();
            return open.iter().map(|partition| partition.tp()).collect();
        };
        let topics = ids.iter().filter_map(|id| update.image.topic_by_id(*id));
        topics
            .flat_map(|topic| self.own_partitions(topic))
            .collect()
    }

    /// Returns this shard's partitions whose replica may have to be opened, dropped or given a new
    /// role.
    async fn affected_partitions(&self, update: &MetadataUpdate) -> BTreeSet<TopicPartition> {
        let mut affected = BTreeSet::new();
        let mut work = YieldBudget::default();

        let Some(changed) = &update.partitions else {
            // Any partition may have changed. At the first image, that includes the recovered logs
            // that are no longer assigned to this broker.
            affected.extend(self.storage.recovered_logs());
            for topic in update.image.topics() {
                let own = self.own_partitions(topic);
                affected.extend(own.filter(|tp| self.assignment(&update.image, *tp).is_some()));
                work.spend(topic.states.len()).await;
            }
            return affected;
        };

        // Otherwise only the changed partitions and the partitions of deleted topics are affected.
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
    ) -> Option<(&'a Arc<Topic>, Cow<'a, PartitionState>)> {
        let topic = image.topic_by_id(tp.topic)?;
        let state = if self.is_cluster_node {
            Cow::Borrowed(topic.state(tp.partition)?)
        } else if tp.partition < topic.partitions {
            Cow::Owned(self.partition_state(topic, tp.partition))
        } else {
            return None;
        };

        if !state.replicas.contains(&self.broker_id()) {
            return None;
        }
        Some((topic, state))
    }

    /// Returns whether the replica is corrupt or an unusable partial copy, and may now be dropped
    /// and fetched again.
    pub(super) fn is_replaceable(&self, tp: TopicPartition) -> bool {
        let image = self.image.borrow();
        let lost = self.replica_manager.lost.borrow();
        let Some((topic, state)) = self.assignment(&image, tp) else {
            return false;
        };

        // A corrupt diskless log can be replaced at once, because it is only a cache of the object
        // store. A standalone broker cannot do this, because its storage cannot open a dropped log
        // again.
        if topic.config.is_diskless && self.is_cluster_node {
            return lost.contains_key(&tp)
                || self
                    .replica(tp)
                    .is_some_and(|replica| replica.check_online().is_err());
        }

        match lost.get(&tp) {
            Some(lost) => lost.is_replaceable(&state, self.broker_id()),
            None => self
                .replica(tp)
                .is_some_and(|replica| replica.must_copy_again(&state)),
        }
    }

    /// Replaces each of the given diskless replicas that is corrupt by an empty replica.
    pub(crate) fn replace_offline_replicas(self: &Rc<Self>, tps: &[TopicPartition]) {
        self.reconcile_all(tps.iter().copied().filter(|tp| self.is_replaceable(*tp)));
    }

    /// Makes the given replicas match the current image. The caller then updates the coordinators.
    pub(crate) fn reconcile_all(self: &Rc<Self>, tps: impl IntoIterator<Item = TopicPartition>) {
        let image = self.image();
        let manager = &self.replica_manager;
        let mut configs = LogConfigs::default();
        let mut dropped = Vec::new();
        let mut closed = Vec::new();
        // The two IDs differ once an operator has recovered the cluster from the loss of
        // its metadata quorum.
        let has_recovered_quorum = image
            .cluster()
            .is_some_and(|cluster| cluster.quorum_id() != cluster.id());

        for tp in tps {
            // A bucket replica is only a cache, so drop it on any change. If the partition is now
            // assigned to this broker, its replica is opened after the drop.
            if let Some(partition) = self.bucket_replicas.close(tp) {
                manager.dropping.borrow_mut().insert(tp);
                closed.push(partition);
                dropped.push(tp);
                continue;
            }

            // Keep an assigned replica, unless it must be replaced by an empty one.
            if let Some((topic, state)) = self.assignment(&image, tp)
                && !self.is_replaceable(tp)
            {
                // Report a corrupt replica again if it has been elected since its last report.
                if let Some(lost) = manager.lost.borrow_mut().get_mut(&tp)
                    && lost.is_elected_again(&state, self.broker_id())
                {
                    *lost = LostReplica::new(state.leader_epoch);
                    manager.context.offline.push(tp);
                }

                if let Some(partition) = self.ensure_replica(topic, tp, &mut configs) {
                    update_replica(&partition, topic, &state, &mut configs);
                    self.notify_fetchers(tp);
                }
                continue;
            }

            // Close the replica and drop its log. In two cases the log is quarantined, which keeps
            // its files for a day. Either the replica is being replaced, or the metadata may have
            // forgotten the assignment: a recovered quorum does not know what the lost quorum
            // assigned last.
            let may_be_forgotten = has_recovered_quorum && self.replica(tp).is_none();
            closed.extend(self.close_replica(&image, tp));
            if self.storage.has_log(tp) && manager.dropping.borrow_mut().insert(tp) {
                self.notify_fetchers(tp);
                dropped.push(tp);
                if may_be_forgotten || self.assignment(&image, tp).is_some() {
                    self.storage.quarantine_on_drop(tp);
                }
            }
        }

        if !dropped.is_empty() {
            spawn("drop replicas", Rc::clone(self).drop_logs(dropped, closed)).detach();
        }
    }

    /// Tells the replica fetchers of a changed replica. A standalone broker has no fetchers, so its
    /// queue would only grow.
    pub(crate) fn notify_fetchers(&self, tp: TopicPartition) {
        if self.is_cluster_node {
            self.replica_manager.changed.push(tp);
        }
    }

    /// Returns the replica, opening it if necessary. Returns `None` if the replica cannot be opened
    /// now.
    fn ensure_replica(
        self: &Rc<Self>,
        topic: &Arc<Topic>,
        tp: TopicPartition,
        configs: &mut LogConfigs,
    ) -> Option<Rc<Partition>> {
        let manager = &self.replica_manager;
        if let Some(partition) = self.replica(tp) {
            return Some(partition);
        }

        // The partition may have moved to another shard while the caller was waiting.
        let is_owned = self.owner(tp) == self.shard && !self.handoff.has_released(tp);
        let has_other_log = manager.is_being_replaced(tp) || self.bucket_replicas.get(tp).is_some();
        if !is_owned || self.is_stopping() || has_other_log {
            return None;
        }

        match self.open_replica(topic, tp, configs) {
            Ok(partition) => Some(partition),
            Err(PartitionError::ShuttingDown) => None,
            // Treat the replica as corrupt, so that it is reported and replaced.
            Err(error) => {
                tracing::error!(
                    topic = %topic.name,
                    partition = tp.partition,
                    %error,
                    "failed to open replica"
                );
                // The replica never opened, so it has acknowledged nothing in any epoch.
                manager
                    .lost
                    .borrow_mut()
                    .insert(tp, LostReplica::new(NO_LEADER_EPOCH));
                manager.context.offline.push(tp);
                None
            }
        }
    }

    /// Opens a replica that is neither open nor being dropped. In a cluster, it serves nothing
    /// until it gets its state.
    fn open_replica(
        self: &Rc<Self>,
        topic: &Arc<Topic>,
        tp: TopicPartition,
        configs: &mut LogConfigs,
    ) -> Result<Rc<Partition>, PartitionError> {
        let role = self.role_for(topic);
        let leader_epoch = match role {
            Role::SoleLeader if topic.followed().is_none() => {
                self.partition_state(topic, tp.partition).leader_epoch
            }
            // A mirror adopts the epochs of its source, and a cluster's replica begins an epoch
            // when it is elected.
            _ => NO_LEADER_EPOCH,
        };

        let opened = self.storage.open_log(tp, configs.get(topic), leader_epoch);
        // This fails only during shutdown.
        let log = opened.map_err(|_| PartitionError::ShuttingDown)?;
        let partition = Partition::open(log, Arc::clone(topic), role, wall_clock_ms())?;

        // Register the partition with the background work on the object store. Each call checks
        // whether it applies.
        self.finish_disabling_tiering(&partition);
        self.hold_compaction(&partition);
        self.register_diskless(&partition);
        self.partitions.borrow_mut().insert(Rc::clone(&partition));
        Ok(partition)
    }

    /// Returns the role in which this shard opens a replica of `topic`.
    pub(crate) fn role_for(&self, topic: &Topic) -> Role {
        if self.is_cluster_node {
            Role::Replica(Rc::clone(&self.replica_manager.context))
        } else {
            Role::unreplicated(topic)
        }
    }

    /// Closes a replica if it is open, and returns it.
    fn close_replica(&self, image: &MetadataImage, tp: TopicPartition) -> Option<Rc<Partition>> {
        let was_lost = self.replica_manager.lost.borrow_mut().remove(&tp).is_some();
        let partition = self.partitions.borrow_mut().remove(tp)?;
        if image.topic_by_id(tp.topic).is_some() {
            tracing::info!(
                partition = %partition.name(),
                is_corrupt = was_lost,
                "deleting replica"
            );
            partition.remove();
        } else {
            partition.delete();
        }
        Some(partition)
    }

    /// Drops logs, and then opens empty logs for the partitions that are assigned here again. The
    /// `closed` partitions must live until the logs are dropped, or a checkpoint could store a log
    /// without its producer state.
    async fn drop_logs(self: Rc<Self>, mut tps: Vec<TopicPartition>, closed: Vec<Rc<Partition>>) {
        join_all(tps.iter().map(|tp| self.storage.drop_log(*tp))).await;
        drop(closed);

        let image = self.image();
        for tp in &tps {
            self.replica_manager.dropping.borrow_mut().remove(tp);
        }
        tps.retain(|tp| self.assignment(&image, *tp).is_some());
        self.replica_manager.dropped.notify_all();
        self.reconcile_all(tps);
        self.update_coordinators(&[]);
    }

    /// Opens and closes coordinators after role changes, and tells them of deleted topics.
    pub(super) fn update_coordinators(self: &Rc<Self>, deleted_topics: &[Uuid]) {
        coordinator::apply_metadata::<GroupCoordinatorShard>(self, deleted_topics);
        coordinator::apply_metadata::<TransactionCoordinatorShard>(self, deleted_topics);
    }
}

/// Returns the IDs that the coordinators' internal topics have in either image.
fn internal_topic_ids(before: &MetadataImage, after: &MetadataImage) -> Vec<Uuid> {
    let mut ids = Vec::new();
    for image in [before, after] {
        for name in [OFFSETS_TOPIC, TRANSACTIONS_TOPIC] {
            if let Some(topic) = image.topic(name) {
                ids.push(topic.id);
            }
        }
    }
    ids
}

/// Gives a replica its topic's current configuration and its current state.
fn update_replica(
    partition: &Rc<Partition>,
    topic: &Arc<Topic>,
    state: &PartitionState,
    configs: &mut LogConfigs,
) {
    let epoch_before = partition
        .followed_leader()
        .map(|leader| leader.leader_epoch);
    let is_reconfigured = {
        let current = partition.topic();
        // An origin describes a mirror topic's source. Compare origins by address, because an
        // origin has an entry for every partition.
        let origin = |topic: &Topic| topic.origin.as_ref().map(Arc::as_ptr);
        current.config != topic.config
            || current.overrides != topic.overrides
            || current.placement != topic.placement
            || origin(&current) != origin(topic)
    };
    if is_reconfigured {
        partition.configure(Arc::clone(topic), configs.get(topic), state);
    } else {
        partition.apply_state(state);
    }

    // A deliberate bug for mutation tests: truncate to the high watermark when the leader changes.
    if mutant::is_injected(Mutant::FollowerTruncatesToHighWatermark)
        && partition
            .followed_leader()
            .is_some_and(|leader| Some(leader.leader_epoch) != epoch_before)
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
