//! The planning of window functions.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::logical_expr::expr::{
    AggregateFunction, NullTreatment, WindowFunction, WindowFunctionDefinition,
};
use datafusion::logical_expr::{
    self as logical, AggregateUDF, Expr, ExprSchemable as _, LogicalPlan, SortExpr, WindowFrame,
    WindowFrameBound, WindowFrameUnits, WindowUDFImpl as _,
};
use datafusion::physical_expr::aggregate::LoweredAggregateBuilder;

use super::patterns::{self, unaliased};
use super::{Compiler, Properties, nullable, unsupported};
use crate::encoding::Datum;
use crate::event_time::EventTime;
use crate::explain::StateBound;
use crate::functions::fold::Fold;
use crate::node::Node;
use crate::operators::accumulator::AggregateCall;
use crate::operators::over_window::{Bound, Call, Expiry, Frame, OverWindow, Pick, Ranking};
use crate::{Result, RowCodec};

const DAY_US: i64 = 86_400_000_000;
/// Larger offsets and positions are treated as this one, which no partition reaches.
const ROW_OFFSET_MAX: i64 = 1 << 60;

/// Returns the window function that an expression consists of.
fn window_function(expr: &Expr) -> Result<&WindowFunction> {
    match unaliased(expr) {
        Expr::WindowFunction(function) => Ok(function),
        _ => unsupported("this window function"),
    }
}

/// Removes the call with which the SQL planner hides a sort key from the optimizer.
fn unhidden(key: &SortExpr) -> SortExpr {
    match unaliased(&key.expr) {
        Expr::ScalarFunction(call) if call.name() == "#opaque" => {
            key.with_expr(call.args[0].clone())
        }
        _ => key.clone(),
    }
}

/// Returns a function's constant integer argument, or `default` if it has none at this index.
fn integer_argument(function: &WindowFunction, index: usize, default: i64) -> Result<i64> {
    let Some(argument) = function.params.args.get(index) else {
        return Ok(default);
    };
    let constant = unaliased(argument).as_literal();
    match constant.map(|value| value.cast_to(&DataType::Int64)) {
        Some(Ok(ScalarValue::Int64(Some(value)))) => {
            Ok(value.clamp(-ROW_OFFSET_MAX, ROW_OFFSET_MAX))
        }
        _ => unsupported(&format!(
            "{}() with a number of rows that is not a constant",
            function.fun.name()
        )),
    }
}

/// The frames of an operator, as they are collected from its functions.
struct Frames {
    /// The first sort key, with the type in which offsets are added to it.
    sort_key: Option<(DataType, SortExpr)>,
    frames: Vec<Frame>,
    offsets: Vec<Datum>,
}

impl Frames {
    fn new(order: &[SortExpr], schema: &DFSchema) -> Result<Self> {
        let mut sort_key = None;
        if let Some(key) = order.first() {
            let wide_type = match key.expr.get_type(schema)? {
                DataType::Timestamp(_, zone) => DataType::Timestamp(TimeUnit::Microsecond, zone),
                DataType::Date32 => DataType::Timestamp(TimeUnit::Microsecond, None),
                number if number.is_integer() => DataType::Int64,
                number if number.is_floating() => DataType::Float64,
                other => other,
            };
            sort_key = Some((wide_type, key.clone()));
        }

        Ok(Self {
            sort_key,
            frames: Vec::new(),
            offsets: Vec::new(),
        })
    }

    /// Returns the index of a frame, which functions with the same frame share.
    fn add(&mut self, start: Bound, end: Bound) -> usize {
        index_of(&mut self.frames, Frame { start, end })
    }

    fn add_clause(&mut self, frame: &WindowFrame) -> Result<usize> {
        let start = self.bound(frame.units, &frame.start_bound)?;
        let end = self.bound(frame.units, &frame.end_bound)?;
        Ok(self.add(start, end))
    }

    fn bound(&mut self, units: WindowFrameUnits, bound: &WindowFrameBound) -> Result<Bound> {
        let (offset, sign) = match bound {
            WindowFrameBound::CurrentRow if units == WindowFrameUnits::Rows => {
                return Ok(Bound::Rows(0));
            }
            WindowFrameBound::CurrentRow => return Ok(Bound::Peers),
            _ if bound.is_unbounded() => return Ok(Bound::Unbounded),
            WindowFrameBound::Preceding(offset) => (offset, -1),
            WindowFrameBound::Following(offset) => (offset, 1),
        };

        match (units, offset) {
            (WindowFrameUnits::Rows, ScalarValue::UInt64(Some(rows))) => {
                let rows = (*rows).min(ROW_OFFSET_MAX.unsigned_abs());
                Ok(Bound::Rows(sign * rows as i64))
            }
            (WindowFrameUnits::Range, _) => {
                let offset = self.range_offset(offset, sign)?;
                Ok(Bound::Range(index_of(&mut self.offsets, offset)))
            }
            _ => unsupported("a GROUPS frame with an offset; use RANGE over a dense_rank()"),
        }
    }

    /// Returns what is added to a row's value for a bound that is `offset` after the row in the
    /// window's order, or before the row if `sign` is -1.
    fn range_offset(&self, offset: &ScalarValue, sign: i64) -> Result<Datum> {
        let Some((data_type, key)) = &self.sort_key else {
            return unsupported("a RANGE frame without ORDER BY");
        };
        let magnitude = match offset {
            ScalarValue::IntervalMonthDayNano(Some(interval)) if interval.months == 0 => {
                let days_us = i64::from(interval.days).saturating_mul(DAY_US);
                Datum::Int(days_us.saturating_add(interval.nanoseconds / 1000))
            }
            _ if data_type.is_numeric() => {
                Datum::numbers(&offset.cast_to(data_type)?.to_array()?)?.remove(0)
            }
            _ => return unsupported("a RANGE frame of months or over this type; use days"),
        };

        let sign = if key.asc { sign } else { -sign };
        Ok(match (&magnitude, magnitude.as_exact()) {
            (Datum::Int(value), _) => Datum::Int(value.saturating_mul(sign)),
            (Datum::Float(value), _) => Datum::Float(value * sign as f64),
            (_, Some(value)) => Datum::decimal(value.wrapping_mul(sign.into())),
            _ => magnitude,
        })
    }

    /// Returns how many microseconds the frames reach in the direction of `sign`, if the sort key is
    /// an ascending time.
    fn reach_us(&self, sign: i64) -> i64 {
        let reaches = self.offsets.iter().map(|offset| match offset {
            Datum::Int(micros) => micros.saturating_mul(sign),
            _ => 0,
        });
        reaches.fold(0, i64::max)
    }
}

/// Returns the index of an item, after appending it if it is new.
fn index_of<T: PartialEq>(items: &mut Vec<T>, item: T) -> usize {
    let found = items.iter().position(|known| *known == item);
    found.unwrap_or_else(|| {
        items.push(item);
        items.len() - 1
    })
}

/// The way in which an operator's state is limited.
struct Retention {
    expiry: Expiry,
    bound: StateBound,
    /// The event time whose watermark the operator needs.
    time: Option<(Expr, EventTime)>,
    /// How far behind that watermark results may still change, or `None` if there is no limit.
    output_delay_us: Option<i64>,
}

impl Compiler<'_> {
    /// Compiles window functions, whose rows `predicate` then filters.
    pub(super) fn window(
        &mut self,
        plan: &LogicalPlan,
        window: &logical::Window,
        predicate: &Expr,
    ) -> Result<Properties> {
        let mut functions = Vec::new();
        for expr in &window.window_expr {
            functions.push(window_function(expr)?);
        }
        let params = &functions[0].params;
        let schema = window.input.schema();

        // A limit on a row number is a top-N, which need not keep or renumber the other rows.
        if let [function] = &functions[..]
            && function.fun.name() == "row_number"
            && let Some(count) =
                patterns::upper_bound(predicate, plan.schema(), schema.fields().len())
        {
            return self.top_n(plan, &params.partition_by, &params.order_by, 0..count);
        }

        // One operator has one order. Functions with another order go to an operator above it.
        let same_order_count = functions.iter().position(|function| {
            function.params.partition_by != params.partition_by
                || function.params.order_by != params.order_by
        });
        if let Some(count) = same_order_count {
            let (first, rest) = window.window_expr.split_at(count);
            let below = logical::Window::try_new(first.to_vec(), Arc::clone(&window.input))?;
            let above = logical::Window::try_new(rest.to_vec(), LogicalPlan::Window(below).into())?;
            return self.compile(&LogicalPlan::Window(above));
        }

        self.over_window(plan, &window.input, &functions)
    }

    /// Compiles functions that have the same partitions and order.
    fn over_window(
        &mut self,
        plan: &LogicalPlan,
        input_plan: &LogicalPlan,
        functions: &[&WindowFunction],
    ) -> Result<Properties> {
        let schema = input_plan.schema();
        let partitions = &functions[0].params.partition_by;
        let mut order = Vec::from_iter(functions[0].params.order_by.iter().map(unhidden));

        let mut frames = Frames::new(&order, schema)?;
        let mut calls = Vec::new();
        for function in functions {
            calls.push(self.window_call(function, &mut frames, schema)?);
        }

        let input = self.compile(input_plan)?;
        let retention = self.retention(&input, partitions, &frames);
        if !frames.offsets.is_empty()
            && let Some((wide_type, key)) = frames.sort_key
        {
            order[0].expr = key.expr.cast_to(&wide_type, schema)?;
        }

        let operator = OverWindow {
            partitions: self.keys(partitions, schema)?,
            order: self.order(&order, schema)?,
            rows: RowCodec::new(schema.as_arrow())?,
            calls,
            frames: frames.frames,
            offsets: frames.offsets,
            expiry: retention.expiry,
        };
        let mut operands = [&operator.partitions.exprs[..], &operator.order.exprs].concat();
        for function in functions {
            operands.extend(self.exprs(&function.params.args, schema)?);
        }
        self.check_rows(operands, schema, &input);

        let keeps_all_values = operator.keeps_expired_values();

        let mut node = Node::new("OverWindow", nullable(plan.schema()), 1, operator)
            .with_watermark(retention.time.as_ref().map(|(_, time)| time.clone()))
            .with_state("the rows that its frames need", retention.bound);
        if keeps_all_values {
            let advice = "give the frame a start, such as RANGE interval '1 day' PRECEDING";
            node = node.with_state("the values of an aggregate", StateBound::Unbounded(advice));
        }
        self.push(node);

        let mut output = Properties {
            grows: input.grows && retention.bound != StateBound::Ttl,
            ..Properties::updating(input.keys)
        };
        let (Some((expr, time)), Some(delay_us)) = (retention.time, retention.output_delay_us)
        else {
            return Ok(output);
        };
        output.times = input.times.keeping(&time, time.clone().shifted(-delay_us));
        self.hold_until_final(plan.schema(), &expr, output)
    }

    /// Chooses how the rows leave the state.
    fn retention(&self, input: &Properties, partitions: &[Expr], frames: &Frames) -> Retention {
        // If each partition lies within one time window, it is dropped when that window closes.
        if let Some((index, time)) = input.window_key(partitions) {
            return Retention {
                expiry: Expiry::Partitions(index),
                bound: StateBound::Watermark,
                time: Some((partitions[index].clone(), time)),
                output_delay_us: Some(0),
            };
        }

        // If the rows are in the order of an event time, they expire once no frame reaches them.
        let mut ends = frames.frames.iter().map(|frame| frame.end);
        let has_unbounded_end = ends.clone().any(|end| end == Bound::Unbounded);
        if let Some((_, key)) = &frames.sort_key
            && key.asc
            && !has_unbounded_end
            && let Some(time) = input.times.of(&key.expr)
        {
            // The result of `lead` changes whenever the next row comes, however late that is.
            let waits_for_rows = ends.any(|end| matches!(end, Bound::Rows(1..)));
            let following_us = frames.reach_us(1);
            return Retention {
                expiry: Expiry::Rows {
                    delay_us: frames.reach_us(-1).saturating_add(following_us),
                    nulls_first: key.nulls_first,
                },
                bound: StateBound::Watermark,
                time: Some((key.expr.clone(), time)),
                output_delay_us: (!waits_for_rows).then_some(following_us),
            };
        }

        let advice = "start ORDER BY with an ascending event time and give each frame an end, \
                      partition by a window, or set ttl";
        let bound = self.bound_without_watermark(input, advice);
        let ttl_us = self.context.ttl_us.filter(|_| bound == StateBound::Ttl);
        Retention {
            expiry: ttl_us.map_or(Expiry::Never, Expiry::Ttl),
            bound,
            time: None,
            output_delay_us: None,
        }
    }

    fn window_call(
        &self,
        function: &WindowFunction,
        frames: &mut Frames,
        schema: &DFSchema,
    ) -> Result<Call> {
        let params = &function.params;
        if let WindowFunctionDefinition::AggregateUDF(aggregate) = &function.fun {
            return Ok(Call::Aggregate {
                frame: frames.add_clause(&params.window_frame)?,
                call: self.frame_aggregate(aggregate, function, schema)?.into(),
            });
        }

        let name = function.fun.name();
        if let Some(fold) = Fold::ALL.into_iter().find(|fold| fold.name() == name) {
            if params.order_by.is_empty() {
                return unsupported(&format!("{name}() without ORDER BY"));
            }
            let operands = self.exprs(&params.args, schema)?;
            return Ok(Call::Fold { fold, operands });
        }

        let ranking = match name {
            "row_number" => Ranking::RowNumber,
            "rank" => Ranking::Rank,
            "dense_rank" => Ranking::DenseRank,
            "percent_rank" => Ranking::PercentRank,
            "cume_dist" => Ranking::CumeDist,
            "ntile" => match integer_argument(function, 0, 0)? {
                buckets @ 1.. => Ranking::Ntile(buckets),
                _ => return unsupported("ntile() with fewer than one bucket"),
            },
            _ => return self.pick(function, frames, schema).map(Call::Pick),
        };
        if ranking.needs_whole_partition() {
            frames.add(Bound::Unbounded, Bound::Unbounded);
        }
        Ok(Call::Ranking(ranking))
    }

    fn frame_aggregate(
        &self,
        aggregate: &Arc<AggregateUDF>,
        function: &WindowFunction,
        schema: &DFSchema,
    ) -> Result<AggregateCall> {
        let params = &function.params;
        let expr = Expr::AggregateFunction(AggregateFunction::new_udf(
            Arc::clone(aggregate),
            params.args.clone(),
            params.distinct,
            params.filter.clone(),
            Vec::new(),
            params.null_treatment,
        ));

        // Rows leave a frame even if the input never deletes any.
        let columns = nullable(schema);
        let builder =
            LoweredAggregateBuilder::new(&expr, schema, &columns, &self.context.properties);
        AggregateCall::new(builder.build()?, &columns, false)
    }

    /// Plans a function that returns the value of another row.
    fn pick(
        &self,
        function: &WindowFunction,
        frames: &mut Frames,
        schema: &DFSchema,
    ) -> Result<Pick> {
        let name = function.fun.name();
        let params = &function.params;
        let mut ignores_nulls = params.null_treatment == Some(NullTreatment::IgnoreNulls);
        let mut operands = Vec::from_iter(params.args.first().cloned());

        // Find the frame, and the value's position in it. A negative position counts from the end.
        let (frame, position) = match name {
            "first_value" => (frames.add_clause(&params.window_frame)?, 1),
            "last_value" => (frames.add_clause(&params.window_frame)?, -1),
            "nth_value" => match integer_argument(function, 1, 0)? {
                0 => return unsupported("nth_value() of row 0; the first row is 1"),
                position => (frames.add_clause(&params.window_frame)?, position),
            },
            "lag" | "lead" => {
                if let Some(default) = params.args.get(2) {
                    let value_type = params.args[0].get_type(schema)?;
                    operands.push(default.clone().cast_to(&value_type, schema)?);
                }

                let direction = if name == "lag" { -1 } else { 1 };
                let offset = direction * integer_argument(function, 1, 1)?;
                ignores_nulls &= offset != 0;
                if !ignores_nulls {
                    (frames.add(Bound::Rows(offset), Bound::Rows(offset)), 1)
                } else if offset < 0 {
                    (frames.add(Bound::Unbounded, Bound::Rows(-1)), offset)
                } else {
                    return unsupported("lead() with IGNORE NULLS; use lag() in the reverse order");
                }
            }
            _ => return unsupported(&format!("{name}() OVER")),
        };

        Ok(Pick {
            frame,
            operands: self.exprs(&operands, schema)?,
            skipped: position.unsigned_abs() as usize - 1,
            is_from_end: position < 0,
            ignores_nulls,
            is_indexed: ignores_nulls || frames.frames[frame].start == Bound::Unbounded,
        })
    }
}
