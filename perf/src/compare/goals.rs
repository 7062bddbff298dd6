//! The performance goals and the scenarios ("sides") that they compare. Each side is measured once or twice per round.

mod pairs;
mod sides;

use super::statistics::Goal;
use crate::suite::ScenarioKind;

pub(crate) use pairs::pairs;
pub(crate) use sides::{flushed_at, sides};

/// A scenario that is measured in every round, as one side of a comparison.
pub(crate) struct Side {
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    pub(crate) survives: &'static str,
    pub(crate) work: ScenarioKind,
}

/// A metric measured in one of the compared scenarios.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Metric {
    /// A percentile of the named histogram, in microseconds.
    Percentile(&'static str, f64),
    /// The named scalar metric.
    Scalar(&'static str),
}

/// One row of the goals table: a metric, an optional baseline and the goal.
pub(crate) struct Comparison {
    pub(crate) what: &'static str,
    pub(crate) side: &'static str,
    pub(crate) metric: Metric,
    /// The baseline that the metric is divided by. If `None`, the goal applies to the metric itself.
    pub(crate) over: Option<(&'static str, Metric)>,
    pub(crate) goal: Goal,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goals_and_sides_reference_each_other() {
        let sides = sides(1000);
        let has = |name: &str| sides.iter().any(|side| side.name == name);
        for pair in pairs() {
            assert!(
                has(pair.side) && pair.over.is_none_or(|(over, _)| has(over)),
                "{}",
                pair.what
            );
        }
        for side in &sides {
            let used = |pair: &Comparison| {
                pair.side == side.name || pair.over.is_some_and(|(over, _)| over == side.name)
            };
            assert!(pairs().iter().any(used), "no goal uses side {}", side.name);
        }
    }
}
