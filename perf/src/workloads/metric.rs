//! The quantities that measurements report.

/// A quantity. Its name includes the unit, and is its key in the saved results.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Metric {
    pub(super) name: &'static str,
    pub(super) kind: MetricKind,
}

/// The class of a metric, which decides its column in a chart and whether more is better.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MetricKind {
    /// Higher is better.
    Throughput,
    /// Lower is better.
    Latency,
    /// Lower is better.
    Cpu,
    /// Another cost, which is not charted. Lower is better.
    Cost,
    /// Describes the conditions of a measurement. Neither direction is better.
    Context,
}

/// The values of one measurement.
pub(super) type Sample = Vec<(Metric, f64)>;

const fn metric(name: &'static str, kind: MetricKind) -> Metric {
    Metric { name, kind }
}

pub(super) const PRODUCE_RATE: Metric = metric("produced MB/s", MetricKind::Throughput);
pub(super) const CONSUME_RATE: Metric = metric("consumed MB/s", MetricKind::Throughput);
pub(super) const DISK_WRITE_RATE: Metric = metric("written MB/s", MetricKind::Throughput);
pub(super) const DISK_READ_RATE: Metric = metric("read MB/s", MetricKind::Throughput);
pub(super) const P50: Metric = metric("produce p50, ms", MetricKind::Cost);
pub(super) const P99: Metric = metric("produce p99, ms", MetricKind::Latency);
pub(super) const PRODUCE_CPU: Metric =
    metric("broker CPU seconds per GB produced", MetricKind::Cpu);
pub(super) const CONSUME_CPU: Metric =
    metric("broker CPU seconds per GB consumed", MetricKind::Cpu);
pub(super) const WRITE_AMPLIFICATION: Metric = metric("bytes written per byte", MetricKind::Cost);
pub(super) const DISK_SPACE: Metric = metric("disk space, MB", MetricKind::Cost);
pub(super) const RESIDENT: Metric = metric("resident memory, MB", MetricKind::Cost);
pub(super) const READ_FROM_DISK: Metric =
    metric("bytes read from disk per byte", MetricKind::Context);
pub(super) const SEND_DELAY: Metric = metric("client's send delay p99, ms", MetricKind::Context);
pub(super) const BACKGROUND_SHARE: Metric = metric(
    "background load, share of its intended rate",
    MetricKind::Context,
);
pub(super) const ELAPSED: Metric = metric("seconds", MetricKind::Context);
