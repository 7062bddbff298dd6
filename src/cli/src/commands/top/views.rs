//! `top`: live broker activity and the sources of latency.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write as _};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use tailwater_client::block_on;

use super::admin_api::{AdminApiClient, longest, shard_values, us};
use super::groups;
use super::output::{Column, Output};
use super::target::Target;

/// The grouping of the rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum GroupBy {
    Shard,
    Stage,
    Partition,
    Client,
    Group,
}

/// Arguments of `top`.
#[derive(Debug, Args)]
pub(crate) struct Top {
    /// Show one row per shard, stage, partition, client or group
    #[arg(long, value_enum, default_value = "shard")]
    by: GroupBy,
    /// Kafka API whose latency is shown
    #[arg(long, default_value = "Produce")]
    api: String,
    /// Print once and exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    admin_api: AdminApiClient,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

/// Arguments of `partitions`, which is the same as `top --by partition --once`.
#[derive(Debug, Args)]
pub(crate) struct Partitions {
    #[command(flatten)]
    admin_api: AdminApiClient,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

impl Partitions {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let top = Top {
            by: GroupBy::Partition,
            api: String::new(),
            once: true,
            admin_api: self.admin_api.clone(),
            output: self.output.clone(),
            target: self.target.clone(),
        };
        top.run()
    }
}

/// The time window for latencies, in seconds.
const WINDOW_SECONDS: u64 = 10;

const SHARDS: [Column; 9] = [
    Column("shard", "shard number"),
    Column(
        "busy_pct",
        "percentage of the last second that the shard was busy",
    ),
    Column(
        "requests_per_s",
        "request rate over about the last ten seconds",
    ),
    Column("p50_us", "median latency, in microseconds"),
    Column("p99_us", "99th percentile latency, in microseconds"),
    Column("p999_us", "99.9th percentile latency, in microseconds"),
    Column("p99_stage", "longest stage of the requests at p99"),
    Column(
        "stalls",
        "number of times since startup that a task blocked the shard for more than 10 ms",
    ),
    Column(
        "budget_pct",
        "percentage of the broker's latency error budget that remains (requires --latency-target)",
    ),
];

const STAGES: [Column; 4] = [
    Column("stage", "request processing stage"),
    Column(
        "p50_us",
        "average time in this stage for requests at the median, in microseconds",
    ),
    Column(
        "p99_us",
        "average time in this stage for requests at p99, in microseconds",
    ),
    Column(
        "p999_us",
        "average time in this stage for requests at p99.9, in microseconds",
    ),
];

const PARTITIONS: [Column; 8] = [
    Column("partition", "topic and partition number"),
    Column("shard", "shard that owns the partition"),
    Column("records_per_s", "records produced in the last second"),
    Column("bytes_in_per_s", "bytes produced in the last second"),
    Column("bytes_out_per_s", "bytes fetched in the last second"),
    Column("size_bytes", "partition size"),
    Column(
        "slow_requests",
        "number of recent slow requests for this partition",
    ),
    Column(
        "max_us",
        "latency of the slowest of those requests, in microseconds",
    ),
];

const CLIENTS: [Column; 6] = [
    Column("client", "client ID"),
    Column(
        "slow_requests",
        "number of recent slow requests from this client",
    ),
    Column(
        "max_us",
        "latency of the client's slowest request, in microseconds",
    ),
    Column("stage", "longest stage of the slowest request"),
    Column("partition", "partition of the slowest request"),
    Column("requests_per_s", "requests in the last second"),
];

const GROUPS: [Column; 5] = [
    Column("group", "group ID"),
    Column("state", "group state: Stable, Empty, ..."),
    Column("lag", "total lag, in offsets"),
    Column(
        "lag_seconds",
        "age of the oldest unconsumed record, in seconds",
    ),
    Column("partitions", "number of partitions with committed offsets"),
];

type Rows = Vec<Vec<Value>>;

impl Top {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let columns: &[Column] = match self.by {
            GroupBy::Shard => &SHARDS,
            GroupBy::Stage => &STAGES,
            GroupBy::Partition => &PARTITIONS,
            GroupBy::Client => &CLIENTS,
            GroupBy::Group => &GROUPS,
        };
        if self.output.is_help() {
            return self.output.print(columns, Vec::new());
        }
        if !self.once {
            self.output.check_repeatable()?;
        }
        let clears = std::io::stdout().is_terminal() && !self.once;
        loop {
            let began = Instant::now();
            let rows = match self.by {
                GroupBy::Shard => self.shards()?,
                GroupBy::Stage => self.stages()?,
                GroupBy::Partition => self.partitions()?,
                GroupBy::Client => self.clients()?,
                GroupBy::Group => self.groups()?,
            };
            if clears {
                // Move the cursor to the top and clear the screen.
                std::io::stdout().write_all(b"\x1b[H\x1b[J")?;
            }
            self.output.print(columns, rows)?;
            if self.once {
                return Ok(());
            }
            std::thread::sleep(Duration::from_secs(1).saturating_sub(began.elapsed()));
        }
    }

    /// Returns the API's recent request rate per second and its latency percentiles.
    fn latency(&self, shard: Option<usize>) -> anyhow::Result<(u64, Vec<Value>)> {
        let mut path = format!(
            "/v1/latency?api={}&percentile=50,99,99.9&last={WINDOW_SECONDS}",
            self.api
        );
        if let Some(shard) = shard {
            path += &format!("&shard={shard}");
        }
        let response = self.admin_api.json(&path)?;
        let of = &response["apis"][0];
        let seconds = response["since"]["seconds"]
            .as_u64()
            .unwrap_or(WINDOW_SECONDS)
            .max(1);
        let requests = of["requests"].as_u64().unwrap_or(0);
        let percentiles = of["percentiles"].as_array().cloned().unwrap_or_default();
        Ok((requests / seconds, percentiles))
    }

    fn shards(&self) -> anyhow::Result<Rows> {
        let (_, metrics) = self.admin_api.get("/metrics")?;
        let busy = shard_values(&metrics, "tailwater_shard_utilization_ratio");
        let stalls = shard_values(&metrics, "tailwater_reactor_stalls_total");
        let budget = self.admin_api.json("/v1/shards")?["error_budget_remaining"].as_f64();
        let budget = budget.map(|left| (left * 100.0).round() as i64);
        let row = |(shard, (busy, stalls)): (usize, (f64, f64))| {
            let (rate, at) = self.latency(Some(shard))?;
            let below = |index: usize| {
                at.get(index)
                    .map_or(Value::Null, |at| us(&at["upper_bound_ns"]))
            };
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
            let of = |index: usize| {
                at.get(index)
                    .map_or(Value::Null, |at| us(&at["stages"][stage]))
            };
            vec![json!(stage), of(0), of(1), of(2)]
        });
        Ok(rows
            .filter(|row| row.iter().skip(1).any(|us| !us.is_null()))
            .collect())
    }

    /// Returns the slowest requests, grouped by the field `name`.
    fn slowest(&self, name: &str) -> anyhow::Result<BTreeMap<String, Vec<Value>>> {
        let response = self.admin_api.json("/v1/slow")?;
        let mut by: BTreeMap<String, Vec<Value>> = BTreeMap::new();
        for slow in response["slowest"].as_array().into_iter().flatten() {
            let of = slow[name].as_str().unwrap_or_default().to_owned();
            by.entry(of).or_default().push(slow.clone());
        }
        Ok(by)
    }

    fn clients(&self) -> anyhow::Result<Rows> {
        let (mut slowest, mut rates) = (self.slowest("client")?, BTreeMap::<_, u64>::new());
        let connections = self.admin_api.json("/v1/connections")?;
        for one in connections["connections"].as_array().into_iter().flatten() {
            let client = one["client"].as_str().unwrap_or_default();
            slowest.entry(client.to_owned()).or_default();
            *rates.entry(client).or_default() +=
                one["per_second"]["requests"].as_u64().unwrap_or(0);
        }
        let rows = slowest.into_iter().map(|(client, slow)| {
            let worst = slow.first().cloned().unwrap_or_default();
            let stage = longest(&worst["stages"]).map(|(stage, _)| stage);
            vec![
                json!(client),
                json!(slow.len()),
                us(&worst["duration_ns"]),
                json!(stage),
                worst["partition"].clone(),
                json!(rates.get(&*client).unwrap_or(&0)),
            ]
        });
        let mut rows: Rows = rows.collect();
        rows.sort_by_key(|row| std::cmp::Reverse(row[2].as_u64()));
        Ok(rows)
    }

    fn partitions(&self) -> anyhow::Result<Rows> {
        let response = self.admin_api.json("/v1/partitions")?;
        let rows = response["partitions"].as_array().into_iter().flatten();
        let rows = rows.map(|one| {
            let rates = &one["per_second"];
            vec![
                one["partition"].clone(),
                one["shard"].clone(),
                rates["records"].clone(),
                rates["bytes_in"].clone(),
                rates["bytes_out"].clone(),
                one["size_bytes"].clone(),
                one["slow_requests"].clone(),
                us(&one["max_duration_ns"]),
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
            let lag_seconds = groups::lag_seconds(self.target.connect()?, &lag)?;
            let longest = lag_seconds.into_values().reduce(f64::max);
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
