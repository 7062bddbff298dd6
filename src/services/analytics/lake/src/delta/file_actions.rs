//! The `add` and `remove` actions with which a Delta Lake table lists its data files.
//!
//! A file is identified by its path together with its deletion vector. So a commit that deletes
//! some of its rows has a `remove` action with the old vector, and an `add` action with the new.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::datatypes::DataType;
use jiff::Timestamp;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use serde::Deserialize as _;
use serde_json::{Value, json};
use tailwater_client::now_ms;
use tailwater_table::KEY;

use super::DAY_MS;
use super::deletion_vectors::{Descriptor, VectorFile};
use crate::committer::{FileChanges, Operation, StoredFile, TableOptions};
use crate::error::{OrFatal, Result, conflict};
use crate::files::{Bound, Bounds, DataFile};
use crate::partitioning::PartitionValue;

/// The microseconds to add to a timestamp before it is cut to milliseconds.
const ROUND_DOWN_US: i64 = 0;
const ROUND_UP_US: i64 = 999;
/// The ASCII characters of a sink's file names that must be encoded in a URI.
const URI_ESCAPES: &AsciiSet = &CONTROLS.add(b'%');
pub(super) const READING: &str = "read the Delta log";

/// A table's data files by name.
pub(super) type LoggedFiles = BTreeMap<String, Arc<LoggedFile>>;

/// A data file as its `add` action describes it.
pub(super) struct LoggedFile {
    /// The file, without deleted rows.
    pub stored: Arc<StoredFile>,
    pub vector: Option<Descriptor>,
    /// The action as JSON, which is repeated when the file gets another vector.
    action: String,
}

/// Returns the unescaped path of an `add` or `remove` action. Writers differ in which characters
/// they encode.
pub(super) fn file_name(action: &Value) -> Option<String> {
    let path = percent_decode_str(action["path"].as_str()?);
    Some(path.decode_utf8_lossy().into_owned())
}

/// Returns the deletion vector of an `add` or `remove` action.
pub(super) fn vector(action: &Value) -> Result<Option<Descriptor>> {
    Option::deserialize(&action["deletionVector"]).or_fatal(READING)
}

fn statistics(add: &Value) -> Value {
    let json = add["stats"].as_str().unwrap_or_default();
    json.parse().unwrap_or_default()
}

impl LoggedFile {
    pub(super) fn parse(add: &Value) -> Result<Self> {
        let (Some(name), Some(size_bytes)) = (file_name(add), add["size"].as_u64()) else {
            return Err("a file has no path or size").or_fatal(READING);
        };
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let stats = statistics(add);

        // An empty partition value means null.
        let mut constants = Vec::new();
        for (column, value) in add["partitionValues"].as_object().into_iter().flatten() {
            constants.push((column.clone(), text(value).filter(|text| !text.is_empty())));
        }
        constants.sort();

        let has_all_keys = stats["nullCount"][KEY] == 0;
        let lower = text(&stats["minValues"][KEY]).filter(|_| has_all_keys);
        let upper = text(&stats["maxValues"][KEY]);
        let stored = StoredFile {
            name,
            size_bytes,
            rows: stats["numRecords"].as_u64().unwrap_or(0),
            partition: format!("{constants:?}"),
            constants,
            key_bounds: lower
                .zip(upper)
                .map(|(lower, upper)| Bounds { lower, upper }),
            ..StoredFile::default()
        };
        Ok(Self {
            stored: Arc::new(stored),
            vector: vector(add)?,
            action: add.to_string(),
        })
    }

    /// Returns the `add` action, without the null fields that it has if it is from a checkpoint.
    fn add_action(&self) -> Result<Value> {
        let mut add: Value = self.action.parse::<Value>().or_fatal(READING)?;
        if let Some(fields) = add.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
        Ok(add)
    }

    fn remove_action(&self) -> Result<Value> {
        let add = self.add_action()?;
        let mut remove = json!({
            "path": add["path"],
            "deletionTimestamp": now_ms(),
            "extendedFileMetadata": true,
            "partitionValues": add["partitionValues"],
            "size": add["size"],
        });
        if let Some(vector) = &self.vector {
            remove["deletionVector"] = json!(vector);
        }
        Ok(remove)
    }
}

/// The part of a commit that concerns files.
pub(super) struct FileActions {
    pub actions: Vec<Value>,
    /// The file with the new vectors, which must be stored before the commit.
    pub vector_file: VectorFile,
}

impl FileActions {
    /// Returns the actions that apply `changes` to a table with these `files`. Blocks.
    pub(super) fn new(
        changes: &FileChanges,
        files: &LoggedFiles,
        options: &TableOptions,
    ) -> Result<Self> {
        let logged = |file: &StoredFile| files.get(&file.name).ok_or_else(conflict);
        let mut vector_file = VectorFile::new();
        let mut removals = Vec::new();
        let mut additions = Vec::new();

        for file in &changes.removed {
            removals.push(logged(file)?.remove_action()?);
        }
        for deletes in &changes.deletes {
            let file = logged(&deletes.file)?;
            let vector = vector_file.push(&(&deletes.file.deleted | &deletes.rows))?;
            removals.push(file.remove_action()?);
            additions.push(with_vector(file.add_action()?, &vector));
        }
        for file in &changes.added {
            let mut add = new_file_action(options, file);
            if !file.deleted.is_empty() {
                add = with_vector(add, &vector_file.push(&file.deleted)?);
            }
            additions.push(add);
        }

        let mut actions = Vec::new();
        for (kind, bodies) in [("remove", removals), ("add", additions)] {
            for mut body in bodies {
                body["dataChange"] = (changes.operation != Operation::Compact).into();
                actions.push(json!({kind: body}));
            }
        }
        Ok(Self {
            actions,
            vector_file,
        })
    }
}

/// Gives an `add` action a new vector. The statistics still include the deleted rows, so readers
/// are told that the bounds may be wider than the remaining values.
fn with_vector(mut add: Value, vector: &Descriptor) -> Value {
    let mut stats = statistics(&add);
    if let Some(fields) = stats.as_object_mut() {
        fields.insert("tightBounds".to_owned(), false.into());
        add["stats"] = stats.to_string().into();
    }
    add["deletionVector"] = json!(vector);
    add
}

/// Returns the `add` action of a new file, with the statistics that let readers skip it.
fn new_file_action(options: &TableOptions, file: &DataFile) -> Value {
    let mut stats =
        json!({"numRecords": file.rows, "minValues": {}, "maxValues": {}, "nullCount": {}});
    for column in &file.columns {
        let name = column.field.name();
        let data_type = column.field.data_type();
        stats["nullCount"][name] = column.nulls.into();
        if let Some(bounds) = &column.bounds
            && let Some(min) = bound(data_type, &bounds.lower, ROUND_DOWN_US)
            && let Some(max) = bound(data_type, &bounds.upper, ROUND_UP_US)
        {
            stats["minValues"][name] = min;
            stats["maxValues"][name] = max;
        }
    }

    let partition: Value = options
        .partition_names()
        .into_iter()
        .zip(file.partition.iter().map(PartitionValue::text))
        .collect();
    json!({
        "path": utf8_percent_encode(&options.hive_name(file), URI_ESCAPES).to_string(),
        "partitionValues": partition,
        "size": file.size_bytes,
        "modificationTime": now_ms(),
        "stats": stats.to_string(),
    })
}

/// Formats a bound. Timestamps are in milliseconds, rounded down after adding `rounding_us`.
fn bound(data_type: &DataType, bound: &Bound, rounding_us: i64) -> Option<Value> {
    // Times before the year 1 get no bound.
    let time = |ms| {
        Some(format!("{:.3}", Timestamp::from_millisecond(ms).ok()?))
            .filter(|text| text.as_str() > "0001")
    };
    Some(match (data_type, bound) {
        (DataType::Date32, Bound::Int(days)) => {
            time(i64::from(*days) * DAY_MS)?.split('T').next().into()
        }
        (DataType::Timestamp(_, zone), Bound::Long(micros)) => {
            let text = time(micros.checked_add(rounding_us)?.div_euclid(1000))?;
            match zone {
                Some(_) => text.into(),
                None => text.trim_end_matches('Z').into(),
            }
        }
        (_, Bound::Int(value)) => json!(value),
        (_, Bound::Long(value)) => json!(value),
        (_, Bound::Double(value)) => json!(value),
        (_, Bound::Text(value)) => json!(value),
    })
}
