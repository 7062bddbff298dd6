//! `topics delete`, `topics deleted` and `topics purge`.
//!
//! A broker with a bucket keeps the uploaded records of a deleted topic for a *grace period*, in
//! which `tailwater restore --topic` can copy them back. A *purge* ends that period.
//!
//! `delete` and `purge` first show the topics with their IDs, and then act on those IDs, because a
//! name may belong to another topic by then.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use clap::Args;
use serde_json::json;
use tailwater_client::{ConfigResource, DeletedTopicListing, block_on};
use tailwater_metadata::config::PROTECTION_CONFIG;
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{Usage, counted, notice};
use uuid::Uuid;

use crate::completions;
use crate::dry_run::Execute;
use crate::output::ClusterArgs;
use crate::topic_changes::change_each;

#[derive(Debug, Args)]
pub(crate) struct Delete {
    /// Topics to delete
    #[arg(required = true, add = completions::topics())]
    topics: Vec<String>,
    /// Delete nothing unless the topic still has this ID, which the dry run shows; repeat it for
    /// several topics
    #[arg(long, value_name = "ID", allow_hyphen_values = true, value_parser = parse_id)]
    topic_id: Vec<Uuid>,
    #[command(flatten)]
    execute: Execute,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ListDeleted {
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Purge {
    /// Former name of the deleted topic
    topic: String,
    /// ID of the topic, if several deleted topics had its name; may be repeated
    #[arg(long, value_name = "ID", allow_hyphen_values = true, value_parser = parse_id)]
    topic_id: Vec<Uuid>,
    /// Purge all deleted topics that had the name
    #[arg(long, conflicts_with = "topic_id")]
    all: bool,
    #[command(flatten)]
    execute: Execute,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const TO_DELETE: [Column; 4] = [
    Column("topic", "topic name"),
    Column("partitions", "partition count"),
    Column("records", "approximate record count, computed from offsets"),
    Column("topic_id", "topic ID, or null if the broker has none"),
];

const RESTORABLE: [Column; 6] = [
    Column("topic", "former name"),
    Column("topic_id", "former topic ID"),
    Column("partitions", "partition count"),
    Column(
        "source",
        "what the bucket has: tiered segments, all records of a diskless topic, or the snapshot \
         of a compacted topic",
    ),
    Column("deleted", "time of the deletion"),
    Column("kept_until", "earliest end of the grace period"),
];

/// Formats a topic ID as Kafka's tools do.
fn id_text(id: Uuid) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(id)
}

/// Parses a topic ID as the commands print it, or as the log and the bucket have it.
fn parse_id(text: &str) -> Result<Uuid, Usage> {
    let from_base64 = || Uuid::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(text).ok()?).ok();
    let id = text.parse().ok().or_else(from_base64);
    id.ok_or_else(|| Usage("expected a topic ID, as the dry run shows it".to_owned()))
}

fn time_text(unix_ms: i64) -> String {
    let time = jiff::Timestamp::from_millisecond(unix_ms).unwrap_or(jiff::Timestamp::MAX);
    format!("{time:.0}")
}

fn restorable_row(topic: &DeletedTopicListing) -> Row {
    vec![
        json!(topic.name),
        json!(id_text(topic.id)),
        json!(topic.partitions),
        json!(topic.source),
        json!(time_text(topic.deleted_ms)),
        json!(time_text(topic.kept_until_ms)),
    ]
}

/// Warns if the broker will reject the deletion of `topic` or of its records. A user who may not
/// describe the topic's configuration gets no warning.
pub(crate) fn warn_if_protected(client: &mut BlockingClient, topic: &str) {
    let resource = ConfigResource::Topic(topic.to_owned());
    let configs = block_on(client.resource_configs(&resource)).unwrap_or_default();
    let entry = configs.get(PROTECTION_CONFIG);
    if entry.and_then(|entry| entry.value.as_deref()) == Some("true") {
        notice!(
            "warning: topic {topic} is protected; to delete its records, first run `tailwater \
             topics alter {topic} -c {PROTECTION_CONFIG}=false`"
        );
    }
}

impl Delete {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let mut ids = BTreeMap::new();
        let rows = |client: &mut BlockingClient| {
            let mut rows = Vec::new();
            for name in &self.topics {
                let topic = block_on(client.topic(name))?;
                ensure!(
                    self.topic_id.is_empty() || self.topic_id.contains(&topic.id),
                    "nothing was deleted, because topic {name} has the ID {}, which --topic-id \
                     does not name; it may have been created again",
                    id_text(topic.id)
                );
                ids.insert(name.as_str(), topic.id);

                let bounds = block_on(client.bounds(&topic))?;
                let records = bounds.values().map(|offsets| offsets.end - offsets.start);
                rows.push(vec![
                    json!(name),
                    json!(topic.partitions.len()),
                    json!(records.sum::<i64>()),
                    json!((!topic.id.is_nil()).then(|| id_text(topic.id))),
                ]);
            }
            Ok(rows)
        };

        let Some(mut client) = self.cluster_args.query(&TO_DELETE, rows)? else {
            return Ok(());
        };
        if !self.execute.is_confirmed() {
            if self.topic_id.is_empty() && !ids.values().any(Uuid::is_nil) {
                let flags = ids
                    .values()
                    .map(|id| format!("--topic-id {}", id_text(*id)));
                notice!(
                    "to spare a topic that is created again meanwhile, also add {}",
                    Vec::from_iter(flags).join(" ")
                );
            }
            for name in &self.topics {
                warn_if_protected(&mut client, name);
            }
            return Ok(());
        }

        change_each("delete", &self.topics, |name| {
            block_on(client.delete_topic_by_id(name, ids[name]))?;
            notice!("deleted topic {name}");
            Ok(())
        })?;

        // Other brokers reject this request, and keep nothing.
        for topic in block_on(client.deleted_topics()).unwrap_or_default() {
            if ids.get(topic.name.as_str()) == Some(&topic.id) {
                notice!(
                    "the uploaded records of {} can be restored until {}; see `tailwater topics \
                     deleted`",
                    topic.name,
                    time_text(topic.kept_until_ms)
                );
            }
        }
        Ok(())
    }
}

impl ListDeleted {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let mut has_topics = false;
        self.cluster_args.show(&RESTORABLE, |client| {
            let topics = block_on(client.deleted_topics())?;
            has_topics = !topics.is_empty();
            Ok(topics.iter().map(restorable_row).collect())
        })?;

        if has_topics {
            notice!(
                "restore one with `tailwater restore URL --topic NAME`, where URL is the brokers' \
                 --remote-storage, or remove it with `tailwater topics purge NAME`"
            );
        }
        Ok(())
    }
}

impl Purge {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let mut topics = Vec::new();
        let rows = |client: &mut BlockingClient| {
            topics = self.select(block_on(client.deleted_topics())?)?;
            Ok(topics.iter().map(restorable_row).collect())
        };
        let Some(mut client) = self.cluster_args.query(&RESTORABLE, rows)? else {
            return Ok(());
        };

        if topics.len() > 1 && self.topic_id.is_empty() && !self.all {
            bail!(
                "nothing was purged, because {} had the name {}; choose with --topic-id, or pass \
                 --all",
                counted(topics.len(), "deleted topic"),
                self.topic
            );
        }
        if self.execute.is_confirmed() {
            for topic in &topics {
                block_on(client.purge_topic(topic))?;
                notice!(
                    "purged topic {} ({}); its objects are being removed from the bucket",
                    topic.name,
                    id_text(topic.id)
                );
            }
        }
        Ok(())
    }

    /// Returns the topics that the arguments name, and fails if one is missing.
    fn select(
        &self,
        mut topics: Vec<DeletedTopicListing>,
    ) -> anyhow::Result<Vec<DeletedTopicListing>> {
        let name = &self.topic;
        topics.retain(|topic| topic.name == *name);
        ensure!(
            !topics.is_empty(),
            "the bucket keeps no deleted topic {name} that you may describe; see `tailwater topics \
             deleted`"
        );

        for id in &self.topic_id {
            ensure!(
                topics.iter().any(|topic| topic.id == *id),
                "no deleted topic {name} has the ID {}; see `tailwater topics deleted`",
                id_text(*id)
            );
        }
        topics.retain(|topic| self.topic_id.is_empty() || self.topic_id.contains(&topic.id));
        Ok(topics)
    }
}
