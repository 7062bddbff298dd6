//! Detects fields whose type has changed in the source database of a *merged* table, which is a
//! data lake table that mirrors the source through its change events.
//!
//! A column may accept the JSON of a new type, but with another meaning: a timestamp column would
//! read an integer as a Unix time, and a binary column would read text as Base64. For each new
//! schema, [`misread_field`] compares the types that it declares with the columns to find these
//! cases. A *hint* is a type that the user has chosen for a field with `--type`, and shows that
//! such a reading is intended.

use arrow::datatypes::{DataType, Fields};
use tailwater_schema::ValueType;

use crate::SinkRules;
use crate::change::RowExtractor;
use crate::connect::ZonelessType;
use crate::names::ColumnNames;

/// The end of the reason for rejecting a record whose declared type does not suit a column.
pub(crate) const RETYPED: &str = "because its type has changed in the source; merge into a new \
                                  table, and choose the type with --type";

/// Returns the reason to reject all rows of a type, if there is one. `prefix` is the struct's path
/// and a dot, or empty.
pub(crate) fn misread_field(
    columns: &Fields,
    declared: &ValueType,
    prefix: &str,
    rules: &SinkRules,
) -> Option<String> {
    let ValueType::Struct(fields) = declared else {
        return None;
    };
    let names = ColumnNames::new(columns, prefix.is_empty());
    fields.iter().find_map(|(name, of)| {
        let position = names
            .positions
            .get(name)
            .copied()
            .or_else(|| names.ignoring_case(name))?;
        misread(
            columns[position].data_type(),
            of,
            &format!("{prefix}{name}"),
            rules,
        )
    })
}

/// Returns the reason to reject all rows like the last of `rows`, if a time or an interval has a
/// numeric column. Converting that column to text would mix its numbers with times.
pub(crate) fn numeric_time_column(columns: &Fields, rows: &RowExtractor) -> Option<String> {
    let (name, _) = rows.zoneless().find(|(name, zoneless)| {
        let column = columns.find(name);
        *zoneless != ZonelessType::Timestamp
            && column.is_some_and(|(_, column)| column.data_type().is_numeric())
    })?;
    Some(format!(
        "column {name} has numbers, but the field is a time or an interval; to keep storing \
         numbers, set --type '{name}=long', or else merge into a new table"
    ))
}

/// Returns the reason why a column of the `stored` type would misread values of the `declared`
/// type, if it would.
fn misread(
    stored: &DataType,
    declared: &ValueType,
    path: &str,
    rules: &SinkRules,
) -> Option<String> {
    use ValueType::{Any, Bytes, Date, List, Map, Null, Timestamp};
    let hint = rules.hints.get(path);

    // Decide whether the column reads the values as they are meant.
    let is_meant = match (stored, declared) {
        _ if rules.excludes(path) => true,
        (_, Null | Any) => true,
        (DataType::Struct(columns), _) => {
            return misread_field(columns, declared, &format!("{path}."), rules);
        }
        (DataType::List(item), List(of)) => return misread(item.data_type(), of, path, rules),
        (DataType::Map(entry, _), Map(of)) => {
            let DataType::Struct(pair) = entry.data_type() else {
                return None;
            };
            return misread(pair[1].data_type(), of, path, rules);
        }
        (_, List(of)) => return misread(stored, of, path, rules),
        // Bytes are Base64 strings in JSON, so a binary column would decode any text, and a text
        // column would store the Base64.
        (DataType::Binary | DataType::LargeBinary | DataType::BinaryView, _) => {
            *declared == Bytes || hint == Some(&Bytes)
        }
        (_, Bytes) => stored.is_string() && matches!(hint, Some(ValueType::String | Any)),
        (_, Timestamp | Date | ValueType::String) => true,
        // A number would be read as a Unix time.
        (DataType::Timestamp(..), _) => {
            hint == Some(&Timestamp)
                || rules
                    .event_times
                    .iter()
                    .any(|event_time| event_time == path)
        }
        _ => true,
    };
    (!is_meant).then(|| {
        format!("column {path} of type {stored} cannot hold the field's values, {RETYPED}")
    })
}
