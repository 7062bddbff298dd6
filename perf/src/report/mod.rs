//! The report of a run: one self-contained HTML page, and its charts as SVG files.

mod bars;
mod chart;
mod page;

use std::fs;

use crate::histogram::{LatencyHistogram, QUANTILES};
use crate::machine::Machine;
use crate::store::{self, Configuration, MergedResult, ResultStore, ScenarioResult};
use crate::suite::Scenario;

pub(crate) use bars::{BarChart, BarRow};
pub(crate) use chart::{Axis, Chart, Line};
pub(crate) use page::{Page, escape};

/// The id and section title of each suite, in report order.
const SUITES: [(&str, &str); 17] = [
    ("reference", "Baselines: disk, loopback and client"),
    ("wait", "One client in a closed loop"),
    ("rate", "Latency against rate"),
    ("acks", "acks 0, 1 and all"),
    ("size", "Record size"),
    ("partitions", "Partition count"),
    ("connections", "Connection count"),
    ("batched", "Large batches"),
    ("keys", "Keys: small batches"),
    ("tail", "Tail consumers"),
    ("consume", "One consumer, no producer"),
    ("backfill", "Backfill reads during steady produce load"),
    ("backlog", "Draining a backlog while producing"),
    ("rolls", "Segment rolls, WAL recycling and retention"),
    (
        "placement",
        "CPU placement relative to disk interrupts, with blocking and busy-polling clients",
    ),
    (
        "shards",
        "Sixteen shards on one device against one (correctness and contention, not speed)",
    ),
    ("restart", "Restart after kill -9"),
];
/// The final section, with Kafka's results.
const KAFKA: (&str, &str) = ("kafka", "Apache Kafka on the same machine, in the same run");

/// Formats one result as a progress line.
pub(crate) fn line(record: &ScenarioResult) -> anyhow::Result<String> {
    if let Some(reason) = &record.absent {
        return Ok(format!("skipped: {reason}"));
    }
    let mut words = Vec::new();
    for (name, text) in &record.histograms {
        let times = LatencyHistogram::decode(text)?;
        words.push(format!("{name} us {}", percentiles(&times)));
    }
    words.extend(
        record
            .facts
            .iter()
            .map(|(name, value)| format!("{name} {}", number(*value))),
    );
    Ok(words.join("; "))
}

/// Formats p50, p99 and p99.9 in microseconds, such as `50.1 / 99.9 / 150`.
pub(crate) fn percentiles(times: &LatencyHistogram) -> String {
    let cell = |part| number(times.us(part));
    format!("{} / {} / {}", cell(0.5), cell(0.99), cell(0.999))
}

/// Formats a number with three significant digits, or as an integer from 100 up.
pub(crate) fn number(value: f64) -> String {
    match value.abs() {
        v if v >= 100.0 => thousands(value),
        v if v >= 10.0 => format!("{value:.1}"),
        v if v > 0.0 => format!("{value:.2}"),
        _ => "0".to_owned(),
    }
}

fn thousands(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut out = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) && !out.ends_with('-') {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Returns the median. For an even count, it is the mean of the two middle values.
pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    match (sorted.len(), sorted.len() / 2) {
        (0, _) => f64::NAN,
        (count, half) if count % 2 == 1 => sorted[half],
        (_, half) => f64::midpoint(sorted[half - 1], sorted[half]),
    }
}

/// Writes `report.html` and the charts to the results directory.
pub(crate) fn write(
    store: &ResultStore,
    configuration: &Configuration,
    machine: &Machine,
) -> anyhow::Result<()> {
    let rows = store::merge(&store.records()?)?;
    let mut page = Page::new("Benchmark results");
    page.facts(&[
        ("machine", machine.line()),
        (
            "suite",
            format!(
                "{}, {} rounds of {} ms per scenario",
                configuration.suite, configuration.rounds, configuration.slice_ms
            ),
        ),
        (
            "broker",
            format!("{} ({})", configuration.against, configuration.kind),
        ),
        (
            "cores",
            format!(
                "broker {}, client {:?}",
                configuration.broker_cpu, configuration.client_cpus
            ),
        ),
        (
            "generator",
            format!("tailwater-perf {}", env!("CARGO_PKG_VERSION")),
        ),
    ]);
    page.text(
        "Latencies are in microseconds from the scheduled send time, with the histograms of all rounds merged. Other \
         metrics are the median of the rounds, with their range. During each measurement, all other brokers that the \
         run started are paused (SIGSTOP) and their writes are flushed to disk. Kafka runs with a longer \
         broker.session.timeout.ms to allow that, and otherwise with its defaults.",
    );
    for (suite, title) in SUITES.iter().chain([&KAFKA]) {
        let of: Vec<&MergedResult> = rows.iter().filter(|row| row.suite == *suite).collect();
        if of.is_empty() {
            continue;
        }
        page.heading(title);
        if let Some(chart) = chart_of(suite, title, &of) {
            let svg = chart.svg();
            fs::write(store.dir().join(format!("{suite}.svg")), &svg)?;
            page.chart(&svg);
        }
        page.table(&HEAD, &of.iter().map(|row| cells(row)).collect::<Vec<_>>());
    }
    let path = store.dir().join("report.html");
    fs::write(&path, page.end())?;
    println!("{}", path.display());
    Ok(())
}

/// Column headers for [`cells`].
pub(crate) const HEAD: [&str; 11] = [
    "",
    "acknowledged writes survive",
    "p50",
    "p90",
    "p99",
    "p99.9",
    "p99.99",
    "max",
    "requests",
    "send delay p50 / p99 / p99.9; produce to consume",
    "other metrics",
];

/// Formats one scenario as a table row.
pub(crate) fn cells(row: &MergedResult) -> Vec<String> {
    let mut cells = vec![row.title.clone(), row.survives.clone()];
    match row.histograms.get("latency") {
        Some(times) => {
            cells.extend(QUANTILES.map(|(_, part)| number(times.us(part))));
            cells.extend([number(times.max_us()), times.len().to_string()]);
        }
        None => cells.extend(std::iter::repeat_n(String::new(), 7)),
    }
    let others = row.histograms.iter().filter(|(name, _)| *name != "latency");
    cells.push(
        others
            .map(|(name, times)| format!("{name} {}", percentiles(times)))
            .collect::<Vec<_>>()
            .join("; "),
    );
    let mut results: Vec<String> = row
        .facts
        .iter()
        .map(|(name, values)| format!("{name} {}", range(values)))
        .collect();
    if let Some(reason) = &row.absent {
        let which = if row.rounds == 0 {
            "skipped"
        } else {
            "skipped in some rounds"
        };
        results.push(format!("{which}: {reason}"));
    }
    cells.push(results.join("; "));
    cells
}

/// Formats the median, followed by the range if the values differ.
fn range(values: &[f64]) -> String {
    let least = values.iter().copied().fold(f64::INFINITY, f64::min);
    let most = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    match number(least) == number(most) {
        true => number(least),
        false => format!(
            "{} ({} to {})",
            number(median(values)),
            number(least),
            number(most)
        ),
    }
}

/// Charts latency against rate for the `rate` suite, and each scenario's percentiles for the others.
fn chart_of(suite: &str, title: &str, rows: &[&MergedResult]) -> Option<Chart> {
    if suite == "rate" {
        return rates(title, rows);
    }
    let is_drawn =
        |row: &&&MergedResult| suite == "placement" || Scenario::has_default_layout(&row.id);
    let lines: Vec<Line> = rows
        .iter()
        .filter(is_drawn)
        .filter_map(|row| {
            let times = row
                .histograms
                .get("latency")
                .or_else(|| row.histograms.get("produce to consume"))?;
            let points = QUANTILES
                .iter()
                .enumerate()
                .map(|(at, (_, part))| (at as f64, times.us(*part)));
            let last = (QUANTILES.len() as f64, times.max_us());
            Some(Line {
                name: row.title.clone(),
                points: points.chain([last]).collect(),
            })
        })
        .collect();
    let names = QUANTILES
        .iter()
        .map(|(name, _)| (*name).to_owned())
        .chain(["max".to_owned()]);
    let x = Axis::Names(names.collect());
    (!lines.is_empty()).then(|| Chart {
        title: title.to_owned(),
        unit: "us",
        x_title: String::new(),
        x,
        lines,
    })
}

fn rates(title: &str, rows: &[&MergedResult]) -> Option<Chart> {
    let line = |(name, part): (&str, f64)| {
        let points = rows.iter().filter_map(|row| {
            let rate: f64 = row.id.rsplit('-').next()?.parse().ok()?;
            Some((rate, row.histograms.get("latency")?.us(part)))
        });
        Line {
            name: name.to_owned(),
            points: points.collect(),
        }
    };
    let lines: Vec<Line> = QUANTILES
        .into_iter()
        .map(line)
        .filter(|line| !line.points.is_empty())
        .collect();
    let x_title = "records/s".to_owned();
    (!lines.is_empty()).then(|| Chart {
        title: title.to_owned(),
        unit: "us",
        x_title,
        x: Axis::Logarithmic,
        lines,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::suite::{self, BrokerKind, SuiteSize};

    #[test]
    fn every_suite_has_a_report_section() {
        for row in suite::rows(SuiteSize::Full, BrokerKind::Tailwater, true) {
            assert!(
                SUITES
                    .iter()
                    .chain([&KAFKA])
                    .any(|(suite, _)| *suite == row.suite),
                "{}",
                row.suite
            );
        }
    }

    #[test]
    fn report_is_self_contained_and_lists_skipped_scenarios() {
        let dir = tempfile::tempdir().unwrap();
        let machine = Machine::describe(dir.path()).unwrap();
        let configuration = Configuration {
            suite: "quick".into(),
            against: "<here>".into(),
            build: String::new(),
            generator: String::new(),
            kind: "other".into(),
            broker_cpu: 0,
            client_cpus: vec![1],
            rounds: 1,
            slice_ms: 1,
        };
        let (store, _) = ResultStore::open(dir.path(), &configuration, &machine).unwrap();
        let mut times = LatencyHistogram::default();
        (1..=1000).for_each(|ns| times.record(ns * 1000));
        let record = |id: &str, suite: &str, absent: Option<&str>| ScenarioResult {
            id: id.into(),
            suite: suite.into(),
            title: id.into(),
            survives: "power loss".into(),
            round: 0,
            work: String::new(),
            absent: absent.map(str::to_owned),
            facts: BTreeMap::from([("records/s".to_owned(), 1234.5)]),
            histograms: match absent {
                None => BTreeMap::from([("latency".to_owned(), times.encode().unwrap())]),
                Some(_) => BTreeMap::new(),
            },
            load_before: String::new(),
        };
        store.put(&record("rate-001000", "rate", None)).unwrap();
        store
            .put(&record(
                "reference-redis",
                "reference",
                Some("no redis-server"),
            ))
            .unwrap();
        write(&store, &configuration, &machine).unwrap();
        let page = fs::read_to_string(dir.path().join("report.html")).unwrap();
        assert!(page.contains("no redis-server") && page.contains("power loss"));
        assert!(page.contains("&lt;here&gt;") && page.contains("<svg"));
        for outside in ["src=", "href=", "@import", "url("] {
            assert!(
                !page.contains(outside),
                "{outside} would load an external resource"
            );
        }
        assert!(dir.path().join("rate.svg").exists());
        assert!(
            page.contains("990") || page.contains("991"),
            "p99 of 1 to 1000 us"
        );
    }

    #[test]
    fn formats_numbers_and_computes_medians() {
        assert_eq!(
            [0.0, 1.234, 56.78, 999.4, 1_234_567.0].map(number),
            ["0", "1.23", "56.8", "999", "1,234,567"]
        );
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0]), 2.5);
    }
}
