//! The tables and charts of `tailwater-perf workloads`.

use std::path::Path;

use super::catalog::Workload;
use super::deployment::System;
use super::metric::{
    CONSUME_CPU, CONSUME_RATE, DISK_SPACE, ELAPSED, Metric, MetricKind, P50, P99, PRODUCE_CPU,
    PRODUCE_RATE, READ_FROM_DISK, RESIDENT,
};
use super::results::{Results, result_id};
use crate::compare::statistics::{is_clearly_above, range};
use crate::report::{Axis, BarChart, BarRow, Chart, Line, median, number};
use crate::table::Table;

const SYSTEMS: [System; 2] = [System::Tailwater, System::Kafka];
const LEGEND: [&str; 2] = ["Tailwater, with fsync", "Kafka 4.3, without fsync"];

const PRODUCING: &[Metric] = &[PRODUCE_RATE, P99, PRODUCE_CPU];

/// The title, workload and metrics of each row of the bar chart, and of the corresponding rows of the table.
const ROWS: [(&str, Workload, &[Metric]); 7] = [
    ("ProducerPerformance", Workload::KafkaTools, PRODUCING),
    (
        "ConsumerPerformance",
        Workload::KafkaTools,
        &[CONSUME_RATE, CONSUME_CPU],
    ),
    ("4 producers", Workload::FewProducers, PRODUCING),
    ("50 producers", Workload::ManyProducers, PRODUCING),
    ("Keyed records", Workload::Keyed, PRODUCING),
    (
        "At the retention limit",
        Workload::Retention,
        &[PRODUCE_RATE, P99, PRODUCE_CPU, DISK_SPACE],
    ),
    (
        "Draining a backlog",
        Workload::Backlog,
        &[CONSUME_RATE, P99, READ_FROM_DISK],
    ),
];

const COLUMNS: [(MetricKind, [&str; 2]); 3] = [
    (
        MetricKind::Throughput,
        ["Throughput, MB/s", "higher is better"],
    ),
    (MetricKind::Latency, ["Produce p99, ms", "lower is better"]),
    (MetricKind::Cpu, ["Broker CPU, s per GB", "lower is better"]),
];

/// Prints the tables of all workloads that have results, and writes their charts to `dir`.
pub(super) fn write(results: &Results, dir: &Path) -> anyhow::Result<()> {
    for (nodes, title, suffix) in [(1, "One node", "1-node"), (3, "Three nodes", "3-nodes")] {
        let summary = Summary {
            results,
            nodes,
            title,
        };
        let save = |name: &str, alt: &str, svg: String| {
            let file = format!("{name}-{suffix}.svg");
            println!("\n![{title}: {alt} of Tailwater and Kafka]({file})");
            std::fs::write(dir.join(file), svg + "\n")
        };
        if ROWS.iter().any(|(_, workload, _)| summary.has(*workload)) {
            println!("\n### {title}");
            save(
                "workloads",
                "throughput, latency and CPU time",
                summary.bars().svg(),
            )?;
            summary.print_comparison();
        }
        if summary.has(Workload::Long) {
            println!("\n### {title}, over time");
            let latency =
                summary.time_series("produce latency", "ms", &[(P99, "p99"), (P50, "p50")]);
            save(
                "latency-over-time",
                "produce latency over time",
                latency.svg(),
            )?;
            let memory = summary.time_series(
                "memory",
                "MB",
                &[(RESIDENT, "resident, excluding the page cache")],
            );
            save(
                "memory-over-time",
                "resident memory over time",
                memory.svg(),
            )?;
            summary.print_long_run();
        }
    }
    Ok(())
}

/// The results for one number of nodes.
struct Summary<'a> {
    results: &'a Results,
    nodes: usize,
    title: &'static str,
}

impl Summary<'_> {
    fn ids(&self, workload: Workload) -> [String; 2] {
        SYSTEMS.map(|system| result_id(&workload.name(), self.nodes, system))
    }

    fn has(&self, workload: Workload) -> bool {
        self.ids(workload)
            .iter()
            .any(|id| self.results.get(id).is_some())
    }

    fn print_comparison(&self) {
        let mut table = Table::new(&[
            "Workload", "Metric", LEGEND[0], LEGEND[1], "Ratio", "Better",
        ]);
        for (title, workload, metrics) in ROWS
            .into_iter()
            .filter(|(_, workload, _)| self.has(*workload))
        {
            let ids = self.ids(workload);
            for (index, &metric) in metrics.iter().enumerate() {
                let [ours, kafka] = ids.each_ref().map(|id| self.results.values(id, metric));
                let ratio = Some(median(ours) / median(kafka)).filter(|ratio| ratio.is_finite());
                table.row(&[
                    if index == 0 { title } else { "" }.to_owned(),
                    metric.name.to_owned(),
                    self.results.cell(&ids[0], metric),
                    self.results.cell(&ids[1], metric),
                    ratio.map(number).unwrap_or_default(),
                    better(metric.kind, ours, kafka).to_owned(),
                ]);
            }
        }
    }

    fn bars(&self) -> BarChart {
        let row = |(name, workload, metrics): (&'static str, Workload, &[Metric])| {
            let pair = |kind: MetricKind| {
                let metric = metrics.iter().find(|metric| metric.kind == kind);
                self.ids(workload)
                    .map(|id| self.results.median(&id, *metric?))
            };
            let cells = COLUMNS.map(|(kind, _)| pair(kind)).to_vec();
            self.has(workload).then_some(BarRow { name, cells })
        };
        BarChart {
            title: format!("{}, acks=all, records of 1 KiB", self.title),
            legend: LEGEND,
            columns: COLUMNS.map(|(_, heading)| heading).to_vec(),
            rows: ROWS.into_iter().filter_map(row).collect(),
        }
    }

    /// Returns the rate and duration of the long run.
    fn long_run_title(&self) -> &str {
        let results = self.ids(Workload::Long).map(|id| self.results.get(&id));
        let titles = results
            .into_iter()
            .flatten()
            .map(|result| result.title.as_str());
        titles.max().unwrap_or_default()
    }

    fn time_series(&self, name: &str, unit: &'static str, metrics: &[(Metric, &str)]) -> Chart {
        let mut lines = Vec::new();
        for (metric, label) in metrics {
            for (id, system) in self.ids(Workload::Long).iter().zip(LEGEND) {
                let [seconds, values] =
                    [ELAPSED, *metric].map(|it| self.results.values(id, it).iter().copied());
                lines.push(Line {
                    name: format!("{system}: {label}"),
                    // An interval in which no request was due has a latency of zero.
                    points: seconds
                        .zip(values)
                        .filter(|(_, value)| *value > 0.0)
                        .collect(),
                });
            }
        }
        Chart {
            title: format!("{}, {}: {name}", self.title, self.long_run_title()),
            unit,
            x_title: "seconds".to_owned(),
            x: Axis::Linear,
            lines,
        }
    }

    fn print_long_run(&self) {
        let mut table = Table::new(&[
            self.long_run_title(),
            "p50, ms",
            "p99, ms",
            "p99.9, ms",
            "Maximum, ms",
            "Peak resident memory, MB",
        ]);
        for (id, system) in self.ids(Workload::Long).iter().zip(LEGEND) {
            let complete = self
                .results
                .get(id)
                .filter(|result| result.absent.is_none());
            if let Some(latency) = complete.and_then(|result| result.histograms.get("latency")) {
                let mut cells = vec![system.to_owned()];
                cells.extend(
                    [0.5, 0.99, 0.999, 1.0].map(|quantile| number(latency.us(quantile) / 1e3)),
                );
                cells.push(number(range(self.results.values(id, RESIDENT)).1));
                table.row(&cells);
            }
        }
    }
}

/// Names the system with the better values, if the rounds show a difference.
fn better(kind: MetricKind, ours: &[f64], kafka: &[f64]) -> &'static str {
    let [if_ours_higher, if_kafka_higher] = match kind {
        MetricKind::Context => return "",
        MetricKind::Throughput => ["Tailwater", "Kafka"],
        MetricKind::Latency | MetricKind::Cpu | MetricKind::Cost => ["Kafka", "Tailwater"],
    };
    match ours.len().min(kafka.len()) {
        0 => "",
        1 => "too few rounds",
        _ if is_clearly_above(ours, kafka) => if_ours_higher,
        _ if is_clearly_above(kafka, ours) => if_kafka_higher,
        _ => "within noise",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_better_system_by_direction_of_metric_unless_rounds_overlap() {
        let (high, low) = (&[20.0, 22.0], &[10.0, 11.0]);
        assert_eq!(better(MetricKind::Throughput, high, low), "Tailwater");
        assert_eq!(better(MetricKind::Throughput, low, high), "Kafka");
        assert_eq!(better(MetricKind::Latency, high, low), "Kafka");
        assert_eq!(better(MetricKind::Latency, low, high), "Tailwater");
        assert_eq!(better(MetricKind::Cpu, high, &[5.0, 21.0]), "within noise");
        assert_eq!(better(MetricKind::Cpu, high, &[5.0]), "too few rounds");
        assert_eq!(better(MetricKind::Cpu, high, &[]), "");
    }
}
