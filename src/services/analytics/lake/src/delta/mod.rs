//! Commits a sink's files to a Delta Lake table
//! (<https://github.com/delta-io/delta/blob/master/PROTOCOL.md>), at writer version 2.
//!
//! A commit is a create-only put of the next numbered file in `_delta_log`, so only one of two
//! writers succeeds. The file is a list of JSON *actions*. `add` and `remove` actions name data
//! files, and a `txn` action for each partition of the topic holds the next offset.
//!
//! A *derived* column is the hour, day or month of a time, by which the table is partitioned. The
//! *marker* is a `txn` action that says that a sink in overwrite mode has replaced the table's
//! rows.

pub(crate) mod checkpoint;
pub(crate) mod log;
pub(crate) mod schema;
mod sink_state;

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use async_trait::async_trait;
use bytes::Bytes;
use iceberg::spec::Transform;
use jiff::Timestamp;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::{Value, json};
use tailwater_client::now_ms;
use tailwater_source::{Fingerprints, Offsets};
use uuid::Uuid;

use self::log::{LogState, commit_name};
use crate::committer::{
    COMMIT_ATTEMPTS_MAX, Committer, FileChanges, KEY_STATE_PROPERTY, Operation, Rollback,
    StoredFile, TableOptions, too_many_files,
};
use crate::error::{OrFatal, Result, blocking, conflict};
use crate::files::{Bound, DataFile};
use crate::location::Location;
use crate::partitioning::{PartitionField, PartitionValue};

/// The number of commits between checkpoints, unless the table sets `delta.checkpointInterval`.
const CHECKPOINT_INTERVAL: u64 = 50;
const DAY_MS: i64 = 86_400_000;
/// Delta Lake's default retention periods.
const TOMBSTONE_RETENTION_MS: i64 = 7 * DAY_MS;
const LOG_RETENTION_MS: i64 = 30 * DAY_MS;
/// The microseconds to add to a timestamp before it is cut to milliseconds.
const ROUND_DOWN_US: i64 = 0;
const ROUND_UP_US: i64 = 999;
/// The ASCII characters of a sink's file names that must be encoded in a URI.
const URI_ESCAPES: &AsciiSet = &CONTROLS.add(b'%');

/// The committer of a Delta Lake table.
pub(crate) struct DeltaCommitter {
    location: Location,
    options: TableOptions,
    state: LogState,
    fingerprints: Fingerprints,
    found_rollback: Option<Rollback>,
    /// The table's schema without derived partition columns.
    schema: Option<SchemaRef>,
    /// The `metaData` action for the next commit.
    new_metadata: Option<Value>,
}

impl DeltaCommitter {
    pub(crate) async fn open(location: Location, options: TableOptions) -> Result<Self> {
        location.check_conditional_writes().await?;
        let state = LogState::load(&location, &options).await?;
        let mut this = Self {
            fingerprints: state.sink.fingerprints(),
            found_rollback: state.rollback(),
            location,
            options,
            state,
            schema: None,
            new_metadata: None,
        };

        // Check that the sink can write to an existing table, and hide its derived columns.
        if this.state.next_version > 0 {
            this.state.check_protocol()?;
            this.state.check_offset_retention()?;
            let names: Vec<String> =
                serde_json::from_value(this.state.metadata["partitionColumns"].clone())
                    .or_fatal("read the table's partition columns")?;
            this.options.check_partition_names(&names)?;
            let mut fields = this.stored_schema()?.fields().to_vec();
            for (index, _) in this.derived_columns()?.into_iter().rev() {
                fields.remove(index);
            }
            this.schema = Some(Arc::new(Schema::new(fields)));
        }
        Ok(this)
    }

    fn stored_schema(&self) -> Result<Schema> {
        schema::parse(
            self.state.metadata["schemaString"]
                .as_str()
                .unwrap_or_default(),
        )
    }

    /// Returns the column of each derived partition field with its position in the table, ordered
    /// by position. Delta has no hidden partitioning, so an hour, day or month needs a real column.
    fn derived_columns(&self) -> Result<Vec<(usize, Field)>> {
        let derived = self
            .options
            .partitioning
            .iter()
            .filter(|by| by.is_derived());
        let mut columns: Vec<_> = derived
            .map(|by| self.derived_column(by))
            .collect::<Result<_>>()?;
        columns.sort_by_key(|(index, _)| *index);
        Ok(columns)
    }

    /// Returns the position and the column of one derived field. In a new table, the column comes
    /// last.
    fn derived_column(&self, partitioning: &PartitionField) -> Result<(usize, Field)> {
        let name = partitioning.name();
        let data_type = if partitioning.transform == Transform::Day {
            DataType::Date32
        } else {
            DataType::Utf8
        };

        if self.state.next_version == 0 {
            return Ok((usize::MAX, Field::new(name, data_type, true)));
        }
        match self.stored_schema()?.column_with_name(&name) {
            Some((index, field)) if *field.data_type() == data_type => Ok((index, field.clone())),
            _ => Err(format!("its column {name} must have the type {data_type}"))
                .or_fatal("write to the table"),
        }
    }

    /// Returns the table's latest state. Fails with a conflict if another writer has changed more
    /// than the table's files.
    async fn latest(&self) -> Result<LogState> {
        let known = &self.state;
        let latest = known
            .clone()
            .catch_up(&self.location, &self.options)
            .await?;
        let is_same = latest.offsets == known.offsets
            && latest.missing_marker == known.missing_marker
            && latest.metadata == known.metadata
            && latest.protocol == known.protocol;
        if is_same { Ok(latest) } else { Err(conflict()) }
    }

    /// Returns the actions that begin the next commit.
    fn leading_actions(&mut self, operation: Operation, offsets: &Offsets) -> Vec<Value> {
        let (name, parameters) = match operation {
            Operation::Append => ("STREAMING UPDATE", json!({"outputMode": "Append"})),
            Operation::Merge => ("MERGE", json!({})),
            Operation::Overwrite => ("WRITE", json!({"mode": "Overwrite"})),
            Operation::Compact => ("OPTIMIZE", json!({})),
        };
        let mut actions = vec![json!({"commitInfo": {
            "timestamp": now_ms(),
            "operation": name,
            "operationParameters": parameters,
            "isBlindAppend": operation == Operation::Append,
            "engineInfo": "Tailwater",
        }})];

        if self.state.next_version == 0 {
            actions.push(json!({"protocol": {"minReaderVersion": 1, "minWriterVersion": 2}}));
        }
        if let Some(metadata) = self.new_metadata.take() {
            actions.push(json!({"metaData": metadata}));
        }
        if let Some(marker) = self.options.overwrite_marker() {
            actions.push(txn_action(&marker, 0));
        }

        // Store the offsets of idle partitions too, so that `delta.setTransactionRetentionDuration`
        // does not expire them.
        for (partition, offset) in offsets {
            let app_id = format!("{}{partition}", self.state.app_prefix);
            actions.push(txn_action(&app_id, *offset));
        }
        actions
    }

    /// Writes a checkpoint if one is due, and then deletes expired log files. A table with its own
    /// retention settings is left to its owner to clean up.
    async fn maintain_log(&mut self) -> Result<()> {
        let setting = |key: &str| self.state.metadata["configuration"][key].as_str();
        let interval = setting("delta.checkpointInterval").and_then(|text| text.parse().ok());
        if self.state.next_version - self.state.checkpoint_end
            < interval.unwrap_or(CHECKPOINT_INTERVAL)
        {
            return Ok(());
        }

        // Advance `checkpoint_end` first, so that a failed checkpoint is not retried at every
        // commit.
        self.state.checkpoint_end = self.state.next_version;
        let tombstones_from_ms = match setting("delta.deletedFileRetentionDuration") {
            Some(_) => i64::MIN,
            None => now_ms() - TOMBSTONE_RETENTION_MS,
        };
        checkpoint::write(
            &self.location,
            self.state.next_version - 1,
            tombstones_from_ms,
        )
        .await?;

        match setting("delta.logRetentionDuration").or(setting("delta.enableExpiredLogCleanup")) {
            None | Some("true") => log::clean_up(&self.location, now_ms() - LOG_RETENTION_MS).await,
            Some(_) => Ok(()),
        }
    }
}

#[async_trait]
impl Committer for DeltaCommitter {
    fn offsets(&self) -> Offsets {
        self.state.offsets.clone()
    }

    fn fingerprints(&self) -> Fingerprints {
        self.fingerprints.clone()
    }

    fn set_fingerprints(&mut self, fingerprints: Fingerprints) {
        self.fingerprints = fingerprints;
    }

    fn schema(&self) -> Option<SchemaRef> {
        self.schema.clone()
    }

    async fn set_schema(&mut self, schema: SchemaRef) -> Result<()> {
        let mut fields = schema.fields().to_vec();
        for (index, field) in self.derived_columns()? {
            fields.insert(index.min(fields.len()), field.into());
        }

        let mut metadata = match &self.state.metadata {
            Value::Null => json!({
                "id": Uuid::now_v7(),
                "format": {"provider": "parquet", "options": {}},
                "partitionColumns": self.options.partition_names(),
                "configuration": {},
                "createdTime": now_ms(),
            }),
            stored => stored.clone(),
        };
        metadata["schemaString"] = schema::format(&fields.into())?.into();
        self.schema = Some(schema);
        self.new_metadata = Some(metadata);
        Ok(())
    }

    fn take_rollback(&mut self) -> Option<Rollback> {
        self.found_rollback.take()
    }

    fn key_state(&self) -> String {
        let stored = &self.state.metadata["configuration"][KEY_STATE_PROPERTY];
        stored.as_str().unwrap_or_default().to_owned()
    }

    fn set_key_state(&mut self, json: String) {
        // Write metadata only if the value changes, because new metadata conflicts with the
        // transactions of other engines. The value settles after the first few keys.
        if json != self.key_state() {
            let metadata = self
                .new_metadata
                .get_or_insert_with(|| self.state.metadata.clone());
            let mut properties = metadata["configuration"]
                .as_object()
                .cloned()
                .unwrap_or_default();
            properties.insert(KEY_STATE_PROPERTY.to_owned(), json.into());
            metadata["configuration"] = properties.into();
        }
    }

    async fn upload(&self, file: &DataFile, bytes: Bytes) -> Result<()> {
        self.location
            .put(&self.options.hive_name(file), bytes)
            .await
    }

    fn must_overwrite(&self) -> bool {
        self.state.missing_marker.is_some()
    }

    async fn files(&mut self) -> Result<(Location, Vec<Arc<StoredFile>>)> {
        self.state = self.latest().await?;
        let files = self.state.files.as_ref().ok_or_else(too_many_files)?;
        Ok((self.location.clone(), files.values().cloned().collect()))
    }

    async fn commit(&mut self, changes: FileChanges, offsets: &Offsets) -> Result<()> {
        let FileChanges {
            operation,
            added,
            removed,
        } = changes;
        let changes_data = operation != Operation::Compact;
        let append_only = self.state.metadata["configuration"]["delta.appendOnly"].as_str();
        if changes_data
            && !removed.is_empty()
            && append_only.is_some_and(|setting| setting.eq_ignore_ascii_case("true"))
        {
            return Err("the table sets delta.appendOnly").or_fatal("change or delete rows");
        }

        // Serialize the actions that are the same in every attempt.
        let leading = self.leading_actions(operation, offsets);
        let options = self.options.clone();
        let removals = removed
            .into_iter()
            .map(move |file| remove_action(&file, changes_data));
        let additions = added
            .into_iter()
            .map(move |file| add_action(&options, &file, changes_data));
        let actions = leading.into_iter().chain(removals).chain(additions);
        let lines = blocking(|| Ok(to_lines(actions))).await?;

        // Create the log's next file, and retry if another writer took that version. Only an append
        // may follow other writers' commits: any other operation depends on the files that it has
        // read.
        for _ in 0..COMMIT_ATTEMPTS_MAX {
            let latest = self.latest().await?;
            if operation != Operation::Append && latest.next_version != self.state.next_version {
                break;
            }

            // Add the fingerprints of the last records and the counts of `RESTORE` commits. The
            // counts depend on the commits of other writers.
            let sink_state = latest.sink.changes(&self.fingerprints).into_iter();
            let sink_lines = to_lines(sink_state.map(|(id, version)| txn_action(&id, version)));
            let bytes = Bytes::from([lines.as_str(), &sink_lines].concat());
            if self
                .location
                .create(&commit_name(latest.next_version), bytes.clone())
                .await?
            {
                self.found_rollback = self.found_rollback.max(latest.rollback());
                self.state = latest.with_commit(bytes).await?;
                if let Err(error) = self.maintain_log().await {
                    tracing::warn!(
                        source = self.options.source,
                        %error,
                        "Delta log maintenance failed"
                    );
                }
                return Ok(());
            }
        }
        Err(conflict())
    }
}

fn to_lines(actions: impl Iterator<Item = Value>) -> String {
    actions.map(|action| action.to_string() + "\n").collect()
}

fn txn_action(app_id: &str, version: i64) -> Value {
    json!({"txn": {"appId": app_id, "version": version, "lastUpdated": now_ms()}})
}

fn remove_action(file: &StoredFile, changes_data: bool) -> Value {
    json!({"remove": {
        "path": *file.reference,
        "deletionTimestamp": now_ms(),
        "dataChange": changes_data,
        "extendedFileMetadata": true,
        "partitionValues": Value::from_iter(file.constants.clone()),
        "size": file.size_bytes,
    }})
}

/// Returns the `add` action of a new file, with the statistics that let readers skip it.
fn add_action(options: &TableOptions, file: &DataFile, changes_data: bool) -> Value {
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
    json!({"add": {
        "path": utf8_percent_encode(&options.hive_name(file), URI_ESCAPES).to_string(),
        "partitionValues": partition,
        "size": file.size_bytes,
        "modificationTime": now_ms(),
        "dataChange": changes_data,
        "stats": stats.to_string(),
    }})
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
        (DataType::Timestamp(..), Bound::Long(micros)) => {
            time(micros.checked_add(rounding_us)?.div_euclid(1000))?.into()
        }
        (_, Bound::Int(value)) => json!(value),
        (_, Bound::Long(value)) => json!(value),
        (_, Bound::Double(value)) => json!(value),
        (_, Bound::Text(value)) => json!(value),
    })
}
