//! Aggregate functions over rows that can be deleted.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, UInt32Array};
use datafusion::arrow::compute::{SortOptions, take_arrays};
use datafusion::arrow::datatypes::{DataType, Schema, i256};
use datafusion::common::plan_datafusion_err;
use datafusion::logical_expr::Accumulator;
use datafusion::physical_expr::aggregate::{AggregateFunctionExpr, LoweredAggregate};
use datafusion::physical_expr::{PhysicalExprRef, PhysicalSortExpr};
use serde::{Deserialize, Serialize};

use super::exact_sum::ExactSum;
use crate::changes::check_size;
use crate::encoding::{Datum, EncodedRows, KeyExprs, cast, scale};
use crate::store::{decode, prefixed};
use crate::{Changes, DataflowError, Result, RowCodec, StateStore};

/// The starts of the names of the functions whose own state is smaller than their input.
const SUMMARIZING: [&str; 9] = [
    "approx_", "bit_", "corr", "covar", "crdt_", "regr_", "stddev", "sum", "var",
];

/// The way in which a function is maintained.
enum Strategy {
    Count,
    Sum,
    /// The value is the factor between the scales of the result and of the operand.
    Average(i256),
    /// The operand of the first row in some order, as for `min`.
    First,
    /// DataFusion's accumulator, with its state in this format. It cannot delete.
    Merge(RowCodec),
    /// DataFusion's accumulator, over all values of the group at each change.
    Recompute,
}

/// One aggregate function of a query.
pub(crate) struct AggregateCall {
    function: Arc<AggregateFunctionExpr>,
    strategy: Strategy,
    operands: KeyExprs,
    order: KeyExprs,
    filter: Option<PhysicalExprRef>,
    skips_nulls: bool,
    /// Whether each group's operands are stored, in order and with their counts.
    stores_values: bool,
}

/// The state of one call in one group. The short names are in every stored group.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CallState {
    #[serde(rename = "r")]
    pub(crate) result: Datum,
    #[serde(rename = "n")]
    count: i64,
    /// The exact sum, the sort key of the first row, or DataFusion's state.
    #[serde(rename = "p")]
    partial: Datum,
    #[serde(rename = "f", skip_serializing_if = "Option::is_none")]
    float_sum: Option<ExactSum>,
}

/// A call's operands for the rows of a step.
pub(crate) struct CallInput<'a> {
    weights: &'a [i64],
    is_included: Vec<bool>,
    arrays: Vec<ArrayRef>,
    numbers: Vec<Datum>,
    /// The sort keys and the operands, if the strategy needs them.
    encoded: Option<(EncodedRows, EncodedRows)>,
}

impl AggregateCall {
    pub(crate) fn new(
        call: LoweredAggregate,
        input: &Schema,
        is_append_only: bool,
    ) -> Result<Self> {
        let function = call.aggregate;
        let mut order = call.order_bys;
        let name = function.fun().name();
        let mut operands = function.expressions();
        let operand = operands
            .first()
            .map_or(Ok(DataType::Null), |operand| operand.data_type(input))?;
        let strategy = match name {
            "count" => Strategy::Count,
            "sum" if operand.is_numeric() => Strategy::Sum,
            "avg" if operand.is_numeric() => {
                let places = scale(function.field().data_type()) - scale(&operand);
                Strategy::Average(i256::from(10).wrapping_pow(places.unsigned_abs().into()))
            }
            "min" | "max" | "bool_and" | "bool_or" => {
                order = vec![PhysicalSortExpr::new(
                    Arc::clone(&operands[0]),
                    SortOptions::new(matches!(name, "max" | "bool_or"), name == "max"),
                )];
                Strategy::First
            }
            "first_value" | "last_value" | "nth_value" if order.is_empty() => {
                return Err(plan_datafusion_err!(
                    "in a view, {name} needs an order, as in {name}(price ORDER BY _timestamp)"
                )
                .into());
            }
            "first_value" => Strategy::First,
            "last_value" => {
                for key in &mut order {
                    key.options = !key.options;
                }
                Strategy::First
            }
            _ if is_append_only
                && !function.is_distinct()
                && SUMMARIZING.iter().any(|prefix| name.starts_with(prefix)) =>
            {
                Strategy::Merge(RowCodec::new(&Schema::new(function.state_fields()?))?)
            }
            _ => Strategy::Recompute,
        };
        let (skips_nulls, stores_values) = match strategy {
            Strategy::First => (
                !name.ends_with("_value") || function.ignore_nulls(),
                !is_append_only,
            ),
            Strategy::Merge(_) | Strategy::Recompute => {
                operands.extend(order.iter().map(|key| Arc::clone(&key.expr)));
                (false, matches!(strategy, Strategy::Recompute))
            }
            _ => {
                order.clear();
                (true, function.is_distinct())
            }
        };
        Ok(Self {
            operands: KeyExprs::new(operands, input)?,
            order: KeyExprs::sorted(order, input)?,
            filter: call.filter,
            function,
            strategy,
            skips_nulls,
            stores_values,
        })
    }

    pub(crate) fn prepare<'a>(&self, input: &'a Changes) -> Result<CallInput<'a>> {
        let arrays = input.evaluate_all(&self.operands.exprs)?;
        let mut is_included = input.test(self.filter.as_ref())?;
        for nulls in arrays
            .iter()
            .filter(|_| self.skips_nulls)
            .filter_map(|array| array.logical_nulls())
        {
            for (is_included, is_valid) in is_included.iter_mut().zip(&nulls) {
                *is_included &= is_valid;
            }
        }
        let numbers = match self.strategy {
            Strategy::Sum | Strategy::Average(_) => Datum::numbers(&arrays[0])?,
            _ => Vec::new(),
        };
        let encoded = if self.stores_values || matches!(self.strategy, Strategy::First) {
            Some((
                self.order.encode(input)?,
                self.operands.codec.encode(&arrays)?,
            ))
        } else {
            None
        };
        Ok(CallInput {
            weights: &input.weights,
            is_included,
            arrays,
            numbers,
            encoded,
        })
    }

    /// Applies the `rows` of one group, whose stored values have keys that start with `prefix`.
    pub(crate) fn update(
        &self,
        state: &mut CallState,
        input: &CallInput<'_>,
        rows: &[usize],
        prefix: &[u8],
        store: &mut StateStore,
    ) -> Result<()> {
        let included = || rows.iter().copied().filter(|row| input.is_included[*row]);
        for row in included() {
            let mut weight = input.weights[row];
            match input
                .encoded
                .as_ref()
                .map(|(orders, values)| (orders.get(row), values.get(row)))
            {
                Some((order, value)) if self.stores_values => {
                    let key = [prefix, order, value].concat();
                    let old = store
                        .load::<(i64, usize)>(&key)?
                        .map_or(0, |(count, _)| count);
                    store.save(
                        key,
                        (old + weight != 0).then_some((old + weight, value.len())),
                    )?;
                    // As for DISTINCT, only the first and the last copy count.
                    weight = i64::from(old + weight > 0) - i64::from(old > 0);
                }
                Some((order, value)) if !matches!(&state.partial, Datum::Row(first) if first[..] <= *order) =>
                {
                    state.partial = Datum::Row(order.to_vec());
                    state.result = Datum::Row(value.to_vec());
                }
                _ => {}
            }
            state.add(input.numbers.get(row), weight)?;
        }
        state.result = match (&self.strategy, &state.float_sum) {
            (Strategy::Count, _) => Datum::Int(state.count),
            (Strategy::Sum | Strategy::Average(_) | Strategy::First, _) if state.count == 0 => {
                Datum::Null
            }
            (Strategy::Sum, Some(sum)) => Datum::Float(sum.value()),
            (Strategy::Sum, None) => state.partial.clone(),
            (Strategy::Average(_), Some(sum)) => Datum::Float(sum.value() / state.count as f64),
            (Strategy::Average(factor), None) => exact(
                state
                    .partial
                    .as_exact()
                    .and_then(|sum| sum.checked_mul(*factor)?.checked_div(state.count.into())),
            )?,
            (Strategy::First, _) if !self.stores_values => return Ok(()),
            (Strategy::First, _) => match store.first(prefixed(prefix), false)? {
                Some((key, entry)) => Datum::Row(stored_value(&key, &entry)?.0.to_vec()),
                None => Datum::Null,
            },
            (Strategy::Merge(codec), _) => {
                check_size(included().map(|row| input.weights[row] as usize).sum(), 0)?;
                let copies = included()
                    .flat_map(|row| std::iter::repeat_n(row as u32, input.weights[row] as usize));
                self.merge(
                    &mut state.partial,
                    codec,
                    &take_arrays(&input.arrays, &UInt32Array::from_iter_values(copies), None)?,
                )?
            }
            (Strategy::Recompute, _) => self.recompute(prefix, store)?,
        };
        Ok(())
    }

    fn merge(&self, partial: &mut Datum, codec: &RowCodec, added: &[ArrayRef]) -> Result<Datum> {
        let mut accumulator = self.function.create_accumulator()?;
        if let Datum::Row(row) = partial {
            accumulator.merge_batch(&codec.decode([&row[..]].into_iter())?)?;
        }
        accumulator.update_batch(added)?;
        let state: Vec<_> = accumulator
            .state()?
            .iter()
            .map(|value| Ok(value.to_array()?))
            .collect::<Result<_>>()?;
        *partial = Datum::Row(codec.encode(&state)?.get(0).to_vec());
        // Taking the state has consumed it.
        accumulator = self.function.create_accumulator()?;
        accumulator.merge_batch(&state)?;
        self.result_of(accumulator)
    }

    fn recompute(&self, prefix: &[u8], store: &StateStore) -> Result<Datum> {
        let mut values = Vec::new();
        let mut rows = 0;
        let mut bytes = 0;
        store.scan(prefixed(prefix), |key, entry| {
            let (value, count) = stored_value(key, entry)?;
            let count = if self.function.is_distinct() {
                1
            } else {
                count
            };
            rows += count;
            bytes += count * value.len();
            values.push((value.to_vec(), count));
            check_size(rows, bytes).map(|()| true)
        })?;
        let mut accumulator = self.function.create_accumulator()?;
        if rows > 0 {
            accumulator.update_batch(
                &self.operands.codec.decode(
                    values
                        .iter()
                        .flat_map(|(value, count)| std::iter::repeat_n(&value[..], *count)),
                )?,
            )?;
        }
        self.result_of(accumulator)
    }

    fn result_of(&self, mut accumulator: Box<dyn Accumulator>) -> Result<Datum> {
        Ok(Datum::rows(&cast(
            &accumulator.evaluate()?.to_array()?,
            self.function.field().data_type(),
        )?)?
        .remove(0))
    }
}

/// Returns the operands at the end of a key, and their count.
fn stored_value<'a>(key: &'a [u8], entry: &[u8]) -> Result<(&'a [u8], usize)> {
    let (count, length): (usize, usize) = decode(entry)?;
    Ok((&key[key.len().saturating_sub(length)..], count))
}

fn exact(checked: Option<i256>) -> Result<Datum> {
    checked
        .map(Datum::decimal)
        .ok_or_else(|| DataflowError::Limit("a sum is out of range".to_owned()))
}

impl CallState {
    fn add(&mut self, number: Option<&Datum>, weight: i64) -> Result<()> {
        self.count += weight;
        if let Some(value) = number.and_then(Datum::as_float) {
            self.float_sum.get_or_insert_default().add(value, weight)?;
        } else if let Some(value) = number.and_then(Datum::as_exact) {
            let sum = self.partial.as_exact().unwrap_or(i256::ZERO);
            self.partial = exact(
                value
                    .checked_mul(weight.into())
                    .and_then(|product| product.checked_add(sum)),
            )?;
        }
        Ok(())
    }
}
