//! Reads the source's metadata every `refresh.ms`, or sooner if a fetcher reports stale leaders. The node that manages the
//! links also creates, expands, reconfigures and deletes local topics to match.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tailwater_broker::link::LinkReport;
use tailwater_client::kafka_protocol::messages::ApiKey;
use tailwater_client::{Client, Cluster, ConfigEntry, Error, OffsetQuery, Topic};
use tailwater_client_shards::OnShard;
use tailwater_metadata::link::{HISTORY_CONFIG, SOURCE_CONFIG, has_failed_over, is_local_config};
use tailwater_metadata::request::MirrorRequest;
use tailwater_metadata::{Handover, Origin, Phase, SourceTopic, error_code};
use tailwater_shards::{Instant, now, yield_now};

use crate::error::LinkError;
use crate::shard::ShardLink;
use crate::shared_state::{Routes, TICK};
use crate::source::{CachedClient, Source};
use crate::{security_sync, tombstones};

/// The topic configurations that control retention, with values that retain everything. These keys are copied even if
/// the source topic uses its defaults, because the local defaults may differ. The values here apply if the source's
/// configurations are not readable.
const RETAIN_ALL_CONFIGS: [(&str, &str); 3] = [
    ("cleanup.policy", "delete"),
    ("retention.bytes", "-1"),
    ("retention.ms", "-1"),
];

/// The number of topics per DescribeConfigs request.
const DESCRIBE_CONFIGS_BATCH: usize = 100;

/// The interval of a paused link's empty rounds.
const PAUSED_INTERVAL: Duration = Duration::from_secs(60);

/// The time that a switchover may take from its promotion until the source is a mirror.
const REVERSAL_TIME: Duration = Duration::from_secs(3);

/// Runs the metadata sync until it is dropped.
pub(crate) async fn run(link: Rc<ShardLink>) {
    let rounds = &link.metadata_rounds;
    let is_stale = &link.shared.routes_are_stale;
    let mut client = CachedClient::default();
    let mut source = None::<Arc<Source>>;
    let mut pause = TICK;
    let mut unreversed = BTreeMap::new();
    loop {
        rounds.start();
        let config = link.config();
        let mut report = LinkReport::default();
        let were_routes_stale = is_stale.swap(false, Ordering::Relaxed);
        let round = async {
            let Some(config) = config.clone() else {
                return Ok(());
            };
            // The secret is read again after any failure, because it may have been rotated.
            let loaded = match source
                .take()
                .filter(|it| it.link == config && !were_routes_stale)
            {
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
        report.problem = Box::pin(round).await.err().map(|it| it.to_string());
        let mut refresh = config.as_ref().map_or(PAUSED_INTERVAL, |it| it.refresh);
        if unreversed
            .values()
            .any(|since| since.elapsed() < REVERSAL_TIME)
        {
            refresh = refresh.min(REVERSAL_TIME);
        }
        // Back off exponentially during an outage, and while fetchers keep reporting stale metadata.
        let has_failed = report.problem.is_some();
        pause = if has_failed || were_routes_stale {
            (pause * 2).min(refresh)
        } else {
            TICK
        };
        log_new_errors(&link, &report);
        link.metadata_report.replace(report);
        rounds.finish();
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

fn log_new_errors(link: &ShardLink, report: &LinkReport) {
    let before = link.metadata_report.borrow();
    if let Some(error) = report
        .problem
        .as_ref()
        .filter(|_| before.problem != report.problem)
    {
        tracing::warn!(link = %link.name, %error, "link: metadata sync failed");
    }
    for (topic, error) in &report.topic_problems {
        if before.topic_problems.get(topic) != Some(error) {
            tracing::warn!(link = %link.name, %topic, %error, "link: cannot mirror topic");
        }
    }
}

/// One round of metadata sync.
struct MetadataSync<'a> {
    link: &'a ShardLink,
    source: &'a Arc<Source>,
    report: &'a mut LinkReport,
    /// The topics that have switched over but are not mirrored by their source, and when that was first seen.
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
        cluster
            .topics
            .retain(|name, topic| self.source.link.selects(name) && !topic.is_internal);
        if !self.link.broker.manages_links() {
            self.publish_routes(&cluster, Some(requested_at));
            return Ok(());
        }
        // Publish the leaders first, because the following steps may block on an unreachable broker.
        self.publish_routes(&cluster, self.link.routes().and_then(|it| it.complete_at));
        Box::pin(self.sync_topics(client, &cluster)).await?;
        self.publish_routes(&cluster, Some(requested_at));
        self.report
            .notes
            .extend(Box::pin(security_sync::run(self.link, client)).await?);
        Ok(())
    }

    async fn sync_topics(
        &mut self,
        client: &mut Client<OnShard>,
        cluster: &Cluster,
    ) -> Result<(), LinkError> {
        let link = self.link;
        let config = &self.source.link;
        let image = self.link.broker.image();
        for topic in image
            .topics_of_link(&link.name)
            .filter(|topic| config.selects(&topic.name))
        {
            let checked = self.delete_if_removed(client, cluster, topic).await;
            self.note(&topic.name, checked);
        }
        let requested = cluster.topics.keys().map(|name| &**name);
        let requested = Vec::from_iter(
            requested.filter(|name| !self.report.topic_problems.contains_key(*name)),
        );
        let mut unreversed = Vec::new();
        for names in requested.chunks(DESCRIBE_CONFIGS_BATCH) {
            let mut promoted = Vec::new();
            for (name, configs) in client.configs_of(names).await? {
                let Some(topic) = cluster.topics.get(&*name) else {
                    continue;
                };
                // The image is older than the response, so a switchover in between does not look like a cycle.
                let local = image.topic(&topic.name).filter(|it| !it.config.is_frozen);
                let origin = local.and_then(|it| it.origin.as_ref());
                let origin = origin.filter(|it| it.link == link.name);
                let is_recreated = origin.is_some_and(|it| !it.is_topic(topic.id));
                match (
                    origin.map(|it| &it.phase),
                    self.mirrors_this_cluster(&configs),
                ) {
                    (Some(Phase::Following), true) if !is_recreated => {
                        self.note(&topic.name, Err(LinkError::Cycle))
                    }
                    (Some(Phase::Promoted { handovers, .. }), false) if configs.is_ok() => {
                        if is_recreated {
                            promoted.push((topic, &[][..]));
                        } else if local.is_some_and(|it| has_failed_over(it)) {
                            promoted.push((topic, handovers));
                        } else {
                            unreversed.push(Arc::clone(&topic.name));
                        }
                    }
                    _ => {}
                }
                let followed = self.follow(cluster, topic, configs).await;
                self.note(&topic.name, followed);
                yield_now().await;
            }
            if let Err(error) = Box::pin(self.note_later_records(client, &promoted)).await {
                self.report.notes.push(format!(
                    "cannot check the source for records after the promotion: {error}"
                ));
            }
        }
        self.note_unreversed(unreversed);
        let is_missing =
            |name: &&str| !cluster.topics.contains_key(*name) && image.topic(name).is_none();
        let missing: Vec<&str> = config.topics.names().filter(is_missing).collect();
        if !missing.is_empty() {
            for (name, topic) in client.describe(Some(&missing)).await?.topics {
                self.note(&name, check(&topic));
            }
        }
        let has_match = cluster
            .topics
            .keys()
            .any(|name| config.topics.matches(name));
        if has_match || !self.report.topic_problems.is_empty() {
            Ok(())
        } else {
            Err(LinkError::NoMatch(config.topics.text().to_owned()))
        }
    }

    fn mirrors_this_cluster(&self, configs: &Result<Vec<ConfigEntry>, Error>) -> bool {
        let origin = configs.iter().flatten().find(|it| it.name == SOURCE_CONFIG);
        origin
            .and_then(|it| it.value.as_deref()?.rsplit_once('/'))
            .is_some_and(|(cluster_id, _)| cluster_id == self.link.local_cluster_id)
    }

    /// Warns of the `topics` whose source has not mirrored them for longer than a switchover explains.
    fn note_unreversed(&mut self, topics: Vec<Arc<str>>) {
        let earlier = std::mem::take(self.unreversed);
        for name in topics {
            let since = earlier.get(&name).copied().unwrap_or_else(now);
            if since.elapsed() >= REVERSAL_TIME {
                let note = "the source does not mirror this topic; repeat the switchover if it was interrupted. After a restore or failover of the source, both are writable: compare them with `tailwater links verify`";
                self.report
                    .topic_notes
                    .insert(name.to_string(), note.to_owned());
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
            for partition in topic.partitions.iter().filter(|it| it.leader.is_some()) {
                let handover = usize::try_from(partition.index)
                    .ok()
                    .and_then(|it| handovers.get(it));
                queries.push((
                    Arc::clone(&topic.name),
                    partition.index,
                    OffsetQuery::HighWatermark,
                ));
                mirrored_ends.push(handover.map_or(0, |it| it.offset));
            }
        }
        if queries.is_empty() {
            return Ok(());
        }
        let ends = client.offsets(&queries).await?;
        for ((query, end), mirrored_end) in queries.iter().zip(ends).zip(mirrored_ends) {
            if end.is_some_and(|end| end != mirrored_end) {
                let note = "the source has later records or was restored, and is no longer mirrored; stop its producers, and compare it with `tailwater links verify`";
                self.report
                    .topic_notes
                    .insert(query.0.to_string(), note.to_owned());
            }
        }
        Ok(())
    }

    fn note(&mut self, topic: &str, outcome: Result<(), LinkError>) {
        if let Err(problem) = outcome {
            self.report
                .topic_problems
                .insert(topic.to_owned(), problem.to_string());
        }
    }

    fn publish_routes(&self, cluster: &Cluster, complete_at: Option<Instant>) {
        let routes = Routes {
            source: Arc::clone(self.source),
            cluster: cluster.clone(),
            complete_at,
        };
        self.link.shared.routes.store(Some(Arc::new(routes)));
    }

    /// Deletes a mirror topic if its source topic has been deleted. A topic is also missing from a listing if the user
    /// has lost permission or the broker's metadata is stale, so every source broker is queried for the topic by name.
    async fn delete_if_removed(
        &self,
        client: &mut Client<OnShard>,
        cluster: &Cluster,
        topic: &tailwater_metadata::Topic,
    ) -> Result<(), LinkError> {
        let Some(origin) = topic.followed() else {
            return Ok(());
        };
        check_cluster(origin, cluster)?;
        if cluster
            .topics
            .get(&topic.name)
            .is_some_and(|at_source| origin.is_topic(at_source.id))
        {
            return Ok(());
        }
        if cluster.brokers.is_empty() {
            return Err(LinkError::MaybeDeleted);
        }
        for node in cluster.brokers.keys() {
            let known = client.describe_at(*node, &[&topic.name]).await?;
            check_cluster(origin, &known)?;
            let at_source = known
                .topics
                .get(&topic.name)
                .ok_or(LinkError::MaybeDeleted)?;
            match check(at_source) {
                Ok(()) if origin.is_topic(at_source.id) => return Err(LinkError::MaybeDeleted),
                Ok(()) | Err(LinkError::NoSuchTopic) => {}
                Err(problem) => return Err(problem),
            }
        }
        if !self.source.link.follows_loss || origin.held.is_some() {
            return Err(LinkError::Deleted);
        }
        tracing::warn!(topic = %topic.name, "link: topic was deleted on the source; deleting the local copy");
        Ok(self
            .link
            .broker
            .change_mirrors(MirrorRequest::Delete(topic.id))
            .await?)
    }

    async fn follow(
        &mut self,
        cluster: &Cluster,
        topic: &Topic,
        configs: Result<Vec<ConfigEntry>, Error>,
    ) -> Result<(), LinkError> {
        let local = self.link.broker.image().topic(&topic.name).cloned();
        let has_stopped = local.as_ref().is_some_and(|it| {
            it.link() == Some(&self.link.name)
                && it.followed().is_none_or(|origin| origin.held.is_some())
        });
        // Two clusters that link to each other must not bring back a topic that one of them has deleted.
        if has_stopped || self.mirrors_this_cluster(&configs) {
            return Ok(());
        }
        check(topic)?;
        if topic.partitions.is_empty() {
            return Err(LinkError::NoLeader);
        }
        let history = inherited_history(
            local.as_deref(),
            topic,
            configs.as_deref().unwrap_or_default(),
        );
        let (mut overrides, note) = match configs {
            Ok(configs) => self.overrides(configs),
            Err(error) if error.code() == Some(error_code::TOPIC_AUTHORIZATION_FAILED) => {
                let retain_all =
                    RETAIN_ALL_CONFIGS.map(|(name, value)| (name.to_owned(), value.to_owned()));
                let note = "configurations are not copied: the user lacks DESCRIBE_CONFIGS permission on the source topic";
                (
                    local
                        .as_ref()
                        .map_or(retain_all.into(), |local| local.overrides.clone()),
                    Some(note.to_owned()),
                )
            }
            Err(error) => return Err(error.into()),
        };
        self.report
            .topic_notes
            .extend(note.map(|note| (topic.name.to_string(), note)));
        overrides.extend(history.map(|it| (HISTORY_CONFIG.to_owned(), it)));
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
        let name = Arc::clone(&topic.name);
        let source = SourceTopic {
            name,
            origin,
            overrides,
        };
        if local.is_some_and(|local| is_up_to_date(&local, &source)) {
            return Ok(());
        }
        let request = MirrorRequest::Sync {
            source: Box::new(source),
            new_topic_id: tombstones::new_topic_id(),
        };
        Ok(self.link.broker.change_mirrors(request).await?)
    }

    /// Returns the source configurations to apply locally, and a warning that lists the unsupported ones.
    fn overrides(&self, configs: Vec<ConfigEntry>) -> (BTreeMap<String, String>, Option<String>) {
        let is_compacted = configs.iter().any(|it| {
            it.name == "cleanup.policy" && it.value.iter().any(|it| it.contains("compact"))
        });
        let counts = |entry: &ConfigEntry| {
            // The source's default for this key belongs with its replication factor, which a mirror does not get either.
            (entry.is_set && (entry.is_override || entry.name != "min.insync.replicas"))
                // Even as the source's default, it decides whether a tombstone may have been missed.
                || (is_compacted && entry.name == "delete.retention.ms")
                || RETAIN_ALL_CONFIGS
                    .iter()
                    .any(|(name, _)| *name == entry.name)
        };
        let pairs: Vec<_> = configs
            .into_iter()
            .filter(counts)
            .filter_map(|entry| Some((entry.name, entry.value?)))
            .collect();
        let (overrides, left_out) = self.link.broker.usable_overrides(&pairs);
        (
            overrides,
            (!left_out.is_empty()).then(|| {
                format!(
                    "unsupported configurations were not copied: {}",
                    left_out.join(", ")
                )
            }),
        )
    }
}

/// Returns a mirror's history. One from before links keeps its own ID, under which sinks have stored its offsets.
fn inherited_history(
    local: Option<&tailwater_metadata::Topic>,
    source: &Topic,
    configs: &[ConfigEntry],
) -> Option<String> {
    match (configs.iter().find(|it| it.name == HISTORY_CONFIG), local) {
        (Some(reported), _) => reported.value.clone(),
        (None, Some(local)) => local.overrides.get(HISTORY_CONFIG).cloned(),
        (None, None) => (!source.id.is_nil()).then(|| source.id.to_string()),
    }
}

fn is_up_to_date(local: &tailwater_metadata::Topic, source: &SourceTopic) -> bool {
    let identity = |it: &Origin| {
        (
            it.link.clone(),
            it.source.clone(),
            it.cluster_id.clone(),
            it.topic_id,
            it.epochs.len(),
        )
    };
    let [ours, theirs] = [&local.overrides, &source.overrides]
        .map(|all| all.iter().filter(|(name, _)| !is_local_config(name)));
    local.followed().map(identity) == Some(identity(&source.origin))
        && ours.eq(theirs)
        && !local.config.is_frozen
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

fn check(topic: &Topic) -> Result<(), LinkError> {
    match topic.error {
        error_code::NONE => Ok(()),
        code => Err(LinkError::of_code(code)),
    }
}
