//! The columns of a table that its change events no longer have.
//!
//! Their values stay, because a renamed or filtered column looks the same, and the table may have
//! the only copy.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::datatypes::{FieldRef, Schema};
use tailwater_source::Record;
use tailwater_table::{RowReader, TableSchema, TopicTypes};

use crate::error::Result;
use crate::rows::RowOptions;

fn is_value_column(column: &FieldRef) -> bool {
    TableSchema::stored(Schema::new([Arc::clone(column)]).into(), false)
        .is_ok_and(|schema| schema.value_column_count() == 1)
}

/// Returns a warning if `upsert` is a change event whose schema lacks columns of `table`. Blocks on
/// the registry.
pub(super) fn warning(
    options: &RowOptions,
    table: &Schema,
    upsert: Record,
) -> Result<Option<String>> {
    let RowOptions {
        topic,
        registry,
        rules,
        ..
    } = options;

    let row = RowReader::new(registry.clone()).value(&upsert)?;
    if row.operation.is_none() || !row.undeclared.is_empty() {
        return Ok(None);
    }

    let types = TopicTypes::discover(topic, registry.as_ref(), &[upsert], Some(rules))?;
    let event_schema = TableSchema::for_sink(&types, rules);
    let mut event_columns = BTreeSet::new();
    for column in event_schema.arrow().fields() {
        event_columns.insert(column.name().to_lowercase());
    }

    let mut dropped = Vec::new();
    for column in table.fields() {
        let name = column.name();
        let is_missing = !event_columns.contains(&name.to_lowercase());
        if is_missing && !rules.excludes(name) && is_value_column(column) {
            dropped.push(name.as_str());
        }
    }

    let names = dropped.join(", ");
    if names.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!(
        "columns that the source has dropped are no longer maintained: {names:.500}. Rows keep \
         their old values until they change; `tailwater cdc snapshot` clears them all, and a new \
         table with --exclude omits the columns"
    )))
}
