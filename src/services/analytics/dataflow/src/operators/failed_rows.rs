//! Errors that no single record is at fault for, such as a division by a sum that is zero for now.
//!
//! Such a row is left out and counted. Its deletion fails in the same way and lowers the count, so
//! the error ends with its cause.

use datafusion::error::DataFusionError;
use datafusion::physical_expr::PhysicalExprRef;

use super::stateless::Union;
use super::{Operator, Step};
use crate::store::{decode, prefixed};
use crate::{Changes, DataflowError, Result, StateStore};

/// The key of the number of such rows, and the prefix of those of their numbers by error.
const TOTAL_KEY: &[u8] = b"failed";
const REASON_PREFIX: &str = "error ";

/// Adds `weight` to the number of rows that fail, in total and with this error.
fn count_failure(store: &mut StateStore, error: &DataFusionError, weight: i64) -> Result<()> {
    let reason_key = format!("{REASON_PREFIX}{:.300}", error.find_root().message());
    for key in [TOTAL_KEY.to_vec(), reason_key.into()] {
        let count = weight + store.load(&key)?.unwrap_or(0_i64);
        store.save(key, Some(count).filter(|count| *count != 0))?;
    }
    Ok(())
}

/// Returns for each row whether `predicate` is true. A row for which it fails is counted.
pub(crate) fn test_counting_failures(
    rows: &Changes,
    predicate: &PhysicalExprRef,
    store: &mut StateStore,
) -> Result<Vec<bool>> {
    match (rows.test(Some(predicate)), rows.len()) {
        (Err(DataflowError::Evaluation(error)), 1) => {
            count_failure(store, &error, rows.weights[0])?;
            Ok(vec![false])
        }
        (Err(DataflowError::Evaluation(_)), count @ 2..) => {
            let mut outcomes = Vec::new();
            for half in [0..count / 2, count / 2..count] {
                outcomes.extend(test_counting_failures(&rows.take(half)?, predicate, store)?);
            }
            Ok(outcomes)
        }
        (outcomes, _) => outcomes,
    }
}

/// A stateless operator with one input, which counts the rows for which it fails.
pub(crate) struct CountFailures<O>(pub(crate) O);

impl<O: Operator> Operator for CountFailures<O> {
    fn apply(&self, inputs: &[Changes], step: &mut Step<'_>) -> Result<Changes> {
        let input = &inputs[0];
        match (self.0.apply(inputs, step), input.len()) {
            (Err(DataflowError::Evaluation(error)), 1) => {
                count_failure(step.store, &error, input.weights[0])?;
                Ok(Changes::empty(step.schema))
            }
            (Err(DataflowError::Evaluation(_)), count @ 2..) => {
                let halves = [
                    self.apply(&[input.take(0..count / 2)?], step)?,
                    self.apply(&[input.take(count / 2..count)?], step)?,
                ];
                Union.apply(&halves, step)
            }
            (outcome, _) => outcome,
        }
    }
}

/// Returns the number of aggregated or joined rows for which an expression currently fails, with a
/// message for the user.
///
/// # Errors
/// The store has failed.
pub fn failed_rows(store: &StateStore) -> Result<Option<(u64, String)>> {
    let (Some(count), Some((key, _))) = (
        store.get(TOTAL_KEY)?,
        store.first(prefixed(REASON_PREFIX.as_bytes()), false)?,
    ) else {
        return Ok(None);
    };
    let count = decode(&count)?;
    let reason = String::from_utf8_lossy(&key[REASON_PREFIX.len()..]);
    Ok(Some((
        count,
        format!(
            "{count} of the rows cannot be computed until their input changes: {reason}; guard \
             the expression, as with nullif or TRY_CAST"
        ),
    )))
}
