//! Encodes a sink's rows as Parquet files in memory, for the caller to upload.
//!
//! [`FileSet::push`] takes rows that are grouped by the table's partitions, and [`FileSet::pop`]
//! returns one finished file for each partition, with the statistics that the table's metadata
//! needs.
//!
//! Each file is written with one put, so there are no multipart uploads to abandon. A record with
//! an oversized partition value is rejected, because readers take the value from the directory's
//! name, and shortening that would change data.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use arrow::array::{AsArray as _, RecordBatch, UInt32Array};
use arrow::compute::{interleave_record_batch, take_record_batch};
use arrow::datatypes::{DataType, FieldRef, Float64Type, Schema, SchemaRef};
use bytes::Bytes;
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_writer::ArrowWriterOptions;
use parquet::basic::Compression;
use parquet::errors::Result;
use parquet::file::metadata::ParquetMetaData;
use parquet::file::properties::WriterProperties;
use parquet::file::statistics::Statistics;
use roaring::RoaringBitmap;
use uuid::Uuid;

use crate::partitioning::Partition;

/// The number of columns in all open files above which no further file is opened. Each has its own
/// buffers and codec.
const OPEN_COLUMNS_MAX: usize = 128;
/// The number of leading columns that get statistics in the table's metadata, besides the key,
/// offset and timestamp.
const STATISTICS_COLUMNS_MAX: usize = 16;
const BOUND_BYTES_MAX: usize = 64;
const GATHERED_ROWS_MAX: usize = 8192;
const DICTIONARY_PAGE_BYTES_MAX: usize = 256 << 10;

/// A batch, and its rows by partition. A rejected row is in no partition.
pub(crate) struct PartitionedBatch {
    pub batch: RecordBatch,
    pub partitions: BTreeMap<Partition, Vec<u32>>,
}

/// The description of a finished Parquet file.
#[derive(Debug, Clone)]
pub(crate) struct DataFile {
    pub id: Uuid,
    pub partition: Partition,
    pub rows: u64,
    pub size_bytes: u64,
    pub columns: Vec<ColumnStatistics>,
    /// The positions of the rows that were deleted while a compaction was writing the file.
    pub deleted: RoaringBitmap,
}

/// The inclusive bounds of a column's values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Bounds<T> {
    pub lower: T,
    pub upper: T,
}

/// The statistics of one top-level column, which let readers skip a file.
#[derive(Debug, Clone)]
pub(crate) struct ColumnStatistics {
    pub field: FieldRef,
    pub nulls: u64,
    pub bounds: Option<Bounds<Bound>>,
}

/// An inclusive bound. Dates and timestamps are integers. A double is finite.
#[derive(Debug, Clone, PartialEq, PartialOrd)]
pub(crate) enum Bound {
    Int(i32),
    Long(i64),
    Double(f64),
    Text(String),
}

/// A file whose rows are encoded as they arrive.
struct OpenFile {
    schema: SchemaRef,
    writer: ArrowWriter<Vec<u8>>,
}

/// Unfinished files with one schema, in memory.
///
/// The rows of the first few partitions are encoded as they arrive. Those of all others stay in
/// their batches and are encoded at the end, one file at a time, so that memory does not grow with
/// the number of partitions.
pub(crate) struct FileSet {
    compression: Compression,
    open: BTreeMap<Partition, OpenFile>,
    /// The rows of the other partitions, each as an index into `batches` and a row in that batch.
    deferred: BTreeMap<Partition, Vec<(usize, usize)>>,
    batches: Vec<RecordBatch>,
    deferred_bytes: usize,
    /// The columns that have had a NaN. They get no bounds, because the formats disagree about the
    /// order of NaN.
    with_nan: BTreeSet<String>,
}

impl FileSet {
    pub(crate) fn new(compression: Compression) -> Self {
        Self {
            compression,
            open: BTreeMap::new(),
            deferred: BTreeMap::new(),
            batches: Vec::new(),
            deferred_bytes: 0,
            with_nan: BTreeSet::new(),
        }
    }

    pub(crate) fn file_count(&self) -> usize {
        self.open.len() + self.deferred.len()
    }

    pub(crate) fn size_bytes(&self) -> usize {
        let open_bytes: usize = self
            .open
            .values()
            .map(|file| file.writer.memory_size() + file.writer.bytes_written())
            .sum();
        self.deferred_bytes + open_bytes
    }

    /// Adds a batch's rows to the files of their partitions.
    pub(crate) fn push(
        &mut self,
        PartitionedBatch { batch, partitions }: PartitionedBatch,
    ) -> Result<()> {
        let columns = batch.schema_ref().flattened_fields().len();
        for (field, column) in batch.schema_ref().fields().iter().zip(batch.columns()) {
            let doubles = column.as_primitive_opt::<Float64Type>();
            if doubles.is_some_and(|doubles| doubles.values().iter().any(|value| value.is_nan())) {
                self.with_nan.insert(field.name().clone());
            }
        }

        // Write each partition's rows to its open file. If no further file can be opened, only
        // remember the rows' positions.
        let mut deferred_rows = 0;
        for (partition, rows) in partitions {
            let has_room = self.open.len() * columns < OPEN_COLUMNS_MAX;
            let OpenFile { writer, .. } = match self.open.entry(partition) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) if has_room => entry.insert(OpenFile {
                    schema: batch.schema(),
                    writer: new_writer(batch.schema(), self.compression)?,
                }),
                Entry::Vacant(entry) => {
                    deferred_rows += rows.len();
                    let positions = rows
                        .into_iter()
                        .map(|row| (self.batches.len(), row as usize));
                    self.deferred
                        .entry(entry.into_key())
                        .or_default()
                        .extend(positions);
                    continue;
                }
            };
            if rows.len() == batch.num_rows() {
                writer.write(&batch)?
            } else {
                writer.write(&take_record_batch(&batch, &UInt32Array::from(rows))?)?
            }
        }

        if deferred_rows > 0 {
            self.deferred_bytes +=
                batch.get_array_memory_size() + deferred_rows * size_of::<(usize, usize)>();
            self.batches.push(batch);
        }
        Ok(())
    }

    /// Finishes and removes one file.
    pub(crate) fn pop(&mut self) -> Result<Option<(DataFile, Bytes)>> {
        let (partition, OpenFile { schema, mut writer }) = if let Some(open) = self.open.pop_first()
        {
            open
        } else if let Some((partition, positions)) = self.deferred.pop_first() {
            // Gather the partition's rows from the kept batches, and encode them now.
            let batches: Vec<_> = self.batches.iter().collect();
            let mut writer = new_writer(batches[0].schema(), self.compression)?;
            for positions in positions.chunks(GATHERED_ROWS_MAX) {
                writer.write(&interleave_record_batch(&batches, positions)?)?;
            }
            (
                partition,
                OpenFile {
                    schema: batches[0].schema(),
                    writer,
                },
            )
        } else {
            return Ok(None);
        };

        let metadata = writer.finish()?;
        let bytes = Bytes::from(std::mem::take(writer.inner_mut()));
        let file = DataFile {
            id: Uuid::now_v7(),
            partition,
            rows: metadata.file_metadata().num_rows().unsigned_abs(),
            size_bytes: bytes.len() as u64,
            columns: statistics(&schema, &metadata, &self.with_nan),
            deleted: RoaringBitmap::new(),
        };
        Ok(Some((file, bytes)))
    }
}

pub(crate) fn new_writer(
    schema: SchemaRef,
    compression: Compression,
) -> Result<ArrowWriter<Vec<u8>>> {
    let properties = WriterProperties::builder()
        .set_compression(compression)
        .set_statistics_truncate_length(Some(BOUND_BYTES_MAX))
        // A column of mostly distinct values then gives up its dictionary early.
        .set_dictionary_page_size_limit(DICTIONARY_PAGE_BYTES_MAX)
        .set_column_dictionary_enabled(tailwater_table::OFFSET.into(), false);
    let options = ArrowWriterOptions::new()
        .with_properties(properties.build())
        .with_skip_arrow_metadata(true);
    ArrowWriter::try_new_with_options(Vec::new(), schema, options)
}

/// Returns the statistics of a finished file's leading scalar columns, and of its key, offset and
/// timestamp.
fn statistics(
    schema: &Schema,
    metadata: &ParquetMetaData,
    with_nan: &BTreeSet<String>,
) -> Vec<ColumnStatistics> {
    let leaves = metadata.file_metadata().schema_descr();
    let of_leaf = |leaf| {
        let index = leaves.get_column_root_idx(leaf);
        let field = &schema.fields()[index];
        let is_wanted = index < STATISTICS_COLUMNS_MAX
            || [
                tailwater_table::KEY,
                tailwater_table::OFFSET,
                tailwater_table::TIMESTAMP,
            ]
            .contains(&field.name().as_str());
        if !is_wanted || field.data_type().is_nested() {
            return None;
        }

        // Combine the statistics of all row groups.
        let groups: Vec<_> = metadata
            .row_groups()
            .iter()
            .map(|group| group.column(leaf).statistics())
            .collect::<Option<_>>()?;
        let nulls = groups
            .iter()
            .map(|group| group.null_count_opt())
            .sum::<Option<u64>>()?;
        let group_bounds: Option<Vec<_>> = groups
            .iter()
            .map(|group| bounds(field.data_type(), group))
            .collect();
        let bounds = match group_bounds {
            Some(all) if !with_nan.contains(field.name()) => all.into_iter().reduce(enclosing),
            _ => None,
        };
        Some(ColumnStatistics {
            field: field.clone(),
            nulls,
            bounds,
        })
    };
    (0..leaves.num_columns()).filter_map(of_leaf).collect()
}

/// Returns the lower and upper bound that enclose two pairs of bounds.
fn enclosing(first: Bounds<Bound>, second: Bounds<Bound>) -> Bounds<Bound> {
    let lower = if second.lower < first.lower {
        second.lower
    } else {
        first.lower
    };
    let upper = if second.upper > first.upper {
        second.upper
    } else {
        first.upper
    };
    Bounds { lower, upper }
}

/// Returns the lower and upper bound of a column in one row group, if its type has usable bounds.
fn bounds(data_type: &DataType, statistics: &Statistics) -> Option<Bounds<Bound>> {
    let text = |bytes: &[u8]| {
        let text = str::from_utf8(bytes).ok()?;
        (text.len() <= BOUND_BYTES_MAX).then(|| Bound::Text(text.to_owned()))
    };

    match (data_type, statistics) {
        (DataType::Int32 | DataType::Date32, Statistics::Int32(values)) => Some(Bounds {
            lower: Bound::Int(*values.min_opt()?),
            upper: Bound::Int(*values.max_opt()?),
        }),
        (DataType::Int64 | DataType::Timestamp(..), Statistics::Int64(values)) => Some(Bounds {
            lower: Bound::Long(*values.min_opt()?),
            upper: Bound::Long(*values.max_opt()?),
        }),
        (_, Statistics::Double(values)) => {
            let finite = |value: &f64| value.is_finite().then_some(Bound::Double(*value));
            Some(Bounds {
                lower: finite(values.min_opt()?)?,
                upper: finite(values.max_opt()?)?,
            })
        }
        (DataType::Utf8, _) => Some(Bounds {
            lower: text(statistics.min_bytes_opt()?)?,
            upper: text(statistics.max_bytes_opt()?)?,
        }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::Int32Array;

    use super::*;
    use crate::partitioning::PartitionValue;

    #[test]
    fn many_partitions_get_one_file_each_with_few_open() {
        let mut files = FileSet::new(Compression::UNCOMPRESSED);
        for start in [0, 1000] {
            let batch = RecordBatch::try_from_iter([(
                "n",
                Arc::new(Int32Array::from_iter_values(start..start + 500)) as _,
            )])
            .unwrap();
            let partitions = (0..500)
                .map(|row| (vec![PartitionValue::Int(row)], vec![row as u32]))
                .collect();
            files.push(PartitionedBatch { batch, partitions }).unwrap();
        }
        assert_eq!(
            (files.open.len(), files.file_count()),
            (OPEN_COLUMNS_MAX, 500)
        );
        for n in 0..500 {
            let (file, _) = files.pop().unwrap().unwrap();
            assert_eq!(
                (file.partition, file.rows),
                (vec![PartitionValue::Int(n)], 2)
            );
            assert_eq!(
                file.columns[0].bounds,
                Some(Bounds {
                    lower: Bound::Int(n),
                    upper: Bound::Int(n + 1000)
                })
            );
        }
    }
}
