//! An index by event time over the entries in which a caller stores a dataflow's result.
//!
//! A row whose [`closing_column`](crate::Dataflow::closing_column) is behind the watermark never
//! changes again. With this index, the caller can then remove the row's entry from the store.

use std::sync::Arc;

use datafusion::physical_expr::PhysicalExprRef;
use datafusion::physical_expr::expressions::Column;

use crate::encoding::time_key;
use crate::operators::split_time;
use crate::{Changes, Result, StateStore};

/// The first byte of the index's keys, which a time and the key of the row's entry follow.
const INDEX: u8 = b'x';
/// The store's key for the greatest time of a row that has been removed, as an `i64` in big-endian
/// order. It is absent if none has.
pub const FORGOTTEN_KEY: &[u8] = b"forgotten";

fn index_key(time_us: i64, key: &[u8]) -> Vec<u8> {
    [&[INDEX], &time_key(time_us)[..], key].concat()
}

/// Returns the values of a timestamp column in Unix microseconds.
///
/// # Errors
/// The column has another type.
pub fn times(changes: &Changes, column: usize) -> Result<Vec<Option<i64>>> {
    let column: PhysicalExprRef = Arc::new(Column::new("", column));
    changes.times(&column)
}

/// Notes whether the entry `key` has a row with this time.
///
/// # Errors
/// The key is too large.
pub fn track(store: &mut StateStore, time_us: i64, key: &[u8], is_present: bool) -> Result<()> {
    store.put(index_key(time_us, key), is_present.then(Vec::new))
}

/// Removes the entries of the rows before `before_us`, as many as one commit should.
///
/// # Errors
/// The store has failed.
pub fn forget(store: &mut StateStore, before_us: i64) -> Result<()> {
    let mut greatest = None;
    for index_key in store.keys(vec![INDEX]..index_key(before_us, &[]))? {
        let (time_us, key) = split_time(&index_key[1..]);
        greatest = Some(time_us);
        store.put(key.to_vec(), None)?;
        store.put(index_key, None)?;
    }

    if let Some(time_us) = greatest {
        store.put(FORGOTTEN_KEY.into(), Some(time_us.to_be_bytes().into()))?;
    }
    Ok(())
}
