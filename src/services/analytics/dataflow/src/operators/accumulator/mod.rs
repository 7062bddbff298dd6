//! Aggregate functions over rows that can be deleted, for `GROUP BY` and for window frames.
//!
//! An [`AggregateCall`] is one function of a query. It has a small [`CallState`] for each group,
//! which the operator stores. Some functions also keep each group's operands in the store, below a
//! prefix that the operator gives them:
//!
//! | function | state | work for a change |
//! |---|---|---|
//! | `count`, `sum`, `avg`, variances | counts and exact sums | constant |
//! | `min`, `max`, `first_value`, ... | the best operand, or all if rows can be deleted | one seek |
//! | percentiles | all operands, and a cursor among them | a few seeks |
//! | sketches and CRDTs, without deletions | DataFusion's state | the size of that state |
//! | anything else, such as `array_agg` | all operands | the size of the group |

mod builtin;
mod exact_sum;
mod sorted_values;
mod strategy;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, UInt32Array};
use datafusion::arrow::compute::{SortOptions, take_arrays};
use datafusion::arrow::datatypes::{DataType, Schema, i256};
use datafusion::physical_expr::aggregate::{AggregateFunctionExpr, LoweredAggregate};
use datafusion::physical_expr::{PhysicalExprRef, PhysicalSortExpr};
use serde::{Deserialize, Serialize};

use self::exact_sum::ExactSum;
use self::sorted_values::{RankCursor, SortedValues};
use self::strategy::Strategy;
use crate::changes::check_size;
use crate::encoding::{Datum, EncodedRows, KeyExprs, scale};
use crate::functions::percentile::Percentile;
use crate::{Changes, DataflowError, Result, StateStore};

/// One aggregate function of a query.
pub(crate) struct AggregateCall {
    function: Arc<AggregateFunctionExpr>,
    strategy: Strategy,
    operands: KeyExprs,
    /// The type of the first operand.
    operand_type: DataType,
    /// The order of the stored operands.
    order: KeyExprs,
    filter: Option<PhysicalExprRef>,
    skips_nulls: bool,
    /// Whether each group's operands are stored as [`SortedValues`].
    stores_values: bool,
}

/// The state of one call in one group. The names are short because every stored group has them.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CallState {
    #[serde(rename = "r")]
    pub(crate) result: Datum,
    /// The number of operands, or of distinct operands for a call with `DISTINCT`.
    #[serde(rename = "n")]
    count: i64,
    /// The sum of integers or decimals, or DataFusion's state.
    #[serde(rename = "p", skip_serializing_if = "is_null")]
    partial: Datum,
    /// The decimal places of that sum, which it keeps if its operands have since become doubles.
    #[serde(rename = "s", skip_serializing_if = "Option::is_none")]
    places: Option<i8>,
    #[serde(rename = "f", skip_serializing_if = "Option::is_none")]
    float_sum: Option<ExactSum>,
    #[serde(rename = "q", skip_serializing_if = "Option::is_none")]
    squares: Option<ExactSum>,
    /// The first of the operands that will never be deleted.
    #[serde(rename = "b", skip_serializing_if = "Option::is_none")]
    best: Option<Candidate>,
    #[serde(rename = "c", skip_serializing_if = "Option::is_none")]
    cursor: Option<RankCursor>,
}

fn is_null(value: &Datum) -> bool {
    *value == Datum::Null
}

/// An operand that may be the first in a call's order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Candidate {
    /// The sort key followed by the value.
    #[serde(rename = "p", with = "serde_bytes")]
    position: Vec<u8>,
    #[serde(rename = "v")]
    value_length: usize,
}

/// The input of a call from one row. The parts that the call does not need are empty or null.
#[derive(Clone, Copy)]
pub(crate) struct Operand<'a> {
    /// The encoded sort key.
    pub(crate) order: &'a [u8],
    /// The encoded arguments.
    pub(crate) value: &'a [u8],
    pub(crate) number: &'a Datum,
}

/// A call's operands for the rows of a step.
pub(crate) struct CallInput<'a> {
    weights: &'a [i64],
    is_included: Vec<bool>,
    arrays: Vec<ArrayRef>,
    numbers: Vec<Datum>,
    orders: Option<EncodedRows>,
    values: Option<EncodedRows>,
}

impl CallInput<'_> {
    /// Returns the operand of a row, or `None` if the call ignores the row.
    pub(crate) fn operand(&self, row: usize) -> Option<Operand<'_>> {
        self.is_included[row].then(|| Operand {
            order: self.orders.as_ref().map_or(&[], |orders| orders.get(row)),
            value: self.values.as_ref().map_or(&[], |values| values.get(row)),
            number: self.numbers.get(row).unwrap_or(&Datum::Null),
        })
    }
}

impl AggregateCall {
    /// Plans a call over rows with the columns `input`.
    ///
    /// # Errors
    /// The call has no deterministic result, or a constant operand is out of range.
    pub(crate) fn new(
        call: LoweredAggregate,
        input: &Schema,
        is_append_only: bool,
    ) -> Result<Self> {
        let mut operands = call.aggregate.expressions();
        let operand_type = match operands.first() {
            Some(operand) => operand.data_type(input)?,
            None => DataType::Null,
        };
        let strategy = Strategy::choose(&call, &operand_type, is_append_only)?;

        let function = call.aggregate;
        let name = function.fun().name();
        let mut order = call.order_bys;
        let mut skips_nulls = true;
        let mut stores_values = function.is_distinct();
        match strategy {
            Strategy::Count | Strategy::Sum | Strategy::Average(_) | Strategy::Spread { .. } => {
                order.clear();
            }
            Strategy::First if name.ends_with("_value") => {
                if name == "last_value" {
                    for key in &mut order {
                        key.options = !key.options;
                    }
                }
                skips_nulls = function.ignore_nulls();
                stores_values = !is_append_only;
            }
            Strategy::First => {
                let is_descending = matches!(name, "max" | "bool_or");
                let options = SortOptions::new(is_descending, false);
                order = vec![PhysicalSortExpr::new(Arc::clone(&operands[0]), options)];
                stores_values = !is_append_only;
            }
            Strategy::Percentile(_) => {
                operands.truncate(1);
                order.clear();
                stores_values = true;
            }
            // DataFusion's accumulators take the sort keys after the arguments.
            Strategy::Merge(_) | Strategy::Recompute => {
                operands.extend(order.iter().map(|key| Arc::clone(&key.expr)));
                skips_nulls = false;
                stores_values = matches!(strategy, Strategy::Recompute);
            }
        }

        Ok(Self {
            operands: KeyExprs::new(operands, input)?,
            operand_type,
            order: KeyExprs::sorted(order, input)?,
            filter: call.filter,
            function,
            strategy,
            skips_nulls,
            stores_values,
        })
    }

    /// Returns whether the result may depend on the order of the rows, as that of `array_agg` does.
    pub(crate) fn is_order_sensitive(&self) -> bool {
        matches!(self.strategy, Strategy::Recompute) && !self.function.is_distinct()
    }

    /// Returns whether an operand stays in the store even after [`Self::settle`].
    pub(crate) fn keeps_settled_values(&self) -> bool {
        self.stores_values && !matches!(self.strategy, Strategy::First)
    }

    /// Returns whether [`Self::combine`] can be used, because a group has no stored operands.
    pub(crate) fn is_mergeable(&self) -> bool {
        !self.stores_values
    }

    /// Evaluates the call's operands and filter for all rows of a step.
    pub(crate) fn prepare<'a>(&self, input: &'a Changes) -> Result<CallInput<'a>> {
        let arrays = input.evaluate_all(&self.operands.exprs)?;

        let mut is_included = input.test(self.filter.as_ref())?;
        if self.skips_nulls {
            for nulls in arrays.iter().filter_map(|array| array.logical_nulls()) {
                for (is_included, is_valid) in is_included.iter_mut().zip(&nulls) {
                    *is_included &= is_valid;
                }
            }
        }

        let numbers = match self.strategy {
            Strategy::Sum | Strategy::Average(_) | Strategy::Spread { .. } => {
                Datum::numbers(&arrays[0])?
            }
            _ => Vec::new(),
        };

        let mut orders = None;
        let mut values = None;
        if self.stores_values || matches!(self.strategy, Strategy::First) {
            orders = Some(self.order.encode(input)?);
            values = Some(self.operands.codec.encode(&arrays)?);
        }

        Ok(CallInput {
            weights: &input.weights,
            is_included,
            arrays,
            numbers,
            orders,
            values,
        })
    }

    /// Applies the `rows` of one group and updates its result. The keys of the group's stored
    /// operands start with `prefix`.
    pub(crate) fn update(
        &self,
        state: &mut CallState,
        input: &CallInput<'_>,
        rows: &[usize],
        prefix: &[u8],
        store: &mut StateStore,
    ) -> Result<()> {
        if let Strategy::Merge(codec) = &self.strategy {
            let mut copies = Vec::new();
            for row in rows.iter().filter(|row| input.is_included[**row]) {
                let weight = input.weights[*row] as usize;
                check_size(copies.len().saturating_add(weight), 0)?;
                copies.extend(std::iter::repeat_n(*row as u32, weight));
            }

            let added = take_arrays(&input.arrays, &UInt32Array::from(copies), None)?;
            let mut accumulator = builtin::restore(&self.function, codec, &[state])?;
            accumulator.update_batch(&added)?;
            return builtin::save(&self.function, codec, accumulator, state);
        }

        for row in rows {
            if let Some(operand) = input.operand(*row) {
                self.add(state, operand, input.weights[*row], prefix, store)?;
            }
        }
        self.refresh(state, prefix, store)
    }

    /// Adds `weight` copies of an operand, or removes them if the weight is negative. The result is
    /// stale until [`Self::refresh`]. The call must have been planned for rows that can be deleted.
    pub(crate) fn add(
        &self,
        state: &mut CallState,
        operand: Operand<'_>,
        mut weight: i64,
        prefix: &[u8],
        store: &mut StateStore,
    ) -> Result<()> {
        if self.stores_values {
            let distinct_weight = SortedValues(prefix).add(operand, weight, store)?;
            if self.function.is_distinct() {
                weight = distinct_weight;
            }
        } else if matches!(self.strategy, Strategy::First) {
            state.offer(Candidate::new(operand));
        }

        state.count += weight;
        if let Some(cursor) = &mut state.cursor {
            cursor.note_change(operand.value, weight);
        }

        if let Some(value) = operand.number.as_float() {
            state.float_sum.get_or_insert_default().add(value, weight)?;
            if matches!(self.strategy, Strategy::Spread { .. }) {
                let squares = state.squares.get_or_insert_default();
                squares.add_square(value, weight)?;
            }
        } else if let Some(value) = operand.number.as_exact() {
            state.add_exact(in_range(value.checked_mul(weight.into()))?)?;
            state.places = Some(scale(&self.operand_type)).filter(|places| *places != 0);
        }
        Ok(())
    }

    /// Notes that one copy of an added operand will never be removed. `min` and its like then keep
    /// the operand only while it is the best.
    pub(crate) fn settle(
        &self,
        state: &mut CallState,
        operand: Operand<'_>,
        prefix: &[u8],
        store: &mut StateStore,
    ) -> Result<()> {
        if matches!(self.strategy, Strategy::First) {
            SortedValues(prefix).add(operand, -1, store)?;
            state.offer(Candidate::new(operand));
        }
        Ok(())
    }

    /// Adds the rows of another group to a group, and updates its result. The call must be
    /// [mergeable](Self::is_mergeable).
    pub(crate) fn combine(&self, into: &mut CallState, other: &CallState) -> Result<()> {
        if let Strategy::Merge(codec) = &self.strategy {
            let accumulator = builtin::restore(&self.function, codec, &[into, other])?;
            return builtin::save(&self.function, codec, accumulator, into);
        }

        into.count += other.count;
        if let Some(sum) = other.partial.as_exact() {
            into.add_exact(sum)?;
            into.places = other.places;
        }
        if let Some(sum) = &other.float_sum {
            into.float_sum.get_or_insert_default().add_all(sum)?;
        }
        if let Some(squares) = &other.squares {
            into.squares.get_or_insert_default().add_all(squares)?;
        }
        if let Some(best) = &other.best {
            into.offer(best.clone());
        }

        into.result = self.result_from_state(into)?;
        Ok(())
    }

    /// Updates the result after [`Self::add`].
    pub(crate) fn refresh(
        &self,
        state: &mut CallState,
        prefix: &[u8],
        store: &StateStore,
    ) -> Result<()> {
        let values = SortedValues(prefix);
        state.result = match &self.strategy {
            Strategy::Recompute => {
                builtin::recompute(&self.function, &self.operands.codec, values, store)?
            }
            Strategy::Percentile(percentile) if state.count > 0 => {
                self.percentile(*percentile, state, values, store)?
            }
            Strategy::First if self.stores_values => {
                let mut first = None;
                values.scan(&[], false, store, |stored| {
                    first = Some(Candidate {
                        position: stored.position.to_vec(),
                        value_length: stored.value.len(),
                    });
                    Ok(false)
                })?;
                let best = first.iter().chain(&state.best).min();
                best.map_or(Datum::Null, Candidate::value)
            }
            _ => self.result_from_state(state)?,
        };
        Ok(())
    }

    /// Returns the result of a call that needs no stored operand for it.
    fn result_from_state(&self, state: &CallState) -> Result<Datum> {
        let count = state.count;
        Ok(match (&self.strategy, self.operand_type.is_floating()) {
            (Strategy::Count, _) => Datum::Int(count),
            _ if count == 0 => Datum::Null,
            (Strategy::Sum, true) => Datum::Float(state.float_total()?),
            (Strategy::Sum, false) => match state.partial.as_exact().zip(state.places) {
                Some((sum, places)) => Datum::fraction(sum, places),
                None => state.partial.clone(),
            },
            (Strategy::Average(_), true) => Datum::Float(state.float_total()? / count as f64),
            (Strategy::Average(factor), false) => {
                let sum = state.partial.as_exact().unwrap_or(i256::ZERO);
                let scaled = in_range(sum.checked_mul(*factor))?;
                let average = in_range(scaled.checked_div(count.into()))?;
                Datum::fraction(average, scale(self.function.field().data_type()))
            }
            (
                &Strategy::Spread {
                    is_sample,
                    is_deviation,
                },
                _,
            ) => match state.variance(is_sample)? {
                Some(variance) if is_deviation => Datum::Float(variance.sqrt()),
                Some(variance) => Datum::Float(variance),
                None => Datum::Null,
            },
            _ => state.best.as_ref().map_or(Datum::Null, Candidate::value),
        })
    }

    /// Returns a percentile of a group that has operands.
    fn percentile(
        &self,
        percentile: Percentile,
        state: &mut CallState,
        values: SortedValues<'_>,
        store: &StateStore,
    ) -> Result<Datum> {
        let ranks = percentile.ranks(state.count);
        let cursor = state.cursor.get_or_insert_default();
        let low = cursor.seek(ranks.low, values, store)?;
        if !percentile.interpolates() {
            return Ok(Datum::Row(low));
        }

        let high = cursor.seek(ranks.high, values, store)?;
        let neighbours = self
            .operands
            .codec
            .decode([&low[..], &high[..]].into_iter())?;
        let numbers = Datum::numbers(&neighbours[0])?;
        Ok(ranks.interpolate(&numbers[0], &numbers[1]))
    }
}

fn in_range(checked: Option<i256>) -> Result<i256> {
    checked.ok_or_else(|| DataflowError::Limit("a sum is out of range".to_owned()))
}

impl Candidate {
    fn new(operand: Operand<'_>) -> Self {
        Self {
            position: [operand.order, operand.value].concat(),
            value_length: operand.value.len(),
        }
    }

    fn value(&self) -> Datum {
        let start = self.position.len().saturating_sub(self.value_length);
        Datum::Row(self.position[start..].to_vec())
    }
}

impl CallState {
    /// Keeps an operand that will never be deleted, if it is the best of these so far.
    fn offer(&mut self, candidate: Candidate) {
        if self.best.as_ref().is_none_or(|best| candidate < *best) {
            self.best = Some(candidate);
        }
    }

    fn add_exact(&mut self, value: i256) -> Result<()> {
        let sum = self.partial.as_exact().unwrap_or(i256::ZERO);
        self.partial = Datum::decimal(in_range(sum.checked_add(value))?);
        Ok(())
    }

    /// Returns the sum of doubles, including the operands from when they were still exact.
    fn float_total(&self) -> Result<f64> {
        let Some(unscaled) = self.partial.as_exact() else {
            return Ok(self.float_sum.as_ref().map_or(0.0, ExactSum::value));
        };

        let unit = i256::from(10).wrapping_pow(self.places.unwrap_or(0).unsigned_abs().into());
        let whole = unscaled.wrapping_div(unit).as_i128();
        let rounded = whole as f64;
        let fraction = unscaled.wrapping_rem(unit).as_i128() as f64 / unit.as_i128() as f64;

        let mut total = self.float_sum.clone().unwrap_or_default();
        total.add(rounded, 1)?;
        total.add((whole - rounded as i128) as f64, 1)?;
        total.add(fraction, 1)?;
        Ok(total.value())
    }

    /// Returns the variance, or `None` if there are too few values.
    fn variance(&self, is_sample: bool) -> Result<Option<f64>> {
        let divisor = self.count - i64::from(is_sample);
        match (&self.float_sum, &self.squares) {
            (Some(sum), Some(squares)) if divisor > 0 => {
                let deviations = sum.squared_deviations(squares, self.count)?;
                Ok(Some(deviations / divisor as f64))
            }
            _ => Ok(None),
        }
    }
}
