//! Positions for the planning errors that DataFusion reports without one, such as type errors.
//!
//! The expression at fault is the first one whose replacement with `NULL` makes the statement valid.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, Spanned as _, Statement, Value, visit_expressions_mut,
};
use datafusion::sql::sqlparser::tokenizer::Location;

/// Each candidate is planned once.
const CANDIDATES_MAX: usize = 64;

/// Returns copies of `statement` that each lack one operation, innermost first, with the position of that operation.
pub(crate) fn without_each_operation(
    statement: &Statement,
) -> impl Iterator<Item = (Statement, Location)> {
    (0..CANDIDATES_MAX).map_while(|index| {
        let mut copy = statement.clone();
        let mut seen = 0;
        let replaced = visit_expressions_mut(&mut copy, |expr| {
            seen += usize::from(!matches!(
                expr,
                Expr::Identifier(_) | Expr::CompoundIdentifier(_) | Expr::Value(_)
            ));
            if seen > index {
                ControlFlow::Break(
                    std::mem::replace(expr, Expr::value(Value::Null))
                        .span()
                        .start,
                )
            } else {
                ControlFlow::Continue(())
            }
        });
        Some((copy, replaced.break_value()?))
    })
}
