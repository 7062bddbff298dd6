//! Conversion of Kafka records to Arrow record batches.
//!
//! [`BatchBuilder::append`] decodes a record's value to JSON and parses the JSON straight into the
//! buffers of the *value columns*, one for each field. It then fills the *metadata columns*, such
//! as `_offset` and `_key`. If a step fails, all columns are truncated to the previous row, so a
//! rejected record leaves nothing behind.
//!
//! The builder serves SQL queries and *sinks*, the jobs that copy a topic into a data lake table. A
//! sink's table may have `_overflow`, a JSON column for the values that fit no other column. A sink
//! that *merges* treats records as changes, and keeps one row for each key.
//!
//! Avro and Protobuf go through JSON so that the versions of a schema can differ in a decimal's
//! scale or a timestamp's unit. The buffers are our own because Arrow's builders cannot remove a
//! partly written row. Types are limited to those that Iceberg format 2 and Delta reader version 1
//! can store.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use jiter::{Jiter, Peek};
use serde::de::IgnoredAny;
use tailwater_schema::{SchemaType, ValueType};
use tailwater_source::{DecodedValue, Record, RegistryClient, SourceError, ValueDecoder};

use crate::TopicTypes;
use crate::column::{ROW_BYTES_MAX, RowContext};
use crate::decimals::DecimalDecoder;
use crate::error::RowResult;
use crate::inference::payload;
use crate::metadata::MetadataColumn;
use crate::names::ColumnNames;
use crate::overflow::Overflow;
use crate::retyping::{misread_field, numeric_time_column};
use crate::rules::FilteringDecoder;
use crate::struct_columns::StructColumns;
use crate::{AppendError, SinkRules, TableSchema};

const BATCH_ROWS: usize = 8192;
const BATCH_BYTES: usize = 8 << 20;
/// The end of the year 9999. Many readers fail on a later timestamp.
const TIMESTAMP_MAX_MS: i64 = 253_402_300_799_999;

/// The way in which a record's value is converted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Conversion {
    /// Every field must fit a column.
    Strict,
    /// What fits no column goes to `_overflow`.
    OverflowMisfits,
    /// The whole value goes to `_overflow`.
    OverflowAll,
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
    values: FilteringDecoder,
    decimals: Option<DecimalDecoder>,
    /// The topic's name, for the column `_topic`.
    topic: String,
    is_sink: bool,
    /// `None` unless the sink merges.
    merge_rules: Option<Arc<SinkRules>>,
    has_overflow: bool,
    skips_unknown_fields: bool,
    has_fixed_columns: bool,
    /// Whether the value's fields are parsed, to fill columns or to check them.
    reads_fields: bool,
    /// Whether the column `_value` is projected.
    reads_whole_value: bool,
    /// The size of a row without its variable-length parts.
    fixed_row_bytes: usize,
    rows: usize,
    size_bytes: usize,
    /// The size of the rejected rows since the buffers were last shrunk.
    rejected_bytes: usize,
}

impl BatchBuilder {
    /// Creates a builder for the columns at the positions in `projection`, or for all columns. If
    /// the projection omits some value columns, fields without a column are skipped. Values are not
    /// even decoded if no column needs them.
    ///
    /// # Panics
    /// A position is not in the schema.
    #[must_use]
    pub fn new(
        schema: &TableSchema,
        projection: Option<&[usize]>,
        topic: &str,
        registry: Option<RegistryClient>,
    ) -> Self {
        let fields = schema.arrow().fields();
        let projection = projection.map_or_else(|| (0..fields.len()).collect(), <[_]>::to_vec);
        let projected: BTreeSet<_> = projection.iter().copied().collect();

        // Create the column buffers, and map the name of each field to its column.
        let positions = if schema.has_metadata {
            ColumnNames::new(fields, true).positions
        } else {
            fields
                .iter()
                .map(|field| field.name().clone())
                .zip(0..)
                .collect()
        };
        let mut table = StructColumns::new(fields, String::new(), positions, |position| {
            projected.contains(&position)
        })
        .expect("a table schema has only supported types");
        if let Some(rules) = &schema.sink {
            table.apply_hints(rules, "");
        }

        let mut metadata = Vec::new();
        if schema.has_metadata {
            for &position in &projected {
                if let Some(kind) = MetadataColumn::of(&fields[position]) {
                    metadata.push((position, kind));
                }
            }
        }

        let reads_whole_value = metadata
            .iter()
            .any(|&(_, kind)| kind == MetadataColumn::Value);
        let is_sink = schema.sink.is_some();
        let value_columns = projected.len() - metadata.len();
        let key_registry = if schema.decodes_keys {
            registry.clone()
        } else {
            None
        };

        Self {
            schema: schema
                .arrow()
                .project(&projection)
                .expect("the positions are in the schema")
                .into(),
            keys: ValueDecoder::new(key_registry),
            values: FilteringDecoder::new(registry, schema.sink.as_deref()),
            decimals: schema.decodes_decimals.then(DecimalDecoder::default),
            topic: topic.to_owned(),
            merge_rules: schema.sink.clone().filter(|rules| rules.merges),
            is_sink,
            has_overflow: schema.sink.as_ref().is_some_and(|rules| rules.has_overflow),
            skips_unknown_fields: value_columns < schema.value_column_count(),
            has_fixed_columns: false,
            reads_fields: value_columns > 0 || (is_sink && !reads_whole_value),
            reads_whole_value,
            fixed_row_bytes: projected
                .iter()
                .map(|&position| table.columns[position].fixed_bytes)
                .sum(),
            projection,
            table,
            metadata,
            rows: 0,
            size_bytes: 0,
            rejected_bytes: 0,
        }
    }

    /// Sets whether top-level fields without a column are skipped, and returns the previous
    /// setting.
    pub fn skip_unknown_fields(&mut self, skips: bool) -> bool {
        std::mem::replace(&mut self.skips_unknown_fields, skips)
    }

    /// Skips all fields without a column, including nested fields. It is for tables whose columns
    /// can never change.
    pub fn fix_columns(&mut self) {
        self.has_fixed_columns = true;
    }

    /// Parses the fields of values even if no projected column needs them, so that a new field is
    /// noticed. Does nothing if the topic's values are not JSON objects.
    pub fn check_fields(&mut self, types: &TopicTypes) {
        self.reads_fields |= !types.is_unstructured && types.inferred != ValueType::Null;
    }

    /// *Watches* the top-level fields with these names. A watched field without a column is an
    /// [`AppendError::UnknownField`], even if other such fields are skipped. A query watches the
    /// names that it uses but that are not columns yet.
    pub fn watch_fields(&mut self, types: &TopicTypes, names: impl Iterator<Item = String>) {
        if !types.is_unstructured {
            self.table.watched.extend(names);
        }
    }

    /// Appends a row. The value columns of a tombstone are null.
    ///
    /// # Errors
    /// See [`AppendError`]. The batch is unchanged, and further records can be appended.
    ///
    /// # Panics
    /// The caller has ignored [`BatchBuilder::is_full`] until the batch reached the 2 GiB that
    /// Arrow's offsets allow.
    pub fn append(&mut self, partition: i32, record: &Record) -> Result<(), AppendError> {
        self.convert(partition, record, Conversion::Strict)
    }

    /// Appends a row, with what fits no column in `_overflow`. That is the whole value if it is not
    /// an object with unique names.
    ///
    /// # Errors
    /// Like [`BatchBuilder::append`]. Any JSON is accepted, unless it lacks a required column.
    ///
    /// # Panics
    /// The table has no `_overflow`, or as in [`BatchBuilder::append`].
    pub fn append_with_overflow(
        &mut self,
        partition: i32,
        record: &Record,
    ) -> Result<(), AppendError> {
        let mut columns = self.metadata.iter();
        assert!(columns.any(|&(_, kind)| kind == MetadataColumn::Overflow));

        // If the value cannot be split into columns, put all of it in `_overflow`. If that fails
        // too, report the first error.
        match self.convert(partition, record, Conversion::OverflowMisfits) {
            Err(error @ (AppendError::Rejected(_) | AppendError::Mismatch(_))) => self
                .convert(partition, record, Conversion::OverflowAll)
                .map_err(|_| error),
            other => other,
        }
    }

    /// Appends a row. For a sink, a field may fill a column whose name differs in case, such as
    /// `ID` for `id`.
    #[inline]
    fn convert(
        &mut self,
        partition: i32,
        record: &Record,
        conversion: Conversion,
    ) -> Result<(), AppendError> {
        let ignores_case = self.is_sink;
        let mut context = self.context(conversion, ignores_case);
        match self.try_convert(partition, record, conversion, &mut context) {
            // Two fields whose names differ only in case may have filled the same column, so retry
            // with exact names.
            Err(AppendError::Rejected(_)) if context.has_ignored_case => {
                let ignores_case = false;
                let mut context = self.context(conversion, ignores_case);
                self.try_convert(partition, record, conversion, &mut context)
            }
            other => other,
        }
    }

    #[inline]
    fn context(&self, conversion: Conversion, ignores_case: bool) -> RowContext {
        RowContext {
            is_sink: self.is_sink,
            has_schema: false,
            record_timestamp_ms: 0,
            keeps_originals: false,
            allows_quotes: false,
            skips_unknown_fields: self.skips_unknown_fields,
            ignores_case,
            has_ignored_case: false,
            has_fixed_columns: self.has_fixed_columns,
            overflow: (conversion != Conversion::Strict).then(Overflow::default),
            size_bytes: self.fixed_row_bytes,
        }
    }

    /// Appends a row, or removes the partly written row after an error.
    fn try_convert(
        &mut self,
        partition: i32,
        record: &Record,
        conversion: Conversion,
        context: &mut RowContext,
    ) -> Result<(), AppendError> {
        assert!(
            self.size_bytes + ROW_BYTES_MAX <= i32::MAX as usize,
            "a full batch was not finished"
        );

        if let Err(error) = self.write_row(partition, record, conversion, context) {
            for column in &mut self.table.columns {
                column.truncate(self.rows);
            }

            // Truncation keeps the buffers' capacity, so free it from time to time.
            self.rejected_bytes += context.size_bytes;
            if self.rejected_bytes > BATCH_BYTES {
                for column in &mut self.table.columns {
                    column.shrink();
                }
                self.rejected_bytes = 0;
            }
            return Err(*error);
        }

        self.rows += 1;
        self.size_bytes += context.size_bytes;
        Ok(())
    }

    /// Writes the value columns and then the metadata columns of the next row.
    fn write_row(
        &mut self,
        partition: i32,
        record: &Record,
        conversion: Conversion,
        context: &mut RowContext,
    ) -> RowResult {
        let row = self.rows;
        context.record_timestamp_ms = record.timestamp;

        // Decode the value only if something needs it. A sink that excludes fields always does, so
        // that they are removed from `_value` too.
        let mut value = None;
        if self.reads_fields || self.values.is_filtering() {
            value = self.values.value(record).map_err(AppendError::from)?;
            self.check_declared_type(record, value.as_ref())?;
            match &value {
                _ if !self.reads_fields => {}
                Some(value) if conversion == Conversion::OverflowAll => {
                    self.write_whole(value, context)?
                }
                Some(value) => self.write_fields(value, context)?,
                None => self.table.check_required(row)?,
            }
        } else if self.reads_whole_value || !self.table.watched.is_empty() {
            value = or_undecoded(self.values.value(record), record.value.as_deref())?;
            // No column needs the value's fields, so accept a value that is invalid. Parse it only
            // to look for watched fields.
            if let Some(value) = &value
                && !self.table.watched.is_empty()
                && let Err(error) = self.write_fields(value, context)
                && matches!(*error, AppendError::UnknownField(_))
            {
                return Err(error);
            }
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
                // For a merging sink, the caller has already replaced the key with its text.
                MetadataColumn::Key if self.merge_rules.is_some() => {
                    column.set_text(row, record.key.as_deref(), context)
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
                MetadataColumn::Topic => column.set_text(row, Some(self.topic.as_bytes()), context),
                MetadataColumn::Overflow => {
                    let json = match (&context.overflow, &value) {
                        (Some(overflow), Some(value)) => overflow.to_json(&value.bytes),
                        _ => None,
                    };
                    column.set_text(row, json.as_deref(), context)
                }
                MetadataColumn::Tombstone => {
                    column.set_integer(row, Some(record.value.is_none().into()))
                }
            }?;
        }
        Ok(())
    }

    /// For a merging sink, rejects the value that was just decoded if its schema declares a type
    /// that an existing column would misread. For example, a timestamp column would read an integer
    /// as a Unix time. A schema that has passed is not checked again for the next record.
    #[inline]
    fn check_declared_type(
        &mut self,
        record: &Record,
        value: Option<&DecodedValue<'_>>,
    ) -> RowResult {
        let (Some(rules), Some(rows), Some(value)) =
            (&self.merge_rules, &mut self.values.rows, value)
        else {
            return Ok(());
        };
        if rows.is_checked {
            return Ok(());
        }

        // The type comes from the schema that Kafka Connect's JSON converter embeds in the value,
        // or else from the registered schema.
        let declared = rows.connect_type.clone().or_else(|| {
            let schema = &value.schema.as_ref()?.schema;
            Some(rows.row_type(schema.value_type(payload(record).as_deref())))
        });
        let declared = declared.unwrap_or_default();
        let columns = self.schema.fields();
        let misread = misread_field(columns, &declared, "", rules);
        if let Some(reason) = misread.or_else(|| numeric_time_column(columns, rows)) {
            return Err(AppendError::Rejected(reason).into());
        }

        rows.is_checked = true;
        Ok(())
    }

    /// Puts the whole value in `_overflow`, and leaves the value columns null.
    fn write_whole(&mut self, value: &DecodedValue<'_>, context: &mut RowContext) -> RowResult {
        // Validate with `serde_json`, which has no limit on the depth of what it skips.
        let text = str::from_utf8(&value.bytes).ok();
        if text.is_none_or(|text| serde_json::from_str::<IgnoredAny>(text).is_err()) {
            return Err(AppendError::Rejected("the value is not valid JSON".to_owned()).into());
        }

        let overflow = context.overflow.get_or_insert_default();
        overflow.push(0..value.bytes.len());
        self.table.check_required(self.rows)
    }

    /// Parses the value, which must be a JSON object, into the value columns.
    fn write_fields(&mut self, value: &DecodedValue<'_>, context: &mut RowContext) -> RowResult {
        let format = value
            .schema
            .as_ref()
            .map(|writer| writer.schema.schema_type());
        context.has_schema = format.is_some();
        context.keeps_originals = self.has_overflow && !context.has_schema;
        context.allows_quotes = format == Some(SchemaType::Protobuf);

        // A value without a registered schema may have Connect's decimals in Base64.
        let decoded = match &mut self.decimals {
            Some(decimals) if format.is_none() => decimals.decode(&value.bytes),
            _ => None,
        };

        let mut json = Jiter::new(decoded.as_deref().unwrap_or(&value.bytes));
        if !matches!(json.peek(), Ok(Peek::Object)) {
            return Err(AppendError::Rejected("the value is not a JSON object".to_owned()).into());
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

    /// Returns whether the batch has 8,192 rows or 8 MiB, and should be finished before the next
    /// record.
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
