//! The use of DataFusion's own accumulators, for the functions without a better strategy.

use datafusion::arrow::array::ArrayRef;
use datafusion::logical_expr::Accumulator;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;

use super::CallState;
use super::sorted_values::SortedValues;
use crate::changes::check_size;
use crate::encoding::{Datum, cast};
use crate::{Result, RowCodec, StateStore};

/// Returns an accumulator that holds the stored states, which have the format of `codec`.
pub(super) fn restore(
    function: &AggregateFunctionExpr,
    codec: &RowCodec,
    states: &[&CallState],
) -> Result<Box<dyn Accumulator>> {
    let mut accumulator = function.create_accumulator()?;
    for state in states {
        if let Datum::Row(row) = &state.partial {
            accumulator.merge_batch(&codec.decode(std::iter::once(&row[..]))?)?;
        }
    }
    Ok(accumulator)
}

/// Stores an accumulator and its result in `state`.
pub(super) fn save(
    function: &AggregateFunctionExpr,
    codec: &RowCodec,
    mut accumulator: Box<dyn Accumulator>,
    state: &mut CallState,
) -> Result<()> {
    let mut columns = Vec::<ArrayRef>::new();
    for value in accumulator.state()? {
        columns.push(value.to_array()?);
    }
    state.partial = Datum::Row(codec.encode(&columns)?.get(0).to_vec());

    // Taking the state may have emptied the accumulator, so evaluate a copy.
    let mut copy = function.create_accumulator()?;
    copy.merge_batch(&columns)?;
    state.result = evaluate(function, copy)?;
    Ok(())
}

/// Returns the function's result for all stored values, which have the format of `codec`.
pub(super) fn recompute(
    function: &AggregateFunctionExpr,
    codec: &RowCodec,
    values: SortedValues<'_>,
    store: &StateStore,
) -> Result<Datum> {
    let mut distinct_values = Vec::new();
    let mut row_count = 0;
    let mut bytes = 0;
    values.scan(&[], false, store, |stored| {
        let copies = if function.is_distinct() {
            1
        } else {
            stored.copies as usize
        };
        row_count += copies;
        bytes += copies * stored.value.len();
        check_size(row_count, bytes)?;

        distinct_values.push((stored.value.to_vec(), copies));
        Ok(true)
    })?;

    let mut accumulator = function.create_accumulator()?;
    if row_count > 0 {
        let rows = distinct_values
            .iter()
            .flat_map(|(value, copies)| std::iter::repeat_n(&value[..], *copies));
        accumulator.update_batch(&codec.decode(rows)?)?;
    }
    evaluate(function, accumulator)
}

fn evaluate(
    function: &AggregateFunctionExpr,
    mut accumulator: Box<dyn Accumulator>,
) -> Result<Datum> {
    let result = accumulator.evaluate()?.to_array()?;
    let result = cast(&result, function.field().data_type())?;
    Ok(Datum::rows(&result)?.remove(0))
}
