//! What as-of joins and lookup joins have in common.
//!
//! DataFusion can plan neither, so each is first disguised as an ordinary join whose condition
//! starts with `"#opaque"(operand, 'tag') AND`. `#opaque` is an internal function that returns its
//! first argument. Here it only carries the tag into the plan, where [`replace_marked`] finds it.

use datafusion::common::Result;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::type_coercion::binary::comparison_coercion;
use datafusion::logical_expr::utils::{find_valid_equijoin_key_pair, split_conjunction};
use datafusion::logical_expr::{
    BinaryExpr, Expr, ExprSchemable as _, Join, LogicalPlan, Operator, lit,
};

use super::{Execution, as_of, lookup_join};

/// A comparison between the two sides of a join, whose operands have the same type.
pub(super) struct Comparison {
    pub(super) left: Expr,
    pub(super) operator: Operator,
    pub(super) right: Expr,
}

impl Comparison {
    /// Splits a condition into an operand from each side. Returns `None` if it has another form.
    pub(super) fn between_sides(condition: &Expr, join: &Join) -> Result<Option<Self>> {
        let Expr::BinaryExpr(BinaryExpr {
            left: first,
            op,
            right: second,
        }) = condition
        else {
            return Ok(None);
        };
        let left_schema = join.left.schema();
        let right_schema = join.right.schema();
        let operands = find_valid_equijoin_key_pair(first, second, left_schema, right_schema)?;
        let Some((left, right)) = operands else {
            return Ok(None);
        };

        // The condition may name the right side first.
        let operator = if left == **first {
            Some(*op)
        } else {
            op.swap()
        };
        let Some(operator) = operator else {
            return Ok(None);
        };

        let left_type = left.get_type(left_schema)?;
        let right_type = right.get_type(right_schema)?;
        let Some(common) = comparison_coercion(&left_type, &right_type) else {
            return Ok(None);
        };
        Ok(Some(Self {
            left: left.cast_to(&common, left_schema)?,
            operator,
            right: right.cast_to(&common, right_schema)?,
        }))
    }
}

/// Replaces each tagged join with its real plan. It must run after the operands of the plan's
/// comparisons have been converted to common types.
pub(crate) fn replace_marked(plan: LogicalPlan, execution: Execution) -> Result<LogicalPlan> {
    let replaced = plan.transform_up_with_subqueries(|node| {
        if let LogicalPlan::Join(join) = &node
            && let Some(filter) = &join.filter
            && let [Expr::ScalarFunction(marker), conditions @ ..] = &split_conjunction(filter)[..]
            && let ("#opaque", [operand, tag]) = (marker.name(), &marker.args[..])
        {
            if *tag == lit(as_of::TAG) {
                return as_of::replace(join, operand, conditions, execution).map(Transformed::yes);
            }
            if *tag == lit(lookup_join::TAG) {
                return lookup_join::replace(join, conditions, execution).map(Transformed::yes);
            }
        }
        Ok(Transformed::no(node))
    })?;
    Ok(replaced.data)
}
