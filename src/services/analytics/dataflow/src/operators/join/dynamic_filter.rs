//! A filter whose bound is the changing value of a subquery, as in `WHERE x > (SELECT avg(x) ...)`.
//!
//! The left rows are stored in an order in which those that pass come last. A new bound moves the
//! *boundary* before them, so only the rows between the old and the new boundary are visited:
//!
//! ```text
//!   x    1   3   4   7   9
//!              ^       ^
//!              old     new     =>  4 and 7 leave the result
//! ```

use std::collections::BTreeMap;

use serde_bytes::{ByteBuf, Bytes};

use super::corrections::{self, Correction, add_left_row};
use super::state::{self, POSITION};
use super::{Operands, Side, expiry};
use crate::changes::EncodedChanges;
use crate::encoding::KeyExprs;
use crate::operators::{Operator, Step};
use crate::store::prefixed;
use crate::{Changes, Result, RowCodec};

/// A semi join on an inequality, with a right input that has at most one row.
pub(crate) struct DynamicFilter {
    /// The left operand. It is sorted in ascending order for `>`, and in descending order for `<`.
    pub(crate) value: KeyExprs,
    /// The right operand, in the same order.
    pub(crate) bound: KeyExprs,
    /// Whether a value that equals the bound fails.
    pub(crate) is_strict: bool,
    pub(crate) rows: RowCodec,
    /// The time after which a left row is deleted.
    pub(crate) ttl_us: Option<i64>,
}

/// Returns the boundary that no row passes.
fn end_of_rows() -> Vec<u8> {
    prefixed(&Side::Left.key(&[])).end
}

fn load_boundary(step: &Step<'_>) -> Result<Vec<u8>> {
    let stored = state::load::<ByteBuf>(step, &POSITION)?;
    Ok(stored.map_or_else(end_of_rows, ByteBuf::into_vec))
}

impl DynamicFilter {
    /// Returns the boundary after the changes of the right input, unless they cancel.
    fn new_boundary(&self, right: &Changes) -> Result<Option<Vec<u8>>> {
        let bounds = Operands::evaluate(&self.bound, right)?;
        let mut weights = BTreeMap::new();
        for (index, weight) in right.weights.iter().enumerate() {
            *weights.entry(bounds.get(index)).or_insert(0) += weight;
        }
        if weights.values().all(|weight| *weight == 0) {
            return Ok(None);
        }

        // No comparison is true if the bound is null, or if the right input has lost its row.
        let Some((Some(bound), _)) = weights.into_iter().find(|(_, weight)| *weight > 0) else {
            return Ok(Some(end_of_rows()));
        };
        let equal_rows = prefixed(&Side::Left.key(&[bound]));
        Ok(Some(if self.is_strict {
            equal_rows.end
        } else {
            equal_rows.start
        }))
    }
}

impl Operator for DynamicFilter {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let mut output = EncodedChanges::default();
        let boundary = load_boundary(step)?;

        // Test the left changes against the old bound. The correction below includes them.
        let left = &inputs[0];
        let values = Operands::evaluate(&self.value, left)?;
        let rows = self.rows.encode(left.rows.columns())?;
        for (index, &weight) in left.weights.iter().enumerate() {
            let Some(value) = values.get(index) else {
                continue;
            };
            let prefix = Side::Left.key(&[value]);
            add_left_row(step, &prefix, rows.get(index), weight)?;
            if prefix >= boundary {
                output.push(&[rows.get(index)], weight)?;
            }
            if let Some(ttl_us) = self.ttl_us {
                let row = [&prefix[..], rows.get(index)].map(Bytes::new);
                expiry::schedule(step, ttl_us, &row, weight)?;
            }
        }

        if let Some(new_boundary) = self.new_boundary(&inputs[1])? {
            state::save(step, &POSITION, &ByteBuf::from(new_boundary.clone()))?;

            // The result has no further columns.
            let passing = Some(Vec::new());
            let correction = if new_boundary > boundary {
                Correction::new(boundary..new_boundary, passing, None)
            } else {
                Correction::new(new_boundary..boundary, None, passing)
            };
            correction.apply(step, &mut output)?;
        }

        output
            .consolidate()
            .decode(&self.rows, Vec::new(), step.schema)
    }

    fn resume(&self, step: &mut Step<'_>) -> Result<Changes> {
        corrections::resume(step)?.decode(&self.rows, Vec::new(), step.schema)
    }

    /// Deletes the rows whose time to live has ended.
    fn on_timers(&self, step: &mut Step<'_>) -> Result<Changes> {
        let mut output = EncodedChanges::default();
        let boundary = load_boundary(step)?;
        while let Some(timer) = step.next_timer()? {
            for expired in expiry::take::<[ByteBuf; 2]>(step, &timer)? {
                let [prefix, row] = expired.row.map(ByteBuf::into_vec);
                add_left_row(step, &prefix, &row, -expired.copies)?;
                if prefix >= boundary {
                    output.push(&[&row], -expired.copies)?;
                }
            }
        }
        output.decode(&self.rows, Vec::new(), step.schema)
    }
}
