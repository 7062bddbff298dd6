//! Conversion of records to record batches.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use jiter::{Jiter, Peek};
use tailwater_schema::SchemaType;
use tailwater_source::{DecodedValue, Record, RegistryClient, SourceError, ValueDecoder};

use crate::column::{Column, ROW_BYTES_MAX, RowContext};
use crate::error::{RowResult, rejected};
use crate::metadata::MetadataColumn;
use crate::struct_columns::StructColumns;
use crate::{AppendError, TableSchema};

const BATCH_ROWS: usize = 8192;
const BATCH_BYTES: usize = 8 << 20;
/// The end of the year 9999. Many readers fail on a later timestamp.
const TIMESTAMP_MAX_MS: i64 = 253_402_300_799_999;

/// The handling of a field that is not null and has no column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnknownFields {
    /// The field is skipped.
    Ignore,
    /// The record fails with [`AppendError::UnknownField`].
    Reject,
}

/// A record batch under construction.
#[derive(Debug)]
pub struct BatchBuilder {
    schema: SchemaRef,
    projection: Vec<usize>,
    table: StructColumns,
    /// The projected metadata columns with their positions.
    metadata: Vec<(usize, MetadataColumn)>,
    keys: ValueDecoder,
    values: ValueDecoder,
    unknown_fields: UnknownFields,
    reads_fields: bool,
    reads_whole_value: bool,
    fixed_row_bytes: usize,
    rows: usize,
    size_bytes: usize,
    /// The size of the rejected rows since the buffers were last shrunk.
    rejected_bytes: usize,
}

impl BatchBuilder {
    /// Creates a builder for the columns at the positions in `projection`, or for all. Other fields are not checked
    /// against their types, and values are not even decoded if no column needs them.
    ///
    /// # Panics
    /// A position is not in the schema.
    #[must_use]
    pub fn new(
        schema: &TableSchema,
        projection: Option<&[usize]>,
        unknown_fields: UnknownFields,
        registry: Option<RegistryClient>,
    ) -> Self {
        let fields = schema.arrow().fields();
        let projection = projection.map_or_else(|| (0..fields.len()).collect(), <[_]>::to_vec);
        let projected: BTreeSet<_> = projection.iter().copied().collect();
        let table = StructColumns::new(fields, String::new(), |position| {
            projected.contains(&position)
        })
        .expect("a table schema has only supported types");
        let metadata: Vec<_> = projected
            .iter()
            .filter_map(|&position| Some((position, MetadataColumn::of(&fields[position])?)))
            .collect();
        let reads_whole_value = metadata
            .iter()
            .any(|column| column.1 == MetadataColumn::Value);
        Self {
            schema: schema
                .arrow()
                .project(&projection)
                .expect("the positions are in the schema")
                .into(),
            keys: ValueDecoder::new(registry.clone().filter(|_| schema.decodes_keys)),
            values: ValueDecoder::new(registry),
            reads_fields: metadata.len() < projected.len()
                || (unknown_fields == UnknownFields::Reject && !reads_whole_value),
            reads_whole_value,
            fixed_row_bytes: projected
                .iter()
                .map(|&position| table.columns[position].fixed_bytes)
                .sum(),
            projection,
            table,
            metadata,
            unknown_fields,
            rows: 0,
            size_bytes: 0,
            rejected_bytes: 0,
        }
    }

    /// Appends a row. The value columns of a tombstone are null.
    ///
    /// # Errors
    /// See [`AppendError`]. The batch is unchanged, and further records can be appended.
    ///
    /// # Panics
    /// The caller has ignored [`BatchBuilder::is_full`] until the batch reached the 2 GiB that Arrow's offsets allow.
    pub fn append(&mut self, partition: i32, record: &Record) -> Result<(), AppendError> {
        assert!(
            self.size_bytes + ROW_BYTES_MAX <= i32::MAX as usize,
            "a full batch was not finished"
        );
        let mut context = RowContext {
            unknown_fields: self.unknown_fields,
            allows_quotes: false,
            size_bytes: self.fixed_row_bytes,
        };
        if let Err(error) = self.write_row(partition, record, &mut context) {
            self.table
                .columns
                .iter_mut()
                .for_each(|column| column.truncate(self.rows));
            self.rejected_bytes += context.size_bytes;
            if self.rejected_bytes > BATCH_BYTES {
                self.table.columns.iter_mut().for_each(Column::shrink);
                self.rejected_bytes = 0;
            }
            return Err(*error);
        }
        self.rows += 1;
        self.size_bytes += context.size_bytes;
        Ok(())
    }

    fn write_row(
        &mut self,
        partition: i32,
        record: &Record,
        context: &mut RowContext,
    ) -> RowResult {
        let row = self.rows;
        let mut value = None;
        if self.reads_fields {
            value = self.values.value(record).map_err(AppendError::from)?;
            match &value {
                Some(value) => self.write_fields(value, context)?,
                None => self.table.check_required(row)?,
            }
        } else if self.reads_whole_value {
            value = or_undecoded(self.values.value(record), record.value.as_deref())?;
        }
        for &(position, kind) in &self.metadata {
            let column = &mut self.table.columns[position];
            match kind {
                MetadataColumn::Partition => column.set_integer(row, Some(partition.into())),
                MetadataColumn::Offset => column.set_integer(row, Some(record.offset)),
                MetadataColumn::Timestamp => {
                    let is_valid = (0..=TIMESTAMP_MAX_MS).contains(&record.timestamp);
                    column.set_integer(row, is_valid.then(|| record.timestamp * 1000))
                }
                MetadataColumn::Key => {
                    let key = or_undecoded(self.keys.key(record), record.key.as_deref())?;
                    column.set_bytes(row, key.as_ref().map(|key| &*key.bytes), context)
                }
                MetadataColumn::Headers => column.set_headers(row, &record.headers, context),
                MetadataColumn::Value => {
                    column.set_bytes(row, value.as_ref().map(|value| &*value.bytes), context)
                }
                MetadataColumn::RawKey => column.set_bytes(row, record.key.as_deref(), context),
                MetadataColumn::Tombstone => {
                    column.set_integer(row, Some(record.value.is_none().into()))
                }
            }?;
        }
        Ok(())
    }

    fn write_fields(&mut self, value: &DecodedValue<'_>, context: &mut RowContext) -> RowResult {
        let format = value
            .schema
            .as_ref()
            .map(|writer| writer.schema.schema_type());
        context.allows_quotes = format == Some(SchemaType::Protobuf);
        let mut json = Jiter::new(&value.bytes);
        if !matches!(json.peek(), Ok(Peek::Object)) {
            return Err(rejected("the value is not a JSON object".to_owned()));
        }
        self.table.read(self.rows, &mut json, context)?;
        Ok(json.finish()?)
    }

    /// Returns the schema of the batches.
    #[must_use]
    pub fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    /// Returns the number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.rows
    }

    /// Returns whether there are no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows == 0
    }

    /// Returns the size of the rows in memory, including their nulls.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Returns whether the batch has 8,192 rows or 8 MiB, and should be finished before the next record.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.rows >= BATCH_ROWS || self.size_bytes >= BATCH_BYTES
    }

    /// Returns the rows as a batch, and leaves the builder empty.
    pub fn finish(&mut self) -> RecordBatch {
        let rows = take(&mut self.rows);
        self.size_bytes = 0;
        // A projection may repeat a column.
        let mut finished = BTreeMap::new();
        let arrays = self.projection.iter().map(|&position| {
            finished
                .entry(position)
                .or_insert_with(|| self.table.columns[position].finish(rows))
                .clone()
        });
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        RecordBatch::try_new_with_options(self.schema.clone(), arrays.collect(), &options)
            .expect("the columns were built from the schema")
    }
}

/// Falls back to the record's own bytes, so that `_key` and `_value` can show any record.
fn or_undecoded<'a>(
    decoded: Result<Option<DecodedValue<'a>>, SourceError>,
    bytes: Option<&'a [u8]>,
) -> RowResult<Option<DecodedValue<'a>>> {
    match decoded {
        Err(SourceError::Undecodable(_)) => Ok(bytes.map(|bytes| DecodedValue {
            schema: None,
            bytes: bytes.into(),
        })),
        other => Ok(other.map_err(AppendError::Source)?),
    }
}
