//! Reads the metadata of a cluster whose topics this cluster copies, and keeps the copies in step
//! with it. This happens in rounds: every `refresh.ms`, or sooner if a fetcher reports stale
//! leaders.
//!
//! - A *link* copies topics from one other cluster, its *source*.
//! - A *mirror* is the read-only copy of one topic.
//! - The *routes* are the source's partition leaders.
//! - A *promotion* makes a mirror writable.
//! - A *handover* is the offset at which a partition's mirroring ended.
//! - A *switchover* is a planned promotion, after which the link is *reversed*: the source topic
//!   becomes a mirror of the local one.
//! - A *failover* is a promotion without that reversal. The source should get no more records after
//!   the handovers.
//!
//! Every node publishes the routes to its fetchers. The one node that manages the links also
//! creates, expands, reconfigures and deletes local topics to match the source, and warns of topics
//! that both clusters may write to, or neither.
//!
//! A topic can have another name here than on the source. Reports use the local name.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tailwater_backoff::Backoff;
use tailwater_broker::link::{LinkReport, UsableOverrides};
use tailwater_client::kafka_protocol::messages::ApiKey;
use tailwater_client::{Client, Cluster, ConfigEntry, Error, OffsetLookup, OffsetQuery, Topic};
use tailwater_client_shards::OnShard;
use tailwater_metadata::link::{
    FROZEN_CONFIG, HISTORY_CONFIG, LinkConfig, SOURCE_CONFIG, SourceConflict, has_failed_over,
    is_local_config,
};
use tailwater_metadata::request::MirrorRequest;
use tailwater_metadata::{Handover, MetadataImage, Origin, Phase, SourceTopic, error_code};
use tailwater_security::is_reserved_topic;
use tailwater_shards::{Instant, now, yield_now};

use crate::concurrency::run_concurrently;
use crate::error::LinkError;
use crate::loops::LoopDetector;
use crate::shard::ShardLink;
use crate::shared_state::{Routes, TICK};
use crate::source::{CachedClient, Source};
use crate::{security_sync, tombstones};

/// The topic configurations that control retention, with values that retain everything. These keys
/// are copied even if the source topic uses its defaults, because the local defaults may differ.
/// The values here apply if the source's configurations are not readable.
const RETAIN_ALL_CONFIGS: [(&str, &str); 3] = [
    ("cleanup.policy", "delete"),
    ("retention.bytes", "-1"),
    ("retention.ms", "-1"),
];

/// The number of topics whose configurations are read together, and held in memory.
const DESCRIBE_CONFIGS_BATCH: usize = 1_000;

/// The interval of a paused link's empty rounds.
const PAUSED_INTERVAL: Duration = Duration::from_secs(60);

/// The time that a switchover may take from its promotion until the source is a mirror.
const REVERSAL_TIME_MAX: Duration = Duration::from_secs(3);

/// Runs the metadata sync until it is dropped.
pub(crate) async fn run(link: Rc<ShardLink>) {
    let rounds = &link.metadata_rounds;
    let is_stale = &link.shared.routes_are_stale;
    let mut client = CachedClient::default();
    let mut source = None::<Arc<Source>>;
    let mut backoff = Backoff::new(2 * TICK, PAUSED_INTERVAL);
    let mut unreversed = BTreeMap::new();
    loop {
        rounds.start();
        let config = link.config();
        let mut report = LinkReport::default();
        let were_routes_stale = is_stale.swap(false, Ordering::Relaxed);
        let round = async {
            // A paused or deleted link has no configuration, and its round does nothing.
            let Some(config) = config.clone() else {
                return Ok(());
            };

            // Load the source's settings again after any failure, because its secret may have been
            // rotated.
            let cached = source
                .take()
                .filter(|loaded| loaded.link == config && !were_routes_stale);
            let loaded = match cached {
                Some(loaded) => loaded,
                None => Source::load(config, link.links.secrets.clone()).await?,
            };

            let mut sync = MetadataSync {
                link: &link,
                source: &loaded,
                report: &mut report,
                unreversed: &mut unreversed,
            };
            sync.sync_once(client.get(&loaded).await?).await?;
            source = Some(loaded);
            Ok::<(), LinkError>(())
        };
        report.problem = Box::pin(round).await.err().map(|error| error.to_string());

        // Choose the time until the next round. Look again soon while a switchover may be under
        // way.
        let mut refresh = config
            .as_ref()
            .map_or(PAUSED_INTERVAL, |config| config.refresh);
        if unreversed
            .values()
            .any(|since| since.elapsed() < REVERSAL_TIME_MAX)
        {
            refresh = refresh.min(REVERSAL_TIME_MAX);
        }
        // Back off exponentially during an outage, and while fetchers keep reporting stale
        // metadata.
        let has_failed = report.problem.is_some();
        backoff.set_max(refresh);
        let pause = if has_failed || were_routes_stale {
            backoff.next_delay()
        } else {
            backoff.reset();
            TICK
        };

        log_new_errors(&link, &report);
        link.metadata_report.replace(report);
        rounds.finish();

        // Wait for the next round. A request for a round, or a new configuration, ends the wait
        // early.
        let ended = now();
        let interval = || {
            if has_failed || is_stale.load(Ordering::Relaxed) {
                pause
            } else {
                refresh
            }
        };
        while ended.elapsed() < interval() && !rounds.is_requested() && link.config() == config {
            rounds.pause(TICK).await;
        }
    }
}

/// Logs the problems in `report` that the previous round did not have.
fn log_new_errors(link: &ShardLink, report: &LinkReport) {
    let before = link.metadata_report.borrow();
    if let Some(error) = &report.problem
        && before.problem != report.problem
    {
        tracing::warn!(link = %link.name, %error, "link: metadata sync failed");
    }
    for (topic, error) in &report.topic_problems {
        if before.topic_problems.get(topic) != Some(error) {
            tracing::warn!(link = %link.name, %topic, %error, "link: cannot mirror topic");
        }
    }
}

/// How a source topic relates to the local topic with the name of its mirror.
enum Relation<'a> {
    /// There is nothing to warn of.
    Ordinary,
    /// Each is a mirror of the other, so neither is writable.
    Cycle,
    /// The source topic is frozen for a switchover, and the local topic is still a mirror.
    SourceFrozen,
    /// The local topic took over at these positions, and the source topic must not grow beyond
    /// them.
    FailedOver(&'a [Handover]),
    /// The local topic took over in a switchover, but the source topic does not mirror it yet.
    Unreversed,
}

/// One round of metadata sync.
struct MetadataSync<'a> {
    link: &'a ShardLink,
    source: &'a Arc<Source>,
    report: &'a mut LinkReport,
    /// The topics that have switched over but are not mirrored by their source, and when that was
    /// first seen.
    unreversed: &'a mut BTreeMap<Arc<str>, Instant>,
}

impl MetadataSync<'_> {
    async fn sync_once(&mut self, client: &mut Client<OnShard>) -> Result<(), LinkError> {
        // Before Metadata version 4, requesting a topic could auto-create it on the source.
        if !client.supports_api(ApiKey::Metadata as i16, 4).await? {
            return Err(LinkError::SourceTooOld);
        }

        let requested_at = now();
        let mut cluster = client.describe(None).await?;
        if id_of(&cluster) == self.link.local_cluster_id {
            return Err(LinkError::OwnCluster);
        }
        self.report.source_cluster_id.clone_from(&cluster.id);

        let config = &self.source.link;
        cluster.topics.retain(|_, topic| is_selected(config, topic));

        if !self.link.broker.manages_links() {
            self.publish_routes(&cluster, Some(requested_at));
            return Ok(());
        }

        // Publish the leaders first, because the following steps may block on an unreachable
        // broker.
        self.publish_routes(
            &cluster,
            self.link.routes().and_then(|routes| routes.complete_at),
        );
        Box::pin(self.sync_topics(client, &cluster)).await?;
        self.publish_routes(&cluster, Some(requested_at));
        self.report
            .notes
            .extend(Box::pin(security_sync::run(self.link, client)).await?);
        Ok(())
    }

    /// Makes the local topics match the source's selected topics, and reports each topic's
    /// problems.
    async fn sync_topics(
        &mut self,
        client: &mut Client<OnShard>,
        cluster: &Cluster,
    ) -> Result<(), LinkError> {
        let link = self.link;
        let config = &self.source.link;
        // Take the image before the requests below. A newer image could show the local topic as a
        // mirror after a switchover, next to an older response in which the source is still a
        // mirror. That would look like a cycle.
        let image = self.link.broker.image();

        // Delete the mirrors whose source topic is gone.
        let mut unlisted = Vec::new();
        for topic in image.topics_of_link(&link.name) {
            if config.selects(&topic.name)
                && let Some(origin) = topic.followed()
            {
                let source_name = config.prefixes.source_name(&topic.name);
                let listed = cluster.topics.get(&*source_name);
                if let Err(problem) = check_cluster(origin, cluster) {
                    self.record_problem(&topic.name, Err(problem));
                } else if !listed.is_some_and(|at_source| origin.is_topic(at_source.id)) {
                    unlisted.push((&**topic, origin));
                }
            }
        }
        Box::pin(self.delete_if_removed(client, cluster, unlisted)).await;

        // Create or update the mirrors of the other topics.
        let names: Vec<&str> = cluster
            .topics
            .keys()
            .map(|name| &**name)
            .filter(|name| {
                !self
                    .report
                    .topic_problems
                    .contains_key(&self.local_name(name))
            })
            .collect();
        let mut unreversed = Vec::new();
        let loops = LoopDetector::new(&image, &link.name, config);
        for names in names.chunks(DESCRIBE_CONFIGS_BATCH) {
            let mut promoted = Vec::new();
            let mut changes = Vec::new();
            for (name, configs) in client.configs_of(names).await? {
                let Some(topic) = cluster.topics.get(&*name) else {
                    continue;
                };
                let name = self.local_name(&name);
                let relation = self.relation(&image, topic, &configs);
                let planned = match loops.would_close_loop(&name, topic, &configs) {
                    Ok(false) => self.plan_mirror(cluster, topic, configs),
                    outcome => outcome.map(|_| None),
                };
                match relation {
                    Relation::Ordinary => {}
                    Relation::Cycle => {
                        self.record_problem(&name, Err(LinkError::Cycle));
                        let conflicts = &mut self.report.topic_conflicts;
                        conflicts.insert(name.clone(), SourceConflict::ReadOnly);
                    }
                    Relation::SourceFrozen => self.note_conflict(&name, SourceConflict::ReadOnly),
                    Relation::FailedOver(handovers) => promoted.push((topic, handovers)),
                    Relation::Unreversed => unreversed.push(name.as_str().into()),
                }
                match planned {
                    Ok(Some(request)) => changes.push((name.into(), request)),
                    Ok(None) => {}
                    Err(problem) => self.record_problem(&name, Err(problem)),
                }
                yield_now().await;
            }
            self.change_mirrors(changes).await;
            if let Err(error) = Box::pin(self.note_later_records(client, &promoted)).await {
                self.report.notes.push(format!(
                    "cannot check the source for records after the promotion: {error}"
                ));
            }
        }
        self.note_unreversed(unreversed);
        self.check_selection(client, cluster, &image).await
    }

    /// Reports why topics that are selected by name are not listed, and fails if nothing matches.
    async fn check_selection(
        &mut self,
        client: &mut Client<OnShard>,
        cluster: &Cluster,
        image: &MetadataImage,
    ) -> Result<(), LinkError> {
        let config = &self.source.link;
        let is_missing = |name: &String| {
            !cluster.topics.contains_key(name.as_str())
                && image.topic(&self.local_name(name)).is_none()
        };
        let missing = Vec::from_iter(config.named_source_topics().filter(is_missing));
        if !missing.is_empty() {
            let missing = Vec::from_iter(missing.iter().map(String::as_str));
            for (name, topic) in client.describe(Some(&missing)).await?.topics {
                self.record_problem(&self.local_name(&name), check_topic_error(&topic));
            }
        }

        let has_match = cluster
            .topics
            .keys()
            .filter_map(|name| config.prefixes.base_of_source(name))
            .any(|name| config.topics.matches(name));
        if !has_match && self.report.topic_problems.is_empty() {
            return Err(LinkError::NoMatch(config.topics.text().to_owned()));
        }
        Ok(())
    }

    /// Returns the local name of a source topic that the link selects.
    fn local_name(&self, source_name: &str) -> String {
        let name = self.source.link.prefixes.local_name(source_name);
        name.unwrap_or_else(|| source_name.to_owned())
    }

    /// Compares source `topic`, which has `configs`, with its local topic.
    fn relation<'i>(
        &self,
        image: &'i MetadataImage,
        topic: &Topic,
        configs: &Result<Vec<ConfigEntry>, Error>,
    ) -> Relation<'i> {
        let Some(local) = image.topic(&self.local_name(&topic.name)) else {
            return Relation::Ordinary;
        };
        let origin = match &local.origin {
            Some(origin) if origin.link == self.link.name && !local.config.is_frozen => origin,
            _ => return Relation::Ordinary,
        };

        let is_recreated = !origin.is_topic(topic.id);
        let is_mirrored_back = self.mirrors_this_cluster(configs);
        let mut entries = configs.iter().flatten();
        let is_frozen = entries.any(|entry| entry.name == FROZEN_CONFIG);
        match &origin.phase {
            Phase::Following if is_mirrored_back && !is_recreated => Relation::Cycle,
            Phase::Following if is_frozen && !is_recreated => Relation::SourceFrozen,
            Phase::Promoted { handovers, .. } if !is_mirrored_back && configs.is_ok() => {
                // Nothing in a recreated source topic was mirrored, so there are no handovers and
                // any record in it is reported.
                if is_recreated {
                    Relation::FailedOver(&[])
                } else if has_failed_over(local) {
                    Relation::FailedOver(handovers)
                } else {
                    Relation::Unreversed
                }
            }
            _ => Relation::Ordinary,
        }
    }

    /// Returns whether the source topic with these `configs` is itself a mirror of a topic in this
    /// cluster.
    fn mirrors_this_cluster(&self, configs: &Result<Vec<ConfigEntry>, Error>) -> bool {
        mirrors_cluster(configs, &self.link.local_cluster_id)
    }

    /// Warns of each of `topics` that the source has failed to mirror for longer than a switchover
    /// takes.
    fn note_unreversed(&mut self, topics: Vec<Arc<str>>) {
        let earlier = std::mem::take(self.unreversed);
        for name in topics {
            let since = earlier.get(&name).copied().unwrap_or_else(now);
            if since.elapsed() >= REVERSAL_TIME_MAX {
                self.note_conflict(&name, SourceConflict::NotReversed);
            }
            self.unreversed.insert(name, since);
        }
    }

    /// Warns of the source topics that no longer end where their mirrors failed over.
    async fn note_later_records(
        &mut self,
        client: &mut Client<OnShard>,
        promoted: &[(&Arc<Topic>, &[Handover])],
    ) -> Result<(), Error> {
        let mut queries = Vec::new();
        let mut mirrored_ends = Vec::new();
        for (topic, handovers) in promoted {
            for partition in topic
                .partitions
                .iter()
                .filter(|partition| partition.leader.is_some())
            {
                let handover = usize::try_from(partition.index)
                    .ok()
                    .and_then(|index| handovers.get(index));
                queries.push(OffsetLookup::new(
                    Arc::clone(&topic.name),
                    partition.index,
                    OffsetQuery::HighWatermark,
                ));
                mirrored_ends.push(handover.map_or(0, |handover| handover.offset));
            }
        }
        if queries.is_empty() {
            return Ok(());
        }

        let ends = client.offsets(&queries).await?;
        for ((lookup, end), mirrored_end) in queries.iter().zip(ends).zip(mirrored_ends) {
            if end.is_some_and(|end| end != mirrored_end) {
                self.note_conflict(&self.local_name(&lookup.topic), SourceConflict::Diverged);
            }
        }
        Ok(())
    }

    /// Reports a conflict between the local `topic` and its source, with a warning.
    fn note_conflict(&mut self, topic: &str, conflict: SourceConflict) {
        let note = match conflict {
            SourceConflict::ReadOnly => {
                "the source is frozen for a switchover, so neither side is writable; repeat or \
                 cancel the switchover if it was interrupted"
            }
            SourceConflict::NotReversed => {
                "the source does not mirror this topic; repeat the switchover if it was \
                 interrupted. After a restore or failover of the source, both are writable: \
                 compare them with `tailwater links verify`"
            }
            SourceConflict::Diverged => {
                "the source has later records or was restored, and is no longer mirrored; stop \
                 its producers, and compare it with `tailwater links verify`"
            }
        };
        let report = &mut *self.report;
        report.topic_notes.insert(topic.to_owned(), note.to_owned());
        report.topic_conflicts.insert(topic.to_owned(), conflict);
    }

    /// Records the problem of `topic`, if `outcome` is one.
    fn record_problem(&mut self, topic: &str, outcome: Result<(), LinkError>) {
        if let Err(problem) = outcome {
            self.report
                .topic_problems
                .insert(topic.to_owned(), problem.to_string());
        }
    }

    /// Publishes the source's leaders to all shards. `complete_at` is when the metadata of the last
    /// fully synced round was requested.
    fn publish_routes(&self, cluster: &Cluster, complete_at: Option<Instant>) {
        let routes = Routes {
            source: Arc::clone(self.source),
            cluster: cluster.clone(),
            complete_at,
        };
        self.link.shared.routes.store(Some(Arc::new(routes)));
    }

    /// Sends changes to the controller, in a few batches, and records the problem of each topic.
    async fn change_mirrors(&mut self, changes: Vec<(Arc<str>, MirrorRequest)>) {
        let broker = &self.link.broker;
        let (names, requests): (Vec<_>, Vec<_>) = changes.into_iter().unzip();
        let sends = requests
            .into_iter()
            .map(|request| broker.change_mirrors(request));
        let results = run_concurrently(sends).await;
        for (name, result) in names.iter().zip(results) {
            self.record_problem(
                name,
                result.map_err(|error| LinkError::of_sync(name, error)),
            );
        }
    }

    /// Deletes those of the `mirrors` that are missing from the source's listing whose source
    /// topics have been deleted. A topic is also missing if the user has lost permission or the
    /// broker's metadata is stale, so every source broker is queried for the topics by name.
    async fn delete_if_removed(
        &mut self,
        client: &mut Client<OnShard>,
        cluster: &Cluster,
        mut mirrors: Vec<(&tailwater_metadata::Topic, &Origin)>,
    ) {
        let prefixes = &self.source.link.prefixes;
        for node in cluster.brokers.keys() {
            if mirrors.is_empty() {
                return;
            }
            let names = mirrors
                .iter()
                .map(|(topic, _)| prefixes.source_name(&topic.name));
            let owned_names = Vec::from_iter(names);
            let names = Vec::from_iter(owned_names.iter().map(String::as_str));
            let known = client.describe_at(*node, &names).await;
            let known = known.map_err(LinkError::from);
            mirrors.retain(|(topic, origin)| {
                let checked = match &known {
                    Ok(known) => check_deleted(&prefixes.source_name(&topic.name), origin, known),
                    Err(error) => Err(error.clone()),
                };
                let is_deleted = checked.is_ok();
                self.record_problem(&topic.name, checked);
                is_deleted
            });
        }

        // Keep a mirror, unless `on.source.loss=follow` is set and the mirror is neither
        // protected nor already waiting for an operator's decision.
        let mut deletions = Vec::new();
        for (topic, origin) in mirrors {
            if cluster.brokers.is_empty() {
                self.record_problem(&topic.name, Err(LinkError::MaybeDeleted));
            } else if !self.source.link.follows_loss
                || origin.held.is_some()
                || topic.config.is_protected
            {
                self.record_problem(&topic.name, Err(LinkError::Deleted));
            } else {
                tracing::warn!(
                    topic = %topic.name,
                    "link: topic was deleted on the source; deleting the local copy"
                );
                deletions.push((Arc::clone(&topic.name), MirrorRequest::Delete(topic.id)));
            }
        }
        self.change_mirrors(deletions).await;
    }

    /// Returns the request that creates or updates the local mirror of source `topic`, which has
    /// `configs`. Returns `None` if there is nothing to change.
    fn plan_mirror(
        &mut self,
        cluster: &Cluster,
        topic: &Topic,
        configs: Result<Vec<ConfigEntry>, Error>,
    ) -> Result<Option<MirrorRequest>, LinkError> {
        let name = self.local_name(&topic.name);
        let local = self.link.broker.image().topic(&name).cloned();
        let has_stopped = local.as_ref().is_some_and(|local| {
            local.link() == Some(&self.link.name)
                && local.followed().is_none_or(|origin| origin.held.is_some())
        });

        // Leave a topic alone that is promoted, frozen or waiting for an operator. Also skip a
        // source topic that mirrors this cluster: two clusters that link to each other must not
        // bring back a topic that one of them has deleted.
        if has_stopped || self.mirrors_this_cluster(&configs) {
            return Ok(None);
        }

        check_topic_error(topic)?;
        if topic.partitions.is_empty() {
            return Err(LinkError::NoLeader);
        }

        // Decide the mirror's configuration. Without permission to read the source's, keep the
        // current one, or retain everything.
        let history = inherited_history(
            local.as_deref(),
            topic,
            configs.as_deref().unwrap_or_default(),
        );
        let CopiedConfigs {
            mut overrides,
            note,
        } = match configs {
            Ok(configs) => self.overrides(configs),
            Err(error) if error.code() == Some(error_code::TOPIC_AUTHORIZATION_FAILED) => {
                let retain_all =
                    RETAIN_ALL_CONFIGS.map(|(name, value)| (name.to_owned(), value.to_owned()));
                let note = "configurations are not copied: the user lacks DESCRIBE_CONFIGS \
                            permission on the source topic";
                let overrides = match &local {
                    Some(local) => local.overrides.clone(),
                    None => retain_all.into(),
                };
                CopiedConfigs {
                    overrides,
                    note: Some(note.to_owned()),
                }
            }
            Err(error) => return Err(error.into()),
        };
        self.report
            .topic_notes
            .extend(note.map(|note| (name.clone(), note)));
        overrides.extend(history.map(|history| (HISTORY_CONFIG.to_owned(), history)));

        let origin = Origin {
            link: Arc::clone(&self.link.name),
            source: self.source.link.bootstrap.as_str().into(),
            cluster_id: id_of(cluster).into(),
            topic_id: topic.id,
            epochs: topic
                .partitions
                .iter()
                .map(|partition| partition.leader_epoch.max(0))
                .collect(),
            ..Origin::default()
        };
        let source = SourceTopic {
            name: name.as_str().into(),
            origin,
            overrides,
        };

        if local.is_some_and(|local| is_up_to_date(&local, &source)) {
            return Ok(None);
        }
        Ok(Some(MirrorRequest::Sync {
            source: Box::new(source),
            new_topic_id: tombstones::new_topic_id(),
        }))
    }

    /// Returns the source configurations to apply locally, and a warning that lists the unsupported
    /// ones.
    fn overrides(&self, configs: Vec<ConfigEntry>) -> CopiedConfigs {
        let is_compacted = configs.iter().any(|entry| {
            entry.name == "cleanup.policy"
                && entry
                    .value
                    .as_ref()
                    .is_some_and(|policy| policy.contains("compact"))
        });
        let is_copied = |entry: &ConfigEntry| match entry.name.as_str() {
            // Copy only a value that is set on the topic itself. The source's default suits the
            // source's replication factor, which the mirror does not inherit.
            "min.insync.replicas" => entry.is_set && entry.is_override,
            // Copy even the default, because it decides whether a tombstone may have been missed.
            "delete.retention.ms" if is_compacted => true,
            name => {
                entry.is_set
                    || RETAIN_ALL_CONFIGS
                        .iter()
                        .any(|(retained, _)| *retained == name)
            }
        };
        let pairs: Vec<_> = configs
            .into_iter()
            .filter(is_copied)
            .filter_map(|entry| Some((entry.name, entry.value?)))
            .collect();

        let UsableOverrides {
            overrides,
            notes: left_out,
        } = self.link.broker.usable_overrides(&pairs);
        if left_out.is_empty() {
            return CopiedConfigs {
                overrides,
                note: None,
            };
        }
        let note = format!(
            "unsupported configurations were not copied: {}",
            left_out.join(", ")
        );
        CopiedConfigs {
            overrides,
            note: Some(note),
        }
    }
}

/// Returns the history ID of a mirror, which identifies a sequence of records across clusters.
///
/// The ID that the source reports comes first. An existing mirror otherwise keeps its own, because
/// consumers that store their offsets externally have stored them under that ID. A new mirror takes
/// the source topic's ID.
fn inherited_history(
    local: Option<&tailwater_metadata::Topic>,
    source: &Topic,
    configs: &[ConfigEntry],
) -> Option<String> {
    match (
        configs.iter().find(|entry| entry.name == HISTORY_CONFIG),
        local,
    ) {
        (Some(reported), _) => reported.value.clone(),
        (None, Some(local)) => local.overrides.get(HISTORY_CONFIG).cloned(),
        (None, None) => (!source.id.is_nil()).then(|| source.id.to_string()),
    }
}

/// The configurations that a mirror takes from its source topic.
struct CopiedConfigs {
    overrides: BTreeMap<String, String>,
    /// A warning for the link's status about the configurations that were left out.
    note: Option<String>,
}

/// Returns whether syncing `source` would leave the local topic unchanged.
fn is_up_to_date(local: &tailwater_metadata::Topic, source: &SourceTopic) -> bool {
    let Some(ours) = local.followed() else {
        return false;
    };
    let theirs = &source.origin;
    let has_same_origin = ours.link == theirs.link
        && ours.source == theirs.source
        && ours.cluster_id == theirs.cluster_id
        && ours.topic_id == theirs.topic_id
        && ours.epochs.len() == theirs.epochs.len();

    let is_copied = |(name, _): &(&String, &String)| !is_local_config(name);
    let our_configs = local.overrides.iter().filter(is_copied);
    let their_configs = source.overrides.iter().filter(is_copied);
    has_same_origin && our_configs.eq(their_configs) && !local.config.is_frozen
}

/// Returns whether a link selects the source's `topic`.
pub(crate) fn is_selected(config: &LinkConfig, topic: &Topic) -> bool {
    // The services' topics are internal too, but a link can select them by name.
    config.mirror_name(&topic.name).is_some()
        && (!topic.is_internal || is_reserved_topic(&topic.name))
}

/// Returns whether the source topic with these `configs` is a mirror of a topic in the cluster
/// `cluster_id`.
pub(crate) fn mirrors_cluster(configs: &Result<Vec<ConfigEntry>, Error>, cluster_id: &str) -> bool {
    let origin = configs
        .iter()
        .flatten()
        .find(|entry| entry.name == SOURCE_CONFIG);
    origin
        .and_then(|entry| entry.value.as_deref()?.rsplit_once('/'))
        .is_some_and(|(mirrored_id, _)| mirrored_id == cluster_id)
}

/// Checks that a source broker's metadata says that the topic `name` does not exist, or has another
/// topic than `origin` under that name.
fn check_deleted(name: &str, origin: &Origin, known: &Cluster) -> Result<(), LinkError> {
    check_cluster(origin, known)?;
    let at_source = known.topics.get(name).ok_or(LinkError::MaybeDeleted)?;
    match check_topic_error(at_source) {
        Ok(()) if origin.is_topic(at_source.id) => Err(LinkError::MaybeDeleted),
        Ok(()) | Err(LinkError::NoSuchTopic) => Ok(()),
        Err(problem) => Err(problem),
    }
}

fn id_of(cluster: &Cluster) -> &str {
    cluster.id.as_deref().unwrap_or_default()
}

fn check_cluster(origin: &Origin, cluster: &Cluster) -> Result<(), LinkError> {
    if *origin.cluster_id == *id_of(cluster) {
        Ok(())
    } else {
        Err(LinkError::OtherCluster {
            copied: Arc::clone(&origin.cluster_id),
            found: id_of(cluster).into(),
        })
    }
}

fn check_topic_error(topic: &Topic) -> Result<(), LinkError> {
    match topic.error {
        error_code::NONE => Ok(()),
        code => Err(LinkError::of_code(code)),
    }
}
