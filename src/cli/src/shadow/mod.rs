//! `shadow`: the options that select what a broker copies, and the commands that manage shadow topics.

mod promote;
mod verify;

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use serde_json::json;
use tailwater_client::block_on;
use tailwater_shadow::{Pattern, STATUS_CONFIG, ShadowConfig, Status, TopicState, TopicStatus};

use super::output::{ClusterArgs, Column, Row};
use super::target::{BlockingClient, Target};
use crate::escape::notice;
use crate::settings::{duration, size};

/// Run a broker that mirrors topics from another Kafka cluster, or monitor, verify and promote those topics
#[derive(Debug, Args)]
pub(crate) struct Source {
    /// Bootstrap servers of the source cluster
    #[arg(long, value_name = "HOST:PORT,...")]
    from: String,
    /// Topics to copy: comma-separated names, or a regular expression that matches whole names
    #[arg(long, value_name = "REGEX")]
    topics: Pattern,
    /// Consumer groups whose committed offsets are synchronized [default: none]
    #[arg(long, value_name = "REGEX")]
    groups: Option<Pattern>,
    /// Maximum bytes fetched per second, such as 50MiB [default: unlimited]
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<NonZeroU64>,
    /// Interval for synchronizing topics, configurations and committed offsets from the source
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = time)]
    refresh: Duration,
    /// Client properties file for the source cluster, as used by Kafka's tools
    #[arg(short = 'F', long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// Client property for the source cluster, e.g. security.protocol, sasl.username, sasl.password=file:PATH
    #[arg(short = 'X', value_name = "KEY=VALUE")]
    setting: Vec<String>,
}

fn rate(text: &str) -> Result<NonZeroU64, String> {
    NonZeroU64::new(size(text.trim_end_matches("/s"))?)
        .ok_or_else(|| "the rate must be greater than 0".to_owned())
}

fn time(text: &str) -> Result<Duration, String> {
    duration(text, Duration::from_millis(100), Duration::from_hours(24))
}

impl Source {
    /// Builds the broker's shadow configuration. The error is a message for the user.
    pub(crate) fn config(self) -> Result<ShadowConfig, String> {
        let target = Target::named(&self.from, self.command_config.as_deref(), &self.setting);
        Ok(ShadowConfig {
            source: target.config().map_err(|error| format!("{error:#}"))?,
            topics: self.topics,
            groups: self.groups,
            bytes_per_s: self.rate,
            refresh: self.refresh,
        })
    }
}

/// The `shadow` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Shadow {
    /// Show each shadow topic's state, lag and errors
    Status {
        #[command(flatten)]
        cluster_args: ClusterArgs,
    },
    /// Permanently stop copying topics and make them writable
    Promote(promote::Promote),
    /// Compare a shadow topic with its source, batch by batch
    Verify(verify::Verify),
}

const COLUMNS: [Column; 6] = [
    Column("topic", "topic name"),
    Column(
        "state",
        "following, paused, promoting, promoted or rejected",
    ),
    Column("partitions", "local partition count"),
    Column("lag", "number of offsets not yet copied from the source"),
    Column(
        "lag_ms",
        "age of the newest copied record while lagging, or time since the source last responded",
    ),
    Column(
        "message",
        "error that prevents copying, or source configurations that were not applied",
    ),
];

impl Shadow {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        match self {
            Shadow::Status { cluster_args } => cluster_args.show(&COLUMNS, status_rows),
            Shadow::Promote(promote) => promote.run(),
            Shadow::Verify(verify) => verify.run(),
        }
    }
}

fn status_rows(client: &mut BlockingClient) -> anyhow::Result<Vec<Row>> {
    let status = status(client)?;
    match (&status.source, status.groups) {
        (Some(source), Some(groups)) => notice!("source {source}; groups synchronized: {groups}"),
        (Some(source), None) => notice!("source {source}"),
        (None, _) => {
            notice!(
                "no response from a source cluster; the source is set with `tailwater shadow --from`"
            )
        }
    }
    for problem in status.problem.iter().chain(&status.groups_problem) {
        notice!("{problem}");
    }
    let row = |of: TopicStatus| {
        vec![
            json!(of.topic),
            json!(of.state),
            json!(of.partitions),
            json!(of.lag_records),
            json!(of.lag_ms),
            json!(of.problem.or(of.note)),
        ]
    };
    Ok(status.topics.into_iter().map(row).collect())
}

fn status(client: &mut BlockingClient) -> anyhow::Result<Status> {
    let entries = block_on(client.cluster_configs(STATUS_CONFIG))?;
    let status_json = entries
        .into_iter()
        .find(|entry| entry.name == STATUS_CONFIG)
        .and_then(|entry| entry.value);
    Ok(serde_json::from_str(&status_json.context(
        "this broker has no shadow topics: -b must name the shadow broker, not its source",
    )?)?)
}

/// Returns the status of a current or promoted shadow topic.
fn copy_of<'a>(status: &'a Status, topic: &str) -> anyhow::Result<&'a TopicStatus> {
    let found = status
        .topics
        .iter()
        .find(|of| of.topic == topic && of.state != TopicState::Rejected);
    found.with_context(|| format!("{topic} is not a shadow topic: see `tailwater shadow status`"))
}
