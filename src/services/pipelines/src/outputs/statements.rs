//! Records as PL/pgSQL statements. Names come from the catalog, and values are escaped literals that the server parses.

use std::collections::BTreeSet;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;
use serde_json::value::RawValue;
use tailwater_analytics_api::PostgresMode;
use tailwater_client::Record;
use tailwater_source::{RegistryClient, SourceError};
use tailwater_table::{RowFields, RowReader};

use super::BATCH_BYTES;

/// PostgreSQL's limit.
const DIMENSIONS_MAX: usize = 6;

/// [`SourceError::Undecodable`] rejects a record.
type Result<T> = std::result::Result<T, SourceError>;

fn rejected<T>(reason: impl Into<String>) -> Result<T> {
    Err(SourceError::Undecodable(reason.into()))
}

#[derive(Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "a row of the catalog")]
pub(super) struct Column {
    name: String,
    pub(super) is_key: bool,
    is_generated: bool,
    /// Whether it is `GENERATED ALWAYS AS IDENTITY`, which no update can set.
    is_identity: bool,
    is_array: bool,
    /// These two describe the type, or an array's items.
    output_function: String,
    is_time: bool,
}

impl Column {
    /// Converts JSON to the text form of the column's type. See [`RowFields::is_typed`].
    fn text(&self, json: &str, is_typed: bool, depth: usize) -> Result<Option<String>> {
        let unfit = |why| rejected(format!("field {} {why}", self.name));
        let string = serde_json::from_str::<String>(json).ok();
        Ok(Some(match (self.output_function.as_str(), string) {
            _ if json == "null" => return Ok(None),
            (_, None) if json.starts_with('"') => return unfit("is not valid Unicode"),
            (_, Some(text)) if self.is_array && depth == 0 => text,
            _ if self.is_array && json.starts_with('[') => {
                let Some(items) = serde_json::from_str::<Vec<&RawValue>>(json)
                    .ok()
                    .filter(|_| depth < DIMENSIONS_MAX)
                else {
                    return unfit("is nested too deeply");
                };
                let items = items.iter().map(|it| {
                    Ok(match self.text(it.get(), is_typed, depth + 1)? {
                        None => "NULL".to_owned(),
                        Some(array) if it.get().starts_with('[') => array,
                        Some(text) => {
                            format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""))
                        }
                    })
                });
                format!("{{{}}}", items.collect::<Result<Vec<_>>>()?.join(","))
            }
            ("json_out" | "jsonb_out", _) if !is_typed => json.to_owned(),
            ("byteaout", text) => match text.as_deref().and_then(tailwater_security::from_base64) {
                Some(bytes) => format!("\\x{}", hex::encode(bytes)),
                None => return unfit("is not Base64"),
            },
            (_, Some(text)) => text,
            _ if self.is_time => {
                return unfit(
                    "is a time without a known unit: make it text, in a step or with `text_columns`",
                );
            }
            // A decimal without a fraction also fits an integer column.
            _ => json.trim_end_matches("e-0").to_owned(),
        }))
    }

    fn cell(&self, json: &str, is_typed: bool) -> Result<Cell<'_>> {
        let literal = match self.text(json, is_typed, 0)? {
            None => "NULL".to_owned(),
            Some(text) if text.contains('\0') => {
                return rejected(format!(
                    "field {} has a NUL character, which PostgreSQL cannot store",
                    self.name
                ));
            }
            Some(text) => escape_literal(&text),
        };
        Ok(Cell {
            column: self,
            name: escape_identifier(&self.name),
            literal,
        })
    }
}

struct Cell<'a> {
    column: &'a Column,
    name: String,
    literal: String,
}

fn join<'a>(
    cells: impl IntoIterator<Item = &'a Cell<'a>>,
    separator: &str,
    show: fn(&Cell<'_>) -> String,
) -> String {
    Vec::from_iter(cells.into_iter().map(show)).join(separator)
}

fn equation(cell: &Cell<'_>) -> String {
    format!("{} = {}", cell.name, cell.literal)
}

/// A statement in three parts. Consecutive inserts with the same head are combined, unless a key repeats.
#[derive(Default)]
struct Statement {
    head: String,
    row: String,
    tail: String,
    key: Option<String>,
}

impl Statement {
    fn whole(head: String) -> Self {
        Self {
            head,
            ..Self::default()
        }
    }
}

pub(super) struct StatementBuilder {
    /// The quoted name.
    pub(super) table: String,
    pub(super) mode: PostgresMode,
    pub(super) columns: Vec<Column>,
    rows: RowReader,
}

/// Returns the cells of those `columns` of the primary key that `known` lacks, from a record's key.
fn key_cells<'a>(
    columns: &'a [Column],
    known: &[Cell<'_>],
    rows: &mut RowReader,
    record: &Record,
) -> Result<Vec<Cell<'a>>> {
    let primary = Vec::from_iter(columns.iter().filter(|it| it.is_key));
    let missing = primary
        .iter()
        .filter(|column| !known.iter().any(|it| it.column.name == column.name));
    let cell = |column: &&'a Column| {
        let key = rows.key(record)?;
        let scalar = key.scalar.as_ref().filter(|_| primary.len() == 1);
        match key
            .fields
            .get(&column.name)
            .and_then(Option::as_ref)
            .or(scalar)
        {
            Some(json) => column.cell(json, key.is_typed),
            None => rejected(format!(
                "it lacks the field {} of the table's primary key",
                column.name
            )),
        }
    };
    missing.map(cell).collect()
}

impl StatementBuilder {
    pub(super) fn new(table: String, mode: PostgresMode, registry: Option<RegistryClient>) -> Self {
        Self {
            table,
            mode,
            columns: Vec::new(),
            rows: RowReader::new(registry),
        }
    }

    /// Returns the statements for some of the first `records`, and the number of those.
    pub(super) fn build(&mut self, records: &[Record]) -> Result<(String, usize)> {
        let (mut sql, mut last, mut keys, mut count) =
            ("NULL".to_owned(), Statement::default(), BTreeSet::new(), 0);
        while count < records.len() && sql.len() < BATCH_BYTES {
            let next = self.statement(&records[count])?;
            if next.head == last.head
                && !next.row.is_empty()
                && next.key.as_ref().is_none_or(|it| !keys.contains(it))
            {
                sql.push(',');
            } else {
                sql.extend([&last.tail, ";", &next.head]);
                keys.clear();
            }
            sql.push_str(&next.row);
            keys.extend(next.key.clone());
            (last, count) = (next, count + 1);
        }
        Ok((format!("{sql}{};", last.tail), count))
    }

    fn statement(&mut self, record: &Record) -> Result<Statement> {
        let row = self.rows.value(record)?;
        match (row.operation.as_deref(), self.mode) {
            (None | Some("r" | "c"), _) | (Some("u"), PostgresMode::Upsert) => {
                self.write_row(record, &row)
            }
            (Some("d"), PostgresMode::Upsert) => {
                let key = key_cells(&self.columns, &[], &mut self.rows, record)?;
                Ok(Statement::whole(format!(
                    "DELETE FROM {} WHERE {}",
                    self.table,
                    join(&key, " AND ", equation)
                )))
            }
            (Some("t"), PostgresMode::Upsert) if record.key.is_none() => {
                Ok(Statement::whole(format!("DELETE FROM {}", self.table)))
            }
            (Some("u" | "d" | "t"), PostgresMode::Insert) => {
                rejected("it updates or deletes rows, which needs `mode: upsert`")
            }
            (Some(other), _) => rejected(format!(
                "cannot apply a change event with the operation {other:.20}"
            )),
        }
    }

    fn write_row(&mut self, record: &Record, row: &RowFields) -> Result<Statement> {
        let (table, mut cells) = (&self.table, Vec::new());
        for (name, json) in &row.fields {
            let Some(column) = self.columns.iter().find(|it| it.name == *name) else {
                return rejected(format!(
                    "table {table} has no column {name:.100}: add it, or remove the field in a step"
                ));
            };
            if let Some(json) = json.as_ref().filter(|_| !column.is_generated) {
                cells.push(column.cell(json, row.is_typed)?);
            }
        }
        if cells.is_empty() {
            return rejected("its value is not a JSON object with at least one field");
        }
        let (mut tail, mut key) = (String::new(), None);
        if self.mode == PostgresMode::Upsert {
            cells.extend(key_cells(&self.columns, &cells, &mut self.rows, record)?);
            let keys = || cells.iter().filter(|it| it.column.is_key);
            let updated = Vec::from_iter(
                cells
                    .iter()
                    .filter(|it| !it.column.is_key && !it.column.is_identity),
            );
            let condition = key.insert(join(keys(), " AND ", equation));
            if row.fields.values().any(Option::is_none) {
                let update = if updated.is_empty() {
                    format!("PERFORM FROM {table}")
                } else {
                    format!("UPDATE {table} SET {}", join(updated, ",", equation))
                };
                return Ok(Statement::whole(format!(
                    "{update} WHERE {condition}; IF NOT FOUND THEN RAISE 'the change omits a large value, and no row has it; the source table needs REPLICA IDENTITY FULL'; END IF"
                )));
            }
            let action = if updated.is_empty() {
                "NOTHING".to_owned()
            } else {
                format!(
                    "UPDATE SET {}",
                    join(updated, ",", |it| format!("{0} = excluded.{0}", it.name))
                )
            };
            tail = format!(
                " ON CONFLICT ({}) DO {action}",
                join(keys(), ",", |it| it.name.clone())
            );
        }
        Ok(Statement {
            head: format!(
                "INSERT INTO {table} AS target ({}) OVERRIDING SYSTEM VALUE VALUES ",
                join(&cells, ",", |it| it.name.clone())
            ),
            row: format!("({})", join(&cells, ",", |it| it.literal.clone())),
            tail,
            key,
        })
    }
}
