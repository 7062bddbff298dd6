//! The conversion of records to partitioned rows, and the choice of the table's columns.

use std::collections::BTreeMap;

use arrow::array::RecordBatch;
use arrow::datatypes::{Schema, SchemaRef};
use tailwater_analytics_api::SchemaMode;
use tailwater_jobs::{JobError, Rejection};
use tailwater_source::{Record, RecordChunk, RegistryClient};
use tailwater_table::{AppendError, BatchBuilder, Layout, TableSchema, UnknownFields};

use crate::error::{OrFatal, Result};
use crate::files::PartitionedBatch;
use crate::partitioning::{PartitionValue, Partitioning};

/// The number of following records that help to choose the types of new columns.
const LOOKAHEAD_RECORDS: usize = 256;

/// The settings of a [`RowDecoder`].
pub(crate) struct RowOptions {
    pub topic: String,
    pub registry: Option<RegistryClient>,
    pub schema_mode: SchemaMode,
    pub stops_at_rejection: bool,
    pub partitioning: Option<Partitioning>,
    /// Whether files leave out the column that they are partitioned by, as in Hive-style layouts.
    pub omits_partition_column: bool,
}

/// The outcome of decoding a part of a chunk.
#[derive(Default)]
pub(crate) struct DecodedRows {
    pub rows: Option<PartitionedBatch>,
    pub rejections: Vec<Rejection>,
    /// The index of the record to continue with.
    pub next: usize,
    /// The schema that the record at `next` needs.
    pub new_schema: Option<SchemaRef>,
}

/// The decoder of one sink. Its methods block.
pub(crate) struct RowDecoder {
    options: RowOptions,
    /// Records from all over the topic, for the first schema.
    sample: Vec<Record>,
    table: Option<(TableSchema, BatchBuilder)>,
}

impl RowDecoder {
    pub(crate) fn new(options: RowOptions, sample: Vec<Record>) -> Self {
        Self {
            options,
            sample,
            table: None,
        }
    }

    pub(crate) fn set_schema(&mut self, schema: SchemaRef) -> Result<()> {
        if self
            .table
            .as_ref()
            .is_some_and(|(current, _)| *current.arrow() == schema)
        {
            return Ok(());
        }
        let schema = TableSchema::from_arrow(schema).or_fatal("write to the table")?;
        let builder = BatchBuilder::new(
            &schema,
            None,
            UnknownFields::Reject,
            self.options.registry.clone(),
        );
        (self.table, self.sample) = (Some((schema, builder)), Vec::new());
        Ok(())
    }

    /// Decodes at most one batch, from the record at `start`.
    pub(crate) fn decode(&mut self, chunk: &RecordChunk, start: usize) -> Result<DecodedRows> {
        let mut decoded = DecodedRows {
            next: start,
            ..DecodedRows::default()
        };
        let mut indices = Vec::new();
        while let Some(record) = chunk.records.get(decoded.next) {
            let (index, rest) = (decoded.next, &chunk.records[decoded.next..]);
            let rest = &rest[..rest.len().min(LOOKAHEAD_RECORDS)];
            let schema = match &mut self.table {
                None => self.first_schema(rest)?,
                Some((_, builder)) if builder.is_full() => break,
                Some((schema, builder)) => match builder.append(chunk.partition, record) {
                    Ok(()) => {
                        indices.push(index);
                        decoded.next += 1;
                        continue;
                    }
                    Err(AppendError::Source(error)) => return Err(error.into()),
                    Err(AppendError::Rejected(reason)) => Err(reason),
                    Err(unknown) => self
                        .options
                        .extend(schema, rest)?
                        .map_err(|reason| format!("{unknown}, and {reason}")),
                },
            };
            match schema {
                Ok(schema) => {
                    decoded.new_schema = Some(schema);
                    break;
                }
                Err(reason) => decoded.rejections.push(Rejection { index, reason }),
            }
            decoded.next += 1;
            if self.options.stops_at_rejection {
                break;
            }
        }
        if let Some((_, builder)) = self.table.as_mut().filter(|_| !indices.is_empty()) {
            decoded.rows = Some(self.options.partition(
                builder.finish(),
                &indices,
                &mut decoded.rejections,
            )?);
        }
        decoded.rejections.sort_by_key(|rejection| rejection.index);
        if self.options.stops_at_rejection && !decoded.rejections.is_empty() {
            decoded.rejections.truncate(1);
            (decoded.next, decoded.new_schema) = (chunk.records.len(), None);
        }
        Ok(decoded)
    }

    /// Returns the schema for a new table, or the reason to reject the first of `records`.
    fn first_schema(&self, records: &[Record]) -> Result<Result<SchemaRef, String>> {
        let options = &self.options;
        let discover = |sample: &[Record]| {
            TableSchema::discover(
                &options.topic,
                options.registry.as_ref(),
                sample,
                Layout::Sink,
            )
        };
        let narrow = match options.check_names(&discover(&records[..1])?) {
            Ok(schema) => schema,
            rejected => return Ok(rejected),
        };
        let schema = options
            .check_names(&discover(&[records, &self.sample].concat())?)
            .unwrap_or(narrow);
        if let Some(partitioning) = &options.partitioning {
            // A later attempt has a new sample, which may have the column.
            partitioning.column_index(&schema).map_err(|error| {
                match schema.column_with_name(&partitioning.column) {
                    Some(_) => error,
                    None => JobError::Unavailable(format!("{error} in the records so far")),
                }
            })?;
        }
        Ok(Ok(schema))
    }
}

impl RowOptions {
    /// Returns a schema with the unknown fields of the first of `records`, or the reason to reject that record.
    fn extend(
        &self,
        schema: &TableSchema,
        records: &[Record],
    ) -> Result<Result<SchemaRef, String>> {
        if self.schema_mode == SchemaMode::Strict {
            return Ok(Err("the sink's --schema-mode is strict".to_owned()));
        }
        let extend = |records| -> Result<_> {
            let extended = schema.with_added_columns(self.registry.as_ref(), records)?;
            Ok(extended
                .ok_or_else(|| "no column can be added for it".to_owned())
                .and_then(|schema| self.check_names(&schema)))
        };
        // A record is judged alone, so that it is not rejected for a later one's fields.
        match extend(&records[..1])? {
            Ok(narrow) => Ok(extend(records)?.or(Ok(narrow))),
            rejected => Ok(rejected),
        }
    }

    /// Rejects names that readers cannot tell apart, such as a column `a.b` beside a struct `a` with a field `b`.
    fn check_names(&self, schema: &TableSchema) -> Result<SchemaRef, String> {
        let columns: &Schema = schema.arrow();
        if let Some(name) = self
            .partitioning
            .as_ref()
            .filter(|by| by.is_derived())
            .map(Partitioning::name)
            && columns
                .fields()
                .iter()
                .any(|field| field.name().eq_ignore_ascii_case(&name))
        {
            return Err(format!(
                "the name {name} is taken by the table's partition field"
            ));
        }
        iceberg::arrow::arrow_schema_to_schema_auto_assign_ids(columns)
            .map_err(|error| error.message().to_owned())?;
        Ok(schema.arrow().clone())
    }

    /// Groups rows by partition. `indices` has each row's position in the chunk.
    fn partition(
        &self,
        mut batch: RecordBatch,
        indices: &[usize],
        rejections: &mut Vec<Rejection>,
    ) -> Result<PartitionedBatch> {
        let Some(partitioning) = &self.partitioning else {
            let partitions = [(PartitionValue::Null, (0..indices.len() as u32).collect())].into();
            return Ok(PartitionedBatch { batch, partitions });
        };
        let column = partitioning.column_index(batch.schema_ref())?;
        let mut partitions = BTreeMap::<_, Vec<_>>::new();
        for (row, &index) in indices.iter().enumerate() {
            match partitioning.value(batch.column(column).as_ref(), row) {
                Ok(value) => partitions.entry(value).or_default().push(row as u32),
                Err(reason) => {
                    rejections.push(Rejection { index, reason });
                    if self.stops_at_rejection {
                        break;
                    }
                }
            }
        }
        if self.omits_partition_column && !partitioning.is_derived() {
            batch.remove_column(column);
        }
        Ok(PartitionedBatch { batch, partitions })
    }
}
