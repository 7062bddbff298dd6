//! `configs`: describes and changes the dynamic configuration of one broker, of all brokers, or of
//! a topic, a group or a client metrics subscription.
//!
//! [`Scope`] turns the flags into one such resource. `set`, `unset` and `alter` are three spellings
//! of the same request, which `ChangeOptions::run` sends. The *cluster default* is the resource
//! whose values apply to every broker that has no value of its own.

use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;
use tailwater_client::{
    ConfigChange, ConfigResource, ConfigSource, DescribedConfigs, ErrorCode, block_on,
};
use tailwater_metadata::config::{
    BrokerSettings, DEAD_LETTER_CREATE_CONFIG, DEAD_LETTER_ENABLE_CONFIG,
    DEAD_LETTER_PREFIX_CONFIG, DEAD_LETTER_TOPIC_CONFIG, DataLoss, DescribedValue, NewValues,
};
use tailwater_settings::client::{BlockingClient, credentials};
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{Usage, notice};

use crate::completions;
use crate::dry_run::report_change;
use crate::output::ClusterArgs;
use crate::owners::ClearConfigs;
use crate::topics::pairs;

/// The `configs` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Configs {
    /// Show the values that are set, with their sources
    #[command(aliases = ["get", "list"])]
    Describe(Describe),
    /// Set configuration values, without a restart
    Set {
        /// Values to set. A broker's secret may be given as file:PATH, env:NAME or command:WORDS
        #[arg(required = true, value_name = "KEY=VALUE")]
        values: Vec<String>,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Remove configuration values, so that their defaults apply
    Unset {
        /// Keys to remove
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Set and remove values atomically, with the flags of kafka-configs
    Alter {
        /// Values to set, such as retention.ms=1000,cleanup.policy=[compact,delete]
        #[arg(
            long,
            value_name = "KEY=VALUE,...",
            required_unless_present = "delete_config"
        )]
        add_config: Vec<String>,
        /// Keys to remove
        #[arg(long, value_name = "KEY,...", value_delimiter = ',')]
        delete_config: Vec<String>,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Remove all group configurations and subscriptions that are charged to a user
    Clear(ClearConfigs),
}

#[derive(Debug, Args)]
pub(crate) struct Describe {
    /// Only show these keys, even if they are not set
    #[arg(value_name = "KEY")]
    keys: Vec<String>,
    /// Include the keys that are not set
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ChangeOptions {
    #[command(flatten)]
    scope: Scope,
    /// Validate the request without applying it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

/// The `--execute` option of a command that needs it only for a change that deletes data.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Confirmation {
    /// Apply the change even if it deletes records, as a lower retention does
    #[arg(long, short = 'y', aliases = ["yes", "no-confirm"], conflicts_with = "dry_run")]
    execute: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum EntityType {
    Brokers,
    Topics,
    Groups,
    ClientMetrics,
}

/// The flags that select a resource.
#[derive(Debug, Args)]
struct Scope {
    /// Broker ID [default: the cluster default, which applies to every broker without its own
    /// value]
    #[arg(long, value_name = "ID", conflicts_with_all = ["topic", "entity_type"])]
    broker: Option<i32>,
    /// Topic name
    #[arg(long, conflicts_with = "entity_type", add = completions::topics())]
    topic: Option<String>,
    /// Group ID
    #[arg(long, conflicts_with_all = ["broker", "topic", "entity_type"], add = completions::groups())]
    group: Option<String>,
    /// Name of a client metrics subscription
    #[arg(long, value_name = "NAME", conflicts_with_all = ["broker", "topic", "group", "entity_type"])]
    client_metrics: Option<String>,
    /// Resource type, as in kafka-configs. For users and clients, see `tailwater users` and
    /// `tailwater quotas`
    #[arg(long, value_enum, value_name = "TYPE")]
    entity_type: Option<EntityType>,
    /// Broker ID, or the name of the topic, group or subscription, with --entity-type
    #[arg(long, value_name = "NAME", requires = "entity_type")]
    entity_name: Option<String>,
    /// The cluster default, with --entity-type brokers
    #[arg(long, requires = "entity_type", conflicts_with = "entity_name")]
    entity_default: bool,
}

const COLUMNS: [Column; 4] = [
    Column("config", "configuration name"),
    Column(
        "value",
        "effective value; (sensitive) if the broker hides it",
    ),
    Column(
        "source",
        "where the value is set: topic, broker, cluster-default, static (at startup) or default",
    ),
    Column("read_only", "whether a change needs a restart"),
];

/// Returns whether the value of a broker configuration key is a secret. Keys of plug-ins are judged
/// by their names.
pub(crate) fn is_secret(key: &str) -> bool {
    match BrokerSettings::base_name(key) {
        Some(_) => BrokerSettings::is_secret(key),
        None => ["password", "secret", "jaas", "token", "key"]
            .iter()
            .any(|word| key.contains(word)),
    }
}

/// Returns whether a broker configuration key exists. `described` is the configuration that a
/// broker reported. Callers check this because Kafka stores a misspelled key without an error.
pub(crate) fn is_broker_key(key: &str, described: &DescribedConfigs) -> bool {
    BrokerSettings::is_known_key(key) || described.contains_key(key)
}

/// Warns if the broker will not write dead letters to `topic`. If the user may not describe the
/// broker, its defaults are assumed.
fn warn_about_dead_letter_topic(client: &mut BlockingClient, topic: &str) {
    const DEAD_LETTER_PREFIX_DEFAULT: &str = "dlq.";

    let value = |configs: &DescribedConfigs, key: &str| configs.get(key)?.value.clone();
    let broker = block_on(client.describe_brokers())
        .ok()
        .and_then(|cluster| Some(ConfigResource::Broker(*cluster.brokers.keys().next()?)))
        .and_then(|resource| block_on(client.resource_configs(&resource)).ok())
        .unwrap_or_default();

    if let Some(prefix) = value(&broker, DEAD_LETTER_PREFIX_CONFIG)
        && !topic.starts_with(&prefix)
    {
        notice!(
            "warning: dead letters will wait until you choose a topic whose name starts with \
             `{prefix}`, or change the broker's {DEAD_LETTER_PREFIX_CONFIG}"
        );
        return;
    }

    if broker.is_empty() && !topic.starts_with(DEAD_LETTER_PREFIX_DEFAULT) {
        notice!(
            "warning: dead letters will wait until you choose a topic whose name starts with \
             `{DEAD_LETTER_PREFIX_DEFAULT}`, unless the broker has another \
             {DEAD_LETTER_PREFIX_CONFIG}"
        );
        return;
    }

    let creates_topics = value(&broker, DEAD_LETTER_CREATE_CONFIG).as_deref() == Some("true");
    let command = match block_on(client.resource_configs(&ConfigResource::Topic(topic.into()))) {
        Ok(configs) if value(&configs, DEAD_LETTER_ENABLE_CONFIG).as_deref() == Some("false") => {
            format!("configs set --topic {topic}")
        }
        Err(error)
            if error.error_code() == Some(ErrorCode::UnknownTopicOrPartition)
                && !creates_topics =>
        {
            format!("topics create {topic} -c")
        }
        _ => return,
    };
    notice!(
        "warning: dead letters will wait until you run `tailwater {command} \
         {DEAD_LETTER_ENABLE_CONFIG}=true`"
    );
}

/// Returns how `changes` of a topic or of brokers would delete data, if they would.
pub(crate) fn data_loss(
    client: &mut BlockingClient,
    resource: &ConfigResource,
    changes: &[ConfigChange],
) -> anyhow::Result<Option<DataLoss>> {
    let changes = relevant_values(changes);
    if changes.is_empty() {
        return Ok(None);
    }

    let brokers = block_on(client.describe_brokers())?.brokers.into_keys();
    let mut brokers = brokers.map(ConfigResource::Broker);
    if let ConfigResource::Topic(_) = resource {
        let topic = block_on(client.resource_configs(resource))?;

        // A broker's values replace the keys that are removed. Not every user may read them.
        let mut defaults = DescribedConfigs::new();
        if changes.values().any(Option::is_none)
            && let Some(broker) = brokers.next()
        {
            defaults = block_on(client.resource_configs(&broker)).unwrap_or_default();
        }
        let loss = DataLoss::of_topic_change(&values(&topic), &values(&defaults), &changes);
        return Ok(loss);
    }

    for broker in brokers {
        if broker == *resource || *resource == ConfigResource::ClusterDefault {
            let entries = block_on(client.resource_configs(&broker))?;
            if let Some(loss) = DataLoss::of_broker_change(&values(&entries), &changes) {
                return Ok(Some(loss));
            }
        }
    }

    // A broker that is down cannot say what it uses now.
    if let ConfigResource::Broker(id) = resource
        && block_on(client.fenced_brokers())?.contains_key(id)
    {
        return Ok(DataLoss::of_broker_change(&[], &changes));
    }
    Ok(None)
}

/// Returns the changes of the keys that decide which records are kept.
fn relevant_values(changes: &[ConfigChange]) -> NewValues<'_> {
    let all = changes.iter().map(|change| match change {
        ConfigChange::Set(key, value) => (key.as_str(), Some(value.as_str())),
        ConfigChange::Reset(key) => (key.as_str(), None),
    });
    all.filter(|(key, _)| DataLoss::depends_on(key)).collect()
}

fn values(entries: &DescribedConfigs) -> Vec<DescribedValue<'_>> {
    let with_values = entries.iter().filter_map(|(name, entry)| {
        Some(DescribedValue {
            name,
            value: entry.value.as_deref()?,
            is_override: entry.is_override,
        })
    });
    with_values.collect()
}

impl Confirmation {
    /// Like [`alter`], but only previews a change that deletes data, unless it is confirmed.
    ///
    /// The preview is an error, because the same command applies other changes at once, and a
    /// script must be able to tell the two apart.
    pub(crate) fn alter(
        self,
        client: &mut BlockingClient,
        resource: &ConfigResource,
        changes: &[ConfigChange],
        is_dry_run: bool,
    ) -> anyhow::Result<bool> {
        let relevant = relevant_values(changes);
        if self.execute || relevant.is_empty() {
            return alter(client, resource, changes, is_dry_run);
        }

        // Validate first, so that nobody is asked to confirm what the cluster would reject.
        block_on(client.alter_resource_configs(resource, changes, true))?;
        if let Some(loss) = data_loss(client, resource, changes)? {
            let current = block_on(client.resource_configs(resource)).unwrap_or_default();
            for (key, new) in relevant {
                let old = current.get(key).and_then(|entry| entry.value.as_deref());
                let old = old.unwrap_or("(default)");
                notice!("{key}: {old} -> {}", new.unwrap_or("(default)"));
            }

            let reason = loss.reason();
            anyhow::ensure!(
                is_dry_run,
                "{resource} was not changed, because {reason}: add --execute (-y) to apply"
            );
            notice!("warning: {reason}, so this change needs --execute (-y)");
        }
        alter(client, resource, changes, is_dry_run)
    }
}

/// Changes a resource's configuration and reports it. Returns whether it was changed.
pub(crate) fn alter(
    client: &mut BlockingClient,
    resource: &ConfigResource,
    changes: &[ConfigChange],
    is_dry_run: bool,
) -> anyhow::Result<bool> {
    block_on(client.alter_resource_configs(resource, changes, is_dry_run))?;

    for change in changes {
        if let ConfigChange::Set(key, topic) = change
            && key == DEAD_LETTER_TOPIC_CONFIG
            && !topic.is_empty()
        {
            warn_about_dead_letter_topic(client, topic);
        }
    }

    // Report the changes, without the values of secrets.
    let is_broker = matches!(
        resource,
        ConfigResource::ClusterDefault | ConfigResource::Broker(_)
    );
    let changes = changes.iter().map(|change| match change {
        ConfigChange::Set(key, _) if is_broker && is_secret(key) => format!("set {key}"),
        ConfigChange::Set(key, value) => format!("set {key}={value}"),
        ConfigChange::Reset(key) => format!("unset {key}"),
    });
    let done = format!(
        "changed {resource}: {}",
        changes.collect::<Vec<_>>().join(", ")
    );
    Ok(report_change(is_dry_run, &done))
}

/// Splits `a=1,b=[x,y]` into `a=1` and `b=x,y`.
fn split_config_list(list: &str) -> Vec<String> {
    // Split at the commas that are outside of brackets.
    let mut is_in_brackets = false;
    let items = list.split(|c| {
        is_in_brackets = c == '[' || (is_in_brackets && c != ']');
        c == ',' && !is_in_brackets
    });

    let without_brackets = |item: &str| match item
        .strip_suffix(']')
        .and_then(|unclosed| unclosed.split_once("=["))
    {
        Some((key, value)) => format!("{key}={value}"),
        None => item.to_owned(),
    };
    items.map(str::trim).map(without_brackets).collect()
}

impl Scope {
    /// Returns the selected resource, from kafka-configs' `--entity-*` flags or from the short
    /// flags.
    fn resource(&self) -> Result<ConfigResource, Usage> {
        let invalid = |text: &str| Usage(text.to_owned());
        match (self.entity_type, &self.entity_name) {
            (Some(EntityType::Topics), Some(name)) => Ok(ConfigResource::Topic(name.clone())),
            (Some(EntityType::Topics), None) => Err(invalid("select a topic with --entity-name")),
            (Some(EntityType::Groups), Some(name)) => Ok(ConfigResource::Group(name.clone())),
            (Some(EntityType::ClientMetrics), Some(name)) => {
                Ok(ConfigResource::ClientMetrics(name.clone()))
            }
            (Some(EntityType::Groups | EntityType::ClientMetrics), None) => {
                Err(invalid("select a group or subscription with --entity-name"))
            }
            (Some(EntityType::Brokers), Some(id)) => {
                let id = id
                    .parse()
                    .map_err(|_| invalid("--entity-name must be a broker ID"))?;
                Ok(ConfigResource::Broker(id))
            }
            (Some(EntityType::Brokers), None) if self.entity_default => {
                Ok(ConfigResource::ClusterDefault)
            }
            (Some(EntityType::Brokers), None) => Err(invalid(
                "select a broker with --entity-name, or the cluster default with --entity-default",
            )),
            (None, _) => Ok(self.resource_from_short_flags()),
        }
    }

    /// Returns the resource that `--broker`, `--topic`, `--group` or `--client-metrics` selects.
    fn resource_from_short_flags(&self) -> ConfigResource {
        if let Some(id) = self.broker {
            ConfigResource::Broker(id)
        } else if let Some(topic) = &self.topic {
            ConfigResource::Topic(topic.clone())
        } else if let Some(group) = &self.group {
            ConfigResource::Group(group.clone())
        } else if let Some(name) = &self.client_metrics {
            ConfigResource::ClientMetrics(name.clone())
        } else {
            ConfigResource::ClusterDefault
        }
    }
}

/// Returns the ID of a running broker: `broker` if it is given, and otherwise the lowest ID.
fn running_broker(client: &mut BlockingClient, broker: Option<i32>) -> anyhow::Result<i32> {
    let mut running = block_on(client.describe_brokers())?.brokers.into_keys();
    running
        .find(|id| broker.is_none_or(|broker| broker == *id))
        .ok_or_else(|| {
            let id = broker.map_or(String::new(), |id| format!(" {id}"));
            anyhow::anyhow!("the cluster has no running broker{id}: see `tailwater info`")
        })
}

impl Describe {
    fn rows(
        &self,
        client: &mut BlockingClient,
        mut resource: ConfigResource,
    ) -> anyhow::Result<Vec<Row>> {
        let includes_defaults = self.all || !self.keys.is_empty();

        // Check that the broker or topic exists before requesting its configuration.
        match &resource {
            ConfigResource::Broker(id) | ConfigResource::BrokerLoggers(id) => {
                running_broker(client, Some(*id))?;
            }
            ConfigResource::Topic(name) => {
                block_on(client.topic(name))?;
            }
            // Only a broker knows the values that are not set dynamically.
            ConfigResource::ClusterDefault if includes_defaults => {
                resource = ConfigResource::Broker(running_broker(client, None)?);
                notice!("showing the values of {resource}; select another with --broker");
            }
            _ => {}
        }

        let mut entries = block_on(client.resource_configs(&resource))?;
        if let Some(key) = self.keys.iter().find(|key| !entries.contains_key(*key)) {
            anyhow::bail!("{resource} has no configuration `{key}`: list the keys with --all");
        }

        // Keep the requested keys. Without keys, keep the values that are set, or all values with
        // `--all`.
        entries.retain(|key, entry| {
            if self.keys.is_empty() {
                self.all || entry.source != ConfigSource::Default
            } else {
                self.keys.contains(key)
            }
        });
        if entries.is_empty() {
            notice!("nothing is set for {resource}: add --all to see the effective values");
        }

        let rows = entries.into_iter().map(|(key, entry)| {
            let source = match entry.source {
                ConfigSource::Topic => "topic",
                ConfigSource::Resource if matches!(resource, ConfigResource::Group(_)) => "group",
                ConfigSource::Resource => "subscription",
                ConfigSource::Broker => "broker",
                ConfigSource::ClusterDefault => "cluster-default",
                ConfigSource::Static => "static",
                ConfigSource::Default => "default",
            };
            let is_hidden = entry.is_sensitive && entry.source != ConfigSource::Default;
            let value = if is_hidden {
                json!("(sensitive)")
            } else {
                json!(entry.value)
            };
            vec![json!(key), value, json!(source), json!(entry.is_read_only)]
        });
        Ok(rows.collect())
    }
}

impl ChangeOptions {
    /// Sets the `KEY=VALUE` pairs in `values` and removes the keys in `unset`, in one request.
    fn run(&self, values: &[String], unset: &[String]) -> anyhow::Result<()> {
        let resource = self.scope.resource()?;
        let is_broker = matches!(
            resource,
            ConfigResource::ClusterDefault | ConfigResource::Broker(_)
        );

        // Resolve a broker's secrets, which may be references such as `file:PATH`.
        let mut changes = Vec::new();
        for (key, mut value) in pairs(values)? {
            if is_broker && is_secret(&key) {
                if !credentials::is_reference(&value) {
                    credentials::warn_of_command_line_secret(&key);
                }
                value = credentials::secret(&value)?.0.clone();
            }
            changes.push(ConfigChange::Set(key, value));
        }
        changes.extend(unset.iter().cloned().map(ConfigChange::Reset));

        self.cluster_args.change(&resource.to_string(), |target| {
            let mut client = target.connect()?;
            let is_changed =
                self.confirmation
                    .alter(&mut client, &resource, &changes, self.dry_run)?;

            // The broker accepts unknown keys, so a misspelling would otherwise go unnoticed.
            for change in &changes {
                let (ConfigChange::Set(key, _) | ConfigChange::Reset(key)) = change;
                if is_broker && !BrokerSettings::is_known_key(key) {
                    notice!(
                        "warning: `{key}` is not a broker configuration of Kafka 4: check its \
                         spelling"
                    );
                }
            }
            Ok(is_changed)
        })
    }
}

impl Configs {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match self {
            Configs::Describe(describe) => {
                let resource = describe.scope.resource()?;
                describe
                    .cluster_args
                    .show(&COLUMNS, |client| describe.rows(client, resource))
            }
            Configs::Set { values, options } => match values.as_slice() {
                // rpk's form: `set KEY VALUE`.
                [key, value] if !key.contains('=') => options.run(&[format!("{key}={value}")], &[]),
                _ => options.run(values, &[]),
            },
            Configs::Clear(clear) => clear.run(),
            Configs::Unset { keys, options } => options.run(&[], keys),
            Configs::Alter {
                add_config,
                delete_config,
                options,
            } => {
                let values = add_config.iter().flat_map(|list| split_config_list(list));
                options.run(&values.collect::<Vec<_>>(), delete_config)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_list_keeps_commas_in_brackets() {
        assert_eq!(split_config_list("a=1, b=[x,y],c="), ["a=1", "b=x,y", "c="]);
    }

    #[test]
    fn recognizes_secrets_of_listeners_and_plugins() {
        assert!(is_secret("listener.name.a.ssl.key.password") && is_secret("rsm.config.s3.secret"));
        assert!(!is_secret("ssl.keystore.location") && !is_secret("log.retention.ms"));
    }
}
