//! The current definitions of tables.

use std::collections::BTreeMap;

use tailwater_jobs::JobError;

use super::connection::{Connection, identifier, literal};
use super::statements;
use super::types::{Column, Definition, Kind};
use crate::Result;

/// The name of the character set of each collation, by its ID.
pub(super) type Collations = BTreeMap<u16, String>;

pub(super) fn collations(connection: &mut Connection) -> Result<Collations> {
    let view = if connection.is_mariadb && connection.version >= (10, 10, 0) {
        "COLLATION_CHARACTER_SET_APPLICABILITY"
    } else {
        "COLLATIONS"
    };
    let rows = connection.query(&format!(
        "SELECT id, character_set_name FROM information_schema.{view}"
    ))?;
    Ok(rows
        .into_iter()
        .filter_map(|[id, name]| Some((id.parse().ok()?, name)))
        .collect())
}

/// Splits `DATABASE.TABLE`.
pub(super) fn split(name: &str) -> (&str, &str) {
    name.split_once('.').unwrap_or_default()
}

pub(super) fn quoted(name: &str) -> String {
    let (database, table) = split(name);
    format!("{}.{}", identifier(database), identifier(table))
}

fn rows_of(view: &str, name: &str) -> String {
    let (database, table) = split(name);
    format!(
        "FROM information_schema.{view} WHERE table_schema = {} AND table_name = {}",
        literal(database),
        literal(table)
    )
}

#[derive(Clone)]
pub(super) struct TableInfo {
    pub(super) name: String,
    pub(super) engine: String,
    pub(super) estimated_rows: u64,
    pub(super) definition: Definition,
    /// The name of its `AUTO_INCREMENT` column, in lower case.
    pub(super) auto_increment: Option<String>,
    /// The names of the virtual columns whose values depend on the reader's session or the time.
    pub(super) volatile_columns: Vec<String>,
}

pub(super) fn table(connection: &mut Connection, name: &str) -> Result<TableInfo> {
    let found = connection.query(&format!(
        "SELECT concat(table_schema, '.', table_name), table_type, engine, table_rows {}",
        rows_of("TABLES", name)
    ))?;
    let Some([_, kind, engine, rows]) = found.into_iter().find(|row| row[0] == name) else {
        return Err(JobError::Invalid(format!(
            "the server has no table {name:?} that the user may see; names are case-sensitive"
        )));
    };
    if kind != "BASE TABLE" {
        return Err(JobError::Invalid(format!(
            "{name} cannot be captured, because its type is {kind}"
        )));
    }
    let mut columns = Vec::new();
    let mut key_names = Vec::new();
    let mut auto_increment = None;
    let mut expressions = Vec::new();
    let described = format!(
        "SELECT column_name, column_type, character_set_name, is_nullable, column_key, extra, \
         generation_expression {} ORDER BY ordinal_position",
        rows_of("COLUMNS", name)
    );
    for [column, declared, charset, nullable, key, extra, expression] in
        connection.query(&described)?
    {
        let kind = Kind::declared(&declared, &charset).ok_or_else(|| {
            JobError::Invalid(format!(
                "column {name}.{column} has a type or character set that cannot be captured: \
                 {declared} {charset}"
            ))
        })?;
        if extra.contains("auto_increment") {
            auto_increment = Some(column.to_lowercase());
        }
        expressions.extend(
            extra
                .contains("VIRTUAL")
                .then(|| (column.clone(), expression)),
        );
        key_names.extend((key == "PRI").then(|| column.clone()));
        columns.push(Column {
            name: column,
            kind,
            is_nullable: nullable == "YES",
        });
    }
    // The key is the first index. Without a primary key, a unique index on NOT NULL columns takes
    // that place.
    let indexed = connection.query::<5>(&format!("SHOW INDEX FROM {}", quoted(name)))?;
    key_names.sort_by_key(|key| indexed.iter().position(|[.., column]| column == key));
    let key = key_names
        .iter()
        .filter_map(|key| columns.iter().position(|column| column.name == *key))
        .collect();
    Ok(TableInfo {
        name: name.to_owned(),
        engine,
        estimated_rows: rows.parse().unwrap_or(0),
        volatile_columns: volatile_columns(&columns, expressions),
        definition: Definition { columns, key },
        auto_increment,
    })
}

/// Takes the names and expressions of the virtual columns, in the table's order, in which each
/// follows those that it uses.
fn volatile_columns(columns: &[Column], expressions: Vec<(String, String)>) -> Vec<String> {
    // An expression sees a TIMESTAMP in the session's time zone.
    let timestamps = columns
        .iter()
        .filter(|column| matches!(column.kind, Kind::Timestamp(_)));
    let mut volatile = Vec::new();
    for (name, expression) in expressions {
        let inputs = timestamps
            .clone()
            .map(|column| &column.name)
            .chain(&volatile);
        if statements::is_volatile(&expression, inputs) {
            volatile.push(name);
        }
    }
    volatile
}

/// Returns the columns with one of the types that MariaDB logs as BINARY.
pub(super) fn plugin_types(
    connection: &mut Connection,
    name: &str,
) -> Result<BTreeMap<String, Kind>> {
    let rows = connection.query(&format!(
        "SELECT column_name, data_type {} AND data_type IN ('uuid', 'inet4', 'inet6')",
        rows_of("COLUMNS", name)
    ))?;
    Ok(rows
        .into_iter()
        .filter_map(|[column, declared]| Some((column, Kind::declared(&declared, "")?)))
        .collect())
}
