//! Writes the Iceberg snapshot for a sink's commit, and chooses the old snapshots to expire.
//!
//! A snapshot has one *manifest list*, which names *manifests*, which in turn list the data files.
//!
//! [`SnapshotWriter::write`] writes manifests for the added files, and rewrites the manifests that
//! list a removed file. The new manifest list names these together with the unchanged manifests.
//! The snapshot takes effect only when the catalog accepts it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use tailwater_client::now_ms;

use iceberg::io::FileIO;
use iceberg::spec::{
    DataContentType, DataFileBuilder, DataFileFormat, Datum, Literal, ManifestContentType,
    ManifestFile, ManifestListWriter, ManifestWriter, ManifestWriterBuilder, Operation, SchemaRef,
    Snapshot, SnapshotRef, Summary, TableMetadata,
};
use tokio::runtime::Handle;
use uuid::Uuid;

use super::manifests;
use crate::committer::{self, FileChanges, StoredFile};
use crate::error::{OrFatal, Result, blocking};
use crate::files::{Bound, Bounds, DataFile};
use crate::location::Location;
use crate::partitioning::PartitionValue;

/// Once a table has this many small manifests, the next commit merges them. Otherwise their number
/// would grow with every commit.
const MERGED_MANIFESTS: usize = 50;
const SMALL_MANIFEST_FILES_MAX: u32 = 200;
/// The number of added files in one manifest.
const MANIFEST_FILES_MAX: usize = 1000;
/// The number of snapshots that are kept, unless the table sets
/// `history.expire.min-snapshots-to-keep`.
const SNAPSHOTS_KEPT: usize = 100;
const EXPIRED_PER_COMMIT_MAX: usize = 100;
/// The entry in a snapshot's summary that marks it as a sink's.
const ENGINE_KEY: &str = "engine-name";
const ENGINE_NAME: &str = "tailwater";
/// Makes a manifest entry inherit the sequence number of its snapshot.
const INHERITED_SEQUENCE_NUMBER: i64 = -1;
const WRITING: &str = "write an Iceberg manifest";

pub(super) fn data_name(file: &DataFile) -> String {
    format!("data/{}.parquet", file.id)
}

/// Returns whether [`data_name`] can have returned `name`.
pub(super) fn is_data_name(name: &str) -> bool {
    let id = name
        .strip_prefix("data/")
        .and_then(|rest| rest.strip_suffix(".parquet"));
    id.is_some_and(|id| Uuid::parse_str(id).is_ok_and(|id| id.get_version_num() == 7))
}

/// The writer of one snapshot's metadata files.
#[derive(Clone)]
pub(super) struct SnapshotWriter {
    id: i64,
    location: Location,
    table: Arc<TableMetadata>,
    schema: SchemaRef,
    /// The storage in which the `iceberg` crate encodes files before they are uploaded.
    memory: FileIO,
}

impl SnapshotWriter {
    pub(super) fn new(location: Location, table: Arc<TableMetadata>, schema: SchemaRef) -> Self {
        // Derive a positive snapshot ID from a new UUID.
        let (high, low) = Uuid::now_v7().as_u64_pair();
        Self {
            id: (high ^ low).cast_signed() & i64::MAX,
            location,
            table,
            schema,
            memory: FileIO::new_with_memory(),
        }
    }

    /// Writes a snapshot that applies `changes` to the current one.
    pub(super) async fn write(&self, changes: &FileChanges) -> Result<Snapshot> {
        let id = self.id;
        let parent = self.table.current_snapshot_id();
        let sequence_number = self.table.next_sequence_number();

        // List the added files in new manifests, and keep or rewrite the existing ones.
        let mut manifests = Vec::new();
        for files in changes.added.chunks(MANIFEST_FILES_MAX) {
            let mut writer = self.new_manifest(self.table.default_partition_spec_id())?;
            let this = self.clone();
            let files = files.to_vec();
            let add = move || {
                for file in &files {
                    writer
                        .add_file(this.describe(file)?, INHERITED_SEQUENCE_NUMBER)
                        .or_fatal(WRITING)?;
                }
                Ok(writer)
            };
            manifests.push(self.finish_manifest(blocking(add).await?).await?);
        }
        manifests.extend(self.existing_manifests(&changes.removed).await?);

        // Write the manifest list.
        let url = self
            .location
            .url_of(&format!("metadata/snap-{id}-0-{}.avro", Uuid::now_v7()));
        let output = self.memory.new_output(&url).or_fatal(WRITING)?;
        encode(async move {
            let mut list =
                ManifestListWriter::v2(output.writer().await?, id, parent, sequence_number);
            list.add_manifests(manifests.into_iter())?;
            list.close().await
        })
        .await?;
        self.upload(&url).await?;

        Ok(Snapshot::builder()
            .with_snapshot_id(id)
            .with_parent_snapshot_id(parent)
            .with_sequence_number(sequence_number)
            .with_timestamp_ms(now_ms().max(self.table.last_updated_ms()))
            .with_manifest_list(url)
            .with_summary(self.summary(changes))
            .with_schema_id(self.schema.schema_id())
            .build())
    }

    /// Returns the current manifests, with replacements for the manifests that list `removed`
    /// files.
    async fn existing_manifests(&self, removed: &[Arc<StoredFile>]) -> Result<Vec<ManifestFile>> {
        let Some(parent) = self.table.current_snapshot() else {
            return Ok(Vec::new());
        };
        let affected: BTreeSet<_> = removed.iter().map(|file| &*file.reference).collect();
        let urls: BTreeSet<_> = removed
            .iter()
            .map(|file| self.location.url_of(&file.name))
            .collect();

        let mut replaced = Vec::new();
        let mut unchanged = Vec::new();
        for manifest in manifests::read_list(&self.location, parent).await? {
            if affected.contains(manifest.manifest_path.as_str()) {
                replaced.push(self.copy_manifests(&[manifest], &urls).await?);
            } else if manifests::has_live_files(&manifest) {
                unchanged.push(manifest);
            }
        }
        replaced.extend(self.merge_small_manifests(unchanged).await?);
        Ok(replaced)
    }

    /// Copies the live entries of manifests with one partition spec, and marks the files with the
    /// `removed` URLs as deleted. Entries keep their sequence numbers, which decide what delete
    /// files apply to.
    async fn copy_manifests(
        &self,
        sources: &[ManifestFile],
        removed: &BTreeSet<String>,
    ) -> Result<ManifestFile> {
        let mut writer = self.new_manifest(sources[0].partition_spec_id)?;
        for source in sources {
            let manifest = manifests::read(&self.location, source).await?;
            for entry in manifest.entries().iter().filter(|entry| entry.is_alive()) {
                let file = entry.data_file.clone();

                // An entry without its own numbers inherits those of its manifest.
                let id = entry.snapshot_id.unwrap_or(source.added_snapshot_id);
                let sequence = entry.sequence_number.unwrap_or(source.sequence_number);
                let file_sequence = entry.file_sequence_number.or(Some(source.sequence_number));
                if removed.contains(entry.file_path()) {
                    writer
                        .add_delete_file(file, sequence, file_sequence)
                        .or_fatal(WRITING)?;
                } else {
                    writer
                        .add_existing_file(file, id, sequence, file_sequence)
                        .or_fatal(WRITING)?;
                }
            }
        }
        self.finish_manifest(writer).await
    }

    /// Returns `list` with its oldest small manifests merged into one, if there are enough of them.
    async fn merge_small_manifests(&self, list: Vec<ManifestFile>) -> Result<Vec<ManifestFile>> {
        let is_small = |manifest: &ManifestFile| {
            let files = manifest
                .added_files_count
                .zip(manifest.existing_files_count);
            manifest.content == ManifestContentType::Data
                && manifest.partition_spec_id == self.table.default_partition_spec_id()
                && files.is_some_and(|(added, existing)| {
                    added.saturating_add(existing) <= SMALL_MANIFEST_FILES_MAX
                })
        };

        let (mut small, mut manifests): (Vec<_>, Vec<_>) = list.into_iter().partition(is_small);
        if let Some(start) = small.len().checked_sub(MERGED_MANIFESTS) {
            let oldest = small.split_off(start);
            small.push(self.copy_manifests(&oldest, &BTreeSet::new()).await?);
        }
        small.append(&mut manifests);
        Ok(small)
    }

    fn new_manifest(&self, spec_id: i32) -> Result<ManifestWriter> {
        let output = self
            .memory
            .new_output(
                self.location
                    .url_of(&format!("metadata/{}-m0.avro", Uuid::now_v7())),
            )
            .or_fatal(WRITING)?;
        let spec = self
            .table
            .partition_spec_by_id(spec_id)
            .ok_or("unknown partition spec");
        let spec = spec.or_fatal(WRITING)?.as_ref().clone();
        Ok(
            ManifestWriterBuilder::new(output, Some(self.id), self.schema.clone(), spec)
                .build_v2_data(),
        )
    }

    async fn finish_manifest(&self, writer: ManifestWriter) -> Result<ManifestFile> {
        let manifest = encode(writer.write_manifest_file()).await?;
        self.upload(&manifest.manifest_path).await?;
        Ok(manifest)
    }

    /// Copies an encoded file from memory to the table's location.
    async fn upload(&self, url: &str) -> Result<()> {
        let bytes = self
            .memory
            .new_input(url)
            .or_fatal(WRITING)?
            .read()
            .await
            .or_fatal(WRITING)?;
        self.location.put(self.location.name_of(url)?, bytes).await
    }

    /// Returns the manifest's description of a new file.
    fn describe(&self, file: &DataFile) -> Result<iceberg::spec::DataFile> {
        use PartitionValue::{Boolean, Day, Hour, Int, Long, Month, Null, Text};
        let partition = file.partition.iter().map(|value| match value {
            Null => None,
            Boolean(value) => Some(Literal::bool(*value)),
            Int(value) | Hour(value) | Day(value) | Month(value) => Some(Literal::int(*value)),
            Long(value) => Some(Literal::long(*value)),
            Text(value) => Some(Literal::string(value)),
        });

        // Iceberg stores a column's statistics under its field ID.
        let mut value_counts = HashMap::new();
        let mut null_counts = HashMap::new();
        let mut lower_bounds = HashMap::new();
        let mut upper_bounds = HashMap::new();
        for column in &file.columns {
            let Some(field) = self.schema.as_struct().field_by_name(column.field.name()) else {
                continue;
            };
            value_counts.insert(field.id, file.rows);
            null_counts.insert(field.id, column.nulls);
            if let Some(Bounds { lower, upper }) = &column.bounds {
                lower_bounds.insert(field.id, datum(lower));
                upper_bounds.insert(field.id, datum(upper));
            }
        }

        let spec = self.table.default_partition_spec();
        DataFileBuilder::default()
            .content(DataContentType::Data)
            .file_format(DataFileFormat::Parquet)
            .file_path(self.location.url_of(&data_name(file)))
            .partition_spec_id(spec.spec_id())
            .partition(partition.collect())
            .record_count(file.rows)
            .file_size_in_bytes(file.size_bytes)
            .value_counts(value_counts)
            .null_value_counts(null_counts)
            .lower_bounds(lower_bounds)
            .upper_bounds(upper_bounds)
            .build()
            .or_fatal(WRITING)
    }

    /// Returns the snapshot's summary: what it adds and removes, and the table's new totals.
    fn summary(&self, changes: &FileChanges) -> Summary {
        let FileChanges { added, removed, .. } = changes;
        let added_rows: u64 = added.iter().map(|file| file.rows).sum();
        let added_bytes: u64 = added.iter().map(|file| file.size_bytes).sum();
        let removed_rows = removed
            .iter()
            .map(|file| file.rows)
            .fold(0, u64::saturating_add);
        let removed_bytes = removed
            .iter()
            .map(|file| file.size_bytes)
            .fold(0, u64::saturating_add);

        // Each row has a counter's name, the prefix of the key for its decrease, the amount added
        // and the amount removed.
        let counters = [
            (
                "data-files",
                "deleted",
                added.len() as u64,
                removed.len() as u64,
            ),
            ("records", "deleted", added_rows, removed_rows),
            ("files-size", "removed", added_bytes, removed_bytes),
            ("delete-files", "removed", 0, 0),
            ("position-deletes", "removed", 0, 0),
            ("equality-deletes", "removed", 0, 0),
        ];
        let mut properties = vec![(ENGINE_KEY.to_owned(), ENGINE_NAME.to_owned())];
        for (name, verb, increase, decrease) in counters {
            let total_key = format!("total-{name}");
            if let Some(previous) = self.previous_total(&total_key) {
                let total = increase.saturating_add(previous).saturating_sub(decrease);
                properties.push((total_key, total.to_string()));
            }
            if increase > 0 {
                properties.push((format!("added-{name}"), increase.to_string()));
            }
            if decrease > 0 {
                properties.push((format!("{verb}-{name}"), decrease.to_string()));
            }
        }

        Summary {
            operation: match changes.operation {
                committer::Operation::Compact => Operation::Replace,
                _ if changes.removed.is_empty() => Operation::Append,
                _ => Operation::Overwrite,
            },
            additional_properties: properties.into_iter().collect(),
        }
    }

    /// Returns a total from the current snapshot's summary, or `None` if its writer has omitted it.
    fn previous_total(&self, key: &str) -> Option<u64> {
        match self.table.current_snapshot() {
            Some(parent) => parent
                .summary()
                .additional_properties
                .get(key)?
                .parse()
                .ok(),
            None => Some(0),
        }
    }
}

/// Runs an encoder that is asynchronous only in name, because it writes to memory.
fn encode<T: Send + 'static>(
    encoder: impl Future<Output = iceberg::Result<T>> + Send + 'static,
) -> impl Future<Output = Result<T>> {
    blocking(|| Handle::current().block_on(encoder).or_fatal(WRITING))
}

/// Converts a bound. In a manifest, a date is encoded like an `int` and a timestamp like a `long`.
fn datum(bound: &Bound) -> Datum {
    match bound {
        Bound::Int(value) => Datum::int(*value),
        Bound::Long(value) => Datum::long(*value),
        Bound::Double(value) => Datum::double(*value),
        Bound::Text(value) => Datum::string(value),
    }
}

/// Returns whether a sink has made the snapshot.
pub(super) fn is_own(snapshot: &Snapshot) -> bool {
    snapshot
        .summary()
        .additional_properties
        .get(ENGINE_KEY)
        .is_some_and(|name| name == ENGINE_NAME)
}

/// Returns the old snapshots that sinks have made and that no tag or branch points to.
pub(super) fn expired(table: &TableMetadata) -> Result<Vec<SnapshotRef>> {
    let property = |key: &str| table.properties().get(key);
    let kept = property("history.expire.min-snapshots-to-keep")
        .and_then(|text| text.parse().ok())
        .unwrap_or(SNAPSHOTS_KEPT);
    let age_ms: Option<i64> =
        property("history.expire.max-snapshot-age-ms").and_then(|text| text.parse().ok());
    if table.snapshots().len() < kept
        || property("gc.enabled").is_some_and(|value| value.eq_ignore_ascii_case("false"))
    {
        return Ok(Vec::new());
    }

    // Find the snapshots that tags and branches point to. `TableMetadata` has no accessor for all
    // references, so read them from its JSON.
    let json = serde_json::to_value(table).or_fatal("read the table's references")?;
    let references = json["refs"].as_object().into_iter().flatten();
    let referenced: BTreeSet<_> = references
        .filter_map(|(_, reference)| reference["snapshot-id"].as_i64())
        .collect();

    // Consider the oldest snapshots beyond the number to keep.
    let mut snapshots: Vec<_> = table.snapshots().cloned().collect();
    snapshots.sort_by_key(|snapshot| snapshot.sequence_number());
    // The commit adds one more snapshot.
    snapshots.truncate(snapshots.len() + 1 - kept);
    snapshots.retain(|snapshot| {
        is_own(snapshot)
            && !referenced.contains(&snapshot.snapshot_id())
            && age_ms.is_none_or(|age_ms| snapshot.timestamp_ms() < now_ms().saturating_sub(age_ms))
    });
    snapshots.truncate(EXPIRED_PER_COMMIT_MAX);
    Ok(snapshots)
}
