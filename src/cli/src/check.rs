//! `check`: health checks for cron and monitoring systems, with Nagios exit codes: 0 OK, 1 WARNING,
//! 2 CRITICAL, 3 UNKNOWN.
//!
//! Each check returns an exit code and a message, and [`Check::run`] prints them as one line. The
//! text after a `|` in a message is Nagios performance data: `OK - group billing has a lag of 7
//! records | lag=7`. A check that returns an error is reported as UNKNOWN, and so is one that
//! finds nothing wrong but could not cover every broker. Every check ends within `--timeout`, and
//! names what it could not find out by then.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::time::Duration;

use clap::{Args, Subcommand};
use tailwater_client::{Client, DiskUsage, ErrorCode, Thread, block_on};
use tailwater_metadata::config::BrokerProblem;
use tailwater_settings::client::Target;
use tailwater_settings::interval;
use tailwater_terminal::counted;
use tailwater_terminal::table::Column;

use crate::admin_api::{AdminApiClient, duration};
use crate::cluster::{ExpectedBrokers, NO_CONTROLLER, check_health, lacks_controller};
use crate::deadline::{Deadline, TimedOut};
use crate::groups::unmeasured_partitions;
use crate::latency::seconds;
use crate::nodes::{Node, NodeArgs, query_brokers};
use crate::output::Output;
use crate::unoptimized;

/// One request may take `--timeout` divided by this number. A broker that does not respond then
/// leaves time to check the others.
pub(crate) const REQUESTS_PER_TIMEOUT: u32 = 4;

/// The options of all checks.
#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Maximum time for the whole check. What it has not found out by then is UNKNOWN
    #[arg(long, global = true, value_name = "TIME", default_value = "30s", value_parser = interval)]
    timeout: Duration,
}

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

/// Returns the exit code for `findings`. A known problem outranks an unknown state.
pub(crate) fn worst_code(findings: &[Finding]) -> u8 {
    let mut severities = [CRITICAL, WARNING, UNKNOWN].into_iter();
    let worst = severities.find(|code| findings.iter().any(|finding| finding.code == *code));
    worst.unwrap_or(OK)
}

/// Combines the parts of a check into its result. `performance_data` may be empty.
pub(crate) fn combine(findings: &[Finding], performance_data: &str) -> Finding {
    let texts = Vec::from_iter(findings.iter().map(|finding| &*finding.text));
    let mut text = texts.join("; ");
    if !performance_data.is_empty() {
        text += &format!(" | {performance_data}");
    }
    Finding::new(worst_code(findings), text)
}

/// The `check` subcommands.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum Check {
    /// Check a consumer group's total lag, in records
    ///
    /// The lag covers the partitions in which the group has committed an offset. An offset beyond
    /// the end of its partition is at least a WARNING, because it hides the lag. So are records
    /// that were deleted before the group consumed them, which do not count as lag.
    ///
    /// UNKNOWN: no threshold is reached, but a member has a partition with records and without a
    /// committed offset.
    Lag {
        /// Consumer group
        group: String,
        #[command(flatten)]
        bounds: Thresholds,
        #[command(flatten)]
        target: Target,
    },
    /// Check the request latency of the slowest broker at a percentile, in milliseconds
    ///
    /// A request counts once it has completed or timed out. UNKNOWN: no threshold is reached, but a
    /// broker did not respond or is not ready.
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
    ///
    /// CRITICAL at any percentage: a broker rejects writes because its data or WAL directory is at
    /// --disk-reserve, or a log directory is offline.
    ///
    /// UNKNOWN: a broker could not be checked, for example because it is fenced, or because you
    /// lack the Describe and DescribeConfigs permissions on the cluster.
    Disk {
        #[command(flatten)]
        bounds: Thresholds,
        #[command(flatten)]
        target: Target,
    },
    /// Check the controller, all brokers, all partitions and all links
    ///
    /// CRITICAL: no response, no active controller, a full disk, a bucket conflict, or a partition
    /// that is damaged, offline or below min.insync.replicas, or is diskless and waits for the
    /// bucket. Also a topic that is read-only on both sides of a link, or in an unfinished
    /// switchover or promotion.
    ///
    /// WARNING: a fenced or unreachable broker, an under-replicated partition, bucket errors in the
    /// last minute, a detached bucket, a blocked balancer, fewer brokers than
    /// default.replication.factor, or fewer than three voters among three brokers. Also a failing
    /// link, a held mirror, or a promoted topic whose source has changed or was not reversed.
    /// Also a clock that most nodes do not confirm.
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
        /// Also require that the node's replicas are back in sync and that it can lead diskless
        /// partitions, so that the next node can be restarted. CRITICAL also if a partition is
        /// offline, or is led by the node and below min.insync.replicas
        #[arg(long)]
        in_sync: bool,
        #[command(flatten)]
        admin_api: AdminApiClient,
        #[command(flatten)]
        target: Target,
    },
}

/// Warning and critical thresholds.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Thresholds {
    /// Report WARNING at or above this value
    #[arg(long, value_name = "N", value_parser = threshold)]
    warn: Option<f64>,
    /// Report CRITICAL at or above this value
    #[arg(long, value_name = "N", value_parser = threshold)]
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

/// Parses a threshold. NaN and infinity are rejected, because no value would reach them.
fn threshold(text: &str) -> Result<f64, &'static str> {
    let number = text.parse().ok().filter(|number: &f64| number.is_finite());
    number.ok_or("expected a number")
}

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
    pub(crate) fn run(&self, args: &CheckArgs, output: &Output) -> u8 {
        if output.is_help() {
            return output.print(&COLUMNS, Vec::new()).map_or(UNKNOWN, |()| OK);
        }

        let Finding { code, text: line } = self
            .evaluate(args.timeout)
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

    /// Returns the exit code and the message of the check, within `timeout`.
    fn evaluate(&self, timeout: Duration) -> anyhow::Result<Finding> {
        let subject = match self {
            // This check has several parts, and keeps the time for each of them itself.
            Check::Cluster { .. } => return self.query(timeout),
            Check::Lag { group, .. } => format!("the lag of group {group}"),
            Check::Latency { .. } => "the latency".to_owned(),
            Check::Disk { .. } => "the disks".to_owned(),
            Check::Brokers { .. } => "the brokers".to_owned(),
            Check::Ready { .. } => "the broker's readiness".to_owned(),
        };

        let check = self.clone();
        let pending = Deadline::after(timeout).start(move || check.query(timeout));
        match pending.wait() {
            Err(error) if error.is::<TimedOut>() => {
                anyhow::bail!("{subject} could not be checked ({error})")
            }
            result => result,
        }
    }

    /// Sends the check's requests, each with a part of `timeout`.
    fn query(&self, timeout: Duration) -> anyhow::Result<Finding> {
        let limited = |target: &Target| target.with_default_timeout(timeout / REQUESTS_PER_TIMEOUT);
        match self {
            Check::Lag {
                group,
                bounds,
                target,
            } => check_lag(group, *bounds, &limited(target)),
            Check::Latency {
                percentile,
                api,
                last,
                bounds,
                node_args,
                target,
            } => check_latency(percentile, api, last, *bounds, node_args, &limited(target)),
            Check::Disk { bounds, target } => check_disk(*bounds, &limited(target)),
            Check::Cluster { target } => check_health(target, timeout),
            Check::Brokers { expected, target } => expected.check(&limited(target)),
            Check::Ready {
                in_sync,
                admin_api,
                target,
            } => {
                // The client settings supply only the CA. Checking another node than `-b` names
                // would let a rolling restart continue too early.
                anyhow::ensure!(
                    !target.has_bootstrap_flag(),
                    "this check does not use -b: name the node's admin API with --admin HOST:PORT"
                );
                check_ready(*in_sync, &admin_api.with_tls_of(&limited(target))?)
            }
        }
    }
}

/// Compares a group's total lag with the thresholds.
fn check_lag(group: &str, bounds: Thresholds, target: &Target) -> anyhow::Result<Finding> {
    let mut client = target.connect()?;
    anyhow::ensure!(!lacks_controller(&mut client), NO_CONTROLLER);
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

    // After a log was truncated or replaced, a group can be ahead of it. The lag is then 0 however
    // many records the group has not read.
    let ahead = lags.values().filter(|lag| lag.committed > lag.end).count();
    let unmeasured = unmeasured_partitions(&mut client, group, &lags)?;
    let is_exact = ahead == 0 && unmeasured == 0;

    let lag: i64 = lags.values().map(|lag| lag.offsets()).sum();
    let records = counted(lag, "record");
    let message = if is_exact {
        format!("group {group} has a lag of {records}")
    } else {
        format!("group {group} has an unknown lag of at least {records}")
    };
    let mut findings = vec![Finding::new(bounds.exit_code(lag as f64), message)];
    if unmeasured > 0 {
        let partitions = counted(unmeasured, "assigned partition");
        let message = format!("it has committed no offset in {partitions} with records");
        findings.push(Finding::new(UNKNOWN, message));
    }

    let skipped: i64 = lags.values().map(|lag| lag.skipped()).sum();
    if skipped > 0 {
        let message = format!(
            "the group skips {}, which expired or got deleted before it consumed them; see \
             `tailwater groups lag`",
            counted(skipped, "record")
        );
        findings.push(Finding::new(WARNING, message));
    }

    if ahead > 0 {
        let message = format!(
            "its offset is beyond the end of {}: see `tailwater groups lag`",
            counted(ahead, "partition")
        );
        findings.push(Finding::new(WARNING, message));
    }

    // In performance data, `U` means unknown.
    let value = if is_exact {
        lag.to_string()
    } else {
        "U".to_owned()
    };
    Ok(combine(&findings, &format!("lag={value}")))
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
        anyhow::ensure!(
            response["apis"].is_array(),
            "invalid response from the admin API: `apis` is missing"
        );
        Ok(response["apis"][0]["percentiles"][0]["upper_bound_ns"].as_u64())
    })?;

    let mut findings = Vec::new();
    let mut performance_data = String::new();
    if let Some(&nanos) = latencies.found.iter().flatten().max() {
        let ms = nanos as f64 / 1e6;
        let message = format!("p{percentile} of {api} is below {}", duration(nanos));
        findings.push(Finding::new(bounds.exit_code(ms), message));
        performance_data = format!("p{percentile}={ms}ms");
    } else {
        findings.push(Finding::new(
            OK,
            format!("no {api} requests in this period"),
        ));
    }

    // Only completed requests have a latency, so a node that is stalled or fenced looks idle.
    let unready = nodes.query(Node::why_unready)?;
    for message in unready.found.into_iter().flatten() {
        findings.push(Finding::new(UNKNOWN, message));
    }

    // A node that did not respond may be the slowest. A user who names only some nodes of a cluster
    // has asked for those alone.
    if !latencies.missing.is_empty() {
        let has_all_named = node_args.named(target).is_some_and(|addresses| {
            BTreeSet::from_iter(addresses.split(',').map(str::trim)).len() == latencies.found.len()
        });
        let code = if has_all_named { OK } else { UNKNOWN };
        let message = format!("partial data: {}", latencies.missing.join("; "));
        findings.push(Finding::new(code, message));
    }
    Ok(combine(&findings, &performance_data))
}

/// What a broker reports about its disks.
struct DiskReport {
    /// The usage of its fullest log directory.
    usage: Result<Option<DiskUsage>, tailwater_client::Error>,
    /// Whether it rejects writes for lack of space. The usage does not show that, because the
    /// reserve is not a percentage, and the WAL may be on another disk.
    is_at_reserve: Result<bool, tailwater_client::Error>,
}

/// Compares the usage of the fullest disk, in percent, with the thresholds, and asks each broker
/// whether it still accepts writes.
fn check_disk(bounds: Thresholds, target: &Target) -> anyhow::Result<Finding> {
    let config = target.config()?;
    let mut client = block_on(Client::connect(Thread::default(), config.clone()))?;
    let mut brokers = block_on(client.describe_brokers())?.brokers;
    let fenced = block_on(client.fenced_brokers())?;
    brokers.retain(|id, _| !fenced.contains_key(id));

    let reports = query_brokers(&config, &brokers, |client, id| {
        let configs = block_on(client.broker_configs(id, &[BrokerProblem::CONFIG]));
        Ok(DiskReport {
            usage: block_on(client.disk_usage(id)),
            is_at_reserve: configs.map(|configs| BrokerProblem::DiskFull.is_in(&configs)),
        })
    });

    let mut findings = Vec::new();
    let mut usages = Vec::new();
    for (id, report) in reports {
        match report {
            Ok(report) => {
                findings.extend(report.problem(id));
                usages.extend(report.usage.ok().flatten());
            }
            Err(error) => findings.push(unchecked_broker(id, &error)),
        }
    }
    for id in fenced.into_keys() {
        findings.push(unchecked_broker(id, &"it is fenced"));
    }

    let fullest = usages
        .into_iter()
        .max_by(|first, second| first.used_fraction.total_cmp(&second.used_fraction));
    let Some(fullest) = fullest else {
        anyhow::ensure!(
            !findings.is_empty(),
            "the brokers do not report their disk sizes"
        );
        return Ok(combine(&findings, ""));
    };

    let percent = (fullest.used_fraction * 100.0).round();
    let message = format!("disk of broker {} is {percent}% full", fullest.broker_id);
    findings.push(Finding::new(bounds.exit_code(percent), message));
    Ok(combine(&findings, &format!("used={percent}%")))
}

impl DiskReport {
    /// Returns what is wrong with broker `id` at any threshold, or what could not be checked.
    fn problem(&self, id: i32) -> Option<Finding> {
        match (&self.is_at_reserve, &self.usage) {
            (Ok(true), _) => {
                let message =
                    format!("broker {id} rejects writes: its free space is down to --disk-reserve");
                Some(Finding::new(CRITICAL, message))
            }
            (_, Err(error)) if error.error_code() == Some(ErrorCode::KafkaStorageError) => {
                Some(Finding::new(CRITICAL, error.to_string()))
            }
            (_, Err(error)) | (Err(error), _) => Some(unchecked_broker(id, error)),
            (Ok(false), Ok(_)) => None,
        }
    }
}

fn unchecked_broker(id: i32, reason: &dyn std::fmt::Display) -> Finding {
    Finding::new(
        UNKNOWN,
        format!("broker {id} could not be checked: {reason}"),
    )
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

    // Further lines count the partitions that reject writes, although the node itself is ready.
    if let Some(partitions) = text.strip_prefix("ready\n") {
        let partitions = partitions.replace('\n', "; ");
        let message = format!(
            "the node is in sync, but writes fail; {partitions}; see `tailwater cluster status`"
        );
        return Ok(Finding::new(CRITICAL, message));
    }

    let code = match response.status {
        // Require the body, because another HTTP server may respond with 200 to any path.
        200 if text == "ready" => OK,
        // Require a body, because the HTTP client also reports 503 for a response that is not HTTP.
        503 if !text.is_empty() => CRITICAL,
        _ => anyhow::bail!("unexpected response: this address is not a Tailwater admin API"),
    };
    Ok(Finding::new(code, text))
}
