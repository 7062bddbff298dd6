//! Copying of a field's value from one row of a data lake table to another.
//!
//! A change event from PostgreSQL omits a large value that an update leaves unchanged. The job that
//! merges such events into a table uses [`FieldCopier::copy`] to take the value from the row's
//! previous version.
//!
//! A value is in the field's column, in `_overflow`, or partly in both. `_overflow` holds what fits
//! no column, as a JSON object whose names are JSON Pointers, such as `{"/price/net": "n/a"}`.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{AsArray as _, RecordBatch, StringArray};
use arrow::datatypes::Schema;
use arrow::error::ArrowError;
use serde_json::value::RawValue;

use crate::OVERFLOW;
use crate::names::ColumnNames;
use crate::overflow::pointer_token;

/// A copier of top-level fields, whose values are in their columns, in `_overflow`, or partly in
/// both.
#[derive(Debug)]
pub struct FieldCopier {
    names: ColumnNames,
}

/// Parses the `_overflow` of a batch's first row into values by JSON Pointer.
fn overflow(row: &RecordBatch) -> serde_json::Result<BTreeMap<String, &RawValue>> {
    let text = row
        .column_by_name(OVERFLOW)
        .and_then(|column| column.as_string_opt::<i32>()?.iter().next()?);
    serde_json::from_str(text.unwrap_or("{}"))
}

impl FieldCopier {
    /// Creates a copier for rows with this schema.
    #[must_use]
    pub fn new(schema: &Schema) -> Self {
        Self {
            names: ColumnNames::new(schema.fields(), true),
        }
    }

    /// Returns `new` with the value that `field` has in `old`, or `None` if that is null. Both
    /// batches have one row and the copier's schema.
    ///
    /// # Errors
    /// A row's `_overflow` is not a JSON object.
    pub fn copy(
        &self,
        field: &str,
        old: &RecordBatch,
        new: &RecordBatch,
    ) -> Result<Option<RecordBatch>, ArrowError> {
        let invalid = |error| ArrowError::JsonError(format!("invalid {OVERFLOW}: {error}"));
        let mut columns = new.columns().to_vec();
        let mut has_value = false;

        // Copy the field's column, if it has one.
        let exact = self.names.positions.get(field).copied();
        if let Some(position) = exact.or_else(|| self.names.ignoring_case(field)) {
            columns[position] = Arc::clone(old.column(position));
            has_value = columns[position].is_valid(0);
        }

        // Find the entries of the old `_overflow` that belong to the field: for `price`, these are
        // `/price` and everything below `/price/`. Add them to the new row's `_overflow`.
        let mut values = overflow(old).map_err(invalid)?;
        let token = pointer_token(field);
        values.retain(|pointer, _| {
            pointer
                .strip_prefix(&token)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        });
        if !values.is_empty() {
            values.extend(overflow(new).map_err(invalid)?);
            let text = serde_json::to_string(&values).map_err(invalid)?;
            columns[new.schema_ref().index_of(OVERFLOW)?] = Arc::new(StringArray::from(vec![text]));
        }

        if !has_value && values.is_empty() {
            return Ok(None);
        }
        RecordBatch::try_new(new.schema(), columns).map(Some)
    }
}
