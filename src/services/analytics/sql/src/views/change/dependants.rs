//! Checks that a view's new query does not break a *dependant*, another view that reads it.

use std::sync::Arc;

use super::drift::{input_types, reads_values};
use crate::error::{ErrorKind, QueryResult};
use crate::formats::type_name;
use crate::query::QueryContext;
use crate::views::continuous::ContinuousQuery;
use crate::views::{StoredTable, ViewPlan};

/// Fails if `dependant` could not continue after the view `name` has got the columns `table`. The
/// error says why, without naming either view.
pub(crate) async fn check_dependant(
    name: &str,
    table: StoredTable,
    mut dependant: ViewPlan,
    query: &Arc<QueryContext>,
) -> QueryResult<()> {
    let old = Box::pin(ContinuousQuery::compile(&dependant, query)).await?;
    let columns = table.columns()?;
    for ((topic, column), old_type) in input_types(&old) {
        if topic != name {
            continue;
        }

        let Some((_, field)) = columns.arrow().column_with_name(&column) else {
            return Err(ErrorKind::UnknownColumn.error(format!(
                "it reads column {column}, which the new query lacks"
            )));
        };
        let is_null_text = false;
        if !reads_values(&old_type, field.data_type(), is_null_text) {
            return Err(ErrorKind::InvalidQuery.error(format!(
                "it reads column {column} as {}, which the new query makes {}",
                type_name(&old_type),
                type_name(field.data_type())
            )));
        }
    }

    dependant.tables.insert(name.to_owned(), table);
    Box::pin(dependant.compile(query)).await?;
    query.service.output(())
}
