//! Changes to the results of whole ranges of stored left rows.
//!
//! An as-of join and a dynamic filter both sort their left rows so that a change on the right
//! affects a range of them, and each of these rows in the same way.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::STEP_BYTES;
use super::state::{self, DEFERRED};
use crate::Result;
use crate::changes::EncodedChanges;
use crate::operators::Step;
use crate::store::prefixed;

/// The value of a stored left row. It is encoded as an array, which is smaller than a map.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(from = "(i64, usize)", into = "(i64, usize)")]
pub(super) struct LeftRow {
    pub(super) copies: i64,
    /// The position of the row's content in its key.
    pub(super) row_start: usize,
}

impl From<(i64, usize)> for LeftRow {
    fn from((copies, row_start): (i64, usize)) -> Self {
        Self { copies, row_start }
    }
}

impl From<LeftRow> for (i64, usize) {
    fn from(row: LeftRow) -> Self {
        (row.copies, row.row_start)
    }
}

/// Adds copies of a left row to the store, under a key that starts with `prefix`.
pub(super) fn add_left_row(
    step: &mut Step<'_>,
    prefix: &[u8],
    row: &[u8],
    weight: i64,
) -> Result<()> {
    let key = [prefix, row].concat();
    let stored = state::load::<LeftRow>(step, &key)?;
    let copies = weight + stored.map_or(0, |stored| stored.copies);
    if copies == 0 {
        return state::delete(step, &key);
    }

    let row_start = prefix.len();
    state::save(step, &key, &LeftRow { copies, row_start })
}

/// A change to the results of the left rows in a range.
#[derive(Serialize, Deserialize)]
pub(super) struct Correction {
    /// The keys of the rows that have not been corrected yet.
    rows: Range<ByteBuf>,
    /// The encoded columns that have followed each row in the result, if the rows were in it.
    before: Option<ByteBuf>,
    /// The same from now on.
    after: Option<ByteBuf>,
}

impl Correction {
    pub(super) fn new(
        rows: Range<Vec<u8>>,
        before: Option<Vec<u8>>,
        after: Option<Vec<u8>>,
    ) -> Self {
        Self {
            rows: rows.start.into()..rows.end.into(),
            before: before.map(ByteBuf::from),
            after: after.map(ByteBuf::from),
        }
    }

    /// Returns the key under which the correction waits. The ranges of one step do not overlap, so
    /// their ends differ.
    fn key(&self) -> Vec<u8> {
        [&[DEFERRED][..], &self.rows.end[..]].concat()
    }

    /// Corrects rows while the step's budget lasts, and returns whether none remains.
    fn advance(&mut self, step: &mut Step<'_>, output: &mut EncodedChanges) -> Result<bool> {
        let rows_max = step.budget();
        let mut corrected = 0;
        let mut next = None;
        let keys = self.rows.start.to_vec()..self.rows.end.to_vec();
        state::scan(step, &keys, |key, stored: LeftRow| {
            if corrected == rows_max || output.bytes() >= STEP_BYTES {
                next = Some(key.to_vec());
                return Ok(false);
            }

            let row = &key[stored.row_start..];
            if let Some(columns) = &self.before {
                output.push(&[row, columns], -stored.copies)?;
            }
            if let Some(columns) = &self.after {
                output.push(&[row, columns], stored.copies)?;
            }
            corrected += 1;
            Ok(true)
        })?;
        step.spend(corrected);

        let Some(next) = next else {
            return Ok(true);
        };
        self.rows.start = next.into();
        Ok(false)
    }

    /// Applies the correction while the step's budget lasts, and defers the rest to [`resume`].
    pub(super) fn apply(mut self, step: &mut Step<'_>, output: &mut EncodedChanges) -> Result<()> {
        if self.before != self.after && !self.advance(step, output)? {
            step.defer();
            state::save(step, &self.key(), &self)?;
        }
        Ok(())
    }
}

/// Continues the deferred corrections.
pub(super) fn resume(step: &mut Step<'_>) -> Result<EncodedChanges> {
    let mut output = EncodedChanges::default();
    let mut waiting = prefixed(&[DEFERRED]);
    while let Some(mut entry) = state::first::<Correction>(step, &waiting)? {
        if !entry.value.advance(step, &mut output)? {
            step.defer();
            state::save(step, &entry.key, &entry.value)?;
            break;
        }
        state::delete(step, &entry.key)?;
        waiting.start = entry.key;
    }
    Ok(output)
}
