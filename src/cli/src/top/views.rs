//! The tables of `top`, and the queries that fill them.

use std::collections::BTreeMap;

use clap::ValueEnum;
use serde_json::{Value, json};
use tailwater_client::block_on;
use tailwater_settings::client::Target;
use tailwater_terminal::table::Column;

use crate::admin_api::{AdminApiClient, longest, shard_values, us};
use crate::groups;
use crate::unoptimized;

/// A table, named after what each of its rows describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum View {
    Shard,
    Stage,
    Topic,
    Partition,
    Client,
    Group,
}

impl View {
    pub(super) fn columns(self) -> &'static [Column] {
        match self {
            View::Shard => &SHARDS,
            View::Stage => &STAGES,
            View::Topic => &TOPICS,
            View::Partition => &PARTITIONS,
            View::Client => &CLIENTS,
            View::Group => &GROUPS,
        }
    }
}

/// The time window for latencies, in seconds.
pub(super) const WINDOW_SECONDS: u64 = 10;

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

const TOPICS: [Column; 7] = [
    Column("topic", "topic name"),
    Column("partitions", "number of its partitions on this broker"),
    Column("records_per_s", "records produced in the last second"),
    Column("bytes_in_per_s", "bytes produced in the last second"),
    Column("bytes_out_per_s", "bytes fetched in the last second"),
    Column("size_bytes", "size of those partitions"),
    Column(
        "slow_requests",
        "number of recent slow requests for this topic",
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

pub(super) type Rows = Vec<Vec<Value>>;

/// The totals of a broker at one time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) records_per_s: u64,
    pub(super) bytes_in_per_s: u64,
    pub(super) bytes_out_per_s: u64,
    /// The request rate of the selected API.
    pub(super) requests_per_s: u64,
    /// The median and 99th percentile latency of that API, unless it had no requests.
    pub(super) p50_us: Option<u64>,
    pub(super) p99_us: Option<u64>,
    pub(super) is_unoptimized: bool,
}

/// The totals, and the tables that come from the same response.
#[derive(Debug, Default)]
pub(super) struct Sample {
    pub(super) totals: Totals,
    pub(super) topics: Rows,
    pub(super) partitions: Rows,
}

/// The recent requests of one API.
pub(super) struct ApiLatency {
    requests_per_s: u64,
    percentiles: Vec<Value>,
    is_unoptimized: bool,
}

/// The broker that `top` queries.
#[derive(Debug, Clone)]
pub(super) struct Source {
    pub(super) admin_api: AdminApiClient,
    /// The cluster whose groups are listed.
    pub(super) target: Target,
    /// The name of the Kafka API whose latency is shown.
    pub(super) api: String,
}

impl Source {
    /// Queries the rows of a table.
    pub(super) fn rows(&self, view: View) -> anyhow::Result<Rows> {
        match view {
            View::Shard => self.shards(),
            View::Stage => self.stages(),
            View::Topic => Ok(topic_rows(&self.partitions()?)),
            View::Partition => Ok(partition_rows(&self.partitions()?)),
            View::Client => self.clients(),
            View::Group => self.groups(),
        }
    }

    /// Measures the broker's totals, which takes one second.
    pub(super) fn sample(&self) -> anyhow::Result<Sample> {
        let partitions = self.partitions()?;
        let ApiLatency {
            requests_per_s,
            percentiles,
            is_unoptimized,
        } = self.latency(None)?;
        let rate = |name| sum(partitions.iter().map(|one| &one["per_second"][name]));
        let latency_us = |index: usize| us(&percentiles.get(index)?["upper_bound_ns"]).as_u64();
        Ok(Sample {
            totals: Totals {
                records_per_s: rate("records"),
                bytes_in_per_s: rate("bytes_in"),
                bytes_out_per_s: rate("bytes_out"),
                requests_per_s,
                p50_us: latency_us(0),
                p99_us: latency_us(1),
                is_unoptimized,
            },
            topics: topic_rows(&partitions),
            partitions: partition_rows(&partitions),
        })
    }

    /// Returns the API's recent request rate per second and its latency percentiles.
    pub(super) fn latency(&self, shard: Option<usize>) -> anyhow::Result<ApiLatency> {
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
        Ok(ApiLatency {
            requests_per_s: requests / seconds,
            percentiles,
            is_unoptimized: unoptimized::is_reported(&response),
        })
    }

    fn shards(&self) -> anyhow::Result<Rows> {
        let (_, metrics) = self.admin_api.get("/metrics")?;
        let busy = shard_values(&metrics, "tailwater_shard_utilization_ratio");
        let stalls = shard_values(&metrics, "tailwater_reactor_stalls_total");
        let budget = self.admin_api.json("/v1/shards")?["error_budget_remaining"].as_f64();
        let budget = budget.map(|left| (left * 100.0).round() as i64);
        let row = |(shard, (busy, stalls)): (usize, (f64, f64))| {
            let latency = self.latency(Some(shard))?;
            let (rate, at) = (latency.requests_per_s, latency.percentiles);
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
        let at = self.latency(None)?.percentiles;
        let stages = tailwater_shards_api::Stage::ALL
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

    /// Lists the partitions with their rates. The broker measures for one second before it responds.
    fn partitions(&self) -> anyhow::Result<Vec<Value>> {
        match self.admin_api.json("/v1/partitions")?.get_mut("partitions") {
            Some(Value::Array(partitions)) => Ok(std::mem::take(partitions)),
            _ => Ok(Vec::new()),
        }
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

fn sum<'a>(numbers: impl Iterator<Item = &'a Value>) -> u64 {
    numbers
        .filter_map(Value::as_u64)
        .fold(0, u64::saturating_add)
}

/// Converts the partitions of `/v1/partitions` to rows, busiest first.
fn partition_rows(partitions: &[Value]) -> Rows {
    let rows = partitions.iter().map(|one| {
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
    rows
}

/// Adds up the partitions of `/v1/partitions` by topic, busiest first.
pub(super) fn topic_rows(partitions: &[Value]) -> Rows {
    let mut by_topic: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
    for partition in partitions {
        let name = partition["partition"].as_str().unwrap_or_default();
        let topic = name.rsplit_once('-').map_or(name, |(topic, _)| topic);
        by_topic.entry(topic).or_default().push(partition);
    }
    let rows = by_topic.into_iter().map(|(topic, partitions)| {
        let total = |name| sum(partitions.iter().map(|one| &one[name]));
        let rate = |name| sum(partitions.iter().map(|one| &one["per_second"][name]));
        vec![
            json!(topic),
            json!(partitions.len()),
            json!(rate("records")),
            json!(rate("bytes_in")),
            json!(rate("bytes_out")),
            json!(total("size_bytes")),
            json!(total("slow_requests")),
        ]
    });
    let mut rows: Rows = rows.collect();
    rows.sort_by_key(|row| std::cmp::Reverse(row[2].as_u64()));
    rows
}
