//! The topics that a caller may query, and the column types that are inferred for them.
//!
//! [`TopicCatalog::table`] infers a topic's columns from a sample of its records. A scan may later
//! meet a *misfit*: a record that these columns cannot hold, such as a fraction in an integer
//! column. [`TopicCatalog::retry_with_wider_types`] then *examines* more of the topic, *widens* the
//! types until they hold everything seen, and restarts the query. The service caches the widened
//! types for later queries.
//!
//! This code runs in the query's worker process, and sends requests to the *service*, its parent. A
//! *view* is a materialized view, whose rows are the records of a topic. A *continuous* query
//! keeps running as records arrive. Both have stored columns, which this module does not widen.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use datafusion::execution::memory_pool::MemoryReservation;
use serde_bytes::ByteBuf;
use tailwater_schema::ValueType;
use tailwater_security::Operation;
use tailwater_service::{Caller, ServiceError, lock};
use tailwater_source::{Offsets, Record, SourceError, TopicReader, TopicSnapshot};
use tailwater_table::{TableSchema, TopicTypes};

use crate::error::{ErrorKind, QueryError, QueryResult};
use crate::query::QueryContext;
use crate::sample_dependence::FieldReferences;
use crate::tables::{RecordSelection, TopicTable};
use crate::type_cache::EncodedTypes;
use crate::views::{StoredTable, is_written_by};
use crate::worker::WorkerMessage;

/// The amount of a topic that is examined before a query's first restart. It quadruples with each
/// further restart.
const EXAMINED_BYTES: usize = 64 << 20;
/// The amount of a topic that is examined if a query's meaning depends on all records, or if a
/// query meets a misfit after it has sent rows.
const EXAMINED_BYTES_MAX: usize = 1 << 30;
/// The minimum size that an examined record counts as, which also bounds the number of examined
/// records.
const RECORD_BYTES_MIN: usize = 512;
/// How often a query may restart with wider types.
const RESTARTS_MAX: u32 = 20;

/// How long a query waits for a view that is switching to a new query, and how often it looks.
const SWITCH_WAIT: Duration = Duration::from_secs(30);
const SWITCH_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) const DATABASE: &str = "tailwater";
pub(crate) const SCHEMA: &str = "public";

/// Returns the topics that `caller` may read, in order, without the internal ones whose names start
/// with `_`.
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
    /// Whether the catalog loads no further tables, as for a continuous query.
    pub(crate) is_fixed: bool,
    /// The statement's references to fields. The planner sets them before it loads any table.
    pub(crate) references: Mutex<Arc<FieldReferences>>,
}

impl TopicCatalog {
    pub(crate) fn new(query: Arc<QueryContext>) -> Self {
        Self {
            memory: query.reservation("catalog"),
            query,
            tables: Mutex::default(),
            is_fixed: false,
            references: Mutex::default(),
        }
    }

    /// Returns the catalog of a continuous query. Its tables have no offsets.
    pub(crate) fn fixed(
        query: &Arc<QueryContext>,
        tables: &BTreeMap<String, StoredTable>,
    ) -> QueryResult<Self> {
        let catalog = Self {
            is_fixed: true,
            ..Self::new(Arc::clone(query))
        };

        for (name, stored) in tables {
            let topic = TopicSnapshot {
                name: name.as_str().into(),
                id: uuid::Uuid::nil(),
                partitions: BTreeMap::new(),
            };
            lock(&catalog.tables)
                .insert(name.clone(), catalog.stored_table(topic, stored.clone())?);
        }
        Ok(catalog)
    }

    /// Returns a table whose columns are stored with a view, and not inferred.
    fn stored_table(&self, topic: TopicSnapshot, stored: StoredTable) -> QueryResult<TopicTable> {
        Ok(TopicTable {
            query: Arc::clone(&self.query),
            examined: topic.end_offsets(),
            topic: Arc::new(topic),
            columns: stored.columns()?,
            types: Arc::default(),
            references: Arc::default(),
            // A view that can change its rows writes each row under a key, so only the latest
            // record of each key is a row.
            selection: if stored.is_view && !stored.is_append_only {
                RecordSelection::Latest
            } else {
                RecordSelection::All
            },
            stored: Some(Arc::new(stored)),
        })
    }

    /// Returns the stored columns of the view that writes `topic`, if there is such a view.
    fn find_view(
        &self,
        topic: &TopicSnapshot,
        sample: &[Record],
    ) -> QueryResult<Option<StoredTable>> {
        // A view marks its records with a header. Ask the service only if the sample has such a
        // record, or has no records at all.
        let request = || {
            self.query
                .service
                .request(&WorkerMessage::FindView(topic.id))
        };
        if sample
            .iter()
            .any(|record| is_written_by(&topic.name, record))
        {
            return request();
        }
        if !sample.is_empty() {
            return Ok(None);
        }

        // An empty topic may or may not belong to a view. Keep it readable while the list of jobs
        // is unavailable.
        match request() {
            Err(error) if error.kind == ErrorKind::Unavailable => Ok(None),
            result => result,
        }
    }

    /// Widens the types of all loaded tables by examining up to [`EXAMINED_BYTES`] of each, and
    /// returns the tables.
    pub(crate) async fn examine_all(&self) -> QueryResult<Vec<TopicTable>> {
        let loaded = || Vec::from_iter(lock(&self.tables).values().cloned());
        for table in loaded() {
            self.widen(&table, None, EXAMINED_BYTES).await?;
        }
        Ok(loaded())
    }

    /// Returns a copy of the catalog in which the inferred integer columns of `table` are doubles.
    /// The planner uses the copy to test whether a fraction in the topic would change a query's
    /// meaning.
    pub(crate) fn with_fractions(&self, table: &TopicTable) -> Self {
        let mut tables = lock(&self.tables).clone();
        let columns = TableSchema::for_query(&table.types.with_fractions());
        tables.insert(
            table.topic.name.to_string(),
            TopicTable {
                columns,
                selection: RecordSelection::All,
                ..table.clone()
            },
        );
        Self {
            tables: Mutex::new(tables),
            ..Self::new(Arc::clone(&self.query))
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.tables).is_empty()
    }

    /// Returns the table of the topic `name`, and loads it on first use.
    pub(crate) async fn table(&self, name: &str) -> QueryResult<TopicTable> {
        if let Some(table) = lock(&self.tables).get(name) {
            return Ok(table.clone());
        }
        if self.is_fixed {
            return Err(SourceError::UnknownTopic(name.into()).into());
        }

        let table = Box::pin(self.load(name)).await?;
        self.memory
            .try_grow(table.columns.arrow().fields().size())?;
        lock(&self.tables).insert(name.to_owned(), table.clone());
        Ok(table)
    }

    /// Returns the table of a view, with offsets up to which its topic has whole rows of one query.
    /// The service has returned `view` after the offsets of `topic` were requested.
    async fn load_view(
        &self,
        mut topic: TopicSnapshot,
        mut view: StoredTable,
    ) -> QueryResult<TopicTable> {
        if view.version == 0 {
            return self.stored_table(topic, view);
        }

        // The offsets are good if the view was the same before and after them, and not switching.
        let mut client = self.query.connect().await?;
        let deadline = Instant::now() + SWITCH_WAIT;
        while Instant::now() < deadline {
            topic = TopicSnapshot::load(&mut client, &topic.name).await?;
            let request = WorkerMessage::FindView(topic.id);
            let latest: Option<StoredTable> = self.query.service.request(&request)?;
            let latest =
                latest.ok_or_else(|| SourceError::UnknownTopic(Arc::clone(&topic.name)))?;

            if latest.is_switching {
                tokio::time::sleep(SWITCH_POLL_INTERVAL).await;
            } else if latest == view {
                return self.stored_table(topic, view);
            }
            view = latest;
        }
        Err(ErrorKind::Unavailable.error(format!(
            "view {} is writing the rows of its new query; retry later",
            topic.name
        )))
    }

    /// Samples a topic and derives its columns.
    async fn load(&self, name: &str) -> QueryResult<TopicTable> {
        let mut client = self.query.connect().await?;
        let topic = TopicSnapshot::load(&mut client, name).await?;
        let sample = TopicReader::new(client, &topic).sample().await?;
        if let Some(view) = self.find_view(&topic, &sample)? {
            return Box::pin(self.load_view(topic, view)).await;
        }

        let mut types = TopicTypes::discover(name, self.query.registry.as_ref(), &sample, None)?;

        let mut examined = Offsets::new();

        // Add the types that earlier queries have cached: those *declared* by registered schemas,
        // and those *inferred* from JSON values. Use the cache only if the sample has records,
        // which proves that the caller may read the topic.
        if !sample.is_empty() {
            let known: EncodedTypes = self
                .query
                .service
                .request(&WorkerMessage::LoadTypes(cache_key(&topic)))?;
            let decode = |bytes: ByteBuf| -> (ValueType, Offsets) {
                ciborium::from_reader(&bytes[..]).unwrap_or_default()
            };
            let (declared_type, declared_ends) = decode(known.declared);
            let (inferred_type, inferred_ends) = decode(known.inferred);
            types.merge(declared_type, inferred_type);

            // A record counts as examined only if both cache entries cover it.
            for (partition, declared_end) in declared_ends {
                if let Some(&inferred_end) = inferred_ends.get(&partition) {
                    examined.insert(partition, declared_end.min(inferred_end));
                }
            }
        }

        Ok(TopicTable {
            query: Arc::clone(&self.query),
            topic: Arc::new(topic),
            columns: TableSchema::for_query(&types),
            types: Arc::new(types),
            examined,
            stored: None,
            references: Arc::clone(&lock(&self.references)),
            selection: RecordSelection::All,
        })
    }

    /// Repeats `attempt` as long as it fails because of a table whose types can be widened.
    pub(crate) async fn retry_with_wider_types<T>(
        &self,
        attempt: impl AsyncFn() -> QueryResult<T>,
    ) -> QueryResult<T> {
        let mut restarts = 0;
        loop {
            let error = match Box::pin(attempt()).await {
                Err(error) if restarts < RESTARTS_MAX => error,
                ended => return ended,
            };

            let misfit = lock(&self.query.misfit).take();
            let is_planning_error = matches!(
                error.kind,
                ErrorKind::UnknownColumn | ErrorKind::InvalidQuery
            );
            if let Some(misfit) = &misfit {
                let bytes = EXAMINED_BYTES.saturating_mul(4_usize.pow(restarts));
                self.widen(&misfit.table, Some(misfit), bytes).await?;
            } else if restarts == 0 && is_planning_error {
                // The sample may lack a field, or have only nulls in it. Retry if more records
                // change any columns.
                let tables = Vec::from_iter(lock(&self.tables).values().cloned());
                let mut is_wider = false;
                for table in &tables {
                    is_wider |= self.widen(table, None, EXAMINED_BYTES).await?;
                }
                if !is_wider {
                    return Err(error);
                }
            } else {
                return Err(error);
            }
            restarts += 1;
        }
    }

    /// Handles the failure of a query that cannot restart because it has sent rows, and returns the
    /// error to report. If a misfit caused the failure, widens the cached types so that the next
    /// query succeeds.
    pub(crate) async fn prepare_next_query(&self, error: QueryError) -> QueryError {
        let Some(misfit) = lock(&self.query.misfit).take() else {
            return error;
        };
        let widened = self
            .widen(&misfit.table, Some(&misfit), EXAMINED_BYTES_MAX)
            .await;
        widened.err().unwrap_or(error)
    }

    /// Widens the types of these tables for all their records. Returns whether any columns changed.
    /// If a topic is too large, the error suggests `remedy`.
    pub(crate) async fn examine_completely(
        &self,
        tables: Vec<TopicTable>,
        remedy: &str,
    ) -> QueryResult<bool> {
        // A statement can scan a topic several times. Examine each topic once.
        let by_name = BTreeMap::from_iter(tables.iter().map(|table| (&table.topic.name, table)));
        let mut is_wider = false;
        for table in by_name.values() {
            is_wider |= self.widen(table, None, EXAMINED_BYTES_MAX).await?;
            let name = &*table.topic.name;
            if !unexamined_ranges(&lock(&self.tables)[name]).is_empty() {
                return Err(ErrorKind::TooComplex.error(format!(
                    "the meaning of this query depends on all records in topic {name}, and not \
                     all could be examined. Run it again to examine more, or {remedy}"
                )));
            }
        }
        Ok(is_wider)
    }

    /// Widens a table's types for `misfit` and for about `bytes` of further records. Returns
    /// whether its columns changed.
    async fn widen(
        &self,
        table: &TopicTable,
        misfit: Option<&Misfit>,
        bytes: usize,
    ) -> QueryResult<bool> {
        let name = table.topic.name.to_string();
        let mut table = lock(&self.tables)[&name].clone();
        if misfit.is_none() && unexamined_ranges(&table).is_empty() {
            return Ok(false);
        }

        let types = Box::pin(self.examine(&mut table, misfit, bytes)).await?;
        let columns = TableSchema::for_query(&types);
        let is_wider = columns.arrow() != table.columns.arrow();

        // Cache the types in the service, together with the offsets that they cover.
        let encode = |value: &ValueType| {
            let mut bytes = Vec::new();
            ciborium::into_writer(&(value, &table.examined), &mut bytes)
                .expect("types are plain data");
            ByteBuf::from(bytes)
        };
        let found = EncodedTypes {
            declared: encode(&types.declared),
            inferred: encode(&types.inferred),
        };

        self.query
            .service
            .send::<()>(&WorkerMessage::StoreTypes(cache_key(&table.topic), found))?;

        table.types = Arc::new(types);
        table.columns = columns;
        lock(&self.tables).insert(name, table);
        Ok(is_wider)
    }

    /// Reads unexamined records until the budget `bytes_left` is used up, and returns the types
    /// that hold them and `misfit`. Advances `table.examined`, which is the end of each partition's
    /// examined prefix.
    async fn examine(
        &self,
        table: &mut TopicTable,
        misfit: Option<&Misfit>,
        mut bytes_left: usize,
    ) -> QueryResult<TopicTypes> {
        let mut types = TopicTypes::clone(&table.types);
        let registry = self.query.registry.as_ref();
        let mut ranges = unexamined_ranges(table);
        let starts = Offsets::from_iter(
            ranges
                .iter()
                .map(|(partition, range)| (*partition, range.start)),
        );

        if let Some(Misfit {
            partition, record, ..
        }) = misfit
        {
            types.observe(registry, std::slice::from_ref(record))?;

            // Read the records after the misfit first, because further changes are likely to follow
            // it.
            let containing = ranges.iter_mut().find(|(candidate, range)| {
                candidate == partition && range.contains(&record.offset)
            });
            if let Some((_, range)) = containing {
                let after = record.offset..range.end;
                range.end = record.offset;
                ranges.insert(0, (*partition, after));
            }
        }

        let mut reader = TopicReader::new(self.query.connect().await?, &table.topic);
        for (partition, range) in ranges {
            // Only a range that continues the examined prefix can extend that prefix.
            let is_contiguous = range.start == starts[&partition];
            let end = range.end;
            if range.is_empty() {
                continue;
            }

            reader.assign(partition, range);
            loop {
                // Stop at the end of the budget, or at a read error. The error can be ignored here:
                // if the query needs these records, its own scan reports it.
                let chunk = match reader.next().await {
                    Ok(Some(chunk)) if bytes_left > 0 => chunk,
                    Ok(None) => break,
                    _ => return Ok(types),
                };
                types.observe(registry, &chunk.records)?;
                if is_contiguous {
                    table.examined.insert(partition, chunk.next_offset.min(end));
                }

                for record in &chunk.records {
                    let size = record.value.as_ref().map_or(0, |value| value.len());
                    bytes_left = bytes_left.saturating_sub(size.max(RECORD_BYTES_MIN));
                }
            }
            if is_contiguous {
                table.examined.insert(partition, end);
            }
        }
        Ok(types)
    }
}

/// Returns the partitions that have unexamined records, each with the offsets of these records.
fn unexamined_ranges(table: &TopicTable) -> Vec<(i32, Range<i64>)> {
    let rest = |(partition, range): (&i32, &Range<i64>)| {
        let start = table
            .examined
            .get(partition)
            .map_or(range.start, |examined_end| range.start.max(*examined_end));
        (start < range.end).then_some((*partition, start..range.end))
    };
    table.topic.partitions.iter().filter_map(rest).collect()
}

/// Returns a topic's key in the service's cache of types. The key includes the name, because older
/// brokers have no topic IDs.
fn cache_key(topic: &TopicSnapshot) -> String {
    format!("{}/{}", topic.name, topic.id)
}
