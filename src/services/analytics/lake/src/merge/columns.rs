//! Changes of a merged table's columns other than additions: renames, drops, new types, and new
//! columns with a constant value.
//!
//! Iceberg identifies a column by its field ID. A rename, a drop or a promotion there changes only
//! the schema, because a column that keeps its ID still finds its values in the old files. Every
//! other change, and every change in a table without IDs, rewrites all files in the same commit.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

use arrow::array::{ArrayRef, RecordBatch, UInt32Array, new_null_array};
use arrow::compute::{cast, take};
use arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use arrow::error::ArrowError;
use parquet::arrow::PARQUET_FIELD_ID_META_KEY;
use tailwater_jobs::JobError;

use super::Merger;
use crate::error::{OrFatal, Result, with_locked};
use crate::output::TableOutput;
use crate::partitioning::PartitionField;
use crate::scan::{conform, convert};

const CHANGING: &str = "change the table's columns";

/// A column of the schema that a table is about to get.
#[derive(Debug, Clone)]
pub(crate) struct NewColumn {
    /// The name and the type. Field IDs are ignored.
    pub field: FieldRef,
    pub source: ColumnSource,
}

/// The values that the existing rows get in a [`NewColumn`].
#[derive(Debug, Clone)]
pub(crate) enum ColumnSource {
    /// The values of the current column with this name. One that the new type cannot hold is an
    /// error.
    Column(String),
    /// The only value of this array.
    Constant(ArrayRef),
    Null,
}

/// The conversion of rows from one schema to the next.
#[derive(Debug, Clone)]
pub(super) struct ColumnChange {
    pub before: SchemaRef,
    pub after: SchemaRef,
    /// The source of each column of `after`.
    pub sources: Vec<ColumnSource>,
}

/// Gives the table exactly these `columns` with its next commit, and converts its pending and
/// stored rows.
pub(crate) async fn change_columns(
    merger: &Arc<Mutex<Merger>>,
    output: &mut TableOutput,
    columns: Vec<NewColumn>,
) -> Result<()> {
    let before = output.schema()?;
    let proposed = propose_schema(&before, &columns, &output.options.partitioning)?;
    let rewrites_all = needs_rewrite(&before, &proposed, &columns);
    if proposed != before {
        output.committer.set_schema(proposed).await?;
    }

    let change = ColumnChange {
        before,
        after: output.schema()?,
        sources: columns.into_iter().map(|column| column.source).collect(),
    };
    with_locked(merger, move |merger| {
        merger.newest = None;
        merger.pending.rewrites_all |= rewrites_all;
        merger.pending.change_columns(change)
    })
    .await
}

/// Returns the schema with `columns`. One that can read the values of its source from the existing
/// files keeps the source's field ID, and the others have none yet.
pub(super) fn propose_schema(
    before: &Schema,
    columns: &[NewColumn],
    partitioning: &[PartitionField],
) -> Result<SchemaRef> {
    let mut fields = Vec::new();
    let mut used = BTreeSet::new();
    for NewColumn { field, source } in columns {
        let mut proposed = plain(field);
        if let ColumnSource::Column(name) = source {
            let old = before.field_with_name(name).or_fatal(CHANGING)?;
            let renamed = old.clone().with_name(field.name());
            let is_first_use = used.insert(name);
            if is_first_use && plain(old).data_type() == proposed.data_type() {
                proposed = renamed;
            } else if is_first_use && is_promotion(old.data_type(), field.data_type()) {
                proposed = renamed.with_data_type(field.data_type().clone());
            }
        }
        fields.push(proposed);
    }
    let proposed = Schema::new(fields);

    for PartitionField { column, .. } in partitioning {
        // A time can be in a struct.
        let root = column.split('.').next().unwrap_or(column);
        let Ok(old) = before
            .field_with_name(column)
            .or(before.field_with_name(root))
        else {
            continue;
        };
        let new = proposed.field_with_name(old.name());
        if !new.is_ok_and(|new| field_id(new) == field_id(old)) {
            return Err(JobError::Fatal(format!(
                "cannot {CHANGING}: the partition column {column} was dropped, renamed or given \
                 another type; create a sink with a new table"
            )));
        }
    }
    Ok(Arc::new(proposed))
}

/// Returns whether readers would get wrong values from the existing files with the `proposed`
/// schema.
fn needs_rewrite(before: &Schema, proposed: &Schema, columns: &[NewColumn]) -> bool {
    let has_ids = before.fields().iter().all(|old| field_id(old).is_some());
    let mut kept_count = 0;
    for (field, column) in proposed.fields().iter().zip(columns) {
        let keeps_values = match &column.source {
            ColumnSource::Null => continue,
            ColumnSource::Constant(_) => false,
            ColumnSource::Column(_) if has_ids => field_id(field).is_some(),
            ColumnSource::Column(name) => before.field_with_name(name).ok() == Some(&**field),
        };
        if !keeps_values {
            return true;
        }
        kept_count += 1;
    }

    // Without IDs, a later column with the same name would find the values of a dropped one.
    !has_ids && kept_count < before.fields().len()
}

fn field_id(field: &Field) -> Option<&String> {
    field.metadata().get(PARQUET_FIELD_ID_META_KEY)
}

/// Returns whether Iceberg lets a column change from the type `old` to `new`.
fn is_promotion(old: &DataType, new: &DataType) -> bool {
    match (old, new) {
        (DataType::Int32, DataType::Int64) | (DataType::Float32, DataType::Float64) => true,
        (DataType::Decimal128(old_digits, old_scale), DataType::Decimal128(digits, scale)) => {
            old_scale == scale && old_digits <= digits
        }
        _ => false,
    }
}

/// Returns a field without field IDs or other metadata, at any depth.
fn plain(field: &Field) -> Field {
    let data_type = match field.data_type() {
        DataType::Struct(fields) => {
            DataType::Struct(fields.iter().map(|child| plain(child)).collect())
        }
        DataType::List(item) => DataType::List(plain(item).into()),
        DataType::Map(entries, is_sorted) => DataType::Map(plain(entries).into(), *is_sorted),
        primitive => primitive.clone(),
    };
    field
        .clone()
        .with_data_type(data_type)
        .with_metadata(HashMap::new())
}

impl ColumnChange {
    /// Converts rows that have the schema `before`, or one from which it has only grown. Blocks.
    pub(super) fn apply(&self, rows: &RecordBatch) -> Result<RecordBatch> {
        let rows = conform(rows, &self.before, &[]).or_fatal(CHANGING)?;
        let mut columns = Vec::new();
        for (field, source) in self.after.fields().iter().zip(&self.sources) {
            let action = format!("convert the column {:.100}", field.name());
            columns.push(new_values(&rows, source, field).or_fatal(&action)?);
        }
        RecordBatch::try_new(Arc::clone(&self.after), columns).or_fatal(CHANGING)
    }

    /// Returns the name that a field of earlier records has now, or `None` if it was dropped.
    pub(super) fn new_name(&self, old_name: &str) -> Option<String> {
        let is_old = |name: &str| name.eq_ignore_ascii_case(old_name);
        if !self.before.fields().iter().any(|old| is_old(old.name())) {
            return Some(old_name.to_owned());
        }
        let index = self
            .sources
            .iter()
            .position(|source| matches!(source, ColumnSource::Column(name) if is_old(name)))?;
        Some(self.after.field(index).name().clone())
    }
}

fn new_values(
    rows: &RecordBatch,
    source: &ColumnSource,
    field: &Field,
) -> Result<ArrayRef, ArrowError> {
    let values = match source {
        ColumnSource::Null => return Ok(new_null_array(field.data_type(), rows.num_rows())),
        ColumnSource::Column(name) => Arc::clone(rows.column(rows.schema_ref().index_of(name)?)),
        ColumnSource::Constant(value) => {
            take(value, &UInt32Array::from(vec![0; rows.num_rows()]), None)?
        }
    };
    if values.data_type() == field.data_type() {
        return Ok(values);
    }

    // Match nested fields by name, because their IDs may be new. The cast then only adds the IDs.
    cast(&convert(&values, &plain(field))?, field.data_type())
}

/// The way from the rows in a table's files to rows with its next schema.
#[derive(Clone)]
pub(super) struct RowConversion {
    /// The uncommitted changes, oldest first.
    pub changes: Vec<ColumnChange>,
    pub schema: SchemaRef,
}

impl RowConversion {
    /// Returns the schema with which the files must be read.
    pub(super) fn stored_schema(&self) -> SchemaRef {
        let first = self.changes.first();
        Arc::clone(first.map_or(&self.schema, |change| &change.before))
    }

    /// Converts rows that were read with [`Self::stored_schema`]. Blocks.
    pub(super) fn apply(&self, mut rows: RecordBatch) -> Result<RecordBatch> {
        for change in &self.changes {
            rows = change.apply(&rows)?;
        }
        conform(&rows, &self.schema, &[]).or_fatal(CHANGING)
    }
}
