//! The file of `bench --save`, and the comparison of `bench --baseline`.
//!
//! A run is cut into ten *slices* of equal length, and each metric has a value for each slice.
//! Their spread is the noise. A metric has changed only if the whole confidence interval of the
//! ratio between the two runs is beyond a tolerance, which allows for the noise between runs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tailwater_load::generator::Interval;
use tailwater_load::histogram::LatencyHistogram;
use tailwater_load::statistics::{CHANGE_ROUNDS_MIN, Change, Ratio, median, ratio};
use tailwater_terminal::Usage;

use super::BenchPlan;
use super::brokers::BrokerRecord;
use super::report::{END_TO_END, PRODUCE};
use super::runner::BenchRun;

/// The number of slices of a run.
pub(super) const SLICES: usize = 10;
const FORMAT: &str = "tailwater-bench-1";
const TOLERANCE_PERCENT_DEFAULT: u16 = 20;
/// The smallest relative difference that shows in whole percentages.
const DIFFERENCE_MIN: f64 = 0.005;
/// The only metric for which higher is better.
const RATE: &str = "records_per_s";

/// The results of a run, as saved.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedRun {
    format: String,
    pub(super) plan: BenchPlan,
    metrics: Vec<Metric>,
    brokers: Vec<BrokerRecord>,
}

/// One result of a run.
#[derive(Debug, Serialize, Deserialize)]
struct Metric {
    /// `produce` or `end-to-end`.
    measure: String,
    /// The name of the output field, which includes the unit.
    name: String,
    /// The value for the whole run.
    value: f64,
    /// The value for each slice. It is 0 if the slice has no records.
    slices: Vec<f64>,
}

/// The judgement of one metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Better,
    Worse,
    WithinNoise,
    /// The runs differ, but not clearly by more than the tolerance.
    WithinTolerance,
    TooFewRecords,
}

impl Verdict {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Better => "better",
            Self::Worse => "worse",
            Self::WithinNoise => "within noise",
            Self::WithinTolerance => "within tolerance",
            Self::TooFewRecords => "too few records",
        }
    }
}

/// One metric in two runs.
#[derive(Debug)]
pub(super) struct MetricChange {
    pub(super) measure: String,
    pub(super) name: String,
    /// The medians of the slices.
    pub(super) baseline: f64,
    pub(super) now: f64,
    /// The ratio of the slices, this run's over the baseline's.
    pub(super) ratio: Option<Ratio>,
    pub(super) verdict: Verdict,
}

/// The differences between a run and its baseline.
#[derive(Debug)]
pub(super) struct Comparison {
    pub(super) metrics: Vec<MetricChange>,
    /// A sentence for each setting of the topic or of a broker that differs.
    pub(super) settings: Vec<String>,
    /// A sentence for each broker that has reported its CPU time in both runs.
    pub(super) cpu_times: Vec<String>,
    pub(super) tolerance_percent: u16,
}

/// The error of a run that is worse than its baseline.
#[derive(Debug, thiserror::Error)]
#[error("worse than the baseline: {}", .0.join(", "))]
pub(crate) struct Regression(Vec<String>);

impl Comparison {
    /// Fails with [`Regression`] if any metric has become worse.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let mut worse = Vec::new();
        for metric in &self.metrics {
            if metric.verdict == Verdict::Worse {
                worse.push(format!("{} {}", metric.measure, metric.name));
            }
        }
        anyhow::ensure!(worse.is_empty(), Regression(worse));
        Ok(())
    }
}

impl SavedRun {
    pub(super) fn of(run: &BenchRun) -> Self {
        let result = &run.result;
        let mut slices = Vec::new();
        for intervals in result.intervals.chunks(result.intervals.len() / SLICES) {
            let mut slice = Interval::default();
            for interval in intervals {
                slice.merge(interval);
            }
            slices.push(slice);
        }

        let slice_seconds = run.plan.timing.duration.as_secs_f64() / SLICES as f64;
        let rates = slices
            .iter()
            .map(|slice| slice.records as f64 / slice_seconds);
        let mut metrics = vec![Metric {
            measure: PRODUCE.to_owned(),
            name: RATE.to_owned(),
            value: result.per_second(),
            slices: rates.collect(),
        }];

        let produced = Vec::from_iter(slices.iter().map(|slice| &slice.latency));
        metrics.extend(latency_metrics(PRODUCE, &result.latency, &produced));
        if run.plan.workload.consumers > 0 {
            let consumed = Vec::from_iter(slices.iter().map(|slice| &slice.consume));
            metrics.extend(latency_metrics(END_TO_END, &result.consume, &consumed));
        }

        Self {
            format: FORMAT.to_owned(),
            plan: run.plan.clone(),
            metrics,
            brokers: run.brokers.clone(),
        }
    }

    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let bytes =
            std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let saved = serde_json::from_slice::<Self>(&bytes).ok();
        let saved = saved.filter(|saved| saved.format == FORMAT && !saved.metrics.is_empty());
        let message = "is not a baseline of this version: write one with `tailwater bench --save`";
        Ok(saved.ok_or_else(|| Usage(format!("{} {message}", path.display())))?)
    }

    /// Fails unless `plan` has the same clients, partitions and times. The settings of the topic
    /// and the brokers may differ, because they are what a user compares.
    pub(super) fn check_comparable(&self, plan: &BenchPlan) -> Result<(), Usage> {
        let differences = differences(&workload_flags(&self.plan), &workload_flags(plan));
        if differences.is_empty() {
            return Ok(());
        }
        Err(Usage(format!(
            "the baseline is from another workload: {}; omit LOAD and these flags to repeat it",
            differences.join(", ")
        )))
    }

    /// Compares a later run of the same workload with this one.
    pub(super) fn compare(&self, now: &Self, tolerance_percent: Option<u16>) -> Comparison {
        let tolerance_percent = tolerance_percent.unwrap_or(TOLERANCE_PERCENT_DEFAULT);
        let tolerance = f64::from(tolerance_percent) / 100.0;
        let pairs = self.metrics.iter().zip(&now.metrics);
        let metrics = pairs.map(|(baseline, now)| compare_metric(baseline, now, tolerance));

        let mut settings = differences(&topic_settings(&self.plan), &topic_settings(&now.plan));
        let mut cpu_times = Vec::new();
        for broker in &now.brokers {
            let id = broker.id;
            let Some(earlier) = self.brokers.iter().find(|earlier| earlier.id == id) else {
                continue;
            };
            for difference in differences(&earlier.settings, &broker.settings) {
                settings.push(format!("broker {id}: {difference}"));
            }
            if let Some((old, new)) = earlier.cpu_us_per_record.zip(broker.cpu_us_per_record) {
                cpu_times.push(format!(
                    "broker {id}: the CPU time per record was {old:.1} us and is {new:.1} us"
                ));
            }
        }

        Comparison {
            metrics: metrics.collect(),
            settings,
            cpu_times,
            tolerance_percent,
        }
    }
}

fn latency_metrics(
    measure: &str,
    whole: &LatencyHistogram,
    slices: &[&LatencyHistogram],
) -> [Metric; 2] {
    [("p50_us", 0.5), ("p99_us", 0.99)].map(|(name, quantile)| Metric {
        measure: measure.to_owned(),
        name: name.to_owned(),
        value: whole.us(quantile),
        slices: slices.iter().map(|slice| slice.us(quantile)).collect(),
    })
}

fn compare_metric(baseline: &Metric, now: &Metric, tolerance: f64) -> MetricChange {
    // A slice without records has a rate, but no latency, and nothing can be divided by it.
    let is_rate = now.name == RATE;
    let pairs = now
        .slices
        .iter()
        .copied()
        .zip(baseline.slices.iter().copied());
    let (ours, theirs): (Vec<f64>, Vec<f64>) = pairs
        .filter(|(ours, theirs)| *theirs > 0.0 && (is_rate || *ours > 0.0))
        .unzip();
    let ratio = ratio(&ours, &theirs).filter(|ratio| ratio.rounds >= CHANGE_ROUNDS_MIN);

    let differs = ratio.is_some_and(|ratio| ratio.change(DIFFERENCE_MIN) != Change::WithinNoise);
    let verdict = match ratio.map(|ratio| ratio.change(tolerance)) {
        None => Verdict::TooFewRecords,
        Some(Change::WithinNoise) if differs => Verdict::WithinTolerance,
        Some(Change::WithinNoise) => Verdict::WithinNoise,
        Some(change) if (change == Change::Higher) == is_rate => Verdict::Better,
        Some(_) => Verdict::Worse,
    };
    MetricChange {
        measure: now.measure.clone(),
        name: now.name.clone(),
        baseline: median(&theirs),
        now: median(&ours),
        ratio,
        verdict,
    }
}

/// Returns the flags that define the workload of a plan, with their values.
fn workload_flags(plan: &BenchPlan) -> BTreeMap<String, String> {
    let mut fields = json!(plan.workload);
    fields["rate"] = plan.workload.rate.map_or(json!("max"), Value::from);
    fields["acks"] = json!(plan.workload.acks_name());
    fields["linger"] = json!(format!("{:?}", plan.workload.linger));
    fields["warm_up"] = json!(format!("{:?}", plan.timing.warm_up));
    fields["duration"] = json!(format!("{:?}", plan.timing.duration));

    let mut flags = BTreeMap::new();
    for (name, value) in fields.as_object().into_iter().flatten() {
        if name != "topic_config" {
            let value = value.to_string().replace('"', "");
            flags.insert(format!("--{}", name.replace('_', "-")), value);
        }
    }
    flags
}

fn topic_settings(plan: &BenchPlan) -> BTreeMap<String, String> {
    let mut settings = plan.workload.topic_config.clone();
    if let Some(factor) = plan.replication_factor {
        settings.insert("--replication-factor".to_owned(), factor.to_string());
    }
    settings
}

/// Describes each key whose value differs.
fn differences(then: &BTreeMap<String, String>, now: &BTreeMap<String, String>) -> Vec<String> {
    let mut found = Vec::new();
    for key in BTreeSet::from_iter(then.keys().chain(now.keys())) {
        let [old, new] = [then, now].map(|map| map.get(key).map_or("unset", String::as_str));
        if old != new {
            found.push(format!("{key} was {old} and is {new}"));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use tailwater_load::workload::Profile;

    use super::*;
    use crate::bench::TIMING_DEFAULT;

    /// Returns a run whose rate and p99 vary by a tenth between the slices.
    fn run(rate: f64, p99_us: f64) -> SavedRun {
        let metric = |name: &str, value: f64| Metric {
            measure: PRODUCE.to_owned(),
            name: name.to_owned(),
            value,
            slices: Vec::from_iter((0..10).map(|slice| value * (0.95 + f64::from(slice) / 100.0))),
        };
        SavedRun {
            format: FORMAT.to_owned(),
            plan: BenchPlan {
                profile: "latency".to_owned(),
                workload: Profile::named("latency").workload(),
                timing: TIMING_DEFAULT,
                replication_factor: None,
            },
            metrics: vec![metric(RATE, rate), metric("p99_us", p99_us)],
            brokers: Vec::new(),
        }
    }

    fn verdicts(now: &SavedRun) -> Vec<Verdict> {
        let comparison = run(1000.0, 500.0).compare(now, None);
        Vec::from_iter(comparison.metrics.iter().map(|metric| metric.verdict))
    }

    #[test]
    fn only_a_lower_rate_or_a_higher_latency_is_a_regression() {
        assert_eq!(verdicts(&run(2000.0, 250.0)), [Verdict::Better; 2]);
        assert_eq!(verdicts(&run(500.0, 1000.0)), [Verdict::Worse; 2]);
        assert_eq!(verdicts(&run(900.0, 550.0)), [Verdict::WithinTolerance; 2]);
        assert_eq!(verdicts(&run(1000.0, 500.0)), [Verdict::WithinNoise; 2]);

        let baseline = run(1000.0, 500.0);
        assert!(baseline.compare(&run(2000.0, 500.0), None).check().is_ok());
        assert!(
            baseline
                .compare(&run(1000.0, 550.0), Some(5))
                .check()
                .is_err()
        );
    }

    #[test]
    fn one_slow_slice_is_noise_and_empty_slices_decide_nothing() {
        let mut now = run(1000.0, 500.0);
        now.metrics[1].slices[3] = 50_000.0;
        assert_eq!(verdicts(&now)[1], Verdict::WithinNoise);
        now.metrics[1].slices[..5].fill(0.0);
        assert_eq!(verdicts(&now)[1], Verdict::TooFewRecords);
    }

    #[test]
    fn other_clients_are_rejected_and_other_topic_settings_are_listed() {
        let baseline = run(1000.0, 500.0);
        let mut now = run(1000.0, 500.0);
        let configs = &mut now.plan.workload.topic_config;
        configs.insert("write.caching".to_owned(), "true".to_owned());
        assert!(baseline.check_comparable(&now.plan).is_ok());
        assert_eq!(
            baseline.compare(&now, None).settings,
            ["write.caching was unset and is true"]
        );

        now.plan.workload.rate = None;
        let error = baseline.check_comparable(&now.plan).unwrap_err();
        assert!(error.0.contains("--rate was 500 and is max"), "{error}");
    }
}
