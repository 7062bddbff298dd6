//! Measures tiered storage and encryption at rest against their targets, as ratios over interleaved rounds.
//!
//! The broker needs the feature `cloud`. It has one shard, and the S3 server shares the clients' CPU.

mod broker;
pub mod produce;
pub mod reads;
mod s3_server;
pub mod startup;

use super::PartsPlan;
use crate::compare::statistics::{self, Goal, ROUNDS_MIN};
use crate::report::{median, number};
use crate::table::Table;

/// Measures each of `sides` once per round, in rotating order. Returns each side's results by round.
fn interleave<S, T, const N: usize>(
    plan: &PartsPlan,
    mut sides: [S; N],
    mut measure: impl FnMut(&mut S) -> anyhow::Result<T>,
) -> anyhow::Result<[Vec<T>; N]> {
    let mut results = std::array::from_fn(|_| Vec::new());
    for round in 0..plan.count(ROUNDS_MIN) {
        for side in (round..round + N).map(|turn| turn % N) {
            results[side].push(measure(&mut sides[side])?);
        }
    }
    Ok(results)
}

/// A table of ratios and their targets.
struct RatioTable(Table);

impl RatioTable {
    /// Creates a table with these titles for the numerator and the denominator.
    fn new(measured: &str, reference: &str) -> Self {
        Self(Table::new(&[
            "",
            measured,
            reference,
            "ratio (95% interval)",
            "target",
        ]))
    }

    fn row(&mut self, name: &str, measured: &[f64], reference: &[f64], goal: Goal) {
        let ratio = statistics::ratio(measured, reference).expect("there is at least one round");
        self.0.row(&[
            name.to_owned(),
            number(median(measured)),
            number(median(reference)),
            format!(
                "{:.2} ({:.2} to {:.2})",
                ratio.median, ratio.low, ratio.high
            ),
            format!("{goal}: {}", goal.verdict(&ratio)),
        ]);
    }
}
