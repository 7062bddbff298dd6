//! Looks up saved results.

use super::deployment::System;
use super::metric::Metric;
use crate::compare::statistics::range;
use crate::report::{median, number};
use crate::store::{self, MergedResult, ScenarioResult};

/// Returns the ID under which a measurement is saved.
pub(super) fn result_id(name: &str, nodes: usize, system: System) -> String {
    format!("{name}-{nodes}-node-{system:?}").to_lowercase()
}

/// The results of a run, with the rounds of each measurement merged.
pub(super) struct Results(Vec<MergedResult>);

impl Results {
    /// Merges `records`, which are sorted by ID and round.
    pub(super) fn new(records: &[ScenarioResult]) -> anyhow::Result<Self> {
        store::merge(records).map(Self)
    }

    pub(super) fn get(&self, id: &str) -> Option<&MergedResult> {
        self.0.iter().find(|result| result.id == id)
    }

    /// Returns the value of `metric` in each round that succeeded.
    pub(super) fn values(&self, id: &str, metric: Metric) -> &[f64] {
        let values = self
            .get(id)
            .and_then(|result| result.facts.get(metric.name));
        values.map_or(&[], Vec::as_slice)
    }

    pub(super) fn median(&self, id: &str, metric: Metric) -> Option<f64> {
        let values = self.values(id, metric);
        (!values.is_empty()).then(|| median(values))
    }

    /// Formats the median and the range of `metric` for a table.
    pub(super) fn cell(&self, id: &str, metric: Metric) -> String {
        match self.values(id, metric) {
            [] if self.get(id).is_some_and(|result| result.absent.is_some()) => "failed".to_owned(),
            [] => String::new(),
            [value] => number(*value),
            values => {
                let (least, most) = range(values);
                let [middle, least, most] = [median(values), least, most].map(number);
                format!("{middle} ({least}–{most})")
            }
        }
    }

    /// Returns the ID and the last error of each measurement that failed in any round.
    pub(super) fn failures(&self) -> impl Iterator<Item = (&str, &str)> {
        let all = self.0.iter();
        all.filter_map(|result| Some((result.id.as_str(), result.absent.as_deref()?)))
    }
}
