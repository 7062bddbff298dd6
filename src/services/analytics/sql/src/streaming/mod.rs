//! SQL for event streams: time windows (`table_functions`), as-of joins (`as_of`) and lookup joins
//! (`lookup_join`).
//!
//! The planner calls [`rewrite`] on each statement's syntax tree. Windows become ordinary SQL that
//! calls the functions of `tailwater-dataflow`. One-off queries and materialized views use this
//! same rewrite, so they cannot disagree about the results. The joins are only marked, and
//! `temporal_joins` replaces them in the plan.

mod as_of;
pub(crate) mod emit;
pub(crate) mod lookup_join;
pub(crate) mod table_functions;
pub(crate) mod temporal_joins;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Query, Select, Statement, TableFactor, VisitMut as _, VisitorMut,
};

use crate::catalog::TopicCatalog;
use crate::dialect::normalized;
use crate::error::{QueryError, QueryResult};

/// The way in which a plan will run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Execution {
    /// Once, in DataFusion.
    Batch,
    /// As records arrive, in `tailwater-dataflow`.
    Continuous,
}

/// Rewrites a statement before its tables are registered.
pub(crate) fn rewrite(statement: &mut Statement, catalog: &TopicCatalog) -> QueryResult<()> {
    let mut rewriter = Rewriter {
        catalog,
        query_names: BTreeSet::new(),
    };
    match statement.visit(&mut rewriter) {
        ControlFlow::Continue(()) => Ok(()),
        ControlFlow::Break(error) => Err(error),
    }
}

/// Converts a result for a visitor.
pub(crate) fn flow(result: QueryResult<()>) -> ControlFlow<QueryError> {
    result.map_or_else(ControlFlow::Break, ControlFlow::Continue)
}

struct Rewriter<'a> {
    catalog: &'a TopicCatalog,
    /// The names of the `WITH` queries so far.
    query_names: BTreeSet<String>,
}

impl VisitorMut for Rewriter<'_> {
    type Break = QueryError;

    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<QueryError> {
        for cte in query.with.iter().flat_map(|with| &with.cte_tables) {
            self.query_names.insert(normalized(&cte.alias.name));
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<QueryError> {
        for from in &mut select.from {
            for join in &mut from.joins {
                flow(as_of::mark(join))?;
                lookup_join::mark(join, self.catalog, &self.query_names);
            }
        }
        flow(table_functions::aggregate_session_end(select))
    }

    fn pre_visit_table_factor(&mut self, table: &mut TableFactor) -> ControlFlow<QueryError> {
        flow(table_functions::expand(table, self.catalog))
    }
}
