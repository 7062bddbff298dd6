//! Writes one section of the benchmark report.
//!
//! A section covers the *scenarios* (benchmarks) whose IDs have the same first part, such as
//! `tail/1` and `tail/8`. Each was measured on one or more *systems*, such as Tailwater and Kafka,
//! in several *rounds*. [`Section::write`] appends the charts, a table of medians, a table of
//! percentiles, and the errors of failed measurements.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::bars::{BarChart, BarRow, Scale, Series};
use super::chart::{Axis, Chart, Line};
use super::page::Page;
use super::{label, number, summary};
use crate::deployment::System;
use crate::histogram::QUANTILES;
use crate::sample::{
    CONDITIONS, END_TO_END, GIGABYTE_CPU, LATENCY, P50, P99, READ_RATE, WRITE_RATE,
};
use crate::scenarios::{ChartKind, Scenario, Workload};
use crate::statistics::{is_clearly_above, median};
use crate::store::ResultStore;

/// One or more scenarios that have results.
pub(super) struct Section<'a> {
    pub(super) rows: &'a [&'a Scenario],
    pub(super) store: &'a ResultStore,
}

impl Section<'_> {
    /// Appends the section to `page`, and writes its charts to the results directory.
    pub(super) fn write(&self, page: &mut Page) -> Result<()> {
        let name = self.rows[0].section();
        page.heading(name);

        let svg = |chart: Chart| (!chart.lines.is_empty()).then(|| chart.svg());
        let main = match self.rows[0].chart {
            ChartKind::Percentiles => svg(self.percentiles()?),
            ChartKind::Curve(metrics) => svg(self.curve(metrics)),
            ChartKind::Bars(title) => Some(self.bars(title).svg()),
            ChartKind::Headline => self.headline().map(|chart| chart.svg()),
        };
        let mut charts = Vec::new();
        if let Some(svg) = main {
            charts.push((name.to_owned(), svg));
        }
        for chart in self.time_series() {
            charts.push((chart.title.clone(), chart.svg()));
        }

        for (name, mut svg) in charts {
            // Repeat the warning in the chart, which is often published without its report.
            if !self.store.configuration.warnings.is_empty() {
                let mark = r##"<text x="99%" y="11" text-anchor="end" fill="#c00">unoptimized build</text></svg>"##;
                svg = svg.replace("</svg>", mark);
            }
            page.html += &svg;
            std::fs::write(self.store.dir.join(format!("{name}.svg")), svg + "\n")?;
        }

        self.write_values(page);
        self.write_histograms(page)?;
        for (row, system) in self.measurements() {
            if let Some(error) = self.store.error(&row.id, system) {
                page.text(&format!("{} failed: {error}", self.title(row, system)));
            }
        }
        Ok(())
    }

    fn measurements(&self) -> impl Iterator<Item = (&Scenario, System)> {
        let rows = self.rows.iter();
        rows.flat_map(|row| row.systems.iter().map(|system| (*row, *system)))
    }

    fn title(&self, row: &Scenario, system: System) -> String {
        format!("{} ({})", row.id, label(self.store, system))
    }

    pub(super) fn median(&self, row: &Scenario, system: System, metric: &str) -> Option<f64> {
        Some(median(&self.store.rounds(&row.key(system, metric)))).filter(|value| value.is_finite())
    }

    /// Writes a line for each metric. Another system's cell also compares the scenario's first
    /// system with it.
    fn write_values(&self, page: &mut Page) {
        let systems: BTreeSet<System> = self.measurements().map(|(_, system)| system).collect();
        let mut head = vec!["Scenario", "Metric"];
        for system in &systems {
            head.extend([label(self.store, *system), "Ratio"]);
        }

        let mut lines = Vec::new();
        for row in self.rows {
            let samples = systems
                .iter()
                .flat_map(|system| self.store.samples(&row.id, *system));
            let metrics: BTreeSet<_> = samples.flat_map(|sample| sample.values.keys()).collect();

            // Only the first line of a scenario shows its ID.
            let mut id = row.id.clone();
            for metric in metrics {
                let mut cells = vec![std::mem::take(&mut id), metric.clone()];
                let ours = self.store.rounds(&row.key(row.systems[0], metric));
                for system in &systems {
                    let theirs = self.store.rounds(&row.key(*system, metric));
                    let ratio = if *system == row.systems[0] {
                        String::new()
                    } else {
                        compare(metric, &ours, &theirs)
                    };
                    cells.extend([summary(&theirs), ratio]);
                }
                lines.push(cells);
            }
        }
        page.table(&head, &lines);
    }

    /// Writes a line with the percentiles of each histogram, merged over all rounds.
    fn write_histograms(&self, page: &mut Page) -> Result<()> {
        let mut head = vec!["Scenario", "All rounds, us"];
        head.extend(QUANTILES.map(|(name, _)| name));
        head.extend(["max", "count", "Acknowledged writes survive"]);

        let mut lines = Vec::new();
        let kind = self.store.configuration.settings.kind;
        for (row, system) in self.measurements() {
            let mut title = self.title(row, system);
            let mut survives = match &row.workload {
                Workload::Traffic(traffic) => traffic.survives(system, kind).to_owned(),
                _ => String::new(),
            };
            for (name, times) in self.store.histograms(&row.id, system)? {
                let mut cells = vec![std::mem::take(&mut title), name];
                cells.extend(QUANTILES.map(|(_, quantile)| number(times.us(quantile))));
                cells.extend([number(times.max_us()), times.len().to_string()]);
                cells.push(std::mem::take(&mut survives));
                lines.push(cells);
            }
        }
        page.table(&head, &lines);
        Ok(())
    }

    fn chart(&self, unit: &str, names: &[&str], lines: Vec<Line>) -> Chart {
        Chart {
            title: self.rows[0].section().to_owned(),
            unit: unit.to_owned(),
            x_title: String::new(),
            x: Axis::Names(names.iter().map(|name| (*name).to_owned()).collect()),
            lines,
        }
    }

    /// Returns the chart of each measurement's latency distribution.
    fn percentiles(&self) -> Result<Chart> {
        let mut lines = Vec::new();
        for (row, system) in self.measurements() {
            let histograms = self.store.histograms(&row.id, system)?;
            if let Some(times) = histograms.get(LATENCY).or(histograms.get(END_TO_END)) {
                lines.push(Line::percentiles(self.title(row, system), times));
            }
        }
        Ok(Chart {
            x: Axis::percentiles(),
            ..self.chart("us", &[], lines)
        })
    }

    /// Returns the chart of `metrics` over a swept value, which is the last part of each scenario's
    /// ID.
    fn curve(&self, metrics: &[&str]) -> Chart {
        let mut values = Vec::new();
        let mut lines = BTreeMap::<String, Vec<_>>::new();
        for (row, system) in self.measurements() {
            let (load, value) = row.id.rsplit_once('/').unwrap_or_default();
            let x = values
                .iter()
                .position(|known| *known == value)
                .unwrap_or_else(|| {
                    values.push(value);
                    values.len() - 1
                });
            for metric in metrics {
                if let Some(y) = self.median(row, system, metric) {
                    let name = format!("{load} ({}): {metric}", label(self.store, system));
                    lines.entry(name).or_default().push((x as f64, y));
                }
            }
        }
        let lines = lines
            .into_iter()
            .map(|(name, points)| Line { name, points });
        self.chart(unit(metrics[0]), &values, lines.collect())
    }

    /// Returns the chart of each measured system's throughput, latency and CPU time.
    fn bars(&self, title: &str) -> BarChart {
        let mut rows = Vec::new();
        for row in self.rows {
            let mut systems = row.systems.clone();
            systems.retain(|system| self.store.has_system(&row.id, *system));

            let cell = |metrics: &[&str], divisor: f64| -> Vec<Option<f64>> {
                let value = |system: &System| {
                    let mut values = metrics.iter();
                    values.find_map(|metric| Some(self.median(row, *system, metric)? / divisor))
                };
                systems.iter().map(value).collect()
            };
            let series = |system: &System| Series::of(*system, label(self.store, *system));
            rows.push(BarRow {
                heading: None,
                name: row.name().to_owned(),
                series: systems.iter().map(series).collect(),
                cells: vec![
                    cell(&[WRITE_RATE, READ_RATE], 1.0),
                    cell(&[P50], 1e3),
                    cell(&[P99], 1e3),
                    cell(&[GIGABYTE_CPU], 1.0),
                ],
            });
        }

        BarChart {
            title: vec![title.to_owned()],
            columns: vec![
                ["Throughput, MB/s", "higher is better"],
                ["Produce p50, ms", "lower is better"],
                ["Produce p99, ms", "lower is better"],
                ["Broker CPU, s per GB", "lower is better"],
            ],
            rows,
            scale: Scale::Column,
            notes: vec![format!(
                "Medians of the rounds, on {}. Each column has its own scale, from zero.",
                self.store.machine.file_system
            )],
        }
        .without_empty_columns()
    }

    /// Returns a chart for each unit in which there are values over time.
    fn time_series(&self) -> Vec<Chart> {
        let mut by_unit = BTreeMap::<&str, Vec<Line>>::new();
        for (row, system) in self.measurements() {
            let samples = self.store.samples(&row.id, system);
            for (metric, points) in samples.flat_map(|sample| &sample.series) {
                by_unit.entry(unit(metric)).or_default().push(Line {
                    name: format!("{}: {metric}", label(self.store, system)),
                    points: points.clone(),
                });
            }
        }
        let chart = |(unit, lines): (&str, _)| Chart {
            title: format!("{}-{unit}", self.rows[0].section()),
            unit: unit.to_owned(),
            x_title: "seconds".to_owned(),
            x: Axis::Linear,
            lines,
        };
        by_unit.into_iter().map(chart).collect()
    }
}

/// Returns the unit at the end of a metric's name.
fn unit(metric: &str) -> &str {
    metric.rsplit(", ").next().unwrap_or_default()
}

/// Formats the ratio of two medians, and says whether `ours` is better if the rounds show a
/// difference.
fn compare(metric: &str, ours: &[f64], theirs: &[f64]) -> String {
    let ratio = median(ours) / median(theirs);
    if !ratio.is_finite() || CONDITIONS.contains(&metric) {
        return String::new();
    }

    // `ours` is better if `higher` is clearly above `lower`. Only rates are better when higher.
    let (higher, lower) = if metric.ends_with("/s") {
        (ours, theirs)
    } else {
        (theirs, ours)
    };
    let verdict = match ours.len().min(theirs.len()) {
        1 => "one round",
        _ if is_clearly_above(higher, lower) => "better",
        _ if is_clearly_above(lower, higher) => "worse",
        _ => "within noise",
    };
    format!("{}, {verdict}", number(ratio))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample::Sample;
    use crate::scenarios::Group;
    use crate::scenarios::tests::table_of;
    use crate::store::tests::{put_rounds, store_of};

    #[test]
    fn names_better_system_by_direction_of_metric_unless_rounds_overlap() {
        let high = &[20.0, 22.0];
        let low = &[10.0, 11.0];
        assert_eq!(compare(READ_RATE, high, low), "2.00, better");
        assert_eq!(compare(READ_RATE, low, high), "0.50, worse");
        assert_eq!(compare(P99, high, low), "2.00, worse");
        assert_eq!(compare(P99, low, high), "0.50, better");
        assert_eq!(compare(P99, high, &[7.0, 21.0]), "1.50, within noise");
        assert_eq!(compare(P99, high, &[7.0]), "3.00, one round");
        assert_eq!(compare(P99, high, &[]), "");
    }

    #[test]
    fn curve_has_one_point_per_measured_value() {
        let table = table_of(Group::Tune);
        let (_dir, mut store) = store_of(Group::Tune);
        for (id, us) in [("poll/cached/park", 100.0), ("poll/cached/spin", 30.0)] {
            let rounds = [us - 1.0, us + 5.0, us].map(|us| Ok(Sample::of(P50, us)));
            put_rounds(&mut store, id, System::Tailwater, rounds);
        }
        let rows: Vec<_> = table.iter().filter(|it| it.section() == "poll").collect();
        let chart = Section {
            rows: &rows,
            store: &store,
        }
        .curve(&[P50, P99]);
        assert_eq!((chart.unit.as_str(), chart.lines.len()), ("us", 1));
        assert_eq!(chart.lines[0].points, [(0.0, 100.0), (2.0, 30.0)]);
    }
}
