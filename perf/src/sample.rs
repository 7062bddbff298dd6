//! The outcome of one measurement, and the names of the metrics that several modules use.
//!
//! A metric's name includes its unit. If it ends in `/s`, higher is better; otherwise lower is.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::histogram::LatencyHistogram;

/// The histogram of a workload's main operation.
pub(crate) const LATENCY: &str = "latency";
pub(crate) const P50: &str = "latency p50, us";
pub(crate) const P99: &str = "latency p99, us";
pub(crate) const P999: &str = "latency p99.9, us";
/// The histogram of the time from a producer to a consumer.
pub(crate) const END_TO_END: &str = "end-to-end";
pub(crate) const END_TO_END_P50: &str = "end-to-end p50, us";
pub(crate) const END_TO_END_P90: &str = "end-to-end p90, us";
pub(crate) const END_TO_END_P99: &str = "end-to-end p99, us";
pub(crate) const RECORD_RATE: &str = "records/s";
pub(crate) const REQUEST_RATE: &str = "requests/s";
pub(crate) const WRITE_RATE: &str = "written MB/s";
pub(crate) const READ_RATE: &str = "read MB/s";
pub(crate) const RECORD_CPU: &str = "broker CPU per record, us";
pub(crate) const GIGABYTE_CPU: &str = "broker CPU per GB, s";
pub(crate) const WRITE_AMPLIFICATION: &str = "bytes written to disk per byte";
pub(crate) const ELAPSED: &str = "time, ms";
pub(crate) const RESIDENT: &str = "resident memory, MB";
pub(crate) const READ_FROM_DISK: &str = "bytes read from disk per byte";
pub(crate) const BACKGROUND_SHARE: &str = "background load, share of its intended rate";
pub(crate) const DELIVERED_SHARE: &str = "delivered records, share of the intended rate";
pub(crate) const HOST_PAUSED: &str = "host paused, ms";
pub(crate) const HOST_PAUSE_PERIOD: &str = "host pause period, ms";
pub(crate) const CLIENT_CPUS: &str = "CPUs used by the load generator";
pub(crate) const CONNECTIONS: &str = "open connections";
/// The metrics that describe the conditions of a measurement, for which neither direction is
/// better.
pub(crate) const CONDITIONS: [&str; 7] = [
    CLIENT_CPUS,
    CONNECTIONS,
    READ_FROM_DISK,
    BACKGROUND_SHARE,
    DELIVERED_SHARE,
    HOST_PAUSED,
    HOST_PAUSE_PERIOD,
];

/// What one workload measured on one system in one round, by name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sample {
    pub(crate) values: BTreeMap<String, f64>,
    /// The output of [`LatencyHistogram::encode`].
    pub(crate) histograms: BTreeMap<String, String>,
    /// Values over time, as pairs of elapsed seconds and value.
    pub(crate) series: BTreeMap<String, Vec<(f64, f64)>>,
}

impl Sample {
    /// Creates a sample with one value.
    pub(crate) fn of(metric: &str, value: f64) -> Self {
        Self::default().with(metric, value)
    }

    /// Creates a sample with the histogram [`LATENCY`].
    pub(crate) fn of_latency(times: &LatencyHistogram) -> Self {
        Self::default().with_percentiles(LATENCY, times)
    }

    /// Adds a value, unless it is `None` or the result of a division by zero.
    pub(crate) fn with(mut self, metric: &str, value: impl Into<Option<f64>>) -> Self {
        if let Some(value) = value.into().filter(|value| value.is_finite()) {
            self.values.insert(metric.to_owned(), value);
        }
        self
    }

    /// Adds a histogram, unless it is empty.
    pub(crate) fn with_histogram(mut self, name: &str, times: &LatencyHistogram) -> Self {
        if !times.is_empty() {
            let encoded = times.encode().expect("encoding into memory succeeds");
            self.histograms.insert(name.to_owned(), encoded);
        }
        self
    }

    /// Adds a histogram, and three of its percentiles as values that targets can refer to, such as
    /// [`P99`].
    pub(crate) fn with_percentiles(mut self, name: &str, times: &LatencyHistogram) -> Self {
        for (label, quantile) in [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999)] {
            let value = (!times.is_empty()).then(|| times.us(quantile));
            self = self.with(&format!("{name} {label}, us"), value);
        }
        self.with_histogram(name, times)
    }
}
