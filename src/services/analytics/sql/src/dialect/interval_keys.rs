//! `GROUP BY` and `DISTINCT` on intervals.
//!
//! In PostgreSQL, `1 day` equals `24 hours`. DataFusion compares an interval's months, days and
//! nanoseconds separately, so it would put the two in different groups. The `coercion` module
//! therefore calls [`group_by_length`] for each node of a plan, which makes this rewrite:
//!
//! ```text
//!   SELECT i, count(*) ... GROUP BY i  =>  SELECT first_value(i), count(*) ... GROUP BY #span(i)
//! ```
//!
//! `#span` is an internal SQL function (defined in the `times` module) that returns an interval's
//! length in seconds. Generated functions and columns have a leading `#` to keep them apart from
//! users' names.

use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Result, not_impl_err};
use datafusion::functions_aggregate::expr_fn::first_value;
use datafusion::logical_expr::{
    Aggregate, Distinct, Expr, ExprSchemable as _, LogicalPlan, LogicalPlanBuilder, ident,
};

use super::function::invoke;
use super::times::SPAN;

/// Makes a node group by the lengths of its interval keys, so that `1 day` and `24 hours` form one
/// group. Each group shows one of its intervals as it was written.
pub(super) fn group_by_length(node: LogicalPlan) -> Result<LogicalPlan> {
    // Treat DISTINCT as a GROUP BY of all columns, without aggregates.
    let (input, mut keys, mut aggregates) = match &node {
        LogicalPlan::Aggregate(aggregate) => (
            &aggregate.input,
            aggregate.group_expr.clone(),
            aggregate.aggr_expr.clone(),
        ),
        LogicalPlan::Distinct(Distinct::All(input)) => (
            input,
            input
                .schema()
                .columns()
                .into_iter()
                .map(Expr::Column)
                .collect(),
            Vec::new(),
        ),
        _ => return Ok(node),
    };

    // Replace each interval key with its length, and add an aggregate that supplies the interval
    // for the output.
    let columns = node.schema().columns();
    let mut outputs = Vec::from_iter(columns.iter().cloned().map(Expr::Column));
    let original_aggregates = aggregates.len();
    for (index, (key, column)) in keys.iter_mut().zip(columns).enumerate() {
        let data_type = key.get_type(input.schema());
        if let Ok(DataType::List(item)) = &data_type
            && matches!(item.data_type(), DataType::Interval(_))
        {
            return not_impl_err!("grouping by an array of intervals");
        }
        if let Ok(DataType::Interval(_)) = data_type {
            let interval = key.clone().unalias();
            let name = format!("#interval{index}");
            aggregates.push(first_value(interval.clone(), Vec::new()).alias(&name));
            outputs[index] = ident(name).alias_qualified(column.relation, column.name);
            *key = invoke(SPAN, vec![interval]).alias(format!("#length{index}"));
        }
    }

    // If no aggregate was added, the node has no interval key and stays as it is.
    if aggregates.len() == original_aggregates {
        return Ok(node);
    }

    // The projection restores the node's original columns.
    let grouped = LogicalPlan::Aggregate(Aggregate::try_new(Arc::clone(input), keys, aggregates)?);
    LogicalPlanBuilder::from(grouped).project(outputs)?.build()
}
