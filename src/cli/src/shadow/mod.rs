//! `shadow`: the commands that manage shadow topics.

mod promote;
mod verify;

use anyhow::Context as _;
use clap::Subcommand;
use serde_json::json;
use tailwater_client::block_on;
use tailwater_metadata::shadow_status::{STATUS_CONFIG, Status, TopicState, TopicStatus};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::notice;
use tailwater_terminal::table::{Column, Row};

use super::output::ClusterArgs;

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
