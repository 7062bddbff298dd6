//! Translates records to PL/pgSQL statements, for a pipeline that writes to a PostgreSQL table.
//!
//! [`StatementBuilder::build`] converts a batch, and combines consecutive inserts into one
//! statement. Names come from the catalog, and values are escaped literals that the server parses.
//! A record is either *plain* JSON or a Debezium change event, whose operation is `r` (snapshot),
//! `c` (insert), `u` (update), `d` (delete) or `t` (TRUNCATE).
//!
//! In the mode `upsert`, a record becomes one of these:
//!
//! | Record | Statement |
//! |---|---|
//! | A whole row | `INSERT ... ON CONFLICT DO UPDATE` |
//! | A row without some columns | `UPDATE`, and an `INSERT` if that finds no row |
//! | A delete or a tombstone | `DELETE ... WHERE` the key matches |
//! | A TRUNCATE | `DELETE` of all rows |

use std::collections::BTreeSet;

use tailwater_analytics_api::{CdcSpec, DecimalMode, PostgresMode};
use tailwater_client::Record;
use tailwater_source::{RegistryClient, is_marker};
use tailwater_table::{RowFields, RowReader, check_unchanged};

use super::BATCH_BYTES;
use super::column::{Cell, Column, Result, rejected};

/// Joins the texts that `show` returns for the cells.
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

/// The SQL that writes some records.
pub(super) struct Batch {
    pub(super) statements: String,
    /// The number of records that the statements cover.
    pub(super) count: usize,
    /// The primary key of each upserted row, as a condition.
    pub(super) upserted: Vec<String>,
}

/// A statement in three parts, so that consecutive inserts with the same head can share one head
/// and one tail.
#[derive(Default)]
struct Statement {
    /// The text up to `VALUES`, or all of a statement that cannot be combined.
    head: String,
    /// The values of the inserted row.
    row: String,
    /// The `ON CONFLICT` clause.
    tail: String,
    /// The row's primary key as a condition. One upsert must not have the same key twice.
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
    /// The pipeline's source, if that is a database.
    capture: Option<CdcSpec>,
    rows: RowReader,
}

impl StatementBuilder {
    pub(super) fn new(
        table: String,
        mode: PostgresMode,
        capture: Option<CdcSpec>,
        registry: Option<RegistryClient>,
    ) -> Self {
        Self {
            table,
            mode,
            columns: Vec::new(),
            capture,
            rows: RowReader::new(registry),
        }
    }

    /// Returns the statements for some of the first `records`. They end before a capture's marker.
    pub(super) fn build(&mut self, records: &[Record]) -> Result<Batch> {
        // Begin with PL/pgSQL's empty statement, so that each real one can first end its
        // predecessor.
        let mut sql = "NULL".to_owned();
        let mut last = Statement::default();

        // These are the keys of the rows in the statement that is being built.
        let mut keys = BTreeSet::new();
        let mut upserted = Vec::new();
        let mut count = 0;

        while count < records.len() && sql.len() < BATCH_BYTES && !is_marker(&records[count]) {
            let next = self.statement(&records[count])?;
            let repeats_key = next.key.as_ref().is_some_and(|key| keys.contains(key));
            let can_combine = next.head == last.head && !next.row.is_empty() && !repeats_key;
            if can_combine {
                sql.push(',');
            } else {
                sql.extend([&last.tail, ";", &next.head]);
                keys.clear();
            }
            sql.push_str(&next.row);
            keys.extend(next.key.clone());
            upserted.extend(next.key.clone());
            last = next;
            count += 1;
        }
        Ok(Batch {
            statements: format!("{sql}{};", last.tail),
            count,
            upserted,
        })
    }

    /// Converts one record, by Debezium's code for its operation. A plain record has none.
    fn statement(&mut self, record: &Record) -> Result<Statement> {
        let row = self.rows.value(record)?;
        self.check_placeholders(record, &row)?;

        match (row.operation.as_deref(), self.mode) {
            (None | Some("r" | "c"), _) | (Some("u"), PostgresMode::Upsert) => {
                // An upsert checks that the record's key is the table's primary key. The source
                // sends a delete when its own key changes, so with different keys the old row would
                // stay. A plain record without a key needs no check.
                let needs_key =
                    record.key.is_some() || row.operation.is_some() || self.capture.is_some();
                let key = if needs_key && self.mode == PostgresMode::Upsert {
                    Some(self.rows.key(record)?)
                } else {
                    None
                };
                self.write_row(key.as_ref(), &row)
            }
            (Some("d"), PostgresMode::Upsert) => {
                let key = self.rows.key(record)?;
                let key = self.key_cells(&key)?;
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

    /// Rejects a row with Debezium's placeholder for an unchanged value, unless an upsert can keep
    /// the old value.
    fn check_placeholders(&self, record: &Record, row: &RowFields) -> Result<()> {
        let mut unchanged = row
            .fields
            .iter()
            .filter(|(_, json)| json.is_none())
            .map(|(name, _)| name);
        let is_from_postgres = self
            .capture
            .as_ref()
            .is_some_and(|capture| capture.postgres.is_some());
        let is_change = row.operation.is_some() || is_from_postgres;
        if is_change && self.mode == PostgresMode::Upsert {
            return check_unchanged(record, unchanged);
        }

        match unchanged.next() {
            Some(name) => rejected(format!(
                "field {name:.100} has Debezium's placeholder for an unchanged value: remove the \
                 field in a step, or add the header __tailwater.unchanged with the value [] to \
                 store that text"
            )),
            None => Ok(()),
        }
    }

    /// Converts a field of `row`. Rejects Base64 text that the column would store as if it were the
    /// value.
    fn cell<'a>(&self, column: &'a Column, json: &str, row: &RowFields) -> Result<Cell<'a>> {
        let name = &column.name;
        let has_text = json.contains('"');
        if has_text && row.bits.contains(name) && column.output_function != "byteaout" {
            return rejected(format!(
                "field {name} is a bit string in Base64: list it in `text_columns`, or use the \
                 type bytea"
            ));
        }
        if has_text
            && row.undeclared.contains(name)
            && self
                .capture
                .as_ref()
                .is_some_and(|capture| capture.decimals == DecimalMode::Precise)
        {
            return rejected(format!(
                "field {name} has no schema after the steps, so it could be a decimal in Base64: \
                 keep its schema, or set `decimals: string`"
            ));
        }

        column.cell(json, row.is_typed || self.capture.is_some())
    }

    /// Converts a record's key, which must be exactly the primary key so that deletes find their
    /// rows.
    fn key_cells(&self, key: &RowFields) -> Result<Vec<Cell<'_>>> {
        let primary = Vec::from_iter(self.columns.iter().filter(|column| column.is_key));
        let mismatch = || {
            let names =
                Vec::from_iter(primary.iter().map(|column| column.name.as_str())).join(", ");
            format!(
                "its key does not consist of the table's primary key ({names}), so outdated rows \
                 would stay: give the source and the table the same key"
            )
        };

        // A key that is not an object counts as one field.
        let cells = primary.iter().map(|column| {
            let field = key.fields.get(&column.name).and_then(Option::as_ref);
            match field.or(key.scalar.as_ref()) {
                Some(json) if key.fields.len().max(1) == primary.len() => {
                    self.cell(column, json, key)
                }
                _ => rejected(mismatch()),
            }
        });
        cells.collect()
    }

    /// Converts a row's fields, and adds the fields of its `key` that the row lacks.
    fn row_cells(&self, key: Option<&RowFields>, row: &RowFields) -> Result<Vec<Cell<'_>>> {
        let table = &self.table;
        let mut cells = Vec::new();
        for (name, json) in &row.fields {
            let Some(column) = self.columns.iter().find(|column| column.name == *name) else {
                return rejected(format!(
                    "table {table} has no column {name:.100}: add it, or remove the field in a \
                     step"
                ));
            };
            if let Some(json) = json
                && !column.is_generated
            {
                cells.push(self.cell(column, json, row)?);
            }
        }
        if cells.is_empty() {
            return rejected("its value is not a JSON object with at least one field");
        }

        let Some(key) = key else {
            return Ok(cells);
        };
        for cell in self.key_cells(key)? {
            match cells.iter().find(|own| own.name == cell.name) {
                None => cells.push(cell),
                Some(own) if own.literal == cell.literal => {}
                Some(own) => {
                    return rejected(format!(
                        "field {} is {:.100}, but {:.100} in its key, so a tombstone would miss \
                         the row: correct the key in a step, or remove it and set \
                         `allow_stale_rows`",
                        cell.column.name, own.literal, cell.literal
                    ));
                }
            }
        }
        Ok(cells)
    }

    /// Returns the statement that inserts or upserts a row.
    fn write_row(&self, key: Option<&RowFields>, row: &RowFields) -> Result<Statement> {
        let table = &self.table;
        let cells = self.row_cells(key, row)?;
        let mut insert = Statement {
            head: format!(
                "INSERT INTO {table} AS target ({}) OVERRIDING SYSTEM VALUE VALUES ",
                join(&cells, ",", |cell| cell.name.clone())
            ),
            row: format!("({})", join(&cells, ",", |cell| cell.literal.clone())),
            ..Statement::default()
        };
        if self.mode == PostgresMode::Insert {
            return Ok(insert);
        }

        // An upsert needs the whole primary key.
        let keys = || cells.iter().filter(|cell| cell.column.is_key);
        let is_missing =
            |column: &&Column| column.is_key && !keys().any(|cell| cell.column.name == column.name);
        if let Some(column) = self.columns.iter().find(is_missing) {
            return rejected(format!(
                "it lacks the field {} of the table's primary key",
                column.name
            ));
        }

        let updated = || {
            cells
                .iter()
                .filter(|cell| !cell.column.is_key && !cell.column.is_identity)
        };
        let action = match updated().next() {
            None => "NOTHING".to_owned(),
            Some(_) => {
                let assignments = join(updated(), ",", |cell| {
                    format!("{0} = excluded.{0}", cell.name)
                });
                format!("UPDATE SET {assignments}")
            }
        };
        let key_names = join(keys(), ",", |cell| cell.name.clone());
        insert.tail = format!(" ON CONFLICT ({key_names}) DO {action}");
        let condition = insert.key.insert(join(keys(), " AND ", equation));

        // A row with all columns needs only the upsert.
        if cells.len()
            >= self
                .columns
                .iter()
                .filter(|column| !column.is_generated)
                .count()
        {
            return Ok(insert);
        }

        // For a partial row, try an update first. An insert would fail on a missing NOT NULL column
        // before it finds the conflict.
        let update = match updated().next() {
            None => format!("PERFORM FROM {table}"),
            Some(_) => format!("UPDATE {table} SET {}", join(updated(), ",", equation)),
        };
        let otherwise = if row.fields.values().any(Option::is_none) {
            "RAISE 'the change omits a large value, and no row has it; the source table needs \
             REPLICA IDENTITY FULL'"
                .to_owned()
        } else {
            [insert.head, insert.row, insert.tail].concat()
        };
        Ok(Statement {
            head: format!("{update} WHERE {condition}; IF NOT FOUND THEN {otherwise}; END IF"),
            key: Some(condition.clone()),
            ..Statement::default()
        })
    }
}
