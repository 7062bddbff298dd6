//! Commits a sink's files to a Delta Lake table
//! (<https://github.com/delta-io/delta/blob/master/PROTOCOL.md>).
//!
//! A commit is a create-only put of the next numbered file in `_delta_log`, so only one of two
//! writers succeeds. The file is a list of JSON *actions*. `add` and `remove` actions name data
//! files, and a `txn` action for each partition of the topic holds the next offset.
//!
//! A *derived* column is the hour, day or month of a time, by which the table is partitioned. The
//! *marker* is a `txn` action that says that a sink in overwrite mode has replaced the table's
//! rows.
//!
//! We write the log ourselves, because `deltalake-core` and `delta_kernel` each bring aws-lc and
//! another version of Arrow.

pub(crate) mod checkpoint;
mod deletion_vectors;
mod file_actions;
mod listing;
pub(crate) mod log;
mod protocol;
pub(crate) mod schema;
mod sink_state;

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use async_trait::async_trait;
use bytes::Bytes;
use iceberg::spec::Transform;
use serde_json::{Value, json};
use tailwater_client::now_ms;
use tailwater_source::{Fingerprints, Offsets};
use uuid::Uuid;

use self::file_actions::FileActions;
use self::listing::FileListing;
use self::log::{LogState, commit_name};
use crate::committer::{
    COMMIT_ATTEMPTS_MAX, Committer, FileChanges, FileStore, KEY_STATE_PROPERTY, Operation,
    Rollback, StoredFile, TableOptions, too_many_files,
};
use crate::error::{OrFatal, Result, blocking, conflict};
use crate::files::DataFile;
use crate::location::Location;
use crate::partitioning::PartitionField;

/// The number of commits between checkpoints, unless the table sets `delta.checkpointInterval`.
const CHECKPOINT_INTERVAL: u64 = 50;
const DAY_MS: i64 = 86_400_000;
/// Delta Lake's default retention periods.
const TOMBSTONE_RETENTION_MS: i64 = 7 * DAY_MS;
const LOG_RETENTION_MS: i64 = 30 * DAY_MS;
/// The table property that allows writers to add deletion vectors.
const ENABLE_VECTORS: &str = "delta.enableDeletionVectors";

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
    listing: FileListing,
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
            listing: FileListing::default(),
        };

        // Check that the sink can write to an existing table, and hide its derived columns.
        if this.state.next_version > 0 {
            protocol::check(&this.state.protocol)?;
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

    /// Lets the next schema be any other, as for a new table. Its commit must remove all files.
    pub(crate) fn forget_schema(&mut self) {
        self.schema = None;
    }

    fn stored_schema(&self) -> Result<Schema> {
        let text = self.state.metadata["schemaString"].as_str();
        if self.options.is_staging {
            schema::parse_staged(text.unwrap_or_default())
        } else {
            schema::parse(text.unwrap_or_default())
        }
    }

    /// Returns whether a table property is `true`.
    fn is_enabled(&self, property: &str) -> bool {
        let setting = self.state.metadata["configuration"][property].as_str();
        setting.is_some_and(|text| text.eq_ignore_ascii_case("true"))
    }

    /// Returns the features that the table must have after the next commit.
    fn required_features(&self) -> Vec<&'static str> {
        let mut features = Vec::new();
        if self.deletes_rows() {
            features.push(protocol::DELETION_VECTORS);
        }
        if self
            .schema
            .as_deref()
            .is_some_and(schema::has_local_timestamps)
        {
            features.push(protocol::TIMESTAMP_NTZ);
        }
        features
    }

    /// Notes the rows of the vectors that the last commit has written, so that they are not read
    /// back.
    fn remember_vectors(&mut self, changes: &FileChanges) {
        let Some(files) = &self.state.files else {
            return;
        };
        for deletes in &changes.deletes {
            if let Some(file) = files.get(&deletes.file.name) {
                let rows = &deletes.file.deleted | &deletes.rows;
                self.listing.remember(file, &rows);
            }
        }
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

        if let Some(upgraded) = protocol::upgraded(&self.state.protocol, &self.required_features())
        {
            actions.push(json!({"protocol": upgraded}));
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
        if self.state.next_version == 0 && self.options.deletes_rows {
            metadata["configuration"][ENABLE_VECTORS] = "true".into();
        }
        metadata["schemaString"] = if self.options.is_staging {
            schema::format_staged(&Schema::new(fields))?.into()
        } else {
            schema::format(&fields.into())?.into()
        };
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

    /// An existing table gets deletion vectors only if it enables them, because they lock out the
    /// readers that lack them.
    fn deletes_rows(&self) -> bool {
        let is_allowed = self.is_enabled(ENABLE_VECTORS)
            && protocol::has_feature(&self.state.protocol, protocol::DELETION_VECTORS);
        self.options.deletes_rows && (is_allowed || self.state.next_version == 0)
    }

    fn store(&self) -> Option<FileStore> {
        Some(FileStore {
            location: self.location.clone(),
            options: self.options.clone(),
            naming: TableOptions::hive_name,
            private_directory: "_tailwater",
        })
    }

    async fn files(&mut self) -> Result<(Location, Vec<Arc<StoredFile>>)> {
        self.state = self.latest().await?;
        let files = self.state.files.as_ref().ok_or_else(too_many_files)?;
        let stored = self.listing.list(&self.location, files).await?;
        Ok((self.location.clone(), stored))
    }

    async fn commit(&mut self, changes: FileChanges, offsets: &Offsets) -> Result<()> {
        let operation = changes.operation;
        let removes_rows = !changes.removed.is_empty() || !changes.deletes.is_empty();
        if removes_rows && operation != Operation::Compact && self.is_enabled("delta.appendOnly") {
            return Err("the table sets delta.appendOnly").or_fatal("change or delete rows");
        }

        // Serialize the actions that are the same in every attempt, and store the new vectors.
        let leading = self.leading_actions(operation, offsets);
        let options = self.options.clone();
        let files = self.state.files.clone().unwrap_or_default();
        let serializing = blocking(move || {
            let new = FileActions::new(&changes, &files, &options)?;
            let lines = to_lines(leading.into_iter().chain(new.actions));
            Ok((lines, new.vector_file, changes))
        });
        let (lines, vector_file, changes) = serializing.await?;
        vector_file.upload(&self.location).await?;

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
                self.remember_vectors(&changes);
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
