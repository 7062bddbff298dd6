//! `top`: what the broker does now, and who makes whom wait.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write as _};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use tailwater_client::block_on;

use super::groups;
use super::operators::{Operators, longest, of_shards, us};
use super::output::{Column, Output};
use super::target::Target;

/// What a line is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum By {
    Shard,
    Stage,
    Partition,
    Client,
    Group,
}

/// See the module.
#[derive(Debug, Args)]
pub(crate) struct Top {
    /// What a line is about
    #[arg(long, value_enum, default_value = "shard")]
    by: By,
    /// Latencies of this API, by Kafka's name
    #[arg(long, default_value = "Produce")]
    api: String,
    /// Print once and end
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    operators: Operators,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

/// `partitions`: the same as `top --by partition --once`.
#[derive(Debug, Args)]
pub(crate) struct Partitions {
    #[command(flatten)]
    operators: Operators,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

impl Partitions {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let top = Top {
            by: By::Partition,
            api: String::new(),
            once: true,
            operators: self.operators.clone(),
            output: self.output.clone(),
            target: self.target.clone(),
        };
        top.run()
    }
}

/// What latencies are taken of, in seconds.
const LAST: u64 = 10;

const SHARDS: [Column; 9] = [
    Column("shard", "its number"),
    Column("busy", "how much of the last second it worked, in percent"),
    Column("requests", "a second, of the last ten or some more"),
    Column("p50_us", "half of them took no longer"),
    Column("p99_us", "99 of 100"),
    Column("p999_us", "999 of 1,000"),
    Column("tail", "the stage that took most of those at p99"),
    Column(
        "stalls",
        "tasks that held the shard for more than 10 ms, since the start",
    ),
    Column(
        "budget",
        "of the broker's error budget, what is left, in percent: with --latency-target",
    ),
];

const STAGES: [Column; 4] = [
    Column("stage", "where requests spend time"),
    Column("p50_us", "of those at the median, on average"),
    Column("p99_us", "of those at p99"),
    Column("p999_us", "of those at p99.9"),
];

const PARTITIONS: [Column; 8] = [
    Column("partition", "its topic and index"),
    Column("shard", "which owns it"),
    Column("records", "so many came in the last second"),
    Column("in", "bytes that came in the last second"),
    Column("out", "bytes that were read in the last second"),
    Column("size", "bytes that it holds"),
    Column(
        "slow",
        "of the slowest requests of the last minutes, those about it",
    ),
    Column("worst_us", "the slowest of them"),
];

const CLIENTS: [Column; 6] = [
    Column("client", "its name for itself"),
    Column(
        "slow",
        "of the slowest requests of the last minutes, its own",
    ),
    Column("worst_us", "the slowest of them"),
    Column("stage", "where most of its time went"),
    Column("about", "the partition"),
    Column("rate", "its requests in the last second"),
];

const GROUPS: [Column; 5] = [
    Column("group", "its name"),
    Column("state", "Stable, Empty, ..."),
    Column("lag", "records that are there and not committed, about"),
    Column(
        "behind",
        "seconds since the first record that is not read came",
    ),
    Column("partitions", "those that it has committed offsets of"),
];

type Rows = Vec<Vec<Value>>;

impl Top {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let columns: &[Column] = match self.by {
            By::Shard => &SHARDS,
            By::Stage => &STAGES,
            By::Partition => &PARTITIONS,
            By::Client => &CLIENTS,
            By::Group => &GROUPS,
        };
        if self.output.is_help() {
            return self.output.print(columns, Vec::new());
        }
        if !self.once {
            self.output.may_repeat()?;
        }
        let clears = std::io::stdout().is_terminal() && !self.once;
        loop {
            let began = Instant::now();
            let rows = match self.by {
                By::Shard => self.shards()?,
                By::Stage => self.stages()?,
                By::Partition => self.partitions()?,
                By::Client => self.clients()?,
                By::Group => self.groups()?,
            };
            if clears {
                // Home, and nothing below.
                std::io::stdout().write_all(b"\x1b[H\x1b[J")?;
            }
            self.output.print(columns, rows)?;
            if self.once {
                return Ok(());
            }
            std::thread::sleep(Duration::from_secs(1).saturating_sub(began.elapsed()));
        }
    }

    /// The API's requests of the last seconds: how many a second, and the percentiles.
    fn latency(&self, shard: Option<usize>) -> anyhow::Result<(u64, Vec<Value>)> {
        let mut path = format!(
            "/v1/latency?api={}&percentile=50,99,99.9&last={LAST}",
            self.api
        );
        if let Some(shard) = shard {
            path += &format!("&shard={shard}");
        }
        let answer = self.operators.json(&path)?;
        let of = &answer["apis"][0];
        let seconds = answer["since"]["seconds"].as_u64().unwrap_or(LAST).max(1);
        let requests = of["requests"].as_u64().unwrap_or(0);
        let percentiles = of["percentiles"].as_array().cloned().unwrap_or_default();
        Ok((requests / seconds, percentiles))
    }

    fn shards(&self) -> anyhow::Result<Rows> {
        let (_, metrics) = self.operators.get("/metrics")?;
        let busy = of_shards(&metrics, "tailwater_shard_utilisation_ratio");
        let stalls = of_shards(&metrics, "tailwater_loop_stalls_total");
        let budget = self.operators.json("/v1/shards")?["budget"].as_f64();
        let budget = budget.map(|left| (left * 100.0).round() as i64);
        let row = |(shard, (busy, stalls)): (usize, (f64, f64))| {
            let (rate, at) = self.latency(Some(shard))?;
            let below = |place: usize| at.get(place).map_or(Value::Null, |at| us(&at["below"]));
            let tail = at.get(1).and_then(|at| longest(&at["stages"]));
            Ok(vec![
                json!(shard),
                json!((busy * 100.0).round() as u64),
                json!(rate),
                below(0),
                below(1),
                below(2),
                json!(tail.map(|(stage, _)| stage)),
                json!(stalls as u64),
                json!(budget),
            ])
        };
        busy.into_iter().zip(stalls).enumerate().map(row).collect()
    }

    fn stages(&self) -> anyhow::Result<Rows> {
        let (_, at) = self.latency(None)?;
        let stages = tailwater_shards::Stage::ALL
            .iter()
            .map(|stage| stage.name());
        let rows = stages.map(|stage| {
            let of = |place: usize| {
                at.get(place)
                    .map_or(Value::Null, |at| us(&at["stages"][stage]))
            };
            vec![json!(stage), of(0), of(1), of(2)]
        });
        Ok(rows
            .filter(|row| row.iter().skip(1).any(|us| !us.is_null()))
            .collect())
    }

    /// The slowest requests by what `name` says of them.
    fn slowest(&self, name: &str) -> anyhow::Result<BTreeMap<String, Vec<Value>>> {
        let answer = self.operators.json("/v1/slow")?;
        let mut by: BTreeMap<String, Vec<Value>> = BTreeMap::new();
        for slow in answer["slowest"].as_array().into_iter().flatten() {
            let of = slow[name].as_str().unwrap_or_default().to_owned();
            by.entry(of).or_default().push(slow.clone());
        }
        Ok(by)
    }

    fn clients(&self) -> anyhow::Result<Rows> {
        let (mut slowest, mut rates) = (self.slowest("client")?, BTreeMap::<_, u64>::new());
        let connections = self.operators.json("/v1/connections")?;
        for one in connections["connections"].as_array().into_iter().flatten() {
            let client = one["client"].as_str().unwrap_or_default();
            slowest.entry(client.to_owned()).or_default();
            *rates.entry(client).or_default() += one["a_second"]["requests"].as_u64().unwrap_or(0);
        }
        let rows = slowest.into_iter().map(|(client, slow)| {
            let worst = slow.first().cloned().unwrap_or_default();
            let stage = longest(&worst["stages"]).map(|(stage, _)| stage);
            vec![
                json!(client),
                json!(slow.len()),
                us(&worst["took"]),
                json!(stage),
                worst["about"].clone(),
                json!(rates.get(&*client).unwrap_or(&0)),
            ]
        });
        let mut rows: Rows = rows.collect();
        rows.sort_by_key(|row| std::cmp::Reverse(row[2].as_u64()));
        Ok(rows)
    }

    fn partitions(&self) -> anyhow::Result<Rows> {
        let answer = self.operators.json("/v1/partitions")?;
        let rows = answer["partitions"].as_array().into_iter().flatten();
        let rows = rows.map(|one| {
            let rates = &one["a_second"];
            vec![
                one["partition"].clone(),
                one["shard"].clone(),
                rates["records"].clone(),
                rates["appended"].clone(),
                rates["read"].clone(),
                one["size"].clone(),
                one["slow"].clone(),
                us(&one["worst"]),
            ]
        });
        let mut rows: Rows = rows.collect();
        rows.sort_by_key(|row| std::cmp::Reverse((row[2].as_i64(), row[7].as_u64())));
        Ok(rows)
    }

    fn groups(&self) -> anyhow::Result<Rows> {
        let mut client = self.target.connect()?;
        let mut rows = Rows::new();
        for group in block_on(client.list_groups())? {
            let lag = block_on(client.lag(&group.group))?;
            let behind = groups::behind(self.target.connect()?, &lag)?;
            let longest = behind.into_values().reduce(f64::max);
            rows.push(vec![
                json!(group.group),
                json!(group.state),
                json!(lag.values().map(|lag| lag.offsets()).sum::<i64>()),
                json!(longest),
                json!(lag.len()),
            ]);
        }
        rows.sort_by_key(|row| std::cmp::Reverse(row[2].as_i64()));
        Ok(rows)
    }
}
