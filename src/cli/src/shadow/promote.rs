//! `shadow promote`: stops copying topics and prints the offset at which each partition was promoted.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::bail;
use clap::Args;
use serde_json::json;
use tailwater_client::{ConfigChange, block_on};
use tailwater_metadata::SOURCE_CONFIG;
use tailwater_metadata::shadow_status::{Status, TopicState, TopicStatus};
use tailwater_settings::client::BlockingClient;
use tailwater_settings::interval;
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{Progress, counted, notice};

use super::{copy_of, status};
use crate::NoResponse;
use crate::output::ClusterArgs;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout for the final sync of committed offsets; the source may be unreachable.
const OFFSETS_WAIT_MAX: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub(crate) struct Promote {
    /// Topics to promote
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// First wait until there is no lag, no open transaction and no producer writing to the source
    #[arg(long)]
    until_caught_up: bool,
    /// Required time without writes to the source
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = interval, requires = "until_caught_up")]
    quiet: Duration,
    /// Maximum time to wait; on timeout nothing is promoted
    #[arg(long, value_name = "TIME", default_value = "600s", value_parser = interval, requires = "until_caught_up")]
    timeout: Duration,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const COLUMNS: [Column; 5] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("offset", "first offset that was not copied from the source"),
    Column("leader_epoch", "leader epoch after the promotion"),
    Column(
        "aborted",
        "number of open transactions that the promotion aborted",
    ),
];

impl Promote {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        self.cluster_args
            .show(&COLUMNS, |client| self.promote(client))
    }

    fn promote(&self, client: &mut BlockingClient) -> anyhow::Result<Vec<Row>> {
        if self.until_caught_up {
            self.wait_until_caught_up(client)?;
        }
        let before = status(client)?;
        let mut left = self.named(&before)?;
        left.retain(|of| of.state != TopicState::Promoted);
        for of in &left {
            block_on(client.alter_configs(
                &of.topic,
                &[ConfigChange::Reset(SOURCE_CONFIG.to_owned())],
                false,
            ))?;
            notice!("promoted topic {}", of.topic);
            if of.state == TopicState::Paused {
                notice!(
                    "promoted although {} and its committed offsets were not being copied",
                    of.topic
                );
            } else if of.state == TopicState::Following
                && let Some(reason) = why_not_caught_up(of)
            {
                notice!("promoted although {reason}");
            }
        }
        if before.groups.is_some() {
            left.retain(|of| of.state != TopicState::Paused);
            wait_for_offsets(client, &left)?;
        }
        let mut rows = Vec::new();
        for of in self.named(&status(client)?)? {
            let topic = block_on(client.topic(&of.topic))?;
            for (partition, (offset, aborted)) in topic.partitions.iter().zip(&of.promoted_at) {
                rows.push(vec![
                    json!(of.topic),
                    json!(partition.index),
                    json!(offset),
                    json!(partition.leader_epoch),
                    json!(aborted),
                ]);
            }
        }
        Ok(rows)
    }

    fn named<'a>(&self, status: &'a Status) -> anyhow::Result<Vec<&'a TopicStatus>> {
        self.topics
            .iter()
            .map(|topic| copy_of(status, topic))
            .collect()
    }

    /// Waits until all topics have caught up and the source cluster's end offsets have stayed unchanged for the `quiet`
    /// period.
    fn wait_until_caught_up(&self, client: &mut BlockingClient) -> anyhow::Result<()> {
        notice!(
            "waiting until there is no lag and the source has received no writes for {:?}",
            self.quiet
        );
        let due = Instant::now() + self.timeout;
        let progress = Progress::waiting("catching up");
        let (mut ends, mut since) = (Vec::new(), Instant::now());
        loop {
            let status = status(client)?;
            let mut topics = self.named(&status)?;
            if let Some(paused) = topics.iter().find(|of| of.state == TopicState::Paused) {
                bail!(
                    "{} is not being copied, so it cannot catch up",
                    paused.topic
                );
            }
            topics.retain(|of| of.state == TopicState::Following);
            let why_not = topics.iter().find_map(|of| why_not_caught_up(of));
            let latest: Vec<_> = topics.iter().map(|of| of.source_end).collect();
            if why_not.is_some() || latest != ends {
                (ends, since) = (latest, Instant::now());
            }
            let quiet = || format!("no lag, and no writes for {} s", since.elapsed().as_secs());
            progress.set_status(&why_not.clone().unwrap_or_else(quiet));
            let silent_ms = topics
                .iter()
                .filter_map(|of| of.silent_ms)
                .max()
                .unwrap_or(0);
            if since.elapsed() >= self.quiet + Duration::from_millis(silent_ms) {
                return Ok(());
            }
            if Instant::now() >= due {
                let reason = why_not.unwrap_or_else(|| {
                    "the source is still receiving writes, or is not responding".to_owned()
                });
                return Err(
                    NoResponse(format!("timed out, nothing was promoted: {reason}")).into(),
                );
            }
            sleep(POLL_INTERVAL);
        }
    }
}

fn why_not_caught_up(of: &TopicStatus) -> Option<String> {
    let reason = match (&of.problem, of.lag_records) {
        (Some(problem), _) => format!("is not being copied ({problem})"),
        (None, None) => "has had no response from its source".to_owned(),
        (None, Some(0)) if of.in_transaction => "has an open transaction".to_owned(),
        (None, Some(0)) => return None,
        (None, Some(records)) => format!("is {} behind", counted(records, "record")),
    };
    Some(format!("{} {reason}", of.topic))
}

/// Waits until committed offsets have been synchronized from the source at least once since the promotion.
fn wait_for_offsets(client: &mut BlockingClient, promoted: &[&TopicStatus]) -> anyhow::Result<()> {
    let due = Instant::now() + OFFSETS_WAIT_MAX;
    let progress = Progress::waiting("synchronizing committed offsets");
    loop {
        let status = status(client)?;
        if promoted
            .iter()
            .all(|of| copy_of(&status, &of.topic).is_ok_and(|of| of.offsets_synced))
        {
            return Ok(());
        }
        if Instant::now() >= due {
            let reason = status
                .groups_problem
                .or(status.problem)
                .unwrap_or_else(|| "no response from the source".to_owned());
            drop(progress);
            notice!(
                "the final committed offsets were not synchronized, so groups may consume records again: {reason}"
            );
            return Ok(());
        }
        sleep(POLL_INTERVAL);
    }
}
