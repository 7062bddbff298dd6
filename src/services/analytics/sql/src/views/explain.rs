//! `EXPLAIN CREATE MATERIALIZED VIEW`, which shows a view's operators and the state that they keep,
//! and creates nothing. A `SELECT` that ends in `EMIT ON WINDOW CLOSE` is explained in the same way.

use std::borrow::Cow;
use std::sync::Arc;

use tailwater_analytics_api::ViewSpec;

use super::statement::ViewStatement;
use super::{ViewPlan, settings};
use crate::error::{QueryError, QueryResult};
use crate::parser::{is_whitespace, significant_words, tokenize};
use crate::query::QueryContext;
use crate::streaming::emit;

/// Returns the view that a statement explains, or `None` for any other statement.
fn explained_view(sql: &str) -> QueryResult<Option<ViewSpec>> {
    if !sql.to_ascii_lowercase().contains("explain") {
        return Ok(None);
    }
    let mut tokens = tokenize(sql)?;
    tokens.retain(|token| !is_whitespace(token));
    if tokens.len() < 2 || significant_words(&tokens[..1]) != ["explain"] {
        return Ok(None);
    }

    let subject = &sql[emit::offset_of(sql, tokens[1].span.start)..];
    if let Some(statement) = ViewStatement::parse(subject)? {
        return Ok(statement.created.map(|spec| settings(&spec).clone()));
    }
    Ok(emit::without_clause(subject).map(|_| ViewSpec {
        sql: subject.to_owned(),
        ..ViewSpec::default()
    }))
}

/// Replaces a statement that explains a view with a query for the lines of the explanation, and
/// returns any other statement as it is.
pub(crate) async fn expand<'a>(
    sql: &'a str,
    query: &Arc<QueryContext>,
) -> QueryResult<Cow<'a, str>> {
    let Some(spec) = explained_view(sql)? else {
        return Ok(Cow::Borrowed(sql));
    };

    // A position would count from the start of the view's query, and not of the statement.
    let without_position = |error| QueryError {
        position: None,
        ..error
    };
    let inferred = Box::pin(ViewPlan::infer(spec, None, query)).await;
    let mut plan = inferred.map_err(without_position)?;
    let compiled = Box::pin(plan.compile(query)).await;
    let compiled = compiled.map_err(without_position)?;

    let lines = compiled.dataflow.explain().into_iter();
    let rows = Vec::from_iter(lines.map(|line| format!("('{}')", line.replace('\'', "''"))));
    Ok(Cow::Owned(format!(
        r#"SELECT * FROM (VALUES {}) AS lines ("QUERY PLAN")"#,
        rows.join(", ")
    )))
}
