//! Limits on the scalar functions whose result can be much larger than an argument.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, new_null_array};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{
    DataType, FieldRef, Int64Type, IntervalMonthDayNanoType, TimeUnit,
};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, not_impl_err};
use datafusion::execution::{FunctionRegistry, SessionState, SessionStateBuilder};
use datafusion::functions::core::{named_struct, r#struct};
use datafusion::functions_nested::make_array::make_array_udf;
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult};
use datafusion::logical_expr::ptr_eq::PtrEq;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ExprSchemable, Operator, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature, Volatility, create_udf,
};
use tailwater_service::lock;

use super::memory_error;
use super::size::{value_bytes, value_length};
use super::types::check_type;
use crate::query::QueryContext;

const DAY_NS: f64 = 86_400e9;

/// An upper bound on the bytes that a function adds to those of its arguments, for one row.
type GrowthEstimate = fn(&ArgumentRow) -> Result<f64>;

fn growth_estimate(function: &str) -> Option<GrowthEstimate> {
    Some(match function {
        "repeat" => |row| Ok(row.length(0) * row.integer(1)),
        "array_repeat" => |row| Ok(row.bytes(0) * row.integer(1)),
        "lpad" | "rpad" => |row| Ok(4.0 * row.integer(1)),
        "array_resize" => |row| Ok(row.integer(1) * (row.null_element_bytes(0) + row.bytes(2))),
        "range" | "generate_series" => |row| Ok(8.0 * row.series_length()?),
        "replace" => |row| Ok((row.length(0) + 1.0) / row.length(1).max(1.0) * row.length(2)),
        "regexp_replace" => |row| Ok((row.length(0) + 1.0) * row.length(2)),
        // Each group takes at least two characters of the pattern, and can capture the whole text.
        "regexp_match" => |row| Ok(row.length(0) * row.length(1) / 2.0),
        "array_replace_all" | "array_replace_n" => |row| Ok(row.length(0) * row.bytes(2)),
        "array_to_string" => |row| Ok(row.bytes(0) / 8.0 * (row.bytes(1) + row.bytes(2))),
        "concat_ws" => |row| Ok(row.length(0) * row.arguments.len() as f64),
        "string_to_array" => |row| Ok(8.0 * row.length(0)),
        "to_char" => |row| Ok(16.0 * row.length(1)),
        "encode" | "quote_ident" | "translate" => |row| Ok(3.0 * row.length(0)),
        // These bound the time instead, because a call cannot be cancelled.
        "levenshtein" => |row| Ok(row.length(0) * row.length(1)),
        "btrim" | "ltrim" | "rtrim" | "array_has_all" | "array_has_any" => {
            |row| Ok(row.length(0) * row.length(1) / 64.0)
        }
        "||" | "concat" | "overlay" | "make_array" | "array_concat" | "array_append"
        | "array_prepend" | "array_union" | "arrays_zip" | "struct" | "named_struct" | "map" => {
            |_| Ok(0.0)
        }
        _ => return None,
    })
}

/// The arguments of a call for one row. An array of length 1 is a constant, and a missing argument counts as 0.
struct ArgumentRow<'a> {
    arguments: &'a [ArrayRef],
    row: usize,
}

impl ArgumentRow<'_> {
    fn get(&self, index: usize) -> Option<(&ArrayRef, usize)> {
        let array = self.arguments.get(index)?;
        let row = self.row.min(array.len() - 1);
        Some((array, row))
    }

    fn bytes(&self, index: usize) -> f64 {
        self.get(index)
            .map_or(0, |(array, row)| value_bytes(array, row..row + 1)) as f64
    }

    fn length(&self, index: usize) -> f64 {
        self.get(index)
            .map_or(0, |(array, row)| value_length(array, row)) as f64
    }

    /// Returns the size of a null in a list. A null struct has all of its fields.
    fn null_element_bytes(&self, index: usize) -> f64 {
        match self.arguments[index].data_type() {
            DataType::List(element) => {
                2.0 * value_bytes(&new_null_array(element.data_type(), 1), 0..1) as f64
            }
            _ => 16.0,
        }
    }

    fn integer(&self, index: usize) -> f64 {
        let integer = self.get(index).and_then(|(array, row)| {
            let value = cast(&array.slice(row, 1), &DataType::Int64).ok()?;
            value.as_primitive::<Int64Type>().iter().next()?
        });
        integer.unwrap_or(0) as f64
    }

    /// Returns the length of `range(stop)` or `range(start, stop [, step])`.
    fn series_length(&self) -> Result<f64> {
        let distance = (self.integer(1) - self.integer(0)).abs();
        let interval = self.get(2).and_then(|(array, row)| {
            Some(
                array
                    .as_primitive_opt::<IntervalMonthDayNanoType>()?
                    .value(row),
            )
        });
        let Some(step) = interval else {
            return Ok(distance / self.integer(2).abs().max(1.0));
        };
        let parts = [
            f64::from(step.months) * 28.0 * DAY_NS,
            f64::from(step.days) * DAY_NS,
            step.nanoseconds as f64,
        ];
        if parts.iter().any(|part| *part < 0.0) && parts.iter().any(|part| *part > 0.0) {
            return not_impl_err!("a series whose step has both positive and negative parts");
        }
        let unix_ns = |index: usize| {
            self.integer(index)
                * match self.arguments[index].data_type() {
                    DataType::Date32 => DAY_NS,
                    DataType::Timestamp(TimeUnit::Second, _) => 1e9,
                    DataType::Timestamp(TimeUnit::Millisecond, _) | DataType::Date64 => 1e6,
                    DataType::Timestamp(TimeUnit::Microsecond, _) => 1e3,
                    _ => 1.0,
                }
        };
        Ok((unix_ns(1) - unix_ns(0)).abs() / parts.iter().sum::<f64>().abs().max(1.0))
    }
}

/// A function that estimates the size of its result before it runs.
#[derive(Debug, PartialEq, Eq, Hash)]
struct LimitedFunction {
    inner: Arc<ScalarUDF>,
    limiter: FunctionLimiter,
}

impl ScalarUDFImpl for LimitedFunction {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn aliases(&self) -> &[String] {
        self.inner.aliases()
    }

    fn signature(&self) -> &Signature {
        self.inner.signature()
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        self.inner.coerce_types(types)
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.inner.return_type(types)
    }

    fn return_field_from_args(&self, arguments: ReturnFieldArgs) -> Result<FieldRef> {
        let field = self.inner.return_field_from_args(arguments)?;
        check_type(field.data_type())?;
        Ok(field)
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let query = &self.limiter.query;
        query.check_running()?;
        let growth =
            growth_estimate(self.name()).expect("only functions with an estimate are wrapped");
        let arguments = call
            .args
            .iter()
            .map(|argument| argument.to_array(1))
            .collect::<Result<Vec<_>>>()?;
        // A call with only constants is evaluated even for an empty batch.
        let rows = if arguments.iter().any(|array| array.is_empty()) {
            0
        } else {
            call.number_rows.max(1)
        };
        let mut bytes = 0.0;
        for row in (0..rows).map(|row| ArgumentRow {
            arguments: &arguments,
            row,
        }) {
            bytes += growth(&row)?.max(0.0)
                + (0..arguments.len())
                    .map(|index| row.bytes(index))
                    .sum::<f64>();
        }
        let exceeds_total = |folded: &mut usize| {
            *folded += bytes as usize;
            *folded > query.memory_bytes
        };
        if bytes > self.limiter.result_bytes_max as f64
            || lock(&query.folded_bytes)
                .as_mut()
                .is_some_and(exceeds_total)
        {
            return Err(memory_error(&format!("the result of {}", self.name())).into());
        }
        self.inner.invoke_with_args(call)
    }
}

/// A limit on the result of each call, for one batch. It is also a planner and a rewrite, because `ARRAY[a, b]`, `(a, b)`
/// and `a || b` do not go through the function registry.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FunctionLimiter {
    pub(crate) query: PtrEq<Arc<QueryContext>>,
    pub(crate) result_bytes_max: usize,
}

impl FunctionLimiter {
    /// Builds a session whose functions have the limit.
    pub(crate) fn apply(self, mut builder: SessionStateBuilder) -> Result<SessionState> {
        builder
            .expr_planners()
            .get_or_insert_default()
            .insert(0, Arc::new(self.clone()));
        let functions = builder.scalar_functions().get_or_insert_default();
        // These build types of any size and depth from a string.
        functions.retain(|function| !matches!(function.name(), "arrow_cast" | "arrow_try_cast"));
        for function in functions {
            *function = self.wrap(Arc::clone(function));
        }
        let mut state = builder.build();
        state.register_function_rewrite(Arc::new(self))?;
        Ok(state)
    }

    fn wrap(&self, inner: Arc<ScalarUDF>) -> Arc<ScalarUDF> {
        if growth_estimate(inner.name()).is_none() || inner.inner().is::<LimitedFunction>() {
            return inner;
        }
        Arc::new(
            LimitedFunction {
                inner,
                limiter: self.clone(),
            }
            .into(),
        )
    }
}

impl ExprPlanner for FunctionLimiter {
    fn plan_make_map(&self, _: Vec<Expr>) -> Result<PlannerResult<Vec<Expr>>> {
        not_impl_err!("make_map; use map(keys, values)")
    }

    fn plan_array_literal(
        &self,
        elements: Vec<Expr>,
        _: &DFSchema,
    ) -> Result<PlannerResult<Vec<Expr>>> {
        Ok(PlannerResult::Planned(
            self.wrap(make_array_udf()).call(elements),
        ))
    }

    fn plan_struct_literal(
        &self,
        fields: Vec<Expr>,
        is_named: bool,
    ) -> Result<PlannerResult<Vec<Expr>>> {
        Ok(PlannerResult::Planned(
            self.wrap(if is_named { named_struct() } else { r#struct() })
                .call(fields),
        ))
    }
}

impl FunctionRewrite for FunctionLimiter {
    fn name(&self) -> &str {
        "limit_functions"
    }

    fn rewrite(
        &self,
        mut expr: Expr,
        schema: &DFSchema,
        _: &ConfigOptions,
    ) -> Result<Transformed<Expr>> {
        if matches!(&expr, Expr::BinaryExpr(binary) if binary.op == Operator::StringConcat) {
            let text = expr.get_type(schema)?;
            let identity = Arc::new(|arguments: &[ColumnarValue]| Ok(arguments[0].clone()));
            expr = create_udf(
                "||",
                vec![text.clone()],
                text,
                Volatility::Immutable,
                identity,
            )
            .call(vec![expr]);
        }
        if let Expr::ScalarFunction(call) = &mut expr {
            call.func = self.wrap(Arc::clone(&call.func));
            return Ok(Transformed::yes(expr));
        }
        Ok(Transformed::no(expr))
    }
}
