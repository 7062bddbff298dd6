//! The current definitions of tables.

use std::collections::BTreeMap;

use tailwater_jobs::JobError;

use super::connection::{Connection, identifier, literal};
use super::ddl::{ColumnDeclaration, DataType, TableDeclaration, charset_of, has_cascade};
use super::keyset::{KeyIndex, KeyPart};
use super::server::LogStatus;
use super::types::Kind;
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

/// A table that can be captured, as it is now.
pub(super) struct TableInfo {
    pub(super) declaration: TableDeclaration,
    pub(super) estimated_rows: u64,
    /// The index of the table's key, if it has one.
    pub(super) key_index: Option<KeyIndex>,
}

/// Returns the names of all tables that the user may see, except those of the server itself.
pub(super) fn table_names(connection: &mut Connection) -> Result<Vec<String>> {
    // One query for each database keeps the results small.
    let databases = connection.query(
        "SELECT schema_name FROM information_schema.SCHEMATA WHERE schema_name NOT LIKE '%.%' AND \
         schema_name NOT IN ('information_schema', 'mysql', 'performance_schema', 'sys')",
    )?;
    let mut names = Vec::new();
    for [database] in databases {
        let query = format!("SHOW FULL TABLES FROM {}", identifier(&database));
        for [table, kind] in connection.query(&query)? {
            if !["VIEW", "SEQUENCE", "TEMPORARY TABLE"].contains(&kind.as_str()) {
                names.push(format!("{database}.{table}"));
            }
        }
    }
    Ok(names)
}

/// Returns a query that reads no row, and takes a table's metadata lock for its transaction.
pub(super) fn lock_query(name: &str) -> String {
    format!("SELECT 1 FROM {} WHERE FALSE", quoted(name))
}

/// Returns whether the server has a table that the user may see.
pub(super) fn exists(connection: &mut Connection, name: &str) -> Result<bool> {
    let rows = connection.query::<1>(&format!("SELECT 1 {}", rows_of("TABLES", name)))?;
    Ok(!rows.is_empty())
}

/// Describes a table.
///
/// # Errors
/// [`JobError::Invalid`] says why the table cannot be captured.
pub(super) fn table(
    connection: &mut Connection,
    name: &str,
    allows_cascades: bool,
) -> Result<TableInfo> {
    let found = connection.query(&format!(
        "SELECT concat(table_schema, '.', table_name), table_type, engine, table_rows, \
         table_collation {}",
        rows_of("TABLES", name)
    ))?;
    let Some([_, kind, engine, rows, collation]) = found.into_iter().find(|row| row[0] == name)
    else {
        return Err(JobError::Invalid(format!(
            "the server has no table {name:?} that the user may see (names are case-sensitive)"
        )));
    };
    if kind != "BASE TABLE" {
        return Err(JobError::Invalid(format!(
            "{name} cannot be captured, because its type is {kind}"
        )));
    } else if engine != "InnoDB" {
        return Err(JobError::Invalid(format!(
            "{name} uses the engine {engine}, which has no consistent reads (ALTER TABLE {} \
             ENGINE = InnoDB changes that)",
            quoted(name)
        )));
    }
    if !LogStatus::load(connection)?.logs_database(split(name).0) {
        return Err(JobError::Invalid(format!(
            "binlog_do_db or binlog_ignore_db keeps the changes of {name} out of the log"
        )));
    }
    if !allows_cascades {
        check_foreign_keys(connection, name)?;
    }

    let indexes = unique_indexes(connection, name)?;
    let mut declaration = TableDeclaration {
        columns: columns(connection, name)?,
        key: Vec::new(),
        charset: charset_of(&collation),
    };
    for column in &mut declaration.columns {
        let mut parts = indexes.iter().flat_map(|index| &index.parts);
        column.is_unique = parts.any(|part| part.column == column.name);
    }

    // Without a primary key, the server lists first the unique index that takes its place.
    let is_key = |index: &KeyIndex| {
        let is_whole_value = |part: &KeyPart| {
            let column = declaration.column(&part.column);
            !part.is_prefix && column.is_some_and(|column| !column.is_nullable)
        };
        index.name == "PRIMARY" || index.parts.iter().all(is_whole_value)
    };
    let key_index = indexes.into_iter().next().filter(is_key);
    let key_parts = key_index.iter().flat_map(|index| &index.parts);
    declaration.key = key_parts.map(|part| part.column.clone()).collect();
    if declaration.definition().key.len() != declaration.key.len() {
        return Err(JobError::Invalid(format!(
            "the user may not see all key columns of {name}"
        )));
    }

    Ok(TableInfo {
        declaration,
        estimated_rows: rows.parse().unwrap_or(0),
        key_index,
    })
}

fn check_foreign_keys(connection: &mut Connection, name: &str) -> Result<()> {
    let [_, definition] = connection.query_one(&format!("SHOW CREATE TABLE {}", quoted(name)))?;
    if has_cascade(&definition) {
        return Err(JobError::Invalid(cascade_problem(name)));
    }
    Ok(())
}

/// Returns the reason why a table with a cascading foreign key is not captured.
pub(super) fn cascade_problem(name: &str) -> String {
    format!(
        "table {name} has a foreign key with CASCADE or SET NULL, whose changes the server does \
         not log (remove that action, or accept that the topic lacks them with --ignore-cascades)"
    )
}

fn columns(connection: &mut Connection, table: &str) -> Result<Vec<ColumnDeclaration>> {
    let rows = connection.query(&format!(
        "SELECT column_name, column_type, character_set_name, is_nullable, extra, \
         generation_expression <> '' {} ORDER BY ordinal_position",
        rows_of("COLUMNS", table)
    ))?;

    let mut columns = Vec::new();
    for [name, declared, charset, nullable, extra, generated] in rows {
        let Some(data_type) = DataType::from_catalog(&declared, &charset) else {
            return Err(JobError::Invalid(format!(
                "column {table}.{name} has a type or character set that cannot be captured: \
                 {declared:.100} {charset}"
            )));
        };
        columns.push(ColumnDeclaration {
            name,
            data_type,
            is_nullable: nullable == "YES",
            is_auto_increment: extra.contains("auto_increment"),
            is_generated: generated == "1",
            is_unique: false,
        });
    }
    Ok(columns)
}

/// Returns a table's unique indexes, in the server's order.
fn unique_indexes(connection: &mut Connection, table: &str) -> Result<Vec<KeyIndex>> {
    let query = format!("SHOW INDEX FROM {} WHERE Non_unique = 0", quoted(table));
    let mut indexes: Vec<KeyIndex> = Vec::new();
    for [_, _, name, _, column, order, _, prefix, _, _, method] in connection.query(&query)? {
        let part = KeyPart {
            column,
            is_descending: order == "D",
            // MariaDB's hash of a long value has no more order than a prefix.
            is_prefix: !prefix.is_empty() || method == "HASH",
        };
        match indexes.last_mut() {
            Some(index) if index.name == name => index.parts.push(part),
            _ => indexes.push(KeyIndex {
                name,
                parts: vec![part],
            }),
        }
    }
    Ok(indexes)
}

/// Returns the columns that now have one of the types that MariaDB logs as BINARY.
pub(super) fn plugin_types(
    connection: &mut Connection,
    table: &str,
) -> Result<BTreeMap<String, Kind>> {
    if !connection.is_mariadb {
        return Ok(BTreeMap::new());
    }
    let rows = connection.query(&format!(
        "SELECT column_name, data_type {} AND data_type IN ('uuid', 'inet4', 'inet6', 'vector')",
        rows_of("COLUMNS", table)
    ))?;
    let types = rows.into_iter().filter_map(|[column, declared]| {
        Some((column, DataType::from_catalog(&declared, "")?.kind))
    });
    Ok(types.collect())
}

pub(super) fn has_column(connection: &mut Connection, table: &str, column: &str) -> Result<bool> {
    let names = connection.query(&format!("SELECT column_name {}", rows_of("COLUMNS", table)))?;
    Ok(names.iter().any(|[name]| name == column))
}
