//! The planning of conditions on `now()`.
//!
//! DataFusion's optimizer replaces `now()` with a constant. So [`plan_temporal_filters`] runs before
//! it, and moves each comparison with the clock into a [`ClockComparison`] node. That node shows the
//! optimizer only the side that depends on the row.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, Schema, TimeUnit};
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, DFSchemaRef, JoinType, Result as PlanResult, plan_err};
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::type_coercion::binary::comparison_coercion;
use datafusion::logical_expr::utils::{conjunction, disjunction, split_binary, split_conjunction};
use datafusion::logical_expr::{
    BinaryExpr, Expr, ExprSchemable as _, Extension, Filter, LogicalPlan, Operator,
    UserDefinedLogicalNodeCore, cast, ident,
};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;

use super::patterns::unaliased;
use super::{Compiler, Properties, nullable, unsupported};
use crate::explain::StateBound;
use crate::node::Node;
use crate::operators::temporal_filter::{TemporalFilter, Transition};
use crate::{Result, RowCodec};

/// The column that stands for the clock in a threshold.
const CLOCK: &str = "#now";
const USAGE: &str = "in a continuous query, a condition on now() must compare a value of the row \
                     with a time that rises with the clock, as in created_at > now() - interval \
                     '1 hour' or day >= date_trunc('day', now()). Only one side of an OR can have \
                     such a comparison";

/// A filter with one comparison between a value of the row and a function of the clock.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Hash)]
pub(super) struct ClockComparison {
    input: Arc<LogicalPlan>,
    condition: Condition,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Hash)]
struct Condition {
    value: Expr,
    /// An expression that calls `now()` or `current_date`.
    threshold: Expr,
    transition: Transition,
    /// Whether a value that equals the threshold has made its transition.
    reaches_equal: bool,
    /// The alternatives of an `OR`, with which a row passes at any time.
    exemption: Option<Expr>,
}

/// Replaces the conditions on `now()` in the filters of a plan that has not been optimized. Calls of
/// `now()` in other places remain.
///
/// # Errors
/// A filter uses the clock in a way that cannot be maintained.
pub fn plan_temporal_filters(plan: LogicalPlan) -> PlanResult<LogicalPlan> {
    let planned = plan.transform_up_with_subqueries(|node| {
        let LogicalPlan::Filter(filter) = &node else {
            return Ok(Transformed::no(node));
        };
        if !reads_clock(&filter.predicate) {
            return Ok(Transformed::no(node));
        }

        let mut input = Arc::clone(&filter.input);
        let mut others = Vec::new();
        for test in split_conjunction(&filter.predicate) {
            if !reads_clock(test) {
                others.push(test.clone());
                continue;
            }
            for condition in conditions(test)? {
                input = Arc::new(apply(condition, &input)?);
            }
        }

        Ok(Transformed::yes(match conjunction(others) {
            Some(predicate) => LogicalPlan::Filter(Filter::try_new(predicate, input)?),
            None => Arc::unwrap_or_clone(input),
        }))
    })?;
    Ok(planned.data)
}

fn is_clock(expr: &Expr) -> bool {
    matches!(expr, Expr::ScalarFunction(call) if matches!(call.name(), "now" | "current_date"))
}

fn reads_clock(expr: &Expr) -> bool {
    expr.exists(|part| Ok(is_clock(part))).unwrap_or(true)
}

/// Returns whether an expression is a function of the clock that never decreases.
fn rises_with_clock(expr: &Expr) -> bool {
    let is_constant = |operand: &Expr| !reads_clock(operand) && !operand.any_column_refs();
    let is_positive = |operand: &Expr| {
        let number = operand.as_literal().map(ToString::to_string);
        number.is_some_and(|number| number.parse().is_ok_and(|number: f64| number > 0.0))
    };
    let is_ordered_type = |data_type: &DataType| {
        data_type.is_numeric() || matches!(data_type, DataType::Timestamp(..) | DataType::Date32)
    };
    let arithmetic = |operator: &str, left: &Expr, right: &Expr| match operator {
        "+" if is_constant(left) => rises_with_clock(right),
        "*" if is_positive(left) => rises_with_clock(right),
        "+" | "-" => rises_with_clock(left) && is_constant(right),
        "*" | "/" => rises_with_clock(left) && is_positive(right),
        _ => false,
    };

    match unaliased(expr) {
        clock if is_clock(clock) => true,
        Expr::Cast(cast) => is_ordered_type(cast.field.data_type()) && rises_with_clock(&cast.expr),
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => {
            arithmetic(&op.to_string(), left, right)
        }
        Expr::ScalarFunction(call) => match (call.name(), &call.args[..]) {
            ("#cast" | "#coerce", [operand, target]) => {
                let target_type = target.get_type(&DFSchema::empty());
                target_type.is_ok_and(|data_type| is_ordered_type(&data_type))
                    && rises_with_clock(operand)
            }
            ("date_trunc" | "date_bin" | "timezone", [unit, operand, origin @ ..]) => {
                is_constant(unit) && origin.iter().all(is_constant) && rises_with_clock(operand)
            }
            ("extract" | "date_part", [field, operand]) => {
                let name = field.as_literal().map(ToString::to_string);
                name.is_some_and(|name| name.eq_ignore_ascii_case("epoch"))
                    && rises_with_clock(operand)
            }
            ("date" | "floor" | "ceiling" | "round" | "trunc" | "to_unixtime", [operand]) => {
                rises_with_clock(operand)
            }
            (operator, [left, right]) => arithmetic(operator, left, right),
            _ => false,
        },
        _ => false,
    }
}

/// Returns the conditions that together mean the same as a test that reads the clock.
fn conditions(test: &Expr) -> PlanResult<Vec<Condition>> {
    let alternatives = split_binary(test, Operator::Or).into_iter().cloned();
    let (temporal, others): (Vec<_>, Vec<_>) = alternatives.partition(reads_clock);
    let exemption = disjunction(others);

    let comparisons = match &temporal[..] {
        [Expr::Between(between)] if !between.negated => vec![
            (&between.expr, Operator::GtEq, &between.low),
            (&between.expr, Operator::LtEq, &between.high),
        ],
        [Expr::BinaryExpr(BinaryExpr { left, op, right })] if *op == Operator::Eq => {
            vec![(left, Operator::GtEq, right), (left, Operator::LtEq, right)]
        }
        [Expr::BinaryExpr(BinaryExpr { left, op, right })] => vec![(left, *op, right)],
        _ => return plan_err!("{USAGE}"),
    };

    let mut conditions = Vec::new();
    for (left, operator, right) in comparisons {
        conditions.push(condition(left, operator, right, exemption.clone())?);
    }
    Ok(conditions)
}

/// Returns the condition for one comparison.
fn condition(
    left: &Expr,
    operator: Operator,
    right: &Expr,
    exemption: Option<Expr>,
) -> PlanResult<Condition> {
    let (value, operator, threshold) = if reads_clock(left) {
        (right, operator.swap(), left)
    } else {
        (left, Some(operator), right)
    };
    if reads_clock(value) || value.contains_outer() || !rises_with_clock(threshold) {
        return plan_err!("{USAGE}");
    }

    let transition = match operator {
        Some(Operator::Gt | Operator::GtEq) => Transition::Leaves,
        Some(Operator::Lt | Operator::LtEq) => Transition::Enters,
        _ => return plan_err!("{USAGE}"),
    };
    Ok(Condition {
        value: value.clone(),
        threshold: threshold.clone(),
        transition,
        reaches_equal: matches!(operator, Some(Operator::Gt | Operator::LtEq)),
        exemption,
    })
}

/// Filters a plan. Where possible the filter goes below a join, whose state it then limits.
fn apply(condition: Condition, plan: &Arc<LogicalPlan>) -> PlanResult<LogicalPlan> {
    if let LogicalPlan::Join(join) = &**plan {
        let mut columns = condition.value.column_refs();
        columns.extend(condition.exemption.iter().flat_map(Expr::column_refs));
        let has_columns = |side: &LogicalPlan| {
            columns
                .iter()
                .all(|column| side.schema().has_column(column))
        };

        let mut join = join.clone();
        let is_lateral = matches!(*join.right, LogicalPlan::Subquery(_));
        if matches!(join.join_type, JoinType::Inner | JoinType::Left) && has_columns(&join.left) {
            join.left = Arc::new(apply(condition, &join.left)?);
            return Ok(LogicalPlan::Join(join));
        }
        if join.join_type == JoinType::Inner && !is_lateral && has_columns(&join.right) {
            join.right = Arc::new(apply(condition, &join.right)?);
            return Ok(LogicalPlan::Join(join));
        }
    }

    let input = Arc::clone(plan);
    Ok(LogicalPlan::Extension(Extension {
        node: Arc::new(ClockComparison { input, condition }),
    }))
}

impl UserDefinedLogicalNodeCore for ClockComparison {
    fn name(&self) -> &str {
        "TemporalFilter"
    }

    fn inputs(&self) -> Vec<&LogicalPlan> {
        vec![&self.input]
    }

    fn schema(&self) -> &DFSchemaRef {
        self.input.schema()
    }

    fn expressions(&self) -> Vec<Expr> {
        let mut exprs = vec![self.condition.value.clone()];
        exprs.extend(self.condition.exemption.clone());
        exprs
    }

    fn prevent_predicate_push_down_columns(&self) -> HashSet<String> {
        HashSet::new()
    }

    fn fmt_for_explain(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let condition = &self.condition;
        write!(
            formatter,
            "TemporalFilter: {} {:?} at {}, equal: {}, unless {:?}",
            condition.value,
            condition.transition,
            condition.threshold,
            condition.reaches_equal,
            condition.exemption.as_ref().map(ToString::to_string)
        )
    }

    fn with_exprs_and_inputs(
        &self,
        exprs: Vec<Expr>,
        mut inputs: Vec<LogicalPlan>,
    ) -> PlanResult<Self> {
        Ok(Self {
            input: Arc::new(inputs.remove(0)),
            condition: Condition {
                value: exprs[0].clone(),
                exemption: exprs.get(1).cloned(),
                ..self.condition.clone()
            },
        })
    }

    fn necessary_children_exprs(&self, output_columns: &[usize]) -> Option<Vec<Vec<usize>>> {
        Some(vec![output_columns.to_vec()])
    }
}

impl Compiler<'_> {
    /// Compiles a comparison with the clock.
    pub(super) fn temporal_filter(&mut self, node: &ClockComparison) -> Result<Properties> {
        let condition = &node.condition;
        let schema = node.input.schema();

        // Make the threshold an expression over a table that has the time as its only row.
        let clock_type = DataType::Timestamp(TimeUnit::Microsecond, None);
        let clock_schema = Arc::new(Schema::new(vec![Field::new(CLOCK, clock_type, true)]));
        let clock = DFSchema::try_from(Arc::clone(&clock_schema))?;
        let threshold = condition.threshold.clone().transform_up(|part| {
            if !is_clock(&part) {
                return Ok(Transformed::no(part));
            }
            Ok(Transformed::yes(cast(ident(CLOCK), part.get_type(&clock)?)))
        })?;
        let simplifier = ExprSimplifier::new(SimplifyContext::default());
        let threshold = simplifier.coerce(threshold.data, &clock)?;

        // Compare both sides in one type.
        let value_type = condition.value.get_type(schema)?;
        let Some(common_type) = comparison_coercion(&value_type, &threshold.get_type(&clock)?)
        else {
            return unsupported(&format!("a comparison of now() with a {value_type}"));
        };
        let value = condition.value.clone().cast_to(&common_type, schema)?;
        let threshold = threshold.cast_to(&common_type, &clock)?;

        let input = self.compile(&node.input)?;
        let exemption = condition.exemption.as_ref();
        let operator = TemporalFilter {
            value: self.keys(&[value], schema)?,
            threshold: self.expr(&threshold, &clock)?,
            clock_schema,
            transition: condition.transition,
            reaches_equal: condition.reaches_equal,
            exemption: exemption
                .map(|test| self.predicate(test, schema))
                .transpose()?,
            rows: RowCodec::new(schema.as_arrow())?,
        };
        let leaves = condition.transition == Transition::Leaves;
        let state = if leaves {
            "the rows in its result"
        } else {
            "the rows that are not due yet"
        };
        self.push(
            Node::new("TemporalFilter", nullable(schema), 1, operator)
                .with_state(state, StateBound::Clock),
        );

        Ok(Properties {
            is_append_only: input.is_append_only && !leaves,
            grows: input.grows && (!leaves || exemption.is_some()),
            ..Properties::updating(input.keys)
        })
    }
}
