//! Tests of the dialect, which run SQL in an in-memory DataFusion session.
//!
//! The expected results are PostgreSQL's, from the section of its manual (version 16) that each
//! test names, or the differences that docs/sql.md lists.

mod casts;
mod coercion;
mod functions;
mod syntax;

use datafusion::logical_expr::LogicalPlan;
use datafusion::prelude::SessionContext;
use futures_util::TryStreamExt as _;

use super::{Value, rewrite_statement};
use crate::error::QueryResult;
use crate::streaming::Execution;
use crate::{corrections, parser, planner};

/// A session with the dialect and without tables.
struct TestSession(SessionContext);

impl TestSession {
    fn new() -> Self {
        let state = planner::template().expect("the template is valid");
        Self(SessionContext::new_with_state(state))
    }

    async fn plan(&self, sql: &str) -> QueryResult<LogicalPlan> {
        let mut statement = parser::parse(sql)?;
        corrections::check_clauses(&statement)?;
        rewrite_statement(&mut statement)?;
        planner::plan_rewritten(&self.0, Box::new(statement), Execution::Batch).await
    }

    /// Runs a query, or else selects an expression. Returns the values in PostgreSQL's text form,
    /// with `|` between columns and `; ` between rows.
    async fn run(&self, sql: &str) -> QueryResult<String> {
        let plan = if sql.starts_with("SELECT") || sql.starts_with("WITH") {
            self.plan(sql).await?
        } else {
            self.plan(&format!("SELECT {sql}")).await?
        };

        let mut batches = planner::execute_plan(&self.0, &plan).await?;
        let mut rows = Vec::new();
        while let Some(batch) = batches.try_next().await? {
            let mut columns = Vec::new();
            for column in batch.columns() {
                columns.push(Value::from_array(column)?);
            }
            for row in 0..batch.num_rows() {
                let values = columns.iter().map(|column| column[row].to_string());
                rows.push(Vec::from_iter(values).join("|"));
            }
        }
        Ok(rows.join("; "))
    }
}

/// Checks that each query or expression has its result.
async fn assert_results(cases: &[(&str, &str)]) {
    let session = TestSession::new();
    let mut failures = Vec::new();
    for (sql, expected) in cases {
        match session.run(sql).await {
            Ok(result) if result == *expected => {}
            other => failures.push(format!("{sql}\n  expected {expected:?}, got {other:?}")),
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

/// Checks that each query or expression fails with a message that contains its text.
async fn assert_errors(cases: &[(&str, &str)]) {
    let session = TestSession::new();
    let mut failures = Vec::new();
    for (sql, expected) in cases {
        match session.run(sql).await {
            Err(error) if error.message.contains(expected) => {}
            other => failures.push(format!("{sql}\n  expected {expected:?}, got {other:?}")),
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}
