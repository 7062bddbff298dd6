//! The SQL for event streams, which batch queries and views share: `table_functions` and `as_of` joins. Both are rewritten to
//! ordinary SQL with the functions of `tailwater-dataflow`, so the two cannot disagree.

pub(crate) mod as_of;
pub(crate) mod table_functions;

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{Select, Statement, TableFactor, VisitMut as _, VisitorMut};

use crate::catalog::TopicCatalog;
use crate::error::{QueryError, QueryResult};

/// Rewrites a statement before its tables are registered.
pub(crate) fn rewrite(statement: &mut Statement, catalog: &TopicCatalog) -> QueryResult<()> {
    statement
        .visit(&mut Rewriter(catalog))
        .break_value()
        .map_or(Ok(()), Err)
}

/// Converts a result for a visitor.
pub(crate) fn flow(result: QueryResult<()>) -> ControlFlow<QueryError> {
    result.map_or_else(ControlFlow::Break, ControlFlow::Continue)
}

struct Rewriter<'a>(&'a TopicCatalog);

impl VisitorMut for Rewriter<'_> {
    type Break = QueryError;

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<QueryError> {
        flow(
            select
                .from
                .iter_mut()
                .flat_map(|it| &mut it.joins)
                .try_for_each(as_of::mark)
                .and_then(|()| table_functions::aggregate_session_end(select)),
        )
    }

    fn pre_visit_table_factor(&mut self, table: &mut TableFactor) -> ControlFlow<QueryError> {
        flow(table_functions::expand(table, self.0))
    }
}
