//! Readers of the tables in tests. They share no code with the committers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use arrow::array::{AsArray as _, RecordBatch};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Int64Type};
use iceberg::spec::{DataContentType, Manifest};
use parquet::arrow::arrow_reader::ParquetRecordBatchReader;
use roaring::RoaringTreemap;
use serde_json::Value;
use uuid::Uuid;

/// The positions of each data file's deleted rows.
pub(super) type LiveFiles = BTreeMap<PathBuf, BTreeSet<u64>>;

pub(super) fn batches(path: impl AsRef<Path>) -> impl Iterator<Item = RecordBatch> {
    let bytes = bytes::Bytes::from(std::fs::read(path).unwrap());
    let reader = ParquetRecordBatchReader::try_new(bytes, 1024).unwrap();
    reader.map(Result::unwrap)
}

/// Converts timestamps to numbers, because Arrow's JSON writer knows no names of time zones.
fn with_numeric_times(batch: &RecordBatch) -> RecordBatch {
    let mut columns = Vec::new();
    for (field, column) in batch.schema_ref().fields().iter().zip(batch.columns()) {
        let data_type = match field.data_type() {
            DataType::Timestamp(..) => &DataType::Int64,
            other => other,
        };
        columns.push((field.name(), cast(column, data_type).unwrap()));
    }
    RecordBatch::try_from_iter(columns).unwrap()
}

/// Returns the rows that are not deleted, as JSON objects with the names that their files have.
pub(super) fn rows(files: &LiveFiles) -> Vec<Value> {
    let mut rows = Vec::new();
    for (path, deleted) in files {
        let mut writer = arrow::json::ArrayWriter::new(Vec::new());
        for batch in batches(path) {
            writer.write(&with_numeric_times(&batch)).unwrap();
        }
        writer.finish().unwrap();

        let stored: Vec<Value> = serde_json::from_slice(&writer.into_inner()).unwrap();
        for (position, row) in (0..).zip(stored) {
            if !deleted.contains(&position) {
                rows.push(row);
            }
        }
    }
    rows
}

pub(super) fn iceberg_files(manifests: &[Manifest]) -> LiveFiles {
    let entries = manifests.iter().flat_map(Manifest::entries);
    let (data, deletes): (Vec<_>, Vec<_>) = entries
        .filter(|entry| entry.is_alive())
        .partition(|entry| entry.content_type() == DataContentType::Data);

    let mut files = LiveFiles::new();
    for entry in &data {
        let previous = files.insert(entry.file_path().into(), BTreeSet::new());
        assert!(previous.is_none());
    }
    for delete_file in deletes {
        for batch in batches(delete_file.file_path()) {
            let paths = batch["file_path"].as_string::<i32>().iter().flatten();
            let positions = batch["pos"].as_primitive::<Int64Type>().values();
            for (path, position) in paths.zip(positions) {
                // A delete file applies only within its partition.
                let applies = data.iter().any(|entry| {
                    entry.file_path() == path
                        && entry.data_file.partition() == delete_file.data_file.partition()
                });
                if applies {
                    let deleted = files.get_mut(Path::new(path)).unwrap();
                    deleted.insert(position.unsigned_abs());
                }
            }
        }
    }
    files
}

/// Returns the actions of all commits to the Delta table in `root`.
pub(super) fn delta_actions(root: &Path) -> Vec<Value> {
    let mut actions = Vec::new();
    for version in 0.. {
        let Ok(commit) = std::fs::read(root.join(format!("_delta_log/{version:020}.json"))) else {
            break;
        };
        let lines = serde_json::Deserializer::from_slice(&commit).into_iter::<Value>();
        actions.extend(lines.map(Result::unwrap));
    }
    actions
}

pub(super) fn delta_files(root: &Path) -> LiveFiles {
    let mut live = Vec::new();
    for action in delta_actions(root) {
        let identity = |kind| [&action[kind]["path"], &action[kind]["deletionVector"]];
        if action["add"].is_object() {
            live.push(identity("add").map(Value::clone));
        } else if action["remove"].is_object() {
            let index = live
                .iter()
                .position(|file| file.each_ref() == identity("remove"));
            live.remove(index.unwrap());
        }
    }

    let mut files = LiveFiles::new();
    for [path, vector] in live {
        let previous = files.insert(root.join(path.as_str().unwrap()), positions(root, &vector));
        assert!(previous.is_none());
    }
    files
}

/// Reads a deletion vector that a sink has written.
fn positions(root: &Path, vector: &Value) -> BTreeSet<u64> {
    const DIGITS: &str =
        "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#";
    let Some(encoded) = vector["pathOrInlineDv"].as_str() else {
        return BTreeSet::new();
    };
    let mut id = 0;
    for group in encoded.as_bytes().chunks(5) {
        let digits = group.iter().map(|byte| DIGITS.find(char::from(*byte)));
        id = id << 32 | digits.fold(0, |sum, digit| sum * 85 + digit.unwrap() as u128);
    }

    // The bitmap follows its size and a magic number.
    let name = format!("deletion_vector_{}.bin", Uuid::from_u128(id));
    let file = std::fs::read(root.join(name)).unwrap();
    let start = vector["offset"].as_u64().unwrap() as usize + 8;
    let rows = RoaringTreemap::deserialize_from(&file[start..]).unwrap();
    assert_eq!(vector["cardinality"], rows.len());
    rows.into_iter().collect()
}
