//! The chart of the README: end-to-end latency beside Kafka's at equal durability.
//!
//! Its title states the result, and is computed from the measurements. As elsewhere in the report,
//! a system wins a workload only if the difference is larger than the noise between the rounds.

use super::bars::{BarChart, BarRow, Scale, Series};
use super::section::Section;
use crate::deployment::System;
use crate::sample::{DELIVERED_SHARE, END_TO_END_P50, END_TO_END_P90, END_TO_END_P99};
use crate::scenarios::Scenario;
use crate::statistics::is_clearly_above;
use crate::workloads::traffic::SUSTAINED;

const FSYNC_HEADING: [&str; 2] = [
    "Both with fsync",
    "Tailwater's default, and Kafka with flush.messages=1",
];
const NO_FSYNC_HEADING: [&str; 2] = [
    "Both without fsync",
    "Kafka's default, and Tailwater with write.caching=true",
];

/// The number of workloads in which each system has the lower p99.
#[derive(Default)]
struct Score {
    tailwater: usize,
    kafka: usize,
    too_close: usize,
    kafka_overloaded: usize,
    /// The workloads in which a round failed, or a system has no result.
    incomplete: usize,
}

impl Section<'_> {
    /// Returns the chart, unless Kafka was not measured.
    pub(super) fn headline(&self) -> Option<BarChart> {
        let mut score = Score::default();
        let mut rows = Vec::new();
        let mut last_heading = None;
        let mut has_kafka = false;
        for row in self.rows {
            let kafka = *row.systems.iter().find(|system| system.is_kafka())?;
            has_kafka |= self.store.has_system(&row.id, kafka);
            self.add_to_score(&mut score, row, kafka);

            let heading = match kafka {
                System::KafkaFsync => Some(FSYNC_HEADING),
                _ => Some(NO_FSYNC_HEADING),
            };
            let cell = |metric| {
                let ms = |system| Some(self.median(row, system, metric)? / 1e3);
                vec![ms(System::Tailwater), ms(kafka)]
            };

            let mut name = row.name().to_owned();
            for (system, label) in [(System::Tailwater, "Tailwater"), (kafka, "Kafka")] {
                if self.is_overloaded(row, system) {
                    name += &format!("\n({label} was overloaded)");
                }
            }

            rows.push(BarRow {
                heading: heading.filter(|_| heading != last_heading),
                name,
                series: vec![
                    Series::of(System::Tailwater, "Tailwater"),
                    Series::of(System::Kafka, "Apache Kafka"),
                ],
                cells: [END_TO_END_P50, END_TO_END_P90, END_TO_END_P99]
                    .map(cell)
                    .into(),
            });
            last_heading = heading;
        }

        has_kafka.then(|| BarChart {
            title: score.lines(),
            columns: vec![
                ["p50, ms", "the median"],
                ["p90, ms", "1 in 10 is slower"],
                ["p99, ms", "1 in 100 is slower"],
            ],
            rows,
            scale: Scale::Cell,
            notes: self.headline_notes(),
        })
    }

    /// Returns whether a system fell behind the load. Its latency then only shows how long the
    /// measurement was.
    fn is_overloaded(&self, row: &Scenario, system: System) -> bool {
        let share = self.median(row, system, DELIVERED_SHARE);
        share.is_some_and(|share| share < SUSTAINED)
    }

    fn add_to_score(&self, score: &mut Score, row: &Scenario, kafka: System) {
        let ours = self
            .store
            .rounds(&row.key(System::Tailwater, END_TO_END_P99));
        let theirs = self.store.rounds(&row.key(kafka, END_TO_END_P99));
        let has_failed = |system| self.store.error(&row.id, system).is_some();
        let lacks_result = ours.is_empty() || theirs.is_empty();
        let is_incomplete = lacks_result || has_failed(System::Tailwater) || has_failed(kafka);

        if is_incomplete {
            score.incomplete += 1;
        } else if self.is_overloaded(row, kafka) {
            score.kafka_overloaded += 1;
        } else if is_clearly_above(&theirs, &ours) {
            score.tailwater += 1;
        } else if is_clearly_above(&ours, &theirs) {
            score.kafka += 1;
        } else {
            score.too_close += 1;
        }
    }

    fn headline_notes(&self) -> Vec<String> {
        let first = self.rows[0];
        let machine = &self.store.machine;
        let nodes = match first.setup.nodes {
            1 => "One node on one CPU".to_owned(),
            nodes => format!("{nodes} nodes that share {} CPUs", machine.cores),
        };
        let rounds = match self.store.samples(&first.id, System::Tailwater).count() {
            1 => "One round".to_owned(),
            rounds => format!("Medians of {rounds} rounds"),
        };
        vec![
            format!(
                "{nodes}, {}. Kafka's Java clients, 1 KiB records, acks=all.",
                machine.file_system
            ),
            format!(
                "{rounds} of {} s. Each pair of bars has its own scale, from zero.",
                self.store.configuration.settings.duration.as_secs_f64()
            ),
        ]
    }
}

impl Score {
    /// States the result for the system that wins more workloads.
    fn title(&self) -> String {
        let not_comparable = self.kafka_overloaded + self.incomplete;
        let total = self.tailwater + self.kafka + self.too_close + not_comparable;
        let share = |wins| match wins {
            1 if total == 1 => "this workload".to_owned(),
            2 if total == 2 => "both workloads".to_owned(),
            _ if wins == total => format!("all {total} workloads"),
            _ => format!("{wins} of {total} workloads"),
        };

        if self.tailwater > self.kafka {
            let share = share(self.tailwater);
            format!("Tailwater has lower p99 latency than Kafka in {share}")
        } else if self.kafka > self.tailwater {
            let share = share(self.kafka);
            format!("Kafka has lower p99 latency than Tailwater in {share}")
        } else if not_comparable == total {
            "This run cannot compare the latency of Tailwater and Kafka".to_owned()
        } else {
            "Neither Tailwater nor Kafka has lower p99 latency overall".to_owned()
        }
    }

    /// Returns the title, what is measured, and the workloads that the title does not mention.
    fn lines(&self) -> Vec<String> {
        let mut others = Vec::new();
        if self.tailwater > 0 && self.tailwater <= self.kafka {
            others.push(format!("{} won by Tailwater", self.tailwater));
        }
        if self.kafka > 0 && self.kafka <= self.tailwater {
            others.push(format!("{} won by Kafka", self.kafka));
        }
        if self.too_close > 0 {
            others.push(format!("{} within noise", self.too_close));
        }
        if self.kafka_overloaded > 0 {
            others.push(format!(
                "{} in which Kafka was overloaded",
                self.kafka_overloaded
            ));
        }
        if self.incomplete > 0 {
            others.push(format!("{} without a result", self.incomplete));
        }

        let measured = "Time from producer to consumer, at equal durability. Shorter is better.";
        let mut lines = vec![self.title(), measured.to_owned()];
        if !others.is_empty() {
            let subject = if self.tailwater == self.kafka {
                "Workloads"
            } else {
                "Other workloads"
            };
            lines.push(format!("{subject}: {}.", others.join(", ")));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample::Sample;
    use crate::scenarios::Group;
    use crate::scenarios::tests::table_of;
    use crate::store::tests::{put_rounds, store_of};

    const LOW: &[f64] = &[100.0, 110.0];
    const HIGH: &[f64] = &[300.0, 320.0];
    const NOISY: &[f64] = &[90.0, 900.0];
    const OVERLOADED: &[f64] = &[1e6, 2e6];
    const FAILED: &[f64] = &[100.0, f64::NAN];

    /// Returns the title for workloads with these rounds of Tailwater and of Kafka. NaN is a round
    /// that failed, and a round of a second or more fell behind its rate.
    fn title(workloads: &[[&[f64]; 2]]) -> Option<String> {
        let table = table_of(Group::Workloads);
        let (_dir, mut store) = store_of(Group::Workloads);
        let rows: Vec<_> = table.iter().take(workloads.len()).collect();
        for (row, [ours, theirs]) in rows.iter().zip(workloads) {
            for (system, rounds) in [(System::Tailwater, ours), (row.systems[2], theirs)] {
                let outcomes = rounds.iter().map(|us| {
                    let share = if *us < 1e6 { 1.0 } else { 0.5 };
                    let sample = Sample::of(END_TO_END_P99, *us).with(DELIVERED_SHARE, share);
                    us.is_finite().then_some(sample).ok_or_else(String::new)
                });
                put_rounds(&mut store, &row.id, system, outcomes);
            }
        }

        let section = Section {
            rows: &rows,
            store: &store,
        };
        Some(section.headline()?.title.join(" "))
    }

    #[track_caller]
    fn assert_title(workloads: &[[&[f64]; 2]], start: &str, end: &str) {
        let title = title(workloads).unwrap();
        assert!(title.starts_with(start) && title.ends_with(end), "{title}");
    }

    #[test]
    fn title_names_the_system_that_wins_more_workloads() {
        assert_title(
            &[[LOW, HIGH]; 3],
            "Tailwater has lower p99 latency than Kafka in all 3 workloads",
            "Shorter is better.",
        );
        assert_title(
            &[[HIGH, LOW], [LOW, HIGH], [HIGH, LOW]],
            "Kafka has lower p99 latency than Tailwater in 2 of 3 workloads",
            "Other workloads: 1 won by Tailwater.",
        );
        assert_title(
            &[[HIGH, LOW], [LOW, HIGH]],
            "Neither",
            "Workloads: 1 won by Tailwater, 1 won by Kafka.",
        );
    }

    #[test]
    fn noise_failures_and_overload_are_not_wins() {
        assert_title(
            &[
                [LOW, HIGH],
                [LOW, NOISY],
                [FAILED, HIGH],
                [LOW, &[]],
                [LOW, OVERLOADED],
            ],
            "Tailwater has lower p99 latency than Kafka in 1 of 5 workloads",
            "1 within noise, 1 in which Kafka was overloaded, 2 without a result.",
        );
        assert_title(
            &[[LOW, OVERLOADED]],
            "This run cannot compare",
            "1 in which Kafka was overloaded.",
        );
    }

    #[test]
    fn there_is_no_chart_without_kafka() {
        assert_eq!(title(&[[LOW, &[]]]), None);
    }
}
