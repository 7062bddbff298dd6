//! Reads the current state of a cluster: its topics, broker configurations, ACLs and quotas.
//!
//! `tailwater apply` compares this state with the *spec*, which is the parsed YAML file, and reads
//! only the sections that the file has. `apply export` reads everything. A value is *pruned* when
//! `--prune` removes it because the file does not list it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::Context as _;
use tailwater_client::security::Acl;
use tailwater_client::{
    ConfigResource, DescribedConfig, DescribedConfigs, Partition, QuotaEntity, TopicPartition,
    block_on,
};
use tailwater_metadata::config::{CORDON_CONFIG, MAINTENANCE_CONFIG};
use tailwater_settings::client::BlockingClient;

use super::spec::{Limits, Spec, is_broker_topic};
use crate::{TOPIC_UNKNOWN, configs};

const SECURITY_DISABLED: i16 = 54;

/// The part of a cluster that `apply` reads, and so the part that it can prune.
///
/// With `Topic("orders")`, pruning removes the configuration values of `orders` that the file does
/// not list, or `orders` itself if the file does not list it, but no other topic. The cost does not
/// depend on the size of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApplyScope {
    /// Everything.
    Cluster,
    /// One topic. The file must list no other.
    Topic(String),
    /// One user's credentials, ACLs and quotas. The file must list those of no other.
    User(String),
}

impl ApplyScope {
    pub(super) fn user(&self) -> Option<&str> {
        match self {
            Self::User(name) => Some(name),
            _ => None,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct TopicState {
    pub(super) partitions: i32,
    /// The smallest replica count, once the ongoing reassignments are complete.
    pub(super) replication_factor: i16,
    /// Empty if the file does not list the topic.
    pub(super) configs: DescribedConfigs,
}

/// The state of a cluster. The sections that were not read are empty.
#[derive(Debug, Default)]
pub(super) struct ClusterState {
    /// All topics except the brokers' internal topics.
    pub(super) topics: BTreeMap<String, TopicState>,
    /// The cluster default and the running brokers.
    pub(super) brokers: BTreeMap<ConfigResource, DescribedConfigs>,
    /// `None` if the cluster has no authorizer.
    pub(super) acls: Option<BTreeSet<Acl>>,
    /// The parts of each entity are sorted.
    pub(super) quotas: BTreeMap<QuotaEntity, Limits>,
}

/// Returns whether an entry holds a secret.
pub(super) fn is_secret(resource: &ConfigResource, key: &str, entry: &DescribedConfig) -> bool {
    entry.is_sensitive || (!matches!(resource, ConfigResource::Topic(_)) && configs::is_secret(key))
}

/// Returns the values set on a resource that are exported and pruned. That excludes secrets, and
/// the keys that reassignments and maintenance set while they run.
pub(super) fn managed_values<'a>(
    resource: &ConfigResource,
    entries: &'a DescribedConfigs,
) -> BTreeMap<&'a str, &'a str> {
    let is_temporary = |key: &str| {
        key.contains(".replication.throttled.")
            || [CORDON_CONFIG, MAINTENANCE_CONFIG].contains(&key)
    };
    let managed = entries
        .iter()
        .filter(|(key, entry)| !is_temporary(key) && !is_secret(resource, key, entry));
    managed
        .filter_map(|(key, entry)| Some((key.as_str(), entry.override_value.as_deref()?)))
        .collect()
}

/// Returns a warning for each fenced broker, because only a running broker can describe its own
/// configuration.
pub(super) fn fenced_broker_warnings(client: &mut BlockingClient) -> anyhow::Result<Vec<String>> {
    let warning = |id| format!("broker {id} is not running, so its own configuration is unknown");
    Ok(block_on(client.fenced_brokers())?
        .into_keys()
        .map(warning)
        .collect())
}

impl ClusterState {
    /// Reads the sections that `spec` manages, or everything if it is `None`.
    pub(super) fn read(
        client: &mut BlockingClient,
        spec: Option<&Spec>,
        scope: &ApplyScope,
    ) -> anyhow::Result<Self> {
        let mut state = Self::default();
        if spec.is_none_or(|spec| spec.topics.is_some()) {
            let listed = spec.and_then(|spec| spec.topics.as_ref());
            state.read_topics(client, scope, |name| {
                listed.is_none_or(|listed| listed.contains_key(name))
            })?;
        }

        if spec.is_none_or(|spec| spec.brokers.is_some()) {
            let running = block_on(client.describe_brokers())?.brokers.into_keys();
            for resource in running
                .map(ConfigResource::Broker)
                .chain([ConfigResource::ClusterDefault])
            {
                let entries = block_on(client.resource_configs(&resource))?;
                state.brokers.insert(resource, entries);
            }
        }

        if spec.is_none_or(|spec| spec.acls.is_some()) {
            let principal = scope.user().map(|name| format!("User:{name}"));
            state.acls = match block_on(client.acls_of(principal.as_deref())) {
                Err(error) if error.code() == Some(SECURITY_DISABLED) => None,
                acls => Some(acls?.into_iter().collect()),
            };
        }

        if spec.is_none_or(|spec| spec.quotas.is_some()) {
            for (mut entity, limits) in block_on(client.quotas_of(scope.user()))? {
                entity.sort_unstable();
                state.quotas.insert(entity, limits.into_iter().collect());
            }
        }
        Ok(state)
    }

    fn read_topics(
        &mut self,
        client: &mut BlockingClient,
        scope: &ApplyScope,
        is_listed: impl Fn(&str) -> bool,
    ) -> anyhow::Result<()> {
        let cluster = match scope {
            ApplyScope::Topic(name) => block_on(client.describe(Some(&[name])))?,
            _ => block_on(client.describe(None))?,
        };
        let mut topics = cluster.topics;
        topics.retain(|name, topic| !is_broker_topic(name) && topic.error != TOPIC_UNKNOWN);

        // Read the configurations of only the listed topics.
        let names = topics.keys().map(|name| &**name);
        let listed: Vec<&str> = names.filter(|name| is_listed(name)).collect();
        let mut configs = block_on(client.topic_resource_configs(&listed))?;

        // A partition that is being moved has extra replicas. Not every user may see the moves.
        let mut reassignments = BTreeMap::new();
        if cluster.brokers.len() > 1 && !listed.is_empty() {
            reassignments = block_on(client.reassignments()).unwrap_or_default();
        }

        for (name, topic) in &topics {
            let final_count = |partition: &Partition| match reassignments
                .get(&TopicPartition::new(Arc::clone(name), partition.index))
            {
                Some(ongoing) => ongoing
                    .replicas
                    .len()
                    .saturating_sub(ongoing.removing.len()),
                None => partition.replicas.len(),
            };
            let replicas = topic.partitions.iter().map(final_count).min();
            let replicas = replicas
                .with_context(|| format!("topic {name} has no partitions yet: try again"))?;
            let state = TopicState {
                partitions: i32::try_from(topic.partitions.len())?,
                replication_factor: i16::try_from(replicas)?,
                configs: configs.remove(&**name).unwrap_or_default(),
            };
            self.topics.insert(name.to_string(), state);
        }
        Ok(())
    }
}
