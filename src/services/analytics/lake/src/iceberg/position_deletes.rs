//! Reads and writes position delete files, which name rows by the URL of their data file and their
//! position in it (<https://iceberg.apache.org/spec/#position-delete-files>).
//!
//! A commit writes one such file for each partition in which it deletes rows. Readers must open
//! all delete files of a partition, so the new file absorbs the older ones that are not larger
//! (see [`crate::tiers`]). A delete file is removed once none of its data files remains.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, LazyLock};

use arrow::array::{AsArray as _, Int64Array, RecordBatch, StringArray};
use arrow::datatypes::{DataType, Field, Int64Type, Schema, SchemaRef};
use bytes::Bytes;
use iceberg::spec::{DataContentType, DataFile, DataFileBuilder, DataFileFormat, Datum};
use parquet::arrow::arrow_writer::ArrowWriterOptions;
use parquet::arrow::{ArrowWriter, PARQUET_FIELD_ID_META_KEY};
use parquet::basic::{Compression, ZstdLevel};
use parquet::file::properties::WriterProperties;
use roaring::RoaringBitmap;
use uuid::Uuid;

use super::listing::{DeleteFile, FileListing, ListedFile, TablePartition};
use super::snapshot::{data_name, partition_values};
use crate::committer::{FileChanges, Operation, STORED_FILES_MAX, too_many_files};
use crate::error::{OrFatal, Result, blocking};
use crate::location::Location;
use crate::scan::FileReader;
use crate::tiers;

/// The reserved field IDs of the two columns.
const FILE_PATH_ID: i32 = 2_147_483_546;
const POS_ID: i32 = 2_147_483_545;
/// The end of a delete file's name, after its UUID.
pub(super) const NAME_SUFFIX: &str = "-deletes.parquet";
/// The number of positions from which a file is no longer absorbed. It limits a commit's work.
const ABSORBED_POSITIONS_MAX: u64 = 1 << 20;
/// The least ratio between the sizes of a partition's delete files.
const SIZE_RATIO: u64 = 1;
const BATCH_ROWS: usize = 8192;
const WRITING: &str = "write a position delete file";

static SCHEMA: LazyLock<SchemaRef> = LazyLock::new(|| {
    let field = |name, data_type, id: i32| {
        let metadata = [(PARQUET_FIELD_ID_META_KEY.to_owned(), id.to_string())];
        Field::new(name, data_type, false).with_metadata(metadata.into())
    };
    Arc::new(Schema::new(vec![
        field("file_path", DataType::Utf8, FILE_PATH_ID),
        field("pos", DataType::Int64, POS_ID),
    ]))
});

/// The deleted rows of each data file, by its name.
pub(super) type Positions = BTreeMap<String, RoaringBitmap>;

/// Reads a delete file of the table at `location`.
pub(super) async fn read(location: &Location, reader: &FileReader) -> Result<Positions> {
    let mut positions = Positions::new();
    let mut scan = reader.scan(Arc::clone(&SCHEMA))?;
    while let Some(batch) = scan.next().await? {
        let location = location.clone();
        let adding = blocking(move || {
            add_batch(&mut positions, &batch, &location);
            Ok(positions)
        });
        positions = adding.await?;
        if positions.len() > STORED_FILES_MAX {
            return Err(too_many_files());
        }
    }
    Ok(positions)
}

/// Adds the rows of a delete file. It skips those that cannot belong to a listed data file.
fn add_batch(positions: &mut Positions, batch: &RecordBatch, location: &Location) {
    let urls = batch.column(0).as_string::<i32>();
    let numbers = batch.column(1).as_primitive::<Int64Type>();
    for (url, &number) in urls.iter().flatten().zip(numbers.values()) {
        let Ok(name) = location.name_of(url) else {
            continue;
        };
        let Ok(position) = u32::try_from(number) else {
            continue;
        };
        if let Some(rows) = positions.get_mut(name) {
            rows.insert(position);
        } else {
            positions.insert(name.to_owned(), RoaringBitmap::from([position]));
        }
    }
}

/// The delete files that one commit writes and removes.
#[derive(Default)]
pub(super) struct DeletePlan {
    pub new: HashMap<TablePartition, Positions>,
    pub removed: Vec<Arc<ListedFile>>,
}

/// An existing delete file, and what remains of it after a commit.
struct Remainder<'a> {
    file: &'a DeleteFile,
    /// The data files to which it still applies.
    names: Vec<&'a String>,
    position_count: u64,
}

impl DeletePlan {
    /// Plans the deletes of `changes` to the `listing`. New data files have the partition spec
    /// `spec_id`.
    pub(super) fn new(listing: &FileListing, changes: &FileChanges, spec_id: i32) -> Result<Self> {
        let mut plan = Self::default();
        if changes.operation == Operation::Append {
            return Ok(plan);
        }

        for deletes in &changes.deletes {
            let partition = listing.entry_of(&deletes.file)?.partition.clone();
            let positions = plan.new.entry(partition).or_default();
            positions.insert(deletes.file.name.clone(), deletes.rows.clone());
        }
        for file in changes.added.iter().filter(|file| !file.deleted.is_empty()) {
            let values = partition_values(file);
            let positions = plan.new.entry(TablePartition { spec_id, values });
            positions
                .or_default()
                .insert(data_name(file), file.deleted.clone());
        }

        // Remove the delete files that no longer apply, and group the small ones by partition.
        let removed: HashSet<&String> = changes.removed.iter().map(|file| &file.name).collect();
        let mut small = HashMap::<_, Vec<_>>::new();
        for file in listing.delete_files.values() {
            let mut names = Vec::from_iter(file.positions.keys());
            names.retain(|name| listing.applies(file, name) && !removed.contains(name));
            let position_count = names.iter().map(|name| file.positions[*name].len()).sum();
            if position_count == 0 {
                plan.removed.push(Arc::clone(&file.listed));
            } else if position_count < ABSORBED_POSITIONS_MAX {
                let remainders = small.entry(&file.listed.partition).or_default();
                remainders.push(Remainder {
                    file,
                    names,
                    position_count,
                });
            }
        }

        for (partition, remainders) in small {
            plan.absorb(partition, remainders);
        }
        Ok(plan)
    }

    /// Moves the smallest of a partition's delete files into its new one, if it gets one.
    fn absorb(&mut self, partition: &TablePartition, mut remainders: Vec<Remainder<'_>>) {
        let Some(positions) = self.new.get_mut(partition) else {
            return;
        };
        remainders.sort_by_key(|remainder| remainder.position_count);
        let sizes = Vec::from_iter(remainders.iter().map(|remainder| remainder.position_count));
        let new_size = positions.values().map(RoaringBitmap::len).sum();
        remainders.truncate(tiers::absorbed_count(new_size, &sizes, SIZE_RATIO));

        for Remainder { file, names, .. } in remainders {
            for name in names {
                *positions.entry(name.clone()).or_default() |= &file.positions[name];
            }
            self.removed.push(Arc::clone(&file.listed));
        }
    }
}

/// Stores a delete file, and returns its description for a manifest.
pub(super) async fn write(
    location: Location,
    partition: TablePartition,
    positions: Positions,
) -> Result<DataFile> {
    let by_url: BTreeMap<String, RoaringBitmap> = positions
        .into_iter()
        .map(|(name, rows)| (location.url_of(&name), rows))
        .collect();
    let position_count: u64 = by_url.values().map(RoaringBitmap::len).sum();

    // With the bounds of the URLs, a reader opens the file only for the data files between them.
    let bound = |url: Option<&String>| url.map(|url| (FILE_PATH_ID, Datum::string(url)));
    let lower_bounds = HashMap::from_iter(bound(by_url.keys().next()));
    let upper_bounds = HashMap::from_iter(bound(by_url.keys().next_back()));

    let bytes = blocking(move || encode(&by_url).or_fatal(WRITING)).await?;
    let size_bytes = bytes.len() as u64;
    let name = format!("data/{}{NAME_SUFFIX}", Uuid::now_v7());
    location.put(&name, bytes).await?;

    DataFileBuilder::default()
        .content(DataContentType::PositionDeletes)
        .file_format(DataFileFormat::Parquet)
        .file_path(location.url_of(&name))
        .partition_spec_id(partition.spec_id)
        .partition(partition.values)
        .record_count(position_count)
        .file_size_in_bytes(size_bytes)
        .lower_bounds(lower_bounds)
        .upper_bounds(upper_bounds)
        .build()
        .or_fatal(WRITING)
}

/// Encodes the rows in the required order: by URL, and then by position.
fn encode(by_url: &BTreeMap<String, RoaringBitmap>) -> parquet::errors::Result<Bytes> {
    let properties = WriterProperties::builder()
        .set_compression(Compression::ZSTD(ZstdLevel::default()))
        .set_statistics_truncate_length(None)
        .set_column_dictionary_enabled("pos".into(), false);
    let options = ArrowWriterOptions::new()
        .with_properties(properties.build())
        .with_skip_arrow_metadata(true);
    let mut writer = ArrowWriter::try_new_with_options(Vec::new(), Arc::clone(&SCHEMA), options)?;

    for (url, rows) in by_url {
        let mut rows = rows.iter().map(i64::from).peekable();
        while rows.peek().is_some() {
            let numbers = Int64Array::from(Vec::from_iter(rows.by_ref().take(BATCH_ROWS)));
            let urls = StringArray::from_iter_values(std::iter::repeat_n(url, numbers.len()));
            let columns = vec![Arc::new(urls) as _, Arc::new(numbers) as _];
            writer.write(&RecordBatch::try_new(Arc::clone(&SCHEMA), columns)?)?;
        }
    }
    Ok(writer.into_inner()?.into())
}
