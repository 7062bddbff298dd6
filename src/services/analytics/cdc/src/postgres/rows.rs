//! Converts the rows of a table from PostgreSQL's text to records.

use std::ops::Range;

use tailwater_analytics_api::{ChangeEncoding, DecimalMode, JobSpec};
use tailwater_client::{Header, Record};

use super::layout::Layout;
use super::pgoutput::{Cell, Tuple};
use super::session::Session;
use super::shape::Shape;
use super::types::Parser;
use crate::Result;
use crate::envelope::{Change, ROW_BYTES_MAX, Row, TableEncoder, source_schema};
use crate::job_type::settings;
use crate::schema::{Datum, Schema, Type};
use crate::table_state::TableState;
use crate::topic::{RowId, TopicWriter};

/// The start of the placeholder for an unchanged value as text, Base64, `bytea`, an array of
/// integers and a UUID.
const PLACEHOLDER_FORMS: [&str; 5] = [
    "__debezium_un",
    "X19kZWJleml1",
    "5f5f646562657a",
    "95,95,100,101",
    "b68a35a7-17ad",
];
/// The lengths that a placeholder's text can have.
const PLACEHOLDER_BYTES: Range<usize> = 28..256;

/// The place of a record in the log, for the `source` of its envelope.
pub(super) struct Origin {
    /// The Unix time of the commit or of the query.
    pub(super) micros: i64,
    pub(super) transaction: Option<u32>,
    pub(super) lsn: u64,
    /// The end of the previous transaction.
    pub(super) previous_lsn: Option<u64>,
    /// The value of `source.snapshot`.
    pub(super) snapshot: &'static str,
}

impl Origin {
    /// Returns the origin of a query's result.
    pub(super) fn now() -> Self {
        Self {
            micros: tailwater_client::now_ms() * 1000,
            transaction: None,
            lsn: 0,
            previous_lsn: None,
            snapshot: "true",
        }
    }

    pub(super) fn schema() -> Schema {
        source_schema(
            "postgresql",
            [
                ("schema", Type::String.required()),
                ("table", Type::String.required()),
                ("txId", Type::Int64.optional()),
                ("lsn", Type::Int64.optional()),
                ("xmin", Type::Int64.optional()),
                ("origin", Type::String.optional()),
                ("origin_lsn", Type::Int64.optional()),
            ],
        )
    }

    pub(super) fn datum<'a>(
        &self,
        spec: &'a JobSpec,
        database: &'a str,
        schema: &'a str,
        table: &'a str,
    ) -> Datum<'a> {
        let lsn = self.lsn;
        let sequence = match self.previous_lsn {
            Some(previous) => format!(r#"["{previous}","{lsn}"]"#),
            None => format!(r#"[null,"{lsn}"]"#),
        };
        let transaction = self.transaction.map(i64::from);
        Datum::List(vec![
            env!("CARGO_PKG_VERSION").into(),
            "postgresql".into(),
            settings(spec).topic_prefix(&spec.name).into(),
            Datum::Integer(self.micros / 1000),
            self.snapshot.into(),
            database.into(),
            Datum::Text(sequence.into()),
            Datum::Integer(self.micros),
            Datum::Integer(self.micros.saturating_mul(1000)),
            schema.into(),
            table.into(),
            transaction.map_or(Datum::Null, Datum::Integer),
            Datum::Integer(lsn.cast_signed()),
            Datum::Null,
            Datum::Null,
            Datum::Null,
        ])
    }
}

struct Column {
    name: String,
    schema: Schema,
    parser: Parser,
    /// Whether the records lack the column, so that its values need no conversion.
    is_excluded: bool,
}

/// The converter for the rows of a table with one [`Shape`].
pub(super) struct RowConverter {
    table: String,
    encoding: ChangeEncoding,
    columns: Vec<Column>,
    /// The indexes of the key's columns.
    key: Vec<usize>,
    encoder: Option<TableEncoder>,
}

impl RowConverter {
    /// Creates a converter. The log does not say which columns are NOT NULL, so `layout` does.
    pub(super) fn new(
        table: &str,
        shape: &Shape,
        layout: &Layout,
        session: &mut Session,
    ) -> Result<Self> {
        let cdc = settings(&session.spec);
        let mut columns = Vec::new();
        for field in &shape.fields {
            let is_key = shape.key.contains(&field.name);

            // Rounding would give several rows the same key.
            let decimals = match cdc.decimals {
                DecimalMode::Double if is_key => DecimalMode::String,
                other => other,
            };
            let is_text = session.writer.is_text(table, &field.name);
            let (schema, parser) = if is_text {
                (Type::String.required(), Parser::Text)
            } else {
                session
                    .types
                    .resolve(&mut session.control, field, decimals)?
            };

            // An Avro field can be added and removed compatibly only if it is optional.
            let mut current_columns = layout.columns.values();
            let is_not_null =
                current_columns.any(|column| column.is_required && column.name == field.name);
            let is_required = is_key || (is_not_null && cdc.encoding != ChangeEncoding::Avro);
            columns.push(Column {
                name: field.name.clone(),
                schema: schema.optional(!is_required),
                parser,
                is_excluded: session.writer.is_excluded(table, &field.name) && !is_key,
            });
        }

        let key = shape.key.iter().filter_map(|name| shape.position(name));
        Ok(Self {
            table: table.to_owned(),
            encoding: cdc.encoding,
            columns,
            key: key.collect(),
            encoder: None,
        })
    }

    /// Makes the schema fit `tuples`, which may be older than a NOT NULL constraint. Returns false
    /// if the table has been paused because the registry rejects the schema.
    pub(super) fn prepare(
        &mut self,
        tuples: &[&Tuple<'_>],
        state: &mut TableState,
        writer: &mut TopicWriter,
    ) -> Result<bool> {
        for tuple in tuples {
            for (column, cell) in self.columns.iter_mut().zip(*tuple) {
                if *cell == Cell::Null && !column.schema.is_optional {
                    column.schema.is_optional = true;
                    self.encoder = None;
                }
            }
        }

        if self.encoder.is_none() {
            let fields = self.columns.iter();
            let fields = fields.map(|column| (column.name.clone(), column.schema.clone()));
            self.encoder = writer.encoder(state, fields.collect(), self.key.clone())?;
        }
        Ok(self.encoder.is_some())
    }

    /// Returns the encoder, after [`Self::prepare`] has succeeded.
    pub(super) fn encoder(&self) -> &TableEncoder {
        self.encoder.as_ref().expect("it has been prepared")
    }

    /// Returns the records of a change, or the reason why it cannot have any.
    pub(super) fn records<'a>(
        &self,
        change: &Change<Tuple<'a>>,
        source: &Datum<'a>,
    ) -> Result<Vec<Record>, String> {
        let converted = match change {
            Change::Read(row) => Change::Read(self.keyed_row(row, None)?),
            Change::Insert(row) => Change::Insert(self.keyed_row(row, None)?),
            Change::Update(old, new) => {
                let old_row = old.as_ref().map(|old| self.old_row(old)).transpose()?;
                Change::Update(old_row, self.keyed_row(new, old.as_ref())?)
            }
            Change::Delete(row) => Change::Delete(self.old_row(row)?),
            Change::Truncate => Change::Truncate,
        };

        let mut records = self.encoder().encode(converted, source)?;
        if let Change::Update(old, new) = change
            && let Some(last) = records.last_mut()
        {
            last.headers
                .extend(self.unchanged_header(old.as_ref(), new));
        }
        Ok(records)
    }

    /// Converts the old version of a row. If that is impossible, because the change corrects a row
    /// that was skipped, it keeps only the key.
    fn old_row<'a>(&self, tuple: &Tuple<'a>) -> Result<Row<'a>, String> {
        self.keyed_row(tuple, None).or_else(|reason| {
            if self.key.is_empty() {
                return Err(reason);
            }
            let mut only_key = tuple.clone();
            for (index, cell) in only_key.iter_mut().enumerate() {
                if !self.key.contains(&index) {
                    *cell = Cell::Omitted;
                }
            }
            self.keyed_row(&only_key, None)
        })
    }

    /// Converts a tuple that must have its key.
    fn keyed_row<'a>(&self, tuple: &Tuple<'a>, old: Option<&Tuple<'a>>) -> Result<Row<'a>, String> {
        let lacks_value =
            |index: &usize| matches!(tuple.get(*index), Some(Cell::Null | Cell::Omitted));
        if self.key.iter().any(lacks_value) {
            return Err("the log lacks its key".to_owned());
        }
        self.row(tuple, old)
    }

    /// Converts a tuple, and takes its unchanged values from the `old` one if they are there.
    pub(super) fn row<'a>(
        &self,
        tuple: &Tuple<'a>,
        old: Option<&Tuple<'a>>,
    ) -> Result<Row<'a>, String> {
        if tuple.len() != self.columns.len() {
            return Err("it does not have the table's columns".to_owned());
        }
        let cells = self.columns.iter().zip(tuple);
        let included = cells.filter(|(column, _)| !column.is_excluded);
        let bytes: usize = included
            .filter_map(|(_, cell)| Some(cell.text()?.len()))
            .sum();
        if bytes > ROW_BYTES_MAX {
            return Err(format!(
                "it has {bytes} bytes, and the limit is {ROW_BYTES_MAX}"
            ));
        }

        let mut row = Vec::with_capacity(tuple.len());
        for (index, column) in self.columns.iter().enumerate() {
            let old_text = old.and_then(|old| old.get(index)?.text());
            let datum = match (tuple[index], old_text) {
                _ if column.is_excluded => Ok(Datum::Null),
                (Cell::Null, _) => Ok(Datum::Null),
                (Cell::Omitted, _) => Ok(column.schema.filler()),
                (Cell::Text(text), _) | (Cell::Unchanged, Some(text)) => column
                    .parser
                    .parse(text)
                    .ok_or("a value that its type in Kafka Connect cannot hold"),
                (Cell::Unchanged, None) => column
                    .schema
                    .placeholder()
                    .ok_or("a large unchanged value, for which its type has no placeholder"),
            };
            row.push(datum.map_err(|problem| {
                let table = &self.table;
                let name = &column.name;
                format!(
                    "column {name} has {problem} (--text-columns {table}.{name} captures it as \
                     text)"
                )
            })?);
        }
        Ok(row)
    }

    /// Returns a header with the field names of an update's placeholders, if one of its real values
    /// looks like a placeholder.
    fn unchanged_header(&self, old: Option<&Tuple<'_>>, new: &Tuple<'_>) -> Option<Header> {
        let is_similar = |text: &str| {
            PLACEHOLDER_BYTES.contains(&text.len())
                && PLACEHOLDER_FORMS.iter().any(|form| text.contains(form))
        };
        if !new.iter().filter_map(Cell::text).any(is_similar) {
            return None;
        }

        let mut names = Vec::new();
        for (index, column) in self.columns.iter().enumerate() {
            let old_text = old.and_then(|old| old.get(index)?.text());
            if new[index] == Cell::Unchanged && old_text.is_none() && !column.is_excluded {
                names.push(match self.encoding {
                    ChangeEncoding::Avro => crate::avro::valid_name(&column.name),
                    _ => column.name.clone(),
                });
            }
        }
        Some(Header {
            key: "__tailwater.unchanged".into(),
            value: Some(serde_json::Value::from(names).to_string().into()),
        })
    }

    /// Identifies a row that cannot be captured.
    pub(super) fn row_id(&self, tuple: &Tuple<'_>) -> RowId {
        let mut key = Vec::new();
        let mut parts = Vec::new();
        for &index in &self.key {
            let text = tuple.get(index).and_then(Cell::text).unwrap_or_default();
            key.push(text.to_owned());
            parts.push(format!("{}={text:.100}", self.columns[index].name));
        }
        RowId {
            key,
            description: parts.join(" "),
        }
    }
}
