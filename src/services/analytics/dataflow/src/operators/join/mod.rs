//! The join operators.
//!
//! | operator | SQL |
//! |---|---|
//! | [`Join`] | inner, outer, interval and lookup joins, `EXISTS` and `IN` |
//! | [`AsOfJoin`] | `ASOF JOIN` |
//! | [`DynamicFilter`] | `WHERE x > (SELECT ...)` |
//!
//! One changed row can affect any number of stored rows, as when a country with millions of orders
//! is renamed. Each operator then visits a limited number of them, stores where it has stopped, and
//! defers the rest to later steps. No input arrives until it has finished.
//!
//! **Invariant:** a step that deletes a row of the result also inserts the row that replaces it, so
//! that the result's keys are unique after every step.
//!
//! The record that caused deferred work counts as consumed. Leaving it unread would fail if
//! compaction removed it before a restart, and would not cover the work that timers cause.

mod as_of;
mod corrections;
mod dynamic_filter;
mod expiry;
mod probes;
mod state;
mod symmetric;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub(crate) use self::as_of::{AsOfJoin, AsOfSide};
pub(crate) use self::dynamic_filter::DynamicFilter;
pub(crate) use self::symmetric::{Join, JoinSide, MatchInterval, Retention};

use crate::encoding::{EncodedRows, KeyExprs};
use crate::{Changes, Result};

/// The size of the rows after which an operator defers the rest of its work.
const STEP_BYTES: usize = 16 << 20;

/// An input of a join. Its number is the first byte of the keys of its rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Side {
    Left = 0,
    Right = 1,
}

impl Side {
    pub(crate) fn other(self) -> Self {
        match self {
            Self::Left => Self::Right,
            Self::Right => Self::Left,
        }
    }

    /// Returns the key that consists of this side and `parts`.
    fn key(self, parts: &[&[u8]]) -> Vec<u8> {
        let mut key = vec![self as u8];
        for part in parts {
            key.extend_from_slice(part);
        }
        key
    }

    /// Returns the parts of an output row, given the columns of this side and of the other.
    fn arrange<'a>(self, own: &'a [u8], other: &'a [u8]) -> [&'a [u8]; 2] {
        match self {
            Self::Left => [own, other],
            Self::Right => [other, own],
        }
    }
}

/// The encoded operands that the rows of an input contribute to comparisons.
struct Operands {
    values: EncodedRows,
    has_null: Vec<bool>,
}

impl Operands {
    fn evaluate(exprs: &KeyExprs, input: &Changes) -> Result<Self> {
        let columns = input.evaluate_all(&exprs.exprs)?;

        let mut has_null = vec![false; input.len()];
        for nulls in columns.iter().filter_map(|column| column.logical_nulls()) {
            for (has_null, is_valid) in has_null.iter_mut().zip(&nulls) {
                *has_null |= !is_valid;
            }
        }

        Ok(Self {
            values: exprs.codec.encode(&columns)?,
            has_null,
        })
    }

    /// Returns a row's operands, or `None` if one is null, so that no comparison is true.
    fn get(&self, row: usize) -> Option<&[u8]> {
        (!self.has_null[row]).then(|| self.values.get(row))
    }
}
