//! `latency`: in which stages the time of requests went.

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};
use tailwater_client::block_on;

use super::Usage;
use super::operators::{Operators, duration, longest};
use super::output::{Column, Output};
use super::target::Target;
use crate::escape::notice;

/// See the module.
#[derive(Debug, Args)]
pub(crate) struct Latency {
    /// The API, by Kafka's name [default: Produce; of the slowest all]
    api: Option<String>,
    /// The percentile, as in p99.9
    #[arg(default_value = "p99")]
    percentile: String,
    /// Of the last so many seconds, up to an hour [default: since the start]
    #[arg(long, value_name = "TIME")]
    last: Option<String>,
    /// Of this shard alone
    #[arg(long)]
    shard: Option<u16>,
    /// The slowest requests of the last minutes instead, each with its client
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "20")]
    slow: Option<usize>,
    /// What this very client measures instead, with so many requests
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "1000", conflicts_with = "slow")]
    probe: Option<u32>,
    #[command(flatten)]
    operators: Operators,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

const STAGES: [Column; 4] = [
    Column("stage", "where the time went"),
    Column(
        "us",
        "how long, on average of the requests at that percentile",
    ),
    Column("share", "of all of it, in percent"),
    Column("took", "drawn"),
];

const SLOW: [Column; 7] = [
    Column("took_us", "how long the request took"),
    Column("api", "what it asked"),
    Column("about", "the partition"),
    Column("client", "its client's name for itself"),
    Column("shard", "where it was"),
    Column("stage", "where most of the time went"),
    Column("stage_us", "how much"),
];

const PROBE: [Column; 2] = [
    Column("percentile", "of the requests"),
    Column("us", "from sending one until its answer was there"),
];

/// Seconds of `1m`, `90`, `1h`.
pub(super) fn seconds(text: &str) -> Result<u64, Usage> {
    let wrong = || Usage(format!("`{text}` is no time: write 30s, 1m or 1h"));
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let count: u64 = digits.parse().map_err(|_| wrong())?;
    let unit = match text.get(digits.len()..) {
        Some("" | "s") => 1,
        Some("m") => 60,
        Some("h") => 3_600,
        _ => return Err(wrong()),
    };
    count.checked_mul(unit).ok_or_else(wrong)
}

/// A bar that begins where the one before has ended.
fn bar(before: u64, nanos: u64, all: u64) -> String {
    const WIDTH: u64 = 40;
    let scaled = |nanos: u64| (nanos * WIDTH).div_ceil(all.max(1));
    let (from, to) = (before * WIDTH / all.max(1), scaled(before + nanos));
    let repeat = |text: &str, count: u64| text.repeat(usize::try_from(count).unwrap_or(0));
    repeat(" ", from) + &repeat("#", to.saturating_sub(from).max(1))
}

/// Stages with their times, in the order in which a request passes them, as rows.
pub(super) fn waterfall(stages: &Value) -> Vec<Vec<Value>> {
    let order = tailwater_shards::Stage::ALL.iter();
    let passed = order
        .filter_map(|stage| Some((stage.name(), stages[stage.name()].as_u64()?)))
        .filter(|(_, nanos)| *nanos > 0);
    let passed: Vec<_> = passed.collect();
    let all: u64 = passed.iter().map(|(_, nanos)| nanos).sum();
    let mut before = 0;
    let mut rows = Vec::new();
    for (name, nanos) in passed {
        let share = (nanos * 100).checked_div(all).unwrap_or(0);
        let drawn = bar(before, nanos, all);
        rows.push(vec![
            json!(name),
            json!(nanos as f64 / 1e3),
            json!(share),
            json!(drawn),
        ]);
        before += nanos;
    }
    rows
}

/// Prints where one request's time went.
pub(super) fn print_waterfall(output: &Output, stages: &Value) -> anyhow::Result<()> {
    output.print(&STAGES, waterfall(stages))
}

impl Latency {
    pub(super) fn run(&self) -> anyhow::Result<()> {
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

    fn stages(&self) -> anyhow::Result<()> {
        let percentile = self.percentile.trim_start_matches('p');
        let api_name = self.api.as_deref().unwrap_or("Produce");
        let mut path = format!("/v1/latency?api={api_name}&percentile={percentile}");
        if let Some(last) = &self.last {
            path += &format!("&last={}", seconds(last)?);
        }
        if let Some(shard) = self.shard {
            path += &format!("&shard={shard}");
        }
        let answer = self.operators.json(&path)?;
        let api = &answer["apis"][0];
        let at = &api["percentiles"][0];
        let Some(requests) = api["requests"].as_u64() else {
            anyhow::bail!("there was no {api_name} in that time");
        };
        let since = match answer["since"]["seconds"].as_u64() {
            Some(seconds) => format!("the last {seconds} s"),
            None => "all since the start".to_owned(),
        };
        let edge = |name: &str| duration(at[name].as_u64().unwrap_or(0));
        notice!(
            "{} requests, {since}; p{percentile} is {} to {}",
            requests,
            edge("from"),
            edge("below")
        );
        print_waterfall(&self.output, &at["stages"])
    }

    fn slow(&self, count: usize) -> anyhow::Result<()> {
        let answer = self.operators.json("/v1/slow")?;
        let slowest = answer["slowest"].as_array().into_iter().flatten();
        let is_wanted = |slow: &&Value| {
            let is_asked = |api: &String| slow["api"] == api.as_str();
            self.shard.is_none_or(|shard| slow["shard"] == shard)
                && self.api.as_ref().is_none_or(is_asked)
        };
        let rows = slowest.filter(is_wanted).take(count).map(|slow| {
            let (stage, nanos) = longest(&slow["stages"]).unwrap_or(("", 0));
            let us = |nanos: u64| json!(nanos / 1_000);
            vec![
                us(slow["took"].as_u64().unwrap_or(0)),
                slow["api"].clone(),
                slow["about"].clone(),
                slow["client"].clone(),
                slow["shard"].clone(),
                json!(stage),
                us(nanos),
            ]
        });
        self.output.print(&SLOW, rows.collect())
    }

    fn probe(&self, count: u32) -> anyhow::Result<()> {
        let mut client = self.target.connect()?;
        let mut took: Vec<Duration> = Vec::new();
        for _ in 0..count.max(1) {
            let began = Instant::now();
            block_on(client.describe(Some(&[])))?;
            took.push(began.elapsed());
        }
        took.sort_unstable();
        let at = |percent: f64| {
            let rank = (percent / 100.0 * took.len() as f64).ceil() as usize;
            took.get(rank.saturating_sub(1))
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
    fn stages_follow_each_other_and_sum_up() {
        let stages = json!({"sync": 600, "check": 100, "write": 300, "nothing": 5});
        let rows = waterfall(&stages);
        let names: Vec<&Value> = rows.iter().map(|row| &row[0]).collect();
        assert_eq!(names, ["check", "write", "sync"]);
        let drawn: Vec<&str> = rows.iter().filter_map(|row| row[3].as_str()).collect();
        assert_eq!(
            drawn,
            [
                "####",
                "    ############",
                "                ########################"
            ]
        );
        assert!(
            waterfall(&json!({"read": 0})).is_empty(),
            "nothing went there"
        );
    }

    #[test]
    fn times_have_units() {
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
}
