//! An immutable version of the cluster metadata, shared by all shards.
//!
//! A [`MetadataImage`] is built from persistent maps, so cloning it is cheap and a change copies
//! only the path to the changed entry. [`MetadataState`](crate::MetadataState) applies records to
//! its own copy through the crate-private setters. Everyone else only reads.
//!
//! Terms that Kafka does not have:
//!
//! - The *bucket* is the object store of `--remote-storage`.
//! - A *link* copies topics from another cluster. Each copy is a read-only *mirror*, until a
//!   *promotion* makes it an ordinary topic.
//! - A *switchover* moves producers from a topic to its mirror. The topic is first *frozen*, which
//!   makes it read-only, so that the mirror can catch up.
//! - A *journal mark* says how far the bucket must reach for a diskless partition, which commits
//!   its records in the bucket instead of on followers.

use super::ledger::{Budget, Item, Ledger};
use super::limits::{
    Usage, config_usage, partition_usage, quota_usage, resource_usage, token_usage,
};
use super::security::{Security, SecurityRecord};
use super::{OFFSETS_TOPIC, Origin, Phase, TRANSACTIONS_TOPIC, TopicKey, TopicTarget};
use crate::access_history::{AccessHistory, Change};
use crate::config::{BrokerSettings, ConfigResource, Overrides, ResourceKind, TopicConfig};
use crate::journal_mark::JournalMarks;
use crate::link::{FROZEN_CONFIG, LinkConfig};
use crate::placement::SlotUsage;
use crate::{ClusterImage, MetadataRecord, PartitionState, Placement, PlacementCause};
use crate::{METADATA_FORMAT_FEATURE, MetadataError, RestorableTopic};
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync, VectorSync};
use std::collections::BTreeMap;
use std::sync::Arc;
use uuid::Uuid;

/// The most topics that a warning lists by name.
const LISTED_TOPICS_MAX: usize = 3;

/// A topic's metadata. Immutable; a change creates a new instance.
#[derive(Clone, Debug, PartialEq)]
pub struct Topic {
    /// The topic's name, which can be reused after deletion.
    pub name: Arc<str>,
    /// The topic's ID, which is never reused.
    pub id: Uuid,
    /// The partition count.
    pub partitions: i32,
    /// The generation (process run) in which the topic was created. The topic's leader epoch is the
    /// number of generations since then.
    pub created_generation: u64,
    /// The configuration set on the topic itself, by key.
    pub overrides: BTreeMap<String, String>,
    /// The effective configuration: the overrides on top of the broker's defaults.
    pub config: TopicConfig,
    /// The source topic, if this is or was a mirror topic.
    pub origin: Option<Arc<Origin>>,
    /// In a cluster, the state of each partition, by index. Empty on a standalone broker.
    pub states: VectorSync<PartitionState>,
    /// The slots of the topic's partitions. See [`Self::placed_shard`].
    pub placement: Placement,
    /// Why and when the topic got that placement.
    pub placement_cause: PlacementCause,
}

/// Returns whether `name` is one of the coordinators' topics.
pub(crate) fn is_internal_topic(name: &str) -> bool {
    matches!(name, OFFSETS_TOPIC | TRANSACTIONS_TOPIC)
}

impl Topic {
    /// Returns whether a broker with a bucket copies this topic's records to it. A tiered topic
    /// uploads its segments, and a compacted topic uploads snapshots as a backup.
    pub fn is_uploaded(&self) -> bool {
        (self.config.compact || self.config.remote_storage_enable)
            && &*self.name != crate::TRANSACTIONS_TOPIC
    }

    /// Returns whether the topic's logs may be replaced with the records in the bucket, as after a
    /// recovery. Internal topics are excluded. The bucket's copy of `__consumer_offsets` could have
    /// offsets beyond the local end of a topic that is not uploaded, and consumers would then skip
    /// that topic's next records.
    pub(crate) fn can_adopt_bucket(&self) -> bool {
        self.is_uploaded() && !self.is_internal()
    }

    /// Returns the stored state of a partition, or `None` on a standalone broker or if there is no
    /// such partition.
    #[inline]
    pub fn state(&self, partition: i32) -> Option<&PartitionState> {
        self.states.get(usize::try_from(partition).ok()?)
    }

    /// Returns the source topic's details while this is a mirror topic, that is, until its
    /// promotion completes. Clients cannot modify a mirror topic.
    pub fn mirror(&self) -> Option<&Origin> {
        self.origin
            .as_deref()
            .filter(|origin| !matches!(origin.phase, Phase::Promoted { .. }))
    }

    /// Returns the source topic's details while records are being mirrored from it.
    pub fn followed(&self) -> Option<&Origin> {
        self.origin
            .as_deref()
            .filter(|origin| origin.phase == Phase::Following)
    }

    /// Returns whether a read-only broker serves the topic from another cluster's bucket. Unlike
    /// other mirror topics, it has the same ID as its source.
    pub fn is_bucket_view(&self) -> bool {
        self.followed()
            .is_some_and(|origin| origin.topic_id == self.id)
    }

    /// Returns the link for which the topic is frozen, or else the link through which it is or was
    /// mirrored.
    pub fn link(&self) -> Option<&str> {
        if self.config.is_frozen {
            self.overrides.get(FROZEN_CONFIG).map(String::as_str)
        } else {
            Some(&*self.origin.as_ref()?.link).filter(|name| !name.is_empty())
        }
    }

    /// Returns whether the topic is a mirror or is frozen.
    #[inline]
    pub fn is_read_only(&self) -> bool {
        self.config.is_frozen || self.mirror().is_some()
    }

    /// Fails if the topic is [read-only](Self::is_read_only).
    pub fn check_writable(&self) -> Result<(), MetadataError> {
        match self.mirror() {
            None if self.config.is_frozen => Err(MetadataError::Frozen(self.name.clone())),
            None => Ok(()),
            Some(origin) if self.is_bucket_view() => {
                Err(MetadataError::ReadOnlyBroker(origin.source.clone()))
            }
            Some(origin) => Err(MetadataError::Mirrored {
                topic: self.name.clone(),
                of: origin.source.clone(),
            }),
        }
    }

    /// Returns whether this is an internal topic, which clients may read but not write.
    pub fn is_internal(&self) -> bool {
        is_internal_topic(&self.name)
    }

    /// Returns whether responses mark this topic as internal. That includes the topics of services
    /// and jobs, which write them as ordinary clients.
    pub fn is_listed_as_internal(&self) -> bool {
        self.is_internal() || tailwater_security::is_reserved_topic(&self.name)
    }
}

/// All topics and the broker's settings at one version. A change creates a new image that shares
/// most of its structure with the old one. A request uses one image throughout.
#[derive(Clone, Debug)]
pub struct MetadataImage {
    version: u64,
    version_without_marks: u64,
    by_name: RedBlackTreeMapSync<Arc<str>, Arc<Topic>>,
    by_id: RedBlackTreeMapSync<Uuid, Arc<Topic>>,
    settings: Arc<BrokerSettings>,
    security: Arc<Security>,
    /// Incremented by every change that may affect authorization.
    access_version: u64,
    access_history: AccessHistory,
    cluster: Option<Arc<ClusterImage>>,
    next_producer_id: i64,
    /// The deleted topics whose objects may still be in the bucket, and are to be removed.
    remote_deletions: RedBlackTreeSetSync<Uuid>,
    /// The topics in their grace period, none of which is in `remote_deletions`. It includes a live
    /// topic if a crash has separated the records of its deletion.
    pub(crate) kept_topics: RedBlackTreeMapSync<Uuid, Arc<RestorableTopic>>,
    pub(crate) journal_marks: JournalMarks,
    /// The configurations of groups and client metrics subscriptions, and of links.
    resources: RedBlackTreeMapSync<ConfigResource, Overrides>,
    /// The parsed form of the links among `resources`.
    links: RedBlackTreeMapSync<String, Arc<LinkConfig>>,
    /// The usage of the shared budgets, which every setter keeps up to date.
    pub(crate) ledger: Ledger,
    /// The topics in each slot. Only a controller needs the counts, so they are kept up to date
    /// from the first call of [`Self::slot_usage`] on.
    slot_usage: Option<Arc<SlotUsage>>,
    /// The topics that the shard balancer could narrow.
    wide_topics: RedBlackTreeSetSync<Uuid>,
}

impl MetadataImage {
    /// Creates an image without topics.
    pub fn new(settings: Arc<BrokerSettings>) -> Self {
        Self {
            version: 0,
            version_without_marks: 0,
            by_name: RedBlackTreeMapSync::new_sync(),
            by_id: RedBlackTreeMapSync::new_sync(),
            settings,
            security: Arc::default(),
            access_version: 0,
            access_history: AccessHistory::default(),
            cluster: None,
            next_producer_id: 0,
            remote_deletions: RedBlackTreeSetSync::new_sync(),
            kept_topics: RedBlackTreeMapSync::new_sync(),
            journal_marks: JournalMarks::default(),
            resources: RedBlackTreeMapSync::new_sync(),
            ledger: Ledger::default(),
            slot_usage: None,
            wide_topics: RedBlackTreeSetSync::new_sync(),
            links: RedBlackTreeMapSync::new_sync(),
        }
    }

    /// Returns the version, which increases with each record. In a cluster it is the metadata
    /// offset, and is the same on every node. On a standalone broker it counts from startup.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the version of the last change other than a [journal mark](crate::JournalMark).
    /// Caches should use this version, because marks change several times per second. It can differ
    /// between nodes.
    pub fn version_without_marks(&self) -> u64 {
        self.version_without_marks
    }

    /// Returns the cluster's ID and brokers. Returns `None` on a standalone broker, and on a node
    /// that has not joined its cluster yet.
    #[inline]
    pub fn cluster(&self) -> Option<&ClusterImage> {
        self.cluster.as_deref()
    }

    /// Returns the cluster's part of the image for modification, or fails if the metadata is a
    /// standalone broker's.
    pub(crate) fn cluster_mut(&mut self) -> Result<&mut ClusterImage, MetadataError> {
        self.cluster.as_mut().map(Arc::make_mut).ok_or_else(|| {
            MetadataError::StoredMetadata("a cluster record in standalone metadata".to_owned())
        })
    }

    pub(crate) fn set_cluster(&mut self, cluster: ClusterImage) {
        self.cluster = Some(Arc::new(cluster));
    }

    /// Returns the broker's settings, including dynamic configuration.
    pub fn settings(&self) -> &Arc<BrokerSettings> {
        &self.settings
    }

    /// Returns the ACLs, credentials, quotas and delegation tokens.
    pub fn security(&self) -> &Security {
        &self.security
    }

    /// Returns a version that increases with every change that may affect authorization.
    pub fn access_version(&self) -> u64 {
        self.access_version
    }

    /// Returns the recent changes of credentials and ACLs.
    pub fn access_history(&self) -> &AccessHistory {
        &self.access_history
    }

    /// Starts the access history at the current version, after a snapshot has been loaded.
    pub(crate) fn reset_access_history(&mut self) {
        self.access_history = AccessHistory::starting_after(self.version);
    }

    /// Returns an ID that all images with comparable versions share, which are those of one quorum.
    /// Returns `None` for a standalone broker, whose versions are not stored.
    pub fn history_id(&self) -> Option<u64> {
        let cluster = self.cluster.as_deref()?;
        let quorum_id = cluster.recovered_quorums.last().unwrap_or(&cluster.id);
        let (high, low) = quorum_id.as_u64_pair();
        Some(high ^ low)
    }

    /// Applies a change to the ACLs, credentials, quotas or delegation tokens.
    pub(crate) fn apply_security_record(&mut self, change: &SecurityRecord) {
        match change {
            SecurityRecord::SetQuotas(entity, quotas) => {
                self.resize(&Item::Quotas(entity.clone()), quota_usage(entity, quotas));
            }
            SecurityRecord::SetToken(token) => {
                self.release_token(&token.id);
                self.ledger
                    .resize_token(token, Usage::NONE, token_usage(token));
            }
            SecurityRecord::RemoveToken(id) => self.release_token(id),
            _ => {}
        }

        Arc::make_mut(&mut self.security).apply(change);
        self.raise_access_version();

        let rules = self.settings.access.as_deref();
        let allows_without_acls = rules.is_some_and(|rules| rules.allow_if_no_acl_found);
        let changes = Change::of_record(change, allows_without_acls);
        self.access_history.push(self.version + 1, changes);
    }

    /// Takes a token that is about to be replaced or removed out of the ledger.
    fn release_token(&mut self, id: &str) {
        if let Some(token) = self.security.tokens.get(id) {
            self.ledger
                .resize_token(token, token_usage(token), Usage::NONE);
        }
    }

    /// Enters the size that an item is about to get in the ledger.
    fn resize(&mut self, item: &Item, size: Usage) {
        let old_size = self.item_size(item);
        self.ledger.resize(item, old_size, size);
    }

    /// Returns the lowest producer ID that had never been allocated at this version.
    pub fn next_producer_id(&self) -> i64 {
        self.next_producer_id
    }

    pub(crate) fn raise_next_producer_id(&mut self, id: i64) {
        self.next_producer_id = self.next_producer_id.max(id);
    }

    /// Returns the deleted topics that are in their grace period, in the order of their IDs.
    pub fn restorable_topics(&self) -> impl Iterator<Item = &Arc<RestorableTopic>> {
        self.restorable_topics_from(Uuid::nil())
    }

    /// Returns the [restorable topics](Self::restorable_topics) whose IDs are at least `first`.
    pub fn restorable_topics_from(
        &self,
        first: Uuid,
    ) -> impl Iterator<Item = &Arc<RestorableTopic>> {
        let kept = self.kept_topics.range(first..).map(|(_, topic)| topic);
        kept.filter(|topic| self.topic_by_id(topic.id).is_none())
    }

    /// Looks up a deleted topic that is in its grace period.
    pub fn restorable_topic(&self, id: Uuid) -> Option<&Arc<RestorableTopic>> {
        let kept = self.kept_topics.get(&id);
        kept.filter(|_| self.topic_by_id(id).is_none())
    }

    /// Returns whether the bucket must keep a topic's objects, because the topic exists or is
    /// restorable.
    pub fn keeps_objects_of(&self, id: Uuid) -> bool {
        self.topic_by_id(id).is_some() || self.kept_topics.contains_key(&id)
    }

    /// Returns the IDs of the deleted topics whose objects are to be removed from remote storage,
    /// in ascending order.
    pub fn remote_deletions(&self) -> impl ExactSizeIterator<Item = Uuid> {
        self.remote_deletions.iter().copied()
    }

    pub(crate) fn has_remote_deletion(&self, id: Uuid) -> bool {
        self.remote_deletions.contains(&id)
    }

    /// Returns whether a feature has reached `level`. A standalone broker has all features.
    pub fn has_feature(&self, name: &str, level: i16) -> bool {
        self.cluster()
            .is_none_or(|cluster| cluster.features().get(name) >= Some(&level))
    }

    /// Checks that the cluster has finalized `level` of [`METADATA_FORMAT_FEATURE`]. A standalone
    /// broker always has.
    ///
    /// # Errors
    /// `InvalidConfig`, with a message that begins with `subject`, such as "Remote log storage".
    pub fn require_level(&self, level: i16, subject: &str) -> Result<(), MetadataError> {
        if self.has_feature(METADATA_FORMAT_FEATURE, level) {
            return Ok(());
        }
        Err(MetadataError::InvalidConfig(format!(
            "{subject} requires a newer metadata format. Upgrade all nodes, then run \
             `kafka-features upgrade --feature {METADATA_FORMAT_FEATURE}={level}`."
        )))
    }

    /// Returns the names of the links, sorted.
    pub fn links(&self) -> impl Iterator<Item = &str> {
        self.links.keys().map(String::as_str)
    }

    /// Looks up a link.
    ///
    /// # Errors
    /// `NoSuchLink`.
    pub fn link(&self, name: &str) -> Result<&Arc<LinkConfig>, MetadataError> {
        self.links
            .get(name)
            .ok_or_else(|| MetadataError::NoSuchLink(name.to_owned()))
    }

    /// Returns the topics that [belong](Topic::link) to a link, sorted by name.
    pub fn topics_of_link<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Arc<Topic>> {
        self.topics()
            .filter(move |topic| topic.link() == Some(name))
    }

    /// Returns the client metrics subscriptions, then the groups that have configurations, and then
    /// the links.
    pub fn configured_resources(
        &self,
    ) -> impl ExactSizeIterator<Item = (&ConfigResource, &Overrides)> {
        self.resources.iter()
    }

    pub(crate) fn resource_overrides(&self, resource: &ConfigResource) -> Option<&Overrides> {
        self.resources.get(resource)
    }

    /// Replaces the configuration of a group, subscription or link. Empty `values` remove the
    /// resource.
    pub(crate) fn set_resource(
        &mut self,
        resource: ConfigResource,
        values: Overrides,
    ) -> Result<(), MetadataError> {
        crate::config::check_stored_resource(resource.kind, &values)?;

        // Keep the parsed form of a link in step with its configuration.
        if resource.kind == ResourceKind::LINK && values.is_empty() {
            self.links.remove_mut(&resource.name);
        } else if resource.kind == ResourceKind::LINK {
            let config = LinkConfig::parse(&values)
                .map_err(|error| MetadataError::StoredMetadata(error.to_string()))?;
            self.links
                .insert_mut(resource.name.clone(), Arc::new(config));
        }

        if let Some(item) = Item::of_resource(&resource) {
            self.resize(&item, resource_usage(&resource, &values));
        }
        if values.is_empty() {
            _ = self.resources.remove_mut(&resource);
        } else {
            self.resources.insert_mut(resource, values)
        }
        Ok(())
    }

    pub(crate) fn set_remote_deletion(&mut self, id: Uuid, is_pending: bool) {
        if is_pending {
            self.resize(&Item::RemoteDeletion(id), Usage::entry(0));
            self.remote_deletions.insert_mut(id);
        } else {
            self.resize(&Item::RemoteDeletion(id), Usage::NONE);
            self.remote_deletions.remove_mut(&id);
        }
        self.kept_topics.remove_mut(&id);
    }

    /// Begins a topic's grace period.
    pub(crate) fn keep_deleted_topic(&mut self, topic: Arc<RestorableTopic>) {
        self.resize(&Item::RemoteDeletion(topic.id), topic.usage());
        self.remote_deletions.remove_mut(&topic.id);
        self.kept_topics.insert_mut(topic.id, topic);
    }

    /// Sets the time that remains of a topic's grace period, if it is in one.
    pub(crate) fn set_grace_period(&mut self, id: Uuid, remaining_ms: u64) {
        if let Some(topic) = self.kept_topics.get_mut(&id) {
            Arc::make_mut(topic).remaining_ms = remaining_ms;
        }
    }

    pub(crate) fn tiered_topics(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.topics()
            .filter(|topic| topic.config.remote_storage_enable)
    }

    /// Checks that this broker has a bucket if any topic is tiered.
    ///
    /// # Errors
    /// `InvalidConfig`, naming one such topic.
    pub fn check_remote_storage(&self) -> Result<(), MetadataError> {
        match self.tiered_topics().next() {
            Some(topic) if !self.settings.has_remote_storage() => {
                Err(MetadataError::InvalidConfig(format!(
                    "topic {} has remote.storage.enable=true, but this broker has no bucket; \
                     start it with --remote-storage URL",
                    topic.name
                )))
            }
            _ => Ok(()),
        }
    }

    /// Looks up a topic by name.
    pub fn topic(&self, name: &str) -> Option<&Arc<Topic>> {
        self.by_name.get(name)
    }

    /// Looks up a topic by ID.
    pub fn topic_by_id(&self, id: Uuid) -> Option<&Arc<Topic>> {
        self.by_id.get(&id)
    }

    /// Looks up a topic by name or ID.
    pub fn topic_by_key(&self, key: &TopicKey) -> Option<&Arc<Topic>> {
        match key {
            TopicKey::Name(name) => self.topic(name),
            TopicKey::Id(id) => self.topic_by_id(*id),
        }
    }

    /// Returns all topics, sorted by name.
    pub fn topics(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.by_name.values()
    }

    /// Returns the topics whose names sort at or after `from`, in order.
    pub fn topics_from<'a>(&'a self, from: &'a str) -> impl Iterator<Item = &'a Arc<Topic>> {
        self.by_name
            .range::<str, _>((std::ops::Bound::Included(from), std::ops::Bound::Unbounded))
            .map(|(_, topic)| topic)
    }

    /// Returns the topics that are wider than they began, and that the shard balancer narrows when
    /// they are quiet.
    pub fn wide_topics(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.wide_topics.iter().map(|id| &self.by_id[id])
    }

    /// Returns the number of topics.
    pub fn topic_count(&self) -> usize {
        self.by_name.size()
    }

    /// Returns the number of partitions over all topics.
    pub fn partition_count(&self) -> usize {
        self.ledger.total(Budget::Partitions).count
    }

    /// Resolves a topic name from a request.
    pub fn resolve_name(&self, name: &str) -> TopicTarget {
        self.topic(name).map_or(TopicTarget::UnknownName, |topic| {
            TopicTarget::Known(topic.id)
        })
    }

    /// Resolves a topic ID from a request.
    pub fn resolve_id(&self, id: Uuid) -> TopicTarget {
        self.topic_by_id(id)
            .map_or(TopicTarget::UnknownId, |topic| TopicTarget::Known(topic.id))
    }

    /// Inserts a topic, replacing any with the same ID.
    pub(crate) fn insert(&mut self, topic: Topic) {
        let topic = Arc::new(topic);
        let old = self.by_id.get(&topic.id);
        if let Some(old) = old {
            assert_eq!(old.name, topic.name, "a topic keeps its name");
        }

        if let Some(usage) = &mut self.slot_usage
            && old.is_none_or(|old| usage.counted_window(old) != usage.counted_window(&topic))
        {
            let usage = Arc::make_mut(usage);
            if let Some(old) = old {
                usage.remove(old);
            }
            usage.add(&topic);
        }
        if topic.is_wide() {
            self.wide_topics.insert_mut(topic.id);
        } else if old.is_some_and(|old| old.is_wide()) {
            self.wide_topics.remove_mut(&topic.id);
        }

        self.resize(
            &Item::Partitions(topic.id),
            partition_usage(topic.partitions),
        );
        self.resize(
            &Item::TopicConfigs(topic.id),
            config_usage(&topic.overrides),
        );
        self.by_name.insert_mut(topic.name.clone(), topic.clone());
        self.by_id.insert_mut(topic.id, topic);
    }

    /// Removes a topic.
    pub(crate) fn remove(&mut self, id: Uuid) -> Option<Arc<Topic>> {
        let topic = self.by_id.get(&id)?.clone();
        self.resize(&Item::Partitions(id), Usage::NONE);
        self.resize(&Item::TopicConfigs(id), Usage::NONE);
        if let Some(usage) = &mut self.slot_usage {
            Arc::make_mut(usage).remove(&topic);
        }

        self.by_id.remove_mut(&id);
        self.wide_topics.remove_mut(&id);
        self.journal_marks.remove_mut(&id);
        self.by_name.remove_mut(&topic.name);
        Some(topic)
    }

    /// Returns the number of topics in each of `slots`. Visits the topics only if the previous call
    /// had another number of slots.
    pub(crate) fn slot_usage(&mut self, slots: u16) -> &SlotUsage {
        self.slot_usage.take_if(|usage| usage.slots() != slots);
        let topics = self.by_id.values().map(Arc::as_ref);
        self.slot_usage
            .get_or_insert_with(|| Arc::new(SlotUsage::new(slots, topics)))
    }

    /// Replaces the broker's settings and recomputes every topic's effective configuration.
    pub(crate) fn set_settings(&mut self, settings: Arc<BrokerSettings>) {
        if settings.access != self.settings.access {
            self.access_history
                .push(self.version + 1, vec![Change::EVERYTHING]);
        }
        self.settings = settings;
        self.raise_access_version();
        let topics: Vec<Topic> = self.topics().map(|topic| Topic::clone(topic)).collect();
        for mut topic in topics {
            topic.config = TopicConfig::of_topic(&topic.name, &self.settings, &topic.overrides);
            self.insert(topic);
        }
    }

    /// Sets the version after loading a snapshot.
    pub(crate) fn set_version(&mut self, version: u64) {
        self.version = version;
        self.version_without_marks = version;
        // An image from a snapshot can replace an older one, whose cached authorization decisions
        // must not be reused.
        self.access_version = version;
        self.reset_access_history();
    }

    /// Increases the access version to at least the next metadata version. Loading a snapshot sets
    /// the access version to the snapshot's metadata version. The two must therefore count on the
    /// same scale, or a snapshot could lower the access version.
    fn raise_access_version(&mut self) {
        self.access_version = self.access_version.max(self.version) + 1;
    }

    /// Advances the versions for one applied record.
    pub(crate) fn raise_version(&mut self, change: &MetadataRecord) {
        self.version += 1;
        if !matches!(change, MetadataRecord::SetJournalMarks { .. }) {
            self.version_without_marks = self.version;
        }
    }

    /// Panics if the indexes or running totals are inconsistent.
    pub fn check_invariants(&self) {
        assert_eq!(
            self.by_name.size(),
            self.by_id.size(),
            "each topic is in both indexes"
        );

        for topic in self.topics() {
            assert!(topic.partitions > 0, "a topic has partitions");
            let same = self
                .by_id
                .get(&topic.id)
                .expect("each topic is in both indexes");
            assert!(Arc::ptr_eq(same, topic), "both indexes hold the same topic");
        }

        let wide_topics = self.by_id.values().filter(|topic| topic.is_wide());
        assert!(
            wide_topics.map(|topic| &topic.id).eq(&self.wide_topics),
            "the index of wide topics matches the topics"
        );
        if let Some(usage) = &self.slot_usage {
            let counted = SlotUsage::new(usage.slots(), self.topics().map(Arc::as_ref));
            assert_eq!(**usage, counted, "the slots' counts match the topics");
        }

        self.check_ledger();
    }

    /// Returns a warning that names the batch size limits that are clamped to the largest batch
    /// that this broker accepts.
    pub fn clamped_limits_warning(&self) -> Option<String> {
        let settings = self.settings();
        let is_over = |value: Option<&str>| {
            value
                .and_then(|value| value.parse::<i32>().ok())
                .is_some_and(|bytes| bytes > settings.batch_bytes_max)
        };

        // Name the first few topics, and count the rest.
        let has_clamped_override = |topic: &&Arc<Topic>| {
            is_over(topic.overrides.get("max.message.bytes").map(String::as_str))
        };
        let mut topics = self
            .topics()
            .filter(has_clamped_override)
            .map(|topic| &*topic.name);
        let mut clamped: Vec<String> = topics
            .by_ref()
            .take(LISTED_TOPICS_MAX)
            .map(|name| format!("max.message.bytes of topic {name}"))
            .collect();
        let more = topics.count();
        if more > 0 {
            clamped.push(format!("of {more} more topics"));
        }

        if is_over(settings.value("message.max.bytes")) {
            clamped.push("message.max.bytes".to_owned());
        }

        if clamped.is_empty() {
            return None;
        }
        Some(format!(
            "{} clamped to {} bytes, the largest batch that fits a shard's request memory; raise \
             --memory or lower --shards for batches of up to 1 GiB",
            clamped.join(", "),
            settings.batch_bytes_max
        ))
    }
}
