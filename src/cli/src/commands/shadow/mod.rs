//! `shadow`: what a broker is to copy, and the commands for a broker that does.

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

use super::output::{Column, Question, Row};
use super::target::{Blocking, Target};
use crate::escape::notice;
use crate::settings::{duration, size};

/// Run a broker that copies live topics of any Kafka; see how far they are, verify and promote them
#[derive(Debug, Args)]
pub(crate) struct Source {
    /// Brokers of the source to ask first
    #[arg(long, value_name = "HOST:PORT,...")]
    from: String,
    /// The topics to copy: names, or a regular expression for whole names
    #[arg(long, value_name = "REGEX")]
    topics: Pattern,
    /// The groups whose committed offsets are kept in step [default: none]
    #[arg(long, value_name = "REGEX")]
    groups: Option<Pattern>,
    /// Bytes a second to fetch at most, as 50MiB [default: what source and disk allow]
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<NonZeroU64>,
    /// How often the source is asked for its topics, their configurations and committed offsets
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = time)]
    refresh: Duration,
    /// A file of a client's settings for the source, as Kafka's own tools take
    #[arg(short = 'F', long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// A client's setting for the source: security.protocol, sasl.username, sasl.password=file:PATH
    #[arg(short = 'X', value_name = "KEY=VALUE")]
    setting: Vec<String>,
}

fn rate(text: &str) -> Result<NonZeroU64, String> {
    NonZeroU64::new(size(text.trim_end_matches("/s"))?)
        .ok_or_else(|| "nothing would be copied".to_owned())
}

fn time(text: &str) -> Result<Duration, String> {
    duration(text, Duration::from_millis(100), Duration::from_hours(24))
}

impl Source {
    /// What the broker is told. The error is one sentence.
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

/// What to do with a broker's shadows.
#[derive(Debug, Subcommand)]
pub(crate) enum Shadow {
    /// Show how far each topic is behind its source, or what keeps it from being copied
    Status {
        #[command(flatten)]
        question: Question,
    },
    /// End the copying of topics, for good: producers may write to them from then on
    Promote(promote::Promote),
    /// Compare a topic with its source, batch for batch
    Verify(verify::Verify),
}

const COLUMNS: [Column; 6] = [
    Column("topic", "its name"),
    Column(
        "state",
        "following, paused, promoting, promoted, or refused",
    ),
    Column("partitions", "how many it has here"),
    Column("behind", "offsets that the source has and the copy has not"),
    Column(
        "behind_ms",
        "the age of its newest record while it is behind, or how long the source has been silent",
    ),
    Column(
        "remark",
        "what keeps it from being copied, or what it lacks of its configurations",
    ),
];

impl Shadow {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        match self {
            Shadow::Status { question } => question.show(&COLUMNS, status_rows),
            Shadow::Promote(promote) => promote.run(),
            Shadow::Verify(verify) => verify.run(),
        }
    }
}

fn status_rows(client: &mut Blocking) -> anyhow::Result<Vec<Row>> {
    let status = status(client)?;
    match (&status.source, status.groups) {
        (Some(source), Some(groups)) => notice!("source {source}; groups in step: {groups}"),
        (Some(source), None) => notice!("source {source}"),
        (None, _) => {
            notice!("no source has answered this broker: `tailwater shadow --from` names one")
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
            json!(of.behind_records),
            json!(of.behind_ms),
            json!(of.problem.or(of.note)),
        ]
    };
    Ok(status.topics.into_iter().map(row).collect())
}

fn status(client: &mut Blocking) -> anyhow::Result<Status> {
    let entries = block_on(client.cluster_configs(STATUS_CONFIG))?;
    let told = entries
        .into_iter()
        .find(|entry| entry.name == STATUS_CONFIG)
        .and_then(|entry| entry.value);
    Ok(serde_json::from_str(&told.context(
        "this broker has no shadows: -b names the one that copies, not its source",
    )?)?)
}

/// A topic that is a shadow, or was one.
fn copy_of<'a>(status: &'a Status, topic: &str) -> anyhow::Result<&'a TopicStatus> {
    let found = status
        .topics
        .iter()
        .find(|of| of.topic == topic && of.state != TopicState::Refused);
    found.with_context(|| {
        format!("{topic} is no shadow: `tailwater shadow status` shows which topics are")
    })
}
