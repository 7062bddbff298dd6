//! SQL for event streams: time windows (`table_functions`) and as-of joins (`as_of`).
//!
//! The planner calls [`rewrite`] on each statement's syntax tree. Both features become ordinary SQL
//! that calls the functions of `tailwater-dataflow`. One-off queries and materialized views use
//! this same rewrite, so they cannot disagree about the results.

pub(crate) mod as_of;
pub(crate) mod table_functions;

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{Select, Statement, TableFactor, VisitMut as _, VisitorMut};

use crate::catalog::TopicCatalog;
use crate::error::{QueryError, QueryResult};

/// Rewrites a statement before its tables are registered.
pub(crate) fn rewrite(statement: &mut Statement, catalog: &TopicCatalog) -> QueryResult<()> {
    match statement.visit(&mut Rewriter(catalog)) {
        ControlFlow::Continue(()) => Ok(()),
        ControlFlow::Break(error) => Err(error),
    }
}

/// Converts a result for a visitor.
pub(crate) fn flow(result: QueryResult<()>) -> ControlFlow<QueryError> {
    result.map_or_else(ControlFlow::Break, ControlFlow::Continue)
}

struct Rewriter<'a>(&'a TopicCatalog);

impl VisitorMut for Rewriter<'_> {
    type Break = QueryError;

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<QueryError> {
        for from in &mut select.from {
            for join in &mut from.joins {
                flow(as_of::mark(join))?;
            }
        }
        flow(table_functions::aggregate_session_end(select))
    }

    fn pre_visit_table_factor(&mut self, table: &mut TableFactor) -> ControlFlow<QueryError> {
        flow(table_functions::expand(table, self.0))
    }
}
