//! One reader of a scan, which fetches a topic's records and decodes them into Arrow batches.
//!
//! [`read`] selects the records: all of them, the latest of each key, or the hits of a search. A
//! `RangeFetcher` fetches them, and a `RowWriter` decodes them and sends the batches to DataFusion.
//!
//! A table's column types are inferred from a sample. A *misfit* is a record that needs wider types
//! or a new column. It fails the scan, and the query then restarts with new columns.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use datafusion::arrow::array::{Float32Array, RecordBatch, RecordBatchOptions};
use datafusion::common::Result;
use datafusion::execution::memory_pool::MemoryReservation;
use tailwater_analytics_api::{Marker, SearchRequest};
use tailwater_client::Header;
use tailwater_dataflow::UNORDERED_TRUNCATE;
use tailwater_service::lock;
use tailwater_source::{
    Record, RecordChunk, ScoredRecord, SourceError, TopicReader, detach, is_marker, marker_of,
};
use tailwater_table::{
    AppendError, BatchBuilder, ChangeDecoder, RowMigrator, TableSchema, TopicTypes,
};
use tokio::sync::mpsc::Sender;

use super::pushdown::OffsetRanges;
use super::scan::ScanSpec;
use super::{RecordSelection, TopicTable};
use crate::catalog::Misfit;
use crate::error::{ErrorKind, QueryResult};
use crate::query::{BATCH_ROWS, QueryContext};
use crate::views::{FOREIGN_RECORD, is_written_by};
use crate::worker::{SearchHit, WorkerMessage};

/// The memory that `latest` needs for a key besides its record: hash table slots and allocation
/// headers.
const KEY_OVERHEAD_BYTES: usize = 256;
/// The factor by which the range of offsets grows if the previous range had too few records for the
/// limit.
const WINDOW_GROWTH: u64 = 16;

/// Sends the table's rows in `ranges` to `output`.
pub(super) async fn read(
    spec: &ScanSpec,
    ranges: OffsetRanges,
    output: Sender<Result<RecordBatch>>,
) -> QueryResult<()> {
    let mut rows = RowWriter::new(spec, output);
    match &spec.table.selection {
        RecordSelection::Search(request) => {
            read_matches(&spec.table.query, SearchRequest::clone(request), &mut rows).await?
        }
        _ if ranges.is_empty() => {}
        RecordSelection::All => read_all(&spec.table, ranges, &mut rows).await?,
        RecordSelection::Latest => read_latest(&spec.table, ranges, &mut rows).await?,
    }
    rows.flush().await
}

async fn read_all(
    table: &TopicTable,
    ranges: OffsetRanges,
    rows: &mut RowWriter<'_>,
) -> QueryResult<()> {
    let mut fetcher = RangeFetcher::connect(table).await?;
    for (partition, mut range) in ranges {
        // With a limit, first fetch only as many offsets as rows are needed. If that is not enough,
        // as in a compacted topic, fetch a larger window each time.
        let mut window = rows.remaining as u64;
        while !range.is_empty() && rows.remaining > 0 {
            let end = range.end.min(range.start.saturating_add_unsigned(window));
            fetcher.assign(partition, range.start..end);
            while rows.remaining > 0
                && let Some(records) = fetcher.next().await?
            {
                for record in &records {
                    if rows.append(partition, record, None)? {
                        rows.flush().await?;
                    }
                }
                rows.flush().await?;
            }

            range.start = end;
            window = window.saturating_mul(WINDOW_GROWTH);
        }
    }
    Ok(())
}

/// The newest record of each key in one partition.
struct PartitionRows {
    records: HashMap<Bytes, Record>,
    /// The column changes of a captured table, which older records must still get.
    migrator: RowMigrator,
    /// Whether a TRUNCATE or a reload has deleted all earlier keys.
    was_emptied: bool,
    /// The offset of the first reload of a captured table since the last one that has ended.
    unfinished_reload: Option<i64>,
    held_bytes: usize,
}

impl PartitionRows {
    /// Reads the range that is assigned to `fetcher`, and charges `memory` for the result.
    async fn read(
        fetcher: &mut RangeFetcher<'_>,
        changes: &mut ChangeDecoder,
        memory: &MemoryReservation,
    ) -> QueryResult<Self> {
        let mut rows = Self {
            records: HashMap::new(),
            migrator: RowMigrator::new(fetcher.query.registry.clone()),
            was_emptied: false,
            unfinished_reload: None,
            held_bytes: 0,
        };

        let other_bytes = memory.size();
        while let Some(records) = fetcher.next().await? {
            // `detach` copies a record's bytes, so that keeping it does not keep the whole fetch
            // response.
            for record in records.into_iter().map(detach) {
                rows.apply(record, changes)?;
            }
            memory.try_resize(other_bytes + rows.held_bytes)?;
        }
        Ok(rows)
    }

    fn apply(&mut self, record: Record, changes: &mut ChangeDecoder) -> QueryResult<()> {
        if let Some(key) = record.key.clone() {
            self.held_bytes += entry_bytes(&record);
            if let Some(replaced) = self.records.insert(key, record) {
                self.held_bytes -= entry_bytes(&replaced);
            }
            return Ok(());
        }

        match marker_of(&record)? {
            Some(Marker::ReloadStart) => {
                self.clear();
                self.unfinished_reload.get_or_insert(record.offset);
            }
            Some(Marker::ReloadEnd) => self.unfinished_reload = None,
            Some(Marker::Columns(columns)) => {
                self.held_bytes += entry_bytes(&record);
                self.migrator.add(&record, columns)?;
            }
            None if changes.is_truncate(&record)? => self.clear(),
            None => {}
        }
        Ok(())
    }

    fn clear(&mut self) {
        let deleted = std::mem::take(&mut self.records);
        self.held_bytes -= deleted.values().map(entry_bytes).sum::<usize>();
        self.was_emptied = true;
    }
}

/// Reads the newest record of each key: by offset within a partition, and by timestamp between
/// partitions. Records that have been replaced are never decoded.
async fn read_latest(
    table: &TopicTable,
    ranges: OffsetRanges,
    rows: &mut RowWriter<'_>,
) -> QueryResult<()> {
    let mut fetcher = RangeFetcher::connect(table).await?;
    let memory = table.query.reservation("latest");
    let mut latest = HashMap::<Bytes, (i32, Record)>::new();

    // The topic may hold change events from a database, in Debezium's format.
    let decodes_keys = false;
    let mut changes = ChangeDecoder::new(
        &table.topic.name,
        table.query.registry.clone(),
        decodes_keys,
    );
    let mut truncated_partitions = Vec::new();
    let mut migrators = HashMap::new();
    for (partition, range) in ranges {
        fetcher.assign(partition, range.clone());
        let mut in_partition = PartitionRows::read(&mut fetcher, &mut changes, &memory).await?;

        // An unfinished reload has only some of the rows, so use the table from before it. Reading
        // that again needs less memory than keeping both tables.
        if let Some(reload_start) = in_partition.unfinished_reload {
            memory.shrink(in_partition.held_bytes);
            drop(in_partition);
            fetcher.assign(partition, range.start..reload_start);
            in_partition = PartitionRows::read(&mut fetcher, &mut changes, &memory).await?;
        }

        if in_partition.was_emptied {
            truncated_partitions.push(partition);
        }
        migrators.insert(partition, in_partition.migrator);

        // Between partitions, the newer timestamp wins.
        for (key, record) in in_partition.records {
            let is_newest = latest
                .get(&key)
                .is_none_or(|(_, other)| other.timestamp <= record.timestamp);
            if is_newest {
                latest.insert(key, (partition, record));
            }
        }
    }

    // Partitions have no common order, so it is unknown whether a TRUNCATE deletes the keys of
    // another partition.
    for truncated in truncated_partitions {
        if latest
            .values()
            .any(|(partition, _)| *partition != truncated)
        {
            return Err(ErrorKind::InvalidRecord.error(format!(
                "cannot read latest('{}'): {UNORDERED_TRUNCATE}",
                table.topic.name
            )));
        }
    }

    // Decode the records that are not tombstones, in the order of the topic.
    let mut current: Vec<_> = latest
        .into_values()
        .filter(|(_, record)| record.value.is_some())
        .collect();
    current.sort_unstable_by_key(|(partition, record)| (*partition, record.offset));
    for (partition, record) in current {
        memory.shrink(entry_bytes(&record));
        let record = match migrators.get_mut(&partition) {
            Some(migrator) => migrator.migrate(record)?,
            None => record,
        };

        // Fail if the query reads a field for which an update event has only a placeholder, because
        // the database has not logged the unchanged value.
        if let Some(reason) = table
            .references
            .omitted_value(&changes.unchanged_fields(&record)?)
        {
            return Err(ErrorKind::InvalidRecord.error(format!(
                "cannot read {}-{partition} at offset {}: {reason}",
                table.topic.name, record.offset
            )));
        }
        if rows.append(partition, &record, None)? {
            rows.flush().await?;
        }
    }
    Ok(())
}

/// Reads the hits of a search, which the service performs.
async fn read_matches(
    query: &QueryContext,
    request: SearchRequest,
    rows: &mut RowWriter<'_>,
) -> QueryResult<()> {
    let hits: Vec<SearchHit> = query
        .service
        .request(&WorkerMessage::Search(request.into()))?;
    let hits: Vec<ScoredRecord> = hits.into_iter().map(Into::into).collect();
    let memory = query.reservation("search");
    account(query, &memory, hits.iter().map(|hit| &hit.record))?;

    for hit in &hits {
        if rows.append(hit.partition, &hit.record, Some(hit.score))? {
            rows.flush().await?;
        }
    }
    Ok(())
}

fn payload_bytes(record: &Record) -> usize {
    record.key.as_ref().map_or(0, Bytes::len) + record.value.as_ref().map_or(0, Bytes::len)
}

fn memory_bytes(record: &Record) -> usize {
    let header_bytes = |header: &Header| {
        size_of::<Header>() + header.key.len() + header.value.as_ref().map_or(0, Bytes::len)
    };
    size_of::<Record>()
        + payload_bytes(record)
        + record.headers.iter().map(header_bytes).sum::<usize>()
}

/// Returns the memory that `latest` needs to keep a record.
fn entry_bytes(record: &Record) -> usize {
    memory_bytes(record) + KEY_OVERHEAD_BYTES
}

/// Adds fetched records to the statistics, and resizes `memory` to hold them.
fn account<'a>(
    query: &QueryContext,
    memory: &MemoryReservation,
    records: impl ExactSizeIterator<Item = &'a Record>,
) -> QueryResult<()> {
    let count = records.len();
    let mut payload = 0;
    let mut held = 0;
    for record in records {
        payload += payload_bytes(record);
        held += memory_bytes(record);
    }

    let mut statistics = lock(&query.statistics);
    statistics.records_read += count as u64;
    statistics.bytes_read += payload as u64;
    Ok(memory.try_resize(held)?)
}

/// A reader of one offset range at a time, which accounts for what it fetches.
struct RangeFetcher<'a> {
    query: &'a QueryContext,
    reader: TopicReader,
    /// The name of the topic, if a materialized view writes it.
    view: Option<&'a str>,
    partition: i32,
    /// The offsets that remain to be read.
    unread: Range<i64>,
    memory: MemoryReservation,
}

impl<'a> RangeFetcher<'a> {
    async fn connect(table: &'a TopicTable) -> QueryResult<Self> {
        let reader = TopicReader::new(table.query.connect().await?, &table.topic);
        Ok(Self {
            query: &table.query,
            reader,
            view: table.stored.as_ref().map(|_| &*table.topic.name),
            partition: 0,
            unread: 0..0,
            memory: table.query.reservation("fetch"),
        })
    }

    fn assign(&mut self, partition: i32, range: Range<i64>) {
        self.partition = partition;
        self.unread = range.clone();
        self.reader.assign(partition, range);
    }

    /// Fetches the next chunk. A view's rows that retention deletes meanwhile have expired, so they
    /// are left out instead of failing the query.
    async fn next_chunk(&mut self) -> Result<Option<RecordChunk>, SourceError> {
        loop {
            match self.reader.next().await {
                Err(SourceError::Deleted { log_start, .. })
                    if self.view.is_some() && log_start > self.unread.start =>
                {
                    self.assign(self.partition, log_start..self.unread.end);
                }
                outcome => return outcome,
            }
        }
    }

    async fn next(&mut self) -> QueryResult<Option<Vec<Record>>> {
        let Some(mut chunk) = self.next_chunk().await? else {
            self.memory.free();
            return Ok(None);
        };

        lock(&self.query.statistics).offsets_read += chunk.next_offset.abs_diff(self.unread.start);
        self.unread.start = chunk.next_offset;
        account(self.query, &self.memory, chunk.records.iter())?;

        // In a view's topic, a record that another producer has written is invalid.
        if let Some(view) = self.view {
            for foreign in chunk
                .records
                .extract_if(.., |record| !is_written_by(view, record))
            {
                if !self.query.skips_invalid {
                    return Err(ErrorKind::InvalidRecord.error(format!(
                        "invalid record in topic {view}, offset {}: {FOREIGN_RECORD}, or use \
                         --skip-invalid",
                        foreign.offset
                    )));
                }
                lock(&self.query.statistics).records_skipped += 1;
            }
        }
        Ok(Some(chunk.records))
    }
}

/// A converter of records to batches, which applies the scan's limit and the policy for invalid
/// records.
struct RowWriter<'a> {
    spec: &'a ScanSpec,
    builder: BatchBuilder,
    /// The position of `_score` in the output, and its values.
    score_index: Option<usize>,
    scores: Vec<f32>,
    /// The number of rows that the limit still allows.
    remaining: usize,
    output: Sender<Result<RecordBatch>>,
}

impl<'a> RowWriter<'a> {
    fn new(spec: &'a ScanSpec, output: Sender<Result<RecordBatch>>) -> Self {
        let TopicTable {
            columns,
            query,
            topic,
            types,
            references,
            ..
        } = &spec.table;

        let is_score = |index: &usize| *index == columns.arrow().fields().len();
        let mut projection: Vec<_> = spec
            .projection
            .iter()
            .copied()
            .filter(|index| !is_score(index))
            .collect();
        // When skipping invalid records, decode all columns, so that the skipped records do not
        // depend on the columns that the query uses. `flush` drops the extra columns.
        if query.skips_invalid {
            projection.extend(
                (0..columns.arrow().fields().len())
                    .filter(|index| !spec.projection.contains(index)),
            );
        }

        let mut builder = BatchBuilder::new(
            columns,
            Some(&projection),
            &topic.name,
            query.registry.clone(),
        );

        // Have the builder report a new field only if the query could see it: through `*`, or by a
        // name that is not a column.
        builder.skip_unknown_fields(!references.has_wildcard);
        if references.has_wildcard {
            builder.check_fields(types);
        }
        builder.watch_fields(types, references.names_missing_from(&spec.table));

        Self {
            spec,
            builder,
            score_index: spec.projection.iter().position(is_score),
            scores: Vec::new(),
            remaining: spec.limit.unwrap_or(usize::MAX),
            output,
        }
    }

    /// Adds a row. Returns whether the batch is full and must be flushed.
    fn append(&mut self, partition: i32, record: &Record, score: Option<f32>) -> QueryResult<bool> {
        let TopicTable { topic, query, .. } = &self.spec.table;
        let stored = self.spec.table.stored.as_ref();
        let is_superseded = stored.is_some_and(|view| view.is_superseded(record));
        if self.remaining == 0 || is_marker(record) || is_superseded {
            return Ok(false);
        }

        match self.builder.append(partition, record) {
            Ok(()) => {
                self.remaining -= 1;
                self.scores.extend(score);
            }
            Err(AppendError::Source(error)) => return Err(error.into()),
            // The record is a misfit. Failing the scan makes the query restart with wider types.
            // The client sees this error only if the query has already sent rows.
            Err(reason @ (AppendError::Mismatch(_) | AppendError::UnknownField(_)))
                if self.needs_wider_types(record)? =>
            {
                let table = self.spec.table.clone();
                let record = record.clone();
                let error = ErrorKind::TopicChanged.error(format!(
                    "the record in topic {}, partition {partition}, offset {} needs other columns \
                     than the rows that were already sent ({reason}). Run the query again: it \
                     will have those columns",
                    topic.name, record.offset
                ));
                lock(&query.misfit).get_or_insert(Misfit {
                    table,
                    partition,
                    record,
                });
                return Err(error);
            }
            // The record has a new field, but the table cannot get another column for it. Skip
            // unknown fields from now on, and try again. The field is still in `_value`.
            // `skip_unknown_fields` turns skipping on and returns the previous setting, so this arm
            // runs at most once.
            Err(AppendError::UnknownField(_)) if !self.builder.skip_unknown_fields(true) => {
                return self.append(partition, record, score);
            }
            Err(_) if query.skips_invalid => lock(&query.statistics).records_skipped += 1,
            Err(reason) => {
                return Err(ErrorKind::InvalidRecord.error(format!(
                    "invalid record in topic {}, partition {partition}, offset {}: {reason}. To \
                     skip such records, use --skip-invalid, \"skip_invalid\": true, or SET \
                     skip_invalid = on",
                    topic.name, record.offset
                )));
            }
        }

        Ok(self.builder.len() >= BATCH_ROWS || self.builder.is_full())
    }

    /// Returns whether `record` would change the table's columns.
    fn needs_wider_types(&self, record: &Record) -> QueryResult<bool> {
        let table = &self.spec.table;
        if table.stored.is_some() {
            return Ok(false);
        }
        let mut types = TopicTypes::clone(&table.types);
        types.observe(table.query.registry.as_ref(), std::slice::from_ref(record))?;
        Ok(
            types != *table.types
                && TableSchema::for_query(&types).arrow() != table.columns.arrow(),
        )
    }

    async fn flush(&mut self) -> QueryResult<()> {
        if self.builder.is_empty() {
            return Ok(());
        }
        let (_, mut columns, rows) = self.builder.finish().into_parts();

        // Release spare capacity, because sorts and joins keep batches and are charged for it.
        for column in &mut columns {
            datafusion::arrow::array::Array::shrink_to_fit(column);
        }

        // Insert `_score` at its position, and drop the columns that were decoded only to check the
        // records.
        let scores = std::mem::take(&mut self.scores);
        if let Some(index) = self.score_index {
            columns.insert(index, Arc::new(Float32Array::from(scores)));
        }
        columns.truncate(self.spec.projection.len());

        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        let batch =
            RecordBatch::try_new_with_options(Arc::clone(&self.spec.schema), columns, &options)?;
        self.output
            .send(Ok(batch))
            .await
            .map_err(|_| ErrorKind::Cancelled.error("the scan is no longer needed"))
    }
}
