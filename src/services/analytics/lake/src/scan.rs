//! Reads a lake table's Parquet files, so that a sink can index or rewrite them. Any engine may
//! have written a file, with any earlier schema of the table. Deleted rows are skipped.
//!
//! [`FileReader::open`] reads a file's footer, and [`FileScan::next`] fetches the byte ranges that
//! the Parquet decoder asks for. [`conform`] then converts each batch to the table's current
//! schema: it matches columns, fills missing ones with nulls, and casts widened types.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array as _, ArrayRef, AsArray as _, ListArray, MapArray, RecordBatch, RecordBatchOptions,
    StringArray, StructArray, new_null_array,
};
use arrow::compute::{CastOptions, cast_with_options};
use arrow::datatypes::{DataType, Field, Fields, Schema, SchemaRef, TimeUnit};
use arrow::error::ArrowError;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use parquet::DecodeResult;
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, RowSelection, RowSelectionPolicy,
};
use parquet::arrow::push_decoder::{ParquetPushDecoder, ParquetPushDecoderBuilder};
use parquet::arrow::{PARQUET_FIELD_ID_META_KEY, ProjectionMask};
use parquet::basic::Type;
use parquet::errors::ParquetError;
use parquet::file::metadata::{PageIndexPolicy, ParquetMetaData, ParquetMetaDataPushDecoder};
use roaring::RoaringBitmap;

use crate::committer::StoredFile;
use crate::error::{OrFatal, Result, blocking};
use crate::location::{CONCURRENT_REQUESTS, Location};

const BATCH_ROWS_MAX: u64 = 4096;
const BATCH_BYTES: u64 = 4 << 20;
/// The maximum compressed size of a row group or a footer, which is in memory as a whole.
const FETCH_BYTES_MAX: u64 = 256 << 20;
/// The size up to which a file is fetched as a whole, which saves two round trips.
const WHOLE_FILE_BYTES_MAX: u64 = 1 << 20;

/// An open data file.
#[derive(Clone)]
pub(crate) struct FileReader {
    source: FileSource,
    metadata: ArrowReaderMetadata,
    row_count: u32,
}

/// The bytes of a file.
#[derive(Clone)]
struct FileSource {
    location: Location,
    file: Arc<StoredFile>,
    /// The whole file, if it is small.
    content: Option<Bytes>,
}

/// A pass over some columns of a file.
pub(crate) struct FileScan {
    source: FileSource,
    schema: SchemaRef,
    /// `None` while the decoder is on a blocking thread, and after the end or an error.
    decoder: Option<Box<ParquetPushDecoder>>,
}

/// Returns the action for an error message about a file.
fn reading(file: &StoredFile) -> String {
    format!("read the file {}", file.name)
}

impl FileSource {
    async fn open(location: Location, file: Arc<StoredFile>) -> Result<Self> {
        let mut content = None;
        if file.size_bytes <= WHOLE_FILE_BYTES_MAX {
            content = Some(location.get(&file.name).await?);
        }
        Ok(Self {
            location,
            file,
            content,
        })
    }

    async fn fetch(&self, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        if let Some(content) = &self.content {
            let slice = |range: &Range<u64>| {
                let bytes = content.get(range.start as usize..range.end as usize)?;
                Some(content.slice_ref(bytes))
            };
            let slices: Option<Vec<Bytes>> = ranges.iter().map(slice).collect();
            return slices
                .ok_or("it is shorter than its metadata says")
                .or_fatal(&reading(&self.file));
        }

        let size = ranges
            .iter()
            .map(|range| range.end.saturating_sub(range.start))
            .fold(0, u64::saturating_add);
        if size > FETCH_BYTES_MAX {
            return Err(format!(
                "a row group exceeds {FETCH_BYTES_MAX} bytes; rewrite it with smaller ones"
            ))
            .or_fatal(&reading(&self.file));
        }
        self.location
            .get_ranges(&self.file.name, ranges, size as usize)
            .await
    }
}

impl FileReader {
    /// Opens files in their order, a few at a time.
    pub(crate) fn open_all(
        location: &Location,
        files: Vec<Arc<StoredFile>>,
    ) -> BoxStream<'static, Result<Self>> {
        let location = location.clone();
        stream::iter(files)
            .map(move |file| Self::open(location.clone(), file))
            .buffered(CONCURRENT_REQUESTS)
            .boxed()
    }

    pub(crate) async fn open(location: Location, file: Arc<StoredFile>) -> Result<Self> {
        let action = reading(&file);
        let decoder = ParquetMetaDataPushDecoder::try_new(file.size_bytes).or_fatal(&action)?;
        let source = FileSource::open(location, file).await?;

        // With the offset index, a scan of a few rows fetches only their pages.
        let mut decoder = decoder
            .with_column_index_policy(PageIndexPolicy::Skip)
            .with_offset_index_policy(PageIndexPolicy::Optional);

        // The decoder asks for the footer's length, the footer and the offset index.
        let metadata = loop {
            match decoder.try_decode().or_fatal(&action)? {
                DecodeResult::NeedsData(ranges) => {
                    let data = source.fetch(&ranges).await?;
                    decoder.push_ranges(ranges, data).or_fatal(&action)?;
                }
                DecodeResult::Data(metadata) => {
                    break arrow_metadata(metadata.into()).or_fatal(&action)?;
                }
                DecodeResult::Finished => return Err("it has no footer").or_fatal(&action),
            }
        };

        let row_count = u32::try_from(metadata.metadata().file_metadata().num_rows())
            .or_fatal(&format!("count the rows of {}", source.file.name))?;
        Ok(Self {
            source,
            metadata,
            row_count,
        })
    }

    pub(crate) fn file(&self) -> &Arc<StoredFile> {
        &self.source.file
    }

    /// Returns the positions of the rows that are not deleted.
    pub(crate) fn live_rows(&self) -> RoaringBitmap {
        let mut rows = RoaringBitmap::new();
        rows.insert_range(0..self.row_count);
        rows - &self.file().deleted
    }

    /// Starts to read the rows that are not deleted, in their order. `schema` has some or all of
    /// the table's columns.
    pub(crate) fn scan(&self, schema: SchemaRef) -> Result<FileScan> {
        self.scan_rows(schema, &self.live_rows())
    }

    /// Starts to read the rows at some of the positions in [`Self::live_rows`].
    pub(crate) fn scan_rows(&self, schema: SchemaRef, rows: &RoaringBitmap) -> Result<FileScan> {
        let stored = self.metadata.schema().fields();
        let action = reading(self.file());
        let roots = schema
            .fields()
            .iter()
            .filter_map(|field| position(stored, field).transpose());
        let roots: Vec<_> = roots.collect::<Result<_, _>>().or_fatal(&action)?;

        // Size the batches for the row group with the largest average row.
        let mut row_bytes_max: u64 = 1;
        for group in self.metadata.metadata().row_groups() {
            let sizes = group.columns().iter().map(|column| {
                column
                    .unencoded_byte_array_data_bytes()
                    .unwrap_or(column.uncompressed_size())
            });
            let group_bytes = sizes.fold(0, i64::saturating_add).unsigned_abs();
            let rows = group.num_rows().unsigned_abs().max(1);
            row_bytes_max = row_bytes_max.max(group_bytes / rows);
        }
        let batch_rows = (BATCH_BYTES / row_bytes_max).clamp(1, BATCH_ROWS_MAX);

        let mut decoder = ParquetPushDecoderBuilder::new_with_metadata(self.metadata.clone())
            .with_projection(ProjectionMask::roots(self.metadata.parquet_schema(), roots))
            .with_batch_size(batch_rows as usize);
        if rows.len() < u64::from(self.row_count) {
            let mut positions = rows.iter();
            let ranges = std::iter::from_fn(|| positions.next_range())
                .map(|range| *range.start() as usize..*range.end() as usize + 1);
            let selection = RowSelection::from_consecutive_ranges(ranges, self.row_count as usize);
            decoder = decoder
                .with_row_selection(selection)
                .with_row_selection_policy(RowSelectionPolicy::Selectors);
        }
        Ok(FileScan {
            source: self.source.clone(),
            schema,
            decoder: Some(decoder.build().or_fatal(&action)?.into()),
        })
    }
}

impl FileScan {
    /// Returns the next batch in the scan's schema, or `None` at the end of the file.
    pub(crate) async fn next(&mut self) -> Result<Option<RecordBatch>> {
        let file = &self.source.file;
        while let Some(mut decoder) = self.decoder.take() {
            let (step, mut decoder) = blocking(move || Ok((decoder.try_decode(), decoder))).await?;
            match step.or_fatal(&reading(file))? {
                DecodeResult::NeedsData(ranges) => {
                    let data = self.source.fetch(&ranges).await?;
                    decoder.push_ranges(ranges, data).or_fatal(&reading(file))?;
                    self.decoder = Some(decoder);
                }
                DecodeResult::Data(batch) => {
                    self.decoder = Some(decoder);
                    return conform(&batch, &self.schema, &file.constants)
                        .map(Some)
                        .or_fatal(&reading(file));
                }
                DecodeResult::Finished => {}
            }
        }
        Ok(None)
    }
}

/// Chooses the Arrow types of a file's columns. Spark's INT96 timestamps are read as microseconds,
/// because they would silently overflow in the default unit, nanoseconds.
fn arrow_metadata(parquet: Arc<ParquetMetaData>) -> Result<ArrowReaderMetadata, ParquetError> {
    let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
    let default = ArrowReaderMetadata::try_new(Arc::clone(&parquet), options.clone())?;

    let leaves = default.parquet_schema();
    let mut fields = default.schema().fields().to_vec();
    for leaf in
        (0..leaves.num_columns()).filter(|&leaf| leaves.column(leaf).physical_type() == Type::INT96)
    {
        let field = Arc::make_mut(&mut fields[leaves.get_column_root_idx(leaf)]);
        if field.data_type().is_nested() {
            return Err(ParquetError::General(format!(
                "column {} has nested INT96 timestamps",
                field.name()
            )));
        }
        field.set_data_type(DataType::Timestamp(TimeUnit::Microsecond, None));
    }

    if fields[..] == default.schema().fields()[..] {
        Ok(default)
    } else {
        ArrowReaderMetadata::try_new(parquet, options.with_schema(Schema::new(fields).into()))
    }
}

/// Finds a column by its Iceberg field ID, or in a Delta table by its name.
fn position(stored: &Fields, wanted: &Field) -> Result<Option<usize>, ArrowError> {
    fn id(field: &Field) -> Option<&String> {
        field.metadata().get(PARQUET_FIELD_ID_META_KEY)
    }

    if id(wanted).is_none() {
        return Ok(stored
            .iter()
            .position(|field| field.name().eq_ignore_ascii_case(wanted.name())));
    }

    // A column that is not found is newer than the file, unless the file lacks IDs.
    match stored.iter().position(|field| id(field) == id(wanted)) {
        None if stored.iter().any(|field| id(field).is_none()) => Err(ArrowError::SchemaError(
            "it has no Iceberg field IDs; rewrite it with another engine".to_owned(),
        )),
        found => Ok(found),
    }
}

/// Converts rows to a later schema. `constants` has the names and values of the partition columns,
/// which a Delta table need not store in its files.
pub(crate) fn conform(
    batch: &RecordBatch,
    schema: &SchemaRef,
    constants: &[(String, Option<String>)],
) -> Result<RecordBatch, ArrowError> {
    let rows = batch.num_rows();
    let stored = StructArray::from(batch.clone());
    let columns = schema.fields().iter().map(|field| {
        let is_omitted = |name: &str| name == field.name() && stored.column_by_name(name).is_none();
        match constants.iter().find(|(name, _)| is_omitted(name)) {
            Some((_, text)) => convert(
                &(Arc::new(StringArray::from(vec![text.as_deref(); rows])) as _),
                field,
            ),
            None => child(&stored, field),
        }
    });
    let options = RecordBatchOptions::new().with_row_count(Some(rows));
    RecordBatch::try_new_with_options(
        Arc::clone(schema),
        columns.collect::<Result<_, _>>()?,
        &options,
    )
}

/// Returns a struct's column for `field`, converted to its type, or nulls if the struct lacks it.
fn child(parent: &StructArray, field: &Field) -> Result<ArrayRef, ArrowError> {
    match position(parent.fields(), field)? {
        Some(index) => convert(parent.column(index), field),
        None => Ok(new_null_array(field.data_type(), parent.len())),
    }
}

/// Converts a stored column to the type of `field`. A value that does not fit is an error.
pub(crate) fn convert(array: &ArrayRef, field: &Field) -> Result<ArrayRef, ArrowError> {
    let nulls = array.nulls().cloned();

    match (array.data_type(), field.data_type()) {
        (stored, wanted) if stored == wanted => Ok(Arc::clone(array)),
        (DataType::Struct(_), DataType::Struct(fields)) => {
            let mut children = Vec::new();
            for field in fields {
                children.push(child(array.as_struct(), field)?);
            }
            let converted = StructArray::try_new(fields.clone(), children, nulls)?;
            Ok(Arc::new(converted))
        }
        (DataType::List(_), DataType::List(item)) => {
            let list = array.as_list::<i32>();
            let items = convert(list.values(), item)?;
            let offsets = list.offsets().clone();
            let converted = ListArray::try_new(Arc::clone(item), offsets, items, nulls)?;
            Ok(Arc::new(converted))
        }
        (DataType::Map(..), DataType::Map(entry, is_sorted)) => {
            let map = array.as_map();
            let DataType::Struct(pair) = entry.data_type() else {
                unreachable!("a map's entry is a struct");
            };
            let keys = convert(map.keys(), &pair[0])?;
            let values = convert(map.values(), &pair[1])?;

            let entries = StructArray::try_new(pair.clone(), vec![keys, values], None)?;
            let offsets = map.offsets().clone();
            let converted =
                MapArray::try_new(Arc::clone(entry), offsets, entries, nulls, *is_sorted)?;
            Ok(Arc::new(converted))
        }
        (_, wanted) => {
            // With `safe: false`, a value that does not fit is an error and not a null.
            let options = CastOptions {
                safe: false,
                ..CastOptions::default()
            };
            cast_with_options(array, wanted, &options)
        }
    }
}
