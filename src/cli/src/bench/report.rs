//! Prints the results of `tailwater bench`, and the list of its *profiles*, which are its named
//! loads.
//!
//! [`print()`] prints a row for the producers, and one for the consumers if there are any.
//! [`check`] fails the command if any record failed or did not finish. With a fixed rate, each
//! record is *due* at a scheduled time, and its latency counts from then.

use std::cmp::Reverse;

use serde_json::{Value, json};
use tailwater_load::histogram::{LatencyHistogram, LogEntry, interval_log};
use tailwater_load::workload::{PROFILES, Workload};
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{counted, notice};

use super::baseline::{Comparison, MetricChange};
use super::brokers::BrokerRecord;
use super::runner::BenchRun;
use crate::output::{Output, Section};

/// The names of the two measures.
pub(super) const PRODUCE: &str = "produce";
pub(super) const END_TO_END: &str = "end-to-end";

const PROFILE: Column = Column("profile", "profile name");

const LOAD: [Column; 5] = [
    Column("producers", "number of producers"),
    Column(
        "rate",
        "offered records per second over all producers; null if unlimited",
    ),
    Column("size", "bytes per record value"),
    Column("acks", "required acknowledgements: all, 1 or 0"),
    Column("partitions", "partition count of the topic"),
];

const RESULT: [Column; 8] = [
    Column(
        "measure",
        "produce (until acknowledged) or end-to-end (until consumed)",
    ),
    Column(
        "records_per_s",
        "records completed per second of the measured time",
    ),
    Column(
        "mib_per_s",
        "throughput of the record values, in MiB per second",
    ),
    Column(
        "p50_us",
        "median latency from the time a record was due, in microseconds",
    ),
    Column("p99_us", "99th percentile latency, in microseconds"),
    Column("p999_us", "99.9th percentile latency, in microseconds"),
    Column("max_us", "highest latency, in microseconds"),
    Column("errors", "records that failed"),
];

/// The fields that only the JSON formats have, besides the load.
const DETAILS: [Column; 6] = [
    Column("records", "records that the latencies cover"),
    Column(
        "unfinished",
        "records that had neither completed nor failed when the benchmark ended",
    ),
    Column("warm_up_s", "length of the warm-up, in seconds"),
    Column("duration_s", "measured time, in seconds"),
    Column(
        "brokers",
        "each broker's settings, CPU use and produce stages, as far as it reports them",
    ),
    Column("baseline", "with --baseline, the change of each metric"),
];

const BROKER: [Column; 4] = [
    Column("broker", "broker ID"),
    Column("cpus_used", "CPU time divided by elapsed time"),
    Column("cpu_us_per_record", "CPU time per record, in microseconds"),
    Column("p99_stages", "longest stages of a produce request at p99"),
];
/// The number of stages in the table of brokers.
const STAGES_SHOWN: usize = 3;

const CHANGE: [Column; 6] = [
    Column("measure", "produce or end-to-end"),
    Column("metric", "name of the result"),
    Column("baseline", "value in the median tenth of the baseline"),
    Column("now", "value in the median tenth of this run"),
    Column(
        "change",
        "relative change, with its 95% confidence interval",
    ),
    Column(
        "verdict",
        "better, worse, within noise, within tolerance or too few records",
    ),
];

fn load_values(workload: &Workload) -> Row {
    vec![
        json!(workload.producers),
        json!(workload.rate),
        json!(workload.size),
        json!(workload.acks_name()),
        json!(workload.partitions),
    ]
}

pub(super) fn print_profiles(output: &Output) -> anyhow::Result<()> {
    let purpose = Column("measures", "what the profile measures");
    let rows = PROFILES.iter().map(|profile| {
        [
            vec![json!(profile.name)],
            load_values(&profile.workload()),
            vec![json!(profile.purpose)],
        ]
        .concat()
    });
    output.print(
        &[&[PROFILE][..], &LOAD, &[purpose]].concat(),
        rows.collect(),
    )
}

/// The results of the producers, or of the consumers.
struct Measurement<'a> {
    name: &'static str,
    latencies: &'a LatencyHistogram,
    /// The records that completed in the measured time, whenever they were due.
    completed_in_window: u64,
    /// The records that were due in the measured time, by their outcome.
    completed: u64,
    failed: u64,
    unfinished: u64,
}

impl<'a> Measurement<'a> {
    fn all(run: &'a BenchRun) -> Vec<Self> {
        let result = &run.result;
        let mut all = vec![Self {
            name: PRODUCE,
            latencies: &result.latency,
            completed_in_window: result.records,
            completed: result.completed,
            failed: result.failed,
            unfinished: result.unfinished,
        }];

        if run.plan.workload.consumers > 0 {
            all.push(Self {
                name: END_TO_END,
                latencies: &result.consume,
                completed_in_window: result.consumed,
                completed: result.consume.len() - result.unread,
                failed: 0,
                unfinished: result.unread,
            });
        }
        all
    }

    /// Returns the values of [`RESULT`].
    fn result(&self, run: &BenchRun) -> Row {
        let micros = |quantile| {
            if self.latencies.is_empty() {
                Value::Null
            } else {
                json!(self.latencies.ns(quantile) / 1_000)
            }
        };

        let rate = self.completed_in_window as f64 / run.plan.timing.duration.as_secs_f64();
        let mib_per_s = rate * run.plan.workload.size as f64 / f64::from(1 << 20);
        vec![
            json!(self.name),
            json!(rate.round() as u64),
            json!(hundredths(mib_per_s)),
            micros(0.5),
            micros(0.99),
            micros(0.999),
            micros(1.0),
            json!(self.failed),
        ]
    }
}

fn hundredths(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

fn json_columns() -> Vec<Column> {
    [&[PROFILE][..], &RESULT, &DETAILS, &LOAD].concat()
}

/// Describes the fields of the JSON formats.
pub(super) fn print_help(output: &Output) -> anyhow::Result<()> {
    output.print(&json_columns(), Vec::new())
}

/// Prints one row per measurement, what the brokers did, and the comparison with a baseline.
pub(super) fn print(
    output: &Output,
    run: &BenchRun,
    comparison: Option<&Comparison>,
) -> anyhow::Result<()> {
    let measurements = Measurement::all(run);
    let changes = comparison.map_or(&[][..], |comparison| &comparison.metrics);

    if output.is_non_default() {
        let rows = measurements
            .iter()
            .map(|measurement| json_row(run, measurement, changes));
        output.print(&json_columns(), rows.collect())?;
    } else {
        let rows = measurements
            .iter()
            .map(|measurement| measurement.result(run));
        let brokers = Section {
            name: "brokers",
            columns: &BROKER,
            rows: run.brokers.iter().filter_map(broker_row).collect(),
        };
        let baseline = Section {
            name: "baseline",
            columns: &CHANGE,
            rows: changes.iter().map(change_row).collect(),
        };
        output.print_sections(&RESULT, rows.collect(), [brokers, baseline], |_| None)?;
    }

    if let Some(comparison) = comparison {
        notice!(
            "compared the median tenth of each run, with a tolerance of {}%",
            comparison.tolerance_percent
        );
        for cpu_time in &comparison.cpu_times {
            notice!("{cpu_time}");
        }
        for setting in &comparison.settings {
            notice!("changed since the baseline: {setting}");
        }
    }
    if run.is_limited_by_generator() {
        notice!(
            "warning: this client was short of CPU time, so the results understate the broker; run \
             it on a host with idle CPUs"
        );
    }
    Ok(())
}

/// Returns the values of [`json_columns`].
fn json_row(run: &BenchRun, measurement: &Measurement<'_>, changes: &[MetricChange]) -> Row {
    let own_changes = changes
        .iter()
        .filter(|change| change.measure == measurement.name);
    let own_changes = own_changes.map(|change| {
        let names = CHANGE.iter().map(|Column(name, _)| *name);
        Value::from_iter(names.zip(change_row(change)))
    });

    let details = vec![
        json!(measurement.completed),
        json!(measurement.unfinished),
        json!(run.plan.timing.warm_up.as_secs_f64()),
        json!(run.plan.timing.duration.as_secs_f64()),
        json!(run.brokers),
        own_changes.collect(),
    ];
    [
        vec![json!(run.plan.profile)],
        measurement.result(run),
        details,
        load_values(&run.plan.workload),
    ]
    .concat()
}

/// Returns the values of [`BROKER`], if the broker has reported its CPU use.
fn broker_row(broker: &BrokerRecord) -> Option<Row> {
    let mut stages = Vec::from_iter(&broker.p99_stages_us);
    stages.sort_by_key(|(_, micros)| Reverse(**micros));
    let longest = stages.iter().take(STAGES_SHOWN);
    let longest = Vec::from_iter(longest.map(|(name, micros)| format!("{name} {micros} us")));
    Some(vec![
        json!(broker.id),
        json!(hundredths(broker.cpus?)),
        json!(hundredths(broker.cpu_us_per_record?)),
        json!(longest.join(", ")),
    ])
}

/// Returns the values of [`CHANGE`].
fn change_row(change: &MetricChange) -> Row {
    vec![
        json!(change.measure),
        json!(change.name),
        json!(change.baseline as u64),
        json!(change.now as u64),
        json!(change.ratio.map(|ratio| ratio.percentages())),
        json!(change.verdict.name()),
    ]
}

/// Encodes the latencies as an HdrHistogram interval log. Produce latency is the untagged series.
pub(super) fn hdr_log(run: &BenchRun) -> anyhow::Result<Vec<u8>> {
    let length = run.plan.timing.duration / run.result.intervals.len() as u32;
    let mut entries = Vec::new();
    for (index, interval) in (0..).zip(&run.result.intervals) {
        let entry = |tag, latencies| LogEntry {
            tag,
            offset: length * index,
            length,
            latencies,
        };
        entries.push(entry(None, &interval.latency));
        if run.plan.workload.consumers > 0 {
            entries.push(entry(Some(END_TO_END), &interval.consume));
        }
    }
    interval_log(run.began, &entries)
}

/// Prints the errors, and fails if any record failed or did not finish.
pub(super) fn check(run: &BenchRun) -> anyhow::Result<()> {
    for (message, count) in &run.result.errors {
        notice!("{}: {message}", counted(count, "error"));
    }
    for measurement in Measurement::all(run) {
        if measurement.unfinished > 0 {
            notice!(
                "{}: {} did not finish; the broker stopped responding, or --rate is too high",
                measurement.name,
                counted(measurement.unfinished, "record")
            );
        }
    }

    anyhow::ensure!(
        run.result.is_complete(),
        "the benchmark is incomplete: its latencies omit the records that failed, and are too low \
         for those that did not finish"
    );
    if !run.result.errors.is_empty() {
        // Without responses, a closed connection is the only sign that records were rejected.
        anyhow::ensure!(
            run.plan.workload.acks != 0,
            "records may have been lost, which --acks 0 does not report; use --acks 1 to see why"
        );
        notice!("the retries after these errors count as latency");
    }
    Ok(())
}
