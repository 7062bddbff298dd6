//! The topics that a caller may query.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use datafusion::execution::memory_pool::MemoryReservation;
use serde_bytes::ByteBuf;
use tailwater_schema::ValueType;
use tailwater_security::Operation;
use tailwater_service::{Caller, ServiceError, lock};
use tailwater_source::{Record, TopicReader, TopicSnapshot};
use tailwater_table::{TableSchema, TopicTypes};

use crate::error::{ErrorKind, QueryError, QueryResult};
use crate::query::QueryContext;
use crate::tables::{RecordSelection, TopicTable};
use crate::type_cache::EncodedTypes;
use crate::worker::WorkerMessage;

/// The amount of a topic that is examined before a query's first new start. It quadruples with each further one.
const EXAMINED_BYTES: usize = 64 << 20;
/// The least that a record counts as.
const RECORD_BYTES_MIN: usize = 512;
const STARTS_MAX: u32 = 20;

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

/// A record that needs wider types than its table has.
#[derive(Debug)]
pub(crate) struct Misfit {
    pub(crate) table: TopicTable,
    pub(crate) partition: i32,
    pub(crate) record: Record,
}

/// The tables of one query. Each is loaded once, so all scans of a topic end at the same offsets.
#[derive(Debug)]
pub(crate) struct TopicCatalog {
    pub(crate) query: Arc<QueryContext>,
    tables: Mutex<BTreeMap<String, TopicTable>>,
    memory: MemoryReservation,
    /// Whether the statement has a `*`, so that a field without a column would be missing from its result.
    pub(crate) has_wildcard: AtomicBool,
}

impl TopicCatalog {
    pub(crate) fn new(query: Arc<QueryContext>) -> Self {
        Self {
            memory: query.reservation("catalog"),
            query,
            tables: Mutex::default(),
            has_wildcard: AtomicBool::new(false),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.tables).is_empty()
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
        let mut types = TopicTypes::discover(name, self.query.registry.as_ref(), &sample, None)?;
        // A sample proves that the caller may read the topic.
        if !sample.is_empty() {
            let known: EncodedTypes = self
                .query
                .service
                .request(&WorkerMessage::LoadTypes(cache_key(&topic)))?;
            let decode =
                |bytes: ByteBuf| ciborium::from_reader(&bytes[..]).unwrap_or(ValueType::Null);
            types.merge(decode(known.declared), decode(known.inferred));
        }
        Ok(TopicTable {
            query: Arc::clone(&self.query),
            topic: Arc::new(topic),
            columns: TableSchema::for_query(&types),
            types: Arc::new(types),
            needs_all_fields: self.has_wildcard.load(Ordering::Relaxed),
            selection: RecordSelection::All,
        })
    }

    /// Repeats `attempt` as long as it fails because of a table whose types can be widened.
    pub(crate) async fn retry_with_wider_types<T>(
        &self,
        attempt: impl AsyncFn() -> QueryResult<T>,
    ) -> QueryResult<T> {
        let mut starts = 0;
        loop {
            let error = match Box::pin(attempt()).await {
                Err(error) if starts < STARTS_MAX => error,
                ended => return ended,
            };
            let (misfit, mut is_wider) = (lock(&self.query.misfit).take(), false);
            if let Some(misfit) = &misfit {
                let bytes = EXAMINED_BYTES.saturating_mul(4_usize.pow(starts));
                self.widen(&misfit.table, Some(misfit), bytes).await?;
            } else if starts == 0
                && matches!(
                    error.kind,
                    ErrorKind::UnknownColumn | ErrorKind::InvalidQuery
                )
            {
                // The sample may lack a field, or have only nulls in it.
                let tables = Vec::from_iter(lock(&self.tables).values().cloned());
                for table in &tables {
                    is_wider |= self.widen(table, None, EXAMINED_BYTES).await?;
                }
            }
            if misfit.is_none() && !is_wider {
                return Err(error);
            }
            starts += 1;
        }
    }

    /// Returns the error of a query that has sent rows. If a record did not fit, the next query gets wider types.
    pub(crate) async fn prepare_next_query(&self, error: QueryError) -> QueryError {
        let Some(misfit) = lock(&self.query.misfit).take() else {
            return error;
        };
        let widened = self
            .widen(&misfit.table, Some(&misfit), 16 * EXAMINED_BYTES)
            .await;
        widened.err().unwrap_or(error)
    }

    /// Widens the types of these tables for all their records. Returns whether any columns changed.
    pub(crate) async fn examine_completely(&self, tables: Vec<TopicTable>) -> QueryResult<bool> {
        let mut is_wider = false;
        for table in BTreeMap::from_iter(tables.iter().map(|it| (&it.topic.name, it))).values() {
            is_wider |= self.widen(table, None, usize::MAX).await?;
        }
        Ok(is_wider)
    }

    /// Widens a table's types for `misfit` and for about `bytes` of further records. Returns whether its columns changed.
    async fn widen(
        &self,
        table: &TopicTable,
        misfit: Option<&Misfit>,
        bytes: usize,
    ) -> QueryResult<bool> {
        let name = table.topic.name.to_string();
        let mut table = lock(&self.tables)[&name].clone();
        let types = Box::pin(self.examine(&table, misfit, bytes)).await?;
        let columns = TableSchema::for_query(&types);
        if columns.arrow() == table.columns.arrow() {
            return Ok(false);
        }
        let encode = |value: &ValueType| {
            let mut bytes = Vec::new();
            ciborium::into_writer(value, &mut bytes).expect("types are plain data");
            ByteBuf::from(bytes)
        };
        let found = EncodedTypes {
            declared: encode(&types.declared),
            inferred: encode(&types.inferred),
        };
        self.query
            .service
            .send::<()>(&WorkerMessage::StoreTypes(cache_key(&table.topic), found))?;
        (table.types, table.columns) = (Arc::new(types), columns);
        lock(&self.tables).insert(name, table);
        Ok(true)
    }

    async fn examine(
        &self,
        table: &TopicTable,
        misfit: Option<&Misfit>,
        mut bytes: usize,
    ) -> QueryResult<TopicTypes> {
        let (mut types, registry) = (
            TopicTypes::clone(&table.types),
            self.query.registry.as_ref(),
        );
        let mut ranges = Vec::from_iter(table.topic.partitions.clone());
        if let Some(Misfit {
            partition, record, ..
        }) = misfit
        {
            types.observe(registry, std::slice::from_ref(record))?;
            // What follows a change is likely to have further ones.
            if let Some((_, before)) = ranges
                .iter_mut()
                .find(|it| it.0 == *partition && it.1.contains(&record.offset))
            {
                let after = record.offset..std::mem::replace(&mut before.end, record.offset);
                ranges.insert(0, (*partition, after));
            }
        }
        let mut reader = TopicReader::new(self.query.connect().await?, &table.topic);
        for (partition, range) in ranges {
            reader.assign(partition, range);
            loop {
                // If the query needs records that cannot be read, it reports that itself.
                let chunk = match reader.next().await {
                    Ok(Some(chunk)) if bytes > 0 => chunk,
                    Ok(None) => break,
                    _ => return Ok(types),
                };
                types.observe(registry, &chunk.records)?;
                let sizes = chunk
                    .records
                    .iter()
                    .map(|it| it.value.as_ref().map_or(0, |value| value.len()));
                bytes = bytes.saturating_sub(sizes.map(|size| size.max(RECORD_BYTES_MIN)).sum());
            }
        }
        Ok(types)
    }
}

/// Returns a topic's key in the service's cache of types. Older brokers have no topic IDs.
fn cache_key(topic: &TopicSnapshot) -> String {
    format!("{}/{}", topic.name, topic.id)
}
