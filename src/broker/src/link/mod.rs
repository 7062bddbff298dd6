//! The broker's side of copying topics from another cluster: it stores the fetched batches, reports
//! the progress, and ends the copying on request. This module must not depend on how the batches
//! are fetched; a [`LinkService`] does that. See docs/internals/bucket.md.
//!
//! - A *link* copies topics from another cluster, its *source*.
//! - A *mirror* is such a copy: a read-only local topic that keeps the source's offsets and leader
//!   epochs.
//! - A *switchover* makes a mirror writable (*promotes* it) after all records have arrived.
//! - A *failover* promotes a mirror at once.
//! - A *sync* reads the source's topic list and group offsets now, instead of at the next interval.
//!
//! The submodules are:
//!
//! - `partition` is the handle through which fetched batches are written to a mirror.
//! - `query` collects a link's reports from all nodes, and `status` turns them into the link's
//!   status.
//! - `action` runs the steps of a switchover or failover.
//! - `changes` sends the mirrors' metadata changes to the controller in batches.

mod action;
mod changes;
mod partition;
mod query;
mod status;

use std::any::Any;
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use tailwater_metadata::Topic;
use tailwater_metadata::config::{
    ConfigEntry, ConfigOperation, ConfigSource, ConfigType, Listing, alter_topic,
};
use tailwater_metadata::link::{
    FROZEN_CONFIG, HISTORY_CONFIG, MIRRORED_BY_CONFIG, SOURCE_CONFIG, history_of, is_local_config,
};
use tailwater_partition::Partition;
use tailwater_shards::sync::{Notify, Semaphore};
use tailwater_storage::TopicPartition;

pub(crate) use self::action::action_of;
use self::changes::ChangeQueue;
pub use self::partition::{LogEnd, MirrorPartition};
pub use self::query::{LinkQuery, NO_LEADER_REPORT, SyncRequest};
pub use self::status::{LinkReport, PartitionReport};
use crate::{Broker, PeerCallError};

/// The most queries of each kind that a shard has in flight. Further queries wait.
const QUERIES_MAX: u64 = 2;

/// What a [`LinkService`] knows about a mirror partition that is moving to another shard.
pub type MovedMirror = Box<dyn Any + Send>;

/// The tasks that run the links on one shard.
pub trait LinkService {
    /// Adds what this shard knows about the source to a report of its partitions.
    fn complete_report(&self, link: &str, report: &mut LinkReport);

    /// Syncs the topics and the group offsets, or waits for the sync that an equal request has
    /// started. Returns why the offsets in [`SyncRequest::switching`] are not committed, if they
    /// are not. The next report has any other errors. Called on shard 0.
    fn sync<'a>(
        &'a self,
        link: &'a str,
        request: &'a Arc<SyncRequest>,
    ) -> LocalBoxFuture<'a, Option<String>>;

    /// Returns whether a link has selected a source topic whose mirror has this name.
    fn will_mirror(&self, topic: &str) -> bool;

    /// Stops fetching a partition that leaves this shard. Returns its state, if it has one.
    fn release(&self, link: &str, tp: TopicPartition) -> Option<MovedMirror>;

    /// Continues to fetch a partition that the service of another shard has released.
    fn adopt(&self, link: &str, tp: TopicPartition, moved: MovedMirror);
}

/// A shard's connections to the other nodes of its cluster.
pub trait LinkPeers {
    /// Calls [`Broker::handle_link_query`] on a node. The error is a message for operators.
    fn query(
        &self,
        node_id: i32,
        query: LinkQuery,
    ) -> LocalBoxFuture<'_, Result<LinkReport, PeerCallError>>;
}

/// A shard's state for links.
pub(crate) struct Links {
    /// Weak, because the service owns a handle to the broker.
    service: OnceCell<Weak<dyn LinkService>>,
    peers: OnceCell<Box<dyn LinkPeers>>,
    /// Notified after each metadata change on this shard.
    pub(crate) metadata_applied: Notify,
    status_queries: Semaphore,
    /// A limit of its own, because a sync waits for status queries.
    sync_queries: Semaphore,
    changes: ChangeQueue,
}

impl Links {
    pub(crate) fn new() -> Self {
        Self {
            service: OnceCell::new(),
            peers: OnceCell::new(),
            metadata_applied: Notify::new(),
            status_queries: Semaphore::new(QUERIES_MAX),
            sync_queries: Semaphore::new(QUERIES_MAX),
            changes: ChangeQueue::default(),
        }
    }

    fn service(&self) -> Option<Rc<dyn LinkService>> {
        self.service.get()?.upgrade()
    }

    /// Returns the state of a partition that leaves this shard, if it is a mirror.
    pub(crate) fn release_mirror(&self, partition: &Partition) -> Option<MovedMirror> {
        let topic = Arc::clone(&partition.topic());
        self.service()?.release(topic.link()?, partition.tp())
    }

    /// Continues to mirror a partition that has arrived on this shard.
    pub(crate) fn adopt_mirror(&self, partition: &Partition, moved: MovedMirror) {
        let topic = Arc::clone(&partition.topic());
        if let Some(service) = self.service()
            && let Some(link) = topic.link()
        {
            service.adopt(link, partition.tp(), moved);
        }
    }

    /// Returns whether a topic must not be auto-created, because it would take the name of a
    /// mirror.
    pub(crate) fn will_mirror(&self, topic: &str) -> bool {
        self.service()
            .is_some_and(|service| service.will_mirror(topic))
    }
}

/// Returns the read-only entries that DescribeConfigs adds for a topic that is or was a mirror: its
/// source topic, its history of failovers, and the link that mirrors it. A frozen topic also
/// names the link for which it is frozen.
pub(crate) fn origin_entries(topic: &Topic, listing: Listing<'_>) -> Vec<ConfigEntry> {
    // A request that names its keys can also get the entries that a full listing omits.
    let has_names = listing.names.is_some();
    let is_mirror = topic.mirror().is_some();

    let mut values = Vec::new();
    // A bucket view is a read-only broker's mirror of an object store, and has no
    // link.
    if let Some(origin) = &topic.origin
        && !topic.is_bucket_view()
        && (is_mirror || has_names)
    {
        values.push((
            SOURCE_CONFIG,
            format!("{}/{}", origin.cluster_id, origin.topic_id),
        ));
    }
    if topic.overrides.contains_key(HISTORY_CONFIG) || has_names {
        values.push((HISTORY_CONFIG, history_of(topic)));
    }
    if is_mirror
        && has_names
        && let Some(link) = topic.link()
    {
        values.push((MIRRORED_BY_CONFIG, link.to_owned()));
    }
    if let Some(link) = topic.overrides.get(FROZEN_CONFIG) {
        values.push((FROZEN_CONFIG, link.clone()));
    }

    let wanted = values.into_iter().filter(|(name, _)| listing.wants(name));
    let entries = wanted.map(|(name, value)| ConfigEntry {
        name: name.to_owned(),
        value: Some(value),
        read_only: true,
        source: ConfigSource::Default,
        sensitive: false,
        synonyms: Vec::new(),
        kind: ConfigType::String,
        documentation: None,
    });
    entries.collect()
}

/// The part of a source topic's configs that its mirror can use.
#[derive(Debug)]
pub struct UsableOverrides {
    /// The supported configs, by name.
    pub overrides: BTreeMap<String, String>,
    /// A note on each config that is dropped (`NAME=VALUE`) or clamped.
    pub notes: Vec<String>,
}

impl Broker {
    /// Connects this shard to the tasks that run its links. Later calls have no effect.
    pub fn set_link_service(&self, service: Weak<dyn LinkService>) {
        self.inner.links.service.get_or_init(|| service);
    }

    /// Connects this shard to the other nodes. Later calls have no effect.
    pub fn set_link_peers(&self, peers: Box<dyn LinkPeers>) {
        self.inner.links.peers.get_or_init(|| peers);
    }

    /// Waits until this shard has applied its next metadata change.
    pub async fn next_metadata(&self) {
        self.inner.links.metadata_applied.notified().await;
    }

    /// Returns whether this node does the work that links need once per cluster. The active broker
    /// with the lowest ID does that work. It is safe for two nodes to do it at the same time.
    pub fn manages_links(&self) -> bool {
        self.image().cluster().is_none_or(|cluster| {
            let first = cluster.brokers().find(|broker| broker.is_active());
            first.is_some_and(|broker| self.has_broker_id(broker.identity.id))
        })
    }

    /// Returns the source topic's configs that this broker supports, and a note on each config that
    /// is dropped (`NAME=VALUE`) or clamped.
    pub fn usable_overrides(&self, configs: &[(String, String)]) -> UsableOverrides {
        let settings = self.inner.settings();
        let mut overrides = BTreeMap::new();
        let mut left_out = Vec::new();

        // Apply the configs one at a time, so that an unsupported config does not reject the
        // others. Skip the configs that describe how the source cluster stores or places the topic.
        for (name, value) in configs.iter().filter(|(name, _)| !is_local_config(name)) {
            let set = ConfigOperation::set(name, value);
            match alter_topic(&overrides, &[set], &settings) {
                Ok(more) => overrides = more,
                Err(_) => left_out.push(format!("{name}={value}")),
            }
        }

        let limit = settings.batch_bytes_max;
        left_out.extend(settings.clamped(&overrides).map(|(name, value)| {
            format!("{name}={value} (clamped to {limit}; raise --memory for larger batches)")
        }));
        UsableOverrides {
            overrides,
            notes: left_out,
        }
    }
}
