//! Converts a sink's records to Arrow rows, groups them by the table's partitions, and chooses the
//! table's columns.
//!
//! [`RowDecoder::decode`] appends records to a batch until one needs a new table or a new column.
//! It then returns the rows so far with the proposed schema. The writer stores that schema, calls
//! [`RowDecoder::set_schema`], and continues from the same record. A value that no column can hold
//! goes to the catch-all column `_overflow`, or rejects its record. A *merge* is a sink that keeps
//! the latest row of each key.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{Array as _, RecordBatch};
use arrow::datatypes::{Schema, SchemaRef};
use tailwater_analytics_api::{ColumnChanges, SchemaMode, SinkMode, SinkSpec};
use tailwater_jobs::{JobError, Rejection};
use tailwater_source::{Offsets, Record, RecordChunk, RegistryClient, is_marker};
use tailwater_table::{
    AppendError, BatchBuilder, KEY, OVERFLOW, RuleError, SinkRules, TOMBSTONE, TableSchema,
    TopicTypes,
};

use crate::column_plan::{ColumnPlan, plan_columns};
use crate::error::{OrFatal, Result, conflict};
use crate::files::PartitionedBatch;
use crate::partitioning::{Partition, PartitionField, PartitionValue, parse_fields};

/// The number of following records that help to choose the types of new columns.
const LOOKAHEAD_RECORDS: usize = 256;

/// The settings of a [`RowDecoder`].
pub(crate) struct RowOptions {
    pub topic: String,
    pub registry: Option<RegistryClient>,
    pub rules: Arc<SinkRules>,
    pub stops_at_rejection: bool,
    /// Whether the table is one of all the tables of a capture, which share their settings.
    pub is_one_of_capture: bool,
    /// The topic's end offsets when the sink started. The table's first columns come from a sample
    /// up to these offsets, so some columns may occur only in records that the sink has not read
    /// yet.
    pub sampled_ends: Offsets,
    pub partitioning: Vec<PartitionField>,
    /// Whether files leave out the columns that they are partitioned by, as in Hive-style layouts.
    omits_partition_columns: bool,
}

/// The outcome of decoding a part of a chunk.
#[derive(Default)]
pub(crate) struct DecodedRows {
    pub rows: Option<PartitionedBatch>,
    /// Each row's position in the chunk.
    pub indices: Vec<usize>,
    pub rejections: Vec<Rejection>,
    /// The number of rows with a value in `_overflow`.
    pub overflowed: u64,
    /// The index of the record to continue with.
    pub next: usize,
    /// The schema that the record at `next` needs.
    pub new_schema: Option<SchemaRef>,
}

/// What has become of one record.
enum Outcome {
    Appended,
    Rejected(String),
    /// The record can be appended only after the table has this schema.
    Needs(SchemaRef),
}

/// Converts the result of an append to an [`Outcome`]. Only a failure of the registry is an error.
fn outcome(appended: Result<(), AppendError>, success: Outcome) -> Result<Outcome> {
    match appended {
        Ok(()) => Ok(success),
        Err(AppendError::Source(error)) => Err(error.into()),
        Err(error) => Ok(Outcome::Rejected(error.to_string())),
    }
}

/// A table's columns, and the rows that are being added to it.
struct Table {
    schema: TableSchema,
    builder: BatchBuilder,
}

/// The decoder of one sink. Its methods block.
pub(crate) struct RowDecoder {
    pub options: Arc<RowOptions>,
    /// Records from all over the topic, for the first schema.
    sample: Vec<Record>,
    /// `None` until the table has a schema.
    table: Option<Table>,
    /// The first sign that a setting does not suit the records.
    pub warning: Option<String>,
}

impl RowDecoder {
    pub(crate) fn new(options: RowOptions, sample: Vec<Record>) -> Self {
        Self {
            options: Arc::new(options),
            sample,
            table: None,
            warning: None,
        }
    }

    /// Uses the table's current schema for the following rows.
    pub(crate) fn set_schema(&mut self, schema: SchemaRef) -> Result<()> {
        if self
            .table
            .as_ref()
            .is_some_and(|table| *table.schema.arrow() == schema)
        {
            return Ok(());
        }

        let options = &self.options;
        let has_binary_keys = schema
            .field_with_name(KEY)
            .is_ok_and(|key| !key.data_type().is_string());
        if options.rules.merges && (has_binary_keys || schema.index_of(TOMBSTONE).is_ok()) {
            return Err(format!(
                "it has {TOMBSTONE} or a binary {KEY}, like that of an appending sink; use a new \
                 table"
            ))
            .or_fatal("merge into the table");
        }

        let schema =
            TableSchema::from_arrow(schema, &options.rules).or_fatal("write to the table")?;
        let builder = BatchBuilder::new(&schema, None, &options.topic, options.registry.clone());
        self.table = Some(Table { schema, builder });
        self.sample = Vec::new();
        Ok(())
    }

    /// Lets the following records choose the columns, as for a new table.
    pub(crate) fn forget_schema(&mut self) {
        self.table = None;
        self.sample = Vec::new();
    }

    /// Returns the schema of a new table for a marker's `template`. The records that are
    /// `following` it help with the types that JSON without a schema leaves open.
    pub(crate) fn template_schema(
        &self,
        template: Record,
        following: &[Record],
    ) -> Result<Option<SchemaRef>> {
        let rows = following.iter().take_while(|record| !is_marker(record));
        let mut records = vec![template];
        records.extend(rows.take(LOOKAHEAD_RECORDS).cloned());

        // If the names do not suit a table, the first row is rejected for that.
        match self.first_schema(&records)? {
            Outcome::Needs(schema) => Ok(Some(schema)),
            Outcome::Appended | Outcome::Rejected(_) => Ok(None),
        }
    }

    /// Returns the columns that the table must get for a marker. There must be a table.
    pub(crate) fn plan_columns(
        &self,
        changes: &ColumnChanges,
        template: &Record,
    ) -> Result<ColumnPlan> {
        let table = self.table.as_ref().ok_or_else(conflict)?;
        plan_columns(&table.schema, changes, template, &self.options)
    }

    /// Decodes at most one batch, from the record at `start`.
    pub(crate) fn decode(&mut self, chunk: &RecordChunk, start: usize) -> Result<DecodedRows> {
        let mut decoded = DecodedRows {
            next: start,
            new_schema: self.required_schema(),
            ..DecodedRows::default()
        };

        // Append records until the batch is full or a record needs another schema. The records
        // before `examined_end` are already known to need no new columns.
        let mut indices = Vec::new();
        let mut examined_end = start;
        while decoded.next < chunk.records.len()
            && decoded.new_schema.is_none()
            && self
                .table
                .as_ref()
                .is_none_or(|table| !table.builder.is_full())
        {
            let index = decoded.next;
            match self.append(chunk, index, &mut examined_end)? {
                Outcome::Appended => indices.push(index),
                Outcome::Rejected(reason) => decoded.rejections.push(Rejection { index, reason }),
                Outcome::Needs(schema) => {
                    decoded.new_schema = Some(schema);
                    break;
                }
            }
            decoded.next += 1;
            if self.options.stops_at_rejection && !decoded.rejections.is_empty() {
                break;
            }
        }

        if !indices.is_empty()
            && let Some(table) = &mut self.table
        {
            let batch = table.builder.finish();
            let rows = self
                .options
                .partition(batch, &indices, &mut decoded.rejections)?;
            if let Some(overflow) = rows.batch.column_by_name(OVERFLOW) {
                let written = rows.partitions.values().flatten();
                decoded.overflowed = written
                    .filter(|&&row| overflow.is_valid(row as usize))
                    .count() as u64;
            }
            if self.warning.is_none() {
                self.warning = self
                    .options
                    .missing_time_warning(&rows.batch)
                    .or_else(|| self.options.empty_string_warning(&rows));
            }
            decoded.rows = Some(rows);
            decoded.indices = indices;
        }

        // Partitioning may have rejected further records. If the sink stops at a rejection, report
        // only the first and skip the rest of the chunk.
        decoded.rejections.sort_by_key(|rejection| rejection.index);
        if self.options.stops_at_rejection && !decoded.rejections.is_empty() {
            decoded.rejections.truncate(1);
            decoded.next = chunk.records.len();
            decoded.new_schema = None;
        }
        Ok(decoded)
    }

    /// Returns a new schema if an existing table lacks metadata columns that the sink needs.
    pub(crate) fn required_schema(&self) -> Option<SchemaRef> {
        let schema = &self.table.as_ref()?.schema;
        let extended = schema.with_required_columns();
        (extended.arrow() != schema.arrow()).then(|| extended.arrow().clone())
    }

    /// Appends the record at `index` to the batch, or says why that is not possible. Advances
    /// `examined_end` past the records that are found to need no new columns.
    fn append(
        &mut self,
        chunk: &RecordChunk,
        index: usize,
        examined_end: &mut usize,
    ) -> Result<Outcome> {
        let following = &chunk.records[index..chunk.records.len().min(index + LOOKAHEAD_RECORDS)];
        let Some(Table { schema, builder }) = &mut self.table else {
            self.warn_of_unmatched_paths(following);
            return self.first_schema(following);
        };

        // Nearly all records fit the current columns.
        let options = &self.options;
        let record = &following[0];
        let misfit = match builder.append(chunk.partition, record) {
            Ok(()) => return Ok(Outcome::Appended),
            Err(AppendError::Source(error)) => return Err(error.into()),
            Err(misfit) => misfit,
        };
        if !options.rules.has_overflow {
            return Ok(Outcome::Rejected(match misfit {
                AppendError::Rejected(reason) => reason,
                _ => format!("{misfit}, and the sink's --schema-mode is strict"),
            }));
        }

        // Try to add or widen columns. The following records help to choose the types.
        if index >= *examined_end && !matches!(misfit, AppendError::Rejected(_)) {
            // Use all following records if possible. If one of them has a field name that the table
            // cannot hold, use only this record.
            for records in [following, &following[..1]] {
                let extended = schema.extended(options.registry.as_ref(), records)?;
                if extended.arrow() == schema.arrow() {
                    *examined_end = index + records.len();
                    break;
                } else if let Ok(extended) = options.check_names(&extended) {
                    return Ok(Outcome::Needs(extended));
                }
            }
        }

        // In a merge, reject a field whose type has changed. With its values in `_overflow`, the
        // column would turn null in every row that changes.
        if options.rules.merges
            && !matches!(misfit, AppendError::Rejected(_))
            && let Some(reason) = schema.type_conflict(options.registry.as_ref(), record)?
        {
            return Ok(Outcome::Rejected(reason));
        }

        if schema.arrow().column_with_name(OVERFLOW).is_none() {
            // Add `_overflow` to an existing table only if a trial shows that the record then fits.
            let extended = schema.with_overflow_column();
            let mut trial =
                BatchBuilder::new(&extended, None, &options.topic, options.registry.clone());
            return outcome(
                trial.append_with_overflow(chunk.partition, record),
                Outcome::Needs(extended.arrow().clone()),
            );
        }

        // Put what fits no column in `_overflow`.
        outcome(
            builder.append_with_overflow(chunk.partition, record),
            Outcome::Appended,
        )
    }

    /// Warns of the fields in `--exclude` and `--type` that neither `records` nor the sample has.
    fn warn_of_unmatched_paths(&mut self, records: &[Record]) {
        let options = &self.options;
        let records = records.iter().chain(&self.sample);
        let unmatched = options
            .rules
            .unmatched_paths(options.registry.clone(), records);
        if !unmatched.is_empty() && !options.is_one_of_capture {
            self.warning.get_or_insert(format!(
                "these fields of --exclude or --type were not in the first records: {}",
                unmatched.join(", ")
            ));
        }
    }

    /// Chooses the schema of a new table, for the first of `records`.
    fn first_schema(&self, records: &[Record]) -> Result<Outcome> {
        let options = &self.options;
        let rules = &self.options.rules;
        let discover = |sample: &[Record]| -> Result<_> {
            let registry = options.registry.as_ref();
            let types = TopicTypes::discover(&options.topic, registry, sample, Some(rules))?;
            Ok(options.check_names(&TableSchema::for_sink(&types, rules)))
        };

        // Use as many records as possible. If their names are not valid for a table, use only the
        // first.
        let mut schema = discover(&[records, &self.sample].concat())?;
        if schema.is_err() {
            schema = discover(&records[..1])?;
        }
        if schema.is_err() && rules.has_overflow {
            // The table starts with the declared fields alone, and this record overflows.
            schema = discover(&[Record::new("{}")])?;
        }
        let schema = match schema {
            Ok(schema) => schema,
            Err(error) => return Ok(Outcome::Rejected(error.to_string())),
        };

        for field in &options.partitioning {
            // A missing column is no fatal error: a later attempt has a new sample, which may have
            // it.
            if field.source_type(&schema).is_none() {
                return Err(JobError::Unavailable(format!(
                    "cannot partition by column {}: there is no such column in the records so \
                     far; waiting for one that has it",
                    field.column
                )));
            }
            field.check(&schema)?;
        }
        Ok(Outcome::Needs(schema))
    }
}

/// The reason why a table cannot have the names of some columns.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NameError {
    #[error("the name {0} is taken by the table's partition field")]
    TakenByPartitionField(String),
    #[error("{}", .0.message())]
    Ambiguous(Box<iceberg::Error>),
}

fn invalid_rule(error: RuleError) -> JobError {
    JobError::Invalid(error.to_string())
}

impl RowOptions {
    /// Validates the settings that concern rows.
    pub(crate) fn new(spec: &SinkSpec, topic: &str) -> Result<Self> {
        let partitioning = parse_fields(spec.partition_by.as_deref())?;
        let sources = |is_derived| {
            let fields = partitioning
                .iter()
                .filter(|field| field.is_derived() == is_derived);
            fields.map(|field| field.column.clone()).collect()
        };

        let mut rules = SinkRules {
            excluded: spec.exclude.clone(),
            event_times: sources(true),
            partition_values: sources(false),
            promotes_types: spec.iceberg.is_some(),
            has_time_type: spec.iceberg.is_some(),
            has_overflow: spec.schema_mode == SchemaMode::AddColumns,
            decodes_keys: spec.decode_keys,
            merges: spec.mode == SinkMode::Merge,
            ..SinkRules::default()
        };
        for hint in &spec.types {
            rules.add_hint(hint).map_err(invalid_rule)?;
        }
        rules.check_paths().map_err(invalid_rule)?;

        Ok(Self {
            topic: topic.to_owned(),
            registry: None,
            rules: Arc::new(rules),
            stops_at_rejection: false,
            is_one_of_capture: spec.capture.is_some(),
            sampled_ends: Offsets::new(),
            partitioning,
            omits_partition_columns: spec.iceberg.is_none(),
        })
    }

    /// Rejects names that readers cannot tell apart, such as a column `a.b` beside a struct `a`
    /// with a field `b`.
    pub(crate) fn check_names(&self, schema: &TableSchema) -> Result<SchemaRef, NameError> {
        let columns: &Schema = schema.arrow();
        let derived = self.partitioning.iter().filter(|by| by.is_derived());
        for name in derived.map(PartitionField::name) {
            let mut fields = columns.fields().iter();
            if fields.any(|field| field.name().eq_ignore_ascii_case(&name)) {
                return Err(NameError::TakenByPartitionField(name));
            }
        }

        // Iceberg's own conversion rejects the remaining ambiguous names.
        iceberg::arrow::arrow_schema_to_schema_auto_assign_ids(columns)
            .map_err(|error| NameError::Ambiguous(Box::new(error)))?;
        Ok(schema.arrow().clone())
    }

    fn missing_time_warning(&self, batch: &RecordBatch) -> Option<String> {
        let field = self
            .partitioning
            .iter()
            .find(|field| field.is_derived() && field.source(batch).null_count() > 0)?;
        Some(format!(
            "some records are in the null partition, because their {0} is not an ISO 8601 or Unix \
             time. For Unix times close to 1970, name the unit: --type '{0}=timestamp(ms)'",
            field.column
        ))
    }

    fn empty_string_warning(&self, rows: &PartitionedBatch) -> Option<String> {
        if !self.omits_partition_columns {
            return None;
        }

        let empty = PartitionValue::Text(String::new());
        let index = rows
            .partitions
            .keys()
            .find_map(|values| values.iter().position(|value| *value == empty))?;
        Some(format!(
            "empty strings in partition column {} read as null; to keep them, use Iceberg or \
             partition by another column",
            self.partitioning[index].column
        ))
    }

    /// Groups rows by partition, and adds those with an invalid partition value to `rejections`.
    /// `indices` has each row's position in the chunk.
    fn partition(
        &self,
        batch: RecordBatch,
        indices: &[usize],
        rejections: &mut Vec<Rejection>,
    ) -> Result<PartitionedBatch> {
        if self.partitioning.is_empty() {
            let partitions = [(Partition::new(), (0..indices.len() as u32).collect())].into();
            return Ok(PartitionedBatch { batch, partitions });
        }

        let mut sources = Vec::new();
        for field in &self.partitioning {
            field.check(batch.schema_ref())?;
            sources.push((field, field.source(&batch)));
        }

        let mut partitions = BTreeMap::<Partition, Vec<_>>::new();
        for (row, &index) in indices.iter().enumerate() {
            let values = sources
                .iter()
                .map(|(field, column)| field.value(column, row));
            match values.collect() {
                Ok(partition) => partitions.entry(partition).or_default().push(row as u32),
                Err(error) => {
                    let reason = error.to_string();
                    rejections.push(Rejection { index, reason });
                    if self.stops_at_rejection {
                        break;
                    }
                }
            }
        }
        Ok(PartitionedBatch { batch, partitions })
    }

    /// Groups rows by partition. Fails if any row has an invalid partition value.
    pub(crate) fn partition_all(&self, batch: RecordBatch) -> Result<PartitionedBatch> {
        let indices = Vec::from_iter(0..batch.num_rows());
        let mut rejections = Vec::new();
        let rows = self.partition(batch, &indices, &mut rejections)?;
        match rejections.pop() {
            Some(rejection) => Err(rejection.reason).or_fatal("rewrite a row of the table"),
            None => Ok(rows),
        }
    }

    /// Removes the columns that files do not store.
    pub(crate) fn omit_partition_columns(&self, batch: &mut RecordBatch) {
        for field in self.partitioning.iter().filter(|by| !by.is_derived()) {
            if self.omits_partition_columns
                && let Ok(index) = batch.schema_ref().index_of(&field.column)
            {
                batch.remove_column(index);
            }
        }
    }
}
