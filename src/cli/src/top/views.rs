//! The tables of `top`, and the queries that fill them.
//!
//! [`Source::rows`] returns the rows of one [`View`]. The views of groups and moves use the Kafka
//! protocol. All other views query every node's admin API and merge the responses.
//!
//! A *shard* is one of a broker's threads (one per CPU). A *stage* is one step in the
//! processing of a request, such as waiting for replication. A result is a [`Partial`], which also
//! says why some nodes are missing from it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use clap::ValueEnum;
use serde_json::{Value, json};
use tailwater_client::{block_on, now_ms};
use tailwater_settings::client::{BlockingClient, Target};
use tailwater_terminal::table::{Column, Row};

use super::record_ages::RecordAges;
use crate::admin_api::{longest, shard_values, us};
use crate::cluster::{NO_CONTROLLER, lacks_controller};
use crate::groups;
use crate::nodes::{Node, NodeArgs, Nodes, Partial};
use crate::{shard_moves, unoptimized};

/// A table, named after what each of its rows describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum View {
    Shard,
    Stage,
    Topic,
    Partition,
    Client,
    Group,
    Move,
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
            View::Move => &shard_moves::COLUMNS,
        }
    }

    /// Returns whether the rows come from the admin API, as opposed to the Kafka protocol.
    pub(super) fn needs_admin_api(self) -> bool {
        !matches!(self, View::Group | View::Move)
    }
}

/// The time window for latencies, in seconds.
pub(super) const WINDOW_SECONDS: u64 = 10;

/// The indexes into [`ApiLatency::percentiles`].
const P50: usize = 0;
const P99: usize = 1;
const P999: usize = 2;

/// The interval at which brokers that have joined, left or returned are noticed.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);

const BROKER: Column = Column("broker", "broker ID");

const SHARDS: [Column; 12] = [
    BROKER,
    Column("shard", "shard number"),
    Column(
        "partitions",
        "number of partition replicas that the shard owns",
    ),
    Column(
        "busy_pct",
        "percentage of the last second that the shard was busy",
    ),
    Column(
        "requests_per_s",
        "request rate of the shard's connections, over about the last ten seconds",
    ),
    Column("p50_us", "median latency, in microseconds"),
    Column("p99_us", "99th percentile latency, in microseconds"),
    Column("p999_us", "99.9th percentile latency, in microseconds"),
    Column("p99_stage", "longest stage of the requests at p99"),
    Column(
        "wal_waits",
        "number of appends since startup that waited for space in the shard's WAL",
    ),
    Column(
        "stalls",
        "number of times since startup that a task blocked the shard for more than 10 ms",
    ),
    Column(
        "budget_pct",
        "percentage of the broker's latency error budget that remains (requires --latency-target)",
    ),
];

const STAGES: [Column; 5] = [
    Column("stage", "request processing stage"),
    BROKER,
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
    Column("partitions", "number of its partitions"),
    Column("records_per_s", "records produced in the last second"),
    Column("bytes_in_per_s", "bytes produced in the last second"),
    Column("bytes_out_per_s", "bytes fetched in the last second"),
    Column("size_bytes", "size of one replica of each partition"),
    Column(
        "slow_requests",
        "number of recent slow requests for this topic",
    ),
];

const PARTITIONS: [Column; 9] = [
    Column("partition", "topic and partition number"),
    Column(
        "broker",
        "broker whose replica is shown: the leader, if it responded",
    ),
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

const GROUPS: [Column; 6] = [
    Column("group", "group ID"),
    Column("state", "group state: Stable, Empty, ..."),
    Column("lag", "total lag in offsets, or null if unknown"),
    Column(
        "lag_seconds",
        "age of the oldest unconsumed record, in seconds; refreshed at least every 30 s while the \
         group consumes",
    ),
    Column("partitions", "number of partitions with committed offsets"),
    groups::SKIPPED,
];

pub(super) type Rows = Vec<Vec<Value>>;

/// The totals of the brokers at one time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Totals {
    /// The number of brokers that responded.
    pub(super) brokers: usize,
    pub(super) records_per_s: u64,
    pub(super) bytes_in_per_s: u64,
    pub(super) bytes_out_per_s: u64,
    /// The request rate of the selected API.
    pub(super) requests_per_s: u64,
    /// The median and 99th percentile latency of that API on the slowest broker, unless it had no
    /// requests.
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
    /// Why some nodes are not included.
    pub(super) missing: Vec<String>,
}

/// The recent requests of one API.
struct ApiLatency {
    requests_per_s: u64,
    /// The objects for p50, p99 and p99.9, at the indexes [`P50`], [`P99`] and [`P999`].
    percentiles: Vec<Value>,
    is_unoptimized: bool,
}

/// The cluster that `top` queries. Clones share their caches.
#[derive(Debug, Clone)]
pub(super) struct Source {
    node_args: NodeArgs,
    pub(super) target: Target,
    /// The name of the Kafka API whose latency is shown.
    pub(super) api: String,
    /// The nodes, once a view has needed them.
    nodes: Arc<Mutex<Option<Arc<Nodes>>>>,
    ages_by_group: Arc<Mutex<BTreeMap<String, RecordAges>>>,
}

impl Source {
    pub(super) fn new(node_args: NodeArgs, target: Target, api: String) -> Self {
        Self {
            node_args,
            target,
            api,
            nodes: Arc::default(),
            ages_by_group: Arc::default(),
        }
    }

    /// Returns the addresses from which the nodes are found.
    pub(super) fn address(&self) -> anyhow::Result<String> {
        let bootstrap = self.target.resolved()?.bootstrap;
        Ok(self.node_args.named(&self.target).unwrap_or(bootstrap))
    }

    pub(super) fn nodes(&self) -> anyhow::Result<Arc<Nodes>> {
        let known = lock(&self.nodes).clone();
        known.map_or_else(|| self.discover(), Ok)
    }

    fn discover(&self) -> anyhow::Result<Arc<Nodes>> {
        let nodes = Arc::new(self.node_args.find(&self.target)?);
        *lock(&self.nodes) = Some(Arc::clone(&nodes));
        Ok(nodes)
    }

    /// Keeps the nodes up to date, on a thread that ends with the process.
    pub(super) fn keep_discovering(&self) {
        let source = self.clone();
        std::thread::spawn(move || {
            loop {
                std::thread::sleep(DISCOVERY_INTERVAL);
                if lock(&source.nodes).is_some() {
                    // If the bootstrap servers are down, the known nodes remain.
                    drop(source.discover());
                }
            }
        });
    }

    /// Queries the rows of a table.
    pub(super) fn rows(&self, view: View) -> anyhow::Result<Partial<Row>> {
        Ok(match view {
            View::Shard => self
                .query(|node| self.shards(node))?
                .map(|all| all.concat()),
            View::Stage => self
                .query(|node| self.stages(node))?
                .map(|all| all.concat()),
            View::Topic => self
                .query(replicas)?
                .map(|all| topic_rows(&merge_replicas(all))),
            View::Partition => self
                .query(replicas)?
                .map(|all| partition_rows(&merge_replicas(all))),
            View::Client => self.query(ClientActivity::of)?.map(|all| client_rows(&all)),
            View::Group => self.query_kafka(|client| self.groups(client))?,
            View::Move => self.query_kafka(moves)?,
        })
    }

    /// Runs `query` for all nodes. A node that is not ready looks idle, so the result also names
    /// those nodes, before the ones that did not respond.
    fn query<T: Send>(
        &self,
        query: impl Fn(&Node) -> anyhow::Result<T> + Sync,
    ) -> anyhow::Result<Partial<T>> {
        let nodes = self.nodes()?;
        let all = nodes.query(|node| Ok((query(node)?, node.why_unready()?)))?;
        let (found, unready): (Vec<_>, Vec<_>) = all.found.into_iter().unzip();
        let missing = unready.into_iter().flatten().chain(all.missing).collect();
        Ok(Partial { found, missing })
    }

    /// Runs `query` over the Kafka protocol. The result also says if the cluster has no controller.
    fn query_kafka(
        &self,
        query: impl FnOnce(&mut BlockingClient) -> anyhow::Result<Rows>,
    ) -> anyhow::Result<Partial<Row>> {
        let mut client = self.target.connect()?;
        let found = query(&mut client)?;
        let warning = lacks_controller(&mut client).then(|| NO_CONTROLLER.to_owned());
        let missing = Vec::from_iter(warning);
        Ok(Partial { found, missing })
    }

    /// Measures the totals, which takes one second.
    pub(super) fn sample(&self) -> anyhow::Result<Sample> {
        let all = self.query(|node| Ok((replicas(node)?, self.latency(node, None)?)))?;
        let (replicas, latencies): (Vec<_>, Vec<_>) = all.found.into_iter().unzip();
        let partitions = merge_replicas(replicas);

        let rate = |name| {
            sum(partitions
                .iter()
                .map(|partition| &partition["per_second"][name]))
        };
        let latency_us = |index: usize| {
            let each = latencies
                .iter()
                .filter_map(|latency| latency.percentiles.get(index));
            each.filter_map(|at| us(&at["upper_bound_ns"]).as_u64())
                .max()
        };

        Ok(Sample {
            totals: Totals {
                brokers: latencies.len(),
                records_per_s: rate("records"),
                bytes_in_per_s: rate("bytes_in"),
                bytes_out_per_s: rate("bytes_out"),
                requests_per_s: latencies
                    .iter()
                    .map(|latency| latency.requests_per_s)
                    .fold(0, u64::saturating_add),
                p50_us: latency_us(P50),
                p99_us: latency_us(P99),
                is_unoptimized: latencies.iter().any(|latency| latency.is_unoptimized),
            },
            topics: topic_rows(&partitions),
            partitions: partition_rows(&partitions),
            missing: all.missing,
        })
    }

    /// Returns the recent request rate and latency percentiles of the selected Kafka API, on one
    /// shard or on the whole node. The request names one API, so the response's `apis` has at most
    /// one element.
    fn latency(&self, node: &Node, shard: Option<usize>) -> anyhow::Result<ApiLatency> {
        let mut path = format!(
            "/v1/latency?api={}&percentile=50,99,99.9&last={WINDOW_SECONDS}",
            self.api
        );
        if let Some(shard) = shard {
            path += &format!("&shard={shard}");
        }
        let response = node.api.json(&path)?;

        let api = &response["apis"][0];
        let seconds = response["since"]["seconds"]
            .as_u64()
            .unwrap_or(WINDOW_SECONDS)
            .max(1);
        let requests = api["requests"].as_u64().unwrap_or(0);
        let percentiles = api["percentiles"].as_array().cloned().unwrap_or_default();
        Ok(ApiLatency {
            requests_per_s: requests / seconds,
            percentiles,
            is_unoptimized: unoptimized::is_reported(&response),
        })
    }

    /// Returns one row of [`SHARDS`] for each shard of a node.
    fn shards(&self, node: &Node) -> anyhow::Result<Rows> {
        let metrics = node.api.get("/metrics")?.body;
        let busy = shard_values(&metrics, "tailwater_shard_utilization_ratio");
        let stalls = shard_values(&metrics, "tailwater_reactor_stalls_total");
        let report = node.api.json("/v1/shards")?;
        let budget = report["error_budget_remaining"].as_f64();
        let budget = budget.map(|left| (left * 100.0).round() as i64);

        let row = |(shard, (busy, stalls)): (usize, (f64, f64))| {
            let latency = self.latency(node, Some(shard))?;
            let rate = latency.requests_per_s;
            let at = latency.percentiles;
            let upper_bound_us = |index: usize| {
                at.get(index)
                    .map_or(Value::Null, |at| us(&at["upper_bound_ns"]))
            };
            let tail = at.get(P99).and_then(|at| longest(&at["stages"]));
            Ok(vec![
                json!(node.id()),
                json!(shard),
                report["shards"][shard]["partitions"].clone(),
                json!((busy * 100.0).round() as u64),
                json!(rate),
                upper_bound_us(P50),
                upper_bound_us(P99),
                upper_bound_us(P999),
                json!(tail.map(|(stage, _)| stage)),
                report["shards"][shard]["wal_waits"].clone(),
                json!(stalls as u64),
                json!(budget),
            ])
        };
        busy.into_iter().zip(stalls).enumerate().map(row).collect()
    }

    /// Returns one row of [`STAGES`] for each stage that a node's recent requests have passed.
    fn stages(&self, node: &Node) -> anyhow::Result<Rows> {
        let at = self.latency(node, None)?.percentiles;
        let stages = tailwater_shards_api::Stage::ALL
            .iter()
            .map(|stage| stage.name());
        let rows = stages.map(|stage| {
            let stage_us = |index: usize| {
                at.get(index)
                    .map_or(Value::Null, |at| us(&at["stages"][stage]))
            };
            vec![
                json!(stage),
                json!(node.id()),
                stage_us(P50),
                stage_us(P99),
                stage_us(P999),
            ]
        });

        // Drop the stages without any time. The first two cells are the stage and the broker.
        Ok(rows
            .filter(|row| row.iter().skip(2).any(|us| !us.is_null()))
            .collect())
    }

    /// Returns one row of [`GROUPS`] for each group, highest lag first.
    fn groups(&self, client: &mut BlockingClient) -> anyhow::Result<Rows> {
        let mut rows = Rows::new();
        let groups = block_on(client.list_groups())?;

        // Forget the cached timestamps of deleted groups.
        let mut ages_by_group = lock(&self.ages_by_group);
        let ids: BTreeSet<_> = groups.iter().map(|group| &group.group).collect();
        ages_by_group.retain(|id, _| ids.contains(id));

        for group in groups {
            let lag = block_on(client.lag(&group.group))?;
            let ages = ages_by_group.entry(group.group.clone()).or_default();
            let now_ms = now_ms();
            let oldest_age_s = ages.oldest(&groups::lagging(&lag), now_ms, |due| {
                groups::timestamps_at(self.target.connect()?, due)
            })?;

            // A group without committed offsets has an unknown lag, and not none.
            let total: Option<i64> = lag.values().copied().map(groups::known_lag).sum();
            rows.push(vec![
                json!(group.group),
                json!(group.state),
                json!(total.filter(|_| !lag.is_empty())),
                json!(oldest_age_s),
                json!(lag.len()),
                json!(lag.values().map(|lag| lag.skipped()).sum::<i64>()),
            ]);
        }

        // Sort by the column `lag`.
        rows.sort_by_key(|row| std::cmp::Reverse(row[2].as_i64()));
        Ok(rows)
    }
}

/// Returns one row for each recent move between shards, newest first.
fn moves(client: &mut BlockingClient) -> anyhow::Result<Rows> {
    let moves = block_on(client.shard_moves())?.context(shard_moves::NOT_REPORTED)?;
    Ok(shard_moves::rows(&moves))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One node's slow requests and connections.
struct ClientActivity {
    slowest: Vec<Value>,
    connections: Vec<Value>,
}

impl ClientActivity {
    fn of(node: &Node) -> anyhow::Result<Self> {
        Ok(Self {
            slowest: node.list("/v1/slow", "slowest")?,
            connections: node.list("/v1/connections", "connections")?,
        })
    }
}

/// One client ID's share of the activity of all nodes.
#[derive(Default)]
struct ClientTotals<'a> {
    /// The client's slow requests.
    slow: Vec<&'a Value>,
    /// The request rate of each of the client's connections.
    rates: Vec<&'a Value>,
}

/// Adds up the activity by client ID, slowest first.
fn client_rows(nodes: &[ClientActivity]) -> Rows {
    let mut clients: BTreeMap<&str, ClientTotals<'_>> = BTreeMap::new();
    for request in nodes.iter().flat_map(|node| &node.slowest) {
        let client = request["client"].as_str().unwrap_or_default();
        clients.entry(client).or_default().slow.push(request);
    }
    for connection in nodes.iter().flat_map(|node| &node.connections) {
        let client = connection["client"].as_str().unwrap_or_default();
        let rate = &connection["per_second"]["requests"];
        clients.entry(client).or_default().rates.push(rate);
    }

    let rows = clients
        .into_iter()
        .map(|(client, ClientTotals { slow, rates })| {
            let worst = slow
                .iter()
                .max_by_key(|request| request["duration_ns"].as_u64());
            let worst = worst.copied().unwrap_or(&Value::Null);
            let stage = longest(&worst["stages"]).map(|(stage, _)| stage);
            vec![
                json!(client),
                json!(slow.len()),
                us(&worst["duration_ns"]),
                json!(stage),
                worst["partition"].clone(),
                json!(sum(rates.into_iter())),
            ]
        });
    // Sort by `max_us`.
    let mut rows: Rows = rows.collect();
    rows.sort_by_key(|row| std::cmp::Reverse(row[2].as_u64()));
    rows
}

/// Lists a node's replicas with their rates. The broker measures for one second before it responds.
fn replicas(node: &Node) -> anyhow::Result<Vec<Value>> {
    node.list("/v1/partitions", "partitions")
}

/// Merges the nodes' replicas into one entry for each partition.
///
/// Every replica appends the same records, so only the leader's writes count, or a follower's if
/// the leader is missing. Reads and slow requests are summed over the replicas.
pub(super) fn merge_replicas(nodes: Vec<Vec<Value>>) -> Vec<Value> {
    let mut partitions: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for replica in nodes.into_iter().flatten() {
        partitions
            .entry(replica["partition"].to_string())
            .or_default()
            .push(replica);
    }

    let merge = |replicas: Vec<Value>| {
        let leader = replicas
            .iter()
            .find(|replica| replica["leader"] == replica["broker"]);
        let mut merged = leader.unwrap_or(&replicas[0]).clone();
        if let Some(rate) = merged.pointer_mut("/per_second/bytes_out") {
            *rate = sum(replicas
                .iter()
                .map(|replica| &replica["per_second"]["bytes_out"]))
            .into();
        }
        merged["slow_requests"] =
            sum(replicas.iter().map(|replica| &replica["slow_requests"])).into();
        merged["max_duration_ns"] = replicas
            .iter()
            .filter_map(|replica| replica["max_duration_ns"].as_u64())
            .max()
            .into();
        merged
    };
    partitions.into_values().map(merge).collect()
}

fn sum<'a>(numbers: impl Iterator<Item = &'a Value>) -> u64 {
    numbers
        .filter_map(Value::as_u64)
        .fold(0, u64::saturating_add)
}

/// Converts the partitions of `/v1/partitions` to rows, busiest first.
fn partition_rows(partitions: &[Value]) -> Rows {
    let rows = partitions.iter().map(|partition| {
        let rates = &partition["per_second"];
        vec![
            partition["partition"].clone(),
            partition["broker"].clone(),
            partition["shard"].clone(),
            rates["records"].clone(),
            rates["bytes_in"].clone(),
            rates["bytes_out"].clone(),
            partition["size_bytes"].clone(),
            partition["slow_requests"].clone(),
            us(&partition["max_duration_ns"]),
        ]
    });

    // Sort by `records_per_s`, and then by `max_us`.
    let mut rows: Rows = rows.collect();
    rows.sort_by_key(|row| std::cmp::Reverse((row[3].as_i64(), row[8].as_u64())));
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
        let total = |name| sum(partitions.iter().map(|partition| &partition[name]));
        let rate = |name| {
            sum(partitions
                .iter()
                .map(|partition| &partition["per_second"][name]))
        };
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
    // Sort by `records_per_s`.
    let mut rows: Rows = rows.collect();
    rows.sort_by_key(|row| std::cmp::Reverse(row[2].as_u64()));
    rows
}
