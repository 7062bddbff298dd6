//! Performance targets, and their evaluation for the benchmark report.
//!
//! A target belongs to a *scenario* (a benchmark), and limits one of its metrics or a ratio. For
//! example, `metric(P99).over("disk/raw").at_most(1.3)` means that the scenario's p99 may be 1.3
//! times that of the scenario `disk/raw`. The divisor is called the *reference*.

use super::Scenario;
use crate::deployment::System;
use crate::sample::BACKGROUND_SHARE;
use crate::statistics::{Goal, ROUNDS_MIN, Ratio, median, ratio};
use crate::store::{MetricKey, PairedValues, ResultStore};

/// A target is missed if its background load reached less than this share of the intended rate.
const BACKGROUND_SHARE_MIN: f64 = 0.9;

/// A limit for a metric, or for its ratio to a reference that differs in its scenario, system or
/// metric.
#[derive(Clone, Default)]
pub(crate) struct Target {
    pub(crate) metric: &'static str,
    pub(super) scenario: Option<String>,
    pub(super) system: Option<System>,
    reference_metric: Option<&'static str>,
    /// `None` only reports the ratio.
    pub(crate) goal: Option<Goal>,
}

/// Begins a target for the metric with this name.
pub(super) fn metric(metric: &'static str) -> Target {
    Target {
        metric,
        ..Target::default()
    }
}

/// The result of comparing the measurements with a target.
pub(crate) struct Evaluation {
    /// `None` if no round has both results.
    pub(crate) ratio: Option<Ratio>,
    /// The verdict as the report shows it, such as `met`.
    pub(crate) verdict: String,
}

impl Target {
    /// Divides by the result of another scenario.
    pub(super) fn over(mut self, scenario: &str) -> Self {
        self.scenario = Some(scenario.to_owned());
        self
    }

    /// Divides by the result of another system.
    pub(super) fn over_system(mut self, system: System) -> Self {
        self.system = Some(system);
        self
    }

    /// Divides by another metric.
    pub(super) fn over_metric(mut self, metric: &'static str) -> Self {
        self.reference_metric = Some(metric);
        self
    }

    pub(super) fn at_most(mut self, limit: f64) -> Self {
        self.goal = Some(Goal::AtMost(limit));
        self
    }

    pub(super) fn at_least(mut self, limit: f64) -> Self {
        self.goal = Some(Goal::AtLeast(limit));
        self
    }

    /// Returns the results by which those of `row` are divided, or `None` for a fixed limit.
    pub(crate) fn reference(&self, row: &Scenario, table: &[Scenario]) -> Option<MetricKey> {
        let id = self.scenario.as_ref().unwrap_or(&row.id);
        let other = table.iter().find(|candidate| candidate.id == *id);
        let other = other.expect("a target refers to a scenario of its group");
        let system = self.system.unwrap_or(other.systems[0]);
        let key = other.key(system, self.reference_metric.unwrap_or(self.metric));
        (key != row.key(row.systems[0], self.metric)).then_some(key)
    }

    /// Returns the ratio with `uring` in the place of the default engine, on both of its sides.
    pub(crate) fn ratio_on_uring(
        &self,
        row: &Scenario,
        table: &[Scenario],
        store: &ResultStore,
    ) -> Option<Ratio> {
        let mut reference = self.reference(row, table);
        if let Some(key) = &mut reference
            && key.system == System::Tailwater
        {
            key.system = System::Uring;
        }
        let paired = store.paired(&row.key(System::Uring, self.metric), reference.as_ref());
        ratio(&paired.values, &paired.references)
    }

    /// Returns the ratio over the rounds that have both results, and the verdict. A fixed limit has
    /// the reference 1.
    pub(crate) fn evaluate(
        &self,
        row: &Scenario,
        table: &[Scenario],
        store: &ResultStore,
    ) -> Evaluation {
        let own = row.key(row.systems[0], self.metric);
        let reference = self.reference(row, table);
        let PairedValues { values, references } = store.paired(&own, reference.as_ref());
        let Some(ratio) = ratio(&values, &references) else {
            return Evaluation {
                ratio: None,
                verdict: "not measured".to_owned(),
            };
        };

        // A failed round makes the verdict undecided. A background load that fell behind its rate
        // made the scenario too easy, so the target counts as missed.
        let has_failed = |key: &MetricKey| store.error(&key.id, key.system).is_some();
        let share = median(&store.rounds(&row.key(own.system, BACKGROUND_SHARE)));
        let verdict = match self.goal {
            None => String::new(),
            Some(_) if reference.iter().chain([&own]).any(has_failed) => "undecided".to_owned(),
            Some(_) if share < BACKGROUND_SHARE_MIN => {
                format!("missed: the load reached {:.0}% of its rate", share * 100.0)
            }
            Some(goal) if ratio.rounds >= ROUNDS_MIN => goal.verdict(&ratio).to_owned(),
            Some(goal) => {
                // There are too few rounds for a confidence interval. Judge a ratio by its median,
                // and require a fixed limit in every round.
                let is_met = match reference {
                    Some(_) => goal.is_met_by(ratio.median),
                    None => values.iter().all(|value| goal.is_met_by(*value)),
                };
                format!("{} (few rounds)", if is_met { "met" } else { "missed" })
            }
        };
        Evaluation {
            ratio: Some(ratio),
            verdict,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::deployment::System::{Kafka, Tailwater, Uring};
    use crate::sample::{P99, Sample};
    use crate::scenarios::Group;
    use crate::scenarios::tests::table_of;
    use crate::store::Outcome;
    use crate::store::tests::{put_rounds, store_of};

    fn rounds(values: &[f64]) -> Vec<Outcome> {
        values.iter().map(|it| Ok(Sample::of(P99, *it))).collect()
    }

    fn verdict(target: &Target, ours: Vec<Outcome>, kafka: &[f64]) -> String {
        let table = table_of(Group::Cluster);
        let (_dir, mut store) = store_of(Group::Cluster);
        put_rounds(&mut store, &table[0].id, Tailwater, ours);
        put_rounds(&mut store, &table[0].id, Kafka, rounds(kafka));
        target.evaluate(&table[0], &table, &store).verdict
    }

    #[test]
    fn absolute_target_applies_to_every_sample() {
        let verdict = |ours| verdict(&metric(P99).at_most(250.0), rounds(ours), &[]);
        assert_eq!(verdict(&[100.0, 250.0]), "met (few rounds)");
        assert_eq!(verdict(&[100.0, 100.0, 251.0]), "missed (few rounds)");
        assert_eq!(verdict(&[100.0; ROUNDS_MIN]), "met");
    }

    #[test]
    fn relative_target_compares_medians() {
        let target = metric(P99).over_system(Kafka).at_most(0.5);
        let verdict = |kafka| verdict(&target, rounds(&[1.0, 2.0, 90.0]), kafka);
        assert_eq!(verdict(&[4.0; 3]), "met (few rounds)");
        assert_eq!(verdict(&[3.0; 3]), "missed (few rounds)");
    }

    #[test]
    fn ratio_on_uring_replaces_only_the_default_engine() {
        let table = table_of(Group::Cluster);
        let (_dir, mut store) = store_of(Group::Cluster);
        put_rounds(&mut store, &table[0].id, Tailwater, rounds(&[100.0]));
        put_rounds(&mut store, &table[0].id, Uring, rounds(&[2.0]));
        put_rounds(&mut store, &table[1].id, Uring, rounds(&[6.0]));
        put_rounds(&mut store, &table[1].id, Kafka, rounds(&[12.0]));

        let ratio = |target: Target| target.ratio_on_uring(&table[1], &table, &store).unwrap();
        assert_eq!(ratio(metric(P99).over(&table[0].id)).median, 3.0);
        assert_eq!(ratio(metric(P99).over_system(Kafka)).median, 0.5);
    }

    #[test]
    fn target_is_not_met_after_failed_measurement() {
        let ours = vec![Ok(Sample::of(P99, 1.0)), Err("timeout".to_owned())];
        assert_eq!(verdict(&metric(P99).at_most(250.0), ours, &[]), "undecided");
    }

    #[test]
    fn target_is_met_only_with_its_reference_and_its_full_background_load() {
        let target = metric(P99).over_system(Kafka).at_most(2.0);
        let ours = |share: f64| vec![Ok(Sample::of(P99, 3.0).with(BACKGROUND_SHARE, share))];
        assert_eq!(verdict(&target, ours(0.99), &[2.0]), "met (few rounds)");
        assert_eq!(verdict(&target, ours(0.99), &[]), "not measured");
        assert_eq!(
            verdict(&target, ours(0.5), &[2.0]),
            "missed: the load reached 50% of its rate"
        );
    }
}
