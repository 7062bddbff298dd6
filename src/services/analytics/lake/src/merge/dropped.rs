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
    let current = TableSchema::for_sink(&types, rules);
    let current = BTreeSet::from_iter(
        current
            .arrow()
            .fields()
            .iter()
            .map(|column| column.name().to_lowercase()),
    );
    let dropped = table.fields().iter().filter(|column| {
        !current.contains(&column.name().to_lowercase())
            && !rules.excludes(column.name())
            && is_value_column(column)
    });
    let names = Vec::from_iter(dropped.map(|column| column.name().as_str())).join(", ");
    Ok((!names.is_empty()).then(|| {
        format!(
            "columns that the source has dropped are no longer maintained: {names:.500}. Rows \
             keep their old values until they change; `tailwater cdc snapshot` clears them all, \
             and a new table with --exclude omits the columns"
        )
    }))
}
