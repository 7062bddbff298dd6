//! Creates, expands, reconfigures and deletes local topics to match the source. One task on shard 0 reads the source's
//! metadata every `refresh`, or sooner if a fetcher reports stale leaders.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tailwater_broker::metadata::{self, Origin, Phase, SOURCE_CONFIG, SourceTopic};
use tailwater_broker::{Broker, error_code};
use tailwater_client::kafka_protocol::messages::ApiKey;
use tailwater_client::{Client, Cluster, ConfigEntry, Error, OnShard, Topic};
use tailwater_shards::{Instant, now, sleep, yield_now};

use crate::Shadow;
use crate::board::{Findings, Routes, TICK};
use crate::problem::Problem;

/// The configurations that control retention. They are copied even if the source uses its defaults, because the local
/// defaults may differ. These values, which retain everything, apply if the source's are not readable.
const KEEPS_ALL: [(&str, &str); 3] = [
    ("cleanup.policy", "delete"),
    ("retention.bytes", "-1"),
    ("retention.ms", "-1"),
];

/// The number of topics per DescribeConfigs request.
const CONFIGS_AT_ONCE: usize = 100;

/// Runs the metadata sync until shutdown.
pub(crate) async fn run(shadow: Arc<Shadow>, broker: Broker) {
    let (board, refresh) = (&shadow.board, shadow.config.refresh);
    let (mut client, mut pause) = (None, TICK);
    loop {
        let mut survey = Survey {
            shadow: &shadow,
            broker: &broker,
            findings: Findings::default(),
        };
        survey.findings.problem = Box::pin(survey.look(&mut client)).await.err();
        log_news(board.findings.load().as_ref().as_ref(), &survey.findings);
        board.image.store(Some(broker.image()));
        board.findings.store(Some(survey.findings));
        let due = now() + refresh;
        sleep(pause.min(refresh)).await;
        // Back off exponentially while fetchers keep reporting stale metadata.
        let is_troubled = board.routes_are_stale.load(Ordering::Relaxed);
        pause = if is_troubled {
            (pause * 2).min(refresh)
        } else {
            TICK
        };
        while !board.routes_are_stale.swap(false, Ordering::Relaxed) && now() < due {
            sleep(TICK).await;
        }
    }
}

fn log_news(before: Option<&Findings>, findings: &Findings) {
    if let Some(problem) = &findings.problem
        && before.is_none_or(|before| before.problem != findings.problem)
    {
        tracing::warn!(error = %problem, "shadow: metadata sync failed");
    }
    for (topic, problem) in &findings.refused {
        if before.and_then(|before| before.refused.get(topic)) != Some(problem) {
            tracing::warn!(%topic, error = %problem, "shadow: cannot mirror topic");
        }
    }
}

/// One round of metadata sync.
struct Survey<'a> {
    shadow: &'a Shadow,
    broker: &'a Broker,
    findings: Findings,
}

impl Survey<'_> {
    async fn look(&mut self, kept: &mut Option<Client<OnShard>>) -> Result<(), Problem> {
        let config = &self.shadow.config;
        let client = config.client(kept).await?;
        // Before Metadata version 4, requesting a topic could auto-create it on the source.
        if !client.speaks(ApiKey::Metadata as i16, 4).await? {
            return Err(Problem::SourceTooOld);
        }
        let asked_at = now();
        let mut cluster = client.describe(None).await?;
        cluster
            .topics
            .retain(|name, topic| config.topics.matches(name) && !topic.is_internal);
        // Publish the leaders first, because the following steps may block on an unreachable broker.
        self.publish_routes(&cluster, self.shadow.board.routes.load().complete_at);
        let image = self.broker.image();
        for topic in image
            .topics()
            .filter(|topic| config.topics.matches(&topic.name))
        {
            let checked = self.delete_if_gone(client, &cluster, topic).await;
            self.note(&topic.name, checked);
        }
        let wanted = cluster
            .topics
            .keys()
            .filter(|name| !self.findings.refused.contains_key(*name));
        let wanted: Vec<&str> = wanted.map(|name| &**name).collect();
        for names in wanted.chunks(CONFIGS_AT_ONCE) {
            for (name, configs) in client.configs_of(names).await? {
                let Some(topic) = cluster.topics.get(&*name) else {
                    continue;
                };
                let followed = self.follow(&cluster, topic, configs).await;
                self.note(&topic.name, followed);
                yield_now().await;
            }
        }
        self.publish_routes(&cluster, Some(asked_at));
        let is_missing =
            |name: &&str| !cluster.topics.contains_key(*name) && image.topic(name).is_none();
        let missing: Vec<&str> = config.topics.names().filter(is_missing).collect();
        if !missing.is_empty() {
            for (name, topic) in client.describe(Some(&missing)).await?.topics {
                self.note(&name, check(&topic));
            }
        }
        match cluster.topics.is_empty() && self.findings.refused.is_empty() {
            true => Err(Problem::NoMatch(config.topics.text().to_owned())),
            false => Ok(()),
        }
    }

    fn note(&mut self, topic: &Arc<str>, outcome: Result<(), Problem>) {
        if let Err(problem) = outcome {
            self.findings.refused.insert(Arc::clone(topic), problem);
        }
    }

    fn publish_routes(&self, cluster: &Cluster, complete_at: Option<Instant>) {
        let image = self.broker.image();
        let route = |there: &Arc<Topic>| {
            let here = image.topic(&there.name)?;
            let origin = here.origin.as_ref()?;
            let is_same = *origin.cluster_id == *id_of(cluster) && origin.is_topic(there.id);
            is_same.then(|| (here.id, Arc::clone(there)))
        };
        self.shadow.board.routes.store(Routes {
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
    async fn delete_if_gone(
        &self,
        client: &mut Client<OnShard>,
        cluster: &Cluster,
        topic: &metadata::Topic,
    ) -> Result<(), Problem> {
        let Some(origin) = topic.followed() else {
            return Ok(());
        };
        check_cluster(origin, cluster)?;
        if cluster
            .topics
            .get(&topic.name)
            .is_some_and(|there| origin.is_topic(there.id))
        {
            return Ok(());
        }
        if cluster.brokers.is_empty() {
            return Err(Problem::MaybeDeleted);
        }
        for node in cluster.brokers.keys() {
            let known = client.describe_at(*node, &[&topic.name]).await?;
            check_cluster(origin, &known)?;
            let there = known.topics.get(&topic.name).ok_or(Problem::MaybeDeleted)?;
            match check(there) {
                Ok(()) if origin.is_topic(there.id) => return Err(Problem::MaybeDeleted),
                Ok(()) | Err(Problem::NoSuchTopic) => {}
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
    ) -> Result<(), Problem> {
        let here = self.broker.image().topic(&topic.name).cloned();
        if here
            .as_ref()
            .is_some_and(|here| here.origin.is_some() && here.followed().is_none())
        {
            return Ok(());
        }
        check(topic)?;
        if topic.partitions.is_empty() {
            return Err(Problem::NoLeader);
        }
        let (overrides, note) = match configs {
            Ok(configs) => self.overrides(configs),
            Err(error) if error.code() == Some(error_code::TOPIC_AUTHORIZATION_FAILED) => {
                let keeps_all = KEEPS_ALL.map(|(name, value)| (name.to_owned(), value.to_owned()));
                let note = "configurations are not copied: the user lacks DESCRIBE_CONFIGS permission on the source topic";
                (
                    here.map_or(keeps_all.into(), |here| here.overrides.clone()),
                    Some(note.to_owned()),
                )
            }
            Err(error) => return Err(error.into()),
        };
        self.findings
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
                && (entry.is_set || KEEPS_ALL.iter().any(|(name, _)| *name == entry.name))
        };
        let pairs: Vec<_> = configs
            .into_iter()
            .filter(counts)
            .filter_map(|entry| Some((entry.name, entry.value?)))
            .collect();
        let (overrides, left_out) = self.broker.usable_overrides(&pairs);
        (
            overrides,
            (!left_out.is_empty()).then(|| format!("unsupported configurations were not copied: {}", left_out.join(", "))),
        )
    }
}

fn id_of(cluster: &Cluster) -> &str {
    cluster.id.as_deref().unwrap_or_default()
}

fn check_cluster(origin: &Origin, cluster: &Cluster) -> Result<(), Problem> {
    match *origin.cluster_id == *id_of(cluster) {
        true => Ok(()),
        false => Err(Problem::OtherCluster {
            copied: Arc::clone(&origin.cluster_id),
            found: id_of(cluster).into(),
        }),
    }
}

fn check(topic: &Topic) -> Result<(), Problem> {
    match topic.error {
        error_code::NONE => Ok(()),
        code => Err(Problem::of_code(code)),
    }
}
