//! Writes the Iceberg snapshot for a sink's commit, and chooses the old snapshots to expire.
//!
//! A snapshot has one *manifest list*, which names *manifests*, which in turn list the data files
//! and the delete files.
//!
//! [`SnapshotWriter::write`] writes manifests for the added files, and rewrites the manifests that
//! list a removed file. The new manifest list names these together with the unchanged manifests.
//! The snapshot takes effect only when the catalog accepts it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use iceberg::io::FileIO;
use iceberg::spec::{
    DataContentType, DataFileBuilder, DataFileFormat, Datum, Literal, ManifestContentType,
    ManifestFile, ManifestListWriter, ManifestWriter, ManifestWriterBuilder, Operation, SchemaRef,
    Snapshot, SnapshotRef, Struct, Summary, TableMetadata,
};
use parquet::arrow::PARQUET_FIELD_ID_META_KEY;
use tailwater_client::now_ms;
use tokio::runtime::Handle;
use uuid::Uuid;

use super::listing::{FileListing, ListedFile};
use super::manifests;
use super::position_deletes::{self, DeletePlan};
use crate::committer::{self, FileChanges};
use crate::error::{OrFatal, Result, blocking};
use crate::files::{Bound, Bounds, DataFile};
use crate::location::{CONCURRENT_REQUESTS, Location};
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
/// The end of a manifest's name, after its UUID.
const MANIFEST_SUFFIX: &str = "-m0.avro";
const WRITING: &str = "write an Iceberg manifest";

pub(super) fn data_name(file: &DataFile) -> String {
    format!("data/{}.parquet", file.id)
}

/// Returns whether `name` is one of a sink's: a UUID of version 7 between `prefix` and `suffix`.
fn is_own_name(name: &str, prefix: &str, suffix: &str) -> bool {
    let id = name
        .strip_prefix(prefix)
        .and_then(|rest| rest.strip_suffix(suffix));
    id.is_some_and(|id| Uuid::parse_str(id).is_ok_and(|id| id.get_version_num() == 7))
}

/// Returns whether a sink can have given `name` to a data file or a delete file.
pub(super) fn is_data_name(name: &str) -> bool {
    is_own_name(name, "data/", ".parquet")
        || is_own_name(name, "data/", position_deletes::NAME_SUFFIX)
}

/// Returns whether a sink can have given `name` to a manifest.
pub(super) fn is_manifest_name(name: &str) -> bool {
    is_own_name(name, "metadata/", MANIFEST_SUFFIX)
}

/// Returns the partition of a new file, in the table's default partition spec.
pub(super) fn partition_values(file: &DataFile) -> Struct {
    use PartitionValue::{Boolean, Day, Hour, Int, Long, Month, Null, Text};
    let values = file.partition.iter().map(|value| match value {
        Null => None,
        Boolean(value) => Some(Literal::bool(*value)),
        Int(value) | Hour(value) | Day(value) | Month(value) => Some(Literal::int(*value)),
        Long(value) => Some(Literal::long(*value)),
        Text(value) => Some(Literal::string(value)),
    });
    values.collect()
}

/// The number, rows and size of some files.
#[derive(Default)]
struct FileTotals {
    files: u64,
    rows: u64,
    bytes: u64,
}

impl FileTotals {
    fn add(&mut self, rows: u64, bytes: u64) {
        self.files += 1;
        self.rows = self.rows.saturating_add(rows);
        self.bytes = self.bytes.saturating_add(bytes);
    }
}

/// The totals of the files that a snapshot adds, or of those that it removes.
#[derive(Default)]
struct Totals {
    data: FileTotals,
    deletes: FileTotals,
}

impl Totals {
    fn bytes(&self) -> u64 {
        self.data.bytes.saturating_add(self.deletes.bytes)
    }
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

    /// Writes a snapshot that applies `changes` to the current one. Unless they are an append, that
    /// must be the snapshot of `listing`.
    pub(super) async fn write(
        &self,
        changes: &FileChanges,
        listing: &FileListing,
    ) -> Result<Snapshot> {
        let id = self.id;
        let parent = self.table.current_snapshot_id();
        let sequence_number = self.table.next_sequence_number();

        let mut plan = DeletePlan::new(listing, changes, self.table.default_partition_spec_id())?;
        let mut removed = std::mem::take(&mut plan.removed);
        for file in &changes.removed {
            removed.push(Arc::clone(listing.entry_of(file)?));
        }

        // List the added files in new manifests, and keep or rewrite the existing ones.
        let mut added = Totals::default();
        let mut manifests = self.add_data_files(&changes.added, &mut added).await?;
        manifests.extend(self.add_delete_files(plan, &mut added).await?);
        manifests.extend(self.existing_manifests(&removed).await?);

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
            .with_summary(self.summary(changes.operation, &added, &removed))
            .with_schema_id(self.schema.schema_id())
            .build())
    }

    /// Writes the manifests of new data files, and counts the files in `added`.
    async fn add_data_files(
        &self,
        files: &[DataFile],
        added: &mut Totals,
    ) -> Result<Vec<ManifestFile>> {
        for file in files {
            added.data.add(file.rows, file.size_bytes);
        }
        let this = self.clone();
        let files = files.to_vec();
        let described = blocking(move || files.iter().map(|file| this.describe(file)).collect());

        let spec_id = self.table.default_partition_spec_id();
        self.new_manifests(spec_id, ManifestContentType::Data, described.await?)
            .await
    }

    /// Writes the new delete files and their manifests, and counts the files in `added`.
    async fn add_delete_files(
        &self,
        plan: DeletePlan,
        added: &mut Totals,
    ) -> Result<Vec<ManifestFile>> {
        let mut writes = stream::iter(plan.new)
            .map(|(partition, positions)| async move {
                let spec_id = partition.spec_id;
                let file = position_deletes::write(self.location.clone(), partition, positions);
                file.await.map(|file| (spec_id, file))
            })
            .buffer_unordered(CONCURRENT_REQUESTS)
            .boxed();
        let mut by_spec = BTreeMap::<_, Vec<_>>::new();
        while let Some((spec_id, file)) = writes.try_next().await? {
            added
                .deletes
                .add(file.record_count(), file.file_size_in_bytes());
            by_spec.entry(spec_id).or_default().push(file);
        }

        let mut manifests = Vec::new();
        for (spec_id, files) in by_spec {
            let content = ManifestContentType::Deletes;
            manifests.extend(self.new_manifests(spec_id, content, files).await?);
        }
        Ok(manifests)
    }

    /// Writes manifests that add `files`.
    async fn new_manifests(
        &self,
        spec_id: i32,
        content: ManifestContentType,
        files: Vec<iceberg::spec::DataFile>,
    ) -> Result<Vec<ManifestFile>> {
        let mut manifests = Vec::new();
        for files in files.chunks(MANIFEST_FILES_MAX) {
            let mut writer = self.new_manifest(spec_id, content)?;
            for file in files {
                writer
                    .add_file(file.clone(), INHERITED_SEQUENCE_NUMBER)
                    .or_fatal(WRITING)?;
            }
            manifests.push(self.finish_manifest(writer).await?);
        }
        Ok(manifests)
    }

    /// Returns the current manifests, with replacements for the manifests that list `removed`
    /// files.
    async fn existing_manifests(&self, removed: &[Arc<ListedFile>]) -> Result<Vec<ManifestFile>> {
        let Some(parent) = self.table.current_snapshot() else {
            return Ok(Vec::new());
        };
        let affected: BTreeSet<_> = removed.iter().map(|file| &*file.manifest).collect();
        let urls: BTreeSet<_> = removed
            .iter()
            .map(|file| self.location.url_of(&file.stored.name))
            .collect();

        // Manifests of one kind are replaced by one, as long as that stays small. A commit then
        // writes few manifests, however many list its files.
        let mut groups: Vec<Vec<ManifestFile>> = Vec::new();
        let mut unchanged = Vec::new();
        for manifest in manifests::read_list(&self.location, parent).await? {
            if affected.contains(manifest.manifest_path.as_str()) {
                match groups.iter_mut().find(|group| has_room(group, &manifest)) {
                    Some(group) => group.push(manifest),
                    None => groups.push(vec![manifest]),
                }
            } else if manifests::has_live_files(&manifest) {
                unchanged.push(manifest);
            }
        }

        let mut replaced = Vec::new();
        for group in groups {
            replaced.push(self.copy_manifests(&group, &urls).await?);
        }
        for content in [ManifestContentType::Data, ManifestContentType::Deletes] {
            unchanged = self.merge_small_manifests(unchanged, content).await?;
        }
        replaced.extend(unchanged);
        Ok(replaced)
    }

    /// Copies the live entries of manifests of one kind, and marks the files with the
    /// `removed` URLs as deleted. Entries keep their sequence numbers, which decide what delete
    /// files apply to.
    async fn copy_manifests(
        &self,
        sources: &[ManifestFile],
        removed: &BTreeSet<String>,
    ) -> Result<ManifestFile> {
        let mut writer = self.new_manifest(sources[0].partition_spec_id, sources[0].content)?;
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

    /// Returns `list` with its oldest small manifests for `content` merged into one, if there are
    /// enough of them.
    async fn merge_small_manifests(
        &self,
        list: Vec<ManifestFile>,
        content: ManifestContentType,
    ) -> Result<Vec<ManifestFile>> {
        let is_small = |manifest: &ManifestFile| {
            manifest.content == content
                && manifest.partition_spec_id == self.table.default_partition_spec_id()
                && live_file_count(manifest) <= SMALL_MANIFEST_FILES_MAX
        };

        let (mut small, mut manifests): (Vec<_>, Vec<_>) = list.into_iter().partition(is_small);
        if let Some(start) = small.len().checked_sub(MERGED_MANIFESTS) {
            let oldest = small.split_off(start);
            small.push(self.copy_manifests(&oldest, &BTreeSet::new()).await?);
        }
        small.append(&mut manifests);
        Ok(small)
    }

    fn new_manifest(&self, spec_id: i32, content: ManifestContentType) -> Result<ManifestWriter> {
        let name = format!("metadata/{}{MANIFEST_SUFFIX}", Uuid::now_v7());
        let output = self
            .memory
            .new_output(self.location.url_of(&name))
            .or_fatal(WRITING)?;
        let spec = self
            .table
            .partition_spec_by_id(spec_id)
            .ok_or("unknown partition spec");
        let spec = spec.or_fatal(WRITING)?.as_ref().clone();

        let builder = ManifestWriterBuilder::new(output, Some(self.id), self.schema.clone(), spec);
        Ok(match content {
            ManifestContentType::Data => builder.build_v2_data(),
            ManifestContentType::Deletes => builder.build_v2_deletes(),
        })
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
        // Iceberg stores a column's statistics under its field ID.
        let mut value_counts = HashMap::new();
        let mut null_counts = HashMap::new();
        let mut lower_bounds = HashMap::new();
        let mut upper_bounds = HashMap::new();
        for column in &file.columns {
            // The column may have been renamed or dropped since a compaction wrote the file.
            let id = column.field.metadata().get(PARQUET_FIELD_ID_META_KEY);
            let Some(field) = id.and_then(|id| self.schema.field_by_id(id.parse().ok()?)) else {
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
            .partition(partition_values(file))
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
    fn summary(
        &self,
        operation: committer::Operation,
        added: &Totals,
        removed_files: &[Arc<ListedFile>],
    ) -> Summary {
        let mut removed = Totals::default();
        for file in removed_files {
            let totals = if file.is_data {
                &mut removed.data
            } else {
                &mut removed.deletes
            };
            totals.add(file.stored.rows, file.stored.size_bytes);
        }

        // Each row has a counter's name, the prefix of the key for its decrease, the amount added
        // and the amount removed.
        #[rustfmt::skip]
        let counters = [
            ("data-files", "deleted", added.data.files, removed.data.files),
            ("records", "deleted", added.data.rows, removed.data.rows),
            ("files-size", "removed", added.bytes(), removed.bytes()),
            ("delete-files", "removed", added.deletes.files, removed.deletes.files),
            ("position-deletes", "removed", added.deletes.rows, removed.deletes.rows),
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
            operation: match operation {
                committer::Operation::Compact => Operation::Replace,
                _ if removed_files.is_empty() && added.deletes.files == 0 => Operation::Append,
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

/// Returns the number of a manifest's live entries, or the largest number if it is unknown.
fn live_file_count(manifest: &ManifestFile) -> u32 {
    let added = manifest.added_files_count.unwrap_or(u32::MAX);
    let existing = manifest.existing_files_count.unwrap_or(u32::MAX);
    added.saturating_add(existing)
}

/// Returns whether `manifest` and those in `group` can be replaced by one small manifest.
fn has_room(group: &[ManifestFile], manifest: &ManifestFile) -> bool {
    let counts = group.iter().chain([manifest]).map(live_file_count);
    group[0].content == manifest.content
        && group[0].partition_spec_id == manifest.partition_spec_id
        && counts.fold(0, u32::saturating_add) <= SMALL_MANIFEST_FILES_MAX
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
