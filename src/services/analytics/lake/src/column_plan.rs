//! Works out what a capture's `columns` marker means for a merged table.
//!
//! The marker names the columns that the source table has dropped, renamed or *filled* with a
//! constant. Its *template* is a change event with the source's current columns, whose row has
//! those constants. [`plan_columns`] turns both into the lake table's new columns, each with the
//! source of its values in the existing rows.

use arrow::array::ArrayRef;
use tailwater_analytics_api::ColumnChanges;
use tailwater_source::Record;
use tailwater_table::{AppendError, BatchBuilder, TableSchema};

use crate::error::{OrFatal, Result};
use crate::merge::{ColumnSource, NewColumn};
use crate::rows::RowOptions;

const STRICT_WARNING: &str = "the source has dropped, renamed or filled columns, which \
                              --schema-mode strict ignores; `tailwater cdc snapshot` replaces the \
                              table's rows and columns";

/// The columns that a table must get.
pub(crate) struct ColumnPlan {
    /// All columns, or `None` if the table already has them.
    pub columns: Option<Vec<NewColumn>>,
    /// A message if the existing rows cannot get the source's values.
    pub warning: Option<String>,
}

/// Returns the columns that `table` has after `changes`. Blocks on the registry.
pub(crate) fn plan_columns(
    table: &TableSchema,
    changes: &ColumnChanges,
    template: &Record,
    options: &RowOptions,
) -> Result<ColumnPlan> {
    // With a strict schema the columns never change, and records that need others are rejected.
    if !options.rules.has_overflow {
        let is_affected = *changes != ColumnChanges::default();
        return Ok(ColumnPlan {
            columns: None,
            warning: is_affected.then(|| STRICT_WARNING.to_owned()),
        });
    }

    // Drop and rename columns, and then add and widen columns as for any record.
    let (kept, old_names) = table.without_old_columns(changes);
    let new = kept.extended(options.registry.as_ref(), std::slice::from_ref(template))?;
    options
        .check_names(&new)
        .or_fatal("change the table's columns")?;

    let mut sources = Vec::from_iter(old_names.into_iter().map(ColumnSource::Column));
    sources.resize_with(new.arrow().fields().len(), || ColumnSource::Null);

    // Take the constants from the template, and note the columns whose values are unknown.
    let mut unknown = Vec::new();
    for field in &changes.filled {
        let Some(position) = new.position_of(field) else {
            continue;
        };
        match constant(&new, position, template, options)? {
            Some(value) => sources[position] = ColumnSource::Constant(value),
            None => unknown.push(field.as_str()),
        }
    }
    for (old_name, field) in &changes.renamed {
        if options.rules.excludes(old_name) && !options.rules.excludes(field) {
            unknown.push(field.as_str());
        }
    }

    let is_unchanged = new.arrow() == table.arrow() && *changes == ColumnChanges::default();
    let fields = new.arrow().fields().iter().cloned();
    let columns = fields
        .zip(sources)
        .map(|(field, source)| NewColumn { field, source });
    Ok(ColumnPlan {
        columns: (!is_unchanged).then(|| columns.collect()),
        warning: (!unknown.is_empty()).then(|| {
            format!(
                "older rows lack the values of these columns until `tailwater cdc snapshot` has \
                 read them again: {:.200}",
                unknown.join(", ")
            )
        }),
    })
}

/// Returns the template's value for the column at `position`, as an array with one row. Returns
/// `None` if the column cannot hold it, as with the timestamp `infinity`.
fn constant(
    table: &TableSchema,
    position: usize,
    template: &Record,
    options: &RowOptions,
) -> Result<Option<ArrayRef>> {
    let registry = options.registry.clone();
    let mut builder = BatchBuilder::new(table, Some(&[position]), &options.topic, registry);
    builder.skip_unknown_fields(true);
    match builder.append(0, template) {
        Ok(()) => Ok(builder.finish().columns().first().cloned()),
        Err(AppendError::Source(error)) => Err(error.into()),
        Err(_) => Ok(None),
    }
}
