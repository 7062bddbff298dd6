//! Prints the results of `tailwater bench`, and the list of its *profiles*, which are its named
//! loads.
//!
//! When a benchmark ends, [`Measurement::all`] copies the threads' *tallies* (counts and a latency
//! histogram): one of the producers, and one of the consumers if there are any. [`print()`] prints
//! a row for each, and [`check`] fails the command if any record failed or did not finish. With a
//! fixed rate, each record is *due* at a scheduled time, and its latency counts from then.

use serde_json::{Value, json};
use tailwater_client::Acks;
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{counted, notice};

use super::profiles::{Load, PROFILES};
use super::schedule::records_due;
use super::tally::Tally;
use super::workers::Run;
use crate::output::Output;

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
    Column(
        "errors",
        "records that failed; for end-to-end, fetches that failed",
    ),
];

/// The fields that only the JSON formats have, besides the load.
const DETAILS: [Column; 4] = [
    Column("records", "records that the latencies cover"),
    Column(
        "unfinished",
        "records that had neither completed nor failed when the benchmark ended",
    ),
    Column("warm_up_s", "length of the warm-up, in seconds"),
    Column("duration_s", "measured time, in seconds"),
];

pub(super) fn acks_name(acks: Acks) -> &'static str {
    match acks {
        Acks::All => "all",
        Acks::Leader => "1",
        Acks::None => "0",
    }
}

fn load_values(load: &Load) -> Row {
    vec![
        json!(load.producers),
        json!(load.rate),
        json!(load.record_bytes),
        json!(acks_name(load.acks)),
        json!(load.partitions),
    ]
}

pub(super) fn print_profiles(output: &Output) -> anyhow::Result<()> {
    let purpose = Column("measures", "what the profile measures");
    let rows = PROFILES.iter().map(|profile| {
        [
            vec![json!(profile.name)],
            load_values(&profile.load),
            vec![json!(profile.purpose)],
        ]
        .concat()
    });
    output.print(
        &[&[PROFILE][..], &LOAD, &[purpose]].concat(),
        rows.collect(),
    )
}

/// The final results of the producers, or of the consumers.
pub(super) struct Measurement {
    name: &'static str,
    tally: Tally,
    unfinished: u64,
}

impl Measurement {
    /// Returns the results so far.
    pub(super) fn all(run: &Run) -> Vec<Self> {
        let produced = run.produced().clone();
        let acknowledged = produced.latencies.len();

        // With a rate, records that were due but never sent also count as unfinished.
        let due = run
            .load
            .rate
            .map_or(produced.sent, |rate| records_due(rate, &run.window));
        let mut all = vec![Self {
            name: "produce",
            unfinished: due.saturating_sub(acknowledged + produced.errors),
            tally: produced,
        }];

        if run.load.consumes {
            let consumed = run.consumed().clone();
            all.push(Self {
                name: "end-to-end",
                unfinished: acknowledged.saturating_sub(consumed.latencies.len()),
                tally: consumed,
            });
        }
        all
    }

    /// Returns the values of [`RESULT`].
    fn result(&self, load: &Load) -> Row {
        let latencies = &self.tally.latencies;
        let micros = |quantile| {
            if latencies.is_empty() {
                Value::Null
            } else {
                json!(latencies.value_at_quantile(quantile) / 1_000)
            }
        };

        let rate = self.tally.completed_in_window as f64 / load.duration.as_secs_f64();
        let mib_per_s = rate * load.record_bytes as f64 / f64::from(1 << 20);
        vec![
            json!(self.name),
            json!(rate.round() as u64),
            json!((mib_per_s * 100.0).round() / 100.0),
            micros(0.5),
            micros(0.99),
            micros(0.999),
            micros(1.0),
            json!(self.tally.errors),
        ]
    }
}

/// Prints one row per measurement.
pub(super) fn print(
    output: &Output,
    profile: &str,
    load: &Load,
    measurements: &[Measurement],
) -> anyhow::Result<()> {
    if !output.is_non_default() {
        let rows = measurements
            .iter()
            .map(|measurement| measurement.result(load));
        return output.print(&RESULT, rows.collect());
    }

    // The JSON formats also have the details and the parameters of the load.
    let rows = measurements.iter().map(|measurement| {
        let details = vec![
            json!(measurement.tally.latencies.len()),
            json!(measurement.unfinished),
            json!(load.warm_up.as_secs_f64()),
            json!(load.duration.as_secs_f64()),
        ];
        [
            vec![json!(profile)],
            measurement.result(load),
            details,
            load_values(load),
        ]
        .concat()
    });
    output.print(
        &[&[PROFILE][..], &RESULT, &DETAILS, &LOAD].concat(),
        rows.collect(),
    )
}

/// Prints the errors, and fails if the latencies do not cover every record.
pub(super) fn check(measurements: &[Measurement]) -> anyhow::Result<()> {
    for Measurement {
        name,
        tally,
        unfinished,
    } in measurements
    {
        for (message, count) in &tally.messages {
            notice!("{name}: {}: {message}", counted(count, "error"));
        }
        if *unfinished > 0 {
            notice!(
                "{name}: {} did not finish; the broker stopped responding, or --rate is too high",
                counted(unfinished, "record")
            );
        }
    }

    let is_complete =
        |measurement: &Measurement| measurement.tally.errors == 0 && measurement.unfinished == 0;
    anyhow::ensure!(
        measurements.iter().all(is_complete),
        "the benchmark is incomplete: its latencies omit the records that failed or did not finish"
    );
    Ok(())
}
