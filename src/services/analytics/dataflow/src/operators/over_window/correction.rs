//! The correction of a partition's results after rows have been inserted or deleted.
//!
//! A *walk* starts at the first row whose frame includes a change, and computes one row after
//! another. It ends at the first row that no passed change can affect:
//!
//! ```text
//!   sum(x) OVER (ROWS BETWEEN 2 PRECEDING AND 1 FOLLOWING)
//!
//!   rows:   a   b   c  [new]  d   e   f   g
//!   walk:           c   new   d   e
//! ```

use std::collections::BTreeSet;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::calls::{Call, Ranking, Ranks};
use super::frame::Bound;
use super::partition::Partition;
use super::rows::{Carried, FIRST_KEY, Rows, StoredRow, after};
use super::{Budget, Output};
use crate::Result;
use crate::encoding::Datum;
use crate::store::prefixed;

/// The progress of a walk.
#[derive(Serialize, Deserialize)]
pub(super) struct Walk {
    /// The position of the next row.
    #[serde(with = "serde_bytes")]
    next: Vec<u8>,
    /// The key of the last change that the walk has passed. It is empty before the first.
    #[serde(with = "serde_bytes")]
    change: Vec<u8>,
    /// The number of rows that the walk has passed since that change.
    rows_since_change: i64,
    /// Whether the state that is carried into the next row may have changed.
    is_carry_changed: bool,
}

impl Partition<'_> {
    /// Emits the results that differ because of `changes`, the keys of inserted and deleted rows,
    /// and removes the changes that it has passed. Returns false if the budget has run out first.
    pub(super) fn correct(
        &mut self,
        changes: &mut BTreeSet<Vec<u8>>,
        budget: &mut Budget,
        output: &mut Output,
    ) -> Result<bool> {
        let mut walk = match (self.state.walk.take(), changes.first()) {
            (Some(walk), _) => walk,
            (None, Some(change)) => self.start_walk(change, FIRST_KEY)?,
            (None, None) => return Ok(true),
        };

        while let Some(row) = self.rows().next(&walk.next)? {
            while let Some(change) = changes.first()
                && *change <= row.key
            {
                walk.change = changes.pop_first().unwrap_or_default();
                walk.rows_since_change = 0;
                walk.is_carry_changed = true;
            }

            if !self.is_affected(&row, &walk) {
                match changes.first() {
                    Some(change) => walk = self.start_walk(change, &row.key)?,
                    None => return Ok(true),
                }
                continue;
            }

            if budget.rows == 0 || !self.recompute(row, &mut walk, budget, output)? {
                self.state.walk = Some(walk);
                return Ok(false);
            }
        }

        changes.clear();
        Ok(true)
    }

    /// Starts a walk at the first row that a change may affect. The rows before `corrected` are up
    /// to date.
    fn start_walk(&self, change: &[u8], corrected: &[u8]) -> Result<Walk> {
        let frames = &self.window.frames;
        let rows = Rows {
            floor: corrected.max(&self.state.floor[..]),
            ..self.rows()
        };

        let mut next = change.to_vec();
        if frames.iter().any(|frame| frame.end == Bound::Unbounded) {
            next = corrected.to_vec();
        } else {
            rows.skip(&mut next, -self.window.rows_following())?;
        }

        let has_range_end = frames
            .iter()
            .any(|frame| matches!(frame.end, Bound::Peers | Bound::Range(_)));
        while has_range_end
            && let Some(row) = rows.previous(&next)?
            && frames
                .iter()
                .any(|frame| frame.range_reaches_ahead(&row, change))
        {
            // Peers have the same frame, so pass all of them at once.
            next = row.sort_key().max(corrected).to_vec();
        }

        Ok(Walk {
            next,
            change: Vec::new(),
            rows_since_change: 0,
            is_carry_changed: false,
        })
    }

    /// Returns whether the walk must compute a row.
    fn is_affected(&self, row: &StoredRow, walk: &Walk) -> bool {
        let mut frames = self.window.frames.iter();
        walk.change.is_empty()
            || row.state.results.is_empty()
            || walk.is_carry_changed && self.window.carries_state()
            || frames.any(|frame| frame.reaches_back(row, &walk.change, walk.rows_since_change))
    }

    /// Computes a row's results, emits them if they differ, and moves the walk past the row.
    /// Returns false if the budget has run out before the row's frames were aggregated.
    fn recompute(
        &mut self,
        mut row: StoredRow,
        walk: &mut Walk,
        budget: &mut Budget,
        output: &mut Output,
    ) -> Result<bool> {
        let mut ranges = Vec::new();
        for (index, frame) in self.window.frames.iter().enumerate() {
            let rows = Rows {
                store: self.store,
                prefix: &self.prefix,
                floor: &self.state.floor,
            };
            let range = self.state.frames[index].locate(*frame, &row, rows)?;
            if self.window.has_aggregates(index) && !self.slide(index, &range, budget)? {
                return Ok(false);
            }
            ranges.push(range);
        }
        budget.spend(1);

        let mut carried = self.carry_into(&row)?;
        let results = self.evaluate(&row, &ranges, &mut carried)?;
        let carried = self.window.carries_state().then_some(carried);

        walk.next = after(&row.key);
        walk.rows_since_change += i64::from(row.key != walk.change);
        walk.is_carry_changed = carried != row.state.carried;

        let has_new_results = results != row.state.results;
        if has_new_results {
            output.retract(&row)?;
            row.state.results = results;
            output.insert(&row)?;
        }
        if has_new_results || walk.is_carry_changed {
            row.state.carried = carried;
            self.write(&row)?;
        }
        Ok(true)
    }

    /// Returns the states of the folds before a row, and the row's own ranks.
    fn carry_into(&self, row: &StoredRow) -> Result<Carried> {
        if !self.window.carries_state() {
            return Ok(Carried::default());
        }

        let previous = self.rows().previous(&row.key)?;
        let is_peer = previous
            .as_ref()
            .is_some_and(|previous| previous.sort_key() == row.sort_key());
        let mut carried = previous
            .and_then(|previous| previous.state.carried)
            .unwrap_or_default();
        carried.folds.resize(self.window.calls.len(), Vec::new());

        if self.window.rankings().next().is_some() {
            let ranks = carried.ranks.get_or_insert_default();
            ranks.row_number += 1;
            if !is_peer {
                ranks.rank = ranks.row_number;
                ranks.dense_rank += 1;
                ranks.peers = self.count_peers(row)?;
            }
        }
        Ok(carried)
    }

    fn count_peers(&self, row: &StoredRow) -> Result<i64> {
        let mut rankings = self.window.rankings();
        if !rankings.any(|ranking| ranking == Ranking::CumeDist) {
            return Ok(0);
        }

        let peers = prefixed(row.sort_key());
        self.rows().count(&peers.start..&peers.end, i64::MAX)
    }

    /// Returns the result of each call for a row, whose frames have the rows in `ranges`.
    fn evaluate(
        &mut self,
        row: &StoredRow,
        ranges: &[Range<Vec<u8>>],
        carried: &mut Carried,
    ) -> Result<Vec<Datum>> {
        let mut results = Vec::new();
        for (index, call) in self.window.calls.iter().enumerate() {
            let operands = &row.state.operands[index];
            results.push(match call {
                Call::Fold { fold, .. } => fold.step(&mut carried.folds[index], operands)?,
                Call::Ranking(ranking) => {
                    let ranks: Ranks = carried.ranks.unwrap_or_default();
                    ranking.evaluate(ranks, self.state.row_count)
                }
                Call::Aggregate { call, .. } => {
                    let prefix = self.values_prefix(index);
                    let state = &mut self.state.aggregates[index];
                    call.refresh(state, &prefix, self.store)?;
                    std::mem::take(&mut state.result)
                }
                Call::Pick(pick) => match self.pick(index, pick, &ranges[pick.frame])? {
                    Some(value) => value,
                    None => operands.get(1).cloned().unwrap_or_default(),
                },
            });
        }
        Ok(results)
    }
}
