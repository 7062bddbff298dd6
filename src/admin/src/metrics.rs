//! Renders `/metrics` in the OpenMetrics text format.
//!
//! No metric is registered in advance. [`text`] calls the [`Collector`] implementation below, which
//! reads the current values and calls one function for each subject. A *shard* is one of the
//! broker's per-CPU threads, and a *stage* is one step of processing a request, such as
//! `wal_write`.
//!
//! The output size is bounded. There is one line per counter and shard, and one histogram per used
//! API and per stage of Produce and Fetch. The broker limits the series of topics, partitions and
//! groups. `docs/metrics.md` lists them all.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::Registry;
use tailwater_shards::{
    Counter, FULL_SHARE, Histogram, IoResource, ResourceUsage, ShardId, Snapshot, Stage,
};
use tailwater_wire::ApiKey;

use crate::IS_OPTIMIZED;
use crate::broker_state::{BrokerState, Readiness, ServingState};
use crate::latency::name_of;
use crate::process;

/// The content type of the output of [`text`].
pub(crate) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The bucket limits (`le`) of request latencies. An entry `n` means 2^n ns, so the limits double
/// from 66 us to 67 ms, and then quadruple up to 17 s. `/v1/latency` has a far higher resolution.
const REQUEST_BUCKETS: &[u32] = &[16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 28, 30, 32, 34];

/// Like [`REQUEST_BUCKETS`], for stages: quadrupling from 16 us to 1.1 s.
const STAGE_BUCKETS: &[u32] = &[14, 16, 18, 20, 22, 24, 26, 28, 30];

/// The APIs that have a histogram per stage. The others spend nearly all their time in one stage.
const STAGED_APIS: &[ApiKey] = &[ApiKey::Produce, ApiKey::Fetch];

/// A group of counters that is exported as one metric: the counter `NAME_VALUE` becomes
/// `NAME_total{LABEL="VALUE"}`.
struct CounterFamily {
    name: &'static str,
    label: &'static str,
    help: &'static str,
}

impl CounterFamily {
    /// Returns the label value of `counter`, if it belongs to this family.
    fn label_value(&self, counter: Counter) -> Option<&'static str> {
        counter.name().strip_prefix(self.name)?.strip_prefix('_')
    }
}

const FAMILIES: [CounterFamily; 8] = [
    CounterFamily {
        name: "remote_requests",
        label: "operation",
        help: "Requests to remote storage.",
    },
    CounterFamily {
        name: "remote_errors",
        label: "kind",
        help: "Failed remote storage operations.",
    },
    CounterFamily {
        name: "backpressure_waits",
        label: "resource",
        help: "Times that a request, response or WAL write waited for a limited resource.",
    },
    CounterFamily {
        name: "requests_rejected",
        label: "reason",
        help: "Requests rejected because a resource was exhausted.",
    },
    CounterFamily {
        name: "connections_rejected",
        label: "reason",
        help: "Connections rejected at a connection limit.",
    },
    CounterFamily {
        name: "connections_closed",
        label: "reason",
        help: "Connections closed by the broker.",
    },
    CounterFamily {
        name: "tls_handshakes",
        label: "result",
        help: "TLS handshakes.",
    },
    CounterFamily {
        name: "authentications",
        label: "result",
        help: "SASL authentication attempts.",
    },
];

/// The name and help text of each gauge of a cluster node.
const CLUSTER_GAUGES: [(&str, &str); 15] = [
    ("replicas", "Partition replicas on this broker."),
    ("leaders", "Partitions that this broker leads."),
    (
        "under_replicated_partitions",
        "Partitions led by this broker whose ISR is smaller than their replication factor.",
    ),
    (
        "under_min_isr_partitions",
        "Partitions led by this broker whose ISR is smaller than min.insync.replicas.",
    ),
    (
        "replica_lag_max_records",
        "Largest lag of a follower, in offsets, in the partitions that this broker leads.",
    ),
    (
        "offline_partitions",
        "Partitions of the whole cluster that have no leader.",
    ),
    (
        "active_controller",
        "1 if this node is the active controller, otherwise 0.",
    ),
    (
        "raft_term",
        "Latest term of the metadata quorum that this node knows of.",
    ),
    (
        "metadata_changes_applied",
        "Number of changes to the cluster metadata that this node has applied.",
    ),
    ("active_brokers", "Registered brokers that are not fenced."),
    ("fenced_brokers", "Registered brokers that are fenced."),
    (
        "balancer_moves",
        "Partition moves that the balancer has in progress. Only the active controller reports \
         them.",
    ),
    (
        "balancer_blocked",
        "1 on the active controller if the balancer needs an operator.",
    ),
    (
        "clock_trusted",
        "1 if most nodes confirm this host's clock. Otherwise nothing expires on this node.",
    ),
    (
        "clock_skew_seconds",
        "How far this host's clock is ahead of that of most nodes, if they have agreed on a time.",
    ),
];

/// Renders all metrics.
pub(crate) fn text(state: &Arc<BrokerState>) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Arc::clone(state)));
    let mut text = String::new();
    // Writing to a `String` cannot fail.
    let _written = prometheus_client::encoding::text::encode(&mut text, &registry);
    text
}

/// Blocks while the shards are queried. The encoder appends `_total` to the name of a counter and
/// `_info` to that of an info metric.
impl Collector for BrokerState {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let out = &mut encoder;

        // These metrics exist even while the broker is starting.
        let optimized = if IS_OPTIMIZED { "true" } else { "false" };
        let info = Info::new([("version", self.version), ("optimized", optimized)]);
        encode_single(out, "tailwater", "Build information.", &info)?;

        let help = "1 if the broker is ready to serve clients, otherwise 0.";
        let ready = u32::from(self.readiness() == Readiness::Ready);
        encode_single(out, "tailwater_ready", help, &ConstGauge::new(ready))?;
        for family in process::metrics() {
            family.encode(out)?;
        }

        let Some(serving) = self.serving() else {
            return Ok(());
        };
        utilization(out, serving)?;
        disks(out, serving)?;
        if let Some(exporter) = self.otlp.get() {
            exporter.encode(out)?;
        }
        acknowledgements(out, serving)?;
        counters(out, serving)?;
        links(out, self)?;
        cluster(out, self)?;
        queried_from_shards(out, self)?;
        requests(out, serving)?;
        stages(out, serving)
    }
}

/// Encodes a metric with one sample.
fn encode_single(
    out: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    metric: &impl EncodeMetric,
) -> fmt::Result {
    metric.encode(out.encode_descriptor(name, help, None, metric.metric_type())?)
}

/// Encodes a metric with one sample per shard.
fn by_shard<M: EncodeMetric + TypedMetric>(
    out: &mut DescriptorEncoder<'_>,
    serving: &ServingState,
    name: &str,
    help: &str,
    metric: impl Fn(ShardId) -> M,
) -> fmt::Result {
    let mut family = out.encode_descriptor(name, help, None, M::TYPE)?;
    for shard in serving.shards() {
        metric(shard).encode(family.encode_family(&[("shard", shard.0)])?)?;
    }
    Ok(())
}

fn utilization(out: &mut DescriptorEncoder<'_>, serving: &ServingState) -> fmt::Result {
    let name = "tailwater_shard_busy_seconds";
    let help = "Total time the shard spent running tasks, in seconds. Excludes idle busy-polling.";
    by_shard(out, serving, name, help, |shard| {
        ConstCounter::new(serving.metrics.busy_time.of_shard(shard).as_secs_f64())
    })?;

    let name = "tailwater_shard_utilization_ratio";
    let help = "Fraction of the last second that the shard was busy.";
    by_shard(out, serving, name, help, |shard| {
        ConstGauge::new(serving.utilization(shard))
    })
}

/// Encodes a metric with one sample per device and resource.
fn by_disk_resource<M: EncodeMetric + TypedMetric>(
    out: &mut DescriptorEncoder<'_>,
    serving: &ServingState,
    name: &str,
    help: &str,
    metric: impl Fn(ResourceUsage) -> M,
) -> fmt::Result {
    let mut family = out.encode_descriptor(name, help, None, M::TYPE)?;
    for (volume, device) in serving.metrics.io_devices.iter() {
        for resource in IoResource::ALL {
            let labels = [("volume", volume), ("resource", resource.name())];
            metric(device.usage(resource)).encode(family.encode_family(&labels)?)?;
        }
    }
    Ok(())
}

fn disks(out: &mut DescriptorEncoder<'_>, serving: &ServingState) -> fmt::Result {
    let name = "tailwater_io_rate_limit";
    let help = "Configured or estimated limit of a volume per second, or 0 if none is known.";
    by_disk_resource(out, serving, name, help, |usage| {
        ConstGauge::new(usage.limit.unwrap_or(0) as f64)
    })?;

    let name = "tailwater_io_throttled_seconds";
    let help =
        "Total time during which I/O waited because the volume was at its limit, in seconds.";
    by_disk_resource(out, serving, name, help, |usage| {
        ConstCounter::new(usage.exhausted.as_secs_f64())
    })
}

/// Encodes the latency target metrics, if a target is configured.
fn acknowledgements(out: &mut DescriptorEncoder<'_>, serving: &ServingState) -> fmt::Result {
    let acks = &serving.metrics.acknowledgements;
    let Some(target) = acks.target() else {
        return Ok(());
    };

    let name = "tailwater_latency_target_seconds";
    let help = "Configured p99.9 latency target for durable acknowledgements, in seconds.";
    encode_single(out, name, help, &ConstGauge::new(target.as_secs_f64()))?;

    let name = "tailwater_latency_error_budget_remaining_ratio";
    let help = "Unspent fraction of the last hour's error budget, which allows one durable \
                acknowledgement in 1,000 to exceed --latency-target. Negative if overspent.";
    encode_single(
        out,
        name,
        help,
        &ConstGauge::new(serving.budget_remaining()),
    )?;

    let name = "tailwater_durable_acknowledgements";
    let help = "Total durable acknowledgements.";
    by_shard(out, serving, name, help, |shard| {
        ConstCounter::new(acks.of_shard(shard).all)
    })?;

    let name = "tailwater_late_acknowledgements";
    let help = "Total durable acknowledgements that exceeded the latency target.";
    by_shard(out, serving, name, help, |shard| {
        ConstCounter::new(acks.of_shard(shard).late)
    })?;

    let name = "tailwater_background_io_limit_ratio";
    let help = "Current background I/O limit as a fraction of its maximum. Below 1 while \
                throttled to meet the latency target.";
    by_shard(out, serving, name, help, |shard| {
        ConstGauge::new(f64::from(acks.share(shard)) / f64::from(FULL_SHARE))
    })
}

fn counters(out: &mut DescriptorEncoder<'_>, serving: &ServingState) -> fmt::Result {
    let count =
        |shard, counter| ConstCounter::new(serving.metrics.counters.of_shard(shard, counter));

    // A counter outside the families is a metric of its own.
    for &counter in Counter::ALL {
        if FAMILIES
            .iter()
            .all(|family| family.label_value(counter).is_none())
        {
            let name = format!("tailwater_{}", counter.name());
            by_shard(out, serving, &name, counter.help(), |shard| {
                count(shard, counter)
            })?;
        }
    }

    // The counters of a family share one metric, and differ in a label.
    for family in &FAMILIES {
        let name = format!("tailwater_{}", family.name);
        let mut encoder = out.encode_descriptor(&name, family.help, None, MetricType::Counter)?;
        for &counter in Counter::ALL {
            let Some(value) = family.label_value(counter) else {
                continue;
            };
            for shard in serving.shards() {
                let labels = ([(family.label, value)], [("shard", shard.0)]);
                count(shard, counter).encode(encoder.encode_family(&labels)?)?;
            }
        }
    }
    Ok(())
}

/// Encodes the metrics that require a query to the shards, such as those of topics and groups. They
/// are left out during shutdown, because the shards no longer respond.
fn queried_from_shards(out: &mut DescriptorEncoder<'_>, state: &BrokerState) -> fmt::Result {
    if state.readiness() == Readiness::Stopping {
        return Ok(());
    }
    let Some(views) = state.views() else {
        return Ok(());
    };

    for family in (views.metrics)() {
        family.encode(out)?;
    }
    Ok(())
}

/// Encodes the gauges of a cluster node. A standalone broker has none.
fn cluster(out: &mut DescriptorEncoder<'_>, state: &BrokerState) -> fmt::Result {
    /// The gauges that only a controller keeps current. A node without one omits them, because
    /// they would still say that all is well.
    const NEED_CONTROLLER: [&str; 6] = [
        "under_replicated_partitions",
        "under_min_isr_partitions",
        "replica_lag_max_records",
        "offline_partitions",
        "active_brokers",
        "fenced_brokers",
    ];

    let is_stale = state.readiness() == Readiness::Fenced;
    let gauges = state.views().map(|views| (views.cluster_gauges)());
    let gauges = gauges.unwrap_or_default();
    for (name, help) in CLUSTER_GAUGES {
        if is_stale && NEED_CONTROLLER.contains(&name) {
            continue;
        }
        if let Some(value) = gauges[name].as_i64() {
            let name = format!("tailwater_{name}");
            encode_single(out, &name, help, &ConstGauge::new(value))?;
        }
    }
    Ok(())
}

/// Encodes the metrics of *links*, which mirror topics from another cluster. Omits the values that
/// are not known yet.
fn links(out: &mut DescriptorEncoder<'_>, state: &BrokerState) -> fmt::Result {
    let topics = state
        .views()
        .map(|views| (views.links)())
        .unwrap_or_default();
    if topics.is_empty() {
        return Ok(());
    }

    for (field, help) in [
        (
            "lag_records",
            "Number of offsets by which the mirror lags behind its source.",
        ),
        (
            "lag_seconds",
            "Age of the newest copied record while the mirror lags, or time since the source last \
             responded, in seconds.",
        ),
        (
            "stalled",
            "1 if the topic is not being mirrored. Without a topic, 1 if the link has an error. \
             See `tailwater links status` for the error.",
        ),
        (
            "warnings",
            "Number of topics that may lack records, deletions or configurations of their source.",
        ),
    ] {
        let name = format!("tailwater_link_{field}");
        let mut family = out.encode_descriptor(&name, help, None, MetricType::Gauge)?;
        for status in &topics {
            let Some(value) = status[field].as_f64() else {
                continue;
            };
            // Replace control characters in the topic's name. The name comes from the source
            // cluster, and OpenMetrics has no escape for most of them.
            let topic = status["topic"].as_str().unwrap_or_default();
            let link = status["link"].as_str().unwrap_or_default();
            let labels = [
                ("link", link.to_owned()),
                ("topic", topic.replace(char::is_control, "?")),
            ];
            family.encode_family(&labels)?.encode_gauge(&value)?;
        }
    }
    Ok(())
}

/// Returns the latency histograms of those `apis` that have been used, merged over all shards.
fn latency_snapshots(
    serving: &ServingState,
    apis: &[ApiKey],
) -> impl Iterator<Item = (ApiKey, Snapshot)> {
    apis.iter().filter_map(move |api| {
        let kind = usize::try_from(api.key()).ok()?;
        let of_shard = |shard| serving.metrics.latencies.snapshot(shard, kind);
        let mut snapshots = serving.shards().filter_map(of_shard);
        let mut merged = snapshots.next()?;
        for snapshot in snapshots {
            merged.merge(&snapshot);
        }
        Some((*api, merged))
    })
}

fn requests(out: &mut DescriptorEncoder<'_>, serving: &ServingState) -> fmt::Result {
    let name = "tailwater_request_seconds";
    let help = "Request latency in seconds, from the first byte received until the response is \
                written to the socket.";
    let mut family = out.encode_descriptor(name, help, None, MetricType::Histogram)?;
    for (api, snapshot) in latency_snapshots(serving, ApiKey::ALL) {
        let labels = [("api", name_of(api))];
        histogram(
            family.encode_family(&labels)?,
            &snapshot.total(),
            REQUEST_BUCKETS,
        )?;
    }
    Ok(())
}

fn stages(out: &mut DescriptorEncoder<'_>, serving: &ServingState) -> fmt::Result {
    let name = "tailwater_request_stage_seconds";
    let help = "Time that Produce and Fetch requests spent in each processing stage, in seconds.";
    let mut family = out.encode_descriptor(name, help, None, MetricType::Histogram)?;
    for (api, snapshot) in latency_snapshots(serving, STAGED_APIS) {
        for &stage in Stage::ALL {
            let times = snapshot.stage(stage);
            if times.count() > 0 {
                let labels = [("api", api.name()), ("stage", stage.name())];
                histogram(family.encode_family(&labels)?, times, STAGE_BUCKETS)?;
            }
        }
    }
    Ok(())
}

/// Encodes `times` in seconds, with a bucket limit at 2^exponent ns for each of `exponents`.
fn histogram(mut out: MetricEncoder<'_>, times: &Histogram, exponents: &[u32]) -> fmt::Result {
    // The encoder takes each bucket's own count, and accumulates them.
    let mut buckets = Vec::new();
    let mut counted = 0;
    for exponent in exponents {
        let limit_ns = 1_u64 << exponent;
        let below = times.count_below(limit_ns);
        buckets.push((limit_ns as f64 / 1e9, below - counted));
        counted = below;
    }

    let count = times.count();
    buckets.push((f64::INFINITY, count - counted));
    out.encode_histogram::<NoLabelSet>(times.sum_ns as f64 / 1e9, count, &buckets, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The encoder writes help texts as they are, and Prometheus rejects a whole scrape for one
    /// invalid line.
    #[test]
    fn counter_help_needs_no_escaping() {
        for counter in Counter::ALL {
            assert!(!counter.help().contains(['\\', '"', '\n']), "{counter:?}");
        }
    }
}
