//! Window frames: the rows of a partition over which a function is computed for the current row.
//!
//! An aggregate's frame slides with one accumulator. A tree of partial aggregates would make a jump
//! to a distant row cheaper, but would rewrite a path for every record, and cannot hold percentiles
//! or distinct counts.

use std::ops::Range;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::datatypes::{DataType, i256};
use serde::{Deserialize, Serialize};

use super::rows::{END_KEY, FIRST_KEY, RowMark, Rows, StoredRow};
use crate::Result;
use crate::encoding::Datum;
use crate::store::prefixed;

/// One end of a frame. The row or value that it names is inside the frame.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bound {
    Unbounded,
    /// The row that is this many rows after the current row, or before it if negative.
    Rows(i64),
    /// The rows with the same sort key as the current row.
    Peers,
    /// The rows whose value is that of the current row plus the operator's offset with this index.
    Range(usize),
}

/// The bounds of a frame.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) start: Bound,
    pub(crate) end: Bound,
}

impl Bound {
    /// Returns the sort key of a `RANGE` bound.
    fn sort_key(self, row: &StoredRow) -> Option<&[u8]> {
        match self {
            Self::Unbounded | Self::Rows(_) => None,
            Self::Peers => Some(row.sort_key()),
            Self::Range(index) => Some(&row.state.shifted_keys[index]),
        }
    }

    /// Returns the offset of a `ROWS` bound, and 0 for any other bound.
    pub(super) fn row_offset(self) -> i64 {
        match self {
            Self::Rows(offset) => offset,
            _ => 0,
        }
    }
}

impl Frame {
    /// Returns whether a change before `row` may affect its frame. There are `rows_between` rows
    /// between both.
    pub(super) fn reaches_back(self, row: &StoredRow, change: &[u8], rows_between: i64) -> bool {
        match self.start.sort_key(row) {
            Some(start) => start <= change,
            None => self.start == Bound::Unbounded || rows_between < -self.start.row_offset(),
        }
    }

    /// Returns whether this is a `RANGE` frame that includes a change after `row`.
    pub(super) fn range_reaches_ahead(self, row: &StoredRow, change: &[u8]) -> bool {
        self.end
            .sort_key(row)
            .is_some_and(|end| change < end || change.starts_with(end))
    }
}

/// The stored state of one frame in one partition.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct FrameState {
    #[serde(rename = "a")]
    start_mark: RowMark,
    #[serde(rename = "z")]
    end_mark: RowMark,
    /// The frame's aggregates hold the rows from this position.
    #[serde(rename = "s", with = "serde_bytes")]
    pub(super) start: Vec<u8>,
    /// The frame's aggregates hold the rows before this position.
    #[serde(rename = "e", with = "serde_bytes")]
    pub(super) end: Vec<u8>,
}

impl FrameState {
    /// Returns whether the frame's aggregates hold the row with this key.
    pub(super) fn holds(&self, key: &[u8]) -> bool {
        &self.start[..] <= key && key < &self.end[..]
    }

    /// Keeps the marks right when a row is inserted (weight 1) or deleted (weight -1).
    pub(super) fn note_change(&mut self, key: &[u8], weight: i64) {
        self.start_mark.note_change(key, weight);
        self.end_mark.note_change(key, weight);
    }

    /// Returns the positions between which the rows of `row`'s frame are.
    pub(super) fn locate(
        &mut self,
        frame: Frame,
        row: &StoredRow,
        rows: Rows<'_>,
    ) -> Result<Range<Vec<u8>>> {
        let start = match frame.start {
            Bound::Rows(offset) => self.start_mark.seek(&row.key, offset, rows)?,
            bound => bound.sort_key(row).unwrap_or(FIRST_KEY).to_vec(),
        };
        let end = match (frame.end, frame.end.sort_key(row)) {
            (Bound::Rows(offset), _) => self.end_mark.seek(&row.key, offset + 1, rows)?,
            (_, Some(sort_key)) => prefixed(sort_key).end,
            (_, None) => END_KEY.to_vec(),
        };

        let end = end.max(start.clone());
        Ok(start..end)
    }
}

/// Adds the offset of a `RANGE` frame to each value. A sum beyond the type's range becomes the
/// type's limit, and a null stays null, so that its frame consists of the other nulls.
pub(super) fn shift(values: &ArrayRef, offset: &Datum) -> Result<ArrayRef> {
    let decimal_max = match values.data_type() {
        DataType::Decimal128(precision, _) | DataType::Decimal256(precision, _) => {
            i256::from(10).wrapping_pow((*precision).into()) - i256::ONE
        }
        _ => i256::ZERO,
    };

    let mut shifted = Datum::numbers(values)?;
    for value in &mut shifted {
        match (&mut *value, offset) {
            (Datum::Int(number), Datum::Int(offset)) => *number = number.saturating_add(*offset),
            (Datum::Float(number), Datum::Float(offset)) => *number += offset,
            (other, _) => {
                if let (Some(number), Some(offset)) = (other.as_exact(), offset.as_exact()) {
                    let sum = number.wrapping_add(offset);
                    *other = Datum::decimal(sum.clamp(-decimal_max, decimal_max));
                }
            }
        }
    }
    Datum::to_array(&shifted, values.data_type())
}
