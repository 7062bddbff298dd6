//! Records the brokers' side of a benchmark: their settings, CPU use and latency stages.
//!
//! Any Kafka-compatible broker describes its configuration to a user who may see it. The rest needs
//! Tailwater's admin API. Whatever is unavailable is left out.

use std::collections::BTreeMap;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tailwater_client::{AdminListener, ConfigResource, ConfigSource, block_on};
use tailwater_settings::client::Target;

use crate::nodes::{Node, Nodes, connect_with_short_timeouts, running_brokers};

/// What one broker did during a load. Its CPU use and its stages include other clients' requests.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct BrokerRecord {
    pub(super) id: i64,
    /// Kafka's keys that are not at their defaults, and Tailwater's own keys. Secrets are left out.
    pub(super) settings: BTreeMap<String, String>,
    /// The CPU time divided by the elapsed time.
    pub(super) cpus: Option<f64>,
    /// The CPU time divided by the records of the load, in microseconds.
    pub(super) cpu_us_per_record: Option<f64>,
    /// The time in each stage of a produce request at the broker's p99, in microseconds.
    pub(super) p99_stages_us: BTreeMap<String, u64>,
}

/// The CPU time that the brokers have used up to some moment.
pub(super) struct CpuSample {
    taken: Instant,
    seconds_by_broker: BTreeMap<i64, f64>,
}

/// The brokers of a cluster, with those admin APIs that can be reached.
pub(super) struct BrokerMonitor<'a> {
    target: &'a Target,
    nodes: Option<Nodes>,
}

impl<'a> BrokerMonitor<'a> {
    pub(super) fn new(target: &'a Target) -> Self {
        let nodes = Nodes::discover(target, None, &[]).ok();
        Self { target, nodes }
    }

    /// Returns the result of `query` for each node for which it has one, by broker ID.
    fn query<T: Send>(&self, query: impl Fn(&Node) -> Option<T> + Sync) -> BTreeMap<i64, T> {
        let results = self.nodes.as_ref().and_then(|nodes| {
            let with_id = |node: &Node| Ok(node.id().zip(query(node)));
            nodes.query(with_id).ok()
        });
        let found = results.into_iter().flat_map(|results| results.found);
        found.flatten().collect()
    }

    pub(super) fn sample(&self) -> CpuSample {
        let seconds_by_broker = self.query(|node| {
            let metrics = node.api.get("/metrics").ok()?.body;
            let mut lines = metrics.lines();
            let seconds = lines.find_map(|line| line.strip_prefix("process_cpu_seconds_total "))?;
            seconds.parse().ok()
        });
        CpuSample {
            taken: Instant::now(),
            seconds_by_broker,
        }
    }

    /// Returns what each broker has done since `before`, in which time the load sent `records`.
    pub(super) fn records(&self, before: &CpuSample, records: u64) -> Vec<BrokerRecord> {
        let after = self.sample();
        let elapsed_s = (after.taken - before.taken).as_secs_f64();
        let last_s = elapsed_s.ceil();
        let stages_path = format!("/v1/latency?api=Produce&percentile=99&last={last_s}");
        let latencies = self.query(|node| node.api.json(&stages_path).ok());
        let diagnostics = self.query(|node| node.api.json("/v1/diagnostics").ok());

        let mut brokers = self.kafka_settings().unwrap_or_default();
        for id in after.seconds_by_broker.keys() {
            brokers.entry(*id).or_default();
        }

        let mut all = Vec::new();
        for (id, mut settings) in brokers {
            let own = diagnostics.get(&id).map(|body| &body["configuration"]);
            settings.extend(fields(own, |value| Some(value.as_str()?.to_owned())));

            // A broker that has restarted has a lower count than before.
            let counts = before
                .seconds_by_broker
                .get(&id)
                .zip(after.seconds_by_broker.get(&id));
            let cpu_s = counts.map(|(earlier, later)| later - earlier);
            let cpu_s = cpu_s.filter(|seconds| *seconds >= 0.0);

            let latency = latencies.get(&id);
            let stages = latency.map(|body| &body["apis"][0]["percentiles"][0]["stages"]);
            all.push(BrokerRecord {
                id,
                settings,
                cpus: cpu_s.map(|seconds| seconds / elapsed_s),
                cpu_us_per_record: cpu_s.map(|seconds| seconds * 1e6 / records.max(1) as f64),
                p99_stages_us: fields(stages, |nanos| Some(nanos.as_u64()? / 1_000)),
            });
        }
        all
    }

    /// Returns the configuration keys that are set on each broker.
    fn kafka_settings(&self) -> anyhow::Result<BTreeMap<i64, BTreeMap<String, String>>> {
        let mut client = connect_with_short_timeouts(self.target)?;
        let mut brokers = BTreeMap::new();
        for id in running_brokers(&mut client)? {
            let mut settings = BTreeMap::new();
            for (key, config) in block_on(client.resource_configs(&ConfigResource::Broker(id)))? {
                // The admin listener has a random part that changes at every startup.
                if config.source != ConfigSource::Default
                    && key != AdminListener::CONFIG
                    && let Some(value) = config.value
                {
                    settings.insert(key, value);
                }
            }
            brokers.insert(id.into(), settings);
        }
        Ok(brokers)
    }
}

/// Returns the fields of a JSON object that `convert` accepts.
fn fields<T>(object: Option<&Value>, convert: fn(&Value) -> Option<T>) -> BTreeMap<String, T> {
    let fields = object.and_then(Value::as_object).into_iter().flatten();
    fields
        .filter_map(|(name, value)| Some((name.clone(), convert(value)?)))
        .collect()
}

/// Returns the mean number of connections on which a broker currently receives records, or `None`
/// if no broker's admin API can be reached. It takes a second.
pub fn producer_connections(target: &Target) -> Option<usize> {
    // A consumer or a follower receives more bytes than it sends, unless it is idle. An idle one
    // sends small requests.
    const IDLE_REQUEST_BYTES_MAX: u64 = 128;
    let is_producer = |connection: &&Value| {
        let rate = |name: &str| connection["per_second"][name].as_u64().unwrap_or(0);
        rate("bytes_received") > 2 * rate("bytes_sent")
            && rate("bytes_received") > IDLE_REQUEST_BYTES_MAX * rate("requests")
    };

    let counts = BrokerMonitor::new(target).query(|node| {
        let connections = node.list("/v1/connections", "connections").ok()?;
        Some(connections.iter().filter(is_producer).count())
    });
    counts.values().sum::<usize>().checked_div(counts.len())
}
