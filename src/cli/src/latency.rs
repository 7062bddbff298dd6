//! `latency`: shows request latency broken down by stage.
//!
//! A *stage* is one step in the broker's processing of a request, such as waiting for replication.
//! A *shard* is one of the broker's threads (one per CPU). Each broker times the
//! stages itself, and reports the times through its admin HTTP API.
//!
//! The command has three modes. By default, it queries every node's admin API for a percentile and
//! draws the stages of the slowest node as a waterfall chart. `--slow` lists the slowest recent
//! requests. `--probe` measures round trips from this client, and needs no admin API.
//!
//! The default mode asks `/v1/latency` for one Kafka API and one percentile, so it reads only the
//! first element of each array in the response:
//!
//! ```text
//! {"apis": [{"requests": 900, "percentiles": [
//!     {"lower_bound_ns": ..., "upper_bound_ns": ..., "stages": {"replication": ..., ...}}
//! ]}]}
//! ```

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};
use tailwater_client::block_on;
use tailwater_settings::client::Target;
use tailwater_terminal::table::Column;
use tailwater_terminal::{Usage, counted, notice};

use crate::admin_api::{duration, longest};
use crate::nodes::{Node, NodeArgs, Nodes};
use crate::output::Output;
use crate::unoptimized;

/// Arguments of `latency`.
#[derive(Debug, Args)]
pub(crate) struct Latency {
    /// Kafka API name [default: Produce; with --slow, all APIs]
    api: Option<String>,
    /// Percentile, such as p99.9
    #[arg(default_value = "p99")]
    percentile: String,
    /// Time window, such as 30s or 5m, up to 1h [default: since startup]
    #[arg(long, value_name = "TIME")]
    last: Option<String>,
    /// Only include requests on this shard
    #[arg(long)]
    shard: Option<u16>,
    /// Measure only the Produce requests for this topic, for the next 5 s
    #[arg(long, conflicts_with_all = ["last", "probe"])]
    topic: Option<String>,
    /// Measure only the Produce requests with this client ID, for the next 5 s
    #[arg(long, value_name = "ID", conflicts_with_all = ["last", "probe"])]
    client: Option<String>,
    /// List the N slowest recent requests with their clients instead
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "20")]
    slow: Option<usize>,
    /// Measure round-trip latency from this client with N Metadata requests instead
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "1000", conflicts_with = "slow")]
    probe: Option<u32>,
    #[command(flatten)]
    node_args: NodeArgs,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

const STAGES: [Column; 4] = [
    Column("stage", "request processing stage"),
    Column(
        "duration_us",
        "average time in this stage for requests at the percentile, in microseconds",
    ),
    Column("percent", "percentage of the total latency"),
    Column("chart", "waterfall chart"),
];

const SLOW: [Column; 9] = [
    Column("duration_us", "request latency, in microseconds"),
    Column("api", "Kafka API name"),
    Column("partition", "topic and partition of the request"),
    Column("client", "client ID"),
    Column("broker", "broker that handled the request"),
    Column("shard", "shard that handled the request"),
    Column("stage", "longest stage"),
    Column("stage_us", "time in the longest stage, in microseconds"),
    Column(
        "follower",
        "broker ID of the slowest follower, if the request waited for one",
    ),
];

const PROBE: [Column; 2] = [
    Column("percentile", "percentile of the probe requests"),
    Column("duration_us", "round-trip time, in microseconds"),
];

/// Parses a duration such as `90`, `1m` or `1h` into seconds.
pub(crate) fn seconds(text: &str) -> Result<u64, Usage> {
    let invalid = || {
        Usage(format!(
            "invalid duration `{text}`: expected a value such as 30s, 1m or 1h"
        ))
    };

    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let count: u64 = digits.parse().map_err(|_| invalid())?;
    let unit = match text.get(digits.len()..) {
        Some("" | "s") => 1,
        Some("m") => 60,
        Some("h") => 3_600,
        _ => return Err(invalid()),
    };
    count.checked_mul(unit).ok_or_else(invalid)
}

/// Draws the bar of a stage that starts after `before` nanoseconds and takes `nanos`, on a scale of
/// `all` nanoseconds. The bars of consecutive stages form a waterfall:
///
/// ```text
/// ####
///     ##########
///               ##
/// ```
fn bar(before: u64, nanos: u64, all: u64) -> String {
    const WIDTH: u64 = 40;
    let scaled = |nanos: u64| (nanos * WIDTH).div_ceil(all.max(1));
    let from = before * WIDTH / all.max(1);
    let to = scaled(before + nanos);
    let repeat = |text: &str, count: u64| text.repeat(usize::try_from(count).unwrap_or(0));
    repeat(" ", from) + &repeat("#", to.saturating_sub(from).max(1))
}

/// Returns one table row per stage, in processing order. `stages` is a JSON object that maps each
/// stage's name to its time in nanoseconds. Stages that took no time are left out.
pub(crate) fn waterfall(stages: &Value) -> Vec<Vec<Value>> {
    let order = tailwater_shards_api::Stage::ALL.iter();
    let passed = order
        .filter_map(|stage| Some((stage.name(), stages[stage.name()].as_u64()?)))
        .filter(|(_, nanos)| *nanos > 0);
    let passed: Vec<_> = passed.collect();
    let all: u64 = passed.iter().map(|(_, nanos)| nanos).sum();

    let mut before = 0;
    let mut rows = Vec::new();
    for (name, nanos) in passed {
        let percent = (nanos * 100).checked_div(all).unwrap_or(0);
        let chart = bar(before, nanos, all);
        rows.push(vec![
            json!(name),
            json!(nanos as f64 / 1e3),
            json!(percent),
            json!(chart),
        ]);
        before += nanos;
    }
    rows
}

/// Prints the time spent in each stage as a waterfall chart.
pub(crate) fn print_waterfall(output: &Output, stages: &Value) -> anyhow::Result<()> {
    output.print(&STAGES, waterfall(stages))
}

/// The time that a node's recent slow requests waited for one follower.
#[derive(Debug, PartialEq, Eq)]
struct FollowerWait {
    /// The follower's broker ID.
    follower: i64,
    total_ns: u64,
}

/// Returns the follower with the largest total of `replication` time in a `/v1/slow` response.
/// Counting requests instead would mislead, because some follower is last even when all followers
/// are fast.
fn slowest_follower(response: &Value) -> Option<FollowerWait> {
    let mut totals_ns: BTreeMap<i64, u64> = BTreeMap::new();
    for slow in response["slowest"].as_array()? {
        if let Some(follower) = slow["slowest_follower"].as_i64() {
            let total = totals_ns.entry(follower).or_default();
            *total = total.saturating_add(slow["stages"]["replication"].as_u64().unwrap_or(0));
        }
    }
    let (follower, total_ns) = totals_ns.into_iter().max_by_key(|(_, ns)| *ns)?;
    Some(FollowerWait { follower, total_ns })
}

/// Prints the follower for which a node's recent slow requests waited longest.
fn print_slowest_follower(node: &Node) -> anyhow::Result<()> {
    if let Some(wait) = slowest_follower(&node.api.json("/v1/slow")?) {
        let follower = wait.follower;
        let total = duration(wait.total_ns);
        notice!(
            "the slowest follower was broker {follower}: recent slow requests waited {total} for \
             it in total"
        );
    }
    Ok(())
}

/// Prints the broker's own analysis of its latency: what has changed, and the likely causes with
/// their remedies. Returns whether the broker waits for slow followers.
///
/// A healthy node has findings too. They are printed only for the slowest node.
fn print_diagnosis(node: &Node, query: &str, is_cluster: bool, is_slowest: bool) -> bool {
    const ORDINARY_CAUSES: [&str; 2] = ["none", "long_poll"];
    const FOLLOWER_CAUSES: [&str; 2] = ["slow_follower", "replication"];

    let label = if is_cluster {
        format!("{}: ", node.name())
    } else {
        String::new()
    };
    let diagnosis = match node.api.json(&format!("/v1/diagnosis?{query}")) {
        Ok(diagnosis) => diagnosis,
        Err(error) => {
            notice!("no diagnosis: {label}{error:#}");
            return false;
        }
    };

    if let Some(change) = diagnosis["change"]["summary"].as_str() {
        notice!("change: {label}{change}");
    }

    let mut waits_for_followers = false;
    for finding in diagnosis["findings"].as_array().into_iter().flatten() {
        let text = |field: &str| finding[field].as_str().unwrap_or_default();
        if is_slowest || !ORDINARY_CAUSES.contains(&text("cause")) {
            notice!("diagnosis: {label}{}", text("summary"));
            notice!("remedy: {}", text("remedy"));
        }
        waits_for_followers |= FOLLOWER_CAUSES.contains(&text("cause"));
    }
    waits_for_followers
}

/// Describes the request count and the percentile in a `/v1/latency` response.
fn summary(response: &Value, percentile: &str) -> String {
    let api = &response["apis"][0];
    let since = match response["since"]["seconds"].as_u64() {
        Some(seconds) => format!("in the last {seconds} s"),
        None => "since startup".to_owned(),
    };
    let edge = |name: &str| duration(api["percentiles"][0][name].as_u64().unwrap_or(0));
    format!(
        "{} {since}; p{percentile} is between {} and {}",
        counted(api["requests"].as_u64().unwrap_or(0), "request"),
        edge("lower_bound_ns"),
        edge("upper_bound_ns")
    )
}

impl Latency {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        if self.output.is_help() {
            let columns: &[Column] = match (self.slow, self.probe) {
                (Some(_), _) => &SLOW,
                (None, Some(_)) => &PROBE,
                (None, None) => &STAGES,
            };
            return self.output.print(columns, Vec::new());
        }
        match (self.slow, self.probe) {
            (Some(count), _) => self.slow(count),
            (None, Some(count)) => self.probe(count),
            (None, None) => self.stages(),
        }
    }

    /// Prints the summary of every node, the stages of the slowest node, and the diagnoses.
    fn stages(&self) -> anyhow::Result<()> {
        // The API name is optional, so the first argument may be the percentile: `latency p99.9`.
        let is_percentile = |text: &str| text.trim_start_matches('p').parse::<f64>().is_ok();
        let (api_name, percentile) = match self.api.as_deref() {
            Some(percentile) if is_percentile(percentile) => ("Produce", percentile),
            api => (api.unwrap_or("Produce"), self.percentile.as_str()),
        };
        let percentile = percentile.trim_start_matches('p');

        let mut query = format!("api={api_name}&percentile={percentile}");
        if let Some(last) = &self.last {
            query += &format!("&last={}", seconds(last)?);
        }
        if let Some(shard) = self.shard {
            query += &format!("&shard={shard}");
        }

        // The diagnosis cannot select a topic or client, so it covers the time of their measurement.
        let selection = self.selection();
        let mut diagnosis_query = query.clone();
        if !selection.is_empty() {
            query += &format!("&{selection}");
            diagnosis_query += "&last=5";
        }

        // Print a summary for each node that has handled such requests. `or_warn` prints a warning
        // for each node that did not respond, and keeps the other responses.
        let nodes = self.nodes()?;
        let responses = nodes
            .query(|node| Ok((node, node.api.json(&format!("/v1/latency?{query}"))?)))?
            .or_warn();
        let (responses, without_requests): (Vec<_>, Vec<_>) = responses
            .into_iter()
            .partition(|(_, response)| response["apis"][0]["requests"].is_u64());
        let is_cluster = nodes.found.len() + nodes.missing.len() > 1;
        for (node, response) in &responses {
            if is_cluster {
                notice!("{}: {}", node.name(), summary(response, percentile))
            } else {
                notice!("{}", summary(response, percentile))
            }
        }

        let diagnose_nodes_without_requests = || {
            for (node, _) in &without_requests {
                print_diagnosis(node, &diagnosis_query, is_cluster, false);
            }
        };

        // Break down the latency of the slowest node.
        let percentiles = responses
            .iter()
            .map(|(node, response)| (node, &response["apis"][0]["percentiles"][0]));
        let Some((node, slowest)) =
            percentiles.max_by_key(|(_, entry)| entry["upper_bound_ns"].as_u64())
        else {
            self.print_no_requests(api_name)?;
            // The requests may be stuck, or their clients throttled.
            diagnose_nodes_without_requests();
            return Ok(());
        };

        if responses.len() > 1 {
            notice!("showing the stages of the slowest node, {}", node.name());
        }

        // If the requests waited for replication, name the follower that they waited for.
        if slowest["stages"]["replication"]
            .as_u64()
            .is_some_and(|ns| ns > 0)
        {
            print_slowest_follower(node)?;
        }
        print_waterfall(&self.output, &slowest["stages"])?;

        if !selection.is_empty() {
            notice!("the diagnosis covers all topics and clients");
        }
        let mut waits_for_followers = false;
        for (other, _) in &responses {
            let is_slowest = other.name() == node.name();
            waits_for_followers |= print_diagnosis(other, &diagnosis_query, is_cluster, is_slowest);
        }

        // A node that only follows has no such requests, but knows why it is slow.
        if waits_for_followers {
            diagnose_nodes_without_requests();
        }
        Ok(())
    }

    /// Reports that there were no requests to measure, which is normal on an idle cluster. The JSON
    /// formats print an empty list of stages.
    fn print_no_requests(&self, api_name: &str) -> anyhow::Result<()> {
        if self.topic.is_some() || self.client.is_some() {
            notice!("no Produce requests of this topic or client during the measurement");
        } else if let Some(last) = &self.last {
            notice!("no {api_name} requests in the last {} s", seconds(last)?);
        } else {
            notice!("no {api_name} requests since startup");
        }

        if self.output.is_non_default() {
            self.output.print(&STAGES, Vec::new())?;
        }
        Ok(())
    }

    /// Returns the query parameters of `--topic` and `--client`, or nothing without these.
    fn selection(&self) -> String {
        let mut parameters = form_urlencoded::Serializer::new(String::new());
        if let Some(topic) = &self.topic {
            parameters.append_pair("topic", topic);
        }
        if let Some(client) = &self.client {
            parameters.append_pair("client", client);
        }
        parameters.finish()
    }

    /// Finds the nodes' admin APIs. Prints a warning if a broker was compiled without
    /// optimizations, because the latency of a debug build is not representative.
    fn nodes(&self) -> anyhow::Result<Nodes> {
        self.node_args
            .find(&self.target)
            .inspect(unoptimized::warn_of_nodes)
    }

    /// Prints the `count` slowest recent requests of all nodes.
    fn slow(&self, count: usize) -> anyhow::Result<()> {
        let slowest = self
            .nodes()?
            .query(|node| node.list("/v1/slow", "slowest"))?;
        let mut slowest = slowest.or_warn().concat();
        slowest.sort_by_key(|slow| std::cmp::Reverse(slow["duration_ns"].as_u64()));

        // Apply `--shard`, `--topic`, `--client` and the API name.
        let is_wanted = |slow: &&Value| {
            let is_requested = |api: &String| {
                slow["api"]
                    .as_str()
                    .is_some_and(|name| name.eq_ignore_ascii_case(api))
            };
            let partition = slow["partition"].as_str().unwrap_or_default();
            let topic = partition.rsplit_once('-').map(|(topic, _)| topic);

            self.shard.is_none_or(|shard| slow["shard"] == shard)
                && (self.topic.is_none() || self.topic.as_deref() == topic)
                && (self.client.is_none() || self.client.as_deref() == slow["client"].as_str())
                && self.api.as_ref().is_none_or(is_requested)
        };

        let rows = slowest.iter().filter(is_wanted).take(count).map(|slow| {
            let (stage, nanos) = longest(&slow["stages"]).unwrap_or(("", 0));
            let us = |nanos: u64| json!(nanos / 1_000);
            vec![
                us(slow["duration_ns"].as_u64().unwrap_or(0)),
                slow["api"].clone(),
                slow["partition"].clone(),
                slow["client"].clone(),
                slow["broker"].clone(),
                slow["shard"].clone(),
                json!(stage),
                us(nanos),
                slow["slowest_follower"].clone(),
            ]
        });
        self.output.print(&SLOW, rows.collect())
    }

    /// Sends `count` Metadata requests one after another, and prints percentiles of their
    /// round-trip times.
    fn probe(&self, count: u32) -> anyhow::Result<()> {
        let mut client = self.target.connect()?;

        // Warn if this program or a broker is a debug build, which would inflate the round trips.
        unoptimized::warn_of_client_and_brokers(self.target.config()?);

        let mut round_trips: Vec<Duration> = Vec::new();
        for _ in 0..count.max(1) {
            let began = Instant::now();

            // With an empty list of topics, the Metadata response has only the brokers.
            block_on(client.describe_brokers())?;
            round_trips.push(began.elapsed());
        }

        // Compute the percentiles by the nearest-rank method.
        round_trips.sort_unstable();
        let at = |percent: f64| {
            let rank = (percent / 100.0 * round_trips.len() as f64).ceil() as usize;
            round_trips
                .get(rank.saturating_sub(1))
                .copied()
                .unwrap_or_default()
        };
        let rows = [0.0, 50.0, 99.0, 99.9, 100.0].into_iter().map(|percent| {
            vec![
                json!(format!("p{percent}")),
                json!(at(percent).as_nanos() as f64 / 1e3),
            ]
        });
        self.output.print(&PROBE, rows.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waterfall_orders_stages_and_fills_the_width() {
        let stages = json!({"wal_fsync": 600, "validate": 100, "wal_write": 300, "nothing": 5});
        let rows = waterfall(&stages);
        let names: Vec<&Value> = rows.iter().map(|row| &row[0]).collect();
        assert_eq!(names, ["validate", "wal_write", "wal_fsync"]);
        let chart: Vec<&str> = rows.iter().filter_map(|row| row[3].as_str()).collect();
        assert_eq!(
            chart,
            [
                "####",
                "    ############",
                "                ########################"
            ]
        );
        assert!(
            waterfall(&json!({"read": 0})).is_empty(),
            "stages with zero time are omitted"
        );
    }

    #[test]
    fn durations_parse_and_format_with_units() {
        assert_eq!(
            ["90", "30s", "2m", "1h"].map(|text| seconds(text).unwrap()),
            [90, 30, 120, 3_600]
        );
        assert!(seconds("5x").is_err() && seconds("").is_err());
        assert_eq!(
            [5, 12_345, 99_000_000].map(duration),
            ["5 ns", "12 us", "99 ms"]
        );
    }

    #[test]
    fn slowest_follower_is_chosen_by_time_and_not_by_count() {
        let slow = |id, ns| json!({"slowest_follower": id, "stages": {"replication": ns}});
        let response = json!({"slowest": [slow(2, 900), slow(3, 5), slow(3, 7)]});
        assert_eq!(
            slowest_follower(&response),
            Some(FollowerWait {
                follower: 2,
                total_ns: 900
            })
        );
    }
}
