//! The bounds of time windows, which are aligned with the Unix epoch. Lengths are in microseconds.

use std::sync::Arc;

use datafusion::arrow::array::{Array as _, ArrayRef, AsArray as _, Int64Array, ListArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Int64Type};
use datafusion::common::{Result, exec_datafusion_err, exec_err};
use datafusion::logical_expr::{ColumnarValue, ScalarUDF, Volatility, create_udf};

use super::timestamp_type;

/// `(time, size)`: the start of the tumbling window that contains the time.
pub(crate) const START: &str = "#window_start";
/// `(start, size)`: the end of a window.
pub(crate) const END: &str = "#window_end";
/// `(time, slide, size)`: the starts of the hopping windows that contain the time.
pub(crate) const STARTS: &str = "#window_starts";
/// `(time, gap)`: the end that a session would have if this were its last row.
pub(crate) const SESSION_LIMIT: &str = "#session_limit";
/// `(previous, time, step)`: the steps between two times.
const MISSING_TIMES: &str = "#missing_times";

const WINDOWS_PER_ROW_MAX: i64 = 1000;
const GAP_ROWS_MAX: i64 = 100_000;

/// The elements of a list of times.
type Times = Vec<Option<i64>>;

/// Defines a function of a time and further times or integers. `compute` gets the operands of each
/// row, or `None` if one is null, and `collect` turns its results into an array of integers.
fn define<const N: usize, T: 'static>(
    name: &str,
    parameters: [DataType; N],
    result_type: DataType,
    collect: fn(Vec<T>) -> ArrayRef,
    compute: fn(Option<[i64; N]>) -> Result<T>,
) -> ScalarUDF {
    let target = result_type.clone();
    let invoke = move |operands: &[ColumnarValue]| {
        let mut arrays = Vec::<Int64Array>::new();
        for array in ColumnarValue::values_to_arrays(operands)? {
            arrays.push(cast(&array, &DataType::Int64)?.as_primitive().clone());
        }

        let mut results = Vec::with_capacity(arrays[0].len());
        for row in 0..arrays[0].len() {
            let is_valid = arrays.iter().all(|array| array.is_valid(row));
            let values = is_valid.then(|| std::array::from_fn(|index| arrays[index].value(row)));
            results.push(compute(values)?);
        }
        Ok(cast(&collect(results), &target)?.into())
    };

    let volatility = Volatility::Immutable;
    create_udf(
        name,
        parameters.into(),
        result_type,
        volatility,
        Arc::new(invoke),
    )
}

/// Rounds a time down to a multiple of `size`.
pub(crate) fn floor(time: i64, size: i64) -> Result<i64> {
    time.checked_rem_euclid(size)
        .and_then(|remainder| time.checked_sub(remainder))
        .ok_or_else(|| exec_datafusion_err!("window out of range"))
}

pub(super) fn hopping_starts([time, slide, size]: [i64; 3]) -> Result<Times> {
    let last_start = floor(time, slide)?;
    if !(1..=WINDOWS_PER_ROW_MAX).contains(&(size / slide)) {
        return exec_err!(
            "in hop(table, time, slide, size), the size must be 1 to {WINDOWS_PER_ROW_MAX} times \
             the slide"
        );
    }

    let mut starts = Vec::new();
    for slides in (0..=size / slide).rev() {
        let start = last_start.saturating_sub(slides * slide);
        if time < start.saturating_add(size) {
            starts.push(Some(start));
        }
    }
    Ok(starts)
}

fn missing_times([previous, time, step]: [i64; 3]) -> Result<Times> {
    let between = time.saturating_sub(previous).saturating_sub(1);
    let Some(count @ ..=GAP_ROWS_MAX) = between.checked_div(step) else {
        return exec_err!("a gap needs more than {GAP_ROWS_MAX} rows; use a longer interval");
    };
    let times = (1..=count).map(|steps| Some(previous + steps * step));
    Ok(times.collect())
}

fn time_array(times: Times) -> ArrayRef {
    Arc::new(Int64Array::from(times))
}

fn list_array(lists: Vec<Times>) -> ArrayRef {
    let lists = lists.into_iter().map(Some);
    Arc::new(ListArray::from_iter_primitive::<Int64Type, _, _>(lists))
}

pub(super) fn all() -> [ScalarUDF; 5] {
    use DataType::Int64;
    let time = timestamp_type;
    let list = || DataType::new_list(timestamp_type(), true);
    let add = |row: Option<[i64; 2]>| Ok(row.map(|[time, length]| time.saturating_add(length)));

    [
        define(START, [time(), Int64], time(), time_array, |row| {
            row.map(|[time, size]| floor(time, size)).transpose()
        }),
        define(END, [time(), Int64], time(), time_array, add),
        define(SESSION_LIMIT, [time(), Int64], time(), time_array, add),
        // A row without a time is in the null window.
        define(STARTS, [time(), Int64, Int64], list(), list_array, |row| {
            row.map_or(Ok(vec![None]), hopping_starts)
        }),
        define(
            MISSING_TIMES,
            [time(), time(), Int64],
            list(),
            list_array,
            |row| row.map_or(Ok(Vec::new()), missing_times),
        ),
    ]
}
