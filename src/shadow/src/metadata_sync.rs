//! Creates, expands, reconfigures and deletes local topics to match the source. One task on shard 0 reads the source's
//! metadata every `refresh`, or sooner if a fetcher reports stale leaders.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tailwater_broker::Broker;
use tailwater_client::kafka_protocol::messages::ApiKey;
use tailwater_client::{Client, Cluster, ConfigEntry, Error, Topic};
use tailwater_client_shards::OnShard;
use tailwater_metadata::{Origin, Phase, SOURCE_CONFIG, SourceTopic, error_code};
use tailwater_shards::{Instant, now, sleep, yield_now};

use crate::Shadow;
use crate::error::ShadowError;
use crate::shared_state::{Routes, SyncReport, TICK};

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

/// Runs the metadata sync until shutdown.
pub(crate) async fn run(shadow: Arc<Shadow>, broker: Broker) {
    let (shared_state, refresh) = (&shadow.shared_state, shadow.config.refresh);
    let (mut client, mut pause) = (None, TICK);
    loop {
        let mut metadata_sync = MetadataSync {
            shadow: &shadow,
            broker: &broker,
            sync_report: SyncReport::default(),
        };
        metadata_sync.sync_report.problem =
            Box::pin(metadata_sync.sync_once(&mut client)).await.err();
        log_new_errors(
            shared_state.sync_report.load().as_ref().as_ref(),
            &metadata_sync.sync_report,
        );
        let has_failed = metadata_sync.sync_report.problem.is_some();
        shared_state.image.store(Some(broker.image()));
        shared_state
            .sync_report
            .store(Some(metadata_sync.sync_report));
        let due = now() + refresh;
        sleep(pause.min(refresh)).await;
        // Back off exponentially while fetchers keep reporting stale metadata. During an outage they back off too, and
        // would rarely report within a short pause.
        let routes_were_stale = shared_state.routes_are_stale.load(Ordering::Relaxed);
        pause = if has_failed || routes_were_stale {
            (pause * 2).min(refresh)
        } else {
            TICK
        };
        while !shared_state.routes_are_stale.swap(false, Ordering::Relaxed) && now() < due {
            sleep(TICK).await;
        }
    }
}

fn log_new_errors(before: Option<&SyncReport>, sync_report: &SyncReport) {
    if let Some(problem) = &sync_report.problem
        && before.is_none_or(|before| before.problem != sync_report.problem)
    {
        tracing::warn!(error = %problem, "shadow: metadata sync failed");
    }
    for (topic, problem) in &sync_report.rejected {
        if before.and_then(|before| before.rejected.get(topic)) != Some(problem) {
            tracing::warn!(%topic, error = %problem, "shadow: cannot mirror topic");
        }
    }
}

/// One round of metadata sync.
struct MetadataSync<'a> {
    shadow: &'a Shadow,
    broker: &'a Broker,
    sync_report: SyncReport,
}

impl MetadataSync<'_> {
    async fn sync_once(&mut self, cached: &mut Option<Client<OnShard>>) -> Result<(), ShadowError> {
        let config = &self.shadow.config;
        let client = config.client(cached).await?;
        // Before Metadata version 4, requesting a topic could auto-create it on the source.
        if !client.supports_api(ApiKey::Metadata as i16, 4).await? {
            return Err(ShadowError::SourceTooOld);
        }
        let requested_at = now();
        let mut cluster = client.describe(None).await?;
        cluster
            .topics
            .retain(|name, topic| config.topics.matches(name) && !topic.is_internal);
        // Publish the leaders first, because the following steps may block on an unreachable broker.
        self.publish_routes(&cluster, self.shadow.shared_state.routes.load().complete_at);
        let image = self.broker.image();
        for topic in image
            .topics()
            .filter(|topic| config.topics.matches(&topic.name))
        {
            let checked = self.delete_if_removed(client, &cluster, topic).await;
            self.note(&topic.name, checked);
        }
        let requested = cluster
            .topics
            .keys()
            .filter(|name| !self.sync_report.rejected.contains_key(*name));
        let requested: Vec<&str> = requested.map(|name| &**name).collect();
        for names in requested.chunks(DESCRIBE_CONFIGS_BATCH) {
            for (name, configs) in client.configs_of(names).await? {
                let Some(topic) = cluster.topics.get(&*name) else {
                    continue;
                };
                let followed = self.follow(&cluster, topic, configs).await;
                self.note(&topic.name, followed);
                yield_now().await;
            }
        }
        self.publish_routes(&cluster, Some(requested_at));
        let is_missing =
            |name: &&str| !cluster.topics.contains_key(*name) && image.topic(name).is_none();
        let missing: Vec<&str> = config.topics.names().filter(is_missing).collect();
        if !missing.is_empty() {
            for (name, topic) in client.describe(Some(&missing)).await?.topics {
                self.note(&name, check(&topic));
            }
        }
        match cluster.topics.is_empty() && self.sync_report.rejected.is_empty() {
            true => Err(ShadowError::NoMatch(config.topics.text().to_owned())),
            false => Ok(()),
        }
    }

    fn note(&mut self, topic: &Arc<str>, outcome: Result<(), ShadowError>) {
        if let Err(problem) = outcome {
            self.sync_report.rejected.insert(Arc::clone(topic), problem);
        }
    }

    fn publish_routes(&self, cluster: &Cluster, complete_at: Option<Instant>) {
        let image = self.broker.image();
        let route = |at_source: &Arc<Topic>| {
            let local = image.topic(&at_source.name)?;
            let origin = local.origin.as_ref()?;
            let is_same = *origin.cluster_id == *id_of(cluster) && origin.is_topic(at_source.id);
            is_same.then(|| (local.id, Arc::clone(at_source)))
        };
        self.shadow.shared_state.routes.store(Routes {
            complete_at,
            brokers: cluster
                .brokers
                .iter()
                .map(|(id, broker)| (*id, broker.addr.clone()))
                .collect(),
            topics: cluster.topics.values().filter_map(route).collect(),
        });
    }

    /// Deletes a shadow topic if its source topic has been deleted. A topic is also missing from a listing if the user
    /// has lost permission or the broker's metadata is stale, so every source broker is queried for the topic by name.
    async fn delete_if_removed(
        &self,
        client: &mut Client<OnShard>,
        cluster: &Cluster,
        topic: &tailwater_metadata::Topic,
    ) -> Result<(), ShadowError> {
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
            return Err(ShadowError::MaybeDeleted);
        }
        for node in cluster.brokers.keys() {
            let known = client.describe_at(*node, &[&topic.name]).await?;
            check_cluster(origin, &known)?;
            let at_source = known
                .topics
                .get(&topic.name)
                .ok_or(ShadowError::MaybeDeleted)?;
            match check(at_source) {
                Ok(()) if origin.is_topic(at_source.id) => return Err(ShadowError::MaybeDeleted),
                Ok(()) | Err(ShadowError::NoSuchTopic) => {}
                Err(problem) => return Err(problem),
            }
        }
        tracing::warn!(topic = %topic.name, "shadow: topic was deleted on the source; deleting the local copy");
        Ok(self.broker.delete_shadow(topic.id).await?)
    }

    async fn follow(
        &mut self,
        cluster: &Cluster,
        topic: &Topic,
        configs: Result<Vec<ConfigEntry>, Error>,
    ) -> Result<(), ShadowError> {
        let local = self.broker.image().topic(&topic.name).cloned();
        if local
            .as_ref()
            .is_some_and(|local| local.origin.is_some() && local.followed().is_none())
        {
            return Ok(());
        }
        check(topic)?;
        if topic.partitions.is_empty() {
            return Err(ShadowError::NoLeader);
        }
        let (overrides, note) = match configs {
            Ok(configs) => self.overrides(configs),
            Err(error) if error.code() == Some(error_code::TOPIC_AUTHORIZATION_FAILED) => {
                let retain_all =
                    RETAIN_ALL_CONFIGS.map(|(name, value)| (name.to_owned(), value.to_owned()));
                let note = "configurations are not copied: the user lacks DESCRIBE_CONFIGS permission on the source topic";
                (
                    local.map_or(retain_all.into(), |local| local.overrides.clone()),
                    Some(note.to_owned()),
                )
            }
            Err(error) => return Err(error.into()),
        };
        self.sync_report
            .notes
            .extend(note.map(|note| (Arc::clone(&topic.name), note)));
        let origin = Origin {
            source: self.shadow.config.source_name().into(),
            cluster_id: id_of(cluster).into(),
            topic_id: topic.id,
            epochs: topic
                .partitions
                .iter()
                .map(|partition| partition.leader_epoch.max(0))
                .collect(),
            phase: Phase::Following,
        };
        let name = Arc::clone(&topic.name);
        let source = SourceTopic {
            name,
            origin,
            overrides,
        };
        Ok(self.broker.follow(source).await?)
    }

    /// Returns the source configurations to apply locally, and a warning that lists the unsupported ones.
    fn overrides(&self, configs: Vec<ConfigEntry>) -> (BTreeMap<String, String>, Option<String>) {
        let counts = |entry: &ConfigEntry| {
            entry.name != SOURCE_CONFIG
                && (entry.is_set
                    || RETAIN_ALL_CONFIGS
                        .iter()
                        .any(|(name, _)| *name == entry.name))
        };
        let pairs: Vec<_> = configs
            .into_iter()
            .filter(counts)
            .filter_map(|entry| Some((entry.name, entry.value?)))
            .collect();
        let (overrides, left_out) = self.broker.usable_overrides(&pairs);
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

fn id_of(cluster: &Cluster) -> &str {
    cluster.id.as_deref().unwrap_or_default()
}

fn check_cluster(origin: &Origin, cluster: &Cluster) -> Result<(), ShadowError> {
    match *origin.cluster_id == *id_of(cluster) {
        true => Ok(()),
        false => Err(ShadowError::OtherCluster {
            copied: Arc::clone(&origin.cluster_id),
            found: id_of(cluster).into(),
        }),
    }
}

fn check(topic: &Topic) -> Result<(), ShadowError> {
    match topic.error {
        error_code::NONE => Ok(()),
        code => Err(ShadowError::of_code(code)),
    }
}
