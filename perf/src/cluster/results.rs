//! The samples of a cluster benchmark, their targets, and the final table.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use super::System;
use crate::report::{median, number};
use crate::table::Table;

/// A line of the table, in table order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Metric {
    KillBroker,
    KillController,
    Pause,
    ControlledShutdown,
    DiskHang,
    LatencyP50,
    LatencyP99,
    CpuPerMb,
    BatchedThroughput,
    IdleRss,
    IdleAnonymous,
    Fencings,
    ControllerActivations,
    LeaderChanges,
    IsrShrinks,
    SaturatedThroughput,
}

/// The values that one measurement produced.
pub(super) type Samples = Vec<(Metric, f64)>;

#[derive(Clone, Copy)]
enum Target {
    /// A limit for every sample.
    AtMost(f64),
    /// A limit for the median: Kafka's median divided by this number.
    KafkaDividedBy(f64),
}

impl Metric {
    fn label(self) -> &'static str {
        match self {
            Self::KillBroker => "acks=all succeeds again after `kill -9` of a broker, ms",
            Self::KillController => "acks=all succeeds again after `kill -9` of the controller, ms",
            Self::Pause => "acks=all succeeds again after a broker goes silent, ms",
            Self::ControlledShutdown => "Longest stall during a controlled shutdown, ms",
            Self::DiskHang => "Longest stall while a follower's disk hangs, ms",
            Self::LatencyP50 => "acks=all p50 (Kafka: `flush.messages=1`), ms",
            Self::LatencyP99 => "acks=all p99 (Kafka: `flush.messages=1`), ms",
            Self::CpuPerMb => "Batched load: CPU time of all nodes per MB, ms",
            Self::BatchedThroughput => "Batched load: MB/s",
            Self::IdleRss => "Idle node: resident memory, MB",
            Self::IdleAnonymous => "Idle node: anonymous memory, MB",
            Self::Fencings => "Saturating load: fencings",
            Self::ControllerActivations => "Saturating load: controller activations",
            Self::LeaderChanges => "Saturating load: leader changes",
            Self::IsrShrinks => "Saturating load: ISR shrinks",
            Self::SaturatedThroughput => "Saturating load: MB/s",
        }
    }

    fn target(self) -> Option<Target> {
        Some(match self {
            Self::KillBroker => Target::AtMost(250.0),
            Self::KillController => Target::AtMost(1000.0),
            Self::Pause => Target::AtMost(2000.0),
            Self::DiskHang => Target::AtMost(200.0),
            Self::LatencyP50 | Self::LatencyP99 => Target::KafkaDividedBy(2.0),
            Self::CpuPerMb => Target::KafkaDividedBy(3.0),
            Self::IdleRss => Target::AtMost(50.0),
            Self::Fencings => Target::AtMost(0.0),
            _ => return None,
        })
    }
}

/// The outcomes of one metric for one system.
#[derive(Default)]
struct Cell {
    samples: Vec<f64>,
    /// The first error.
    error: Option<String>,
}

impl Cell {
    fn text(&self) -> String {
        let samples = self.samples.iter().map(|value| value_text(*value));
        let error = self.error.iter().map(|error| format!("failed: {error}"));
        samples.chain(error).collect::<Vec<_>>().join("; ")
    }

    fn is_complete(&self) -> bool {
        !self.samples.is_empty() && self.error.is_none()
    }
}

impl Target {
    fn text(self) -> String {
        match self {
            Self::AtMost(limit) => format!("≤ {}", value_text(limit)),
            Self::KafkaDividedBy(divisor) => format!("≤ 1/{divisor} of Kafka's"),
        }
    }

    fn verdict(self, ours: &Cell, kafka: &Cell) -> String {
        let word = |is_met| if is_met { "met" } else { "**missed**" };
        match self {
            Self::AtMost(limit) if ours.is_complete() => {
                word(ours.samples.iter().all(|value| *value <= limit)).to_owned()
            }
            Self::KafkaDividedBy(divisor) if ours.is_complete() && kafka.is_complete() => {
                let ratio = median(&ours.samples) / median(&kafka.samples);
                format!("{} ({ratio:.2})", word(ratio * divisor <= 1.0))
            }
            _ => "undecided".to_owned(),
        }
    }
}

fn value_text(value: f64) -> String {
    if value.fract() == 0.0 && value < 100.0 {
        value.to_string()
    } else {
        number(value)
    }
}

/// All outcomes so far. Each is printed when it arrives.
pub(super) struct Results {
    began: Instant,
    cells: BTreeMap<(Metric, System), Cell>,
}

impl Results {
    pub(super) fn new() -> Self {
        Self {
            began: Instant::now(),
            cells: BTreeMap::new(),
        }
    }

    /// Records the outcome of a measurement. An error is shown in the line of `metric`.
    pub(super) fn record(
        &mut self,
        system: System,
        metric: Metric,
        outcome: anyhow::Result<Samples>,
    ) {
        let seconds = self.began.elapsed().as_secs();
        let print = |metric: Metric, text: &str| {
            println!("[{seconds:3} s] {system:?}: {}: {text}", metric.label());
        };
        match outcome {
            Ok(samples) => {
                for (metric, value) in samples {
                    print(metric, &value_text(value));
                    self.cells
                        .entry((metric, system))
                        .or_default()
                        .samples
                        .push(value);
                }
            }
            Err(error) => {
                let error = format!("{error:#}").replace(['\n', '|'], " ");
                print(metric, &format!("failed: {error}"));
                self.cells
                    .entry((metric, system))
                    .or_default()
                    .error
                    .get_or_insert(error);
            }
        }
    }

    pub(super) fn has_failed(&self, system: System, metric: Metric) -> bool {
        self.cells
            .get(&(metric, system))
            .is_some_and(|cell| cell.error.is_some())
    }

    pub(super) fn failures(&self) -> usize {
        self.cells
            .values()
            .filter(|cell| cell.error.is_some())
            .count()
    }

    pub(super) fn print_table(&self) {
        let columns = [
            "Measurement",
            "Tailwater",
            "Kafka",
            "Standalone Tailwater",
            "Target",
            "Result",
        ];
        let mut table = Table::new(&columns);
        let empty = Cell::default();
        let metrics: BTreeSet<Metric> = self.cells.keys().map(|(metric, _)| *metric).collect();
        for metric in metrics {
            let [ours, kafka, standalone] = [System::Tailwater, System::Kafka, System::Standalone]
                .map(|system| self.cells.get(&(metric, system)).unwrap_or(&empty));
            let target = metric.target();
            table.row(&[
                metric.label().to_owned(),
                ours.text(),
                kafka.text(),
                standalone.text(),
                target.map(Target::text).unwrap_or_default(),
                target
                    .map(|target| target.verdict(ours, kafka))
                    .unwrap_or_default(),
            ]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cell(samples: &[f64]) -> Cell {
        Cell {
            samples: samples.to_vec(),
            error: None,
        }
    }

    #[test]
    fn absolute_target_applies_to_every_sample() {
        let verdict = |samples| Target::AtMost(250.0).verdict(&cell(samples), &cell(&[]));
        assert_eq!(verdict(&[100.0, 250.0]), "met");
        assert_eq!(verdict(&[100.0, 100.0, 251.0]), "**missed**");
    }

    #[test]
    fn relative_target_compares_medians() {
        let verdict =
            |kafka| Target::KafkaDividedBy(2.0).verdict(&cell(&[1.0, 2.0, 90.0]), &cell(kafka));
        assert_eq!(verdict(&[4.0]), "met (0.50)");
        assert_eq!(verdict(&[3.0]), "**missed** (0.67)");
        assert_eq!(verdict(&[]), "undecided");
    }

    #[test]
    fn target_is_not_met_after_failed_measurement() {
        let mut ours = cell(&[1.0]);
        ours.error = Some("timeout".to_owned());
        assert_eq!(
            Target::AtMost(250.0).verdict(&ours, &cell(&[])),
            "undecided"
        );
        assert_eq!(ours.text(), "1; failed: timeout");
    }
}
