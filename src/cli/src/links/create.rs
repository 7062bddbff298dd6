//! `links create` and `links alter`: set up or change the copying of topics from another cluster.
//! Both commands turn their flags into configuration values, and send them to this cluster.
//!
//! - The *source* is the cluster that is copied, and the *destination* is this cluster.
//! - A *link* is the set of configuration values that makes the destination copy topics.
//! - A *mirror* is the read-only copy of one topic.
//!
//! `create` then waits for the link's first synchronization. With `--dry-run`, it connects to the
//! source itself instead, and lists the topics that the link would mirror.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use serde_json::json;
use tailwater_client::{ConfigChange, LinkConfigs, OffsetLookup, OffsetQuery, Topic, block_on};
use tailwater_metadata::check_topic_name;
use tailwater_metadata::config::{REMOTE_STORAGE_CONFIG, STORAGE_MODE_CONFIG};
use tailwater_metadata::error_code::SECURITY_DISABLED;
use tailwater_metadata::link::{LinkConfig, Pattern, TOPIC_PREFIX_CONFIG};
use tailwater_security::is_reserved_topic;
use tailwater_settings::client::BlockingClient;
use tailwater_settings::{interval, size};
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{Usage, counted, notice, shell_word};

use super::link::Link;
use super::source::{self, SourceProperties};
use super::{LinkArgs, STATUS_COLUMNS, status_rows};
use crate::dry_run::report_change;

#[derive(Debug, Args)]
#[command(mut_arg("from", |arg| arg.required(true)), mut_arg("topics", |arg| arg.required(true)))]
pub(crate) struct Create {
    #[command(flatten)]
    settings: Settings,
    /// Only validate the link, and list the topics that it would mirror
    #[arg(long)]
    dry_run: bool,
    /// Maximum time to wait for the first synchronization with the source
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = interval)]
    timeout: Duration,
    #[command(flatten)]
    source: SourceProperties,
    #[command(flatten)]
    args: LinkArgs,
}

/// Arguments of `migrate from-kafka`. Unlike `links create`, that command needs no name for the
/// link, and does a dry run by default.
#[derive(Debug, Args)]
#[command(
    mut_arg("from", |arg| arg.long("kafka-servers").alias("from")),
    mut_arg("link", |arg| arg.required(false).default_value("from-kafka"))
)]
pub(crate) struct Migration {
    #[command(flatten)]
    create: Create,
    /// Create the link. Without this flag, only list the topics that it would mirror
    #[arg(long, short = 'y', conflicts_with = "dry_run")]
    execute: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Alter {
    #[command(flatten)]
    settings: Settings,
    /// Only validate the change
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    args: LinkArgs,
}

#[derive(Debug, Args)]
struct Settings {
    /// Bootstrap servers of the source cluster
    #[arg(long, value_name = "HOST:PORT,...")]
    from: Option<String>,
    /// Topics to mirror: comma-separated names, or a regular expression that matches whole names
    #[arg(long, value_name = "REGEX")]
    topics: Option<Pattern>,
    /// Prefix for the names of the mirrors, such as 'east.', so that several sources can have
    /// topics of the same name. It cannot change later
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Groups whose offsets in those topics are mirrored, or '' for none [default: all]
    #[arg(long, value_name = "REGEX")]
    groups: Option<String>,
    /// Name of the client properties file for the source, in every broker's --link-secrets-dir
    #[arg(long, value_name = "NAME")]
    secret: Option<String>,
    /// Mirror the schema registry's topic [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    schemas: Option<bool>,
    /// Mirror the ACLs of the topics and groups [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    acls: Option<bool>,
    /// Mirror the client quotas [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    quotas: Option<bool>,
    /// Give new mirrors tiered storage, unless they are compacted [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    tiered: Option<bool>,
    /// Storage mode of new mirrors, as in `topics create`. Compacted topics are always local
    /// [default: local]
    #[arg(long, value_name = "MODE", value_parser = ["local", "hybrid", "diskless"], conflicts_with = "tiered")]
    storage_mode: Option<String>,
    /// Maximum bytes that each broker fetches per second, such as 50MiB [default: 0, unlimited]
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| size(text.trim_end_matches("/s")))]
    rate: Option<u64>,
    /// Interval for synchronizing topics, configurations and group offsets [default: 5s]
    #[arg(long, value_name = "TIME", value_parser = interval)]
    refresh: Option<Duration>,
    /// What to do if the source deletes a topic or loses mirrored records: keep them here and stop
    /// mirroring (hold), or delete them here too (follow) [default: hold]
    #[arg(long, value_name = "ACTION", value_parser = ["hold", "follow"])]
    on_source_loss: Option<String>,
}

const PLAN_COLUMNS: [Column; 4] = [
    Column("topic", "name of the mirror"),
    Column("partitions", "partition count"),
    Column("offsets", "number of offsets to copy"),
    Column("message", "reason why the topic cannot be mirrored now"),
];

impl Settings {
    fn warn_of_unenforced_acls(&self, destination: &mut BlockingClient) {
        if self.acls == Some(true) {
            warn_of_unenforced_acls(destination);
        }
    }

    /// Returns the link configuration of the flags that were given.
    fn values(&self) -> LinkConfigs {
        let values = [
            ("bootstrap.servers", self.from.clone()),
            (
                "topics",
                self.topics
                    .as_ref()
                    .map(|pattern| pattern.text().to_owned()),
            ),
            (TOPIC_PREFIX_CONFIG, self.prefix.clone()),
            ("groups", self.groups.clone()),
            ("secret", self.secret.clone()),
            (
                "sync.schemas",
                self.schemas.map(|enabled| enabled.to_string()),
            ),
            ("sync.acls", self.acls.map(|enabled| enabled.to_string())),
            (
                "sync.quotas",
                self.quotas.map(|enabled| enabled.to_string()),
            ),
            (
                REMOTE_STORAGE_CONFIG,
                self.tiered.map(|enabled| enabled.to_string()),
            ),
            (STORAGE_MODE_CONFIG, self.storage_mode.clone()),
            ("bytes.per.second", self.rate.map(|rate| rate.to_string())),
            (
                "refresh.ms",
                self.refresh
                    .map(|interval| interval.as_millis().to_string()),
            ),
            ("on.source.loss", self.on_source_loss.clone()),
        ];
        values
            .into_iter()
            .filter_map(|(key, value)| Some((key.to_owned(), value?)))
            .collect()
    }
}

impl Migration {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        self.create.run_as(!self.execute)?;

        let args = &self.create.args;
        if args.cluster_args.output.is_help() {
            return Ok(());
        }
        if self.execute {
            let link = shell_word(&args.link);
            notice!(
                "the mirrors are read-only: follow them with `tailwater links status {link}`, and \
                 finish the migration with `tailwater links switchover {link}`"
            );
        } else {
            notice!("add --execute (-y) to create the link");
        }
        Ok(())
    }
}

impl Create {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        self.run_as(self.dry_run)
    }

    /// Creates the link, or in a dry run lists the topics that the link would mirror.
    fn run_as(&self, is_dry_run: bool) -> anyhow::Result<()> {
        if self.source.is_given() && self.settings.secret.is_none() {
            let message = "--from-config and --from-setting apply only to this command: the \
                           brokers need the properties as --secret NAME";
            return Err(Usage(message.to_owned()).into());
        }

        let name = &self.args.link;
        let columns: &[Column] = if is_dry_run {
            &PLAN_COLUMNS
        } else {
            &STATUS_COLUMNS
        };
        self.args.cluster_args.show(columns, |client| {
            let mut link = Link { client, name };
            ensure!(
                !link.exists()?,
                "link {name} already exists: change it with `tailwater links alter`"
            );
            link.set(self.settings.values(), is_dry_run)?;
            self.settings.warn_of_unenforced_acls(link.client);
            if is_dry_run {
                return self.plan(link.client);
            }

            notice!("created link {name}");
            link.sync(Instant::now() + self.timeout).context(
                "the link does not work yet, and keeps retrying; correct it with `tailwater links \
                 alter`",
            )?;
            Ok(status_rows(&link.status()?))
        })
    }

    /// Lists the source's topics that the link would select.
    fn plan(&self, destination: &mut BlockingClient) -> anyhow::Result<Vec<Row>> {
        let config = LinkConfig::parse(&self.settings.values())?;
        let mut source = source::connect(&self.source.target(&config.bootstrap))?;
        let remote = block_on(source.describe(None))?;
        let local = block_on(destination.describe(None))?;

        ensure!(
            remote.id != local.id,
            "the source has the same cluster ID as this cluster: check --from"
        );
        ensure!(
            !(config.syncs_acls && lacks_authorizer(&mut source)),
            "the source has no authorizer, so it has no ACLs to mirror: omit --acls"
        );

        let mut selected = remote.topics.clone();
        selected.retain(|name, topic| {
            (!topic.is_internal || is_reserved_topic(name)) && config.mirror_name(name).is_some()
        });
        let counts = count_offsets(&mut source, &selected)?;

        let mut rows = Vec::new();
        for (source_name, topic) in &selected {
            let name = config.mirror_name(source_name).unwrap_or_default();
            let offsets = counts.get(source_name);
            let message = if local.topics.contains_key(name.as_str()) {
                Some("this cluster already has a topic with this name")
            } else if check_topic_name(&name).is_err() {
                Some("the name is too long with its prefix")
            } else {
                offsets.is_none().then_some("a partition has no leader")
            };
            rows.push(vec![
                json!(name),
                json!(topic.partitions.len()),
                json!(offsets),
                json!(message),
            ]);
        }

        // Warn of likely mistakes in the arguments.
        for name in config
            .named_source_topics()
            .filter(|name| !remote.topics.contains_key(name.as_str()))
        {
            notice!(
                "warning: topic {name} does not exist on the source, or this user may not \
                 describe it"
            );
        }
        if rows.is_empty() {
            notice!(
                "warning: no topic matches; --topics takes a regular expression, such as \
                 'orders.*' for a prefix"
            );
        }
        if let Some(secret) = &self.settings.secret {
            notice!("warning: secret {secret} was not checked, because only the brokers read it");
        }

        report_change(
            true,
            &format!(
                "created link {}, which selects {}",
                self.args.link,
                counted(rows.len(), "topic")
            ),
        );
        Ok(rows)
    }
}

impl Alter {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        self.args.change(|link| {
            let values = self.settings.values();
            ensure!(
                !values.is_empty(),
                Usage("nothing to change: see --help for the settings".to_owned())
            );

            // Two keys select the storage mode, so the key that is given replaces the other.
            let mut changes = Vec::new();
            for (given, other) in [
                (STORAGE_MODE_CONFIG, REMOTE_STORAGE_CONFIG),
                (REMOTE_STORAGE_CONFIG, STORAGE_MODE_CONFIG),
            ] {
                if values.contains_key(given) {
                    changes.push(ConfigChange::Reset(other.to_owned()));
                }
            }
            for (key, value) in values {
                changes.push(ConfigChange::Set(key, value));
            }

            link.alter(&changes, self.dry_run)?;
            self.settings.warn_of_unenforced_acls(link.client);
            Ok(report_change(
                self.dry_run,
                &format!("changed link {}", link.name),
            ))
        })
    }
}

/// Returns the number of offsets in each of `topics` whose partitions all have a leader.
fn count_offsets(
    source: &mut BlockingClient,
    topics: &BTreeMap<Arc<str>, Arc<Topic>>,
) -> anyhow::Result<BTreeMap<Arc<str>, i64>> {
    let lookups = |query| {
        let mut lookups = Vec::new();
        for (name, topic) in topics {
            let partitions = &topic.partitions;
            if partitions
                .iter()
                .all(|partition| partition.leader.is_some())
            {
                let indexes = partitions.iter().map(|partition| partition.index);
                lookups.extend(indexes.map(|index| OffsetLookup::new(name.clone(), index, query)));
            }
        }
        lookups
    };
    let start_lookups = lookups(OffsetQuery::Earliest);
    let starts = block_on(source.offsets_or_end(&start_lookups))?;
    let ends = block_on(source.offsets_or_end(&lookups(OffsetQuery::HighWatermark)))?;

    let mut counts = BTreeMap::<_, i64>::new();
    for ((lookup, start), end) in start_lookups.into_iter().zip(starts).zip(ends) {
        let count = counts.entry(lookup.topic).or_default();
        *count = count.saturating_add(end.saturating_sub(start));
    }
    Ok(counts)
}

/// Warns if a cluster that is to mirror ACLs has no authorizer.
pub(crate) fn warn_of_unenforced_acls(destination: &mut BlockingClient) {
    if lacks_authorizer(destination) {
        notice!(
            "warning: this cluster has no authorizer, so it does not enforce the mirrored ACLs: \
             start it with --secure"
        );
    }
}

fn lacks_authorizer(client: &mut BlockingClient) -> bool {
    block_on(client.acls()).is_err_and(|error| error.code() == Some(SECURITY_DISABLED))
}
