//! The tables of `tailwater-perf targets`.

use super::deployment::System;
use super::metric::{
    BACKGROUND_SHARE, CONSUME_CPU, CONSUME_RATE, DISK_READ_RATE, DISK_WRITE_RATE, Metric, P50, P99,
    PRODUCE_CPU, PRODUCE_RATE, SEND_DELAY, WRITE_AMPLIFICATION,
};
use super::results::{Results, result_id};
use super::targets::{BESIDE_BULK, BESIDE_COLD, BULK, COLD, DISK, SMALL, TLS};
use crate::compare::statistics::Goal;
use crate::report::number;
use crate::table::Table;

/// A latency target is missed if its background load reached less than this share of the intended rate.
const BACKGROUND_SHARE_MIN: f64 = 0.9;

/// The value by which a target's metric is divided.
#[derive(Clone, Copy)]
enum Reference {
    /// The metric is already a ratio.
    One,
    /// A rate of the disk.
    Disk(Metric),
    /// The same measurement of another system.
    System(System),
    /// Another measurement of the same system.
    Measurement(&'static str),
}

/// A limit on the ratio between the median of a metric and that of its reference.
struct Target {
    title: &'static str,
    measurement: &'static str,
    metric: Metric,
    reference: Reference,
    goal: Goal,
}

const TARGETS: [Target; 7] = [
    Target {
        title: "Bytes written per byte, large batches",
        measurement: BULK,
        metric: WRITE_AMPLIFICATION,
        reference: Reference::One,
        goal: Goal::AtMost(1.15),
    },
    Target {
        title: "Produce rate over the disk's",
        measurement: BULK,
        metric: PRODUCE_RATE,
        reference: Reference::Disk(DISK_WRITE_RATE),
        goal: Goal::AtLeast(0.7),
    },
    Target {
        title: "CPU time per GB over Kafka's",
        measurement: BULK,
        metric: PRODUCE_CPU,
        reference: Reference::System(System::Kafka),
        goal: Goal::AtMost(0.2),
    },
    Target {
        title: "Cold read over direct reads",
        measurement: COLD,
        metric: CONSUME_RATE,
        reference: Reference::Disk(DISK_READ_RATE),
        goal: Goal::AtLeast(0.7),
    },
    Target {
        title: "Fetch rate over TLS, over the baseline's",
        measurement: TLS,
        metric: CONSUME_RATE,
        reference: Reference::System(System::Baseline),
        goal: Goal::AtLeast(1.5),
    },
    Target {
        title: "p99 of small produces beside a bulk producer, over that without",
        measurement: BESIDE_BULK,
        metric: P99,
        reference: Reference::Measurement(SMALL),
        goal: Goal::AtMost(2.0),
    },
    Target {
        title: "p99 of small produces beside a cold reader, over that without",
        measurement: BESIDE_COLD,
        metric: P99,
        reference: Reference::Measurement(SMALL),
        goal: Goal::AtMost(2.0),
    },
];

/// The measurements behind the ratios.
const DETAILS: [(&str, &str, &[Metric]); 6] = [
    (
        "Bulk producer",
        BULK,
        &[PRODUCE_RATE, PRODUCE_CPU, WRITE_AMPLIFICATION],
    ),
    ("Cold reader", COLD, &[CONSUME_RATE]),
    ("Consumers over TLS", TLS, &[CONSUME_RATE, CONSUME_CPU]),
    ("Small produces", SMALL, &[P50, P99, SEND_DELAY]),
    (
        "Beside a bulk producer",
        BESIDE_BULK,
        &[P50, P99, SEND_DELAY, BACKGROUND_SHARE],
    ),
    (
        "Beside a cold reader",
        BESIDE_COLD,
        &[P50, P99, SEND_DELAY, BACKGROUND_SHARE],
    ),
];

impl Target {
    fn ratio(&self, results: &Results, system: System) -> Option<f64> {
        let median = |name, system| results.median(&result_id(name, 1, system), self.metric);
        let reference = match self.reference {
            Reference::One => 1.0,
            Reference::Disk(rate) => results.median(DISK, rate)?,
            Reference::System(other) => median(self.measurement, other)?,
            Reference::Measurement(other) => median(other, system)?,
        };
        Some(median(self.measurement, system)? / reference)
    }

    fn verdict(&self, results: &Results) -> String {
        let Some(ratio) = self.ratio(results, System::Tailwater) else {
            return "not measured".to_owned();
        };
        match results.median(
            &result_id(self.measurement, 1, System::Tailwater),
            BACKGROUND_SHARE,
        ) {
            Some(share) if share < BACKGROUND_SHARE_MIN => {
                format!(
                    "**missed**: the load reached {:.0}% of its rate",
                    share * 100.0
                )
            }
            _ if self.goal.is_met_by(ratio) => "met".to_owned(),
            _ => "**missed**".to_owned(),
        }
    }
}

/// Prints the targets, then the measurements from which they were computed.
pub(super) fn print(results: &Results) {
    let mut table = Table::new(&["Ratio", "Baseline", "Tailwater", "Target", "Result"]);
    for target in &TARGETS {
        let ratio = |system| {
            target
                .ratio(results, system)
                .map(number)
                .unwrap_or_default()
        };
        table.row(&[
            target.title.to_owned(),
            ratio(System::Baseline),
            ratio(System::Tailwater),
            target.goal.to_string(),
            target.verdict(results),
        ]);
    }
    drop(table);

    println!(
        "\nWithout a broker, the disk wrote {} MB/s and read {} MB/s.",
        results.cell(DISK, DISK_WRITE_RATE),
        results.cell(DISK, DISK_READ_RATE)
    );
    let mut table = Table::new(&[
        "Measurement",
        "Metric",
        "Baseline",
        "Tailwater",
        "Kafka 4.3",
    ]);
    for (title, measurement, metrics) in DETAILS {
        for (index, &metric) in metrics.iter().enumerate() {
            let mut cells = vec![
                if index == 0 { title } else { "" }.to_owned(),
                metric.name.to_owned(),
            ];
            let systems = [System::Baseline, System::Tailwater, System::Kafka];
            cells.extend(
                systems.map(|system| results.cell(&result_id(measurement, 1, system), metric)),
            );
            table.row(&cells);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::ScenarioResult;

    fn record(name: &str, system: System, values: &[(Metric, f64)]) -> ScenarioResult {
        ScenarioResult {
            id: result_id(name, 1, system),
            facts: values
                .iter()
                .map(|(metric, value)| (metric.name.to_owned(), *value))
                .collect(),
            ..ScenarioResult::default()
        }
    }

    #[test]
    fn target_is_met_only_with_its_reference_and_its_full_background_load() {
        let results = Results::new(&[
            record(
                BULK,
                System::Tailwater,
                &[
                    (WRITE_AMPLIFICATION, 1.2),
                    (PRODUCE_RATE, 700.0),
                    (PRODUCE_CPU, 1.0),
                ],
            ),
            record(BULK, System::Kafka, &[(PRODUCE_CPU, 10.0)]),
            ScenarioResult {
                id: DISK.to_owned(),
                ..record(DISK, System::Tailwater, &[(DISK_WRITE_RATE, 900.0)])
            },
            record(TLS, System::Tailwater, &[(CONSUME_RATE, 900.0)]),
            record(SMALL, System::Tailwater, &[(P99, 2.0)]),
            record(
                BESIDE_BULK,
                System::Tailwater,
                &[(P99, 3.0), (BACKGROUND_SHARE, 0.99)],
            ),
            record(
                BESIDE_COLD,
                System::Tailwater,
                &[(P99, 3.0), (BACKGROUND_SHARE, 0.5)],
            ),
        ])
        .unwrap();
        let expected = [
            "**missed**",
            "met",
            "met",
            "not measured",
            "not measured",
            "met",
            "**missed**: the load reached 50% of its rate",
        ];
        assert_eq!(TARGETS.map(|target| target.verdict(&results)), expected);
    }
}
