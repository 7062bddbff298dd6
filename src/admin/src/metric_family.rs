//! Represents a metric as plain data, so that other crates can supply metrics without using the
//! Prometheus library.
//!
//! A caller builds a [`MetricFamily`] with its samples, and the admin API encodes it as part of
//! `/metrics`.

use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

/// The value of a sample.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum SampleValue {
    /// A count, a size or an offset.
    Integer(u64),
    /// A time or a ratio.
    Float(f64),
}

impl From<u64> for SampleValue {
    fn from(value: u64) -> Self {
        Self::Integer(value)
    }
}

impl From<usize> for SampleValue {
    fn from(value: usize) -> Self {
        Self::Integer(value as u64)
    }
}

impl From<f64> for SampleValue {
    fn from(value: f64) -> Self {
        Self::Float(value)
    }
}

/// A counter or a gauge with its samples, or a histogram.
#[derive(Clone, Debug)]
pub struct MetricFamily {
    name: &'static str,
    help: &'static str,
    kind: MetricKind,
    samples: Vec<Sample>,
}

/// The type of a metric family. A histogram has its values here instead of in samples.
#[derive(Clone, Debug)]
enum MetricKind {
    Gauge,
    Counter,
    Histogram { sum: f64, buckets: Vec<(f64, u64)> },
}

#[derive(Clone, Debug)]
struct Sample {
    /// The name and value of each label.
    labels: Vec<(&'static str, String)>,
    value: SampleValue,
}

impl MetricFamily {
    /// Creates a gauge without samples. `help` must not contain quotes, backslashes or line breaks.
    pub fn gauge(name: &'static str, help: &'static str) -> Self {
        Self {
            name,
            help,
            kind: MetricKind::Gauge,
            samples: Vec::new(),
        }
    }

    /// Like [`Self::gauge`], for a counter. `_total` is appended to `name`.
    pub fn counter(name: &'static str, help: &'static str) -> Self {
        Self {
            kind: MetricKind::Counter,
            ..Self::gauge(name, help)
        }
    }

    /// Creates a histogram without labels, which takes no samples. `sum` is the sum of the observed
    /// values. Each bucket has its upper limit and its own count, and the last limit is infinite.
    pub fn histogram(
        name: &'static str,
        help: &'static str,
        sum: f64,
        buckets: Vec<(f64, u64)>,
    ) -> Self {
        Self {
            kind: MetricKind::Histogram { sum, buckets },
            ..Self::gauge(name, help)
        }
    }

    /// Adds a sample without labels, unless the value is unknown.
    #[must_use]
    pub fn value(self, value: Option<impl Into<SampleValue>>) -> Self {
        self.samples([], value.map(|value| ([], value)))
    }

    /// Adds samples, each with one value per label. Label values must not contain control
    /// characters.
    #[must_use]
    pub fn samples<const N: usize>(
        mut self,
        labels: [&'static str; N],
        samples: impl IntoIterator<Item = ([String; N], impl Into<SampleValue>)>,
    ) -> Self {
        for (values, value) in samples {
            let labels = labels.into_iter().zip(values).collect();
            self.samples.push(Sample {
                labels,
                value: value.into(),
            });
        }
        self
    }

    /// Returns the label values and the value of each sample in the family `name`.
    pub(crate) fn values_of(families: &[Self], name: &str) -> BTreeMap<Vec<String>, f64> {
        let mut values = BTreeMap::new();
        for family in families.iter().filter(|family| family.name == name) {
            for sample in &family.samples {
                let labels = sample.labels.iter().map(|(_, value)| value.clone());
                let value = match sample.value {
                    SampleValue::Integer(value) => value as f64,
                    SampleValue::Float(value) => value,
                };
                values.insert(labels.collect(), value);
            }
        }
        values
    }

    pub(crate) fn encode(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let kind = match self.kind {
            MetricKind::Gauge => MetricType::Gauge,
            MetricKind::Counter => MetricType::Counter,
            MetricKind::Histogram { .. } => MetricType::Histogram,
        };
        let mut family = out.encode_descriptor(self.name, self.help, None, kind)?;

        if let MetricKind::Histogram { sum, buckets } = &self.kind {
            let count = buckets.iter().map(|(_, count)| count).sum();
            return family.encode_histogram::<NoLabelSet>(*sum, count, buckets, None);
        }

        // A single sample without labels is written without braces.
        if let [Sample { labels, value }] = &self.samples[..]
            && labels.is_empty()
        {
            return self.encode_value(*value, family);
        }

        for Sample { labels, value } in &self.samples {
            self.encode_value(*value, family.encode_family(labels)?)?;
        }
        Ok(())
    }

    fn encode_value(&self, value: SampleValue, out: MetricEncoder<'_>) -> fmt::Result {
        let is_counter = matches!(self.kind, MetricKind::Counter);
        match value {
            SampleValue::Integer(value) if is_counter => ConstCounter::new(value).encode(out),
            SampleValue::Float(value) if is_counter => ConstCounter::new(value).encode(out),
            SampleValue::Integer(value) => ConstGauge::new(value).encode(out),
            SampleValue::Float(value) => ConstGauge::new(value).encode(out),
        }
    }
}
