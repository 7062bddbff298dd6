//! `topics`: lists, creates, alters, deletes, trims and watches topics.
//!
//! [`Topics::run`] dispatches to one type per subcommand. The subcommands that destroy records,
//! such as `trim`, first print what they would remove, and apply the change only with `--execute`.
//! `describe`, `delete`, `deleted`, `purge`, `export` and `import` have their own modules.
//!
//! `list` also shows *mirrors*, which are read-only copies of another cluster's topics, each with
//! the name of the *link* that copies it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use jiff::ZonedDateTime;
use serde_json::json;
use tailwater_client::{ConfigChange, ConfigResource, NewTopic, Topic, TopicPartition, block_on};
use tailwater_metadata::Budget;
use tailwater_metadata::config::STORAGE_MODE_CONFIG;
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{Usage, counted, notice};

use crate::deleted_topics::{Delete, ListDeleted, Purge, warn_if_protected};
use crate::dry_run::{Execute, report_change};
use crate::offset_range::{RangeReader, ResolvedOffset};
use crate::offsets::{OffsetSpec, Range};
use crate::output::ClusterArgs;
use crate::topic_changes::change_each;
use crate::topic_description::Describe;
use crate::{completions, configs, export, owners};

/// The `topics` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Topics {
    /// List topics with their partition counts and sizes
    #[command(alias = "ls")]
    List(List),
    /// Show a topic's partitions and changed configurations, or its load
    Describe(Describe),
    /// Create topics
    Create(Create),
    /// Change a topic's configuration
    #[command(alias = "alter-config")]
    Alter(Alter),
    /// Delete topics and all their records
    Delete(Delete),
    /// List the deleted topics that can still be restored from the bucket
    Deleted(ListDeleted),
    /// Remove a deleted topic from the bucket before its grace period ends
    Purge(Purge),
    /// Add partitions to a topic
    AddPartitions(AddPartitions),
    /// Delete the records before an offset or a time
    #[command(alias = "trim-prefix")]
    Trim(Trim),
    /// Show the number of records produced to each topic every second
    Watch(Watch),
    /// Export a topic and its records to a file
    Export(export::Export),
    /// Import a topic from an export file
    Import(export::Import),
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// Include internal topics
    #[arg(short, long)]
    internal: bool,
    /// Omit internal topics, which is the default
    #[arg(long, hide = true, overrides_with = "internal")]
    exclude_internal: bool,
    /// Only list the topics whose partitions are charged to this user, which an administrator's
    /// never are
    #[arg(long, value_name = "USER")]
    owner: Option<String>,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Topics to create
    #[arg(required = true)]
    topics: Vec<String>,
    /// Number of partitions [default: the broker's setting]
    #[arg(short, long)]
    partitions: Option<i32>,
    /// Replication factor [default: the broker's setting]
    #[arg(short, long, visible_alias = "replication-factor")]
    replicas: Option<i16>,
    /// Where records are stored: on the brokers' disks (local), on disks and later in the bucket
    /// (hybrid), or directly in the bucket (diskless) [default: local]
    #[arg(long, value_name = "MODE", value_parser = ["local", "hybrid", "diskless"])]
    storage_mode: Option<String>,
    /// Topic configuration, such as retention.ms=3600000; may be repeated
    #[arg(short, long, alias = "topic-config", value_name = "KEY=VALUE")]
    config: Vec<String>,
    /// Do not fail if the topic already exists
    #[arg(long)]
    if_not_exists: bool,
    /// Validate the request without creating the topic
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Alter {
    /// Topic name
    #[arg(add = completions::topics())]
    topic: String,
    /// Set a configuration value; may be repeated
    #[arg(
        short,
        long,
        value_name = "KEY=VALUE",
        alias = "set",
        short_alias = 's',
        required_unless_present_any = ["reset", "partitions"]
    )]
    config: Vec<String>,
    /// Reset a configuration to its default; may be repeated
    #[arg(long, aliases = ["delete", "delete-config"], value_name = "KEY")]
    reset: Vec<String>,
    /// Increase the partition count to N
    #[arg(short, long, value_name = "N", conflicts_with_all = ["config", "reset"])]
    partitions: Option<i32>,
    /// Validate the request without applying it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: configs::Confirmation,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct AddPartitions {
    /// Topic name
    #[arg(add = completions::topics())]
    topic: String,
    /// Number of partitions to add
    #[arg(required_unless_present = "num")]
    count: Option<i32>,
    /// Number of partitions to add, as rpk spells it
    #[arg(short, long, hide = true, conflicts_with = "count")]
    num: Option<i32>,
    /// Validate the request without applying it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Trim {
    /// Topic name
    #[arg(add = completions::topics())]
    topic: String,
    /// Delete records before this position: end, an offset, -5 (keep the last five), @-7d or
    /// @2026-01-15
    #[arg(
        short = 'o',
        long,
        alias = "offset",
        value_name = "OFFSET",
        allow_hyphen_values = true
    )]
    before: String,
    /// Only trim this partition
    #[arg(short, long, alias = "partitions")]
    partition: Option<i32>,
    #[command(flatten)]
    execute: Execute,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Watch {
    /// Topics to watch [default: all]
    #[arg(add = completions::topics())]
    topics: Vec<String>,
    /// Exit after N seconds
    #[arg(short = 'n', long, value_name = "N")]
    count: Option<u64>,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const LIST: [Column; 6] = [
    Column("topic", "topic name"),
    Column("partitions", "partition count"),
    Column("replicas", "replication factor"),
    Column(
        "size_bytes",
        "size of one replica of all partitions on the local disks, or null if unknown",
    ),
    Column(
        "unhealthy_partitions",
        "number of offline or under-replicated partitions",
    ),
    Column(
        "mirrored_by",
        "link that mirrors the topic; shown only if some topic is a read-only mirror",
    ),
];

const TRIMMED: [Column; 4] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("log_start_offset", "log start offset before trimming"),
    Column("new_log_start_offset", "log start offset after trimming"),
];

const RATES: [Column; 3] = [
    Column("topic", "topic name"),
    Column("records", "records produced in the last second"),
    Column(
        "log_end_offset",
        "sum of the log end offsets of all partitions",
    ),
];

/// Parses `KEY=VALUE` arguments.
pub(crate) fn pairs(pairs: &[String]) -> Result<Vec<(String, String)>, Usage> {
    let pair = |pair: &String| {
        let (key, value) = pair.split_once('=').ok_or_else(|| {
            Usage(format!(
                "invalid configuration `{pair}`: expected KEY=VALUE"
            ))
        })?;
        Ok((key.to_owned(), value.to_owned()))
    };
    pairs.iter().map(pair).collect()
}

impl Topics {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match self {
            Topics::List(list) => list.run(),
            Topics::Describe(describe) => describe.run(),
            Topics::Create(create) => create.run(),
            Topics::Alter(alter) => alter.run(),
            Topics::Delete(delete) => delete.run(),
            Topics::Deleted(list) => list.run(),
            Topics::Purge(purge) => purge.run(),
            Topics::AddPartitions(add) => add.run(),
            Topics::Trim(trim) => trim.run(),
            Topics::Watch(watch) => watch.run(),
            Topics::Export(export) => export.run(),
            Topics::Import(import) => import.run(),
        }
    }
}

impl List {
    fn run(&self) -> anyhow::Result<()> {
        let rows = |client: &mut BlockingClient| {
            let mut cluster = block_on(client.describe(None))?;
            let shows_internal = (self.internal || self.owner.is_some()) && !self.exclude_internal;
            if let Some(owner) = &self.owner {
                let items = owners::owned_items(client, Some(owner))?.into_iter();
                let topics = items.filter(|item| item.budget == Budget::Partitions);
                let owned = BTreeSet::from_iter(topics.map(|item| item.name));
                cluster
                    .topics
                    .retain(|_, topic| owned.contains(&*topic.name));
            }

            let shown = cluster.topics.values();
            let shown = shown.filter(|topic| shows_internal || !topic.is_internal);

            // Add the column `mirrored_by` only if at least one topic is a mirror.
            let names = Vec::from_iter(shown.clone().map(|topic| &*topic.name));
            let links = block_on(client.mirror_links(&names))?;
            let sizes = topic_sizes(client, &Vec::from_iter(shown.clone().map(Arc::as_ref)));
            let rows = shown.map(|topic| {
                let mut row = listed(topic, sizes.get(&topic.name).copied());
                if !links.is_empty() {
                    row.push(json!(links.get(&*topic.name)));
                }
                row
            });
            Ok(rows.collect())
        };
        self.cluster_args.show_present_columns(&LIST, rows)
    }
}

/// Returns the size in bytes of each topic, which is the sum over the leaders of its partitions. Omits
/// a topic if the size of any of its partitions is unknown, and tells the user so.
fn topic_sizes(client: &mut BlockingClient, topics: &[&Topic]) -> BTreeMap<Arc<str>, i64> {
    // Send one request to each leader, without retries, so that a broker that has just stopped does
    // not hold up the list.
    let partitions = topics.iter().flat_map(|topic| &topic.partitions);
    let leaders = BTreeSet::from_iter(partitions.filter_map(|partition| partition.leader));
    let mut replica_sizes = BTreeMap::new();
    for leader in leaders {
        let response = block_on(client.replica_sizes(leader, None));
        replica_sizes.insert(leader, response.unwrap_or_default());
    }

    let mut sizes = BTreeMap::new();
    for topic in topics {
        let partition_sizes = topic.partitions.iter().map(|partition| {
            let name = TopicPartition::new(Arc::clone(&topic.name), partition.index);
            replica_sizes[&partition.leader?].get(&name)
        });
        if let Some(size) = partition_sizes.sum::<Option<i64>>() {
            sizes.insert(Arc::clone(&topic.name), size);
        }
    }

    if sizes.len() < topics.len() {
        notice!(
            "the size of {} is unknown: it takes the permission Describe on the cluster, and a \
             running leader for every partition",
            counted(topics.len() - sizes.len(), "topic")
        );
    }
    sizes
}

/// Returns a topic's row of [`LIST`], without the last column.
fn listed(topic: &Topic, size_bytes: Option<i64>) -> Row {
    let unhealthy = topic.partitions.iter().filter(|partition| {
        partition.leader.is_none() || partition.isr.len() < partition.replicas.len()
    });
    let replicas = topic.partitions.first();
    vec![
        json!(&*topic.name),
        json!(topic.partitions.len()),
        json!(replicas.map_or(0, |first| first.replicas.len())),
        json!(size_bytes),
        json!(Some(unhealthy.count()).filter(|count| *count > 0)),
    ]
}

impl Create {
    fn run(&self) -> anyhow::Result<()> {
        let mut configs = pairs(&self.config)?;
        if let Some(mode) = &self.storage_mode {
            if configs.iter().any(|(key, _)| key == STORAGE_MODE_CONFIG) {
                let message =
                    format!("pass either --storage-mode or {STORAGE_MODE_CONFIG}, not both");
                return Err(Usage(message).into());
            }
            configs.push((STORAGE_MODE_CONFIG.to_owned(), mode.clone()));
        }

        self.cluster_args.change_many(|target, rows| {
            let mut client = target.connect()?;
            change_each("create", &self.topics, |name| {
                let topic = NewTopic {
                    name: name.to_owned(),
                    partitions: self.partitions,
                    replicas: self.replicas,
                    configs: configs.clone(),
                };
                let is_created = self.create(&mut client, &topic)?;
                rows.push(vec![json!(name), json!(is_created)]);
                Ok(())
            })
        })
    }

    /// Creates one topic and reports the result. Returns whether the topic was created.
    fn create(&self, client: &mut BlockingClient, topic: &NewTopic) -> anyhow::Result<bool> {
        const ALREADY_EXISTS: i16 = 36;
        let name = &topic.name;
        match block_on(client.create_topic(topic, self.dry_run)) {
            Err(error) if self.if_not_exists && error.code() == Some(ALREADY_EXISTS) => {
                notice!("topic {name} already exists, nothing was changed");
                Ok(false)
            }
            done => {
                done?;
                let partitions = self
                    .partitions
                    .map(|count| format!(" with {}", counted(count, "partition")));
                let done = format!("created topic {name}{}", partitions.unwrap_or_default());
                Ok(report_change(self.dry_run, &done))
            }
        }
    }
}

impl Alter {
    fn run(&self) -> anyhow::Result<()> {
        let set = pairs(&self.config)?.into_iter();
        let set = set.map(|(key, value)| ConfigChange::Set(key, value));
        let reset = self.reset.iter().cloned().map(ConfigChange::Reset);
        let changes: Vec<_> = set.chain(reset).collect();

        self.cluster_args.change(&self.topic, |target| {
            let mut client = target.connect()?;
            match self.partitions {
                Some(count) => grow(&mut client, &self.topic, count, self.dry_run),
                None => {
                    let topic = ConfigResource::Topic(self.topic.clone());
                    self.confirmation
                        .alter(&mut client, &topic, &changes, self.dry_run)
                }
            }
        })
    }
}

/// Increases a topic's partition count to `count`. Returns whether it was changed.
fn grow(
    client: &mut BlockingClient,
    topic: &str,
    count: i32,
    is_dry_run: bool,
) -> anyhow::Result<bool> {
    block_on(client.add_partitions(topic, count, is_dry_run))?;
    let done = format!("increased the partition count of topic {topic} to {count}");
    Ok(report_change(is_dry_run, &done))
}

impl AddPartitions {
    fn run(&self) -> anyhow::Result<()> {
        let added = self.count.or(self.num).unwrap_or(0);
        if added < 1 {
            return Err(
                Usage("the number of partitions to add must be at least 1".to_owned()).into(),
            );
        }

        self.cluster_args.change(&self.topic, |target| {
            let mut client = target.connect()?;
            let current = block_on(client.topic(&self.topic))?.partitions.len();
            let count = i32::try_from(current)
                .unwrap_or(i32::MAX)
                .saturating_add(added);
            grow(&mut client, &self.topic, count, self.dry_run)
        })
    }
}

impl Trim {
    /// Returns the partitions that have records to delete, with their current and new log start
    /// offsets.
    fn changes(&self) -> anyhow::Result<Vec<ResolvedOffset>> {
        let spec = match Range::parse(&self.before, &ZonedDateTime::now())? {
            Range {
                from: OffsetSpec::AfterStart(_),
                ..
            } => {
                return Err(Usage(
                    "--before does not accept +N: pass an offset, end, -N or @TIME".to_owned(),
                )
                .into());
            }
            Range { from, to: None } => from,
            Range { .. } => {
                return Err(Usage(
                    "--before takes a single offset or time, not a range".to_owned(),
                )
                .into());
            }
        };

        let requested: Vec<i32> = self.partition.into_iter().collect();
        let client = self.cluster_args.target.connect()?;

        // The reader is used only to resolve the position in each partition.
        let follows = false;
        let mut reader = RangeReader::begin(client, &[&self.topic], &requested, follows)?;
        let mut changes = reader.resolve_offsets(spec)?;
        changes.retain(|change| change.offset > change.log_start_offset);
        Ok(changes)
    }

    fn run(&self) -> anyhow::Result<()> {
        let mut changes = Vec::new();
        let rows = |_: &mut BlockingClient| {
            changes = self.changes()?;
            let rows = changes.iter().map(|change| {
                vec![
                    json!(self.topic),
                    json!(change.partition),
                    json!(change.log_start_offset),
                    json!(change.offset),
                ]
            });
            Ok(rows.collect())
        };

        let Some(mut client) = self.cluster_args.query(&TRIMMED, rows)? else {
            return Ok(());
        };
        if changes.is_empty() {
            notice!("no records are before that position, nothing was changed");
            return Ok(());
        }

        warn_if_protected(&mut client, &self.topic);
        if self.execute.is_confirmed() {
            for ResolvedOffset {
                partition, offset, ..
            } in changes
            {
                block_on(client.trim(&self.topic, partition, offset))?;
                notice!(
                    "deleted the records of {}-{partition} before offset {offset}",
                    self.topic
                );
            }
        }
        Ok(())
    }
}

impl Watch {
    /// Returns the sum of the log end offsets of each topic.
    fn ends(&self, client: &mut BlockingClient) -> anyhow::Result<BTreeMap<Arc<str>, i64>> {
        let names: Vec<&str> = self.topics.iter().map(String::as_str).collect();
        let requested = Some(names.as_slice()).filter(|names| !names.is_empty());
        let cluster = block_on(client.describe(requested))?;
        let described = cluster.topics.values();
        let topics = described.filter(|topic| requested.is_some() || !topic.is_internal);

        let end = |topic: &Arc<Topic>| {
            if topic.error != 0 {
                // This fails with an error that names the topic and the cause.
                block_on(client.topic(&topic.name))?;
            }
            let bounds = block_on(client.bounds(topic))?;
            Ok((
                Arc::clone(&topic.name),
                bounds.values().map(|offsets| offsets.end).sum(),
            ))
        };
        topics.map(end).collect()
    }

    fn run(&self) -> anyhow::Result<()> {
        if self.count != Some(1) {
            self.cluster_args.check_repeatable()?;
        }

        // Each measurement waits one second, and compares the end offsets with the previous ones.
        let mut before = BTreeMap::new();
        let mut measure = |client: &mut BlockingClient| {
            if before.is_empty() {
                before = self.ends(client)?;
            }
            std::thread::sleep(Duration::from_secs(1));
            let now = self.ends(client)?;
            let produced = |topic, next: &i64| next - before.get(topic).unwrap_or(&0);
            let rows = now.iter().map(|(topic, next)| {
                vec![json!(&**topic), json!(produced(topic, next)), json!(next)]
            });
            let rows = rows.collect();
            before = now;
            Ok(rows)
        };

        // `query` connects and prints the first measurement. The loop prints the others.
        let Some(mut client) = self.cluster_args.query(&RATES, &mut measure)? else {
            return Ok(());
        };
        for _ in 1..self.count.unwrap_or(u64::MAX) {
            let rows = measure(&mut client)?;
            self.cluster_args.print(&RATES, rows)?;
        }
        Ok(())
    }
}
