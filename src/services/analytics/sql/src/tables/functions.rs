//! The table functions `latest` and `search`, which DataFusion calls while it plans a `FROM`
//! clause.
//!
//! `latest('topic')` is a table with the newest record of each key. `search('topic', 'query')` is a
//! table with the hits of a full-text or semantic search. Each function only checks its arguments
//! and returns the topic's table with a [`RecordSelection`], which the scan applies later.

use std::sync::Arc;

use datafusion::catalog::{TableFunctionArgs, TableFunctionImpl, TableProvider};
use datafusion::common::{Result, plan_datafusion_err, plan_err};
use datafusion::logical_expr::Expr;
use tailwater_analytics_api::{SearchMode, SearchRequest};
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use super::{RecordSelection, TopicTable};
use crate::catalog::TopicCatalog;

/// `latest('topic')`.
#[derive(Debug)]
pub(crate) struct LatestFunction(pub(crate) Arc<TopicCatalog>);

impl TableFunctionImpl for LatestFunction {
    fn call_with_args(&self, call: TableFunctionArgs) -> Result<Arc<dyn TableProvider>> {
        match constants(call.exprs()).as_deref() {
            Some([Some(topic)]) => table(&self.0, topic, RecordSelection::Latest),
            _ => plan_err!("expected latest('topic')"),
        }
    }
}

/// `search('topic', 'query' [, limit [, 'mode' [, 'index']]])`.
#[derive(Debug)]
pub(crate) struct SearchFunction(pub(crate) Arc<TopicCatalog>);

impl TableFunctionImpl for SearchFunction {
    fn call_with_args(&self, call: TableFunctionArgs) -> Result<Arc<dyn TableProvider>> {
        let usage = || {
            plan_datafusion_err!(
                "expected search('topic', 'query' [, limit [, 'text' | 'any-word' | 'semantic' | \
                 'hybrid' [, 'index']]])"
            )
        };
        let arguments = constants(call.exprs())
            .filter(|all| (2..=5).contains(&all.len()))
            .ok_or_else(usage)?;
        let argument = |index: usize| arguments.get(index).and_then(Option::as_deref);
        let topic = argument(0).ok_or_else(usage)?;

        let request = SearchRequest {
            topic: topic.to_owned(),
            query: argument(1).unwrap_or_default().to_owned(),
            limit: argument(2)
                .map(str::parse)
                .transpose()
                .map_err(|_| usage())?,
            mode: argument(3)
                .map_or(Ok(SearchMode::Text), |mode| {
                    serde_json::from_value(mode.into())
                })
                .map_err(|_| usage())?,
            index: argument(4).map(str::to_owned),
            ..SearchRequest::default()
        };
        table(&self.0, topic, RecordSelection::Search(Box::new(request)))
    }
}

/// Returns the text of each argument, with `None` for a null. Returns `None` if any argument is not
/// a constant.
fn constants(arguments: &[Expr]) -> Option<Vec<Option<String>>> {
    arguments
        .iter()
        .map(|argument| {
            argument
                .as_literal()
                .map(|value| (!value.is_null()).then(|| value.to_string()))
        })
        .collect()
}

/// Loads a table. This blocks, because DataFusion calls table functions synchronously.
fn table(
    catalog: &TopicCatalog,
    topic: &str,
    selection: RecordSelection,
) -> Result<Arc<dyn TableProvider>> {
    let table = block_in_place(|| Handle::current().block_on(catalog.table(topic)))?;
    Ok(Arc::new(TopicTable { selection, ..table }))
}
