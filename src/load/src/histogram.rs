//! Latency histograms: HdrHistogram with nanosecond values.
//!
//! Histograms are merged and percentiles are read from the merged result. Percentiles are never
//! averaged.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hdrhistogram::Histogram;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};
use hdrhistogram::serialization::{Deserializer, Serializer, V2DeflateSerializer};

/// The names and quantiles of the percentiles in every report row.
pub const QUANTILES: [(&str, f64); 5] = [
    ("p50", 0.5),
    ("p90", 0.9),
    ("p99", 0.99),
    ("p99.9", 0.999),
    ("p99.99", 0.9999),
];

/// The highest trackable value: one hour.
const HIGHEST_NS: u64 = 3_600_000_000_000;
/// Values are accurate to 0.1%.
const SIGNIFICANT_DIGITS: u8 = 3;

/// A histogram of durations.
#[derive(Clone, Debug, PartialEq)]
pub struct LatencyHistogram(Histogram<u64>);

impl Default for LatencyHistogram {
    fn default() -> Self {
        let histogram = Histogram::new_with_bounds(1, HIGHEST_NS, SIGNIFICANT_DIGITS);
        Self(histogram.expect("the bounds are in order"))
    }
}

impl LatencyHistogram {
    /// Records one value, capped at one hour.
    pub fn record(&mut self, ns: u64) {
        self.0.saturating_record(ns);
    }

    /// Runs `operation`, and records its duration if it succeeds.
    pub fn time<T>(&mut self, operation: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let began = Instant::now();
        operation().inspect(|_| self.record(crate::clock::nanos(began.elapsed())))
    }

    /// Times `operation` in a closed loop for `duration`.
    pub fn repeat_for(
        &mut self,
        duration: Duration,
        mut operation: impl FnMut() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        while began.elapsed() < duration {
            self.time(&mut operation)?;
        }
        Ok(())
    }

    /// Records `count` occurrences of a value.
    pub fn record_many(&mut self, ns: u64, count: u64) {
        self.0.saturating_record_n(ns, count);
    }

    /// Adds all values of `other`.
    pub fn merge(&mut self, other: &LatencyHistogram) {
        self.0.add(&other.0).expect("all have the same bounds");
    }

    /// Returns the number of recorded values.
    pub fn len(&self) -> u64 {
        self.0.len()
    }

    /// Returns whether no value was recorded.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the value at quantile `part` in nanoseconds, or 0 if the histogram is empty.
    pub fn ns(&self, part: f64) -> u64 {
        if self.is_empty() {
            return 0;
        }
        self.0.value_at_quantile(part)
    }

    /// Returns the value at quantile `part` in microseconds.
    pub fn us(&self, part: f64) -> f64 {
        self.ns(part) as f64 / 1e3
    }

    /// Returns the maximum in microseconds.
    pub fn max_us(&self) -> f64 {
        self.0.max() as f64 / 1e3
    }

    /// Returns the number of values of at least `ns`, within the histogram's precision.
    pub fn count_from(&self, ns: u64) -> u64 {
        self.0.count_between(ns, HIGHEST_NS)
    }

    /// Encodes the histogram in compressed HdrHistogram V2 format as base64, which HdrHistogram's
    /// tools can read.
    pub fn encode(&self) -> anyhow::Result<String> {
        let mut bytes = Vec::new();
        let serialized = V2DeflateSerializer::new().serialize(&self.0, &mut bytes);
        serialized.map_err(|error| anyhow::anyhow!("cannot encode histogram: {error:?}"))?;
        Ok(STANDARD.encode(bytes))
    }

    /// Decodes the output of [`LatencyHistogram::encode`].
    pub fn decode(text: &str) -> anyhow::Result<Self> {
        let bytes = STANDARD
            .decode(text)
            .context("histogram is not valid base64")?;
        let mut found = Self::default();
        match Deserializer::new().deserialize::<u64, _>(&mut bytes.as_slice()) {
            Ok(read) => found
                .0
                .add(&read)
                .context("histogram has values out of range")?,
            Err(error) => bail!("cannot decode histogram: {error:?}"),
        }
        Ok(found)
    }
}

/// One line of an HdrHistogram interval log.
#[derive(Debug)]
pub struct LogEntry<'a> {
    /// The name of the series, without spaces or commas. HdrHistogram's tools read the untagged
    /// series by default.
    pub tag: Option<&'a str>,
    /// The start of the interval, from the start of the log.
    pub offset: Duration,
    /// The length of the interval.
    pub length: Duration,
    /// The latencies of the interval.
    pub latencies: &'a LatencyHistogram,
}

/// Encodes an HdrHistogram interval log, whose values are nanoseconds.
pub fn interval_log(start: SystemTime, entries: &[LogEntry<'_>]) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut serializer = V2DeflateSerializer::new();
    let mut log = IntervalLogWriterBuilder::new()
        .add_comment("Values are nanoseconds, and each interval's maximum is in milliseconds.")
        .with_start_time(start)
        .with_base_time(start)
        .with_max_value_divisor(1e6)
        .begin_log_with(&mut bytes, &mut serializer)?;

    for entry in entries {
        let tag = entry.tag.and_then(Tag::new);
        log.write_histogram(&entry.latencies.0, entry.offset, entry.length, tag)
            .map_err(|error| anyhow::anyhow!("cannot encode histogram: {error:?}"))?;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn some(seed: u64, count: u64) -> Vec<u64> {
        let mut state = seed;
        let mut next = || {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            state >> 33
        };
        (0..count)
            .map(|_| 1000 + next() % (1 << (next() % 30)))
            .collect()
    }

    fn times(values: &[u64]) -> LatencyHistogram {
        let mut times = LatencyHistogram::default();
        for ns in values.iter() {
            times.record(*ns);
        }
        times
    }

    #[test]
    fn percentiles_of_merged_histograms_are_those_of_the_union() {
        let few_slow = some(1, 200);
        let many_fast = some(2, 20_000);
        let mut merged = times(&few_slow);
        merged.merge(&times(&many_fast));
        let mut union = [few_slow, many_fast].concat();
        assert_eq!(merged, times(&union));
        union.sort_unstable();
        for (name, part) in QUANTILES {
            let at = ((union.len() as f64 * part).ceil() as usize).max(1) - 1;
            let exact = union[at] as f64;
            let reported = merged.ns(part) as f64;
            assert!(
                (reported / exact - 1.0).abs() < 0.002,
                "{name}: got {reported}, expected {exact}"
            );
        }
    }

    #[test]
    fn histogram_encoding_round_trips() {
        let written = times(&some(3, 5000));
        let read = LatencyHistogram::decode(&written.encode().unwrap()).unwrap();
        assert_eq!(read, written);
        assert_eq!(
            LatencyHistogram::decode(&LatencyHistogram::default().encode().unwrap())
                .unwrap()
                .len(),
            0
        );
        assert!(LatencyHistogram::decode("bm90IGEgaGlzdG9ncmFt").is_err());
        assert!(LatencyHistogram::decode("!").is_err());
    }
}
