//! `check`: health checks for cron and monitoring systems, with Nagios exit codes: 0 OK, 1 WARNING,
//! 2 CRITICAL, 3 UNKNOWN.
//!
//! Each check returns an exit code and a message, and [`Check::run`] prints them as one line. The
//! text after a `|` in a message is Nagios performance data: `OK - group billing has a lag of 7
//! records | lag=7`. A check that returns an error is reported as UNKNOWN.

use std::io::Write as _;

use clap::{Args, Subcommand};
use tailwater_client::{DiskUsage, block_on};
use tailwater_settings::client::Target;
use tailwater_terminal::counted;
use tailwater_terminal::table::Column;

use crate::admin_api::{AdminApiClient, duration};
use crate::cluster::{ExpectedBrokers, check_health};
use crate::latency::seconds;
use crate::nodes::NodeArgs;
use crate::output::Output;
use crate::unoptimized;

/// The result of a check, or of one part of it.
pub(crate) struct Finding {
    /// The exit code that the finding calls for. [`OK`] marks a finding that is only informative.
    pub(crate) code: u8,
    pub(crate) text: String,
}

impl Finding {
    pub(crate) fn new(code: u8, text: impl Into<String>) -> Self {
        Self {
            code,
            text: text.into(),
        }
    }
}

/// The `check` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Check {
    /// Check a consumer group's total lag, in records
    Lag {
        /// Consumer group
        group: String,
        #[command(flatten)]
        bounds: Thresholds,
        #[command(flatten)]
        target: Target,
    },
    /// Check the request latency of the slowest broker at a percentile, in milliseconds
    Latency {
        /// Percentile, such as p99.9
        #[arg(default_value = "p99.9")]
        percentile: String,
        /// Kafka API name
        #[arg(long, default_value = "Produce")]
        api: String,
        /// Time window, such as 30s, 5m or 1h
        #[arg(long, default_value = "5m")]
        last: String,
        #[command(flatten)]
        bounds: Thresholds,
        #[command(flatten)]
        node_args: NodeArgs,
        #[command(flatten)]
        target: Target,
    },
    /// Check the disk usage of the fullest log directory, in percent
    Disk {
        #[command(flatten)]
        bounds: Thresholds,
        #[command(flatten)]
        target: Target,
    },
    /// Check the controller, all brokers and all partitions
    ///
    /// CRITICAL: no response, no active controller, a full disk, a bucket conflict, or a partition
    /// that is damaged, offline or below min.insync.replicas, or is diskless and waits for the
    /// bucket.
    ///
    /// WARNING: a fenced or unreachable broker, an under-replicated partition, bucket errors in the
    /// last minute, a detached bucket, a blocked balancer, fewer brokers than
    /// default.replication.factor, or fewer than three voters among three brokers.
    ///
    /// UNKNOWN: something could not be checked, for example because you lack the Describe and
    /// DescribeConfigs permissions on the cluster.
    Cluster {
        #[command(flatten)]
        target: Target,
    },
    /// Check which brokers are running or have replicas, before or after scaling a cluster
    Brokers {
        #[command(flatten)]
        expected: ExpectedBrokers,
        #[command(flatten)]
        target: Target,
    },
    /// Check that the broker is ready to serve clients
    Ready {
        /// Also require that the node's replicas are back in sync, so that the next node can be
        /// restarted
        #[arg(long)]
        in_sync: bool,
        #[command(flatten)]
        admin_api: AdminApiClient,
    },
}

/// Warning and critical thresholds.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Thresholds {
    /// Report WARNING at or above this value
    #[arg(long, value_name = "N")]
    warn: Option<f64>,
    /// Report CRITICAL at or above this value
    #[arg(long, value_name = "N")]
    crit: Option<f64>,
}

const COLUMNS: [Column; 2] = [
    Column("state", "OK, WARNING, CRITICAL or UNKNOWN"),
    Column(
        "message",
        "description of the result, followed by `|` and Nagios performance data",
    ),
];

pub(crate) const OK: u8 = 0;
pub(crate) const WARNING: u8 = 1;
pub(crate) const CRITICAL: u8 = 2;
/// Exit code when the state cannot be determined, including after a usage error.
pub const UNKNOWN: u8 = 3;

impl Thresholds {
    fn exit_code(self, found: f64) -> u8 {
        let is_over = |bound: Option<f64>| bound.is_some_and(|bound| found >= bound);
        if is_over(self.crit) {
            CRITICAL
        } else if is_over(self.warn) {
            WARNING
        } else {
            OK
        }
    }
}

impl Check {
    /// Runs the check, prints one line and returns the exit code.
    pub(crate) fn run(&self, output: &Output) -> u8 {
        if output.is_help() {
            return output.print(&COLUMNS, Vec::new()).map_or(UNKNOWN, |()| OK);
        }

        let Finding { code, text: line } = self
            .evaluate()
            .unwrap_or_else(|error| Finding::new(UNKNOWN, format!("{error:#}")));
        let word = ["OK", "WARNING", "CRITICAL", "UNKNOWN"][usize::from(code)];

        let printed = if output.is_non_default() {
            output.print(&COLUMNS, vec![vec![word.into(), line.into()]])
        } else {
            writeln!(
                std::io::stdout(),
                "{word} - {}",
                tailwater_terminal::one_line(&line)
            )
            .map_err(Into::into)
        };
        if printed.is_ok() { code } else { UNKNOWN }
    }

    /// Returns the exit code and the message of the check.
    fn evaluate(&self) -> anyhow::Result<Finding> {
        match self {
            Check::Lag {
                group,
                bounds,
                target,
            } => check_lag(group, *bounds, target),
            Check::Latency {
                percentile,
                api,
                last,
                bounds,
                node_args,
                target,
            } => check_latency(percentile, api, last, *bounds, node_args, target),
            Check::Disk { bounds, target } => check_disk(*bounds, target),
            Check::Cluster { target } => check_health(target),
            Check::Brokers { expected, target } => expected.check(target),
            Check::Ready { in_sync, admin_api } => check_ready(*in_sync, admin_api),
        }
    }
}

/// Compares a group's total lag with the thresholds.
fn check_lag(group: &str, bounds: Thresholds, target: &Target) -> anyhow::Result<Finding> {
    let mut client = target.connect()?;
    let lags = block_on(client.lag(group))?;
    if lags.is_empty() {
        anyhow::bail!("group {group} has no committed offsets");
    }

    // A share group that cannot write its rejected records to its dead-letter topic is critical,
    // whatever its lag is. The error is ignored, because the group may be of another kind.
    let share_offsets = block_on(client.share_offsets(group)).unwrap_or_default();
    let dead_letter_error = share_offsets
        .into_values()
        .find_map(|partition| partition.status?.dead_letter_error);
    if let Some(error) = dead_letter_error {
        let message = format!("group {group} cannot write its dead letters: {error}");
        return Ok(Finding::new(CRITICAL, message));
    }

    let lag: i64 = lags.values().map(|lag| lag.offsets()).sum();
    let records = counted(lag, "record");
    let message = format!("group {group} has a lag of {records} | lag={lag}");
    Ok(Finding::new(bounds.exit_code(lag as f64), message))
}

/// Compares the slowest broker's latency at `percentile` with the thresholds.
fn check_latency(
    percentile: &str,
    api: &str,
    last: &str,
    bounds: Thresholds,
    node_args: &NodeArgs,
    target: &Target,
) -> anyhow::Result<Finding> {
    let percentile = percentile.trim_start_matches('p');
    let last = seconds(last)?;
    let path = format!("/v1/latency?api={api}&percentile={percentile}&last={last}");

    // Ask every node's admin API, with a warning if a broker is a debug build. The path names one
    // API and one percentile, so each array in the response has at most one element.
    let nodes = node_args.find(target).inspect(unoptimized::warn_of_nodes)?;
    let latencies = nodes.query(|node| {
        let response = node.api.json(&path)?;
        Ok(response["apis"][0]["percentiles"][0]["upper_bound_ns"].as_u64())
    })?;

    // Nodes that did not respond are named in the message, but do not change the state.
    let partial = if latencies.missing.is_empty() {
        String::new()
    } else {
        format!(" (partial data: {})", latencies.missing.join("; "))
    };
    let Some(nanos) = latencies.found.into_iter().flatten().max() else {
        return Ok(Finding::new(
            OK,
            format!("no {api} requests in this period{partial}"),
        ));
    };

    let ms = nanos as f64 / 1e6;
    let shown = duration(nanos);
    let message =
        format!("p{percentile} of {api} is below {shown}{partial} | p{percentile}={ms}ms");
    Ok(Finding::new(bounds.exit_code(ms), message))
}

/// Compares the usage of the fullest disk, in percent, with the thresholds.
fn check_disk(bounds: Thresholds, target: &Target) -> anyhow::Result<Finding> {
    let mut client = target.connect()?;
    let fullest = block_on(client.fullest_disk())?;
    let missing = match block_on(client.fenced_brokers())?.len() {
        0 => String::new(),
        fenced => format!(", not counting {}", counted(fenced, "fenced broker")),
    };
    let Some(DiskUsage {
        broker_id: broker,
        used_fraction,
    }) = fullest
    else {
        anyhow::bail!("the brokers do not report their disk sizes");
    };

    let percent = (used_fraction * 100.0).round();
    let message = format!("disk of broker {broker} is {percent}% full{missing} | used={percent}%");
    Ok(Finding::new(bounds.exit_code(percent), message))
}

/// Queries the readiness endpoint of the admin API.
fn check_ready(in_sync: bool, admin_api: &AdminApiClient) -> anyhow::Result<Finding> {
    let path = if in_sync {
        "/readyz/in-sync"
    } else {
        "/readyz"
    };
    let response = admin_api.get(path)?;
    let text = response.body.trim();
    let code = match response.status {
        200 => OK,
        // Require a body, because the HTTP client also reports 503 for a response that is not HTTP.
        503 if !text.is_empty() => CRITICAL,
        _ => anyhow::bail!("unexpected response: this address is not a Tailwater admin API"),
    };
    Ok(Finding::new(code, text))
}
