//! Positions for the planning errors that DataFusion reports without one, such as type errors.
//!
//! The planner replaces one *operation* (any expression but a name or a literal) at a time with
//! `NULL`, and plans the statement again. The first replacement that makes the statement valid
//! shows the expression at fault. For example, `SELECT a, b + true FROM t` becomes valid without `b
//! + true`.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, Spanned as _, Statement, Value, visit_expressions_mut,
};
use datafusion::sql::sqlparser::tokenizer::Location;

/// The most operations that are tried. Each one costs a run of the planner.
const CANDIDATES_MAX: usize = 64;

/// Returns copies of `statement` that each lack one operation, innermost first, with the position
/// of that operation.
pub(crate) fn without_each_operation(
    statement: &Statement,
) -> impl Iterator<Item = (Statement, Location)> {
    (0..CANDIDATES_MAX).map_while(|index| {
        let mut copy = statement.clone();
        let mut seen = 0;
        let replaced = visit_expressions_mut(&mut copy, |expr| {
            // Names and literals are not operations.
            if matches!(
                expr,
                Expr::Identifier(_) | Expr::CompoundIdentifier(_) | Expr::Value(_)
            ) {
                return ControlFlow::Continue(());
            }
            if seen < index {
                seen += 1;
                return ControlFlow::Continue(());
            }

            let operation = std::mem::replace(expr, Expr::value(Value::Null));
            ControlFlow::Break(operation.span().start)
        });
        Some((copy, replaced.break_value()?))
    })
}
