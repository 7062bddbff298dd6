//! The operands of one call in one group, as a sorted multiset in the store.
//!
//! Each distinct operand has an entry, whose key is the call's prefix, the operand's sort key and
//! its value. So the first entry is the minimum, and a [`RankCursor`] finds a percentile.

use serde::{Deserialize, Serialize};

use super::Operand;
use crate::store::{decode, prefixed};
use crate::{DataflowError, Result, StateStore};

/// The stored part of an entry.
#[derive(Serialize, Deserialize)]
struct Entry(
    /// The number of copies.
    i64,
    /// The length of the value, which is the end of the key.
    usize,
);

/// A distinct operand.
pub(super) struct StoredValue<'a> {
    /// The sort key followed by the value.
    pub(super) position: &'a [u8],
    pub(super) value: &'a [u8],
    pub(super) copies: i64,
}

/// The multiset whose keys start with this prefix.
#[derive(Clone, Copy)]
pub(super) struct SortedValues<'a>(pub(super) &'a [u8]);

impl SortedValues<'_> {
    /// Adds or removes copies of an operand. Returns the change in the number of distinct operands.
    pub(super) fn add(
        self,
        operand: Operand<'_>,
        weight: i64,
        store: &mut StateStore,
    ) -> Result<i64> {
        let key = [self.0, operand.order, operand.value].concat();
        let old_copies = store.load::<Entry>(&key)?.map_or(0, |entry| entry.0);
        let copies = old_copies + weight;

        let entry = (copies != 0).then_some(Entry(copies, operand.value.len()));
        store.save(key, entry)?;
        Ok(i64::from(copies > 0) - i64::from(old_copies > 0))
    }

    /// Visits the operands from `position` on, or in reverse those before it, while `visit` returns
    /// true. The empty position is before all operands.
    pub(super) fn scan(
        self,
        position: &[u8],
        is_reverse: bool,
        store: &StateStore,
        mut visit: impl FnMut(StoredValue<'_>) -> Result<bool>,
    ) -> Result<()> {
        let mut range = prefixed(self.0);
        let boundary = [self.0, position].concat();
        if is_reverse {
            range.end = boundary;
        } else {
            range.start = boundary;
        }

        store.scan_in(range, is_reverse, |key, entry| {
            let Entry(copies, length) = decode(entry)?;
            visit(StoredValue {
                position: &key[self.0.len()..],
                value: &key[key.len().saturating_sub(length)..],
                copies,
            })
        })
    }
}

/// A position in a multiset, and its rank.
///
/// A change moves the rank of a percentile by at most one value for each copy. So the cursor stays
/// at the last percentile, and reaches the next in as many reads as there were changes.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct RankCursor {
    #[serde(rename = "p", with = "serde_bytes")]
    position: Vec<u8>,
    /// The number of copies of all values before the position.
    #[serde(rename = "r")]
    rank: i64,
}

impl RankCursor {
    /// Keeps the rank right when copies of a value are added or removed.
    pub(super) fn note_change(&mut self, position: &[u8], weight: i64) {
        if position < &self.position[..] {
            self.rank += weight;
        }
    }

    /// Moves to the value that has `rank` values before it, and returns that value.
    pub(super) fn seek(
        &mut self,
        rank: i64,
        values: SortedValues<'_>,
        store: &StateStore,
    ) -> Result<Vec<u8>> {
        let is_reverse = rank < self.rank;
        let start = std::mem::take(&mut self.position);

        let mut found = None;
        values.scan(&start, is_reverse, store, |stored| {
            if is_reverse {
                self.rank -= stored.copies;
            }
            if (self.rank..self.rank + stored.copies).contains(&rank) {
                self.position = stored.position.to_vec();
                found = Some(stored.value.to_vec());
            } else if !is_reverse {
                self.rank += stored.copies;
            }
            Ok(found.is_none())
        })?;
        found.ok_or_else(|| DataflowError::Storage("a percentile's values are missing".to_owned()))
    }
}
