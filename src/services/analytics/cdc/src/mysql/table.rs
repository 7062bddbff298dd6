//! The conversion of a table's changes to records.

use std::collections::BTreeMap;

use tailwater_analytics_api::{ChangeEncoding, DecimalMode, JobSpec};
use tailwater_client::Record;

use super::captured_table::Shared;
use super::catalog::split;
use super::stream::{Stream, Transaction};
use super::types::{Cell, Column, Definition};
use crate::Result;
use crate::envelope::{Change, ROW_BYTES_MAX, Row, TableEncoder, source_schema};
use crate::job_type::settings;
use crate::schema::{Datum, Schema, Type};
use crate::table_state::{Key, TableState};
use crate::topic::{RowId, TopicWriter};

/// The values of new columns in the existing rows, by the columns' names.
pub(super) type Fills = BTreeMap<String, Vec<u8>>;

/// The place of a change in the log.
pub(super) struct Origin<'a> {
    pub(super) transaction: &'a Transaction,
    pub(super) file: &'a str,
    pub(super) offset: u64,
    pub(super) row: u32,
    pub(super) snapshot: &'static str,
}

fn connector(is_mariadb: bool) -> &'static str {
    if is_mariadb { "mariadb" } else { "mysql" }
}

impl<'a> Origin<'a> {
    /// Returns the place of a row in the stream's last event.
    pub(super) fn of_event(stream: &'a Stream, row: u32) -> Self {
        Self {
            transaction: &stream.transaction,
            file: &stream.binlog.coordinates.file,
            offset: stream.event_offset,
            row,
            snapshot: "false",
        }
    }

    /// Returns the schema of the envelope's `source`.
    pub(super) fn schema(is_mariadb: bool) -> Schema {
        source_schema(
            connector(is_mariadb),
            [
                ("table", Type::String.optional()),
                ("server_id", Type::Int64.required()),
                ("gtid", Type::String.optional()),
                ("file", Type::String.required()),
                ("pos", Type::Int64.required()),
                ("row", Type::Int32.required()),
                ("thread", Type::Int64.optional()),
                ("query", Type::String.optional()),
            ],
        )
    }

    /// Returns the envelope's `source` for a change of the table `name`.
    pub(super) fn datum(&self, shared: &'a Shared, name: &str) -> Datum<'a> {
        let Transaction {
            gtid,
            commit_micros,
            server_id,
            thread,
            ..
        } = self.transaction;
        let (database, table) = split(name);
        let owned = |text: &str| Datum::Text(text.to_owned().into());
        Datum::List(vec![
            env!("CARGO_PKG_VERSION").into(),
            connector(shared.is_mariadb).into(),
            settings(&shared.spec)
                .topic_prefix(&shared.spec.name)
                .into(),
            Datum::Integer(commit_micros / 1000),
            self.snapshot.into(),
            owned(database),
            Datum::Null,
            Datum::Integer(*commit_micros),
            Datum::Integer(commit_micros.saturating_mul(1000)),
            owned(table),
            Datum::Integer((*server_id).into()),
            gtid.as_deref().map_or(Datum::Null, Datum::from),
            self.file.into(),
            Datum::Integer(self.offset.cast_signed()),
            Datum::Integer(self.row.into()),
            thread.map_or(Datum::Null, |id| Datum::Integer(id.into())),
            Datum::Null,
        ])
    }
}

/// How the values of a column reach the encoder.
#[derive(Clone, Copy)]
enum Form {
    Typed(DecimalMode),
    Text,
    Excluded,
}

/// The writer of a table with one set of columns.
pub(super) struct TableWriter {
    name: String,
    pub(super) definition: Definition,
    forms: Vec<Form>,
    /// For each column, a value that stands in where its real one has no meaning.
    fillers: Row<'static>,
    pub(super) encoder: TableEncoder,
}

impl TableWriter {
    /// Returns `None` if the job cannot write these columns, which pauses the table.
    pub(super) fn new(
        spec: &JobSpec,
        table: &mut TableState,
        definition: &Definition,
        topics: &mut TopicWriter,
    ) -> Result<Option<Self>> {
        let cdc = settings(spec);
        let mut fields = Vec::new();
        let mut forms = Vec::new();
        for (index, column) in definition.columns.iter().enumerate() {
            let is_key = definition.key.contains(&index)
                || topics.has_other_key(&table.name, &[&column.name], &[]);
            let form = if !is_key && topics.is_excluded(&table.name, &column.name) {
                Form::Excluded
            } else if topics.is_text(&table.name, &column.name) {
                Form::Text
            } else if is_key && cdc.decimals == DecimalMode::Double {
                // Rounding would give several rows the same key.
                Form::Typed(DecimalMode::String)
            } else {
                Form::Typed(cdc.decimals)
            };

            let schema = match form {
                Form::Typed(decimals) => column.kind.schema(decimals),
                Form::Text | Form::Excluded => Type::String.required(),
            };
            let is_optional =
                column.is_nullable || (!is_key && cdc.encoding == ChangeEncoding::Avro);
            fields.push((column.name.clone(), schema.optional(is_optional)));
            forms.push(form);
        }

        let fillers = fields.iter().map(|(_, schema)| schema.filler()).collect();
        let encoder = topics.encoder(table, fields, definition.key.clone())?;
        Ok(encoder.map(|encoder| Self {
            name: table.name.clone(),
            definition: definition.clone(),
            forms,
            fillers,
            encoder,
        }))
    }

    /// Converts one value, or returns why its column's type cannot hold it.
    fn datum<'a>(
        &self,
        column: &Column,
        form: Form,
        cell: Option<&'a [u8]>,
    ) -> Result<Datum<'a>, String> {
        let datum = match (cell, form) {
            (_, Form::Excluded) => return Ok(Datum::Null),
            (None, _) => Some(Datum::Null),
            (Some(bytes), Form::Text) => column.kind.text(bytes).map(Datum::Text),
            (Some(bytes), Form::Typed(decimals)) => column.kind.parse(bytes, decimals),
        };
        if let Some(datum) = datum.filter(|datum| column.is_nullable || *datum != Datum::Null) {
            return Ok(datum);
        }

        let name = &column.name;
        Err(match cell.and_then(|bytes| column.kind.text(bytes)) {
            Some(text) => format!(
                "column {name} has the value {text:.40}, which its type in Kafka Connect cannot \
                 hold (--text-columns {}.{name} captures it as text)",
                self.name
            ),
            None => format!("column {name} has bytes that are not valid in its character set"),
        })
    }

    fn row<'a>(&self, cells: &'a [Cell<'_>]) -> Result<Row<'a>, String> {
        if cells.len() != self.forms.len() {
            return Err("it does not have the table's columns".to_owned());
        }

        let mut row = Vec::with_capacity(cells.len());
        let mut bytes = 0;
        for ((column, form), cell) in self.definition.columns.iter().zip(&self.forms).zip(cells) {
            if !matches!(form, Form::Excluded) {
                bytes += cell.as_deref().map_or(0, <[u8]>::len);
            }
            if bytes > ROW_BYTES_MAX {
                return Err(format!("it has more than {ROW_BYTES_MAX} bytes"));
            }
            row.push(self.datum(column, *form, cell.as_deref())?);
        }
        Ok(row)
    }

    /// Returns the row for a `columns` marker.
    pub(super) fn template<'a>(&self, fills: &'a Fills) -> Result<Row<'a>, String> {
        let mut row = self.fillers.clone();
        for (index, column) in self.definition.columns.iter().enumerate() {
            if let Some(value) = fills.get(&column.name) {
                row[index] = self.datum(column, self.forms[index], Some(value))?;
            }
        }
        Ok(row)
    }

    /// Returns the records of a change, or the reason why it has none.
    pub(super) fn records(
        &self,
        change: &Change<Vec<Cell<'_>>>,
        source: &Datum<'_>,
    ) -> Result<Vec<Record>, String> {
        let converted = match change {
            Change::Read(row) => Change::Read(self.row(row)?),
            Change::Insert(row) => Change::Insert(self.row(row)?),
            Change::Update(None, new) => Change::Update(None, self.row(new)?),
            Change::Update(Some(old), new) => {
                // An update that keeps the key may correct a row that was skipped.
                let mut key = self.definition.key.iter();
                let keeps_key = key.all(|index| old.get(*index) == new.get(*index));
                let old = match self.row(old) {
                    Err(_) if keeps_key => None,
                    converted => Some(converted?),
                };
                Change::Update(old, self.row(new)?)
            }
            Change::Delete(row) => Change::Delete(self.row(row)?),
            Change::Truncate => Change::Truncate,
        };
        self.encoder.encode(converted, source)
    }

    /// Returns a row's key as text, which is the same for a logged row and for one that was read.
    pub(super) fn key_of(&self, row: &[Cell<'_>]) -> Key {
        let text_of = |&index: &usize| {
            let bytes = row
                .get(index)
                .and_then(Option::as_deref)
                .unwrap_or_default();
            let text = self.definition.columns[index].kind.text(bytes);
            text.map_or_else(|| hex::encode(bytes), Into::into)
        };
        self.definition.key.iter().map(text_of).collect()
    }

    /// Returns the identity of the row that a change leaves, or that it deletes.
    pub(super) fn identify(&self, change: &Change<Vec<Cell<'_>>>) -> RowId {
        let key = match change {
            Change::Read(row)
            | Change::Insert(row)
            | Change::Update(_, row)
            | Change::Delete(row) => self.key_of(row),
            Change::Truncate => Key::new(),
        };
        let columns = self
            .definition
            .key
            .iter()
            .map(|index| &self.definition.columns[*index]);
        let pairs = columns.zip(&key);
        let pairs = pairs.map(|(column, value)| format!("{}={value:.100}", column.name));
        RowId {
            description: Vec::from_iter(pairs).join(" "),
            key,
        }
    }
}
