//! The conversion of a table's changes to records.

use tailwater_analytics_api::{CdcSpec, ChangeEncoding, DecimalMode, JobSpec};
use tailwater_jobs::Outputs;

use super::catalog::split;
use super::stream::Transaction;
use super::types::{Cell, Definition, Family};
use crate::Result;
use crate::envelope::{Change, Format, ROW_BYTES_MAX, Row, TableEncoder, source_schema};
use crate::job_type::settings;
use crate::schema::{Datum, Schema, Type};

/// The place of a change in the log.
pub(super) struct Origin<'a> {
    pub(super) transaction: &'a Transaction,
    pub(super) file: &'a str,
    pub(super) offset: u64,
    pub(super) row: u32,
    pub(super) snapshot: &'static str,
}

impl Origin<'_> {
    pub(super) fn schema(connector: &str) -> Schema {
        source_schema(
            connector,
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

    pub(super) fn datum<'a>(
        &'a self,
        connector: &'a str,
        job: &'a str,
        table: &'a str,
    ) -> Datum<'a> {
        let (
            Transaction {
                gtid,
                commit_micros,
                server_id,
                thread,
                ..
            },
            (database, table),
        ) = (self.transaction, split(table));
        Datum::List(vec![
            env!("CARGO_PKG_VERSION").into(),
            connector.into(),
            job.into(),
            Datum::Integer(commit_micros / 1000),
            self.snapshot.into(),
            database.into(),
            Datum::Null,
            Datum::Integer(*commit_micros),
            Datum::Integer(commit_micros.saturating_mul(1000)),
            table.into(),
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

/// The name of a key column, and what decides the form of its values.
pub(super) type KeyColumn = (String, Family, String);

/// The writer of a table with one set of columns.
pub(super) struct TableWriter {
    name: String,
    pub(super) topic: String,
    pub(super) definition: Definition,
    pub(super) key: Vec<KeyColumn>,
    /// The form of each column, which is `None` for text.
    forms: Vec<Option<DecimalMode>>,
    encoder: TableEncoder,
}

impl TableWriter {
    pub(super) fn new(
        spec: &JobSpec,
        name: &str,
        definition: Definition,
        format: &Format,
    ) -> Result<Self> {
        let cdc = settings(spec);
        let topic = CdcSpec::topic(&spec.name, name);
        let mut fields = Vec::new();
        let mut forms = Vec::new();
        for (index, column) in definition.columns.iter().enumerate() {
            let is_key = definition.key.contains(&index);
            let form = match cdc.decimals {
                _ if cdc
                    .text_columns
                    .contains(&format!("{name}.{}", column.name)) =>
                {
                    None
                }
                // Rounding would give several rows the same key.
                DecimalMode::Double if is_key => Some(DecimalMode::String),
                other => Some(other),
            };
            let schema = form.map_or(Type::String.required(), |decimals| {
                column.kind.schema(decimals)
            });
            fields.push((
                column.name.clone(),
                schema.optional(
                    column.is_nullable || !is_key && cdc.encoding == ChangeEncoding::Avro,
                ),
            ));
            forms.push(form);
        }
        let key = definition.key.iter().map(|&index| {
            let (name, schema) = &fields[index];
            let family =
                forms[index].map_or(Family::Text, |_| definition.columns[index].kind.family());
            (
                name.clone(),
                match family {
                    Family::Enum { .. } => Family::Text,
                    Family::Integer | Family::Text | Family::Uuid | Family::Inet => family,
                    // The schema tells the others apart.
                    _ => Family::Other,
                },
                schema
                    .name
                    .iter()
                    .chain(schema.parameters.get("scale"))
                    .cloned()
                    .collect(),
            )
        });
        Ok(Self {
            name: name.to_owned(),
            key: key.collect(),
            encoder: TableEncoder::new(&topic, fields, definition.key.clone(), format)?,
            topic,
            definition,
            forms,
        })
    }

    fn row<'a>(&self, cells: &'a [Cell<'_>]) -> Result<Row<'a>, String> {
        let bytes: usize = cells.iter().flatten().map(|cell| cell.len()).sum();
        if bytes > ROW_BYTES_MAX {
            return Err(format!(
                "it has {bytes} bytes, and the limit is {ROW_BYTES_MAX}"
            ));
        } else if cells.len() != self.forms.len() {
            return Err("it does not have the table's columns".to_owned());
        }
        let mut row = Vec::with_capacity(cells.len());
        for ((column, form), cell) in self.definition.columns.iter().zip(&self.forms).zip(cells) {
            let datum = match (cell, form) {
                (None, _) => Some(Datum::Null),
                (Some(bytes), None) => column.kind.text(bytes).map(Datum::Text),
                (Some(bytes), Some(decimals)) => column.kind.parse(bytes, *decimals),
            };
            row.push(
                datum
                    .filter(|datum| column.is_nullable || *datum != Datum::Null)
                    .ok_or_else(|| {
                        match cell.as_ref().and_then(|bytes| column.kind.text(bytes)) {
                            Some(text) => format!(
                                "column {0} has the value {text:.40}, which its type in Kafka \
                                 Connect cannot hold (--text-columns {1}.{0} captures it as text)",
                                column.name, self.name
                            ),
                            None => format!(
                                "column {} has bytes that are not valid in its character set",
                                column.name
                            ),
                        }
                    })?,
            );
        }
        Ok(row)
    }

    /// Adds all records of a change, or returns why it cannot. For `only_removals`, see
    /// [`TableEncoder::records`].
    pub(super) fn write(
        &self,
        change: &Change<Vec<Cell<'_>>>,
        source: &Datum<'_>,
        only_removals: bool,
        outputs: &mut Outputs,
    ) -> Result<(), String> {
        let keeps_key = matches!(change, Change::Update(Some(old), new) if self.definition.key.iter().all(|index| old.get(*index) == new.get(*index)));
        let converted = match change {
            _ if only_removals && (keeps_key || matches!(change, Change::Insert(_))) => {
                return Ok(());
            }
            // It may correct a row that was skipped.
            Change::Update(Some(old), new) if keeps_key => {
                Change::Update(self.row(old).ok(), self.row(new)?)
            }
            Change::Read(row) => Change::Read(self.row(row)?),
            Change::Insert(row) => Change::Insert(self.row(row)?),
            Change::Update(old, new) => Change::Update(
                old.as_ref().map(|cells| self.row(cells)).transpose()?,
                self.row(new)?,
            ),
            Change::Delete(row) => Change::Delete(self.row(row)?),
            Change::Truncate => outputs
                .check_truncate(&self.topic, !self.key.is_empty())
                .map(|()| Change::Truncate)
                .map_err(|error| error.to_string())?,
        };
        let records = self.encoder.records(converted, source, only_removals);
        records
            .iter()
            .try_for_each(|record| outputs.check(&self.topic, record))
            .map_err(|error| error.to_string())?;
        for record in records {
            outputs.push(&self.topic, 0, record);
        }
        Ok(())
    }

    pub(super) fn describe(&self, change: &Change<Vec<Cell<'_>>>) -> String {
        let (Change::Read(row)
        | Change::Insert(row)
        | Change::Update(_, row)
        | Change::Delete(row)) = change
        else {
            return format!("a TRUNCATE of {}", self.name);
        };
        let key = self.definition.key.iter().filter_map(|&index| {
            let column = &self.definition.columns[index];
            Some(format!(
                " {}={:.100}",
                column.name,
                column.kind.text(row.get(index)?.as_ref()?)?
            ))
        });
        format!("a change of {}{}", self.name, String::from_iter(key))
    }
}
