//! `topics describe`: shows a topic's partitions, configuration, traffic, most frequent keys or
//! moves. The flags select one of those five tables.
//!
//! - A *shard* is one of a broker's threads (one per CPU). A *move* gives partitions to another
//!   shard of the same broker.
//! - A topic's *load* is the recent traffic of each partition.
//! - A *hot key* is a key that has a large share of a partition's newest records.
//! - *Advice* is a hint that the client may derive from the load. It is printed below the table.
//! - A *mirror* is a read-only copy of another cluster's topic.
//! - A *link* is what copies a mirror.

use std::io::Write as _;
use std::sync::Arc;

use anyhow::Context as _;
use clap::Args;
use serde_json::json;
use tailwater_client::{HotKey, Topic, TopicPartition, TopicShards, block_on};
use tailwater_metadata::config::STORAGE_MODE_CONFIG;
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::notice;
use tailwater_terminal::table::{Column, Row};

use crate::output::ClusterArgs;
use crate::{completions, shard_moves};

#[derive(Debug, Args)]
pub(crate) struct Describe {
    /// Topic name
    #[arg(add = completions::topics())]
    topic: String,
    /// Show only the topic's configuration overrides
    #[arg(short, long, alias = "print-configs")]
    configs: bool,
    /// Show only the partitions, as the JSON formats do
    #[arg(short, long, conflicts_with = "configs")]
    print_partitions: bool,
    /// Include default values
    #[arg(long, requires = "configs")]
    all: bool,
    /// Show each partition's traffic, the hot partitions and a suggested partition count
    #[arg(long, conflicts_with = "configs")]
    load: bool,
    /// Show the most frequent keys among the newest records of the busiest partitions
    #[arg(long, conflicts_with_all = ["configs", "load"])]
    hot_keys: bool,
    /// Show the latest moves of the topic's partitions between shards, and their reasons
    #[arg(long, conflicts_with_all = ["configs", "load", "hot_keys"])]
    moves: bool,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const PARTITIONS: [Column; 15] = [
    Column("partition", "partition number"),
    Column("leader", "leader's broker ID"),
    Column("leader_epoch", "leader epoch"),
    Column("replicas", "broker IDs of the replicas"),
    Column("isr", "broker IDs of the in-sync replicas"),
    Column("log_start_offset", "first available offset"),
    Column("log_end_offset", "offset of the next record to be written"),
    Column("size_bytes", "size on the local disk"),
    Column("shard", "on Tailwater: the leader's shard that owns it"),
    Column("remote_bytes", "if tiered: size in the bucket"),
    Column("local_start_offset", "if tiered: first offset on disk"),
    Column("remote_end_offset", "if tiered: next offset to upload"),
    Column(
        "upload_lag_bytes",
        "if tiered: size of the closed segments to upload",
    ),
    Column(
        "upload_lag_ms",
        "if tiered: age of the oldest segment to upload",
    ),
    Column("storage_mode", "if tiered: hybrid or diskless"),
];

const CONFIGS: [Column; 3] = [
    Column("config", "configuration name"),
    Column("value", "configuration value"),
    Column(
        "overridden",
        "whether the value is set on the topic instead of being a default",
    ),
];

const LOAD: [Column; 7] = [
    Column("partition", "partition number"),
    Column("leader", "leader's broker ID"),
    Column("in_bytes_per_s", "rate of writes in the last 30 to 60 s"),
    Column(
        "out_bytes_per_s",
        "rate of consumers' reads in the last 30 to 60 s",
    ),
    Column("percent", "share of the topic's traffic"),
    Column(
        "hot",
        "whether the partition has at least 64 KiB/s, and over twice the mean of the other \
         partitions",
    ),
    Column(
        "suggested_partitions",
        "suggested partition count for the topic's traffic",
    ),
];

const HOT_KEYS: [Column; 5] = [
    Column("partition", "partition number"),
    Column("key", "record key, with escapes if it is not UTF-8"),
    Column("records", "number of sampled records with this key"),
    Column("sampled", "number of the partition's sampled records"),
    Column("percent", "share of the sample"),
];

impl Describe {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let cluster_args = &self.cluster_args;
        let mut advice = None;
        if self.configs && !self.print_partitions {
            cluster_args.show(&CONFIGS, |client| self.configs(client))?;
        } else if self.hot_keys {
            cluster_args.show(&HOT_KEYS, |client| self.hot_keys(client))?;
        } else if self.moves {
            cluster_args.show(&shard_moves::COLUMNS, |client| self.moves(client))?;
        } else if self.load {
            cluster_args.show(&LOAD, |client| self.load(client, &mut advice))?;
        } else {
            self.show_partitions(&mut advice)?;
        }

        if let Some(advice) = advice {
            notice!("{advice} Use --hot-keys to see the most frequent keys.");
        }
        Ok(())
    }

    /// Prints the partitions. The table format also shows the configuration overrides, and sets
    /// `advice` from the topic's load.
    fn show_partitions(&self, advice: &mut Option<String>) -> anyhow::Result<()> {
        let mut overrides = None;
        self.cluster_args
            .show_present_columns(&PARTITIONS, |client| {
                let topic = block_on(client.topic(&self.topic))?;
                // Ignore errors, so that a failed follower does not hide the other columns.
                // `--moves` reports them.
                let shards = block_on(client.topic_shards(&topic)).unwrap_or_default();
                let rows = Self::partitions(client, &topic, shards.as_ref())?;
                for (name, link) in block_on(client.mirror_links(&[&self.topic]))? {
                    notice!("{name} is a read-only mirror: see `tailwater links status {link}`");
                }

                if !self.cluster_args.has_non_default_format() {
                    // Ignore errors, because not every user may see the traffic. `--load` reports
                    // them.
                    let load = block_on(client.topic_load(&topic)).unwrap_or_default();
                    *advice = load.and_then(|load| load.advice());
                    if let Some(moved) = shards.as_ref().and_then(|shards| shards.moves.first()) {
                        notice!(
                            "latest move between shards: {}. Use --moves to list the moves.",
                            moved.reason
                        );
                    }
                    if !self.print_partitions {
                        overrides = Some(self.configs(client));
                    }
                }
                Ok(rows)
            })?;

        match overrides {
            Some(Ok(rows)) => self.print_overrides(&rows)?,
            Some(Err(error)) => notice!("warning: the configuration is not shown: {error:#}"),
            None => {}
        }
        Ok(())
    }

    /// Prints the names and values in rows of [`CONFIGS`], below the partitions.
    fn print_overrides(&self, rows: &[Row]) -> anyhow::Result<()> {
        if rows.is_empty() {
            return Ok(());
        }
        writeln!(std::io::stdout())?;
        let rows = rows.iter().map(|row| row[..2].to_vec());
        self.cluster_args.print(&CONFIGS[..2], rows.collect())
    }

    /// Returns the rows of [`LOAD`], and sets `advice` from the topic's load.
    fn load(
        &self,
        client: &mut BlockingClient,
        advice: &mut Option<String>,
    ) -> anyhow::Result<Vec<Row>> {
        let topic = block_on(client.topic(&self.topic))?;
        let load = block_on(client.topic_load(&topic))?
            .context("these brokers do not report traffic; --hot-keys works without it")?;
        *advice = load.advice();

        let rows = topic.partitions.iter().map(|partition| {
            let index = partition.index;
            let traffic = load.partitions.get(&partition.index);
            vec![
                json!(index),
                json!(partition.leader),
                json!(traffic.map(|traffic| traffic.in_bytes_per_s)),
                json!(traffic.map(|traffic| traffic.out_bytes_per_s)),
                json!(traffic.map(|_| (100.0 * load.share(index)).round() as u8)),
                json!(traffic.map(|_| load.is_hot(index))),
                json!(load.suggested_partitions()),
            ]
        });
        Ok(rows.collect())
    }

    fn hot_keys(&self, client: &mut BlockingClient) -> anyhow::Result<Vec<Row>> {
        let topic = block_on(client.topic(&self.topic))?;
        let load = block_on(client.topic_load(&topic)).unwrap_or_default();
        let keys = block_on(client.hot_keys(&topic, load.as_ref()))?;
        if keys.is_empty() {
            notice!(
                "no hot keys: no key accounts for a tenth of the newest records of a sampled \
                 partition"
            );
        }
        Ok(keys.iter().map(hot_key_row).collect())
    }

    fn moves(&self, client: &mut BlockingClient) -> anyhow::Result<Vec<Row>> {
        let topic = block_on(client.topic(&self.topic))?;
        let shards = block_on(client.topic_shards(&topic))?.context(shard_moves::NOT_REPORTED)?;
        if shards.moves.is_empty() && !self.cluster_args.has_non_default_format() {
            notice!("{}: {}", self.topic, shard_moves::NO_MOVES);
        }
        Ok(shard_moves::rows(&shards.moves))
    }

    fn configs(&self, client: &mut BlockingClient) -> anyhow::Result<Vec<Row>> {
        // Check that the topic exists, because some brokers return configurations for unknown
        // topics.
        block_on(client.topic(&self.topic))?;

        let entries = block_on(client.configs(&self.topic))?.into_iter();
        let entries = entries.filter(|entry| self.all || entry.is_override);
        let rows = entries.map(|entry| {
            vec![
                json!(entry.name),
                json!(entry.value),
                json!(entry.is_override),
            ]
        });
        Ok(rows.collect())
    }

    /// Returns the topic's `storage.mode`, if the user may read it.
    fn storage_mode(client: &mut BlockingClient, topic: &Topic) -> Option<String> {
        let mut entries = block_on(client.configs(&topic.name)).ok()?.into_iter();
        entries
            .find(|entry| entry.name == STORAGE_MODE_CONFIG)?
            .value
    }

    /// Returns the rows of [`PARTITIONS`]. The rows of a topic that is not tiered end before the
    /// tiered storage columns, or before the shard if `shards` is `None`.
    fn partitions(
        client: &mut BlockingClient,
        topic: &Topic,
        shards: Option<&TopicShards>,
    ) -> anyhow::Result<Vec<Row>> {
        let bounds = block_on(client.bounds(topic))?;
        // Not every broker reports sizes.
        let sizes = block_on(client.sizes()).unwrap_or_default();
        let statuses = block_on(client.remote_statuses(topic));
        let storage_mode = if statuses.is_empty() {
            None
        } else {
            Self::storage_mode(client, topic)
        };

        let rows = topic.partitions.iter().map(|partition| {
            // A partition without a leader has no known offsets.
            let bounds = bounds.get(&partition.index);
            let mut row = vec![
                json!(partition.index),
                json!(partition.leader),
                json!(partition.leader_epoch),
                json!(partition.replicas),
                json!(partition.isr),
                json!(bounds.map(|offsets| offsets.start)),
                json!(bounds.map(|offsets| offsets.end)),
                json!(sizes.get(&TopicPartition::new(
                    Arc::clone(&topic.name),
                    partition.index
                ))),
            ];
            if shards.is_some() || !statuses.is_empty() {
                let shard = shards.and_then(|shards| shards.shards.get(&partition.index));
                row.push(json!(shard));
            }
            if !statuses.is_empty() {
                let remote = statuses.get(&partition.index);
                row.extend([
                    json!(remote.map(|status| status.size_bytes)),
                    json!(remote.map(|status| status.local_log_start)),
                    json!(remote.map(|status| status.end_offset)),
                    json!(remote.map(|status| status.upload_lag_bytes)),
                    json!(remote.map(|status| status.upload_lag_ms)),
                    json!(storage_mode),
                ]);
            }
            row
        });
        Ok(rows.collect())
    }
}

fn hot_key_row(hot: &HotKey) -> Row {
    let text = |key: &[u8]| {
        str::from_utf8(key).map_or_else(|_| key.escape_ascii().to_string(), str::to_owned)
    };
    vec![
        json!(hot.partition),
        json!(hot.key.as_deref().map(text)),
        json!(hot.records),
        json!(hot.sampled),
        json!(hot.records * 100 / hot.sampled),
    ]
}
