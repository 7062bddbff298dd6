//! The manifests and the manifest list of an append, and the choice of snapshots to expire.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use iceberg::io::FileIO;
use iceberg::spec::{
    DataContentType, DataFileBuilder, DataFileFormat, Datum, FormatVersion, Literal, Manifest,
    ManifestContentType, ManifestFile, ManifestList, ManifestListWriter, ManifestWriter,
    ManifestWriterBuilder, Operation, SchemaRef, Snapshot, SnapshotRef, Summary, TableMetadata,
};
use tokio::runtime::Handle;
use uuid::Uuid;

use crate::error::{OrFatal, Result, blocking};
use crate::files::{Bound, ColumnStatistics, DataFile};
use crate::location::Location;
use crate::now_ms;
use crate::partitioning::PartitionValue;

/// Once a table has this many small manifests, the next commit merges them. Otherwise each commit would add one for ever.
const MERGED_MANIFESTS: usize = 50;
const SMALL_MANIFEST_FILES_MAX: u32 = 200;
/// The number of added files in one manifest.
const MANIFEST_FILES_MAX: usize = 1000;
/// The number of snapshots that are kept, unless the table sets `history.expire.min-snapshots-to-keep`.
const SNAPSHOTS_KEPT: usize = 100;
const EXPIRED_PER_COMMIT_MAX: usize = 100;
/// The entry in a snapshot's summary that marks it as a sink's.
const ENGINE: (&str, &str) = ("engine-name", "tailwater");
const WRITING: &str = "write an Iceberg manifest";

pub(super) fn data_name(file: &DataFile) -> String {
    format!("data/{}.parquet", file.id)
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
        let (high, low) = Uuid::now_v7().as_u64_pair();
        Self {
            id: (high ^ low).cast_signed() & i64::MAX,
            location,
            table,
            schema,
            memory: FileIO::new_with_memory(),
        }
    }

    /// Writes a snapshot that consists of the current one and `files`.
    pub(super) async fn append(&self, files: &[DataFile]) -> Result<Snapshot> {
        let (id, parent, sequence_number) = (
            self.id,
            self.table.current_snapshot_id(),
            self.table.next_sequence_number(),
        );
        let mut manifests = Vec::new();
        for files in files.chunks(MANIFEST_FILES_MAX) {
            let (mut writer, this, files) = (self.new_manifest()?, self.clone(), files.to_vec());
            let add = move || {
                files
                    .iter()
                    .try_for_each(|file| {
                        writer.add_file(this.describe(file)?, -1).or_fatal(WRITING)
                    })
                    .map(|()| writer)
            };
            manifests.push(self.finish_manifest(blocking(add).await?).await?);
        }
        manifests.extend(self.existing_manifests().await?);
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
            .with_summary(self.summary(files))
            .with_schema_id(self.schema.schema_id())
            .build())
    }

    async fn existing_manifests(&self) -> Result<Vec<ManifestFile>> {
        let Some(parent) = self.table.current_snapshot() else {
            return Ok(Vec::new());
        };
        let bytes = self.download(parent.manifest_list()).await?;
        let list = blocking(move || {
            ManifestList::parse_with_version(&bytes, FormatVersion::V2)
                .or_fatal("read the manifest list")
        })
        .await?;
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
        let (mut small, mut manifests): (Vec<_>, Vec<_>) =
            list.consume_entries().into_iter().partition(is_small);
        if let Some(start) = small.len().checked_sub(MERGED_MANIFESTS) {
            let mut writer = self.new_manifest()?;
            for manifest in small.split_off(start) {
                let bytes = self.download(&manifest.manifest_path).await?;
                writer = blocking(move || {
                    copy_entries(&manifest, &bytes, &mut writer)
                        .or_fatal("merge manifests")
                        .map(|()| writer)
                })
                .await?;
            }
            small.push(self.finish_manifest(writer).await?);
        }
        small.append(&mut manifests);
        Ok(small)
    }

    fn new_manifest(&self) -> Result<ManifestWriter> {
        let output = self
            .memory
            .new_output(
                self.location
                    .url_of(&format!("metadata/{}-m0.avro", Uuid::now_v7())),
            )
            .or_fatal(WRITING)?;
        let spec = self.table.default_partition_spec().as_ref().clone();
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

    async fn download(&self, url: &str) -> Result<Bytes> {
        self.location.get(self.location.name_of(url)?).await
    }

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

    fn describe(&self, file: &DataFile) -> Result<iceberg::spec::DataFile> {
        use PartitionValue::{Boolean, Day, Hour, Int, Long, Month, Null, Text};
        let partition = file.partition.iter().map(|value| match value {
            Null => None,
            Boolean(value) => Some(Literal::bool(*value)),
            Int(value) | Hour(value) | Day(value) | Month(value) => Some(Literal::int(*value)),
            Long(value) => Some(Literal::long(*value)),
            Text(value) => Some(Literal::string(value)),
        });
        let columns = file.columns.iter().filter_map(|column| {
            Some((
                self.schema
                    .as_struct()
                    .field_by_name(column.field.name())?
                    .id,
                column,
            ))
        });
        let bounds = columns
            .clone()
            .filter_map(|(id, column): (_, &ColumnStatistics)| {
                let (lower, upper) = column.bounds.as_ref()?;
                Some(((id, datum(lower)), (id, datum(upper))))
            });
        let (lower_bounds, upper_bounds) = bounds.unzip();
        let spec = self.table.default_partition_spec();
        DataFileBuilder::default()
            .content(DataContentType::Data)
            .file_format(DataFileFormat::Parquet)
            .file_path(self.location.url_of(&data_name(file)))
            .partition_spec_id(spec.spec_id())
            .partition(partition.collect())
            .record_count(file.rows)
            .file_size_in_bytes(file.size_bytes)
            .value_counts(columns.clone().map(|(id, _)| (id, file.rows)).collect())
            .null_value_counts(columns.map(|(id, column)| (id, column.nulls)).collect())
            .lower_bounds(lower_bounds)
            .upper_bounds(upper_bounds)
            .build()
            .or_fatal(WRITING)
    }

    fn summary(&self, files: &[DataFile]) -> Summary {
        let mut properties = vec![(ENGINE.0.to_owned(), ENGINE.1.to_owned())];
        for (name, added) in [
            ("data-files", files.len() as u64),
            ("records", files.iter().map(|file| file.rows).sum()),
            ("files-size", files.iter().map(|file| file.size_bytes).sum()),
            ("delete-files", 0),
            ("position-deletes", 0),
            ("equality-deletes", 0),
        ] {
            let total = format!("total-{name}");
            let previous = self.table.current_snapshot().map_or(Some(0), |parent| {
                parent
                    .summary()
                    .additional_properties
                    .get(&total)?
                    .parse()
                    .ok()
            });
            properties.extend(
                previous.map(|previous| (total, added.saturating_add(previous).to_string())),
            );
            properties.extend((added > 0).then(|| (format!("added-{name}"), added.to_string())));
        }
        Summary {
            operation: Operation::Append,
            additional_properties: properties.into_iter().collect(),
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

/// Copies a manifest's live entries. They keep their sequence numbers, which decide what delete files apply to.
fn copy_entries(
    manifest: &ManifestFile,
    bytes: &[u8],
    writer: &mut ManifestWriter,
) -> iceberg::Result<()> {
    for entry in Manifest::parse_avro(bytes)?
        .entries()
        .iter()
        .filter(|entry| entry.is_alive())
    {
        writer.add_existing_file(
            entry.data_file.clone(),
            entry.snapshot_id.unwrap_or(manifest.added_snapshot_id),
            entry.sequence_number.unwrap_or(manifest.sequence_number),
            entry
                .file_sequence_number
                .or(Some(manifest.sequence_number)),
        )?;
    }
    Ok(())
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
    // `TableMetadata` has no accessor for all references.
    let json = serde_json::to_value(table).or_fatal("read the table's references")?;
    let references = json["refs"].as_object().into_iter().flatten();
    let referenced: BTreeSet<_> = references
        .filter_map(|(_, reference)| reference["snapshot-id"].as_i64())
        .collect();
    let mut snapshots: Vec<_> = table.snapshots().cloned().collect();
    snapshots.sort_by_key(|snapshot| snapshot.sequence_number());
    // The commit adds one.
    snapshots.truncate(snapshots.len() + 1 - kept);
    snapshots.retain(|snapshot| {
        snapshot
            .summary()
            .additional_properties
            .get(ENGINE.0)
            .is_some_and(|name| name == ENGINE.1)
            && !referenced.contains(&snapshot.snapshot_id())
            && age_ms.is_none_or(|age_ms| snapshot.timestamp_ms() < now_ms().saturating_sub(age_ms))
    });
    snapshots.truncate(EXPIRED_PER_COMMIT_MAX);
    Ok(snapshots)
}
