//! The stored rows of one partition.
//!
//! Each copy of a row has an entry. Its *row key* is a tag, the row's sort key, its content and the
//! number of the copy, so the entries are in the window's order, and ties are broken by content.
//! Any byte string between [`FIRST_KEY`] and [`END_KEY`] can serve as a position among the rows.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::calls::Ranks;
use crate::encoding::Datum;
use crate::store::decode;
use crate::{Result, StateStore};

/// The tag that starts each row key, which is also the position before all rows.
pub(super) const FIRST_KEY: &[u8] = b"r";
/// The position after all rows.
pub(super) const END_KEY: &[u8] = b"s";
/// The length of the copy's number, at the end of a row key.
pub(super) const COPY_BYTES: usize = size_of::<u32>();

/// Returns the position directly after a key.
pub(super) fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// What is stored under a row key. The names are short because every row has them.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RowState {
    /// The length of the tag and the sort key.
    #[serde(rename = "k")]
    pub(super) sort_key_end: usize,
    /// The tag and the sort key for the row's value plus each offset of a `RANGE` frame.
    #[serde(rename = "b", skip_serializing_if = "Vec::is_empty")]
    pub(super) shifted_keys: Vec<ByteBuf>,
    /// The operands of each call.
    #[serde(rename = "o")]
    pub(super) operands: Vec<Vec<Datum>>,
    #[serde(rename = "c", skip_serializing_if = "Option::is_none")]
    pub(super) carried: Option<Carried>,
    /// The results that have been emitted. It is empty for a row that has not been emitted yet.
    #[serde(rename = "r")]
    pub(super) results: Vec<Datum>,
}

/// The state that a row passes on to the next row.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Carried {
    /// The state of each call, which is empty unless the call is a fold.
    #[serde(rename = "f")]
    pub(super) folds: Vec<Vec<Datum>>,
    #[serde(rename = "r")]
    pub(super) ranks: Option<Ranks>,
}

/// A row key and its entry.
pub(super) struct StoredRow {
    pub(super) key: Vec<u8>,
    pub(super) state: RowState,
}

impl StoredRow {
    /// Returns the start of the keys of the row's *peers*, the rows with the same sort key.
    pub(super) fn sort_key(&self) -> &[u8] {
        &self.key[..self.state.sort_key_end]
    }

    /// Returns the row's columns in the row format.
    pub(super) fn content(&self) -> &[u8] {
        &self.key[self.state.sort_key_end..self.key.len() - COPY_BYTES]
    }
}

/// Read access to the rows of one partition.
#[derive(Clone, Copy)]
pub(super) struct Rows<'a> {
    pub(super) store: &'a StateStore,
    /// The start of all the partition's keys in the store.
    pub(super) prefix: &'a [u8],
    /// The position before which all rows have expired. Scans stop there, so that they do not pass
    /// over the deleted entries that a log-structured store still has.
    pub(super) floor: &'a [u8],
}

impl Rows<'_> {
    /// Visits the row keys and entries in a range, while `visit` returns true.
    fn scan(
        self,
        range: Range<&[u8]>,
        is_reverse: bool,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool>,
    ) -> Result<()> {
        let start = range.start.max(self.floor).max(FIRST_KEY);
        if start >= range.end {
            return Ok(());
        }

        let keys = [self.prefix, start].concat()..[self.prefix, range.end].concat();
        self.store.scan_in(keys, is_reverse, |key, entry| {
            visit(&key[self.prefix.len()..], entry)
        })
    }

    /// Returns the first `limit` rows of a range, or in reverse the last. The limit is positive.
    pub(super) fn read(
        self,
        range: Range<&[u8]>,
        is_reverse: bool,
        limit: usize,
    ) -> Result<Vec<StoredRow>> {
        let mut rows = Vec::new();
        self.scan(range, is_reverse, |key, entry| {
            rows.push(StoredRow {
                key: key.to_vec(),
                state: decode(entry)?,
            });
            Ok(rows.len() < limit)
        })?;
        Ok(rows)
    }

    /// Returns the first row at or after a position.
    pub(super) fn next(self, position: &[u8]) -> Result<Option<StoredRow>> {
        Ok(self.read(position..END_KEY, false, 1)?.pop())
    }

    /// Returns the last row before a position.
    pub(super) fn previous(self, position: &[u8]) -> Result<Option<StoredRow>> {
        Ok(self.read(FIRST_KEY..position, true, 1)?.pop())
    }

    /// Counts the rows in a range, but no more than `limit`, which is positive.
    pub(super) fn count(self, range: Range<&[u8]>, limit: i64) -> Result<i64> {
        let mut count = 0;
        self.scan(range, false, |_, _| {
            count += 1;
            Ok(count < limit)
        })?;
        Ok(count)
    }

    /// Moves a position past `count` rows, or backwards if the count is negative. Returns the
    /// signed number of rows that it has passed, which is less at the ends of the partition.
    pub(super) fn skip(self, position: &mut Vec<u8>, count: i64) -> Result<i64> {
        if count == 0 {
            return Ok(0);
        }

        let is_reverse = count < 0;
        let start = position.clone();
        let range = if is_reverse {
            FIRST_KEY..&start[..]
        } else {
            &start[..]..END_KEY
        };

        let mut passed = 0;
        self.scan(range, is_reverse, |key, _| {
            *position = if is_reverse { key.to_vec() } else { after(key) };
            passed += count.signum();
            Ok(passed != count)
        })?;
        Ok(passed)
    }
}

/// A position that is a known number of rows away from another position, its *anchor*.
///
/// The start of `ROWS 1000 PRECEDING` is 1000 rows before the current row. When the anchor moves on
/// to the next row, the mark finds the new start by passing one row instead of 1000.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct RowMark {
    /// Empty until the first use.
    #[serde(rename = "a", with = "serde_bytes")]
    anchor: Vec<u8>,
    #[serde(rename = "p", with = "serde_bytes")]
    position: Vec<u8>,
    /// The rows before the position, minus the rows before the anchor.
    #[serde(rename = "d")]
    distance: i64,
}

impl RowMark {
    /// Keeps the distance right when a row is inserted (weight 1) or deleted (weight -1).
    pub(super) fn note_change(&mut self, key: &[u8], weight: i64) {
        if key < &self.position[..] {
            self.distance += weight;
        }
        if key < &self.anchor[..] {
            self.distance -= weight;
        }
    }

    /// Returns the position that is `distance` rows from `anchor`, or the nearer end of the rows.
    pub(super) fn seek(&mut self, anchor: &[u8], distance: i64, rows: Rows<'_>) -> Result<Vec<u8>> {
        // A short distance is not worth the bytes of a stored mark.
        if distance.abs() <= 2 {
            let mut position = anchor.to_vec();
            rows.skip(&mut position, distance)?;
            return Ok(position);
        }

        // Count the rows that the anchor has passed. If there are more than the distance, it is
        // cheaper to start again from the anchor.
        let limit = distance.abs();
        let passed = if self.anchor.is_empty() {
            limit
        } else if &self.anchor[..] <= anchor {
            rows.count(&self.anchor[..]..anchor, limit)?
        } else {
            -rows.count(anchor..&self.anchor[..], limit)?
        };
        if passed.abs() < limit {
            self.distance -= passed;
        } else {
            self.position = anchor.to_vec();
            self.distance = 0;
        }

        self.anchor = anchor.to_vec();
        self.distance += rows.skip(&mut self.position, distance - self.distance)?;
        Ok(self.position.clone())
    }
}
