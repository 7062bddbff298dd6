//! The topics that a caller may query.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use datafusion::execution::memory_pool::MemoryReservation;
use tailwater_security::Operation;
use tailwater_service::{Caller, ServiceError, lock};
use tailwater_source::{TopicReader, TopicSnapshot};
use tailwater_table::{Layout, TableSchema};

use crate::error::QueryResult;
use crate::query::QueryContext;
use crate::tables::{RecordSelection, TopicTable};

pub(crate) const DATABASE: &str = "tailwater";
pub(crate) const SCHEMA: &str = "public";

/// Returns the topics that `caller` may read, in order, without the internal ones whose names start with `_`.
pub(crate) async fn table_names(caller: Caller) -> QueryResult<Vec<String>> {
    let cluster = Box::pin(caller.client().await?.describe(None))
        .await
        .map_err(ServiceError::from)?;
    let names: Vec<&str> = cluster
        .topics
        .keys()
        .map(|name| &**name)
        .filter(|name| !name.starts_with('_'))
        .collect();
    let operations = Box::pin(caller.topic_operations(&names)).await?;
    let readable = names
        .into_iter()
        .zip(operations)
        .filter(|(_, operations)| operations.contains(&Operation::Read));
    Ok(readable.map(|(name, _)| name.to_owned()).collect())
}

/// The tables of one query. Each is loaded once, so all scans of a topic end at the same offsets.
#[derive(Debug)]
pub(crate) struct TopicCatalog {
    query: Arc<QueryContext>,
    tables: Mutex<BTreeMap<String, TopicTable>>,
    memory: MemoryReservation,
}

impl TopicCatalog {
    pub(crate) fn new(query: Arc<QueryContext>) -> Self {
        Self {
            memory: query.reservation("catalog"),
            query,
            tables: Mutex::default(),
        }
    }

    pub(crate) async fn table(&self, name: &str) -> QueryResult<TopicTable> {
        if let Some(table) = lock(&self.tables).get(name) {
            return Ok(table.clone());
        }
        let table = Box::pin(self.load(name)).await?;
        self.memory
            .try_grow(table.columns.arrow().fields().size())?;
        lock(&self.tables).insert(name.to_owned(), table.clone());
        Ok(table)
    }

    async fn load(&self, name: &str) -> QueryResult<TopicTable> {
        let mut client = self.query.connect().await?;
        let topic = TopicSnapshot::load(&mut client, name).await?;
        let sample = TopicReader::new(client, &topic).sample().await?;
        Ok(TopicTable {
            query: Arc::clone(&self.query),
            topic: Arc::new(topic),
            columns: TableSchema::discover(
                name,
                self.query.registry.as_ref(),
                &sample,
                Layout::Query,
            )?,
            selection: RecordSelection::All,
        })
    }
}
