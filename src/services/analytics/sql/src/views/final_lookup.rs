//! Lookups that may concern final rows, which have left a view's store and are only in its topic.
//!
//! The view's worker declines such a lookup, and the service then runs it as a query: this task
//! reads the view as SQL does, and keeps the rows with the requested keys.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::arrow::array::BooleanArray;
use datafusion::arrow::compute::filter_record_batch;
use datafusion::sql::sqlparser::ast::Ident;
use serde::{Deserialize, Serialize};
use tailwater_dataflow::{Changes, Namespace, RowCodec, StateStore};

use super::StoredTable;
use super::lookup::Lookup;
use super::rows::{ROW, objects};
use crate::error::QueryResult;
use crate::query::QueryContext;
use crate::result::ResultRows;

/// A lookup that a view's worker has declined.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FinalLookup {
    pub(super) view: String,
    pub(super) table: StoredTable,
    /// A `LookupRequest` in JSON.
    pub(super) request: String,
}

impl FinalLookup {
    /// Outputs the rows as the text of a JSON array, in a worker.
    pub(crate) async fn write_rows(mut self, query: &Arc<QueryContext>) -> QueryResult<()> {
        // Answer from a store of our own, which will have all the rows that matter.
        self.table.closing_column = None;
        self.table.emits_on_close = false;
        let mut store = StateStore::in_memory()?;
        let lookup = Lookup::new(&self.table, store.reader(), Namespace::default())?;
        let wanted: HashSet<Vec<u8>> = lookup.encoded_keys(&self.request)?.into_iter().collect();

        let schema = Arc::clone(self.table.columns()?.arrow());
        let key_columns = self.table.key.unwrap_or_default();
        let codec = RowCodec::new(&schema.project(&key_columns)?)?;

        let sql = format!("SELECT * FROM {}", Ident::with_quote('"', self.view));
        let mut result = Box::pin(ResultRows::start(query, &sql, &[], None, || Ok(()))).await?;
        while let Some(batch) = result.next().await? {
            let rows = Changes::new(&schema, batch.columns(), vec![1; batch.num_rows()])?.rows;
            let keys = codec.encode(rows.project(&key_columns)?.columns())?;
            let keys = Vec::from_iter((0..rows.num_rows()).map(|row| keys.get(row)));

            let is_wanted = Vec::from_iter(keys.iter().map(|key| wanted.contains(*key)));
            let found = objects(filter_record_batch(&rows, &BooleanArray::from(is_wanted))?)?;
            let found_keys = keys.into_iter().filter(|key| wanted.contains(*key));
            for (key, value) in found_keys.zip(found.iter().flatten()) {
                // A stored row starts with its record's key, which a lookup does not need.
                store.put([&[ROW], key].concat(), Some(format!("\n{value}").into()))?;
            }
        }

        store.commit()?;
        query.service.output(lookup.respond(&self.request)?)
    }
}
