//! Commits a sink's files to an Iceberg table of format version 2
//! (<https://iceberg.apache.org/spec/>), through a REST catalog.
//!
//! The topic's offsets are a table property, because snapshots expire. A catalog cannot make a
//! commit depend on a property, so the committer loads the table, compares the offsets, and
//! requires that the main branch has not moved since. For that to be enough, every commit adds a
//! snapshot, even one without rows.
//!
//! `iceberg::Transaction` is not used. Its commit reapplies an append to whatever it finds, so a
//! stale writer would duplicate rows. The crate also never merges manifests, and its REST client
//! reads responses of any size.
//!
//! A commit's response is not trusted, because SeaweedFS 4.18 can acknowledge two simultaneous
//! commits and keep only one. The writer checks the offsets again some seconds later.

mod aws;
mod catalog;
mod listing;
mod manifests;
mod position_deletes;
mod snapshot;

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, FieldRef, Fields, Schema, SchemaRef};
use async_trait::async_trait;
use bytes::Bytes;
use iceberg::arrow::{
    arrow_schema_to_schema, arrow_schema_to_schema_auto_assign_ids, schema_to_arrow_schema,
};
use iceberg::spec::{
    self, FormatVersion, MAIN_BRANCH, PartitionSpec, SnapshotReference, SnapshotRetention,
    TableMetadata,
};
use iceberg::{TableRequirement, TableUpdate};
use parquet::arrow::PARQUET_FIELD_ID_META_KEY;
use serde::de::DeserializeOwned;
use tailwater_source::{Fingerprints, Offsets};

pub(crate) use self::catalog::RestCatalog;
use self::listing::FileListing;
use self::snapshot::SnapshotWriter;
use crate::committer::{
    COMMIT_ATTEMPTS_MAX, Committer, FileChanges, FileStore, KEY_STATE_PROPERTY, Operation,
    Rollback, SINK_STATE_FORMAT, StoredFile, TableOptions,
};
use crate::error::{OrFatal, Result, blocking, conflict};
use crate::files::DataFile;
use crate::location::{Location, StorageVariables};

/// The schema ID that stands for the schema that the same commit has added last.
const LAST_ADDED_SCHEMA: i32 = -1;
/// The table property with the version of [`SINK_STATE_FORMAT`].
const FORMAT_PROPERTY: &str = "tailwater.format-version";

/// The committer of an Iceberg table.
pub(crate) struct IcebergCommitter {
    catalog: RestCatalog,
    options: TableOptions,
    offsets: Offsets,
    fingerprints: Fingerprints,
    table: Option<OpenTable>,
    must_overwrite: bool,
    found_rollback: bool,
    /// The value of [`KEY_STATE_PROPERTY`] that commits store.
    key_state: Option<String>,
    /// The snapshot that [`Committer::files`] has listed last.
    listing: Arc<FileListing>,
}

/// The state of a table that exists.
struct OpenTable {
    location: Location,
    /// The variables with which `location` was opened.
    variables: StorageVariables,
    /// The version of the table for which the uncommitted files were written.
    metadata: Arc<TableMetadata>,
    /// The schema with field IDs, including uncommitted columns.
    schema: SchemaRef,
    last_column_id: i32,
    /// Whether the next commit must store `schema`.
    changes_schema: bool,
}

impl IcebergCommitter {
    pub(crate) async fn open(mut catalog: RestCatalog, options: TableOptions) -> Result<Self> {
        catalog.connect().await?;
        let mut this = Self {
            must_overwrite: options.overwriting_job.is_some(),
            listing: Arc::default(),
            key_state: None,
            found_rollback: false,
            catalog,
            options,
            offsets: Offsets::new(),
            fingerprints: Fingerprints::new(),
            table: None,
        };

        if let Some(metadata) = this.catalog.load().await? {
            this.offsets = this.stored_offsets(&metadata)?;
            this.fingerprints = json_property(&metadata, &this.fingerprints_property())?;
            this.must_overwrite = this.lacks_marker(&metadata);
            this.note_rollback(&metadata);
            this.use_table(metadata).await?;
        }
        Ok(this)
    }

    fn offsets_property(&self) -> String {
        format!("tailwater.offsets.{}", self.options.source)
    }

    fn fingerprints_property(&self) -> String {
        format!("tailwater.fingerprints.{}", self.options.source)
    }

    /// Notes whether another engine has rolled the table back past the sink's last commit, which
    /// removes rows but leaves the offsets. The snapshot of that commit is then no ancestor of the
    /// current one. Ancestors that have expired cannot be checked.
    fn note_rollback(&mut self, table: &TableMetadata) {
        let stored = table.properties().get(&self.sequence_property());
        let Some(sink_sequence) = stored.and_then(|text| text.parse::<i64>().ok()) else {
            return;
        };

        // Walk back from the current snapshot. If the sink's snapshot was number 7, the ancestors
        // 9, 6, 5 show a rollback. The limit guards against a cycle.
        let ancestors = std::iter::successors(table.current_snapshot(), |snapshot| {
            table.snapshot_by_id(snapshot.parent_snapshot_id()?)
        });
        let mut numbers = ancestors
            .take(table.snapshots().len())
            .map(|snapshot| snapshot.sequence_number());
        if !self.must_overwrite
            && let Some(reached) = numbers.find(|number| *number <= sink_sequence)
        {
            self.found_rollback |= reached < sink_sequence;
        }
    }

    /// Returns the property with the sequence number of the snapshot that has stored the offsets.
    fn sequence_property(&self) -> String {
        format!("tailwater.sequence-number.{}", self.options.source)
    }

    /// Returns whether this job must overwrite the table and has not done so yet. Its first commit
    /// sets a property, the *marker*, to record that.
    fn lacks_marker(&self, metadata: &TableMetadata) -> bool {
        self.options
            .overwrite_marker()
            .is_some_and(|key| !metadata.properties().contains_key(&key))
    }

    fn stored_offsets(&self, metadata: &TableMetadata) -> Result<Offsets> {
        check_format(metadata.properties())?;
        json_property(metadata, &self.offsets_property())
    }

    /// Adopts this version of the table for further rows. The offsets stay unchanged, so a commit
    /// still detects another writer.
    async fn use_table(&mut self, metadata: TableMetadata) -> Result<()> {
        if metadata.format_version() != FormatVersion::V2 {
            return Err(format!(
                "it has format {}, and sinks support v2",
                metadata.format_version()
            ))
            .or_fatal("write to the table");
        }

        // Compare the table's partition fields with the sink's, by source column and transform.
        let schema = metadata.current_schema();
        let name = |field: &spec::PartitionField| {
            let column = schema.name_by_field_id(field.source_id).unwrap_or_default();
            let mut known = self.options.partitioning.iter();
            match known.find(|by| by.column == column && by.transform == field.transform) {
                Some(by) => by.name(),
                None => format!("{}({column})", field.transform),
            }
        };
        let fields = metadata.default_partition_spec().fields();
        let names: Vec<_> = fields.iter().map(name).collect();
        self.options.check_partition_names(&names)?;

        self.table = Some(OpenTable {
            location: Location::open(metadata.location(), &self.catalog.variables).await?,
            variables: self.catalog.variables.clone(),
            schema: schema_to_arrow_schema(schema)
                .or_fatal("read the table's schema")?
                .into(),
            last_column_id: metadata.last_column_id(),
            changes_schema: false,
            metadata: Arc::new(metadata),
        });
        Ok(())
    }

    /// Fetches the field IDs and schema ID that the catalog has assigned.
    async fn reload(&mut self) -> Result<()> {
        let metadata = self.catalog.load().await?.ok_or_else(conflict)?;
        self.use_table(metadata).await
    }

    async fn create_table(&mut self, schema: &Schema) -> Result<()> {
        const CREATING: &str = "create the table";
        let schema = arrow_schema_to_schema_auto_assign_ids(schema).or_fatal(CREATING)?;
        let mut spec = PartitionSpec::builder(schema.clone());
        for by in &self.options.partitioning {
            spec = spec
                .add_partition_field(&by.column, by.name(), by.transform)
                .or_fatal(CREATING)?;
        }
        self.catalog
            .create(schema, spec.build().or_fatal(CREATING)?.into_unbound())
            .await?;
        self.reload().await
    }

    /// Reopens the table's location if the catalog has issued (*vended*) new temporary credentials
    /// for it.
    async fn use_vended_credentials(&mut self) -> Result<()> {
        let variables = &self.catalog.variables;
        if let Some(table) = self
            .table
            .as_mut()
            .filter(|table| table.variables != *variables)
        {
            table.location = Location::open(table.metadata.location(), variables).await?;
            table.variables.clone_from(variables);
        }
        Ok(())
    }

    /// Loads the table. Fails with a conflict if another writer has changed more than its files.
    async fn latest(&mut self) -> Result<Arc<TableMetadata>> {
        let latest = Arc::new(self.catalog.load().await?.ok_or_else(conflict)?);
        self.use_vended_credentials().await?;
        self.note_rollback(&latest);

        let known = &self.table.as_ref().ok_or_else(conflict)?.metadata;
        let is_same = layout_requirements(known) == layout_requirements(&latest)
            && latest.location() == known.location()
            && latest.format_version() == FormatVersion::V2
            && self.lacks_marker(&latest) == self.must_overwrite
            && self.stored_offsets(&latest)? == self.offsets;
        if is_same { Ok(latest) } else { Err(conflict()) }
    }

    /// Makes one attempt to commit. Returns `false` if another commit came between loading the
    /// table and updating it.
    async fn try_commit(&mut self, changes: &FileChanges, offsets: &Offsets) -> Result<bool> {
        let latest = self.latest().await?;

        // Only an append may follow other writers' commits. Any other operation depends on the
        // files that it has listed.
        if changes.operation != Operation::Append
            && latest.current_snapshot_id() != self.listing.snapshot_id
        {
            return Err(conflict());
        }

        // The catalog must reject the commit if the table changes from here on.
        let table = self.table.as_ref().ok_or_else(conflict)?;
        let mut requirements = layout_requirements(&latest);
        requirements.push(TableRequirement::RefSnapshotIdMatch {
            r#ref: MAIN_BRANCH.to_owned(),
            snapshot_id: latest.current_snapshot_id(),
        });

        let mut updates = Vec::new();
        let mut schema = latest.current_schema().clone();
        let changes_schema = table.changes_schema;
        if changes_schema {
            schema = next_schema(&latest, &table.schema)
                .or_fatal("change the table's columns")?
                .into();
            updates.extend([
                TableUpdate::AddSchema {
                    schema: schema.as_ref().clone(),
                },
                TableUpdate::SetCurrentSchema {
                    schema_id: LAST_ADDED_SCHEMA,
                },
            ]);
        }

        // Write the snapshot, make it the head of the main branch, and store the offsets with it.
        let writer = SnapshotWriter::new(table.location.clone(), latest.clone(), schema);
        let snapshot = Box::pin(writer.write(changes, &self.listing)).await?;
        let reference = SnapshotReference::new(
            snapshot.snapshot_id(),
            SnapshotRetention::branch(None, None, None),
        );
        let properties = self.commit_properties(offsets, snapshot.sequence_number())?;
        updates.extend([
            TableUpdate::AddSnapshot { snapshot },
            TableUpdate::SetSnapshotRef {
                ref_name: MAIN_BRANCH.to_owned(),
                reference,
            },
            TableUpdate::SetProperties {
                updates: properties,
            },
        ]);

        // Expire old snapshots in the same commit.
        let (expired, latest) = blocking(move || Ok((snapshot::expired(&latest)?, latest))).await?;
        if !expired.is_empty() {
            updates.push(TableUpdate::RemoveSnapshots {
                snapshot_ids: expired.iter().map(|old| old.snapshot_id()).collect(),
            });
        }

        if !self.catalog.commit(requirements, updates).await? {
            return Ok(false);
        }

        // The commit has taken effect, so a failure to clean up is only logged.
        self.offsets = offsets.clone();
        self.must_overwrite = false;
        if let Err(error) = manifests::delete_expired(&table.location, &latest, &expired).await {
            tracing::warn!(source = self.options.source, %error, "deleting expired files failed");
        }
        if changes_schema {
            self.reload().await?;
        }
        Ok(true)
    }

    /// Returns the table properties that a commit sets. `sequence_number` is that of its snapshot.
    fn commit_properties(
        &self,
        offsets: &Offsets,
        sequence_number: i64,
    ) -> Result<HashMap<String, String>> {
        let offsets = serde_json::to_string(offsets).or_fatal("encode the offsets")?;
        let fingerprints =
            serde_json::to_string(&self.fingerprints).or_fatal("encode the fingerprints")?;
        let mut properties = HashMap::from([
            (self.offsets_property(), offsets),
            (self.fingerprints_property(), fingerprints),
            (self.sequence_property(), sequence_number.to_string()),
        ]);

        if let Some(marker) = self.options.overwrite_marker() {
            properties.insert(marker, true.to_string());
        }
        if let Some(key_state) = &self.key_state {
            properties.insert(KEY_STATE_PROPERTY.to_owned(), key_state.clone());
        }
        Ok(properties)
    }
}

#[async_trait]
impl Committer for IcebergCommitter {
    fn offsets(&self) -> Offsets {
        self.offsets.clone()
    }

    fn fingerprints(&self) -> Fingerprints {
        self.fingerprints.clone()
    }

    fn set_fingerprints(&mut self, fingerprints: Fingerprints) {
        self.fingerprints = fingerprints;
    }

    fn schema(&self) -> Option<SchemaRef> {
        self.table.as_ref().map(|table| table.schema.clone())
    }

    async fn set_schema(&mut self, schema: SchemaRef) -> Result<()> {
        match &mut self.table {
            Some(table) => {
                table.changes_schema = true;
                table.schema = Arc::new(Schema::new(with_ids(
                    schema.fields(),
                    &mut table.last_column_id,
                )))
            }
            None => self.create_table(&schema).await?,
        }
        Ok(())
    }

    fn take_rollback(&mut self) -> Option<Rollback> {
        std::mem::take(&mut self.found_rollback).then_some(Rollback::Certain)
    }

    fn key_state(&self) -> String {
        let table = self.table.as_ref();
        let stored = table.and_then(|table| table.metadata.properties().get(KEY_STATE_PROPERTY));
        stored.cloned().unwrap_or_default()
    }

    fn set_key_state(&mut self, json: String) {
        self.key_state = Some(json);
    }

    async fn renew_credentials(&mut self) -> Result<()> {
        if self.catalog.has_old_credentials() {
            self.catalog.load().await?;
        }
        self.use_vended_credentials().await
    }

    async fn upload(&self, file: &DataFile, bytes: Bytes) -> Result<()> {
        self.table
            .as_ref()
            .ok_or_else(conflict)?
            .location
            .put(&snapshot::data_name(file), bytes)
            .await
    }

    fn must_overwrite(&self) -> bool {
        self.must_overwrite
    }

    fn deletes_rows(&self) -> bool {
        self.options.deletes_rows
    }

    fn store(&self) -> Option<FileStore> {
        Some(FileStore {
            location: self.table.as_ref()?.location.clone(),
            options: self.options.clone(),
            naming: |_, file| snapshot::data_name(file),
            // A table bucket may reject files outside `data` and `metadata`.
            private_directory: "data/_tailwater",
        })
    }

    async fn files(&mut self) -> Result<(Location, Vec<Arc<StoredFile>>)> {
        let latest = self.latest().await?;
        let location = &self.table.as_ref().ok_or_else(conflict)?.location;
        self.listing = Box::pin(self.listing.refresh(location, &latest)).await?;
        Ok((location.clone(), self.listing.stored_files()))
    }

    async fn commit(&mut self, changes: FileChanges, offsets: &Offsets) -> Result<()> {
        for _ in 0..COMMIT_ATTEMPTS_MAX {
            if self.try_commit(&changes, offsets).await? {
                return Ok(());
            }
        }
        Err(conflict())
    }

    async fn verify(&mut self) -> Result<()> {
        let latest = self.catalog.load().await?.ok_or_else(conflict)?;
        if self.stored_offsets(&latest)? == self.offsets {
            Ok(())
        } else {
            Err(conflict())
        }
    }
}

/// Fails if a table's properties have a sink's state of a newer format.
fn check_format(properties: &HashMap<String, String>) -> Result<()> {
    if let Some(text) = properties.get(FORMAT_PROPERTY) {
        let version = text.parse::<u32>();
        let version = version.or_fatal(&format!("read table property {FORMAT_PROPERTY}"))?;
        SINK_STATE_FORMAT.check(version)?;
    }
    Ok(())
}

/// Parses a property that holds a JSON object. A missing property counts as an empty object.
fn json_property<T: DeserializeOwned>(table: &TableMetadata, key: &str) -> Result<T> {
    serde_json::from_str(table.properties().get(key).map_or("{}", String::as_str))
        .or_fatal(&format!("read table property {key}"))
}

/// Returns what must not change between writing files and committing them.
fn layout_requirements(table: &TableMetadata) -> Vec<TableRequirement> {
    vec![
        TableRequirement::UuidMatch { uuid: table.uuid() },
        TableRequirement::CurrentSchemaIdMatch {
            current_schema_id: table.current_schema_id(),
        },
        TableRequirement::LastAssignedFieldIdMatch {
            last_assigned_field_id: table.last_column_id(),
        },
        TableRequirement::DefaultSpecIdMatch {
            default_spec_id: table.default_partition_spec_id(),
        },
    ]
}

/// Converts `columns`, which have field IDs, to the table's next schema.
fn next_schema(table: &TableMetadata, columns: &Schema) -> iceberg::Result<spec::Schema> {
    let last_id = table
        .schemas_iter()
        .map(|schema| schema.schema_id())
        .max()
        .unwrap_or(0);
    let builder = arrow_schema_to_schema(columns)?
        .into_builder()
        .with_schema_id(last_id.saturating_add(1));
    builder
        .with_identifier_field_ids(table.current_schema().identifier_field_ids())
        .build()
}

/// Assigns the next field ID to each field that has none, at any depth.
fn with_ids(fields: &Fields, last_id: &mut i32) -> Fields {
    fields.iter().map(|field| with_id(field, last_id)).collect()
}

fn with_id(field: &Field, last_id: &mut i32) -> FieldRef {
    let mut field = with_child_ids(field, last_id);
    field
        .metadata_mut()
        .entry(PARQUET_FIELD_ID_META_KEY.to_owned())
        .or_insert_with(|| {
            *last_id = last_id.saturating_add(1);
            last_id.to_string()
        });
    field.into()
}

fn with_child_ids(field: &Field, last_id: &mut i32) -> Field {
    field.clone().with_data_type(match field.data_type() {
        DataType::Struct(fields) => DataType::Struct(with_ids(fields, last_id)),
        DataType::List(item) => DataType::List(with_id(item, last_id)),
        // A map's entry struct exists only in Arrow, so only the key and the value get IDs.
        DataType::Map(entries, is_sorted) => {
            DataType::Map(with_child_ids(entries, last_id).into(), *is_sorted)
        }
        primitive => primitive.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sink_state_of_a_newer_format_is_rejected() {
        assert!(check_format(&HashMap::new()).is_ok());

        let newer = HashMap::from([(FORMAT_PROPERTY.to_owned(), "2".to_owned())]);
        let error = check_format(&newer).unwrap_err();
        assert!(error.to_string().contains("format version 2"), "{error}");
    }
}
