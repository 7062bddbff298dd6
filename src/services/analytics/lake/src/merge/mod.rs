//! Merging by key, with copy-on-write: a commit replaces each file that has a changed key.

mod dropped;
mod history;
mod keys;
mod pending;
mod rewrite;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use arrow::datatypes::{DataType, Fields, Schema};
use tailwater_jobs::{JobError, Rejection};
use tailwater_service::{is_memory_short, lock};
use tailwater_source::{Offsets, Record, RecordChunk, SourceError};
use tailwater_table::{Change, ChangeDecoder, KEY};

pub(crate) use self::history::DeleteHistory;
pub(crate) use self::keys::restore_key_state;
use self::keys::{KeyColumns, KeyState};
use self::pending::{Origin, PendingChanges, RowPosition};
use self::rewrite::Rewrite;
use crate::committer::{Operation, StoredFile};
use crate::compaction::SMALL_FILE_BYTES;
use crate::error::{OrFatal, Result, blocking, with_locked};
use crate::files::PartitionedBatch;
use crate::location::Location;
use crate::output::TableOutput;
use crate::rows::RowOptions;
use crate::scan::FileReader;

/// The size of the pending changes at which the writer asks for a commit.
const PENDING_BYTES: usize = 64 << 20;
/// The size that one chunk must not take them beyond. Nulls make rows much larger than their
/// records.
const PENDING_BYTES_MAX: usize = 512 << 20;

/// The changes of a sink in merge mode. For each chunk, call [`Self::classify`], [`Self::add_rows`]
/// and [`Self::apply`], which block.
pub(crate) struct Merger {
    options: Arc<RowOptions>,
    decoder: ChangeDecoder,
    pending: PendingChanges,
    keys: KeyState,
    /// The number of the topic's partitions.
    pub partitions: usize,
    /// The change of each record in the current chunk, or the reason to reject it.
    changes: Vec<Result<(Origin, Change, KeyColumns), String>>,
    /// The rows of the chunk's upserts, by their index among the upserts.
    rows: BTreeMap<usize, RowPosition>,
    /// The newest upsert that has not been compared with the table's columns.
    newest: Option<(Origin, Record)>,
}

impl Merger {
    pub(crate) fn new(options: Arc<RowOptions>) -> Self {
        let mut decoder = ChangeDecoder::new(
            &options.topic,
            options.registry.clone(),
            options.rules.decodes_keys,
        );
        decoder.appends_keyless_rows = options.is_one_of_capture;
        Self {
            decoder,
            options,
            pending: PendingChanges::default(),
            keys: KeyState::default(),
            partitions: 1,
            changes: Vec::new(),
            rows: BTreeMap::new(),
            newest: None,
        }
    }

    /// Notes a new schema. Without type promotions, a table's files must have exactly its types.
    pub(crate) fn change_schema(&mut self, old: &Schema, new: &Schema) {
        self.pending.rewrites_all |=
            !self.options.rules.promotes_types && has_new_type(old.fields(), new.fields());
    }

    pub(crate) fn is_full(&self) -> bool {
        let size = self.pending.size_bytes;
        size >= PENDING_BYTES || size >= PENDING_BYTES / 16 && is_memory_short()
    }

    /// Counts the delete and the tombstone at the end of `records` whose row continues under
    /// another key. With several partitions, that can be in another one.
    pub(crate) fn incomplete_records(&self, records: &[Record]) -> usize {
        records
            .iter()
            .rev()
            .take(2)
            .take_while(|record| self.partitions == 1 && Change::moves_row(record))
            .count()
    }

    /// Returns the records that need a row, each with the text of its key.
    pub(crate) fn classify(&mut self, chunk: &RecordChunk) -> Result<RecordChunk> {
        let origin_of = |record: &Record| Origin {
            partition: chunk.partition.into(),
            timestamp_ms: record.timestamp,
        };
        let mut records = Vec::new();
        for (index, record) in chunk.records.iter().enumerate() {
            let mut change = match self.decoder.decode(record) {
                Ok(Change::Truncate) if self.partitions > 1 => Err("a TRUNCATE has no order \
                                                                    among the records of other \
                                                                    partitions; use a topic with \
                                                                    one partition"
                    .to_owned()),
                Err(SourceError::Undecodable(reason)) => Err(reason),
                other => Ok(other?),
            };
            let columns = change
                .as_ref()
                .ok()
                .and_then(|change| self.decoder.primary_key_columns(change));
            if change.is_ok() {
                keys::admit(self, chunk.partition, record)?;
            }
            if let Ok(Change::Upsert { key, old_key, .. }) = &mut change {
                // The header is always JSON, which can spell a key differently from its Avro form.
                if let (Some(old_key), Some(Ok((_, Change::Delete(deleted), _)))) =
                    (old_key, self.changes.last())
                    && self.incomplete_records(&chunk.records[..index]) > 0
                {
                    old_key.clone_from(deleted);
                }
                records.push(Record {
                    key: Some(key.clone().into()),
                    ..record.clone()
                });
            }
            let origin = origin_of(record);
            let stops = change.is_err() && self.options.stops_at_rejection;
            self.changes
                .push(change.map(|change| (origin, change, columns)));
            if stops {
                break;
            }
        }
        if let Some(last) = records.last() {
            let origin = origin_of(last);
            if self
                .newest
                .as_ref()
                .is_none_or(|(newest, _)| !newest.supersedes(origin))
            {
                self.newest = Some((origin, last.clone()));
            }
        }
        Ok(RecordChunk { records, ..*chunk })
    }

    /// Returns a warning if the source has dropped columns of `table`, which has the records before
    /// `offsets`. Blocks.
    pub(crate) fn check_columns(
        &mut self,
        table: &Schema,
        offsets: &Offsets,
    ) -> Result<Option<String>> {
        let mut ends = self.options.sampled_ends.iter();
        let is_past_sample = ends.all(|(partition, end)| offsets.get(partition) >= Some(end));
        match self.newest.take_if(|_| is_past_sample) {
            Some((_, upsert)) => dropped::warning(&self.options, table, upsert),
            None => Ok(None),
        }
    }

    /// Returns a warning if the table may have decimals in Base64.
    pub(crate) fn check_decimals(&self) -> Option<String> {
        let field = self.decoder.suspected_decimal()?;
        (!self.options.rules.excludes(field)).then(|| {
            format!(
                "field {field:.100} has no schema and looks like Base64; if it is a decimal, \
                 capture with schemas or with `--decimals string` (Debezium's \
                 decimal.handling.mode), into a new table"
            )
        })
    }

    /// Keeps rows. `indices` has each one's position in the result of [`Self::classify`].
    pub(crate) fn add_rows(&mut self, rows: PartitionedBatch, indices: &[usize]) -> Result<()> {
        let pending = &mut self.pending;
        self.rows.extend(
            indices
                .iter()
                .zip(0..)
                .map(|(index, row)| (*index, (pending.batches.len(), row))),
        );
        pending.size_bytes += rows.batch.get_array_memory_size();
        pending.batches.push(rows.batch);
        match pending.size_bytes {
            ..PENDING_BYTES_MAX => Ok(()),
            _ => Err(format!(
                "the rows of one fetch exceed {PENDING_BYTES_MAX} bytes; use a table with fewer \
                 columns"
            ))
            .or_fatal("merge"),
        }
    }

    /// Applies the chunk's changes but the `rejected` upserts, and returns all of the chunk's
    /// rejections.
    pub(crate) fn apply(&mut self, rejected: Vec<Rejection>) -> Result<Vec<Rejection>> {
        let mut rejected = rejected.into_iter().peekable();
        let mut rejections = Vec::new();
        let rows = std::mem::take(&mut self.rows);
        let mut upserts = 0;
        for (index, change) in std::mem::take(&mut self.changes).into_iter().enumerate() {
            if let Ok((_, change, columns)) = &change {
                self.keys.check_columns(change, columns.as_deref())?;
            }
            match change.map(|(origin, change, _)| (origin, change)) {
                Err(reason) => rejections.push(Rejection { index, reason }),
                Ok((_, Change::Truncate)) => self.pending.truncate(),
                Ok((origin, Change::Delete(key))) => self.pending.delete(&key, origin),
                Ok((
                    origin,
                    Change::Upsert {
                        key,
                        mut unchanged,
                        old_key,
                    },
                )) => {
                    unchanged.retain(|field| !self.options.rules.excludes(field));
                    match rejected.next_if(|rejection| rejection.index == upserts) {
                        Some(rejection) => rejections.push(Rejection { index, ..rejection }),
                        None => self.pending.upsert(
                            &key,
                            origin,
                            rows[&upserts],
                            unchanged,
                            old_key.as_deref(),
                        ),
                    }
                    upserts += 1;
                }
            }
            if self.options.stops_at_rejection && !rejections.is_empty() {
                break;
            }
        }
        Ok(rejections)
    }
}

/// Returns whether a column has another type in `new`, which may have more columns at its end.
fn has_new_type(old: &Fields, new: &Fields) -> bool {
    old.iter()
        .zip(new)
        .any(|(old, new)| match (old.data_type(), new.data_type()) {
            (DataType::Struct(old), DataType::Struct(new)) => has_new_type(old, new),
            (DataType::List(old), DataType::List(new))
            | (DataType::Map(old, _), DataType::Map(new, _)) => {
                has_new_type(&[Arc::clone(old)].into(), &[Arc::clone(new)].into())
            }
            (old, new) => old != new,
        })
}

/// Commits the pending changes, and returns a warning about them.
pub(crate) async fn commit(
    merger: &Mutex<Merger>,
    output: &mut TableOutput,
    offsets: &Offsets,
) -> Result<Option<String>> {
    let pending = std::mem::take(&mut lock(merger).pending);
    // Without a table, there have only been deletes.
    let Some(schema) = output.committer.schema() else {
        return Ok(None);
    };
    let keys = serde_json::to_string(&lock(merger).keys).or_fatal("encode the key state")?;
    output.committer.set_key_state(keys);
    let is_truncated = pending.is_truncated;
    if pending.versions.is_empty() && !is_truncated && !pending.rewrites_all {
        return output
            .commit(Operation::Append, Vec::new(), offsets)
            .await
            .map(|()| None);
    }
    let (location, mut files) = output.committer.files().await?;
    files.retain(|file| is_truncated || pending.rewrites_all || pending.overlaps(file));
    // The small files come last, so that their rows share a file with the new ones.
    files.sort_by_key(|file| file.size_bytes < SMALL_FILE_BYTES);
    let rewrite = Arc::new(Mutex::new(
        blocking(move || Rewrite::new(pending, schema)).await?,
    ));
    let mut removed = Vec::new();
    for file in files {
        if is_truncated || rewrite_file(&rewrite, output, &location, &file).await? {
            removed.push(file);
        }
    }
    while let Some(rows) = with_locked(&rewrite, Rewrite::next_rows).await? {
        output.write(rows).await?;
    }
    let warning = check_rewrite(&lock(merger), &mut lock(&rewrite))?;
    let operation = if is_truncated {
        Operation::Overwrite
    } else {
        Operation::Merge
    };
    output.commit(operation, removed, offsets).await?;
    Ok(warning)
}

/// Fails or returns a warning if a finished rewrite has doubtful rows.
fn check_rewrite(merger: &Merger, rewrite: &mut Rewrite) -> Result<Option<String>> {
    // A table can have rows that are older than the proof.
    if let (Some(key), Some(_)) = (&rewrite.pending.moved, &merger.keys.partitioners) {
        return Err(keys::moved(&format!("a change of {key:.100}")));
    }
    let missing = rewrite.missing.take().map(|(key, field)| {
        format!(
            "a change of key {key:.100} omits the unchanged field {field:.100}, and its previous \
             value is unknown"
        )
    });
    if let Some(missing) = missing
        .as_ref()
        .filter(|_| merger.options.stops_at_rejection)
    {
        return Err(JobError::Fatal(format!(
            "{missing}; to store null instead, set --on-error to skip, and then take a new \
             snapshot of the table. REPLICA IDENTITY FULL prevents this"
        )));
    }
    let unordered = rewrite.pending.unordered.take().map(|key| {
        format!(
            "key {key:.100} has a row and a delete in different partitions, and their order is \
             unknown"
        )
    });
    if let Some(unordered) = &unordered
        && merger.options.stops_at_rejection
    {
        return Err(JobError::Fatal(format!(
            "{unordered}; set --on-error to skip, and then write or delete the moved keys again \
             with a later timestamp. message.timestamp.type=LogAppendTime avoids the producers' \
             clocks"
        )));
    }
    Ok(join_warnings([unordered, missing]))
}

pub(crate) fn join_warnings(all: impl IntoIterator<Item = Option<String>>) -> Option<String> {
    all.into_iter()
        .flatten()
        .reduce(|first, second| format!("{first}; {second}"))
}

/// Writes the replacement of a file. Returns `false` after reading only its keys if none has
/// changed.
async fn rewrite_file(
    rewrite: &Arc<Mutex<Rewrite>>,
    output: &mut TableOutput,
    location: &Location,
    file: &Arc<StoredFile>,
) -> Result<bool> {
    let reader = FileReader::open(location, file).await?;
    let schema = output.schema()?;
    let keys = schema
        .index_of(KEY)
        .and_then(|position| schema.project(&[position]))
        .or_fatal("merge")?;
    let mut scan = reader.scan(keys.into())?;
    loop {
        let Some(keys) = scan.next().await? else {
            return Ok(false);
        };
        if with_locked(rewrite, move |rewrite| rewrite.affects(&keys)).await? {
            break;
        }
    }
    scan = reader.scan(schema)?;
    while let Some(stored) = scan.next().await? {
        for rows in with_locked(rewrite, move |rewrite| rewrite.apply(&stored)).await? {
            output.write(rows).await?;
        }
    }
    // A large file keeps its range of keys, and stays apart from the rows that change often.
    if file.size_bytes >= SMALL_FILE_BYTES {
        output.flush().await?;
    }
    Ok(true)
}
