//! Reads and writes Delta Lake's classic checkpoints, which spare readers a replay of the whole
//! log. A checkpoint is a table's state as one Parquet file, with one log *action* in each row.
//!
//! [`read`] converts the rows to JSON lines, so that they are replayed like a commit. [`write()`]
//! goes through the commits from the newest to the oldest and then through the previous checkpoint,
//! and keeps only the first action that it sees for each file or transaction.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use arrow::datatypes::DataType::{Boolean, Int32, Int64, Utf8};
use arrow::datatypes::{Field, Schema, SchemaRef};
use arrow::json::writer::LineDelimited;
use arrow::json::{ReaderBuilder, WriterBuilder};
use bytes::Bytes;
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use parquet::arrow::{ArrowWriter, ProjectionMask};
use parquet::basic::Compression;
use serde_json::{Value, json};

use super::file_actions::{file_name, vector};
use super::log::{LogSegment, actions, commit_name};
use crate::error::{OrFatal, Result, blocking};
use crate::files::new_writer;
use crate::location::{Location, READ_BYTES_MAX};

const READING: &str = "read the Delta checkpoint";
const WRITING: &str = "write a Delta checkpoint";
const BATCH_ROWS: usize = 1024;

/// The columns of a checkpoint: a struct for each kind of action.
static SCHEMA: LazyLock<SchemaRef> = LazyLock::new(|| {
    // These closures make a nullable field from a name.
    let [text, int, long, boolean] = [Utf8, Int32, Int64, Boolean]
        .map(|of| move |name: &str| Field::new(name, of.clone(), true));
    let list = |name| Field::new_list(name, text("element"), true);
    let map = |name| {
        Field::new_map(
            name,
            "key_value",
            text("key").with_nullable(false),
            text("value"),
            false,
            true,
        )
    };
    let group = |name, fields: &[Field]| Field::new_struct(name, fields.to_vec(), true);

    let file = [
        text("path"),
        map("partitionValues"),
        long("size"),
        boolean("dataChange"),
        map("tags"),
        group(
            "deletionVector",
            &[
                text("storageType"),
                text("pathOrInlineDv"),
                int("offset"),
                int("sizeInBytes"),
                long("cardinality"),
            ],
        ),
    ];
    let format = group("format", &[text("provider"), map("options")]);
    Arc::new(Schema::new(vec![
        group(
            "protocol",
            &[
                int("minReaderVersion"),
                int("minWriterVersion"),
                list("readerFeatures"),
                list("writerFeatures"),
            ],
        ),
        group(
            "metaData",
            &[
                text("id"),
                text("name"),
                text("description"),
                format,
                text("schemaString"),
                list("partitionColumns"),
                long("createdTime"),
                map("configuration"),
            ],
        ),
        group(
            "txn",
            &[text("appId"), long("version"), long("lastUpdated")],
        ),
        group(
            "add",
            &[&file[..], &[long("modificationTime"), text("stats")]].concat(),
        ),
        group(
            "remove",
            &[
                &file[..],
                &[long("deletionTimestamp"), boolean("extendedFileMetadata")],
            ]
            .concat(),
        ),
    ]))
});

/// Calls `visit` with batches of a checkpoint's actions, in the format of a commit.
pub(super) fn read(
    bytes: Bytes,
    includes_files: bool,
    mut visit: impl FnMut(&[u8]) -> Result<()>,
) -> Result<()> {
    let builder = ParquetRecordBatchReaderBuilder::try_new(bytes).or_fatal(READING)?;
    let columns = builder.parquet_schema();

    // Read only the known actions, and skip the `_parsed` copies of statistics and partition
    // values.
    let is_wanted = |leaf: &usize| match columns.column(*leaf).path().parts() {
        [kind, field, ..] if kind == "add" || kind == "remove" => {
            includes_files && !field.ends_with("_parsed")
        }
        [kind, ..] => SCHEMA.index_of(kind).is_ok(),
        [] => false,
    };
    let projection = ProjectionMask::leaves(columns, (0..columns.num_columns()).filter(is_wanted));

    for batch in builder
        .with_projection(projection)
        .with_batch_size(BATCH_ROWS)
        .build()
        .or_fatal(READING)?
    {
        // Write nulls explicitly, because a null partition value must keep its key.
        let mut lines = WriterBuilder::new()
            .with_explicit_nulls(true)
            .build::<_, LineDelimited>(Vec::new());
        lines.write(&batch.or_fatal(READING)?).or_fatal(READING)?;
        visit(&lines.into_inner())?;
    }
    Ok(())
}

/// Writes a checkpoint of `version`, without the `remove` actions from before `tombstones_from_ms`.
pub(crate) async fn write(
    location: &Location,
    version: u64,
    tombstones_from_ms: i64,
) -> Result<()> {
    let segment = LogSegment::list(location, i64::MAX).await?;
    if !segment.commits.contains(&version) {
        return Ok(());
    }

    let parquet = new_writer(SCHEMA.clone(), Compression::SNAPPY).or_fatal(WRITING)?;
    let mut writer = Box::new(CheckpointWriter {
        parquet,
        seen: BTreeSet::new(),
        seen_bytes: 0,
        tombstones_from_ms,
        rows: 0,
    });

    // Replay backwards from `version`. Later commits are left out, since they may use features that
    // `SCHEMA` lacks.
    for version in (segment.commits.start..=version).rev() {
        let bytes = location.get(&commit_name(version)).await?;

        // `true` says that the actions are from a commit, and so replace older ones.
        writer = blocking(move || writer.add(&bytes, true).map(|()| writer)).await?;
    }
    for name in segment.checkpoint {
        let bytes = location.get(&name).await?;
        writer =
            blocking(move || read(bytes, true, |lines| writer.add(lines, false)).map(|()| writer))
                .await?;
    }

    // Store the checkpoint and point to it, unless another writer has stored one.
    let pointer = json!({"version": version, "size": writer.rows}).to_string();
    let bytes = blocking(move || writer.parquet.into_inner().or_fatal(WRITING)).await?;
    if location
        .create(
            &format!("_delta_log/{version:020}.checkpoint.parquet"),
            bytes.into(),
        )
        .await?
    {
        location
            .put("_delta_log/_last_checkpoint", pointer.into())
            .await?;
    }
    Ok(())
}

/// A replay from the newest action to the oldest, which needs no set of all files in the table.
struct CheckpointWriter {
    parquet: ArrowWriter<Vec<u8>>,
    /// The keys of the actions since the previous checkpoint, which replace older actions, and the
    /// [`protected_files`] of those actions.
    seen: BTreeSet<String>,
    seen_bytes: usize,
    tombstones_from_ms: i64,
    rows: usize,
}

impl CheckpointWriter {
    /// Adds the actions in `lines` that no newer action has replaced.
    fn add(&mut self, lines: &[u8], is_commit: bool) -> Result<()> {
        let mut kept = Vec::new();
        for action in actions(lines) {
            let action = action?;
            let Some(key) = key(&action)?.filter(|key| !self.seen.contains(key)) else {
                continue;
            };

            // A tombstone only keeps `VACUUM` from deleting files too early. Each commit with
            // deletion vectors has one for each changed file, so keep only those that protect a
            // file which no newer action does.
            let protected = protected_files(&action);
            let is_redundant = action["remove"].is_object()
                && protected.iter().all(|file| self.seen.contains(file));
            if is_commit {
                for entry in protected.into_iter().chain([key]) {
                    let size = entry.len();
                    if self.seen.insert(entry) {
                        self.seen_bytes += size;
                    }
                }
            }
            if is_redundant {
                continue;
            }

            // Drop expired `remove` actions, which Delta Lake calls tombstones.
            if action["remove"]["deletionTimestamp"]
                .as_i64()
                .is_none_or(|time| time >= self.tombstones_from_ms)
            {
                kept.push(action);
            }
            if kept.len() == BATCH_ROWS {
                self.encode(&std::mem::take(&mut kept))?;
            }
        }
        self.encode(&kept)
    }

    fn encode(&mut self, actions: &[Value]) -> Result<()> {
        let mut decoder = ReaderBuilder::new(SCHEMA.clone())
            .build_decoder()
            .or_fatal(WRITING)?;
        decoder.serialize(actions).or_fatal(WRITING)?;
        if let Some(batch) = decoder.flush().or_fatal(WRITING)? {
            self.parquet.write(&batch).or_fatal(WRITING)?;
        }
        self.rows += actions.len();

        // The checkpoint must stay small enough to be read back.
        let size_bytes =
            self.seen_bytes + self.parquet.bytes_written() + self.parquet.memory_size();
        if size_bytes >= READ_BYTES_MAX {
            return Err("the table has too many files; compact it").or_fatal(WRITING);
        }
        Ok(())
    }
}

/// Returns what an action is about, or `None` if it does not belong in a checkpoint.
fn key(action: &Value) -> Result<Option<String>> {
    let mut kinds = SCHEMA.fields().iter().map(|field| field.name());
    let Some(kind) = kinds.find(|kind| action[kind].is_object()) else {
        return Ok(None);
    };
    let body = &action[kind];
    Ok(match kind.as_str() {
        "add" | "remove" => {
            let vector_id = vector(body)?.map(|vector| vector.id()).unwrap_or_default();
            file_name(body).map(|name| format!("file {name:?} {vector_id}"))
        }
        "txn" => Some(format!("txn {}", body["appId"])),
        _ => Some(kind.clone()),
    })
}

/// Returns a text for each stored file that an `add` or `remove` action refers to: the data file,
/// and the file with its deletion vector.
fn protected_files(action: &Value) -> Vec<String> {
    let mut files = Vec::new();
    for body in [&action["add"], &action["remove"]] {
        files.extend(file_name(body).map(|name| format!("data {name}")));
        let vector_path = body["deletionVector"]["pathOrInlineDv"].as_str();
        files.extend(vector_path.map(|path| format!("vectors {path}")));
    }
    files
}
