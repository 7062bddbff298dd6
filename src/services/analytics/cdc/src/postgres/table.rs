//! The conversion of each table's changes to records, and the error policy.

use std::collections::BTreeMap;

use tailwater_analytics_api::{CdcSpec, ChangeEncoding, DecimalMode, JobSpec};
use tailwater_client::Header;
use tailwater_jobs::{Outputs, ProcessorContext};

use super::catalog::{ColumnInfo, TableInfo};
use super::connection::{Connection, failed};
use super::pgoutput::{Cell, Transaction, Tuple};
use super::types::{self, Parser};
use crate::Result;
use crate::envelope::{Change, Format, ROW_BYTES_MAX, Row, TableEncoder, source_schema};
use crate::job_type::settings;
use crate::recovery::{Divergence, rejected};
use crate::schema::{Datum, Schema, Type};

/// The place of a change in the log.
pub(super) struct Origin {
    pub(super) transaction: Transaction,
    pub(super) lsn: u64,
    pub(super) previous_lsn: Option<u64>,
    pub(super) snapshot: &'static str,
}

impl Origin {
    fn schema() -> Schema {
        let text = || Type::String.required();
        let number = || Type::Int64.optional();
        source_schema(
            "postgresql",
            [
                ("schema", text()),
                ("table", text()),
                ("txId", number()),
                ("lsn", number()),
                ("xmin", number()),
                ("origin", Type::String.optional()),
                ("origin_lsn", number()),
            ],
        )
    }

    fn datum<'a>(&self, job: &'a str, database: &'a str, table: &'a TableInfo) -> Datum<'a> {
        let (Transaction { micros, id, .. }, lsn) = (self.transaction, self.lsn);
        let sequence = match self.previous_lsn {
            Some(previous) => format!(r#"["{previous}","{lsn}"]"#),
            None => format!(r#"[null,"{lsn}"]"#),
        };
        Datum::List(vec![
            env!("CARGO_PKG_VERSION").into(),
            "postgresql".into(),
            job.into(),
            Datum::Integer(micros / 1000),
            self.snapshot.into(),
            database.into(),
            Datum::Text(sequence.into()),
            Datum::Integer(micros),
            Datum::Integer(micros.saturating_mul(1000)),
            table.schema.as_str().into(),
            table.table.as_str().into(),
            id.map_or(Datum::Null, |id| Datum::Integer(id.into())),
            Datum::Integer(lsn.cast_signed()),
            Datum::Null,
            Datum::Null,
            Datum::Null,
        ])
    }
}

struct Column {
    name: String,
    type_oid: u32,
    schema: Schema,
    parser: Parser,
}

struct TableWriter {
    table: TableInfo,
    topic: String,
    columns: Vec<Column>,
    key: Vec<usize>,
    /// It is built for the first change, so that no schema is registered in vain.
    encoder: Option<TableEncoder>,
}

fn tuples<'a, 'b>(change: &'a Change<Tuple<'b>>) -> impl Iterator<Item = &'a Tuple<'b>> {
    let both = match change {
        Change::Read(row) | Change::Insert(row) | Change::Delete(row) => [Some(row), None],
        Change::Update(old, new) => [old.as_ref(), Some(new)],
        Change::Truncate => [None; 2],
    };
    both.into_iter().flatten()
}

/// Returns a header with the field names of an update's placeholders, if one of its real values
/// looks like one.
fn unchanged_header(
    change: &Change<Tuple<'_>>,
    columns: &[Column],
    encoding: ChangeEncoding,
) -> Option<Header> {
    /// The start of the placeholder as text, Base64, `bytea`, an array of integers and a UUID.
    const FORMS: [&str; 5] = [
        "__debezium_un",
        "X19kZWJleml1",
        "5f5f646562657a",
        "95,95,100,101",
        "b68a35a7-17ad",
    ];
    const TEXT_BYTES: std::ops::Range<usize> = 28..256;
    let Change::Update(old, new) = change else {
        return None;
    };
    let is_similar = |cell: &Cell<'_>| matches!(cell, Cell::Text(text) if TEXT_BYTES.contains(&text.len()) && FORMS.iter().any(|form| text.contains(form)));
    let is_placeholder = |index: &usize| {
        new[*index] == Cell::Unchanged
            && !old
                .as_ref()
                .is_some_and(|old| matches!(old[*index], Cell::Text(_)))
    };
    let names = (0..new.len())
        .filter(is_placeholder)
        .map(|index| match encoding {
            ChangeEncoding::Avro => crate::avro::valid_name(&columns[index].name),
            _ => columns[index].name.clone(),
        });
    new.iter().any(is_similar).then(|| Header {
        key: "__tailwater.unchanged".into(),
        value: Some(serde_json::Value::from_iter(names).to_string().into()),
    })
}

impl TableWriter {
    /// Makes the schema fit a change, which may be older than a NOT NULL constraint.
    fn prepare(&mut self, change: &Change<Tuple<'_>>, format: &Format) -> Result<()> {
        for tuple in tuples(change) {
            if tuple.len() != self.columns.len()
                || self
                    .key
                    .iter()
                    .any(|index| matches!(tuple[*index], Cell::Null | Cell::Omitted))
            {
                return Err(failed(format!(
                    "a row of table {} lacks columns or its key",
                    self.table.name()
                )));
            }
            for (column, cell) in self.columns.iter_mut().zip(tuple) {
                if *cell == Cell::Null && !column.schema.is_optional {
                    column.schema.is_optional = true;
                    self.encoder = None;
                }
            }
        }
        if self.encoder.is_none() {
            let fields = self
                .columns
                .iter()
                .map(|column| (column.name.clone(), column.schema.clone()))
                .collect();
            self.encoder = Some(TableEncoder::new(
                &self.topic,
                fields,
                self.key.clone(),
                format,
            )?);
        }
        Ok(())
    }

    /// Converts a tuple, taking its unchanged values from the `old` one if they are there.
    fn row<'a>(&self, tuple: &Tuple<'a>, old: Option<&Tuple<'a>>) -> Result<Row<'a>, String> {
        let bytes: usize = tuple
            .iter()
            .map(|cell| {
                if let Cell::Text(text) = cell {
                    text.len()
                } else {
                    0
                }
            })
            .sum();
        if bytes > ROW_BYTES_MAX {
            return Err(format!(
                "it has {bytes} bytes, and the limit is {ROW_BYTES_MAX}"
            ));
        }
        let convert = |(index, column): (usize, &Column)| {
            let (datum, problem) = match (tuple[index], old.map(|old| old[index])) {
                (Cell::Null, _) => return Ok(Datum::Null),
                (Cell::Omitted, _) => return Ok(column.schema.filler()),
                (Cell::Text(text), _) | (Cell::Unchanged, Some(Cell::Text(text))) => (
                    column.parser.parse(text),
                    "a value that its type in Kafka Connect cannot hold",
                ),
                (Cell::Unchanged, _) => (
                    column.schema.placeholder(),
                    "a large unchanged value, for which its type has no placeholder",
                ),
            };
            datum.ok_or_else(|| {
                format!(
                    "column {0} has {problem} (--text-columns {1}.{0} captures it as text)",
                    column.name,
                    self.table.name()
                )
            })
        };
        self.columns.iter().enumerate().map(convert).collect()
    }

    fn convert<'a>(&self, change: &Change<Tuple<'a>>) -> Result<Change<Row<'a>>, String> {
        Ok(match change {
            Change::Read(row) => Change::Read(self.row(row, None)?),
            Change::Insert(row) => Change::Insert(self.row(row, None)?),
            Change::Update(old, new) => Change::Update(
                old.as_ref()
                    .map(|tuple| self.row(tuple, None))
                    .transpose()?,
                self.row(new, old.as_ref())?,
            ),
            Change::Delete(row) => Change::Delete(self.row(row, None)?),
            Change::Truncate => Change::Truncate,
        })
    }

    fn describe(&self, change: &Change<Tuple<'_>>) -> String {
        let key = self
            .key
            .iter()
            .filter_map(|index| match tuples(change).next()?[*index] {
                Cell::Text(text) => Some(format!(" {}={text:.100}", self.columns[*index].name)),
                _ => None,
            });
        let kind = if matches!(change, Change::Truncate) {
            "TRUNCATE"
        } else {
            "change"
        };
        format!(
            "a {kind} of {}{}",
            self.table.name(),
            String::from_iter(key)
        )
    }
}

/// The writers of a job's tables, by OID.
pub(super) struct TableWriters {
    spec: JobSpec,
    database: String,
    format: Format,
    writers: BTreeMap<u32, TableWriter>,
    /// The skipped changes and the last warning since the status was updated.
    pub(super) rejected: u64,
    pub(super) warning: Option<String>,
}

impl TableWriters {
    pub(super) fn new(context: &ProcessorContext, database: &str) -> Self {
        let spec = context.setup.spec.clone();
        let format = Format {
            encoding: settings(&spec).encoding,
            registry: context.registry.clone(),
            source: Origin::schema(),
        };
        Self {
            spec,
            database: database.to_owned(),
            format,
            writers: BTreeMap::new(),
            rejected: 0,
            warning: None,
        }
    }

    /// Sets the columns of a table's following changes. Returns the parsers of its key, or `None`
    /// if a key column is missing.
    pub(super) fn define(
        &mut self,
        catalog: &mut Connection,
        table: &TableInfo,
        described: Vec<ColumnInfo>,
    ) -> Result<Option<Vec<Parser>>> {
        let cdc = settings(&self.spec);
        let name = table.name();
        let mut columns = Vec::new();
        for column in described {
            // Rounding would give several rows the same key.
            let decimals = match cdc.decimals {
                DecimalMode::Double if table.key.contains(&column.name) => DecimalMode::String,
                other => other,
            };
            let (schema, parser) = if cdc
                .text_columns
                .contains(&format!("{name}.{}", column.name))
            {
                (Type::String.required(), Parser::Text)
            } else {
                types::resolve(catalog, column.type_oid, column.type_modifier, decimals)?
            };
            // An Avro field can be added and removed compatibly only if it is optional.
            let is_required = table.key.contains(&column.name)
                || column.is_required && cdc.encoding != ChangeEncoding::Avro;
            columns.push(Column {
                name: column.name,
                type_oid: column.type_oid,
                schema: schema.optional(!is_required),
                parser,
            });
        }
        let key = table
            .key
            .iter()
            .map(|key| columns.iter().position(|column| column.name == *key))
            .collect::<Option<Vec<_>>>();
        let Some(key) = key else { return Ok(None) };
        let parsers = key
            .iter()
            .map(|index| columns[*index].parser.clone())
            .collect();
        let writer = TableWriter {
            table: table.clone(),
            topic: CdcSpec::topic(&self.spec.name, &name),
            columns,
            key,
            encoder: None,
        };
        self.writers.insert(table.oid, writer);
        Ok(Some(parsers))
    }

    /// Finds a value that its type in `table` does not allow, preferably in the key.
    pub(super) fn outdated_value(
        &self,
        table: &TableInfo,
        change: &Change<Tuple<'_>>,
    ) -> Option<Divergence> {
        let columns = &self.writers.get(&table.oid)?.columns;
        tuples(change)
            .flat_map(|tuple| columns.iter().zip(tuple))
            .filter(|(column, cell)| match cell {
                Cell::Text(text) => !table.types.allows(column.type_oid, text, 0),
                _ => false,
            })
            .map(|(Column { name, .. }, _)| {
                Divergence::new(
                    format!("the type of column {name} was altered"),
                    table.key.contains(name),
                )
            })
            .max_by_key(|divergence| divergence.removes_keys)
    }

    /// Adds all records of a change, or none. For `only_removals`, see [`TableEncoder::records`].
    pub(super) fn write(
        &mut self,
        oid: u32,
        change: Change<Tuple<'_>>,
        origin: &Origin,
        only_removals: bool,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let writer = self
            .writers
            .get_mut(&oid)
            .ok_or_else(|| failed("a change precedes the description of its table"))?;
        writer.prepare(&change, &self.format)?;
        let keeps_key = matches!(&change, Change::Update(Some(old), new) if writer.key.iter().all(|index| old[*index] == new[*index]));
        if only_removals
            && (keeps_key || matches!(change, Change::Insert(_) | Change::Update(None, _)))
        {
            return Ok(());
        }
        let encoder = writer.encoder.as_ref().expect("it has been prepared");
        let source = origin.datum(&self.spec.name, &self.database, &writer.table);
        let written = writer.convert(&change).and_then(|converted| {
            if matches!(change, Change::Truncate) {
                outputs
                    .check_truncate(&writer.topic, !writer.key.is_empty())
                    .map_err(|error| error.to_string())?;
            }
            let mut records = encoder.records(converted, &source, only_removals);
            if let Some(last) = records.last_mut() {
                last.headers.extend(unchanged_header(
                    &change,
                    &writer.columns,
                    self.format.encoding,
                ));
            }
            records
                .iter()
                .try_for_each(|record| outputs.check(&writer.topic, record))
                .map_err(|error| error.to_string())?;
            for record in records {
                outputs.push(&writer.topic, 0, record);
            }
            Ok(())
        });
        if let Err(reason) = written {
            let message = rejected(&self.spec, &writer.describe(&change), &reason)?;
            self.rejected += 1;
            self.warning = Some(message);
        }
        Ok(())
    }
}
