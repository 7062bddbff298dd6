//! The bounds of time windows, which are aligned with the Unix epoch. Lengths are in microseconds.

use std::sync::Arc;

use datafusion::arrow::array::{Array as _, ArrayRef, AsArray as _, Int64Array, ListArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Int64Type};
use datafusion::common::{Result, exec_datafusion_err, exec_err};
use datafusion::logical_expr::{ColumnarValue, ScalarUDF, Volatility, create_udf};

use super::timestamp_type;

/// `(time, size)`, `(start, size)` and `(time, slide, size)`.
pub(crate) const START: &str = "#window_start";
pub(crate) const END: &str = "#window_end";
pub(crate) const STARTS: &str = "#window_starts";
const WINDOWS_PER_ROW_MAX: i64 = 1000;
const GAP_ROWS_MAX: i64 = 100_000;

/// Defines a function of integers and times. `compute` gets the operands of each row, or `None` if
/// one is null.
fn define<const N: usize, T: 'static>(
    name: &str,
    parameters: [DataType; N],
    result: DataType,
    collect: fn(Vec<T>) -> ArrayRef,
    compute: fn(Option<[i64; N]>) -> Result<T>,
) -> ScalarUDF {
    let to = result.clone();
    let invoke = move |operands: &[ColumnarValue]| {
        let arrays = ColumnarValue::values_to_arrays(operands)?;
        let arrays: Vec<Int64Array> = arrays
            .iter()
            .map(|array| Ok(cast(array, &DataType::Int64)?.as_primitive().clone()))
            .collect::<Result<_>>()?;
        let row = |index| {
            arrays
                .iter()
                .all(|array| array.is_valid(index))
                .then(|| std::array::from_fn(|argument| arrays[argument].value(index)))
        };
        let results = (0..arrays[0].len()).map(|index| compute(row(index)));
        Ok(cast(&collect(results.collect::<Result<_>>()?), &to)?.into())
    };
    create_udf(
        name,
        parameters.into(),
        result,
        Volatility::Immutable,
        Arc::new(invoke),
    )
}

fn floor(time: i64, size: i64) -> Result<i64> {
    time.checked_rem_euclid(size)
        .and_then(|remainder| time.checked_sub(remainder))
        .ok_or_else(|| exec_datafusion_err!("window out of range"))
}

pub(super) fn hopping_starts([time, slide, size]: [i64; 3]) -> Result<Vec<Option<i64>>> {
    let last = floor(time, slide)?;
    if !(1..=WINDOWS_PER_ROW_MAX).contains(&(size / slide)) {
        return exec_err!(
            "in hop(table, time, slide, size), the size must be 1 to {WINDOWS_PER_ROW_MAX} times \
             the slide"
        );
    }
    let starts = (0..=size / slide)
        .rev()
        .map(|slides| last.saturating_sub(slides * slide));
    Ok(starts
        .filter(|start| time < start.saturating_add(size))
        .map(Some)
        .collect())
}

fn missing_times([previous, time, step]: [i64; 3]) -> Result<Vec<Option<i64>>> {
    match time
        .saturating_sub(previous)
        .saturating_sub(1)
        .checked_div(step)
    {
        Some(count @ ..=GAP_ROWS_MAX) => Ok((1..=count)
            .map(|steps| Some(previous + steps * step))
            .collect()),
        _ => exec_err!("a gap needs more than {GAP_ROWS_MAX} rows; use a longer interval"),
    }
}

pub(super) fn all() -> [ScalarUDF; 4] {
    use DataType::Int64;
    let time = timestamp_type;
    let list = || DataType::new_list(timestamp_type(), true);
    let times = |all: Vec<Option<i64>>| Arc::new(Int64Array::from(all)) as ArrayRef;
    let lists = |all: Vec<Vec<Option<i64>>>| {
        Arc::new(ListArray::from_iter_primitive::<Int64Type, _, _>(
            all.into_iter().map(Some),
        )) as ArrayRef
    };
    [
        define(START, [time(), Int64], time(), times, |row| {
            row.map(|[time, size]| floor(time, size)).transpose()
        }),
        define(END, [time(), Int64], time(), times, |row| {
            Ok(row.map(|[start, size]| start.saturating_add(size)))
        }),
        // A row without a time is in the null window.
        define(STARTS, [time(), Int64, Int64], list(), lists, |row| {
            row.map_or(Ok(vec![None]), hopping_starts)
        }),
        define(
            "#missing_times",
            [time(), time(), Int64],
            list(),
            lists,
            |row| row.map_or(Ok(Vec::new()), missing_times),
        ),
    ]
}
