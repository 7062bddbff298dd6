//! `check`: one answer for cron and monitoring, with the exit codes of Nagios: 0 well, 1 warning, 2 critical,
//! 3 unknown.

use std::io::Write as _;

use clap::{Args, Subcommand};
use tailwater_client::block_on;

use super::latency::seconds;
use super::operators::{Operators, duration};
use super::output::{Column, Output};
use super::target::Target;

/// What is looked at.
#[derive(Debug, Subcommand)]
pub(crate) enum Check {
    /// How many records a group is behind
    Lag {
        /// The group
        group: String,
        #[command(flatten)]
        bounds: Bounds,
        #[command(flatten)]
        target: Target,
    },
    /// How long requests take, in ms
    Latency {
        /// The percentile, as in p99.9
        #[arg(default_value = "p99.9")]
        percentile: String,
        /// The API, by Kafka's name
        #[arg(long, default_value = "Produce")]
        api: String,
        /// Of the last 5m, say
        #[arg(long, default_value = "5m")]
        last: String,
        #[command(flatten)]
        bounds: Bounds,
        #[command(flatten)]
        operators: Operators,
    },
    /// How full the fullest log directory is, in percent
    Disk {
        #[command(flatten)]
        bounds: Bounds,
        #[command(flatten)]
        target: Target,
    },
    /// Whether clients are served
    Ready {
        #[command(flatten)]
        operators: Operators,
    },
}

/// What is too much.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Bounds {
    /// From here on it is a warning
    #[arg(long, value_name = "N")]
    warn: Option<f64>,
    /// From here on it is critical
    #[arg(long, value_name = "N")]
    crit: Option<f64>,
}

const COLUMNS: [Column; 2] = [
    Column("state", "OK, WARNING, CRITICAL or UNKNOWN"),
    Column("found", "what was found, and behind a bar its figure"),
];

const WELL: u8 = 0;
const WARNING: u8 = 1;
const CRITICAL: u8 = 2;
/// Nothing can be said, as after a mistake in what was asked.
pub(crate) const UNKNOWN: u8 = 3;

impl Bounds {
    fn judge(self, found: f64) -> u8 {
        let is_over = |bound: Option<f64>| bound.is_some_and(|bound| found >= bound);
        match (is_over(self.crit), is_over(self.warn)) {
            (true, _) => CRITICAL,
            (false, true) => WARNING,
            (false, false) => WELL,
        }
    }
}

impl Check {
    /// Prints one line. The exit code.
    pub(super) fn run(&self, output: &Output) -> u8 {
        if output.is_help() {
            return output
                .print(&COLUMNS, Vec::new())
                .map_or(UNKNOWN, |()| WELL);
        }
        let (code, line) = self
            .look()
            .unwrap_or_else(|error| (UNKNOWN, format!("{error:#}")));
        let word = ["OK", "WARNING", "CRITICAL", "UNKNOWN"][usize::from(code)];
        let said = match output.is_chosen() {
            true => output.print(&COLUMNS, vec![vec![word.into(), line.into()]]),
            false => writeln!(
                std::io::stdout(),
                "{word} - {}",
                crate::escape::one_line(&line)
            )
            .map_err(Into::into),
        };
        if said.is_ok() { code } else { UNKNOWN }
    }

    fn look(&self) -> anyhow::Result<(u8, String)> {
        match self {
            Check::Lag {
                group,
                bounds,
                target,
            } => {
                let mut client = target.connect()?;
                let lag = block_on(client.lag(group))?;
                if lag.is_empty() {
                    anyhow::bail!("group {group} has committed nothing");
                }
                let lag: i64 = lag.values().map(|lag| lag.offsets()).sum();
                Ok((
                    bounds.judge(lag as f64),
                    format!("group {group} is {lag} records behind | lag={lag}"),
                ))
            }
            Check::Latency {
                percentile,
                api,
                last,
                bounds,
                operators,
            } => {
                let percentile = percentile.trim_start_matches('p');
                let last = seconds(last)?;
                let path = format!("/v1/latency?api={api}&percentile={percentile}&last={last}");
                let answer = operators.json(&path)?;
                let Some(nanos) = answer["apis"][0]["percentiles"][0]["below"].as_u64() else {
                    return Ok((WELL, format!("there was no {api}")));
                };
                let ms = nanos as f64 / 1e6;
                let shown = duration(nanos);
                let line =
                    format!("p{percentile} of {api} is below {shown} | p{percentile}={ms}ms");
                Ok((bounds.judge(ms), line))
            }
            Check::Disk { bounds, target } => {
                let used = block_on(target.connect()?.fullest_disk())?;
                let Some((broker, used)) = used else {
                    anyhow::bail!("the brokers do not tell how large their disks are");
                };
                let percent = (used * 100.0).round();
                Ok((
                    bounds.judge(percent),
                    format!("broker {broker} has used {percent}% | used={percent}%"),
                ))
            }
            Check::Ready { operators } => {
                let (status, text) = operators.get("/readyz")?;
                let code = match status {
                    200 => WELL,
                    // With a sentence: 503 alone is also what the HTTP client calls an answer that is no HTTP.
                    503 if !text.trim().is_empty() => CRITICAL,
                    _ => anyhow::bail!("no broker answers operators there"),
                };
                Ok((code, text.trim().to_owned()))
            }
        }
    }
}
