//! Debezium's keys, envelopes and tombstones.

use std::collections::BTreeSet;

use bytes::Bytes;
use tailwater_analytics_api::ChangeEncoding;
use tailwater_client::{Header, Record};
use tailwater_jobs::JobError;
use tailwater_schema::{RegistryClient, RegistryError, SchemaSource, SchemaType};

use crate::json::JsonSchema;
use crate::schema::{Datum, ENUM, Schema, Type};
use crate::{Result, avro, json};

pub(crate) type Row<'a> = Vec<Datum<'a>>;

/// No topic takes a larger row from a job, and encoding one could exceed the worker's memory.
pub(crate) const ROW_BYTES_MAX: usize = 16 << 20;

/// Returns the schema of an envelope's `source`, which ends with a connector's `own` fields.
pub(crate) fn source_schema<'a>(
    connector: &str,
    own: impl IntoIterator<Item = (&'a str, Schema)>,
) -> Schema {
    let snapshot = Type::String.named(ENUM).with(
        "allowed",
        "true,first,first_in_data_collection,last_in_data_collection,last,false,incremental",
    );
    let common = [
        ("version", Type::String.required()),
        ("connector", Type::String.required()),
        ("name", Type::String.required()),
        ("ts_ms", Type::Int64.required()),
        ("snapshot", snapshot.optional(true)),
        ("db", Type::String.required()),
        ("sequence", Type::String.optional()),
        ("ts_us", Type::Int64.optional()),
        ("ts_ns", Type::Int64.optional()),
    ];
    Type::of_fields(common.into_iter().chain(own))
        .named(&format!("io.debezium.connector.{connector}.Source"))
}

/// An event in one table.
pub(crate) enum Change<R> {
    /// A row of a snapshot.
    Read(R),
    Insert(R),
    /// The database need not log the old row if the key stays the same.
    Update(Option<R>, R),
    Delete(R),
    Truncate,
}

/// The serializer of one schema.
struct Converter {
    schema: Schema,
    encoding: ChangeEncoding,
    /// The schema or its ID, as each record starts.
    prefix: Vec<u8>,
}

impl Converter {
    fn new(schema: Schema, subject: &str, format: &Format) -> Result<Self> {
        let prefix = match format.encoding {
            ChangeEncoding::Json => {
                let text = serde_json::to_string(&JsonSchema(&schema, None))
                    .expect("all keys are strings");
                format!(r#"{{"schema":{text},"payload":"#).into()
            }
            ChangeEncoding::SchemalessJson => Vec::new(),
            ChangeEncoding::Avro => {
                [&[0][..], &format.register(subject, &schema)?.to_be_bytes()].concat()
            }
        };
        Ok(Self {
            schema,
            encoding: format.encoding,
            prefix,
        })
    }

    fn encode(&self, value: &Datum<'_>) -> Bytes {
        let mut out = self.prefix.clone();
        match self.encoding {
            ChangeEncoding::Avro => avro::write(&self.schema, value, &mut out),
            _ => json::write(&self.schema, value, &mut out),
        }
        out.extend((self.encoding == ChangeEncoding::Json).then_some(b'}'));
        out.into()
    }
}

/// What the records of all tables of a job have in common.
pub(crate) struct Format {
    pub(crate) encoding: ChangeEncoding,
    pub(crate) registry: Option<RegistryClient>,
    /// The schema of the envelope's `source`, which depends on the kind of database.
    pub(crate) source: Schema,
}

impl Format {
    fn register(&self, subject: &str, schema: &Schema) -> Result<i32> {
        let registry = self.registry.as_ref().ok_or_else(|| {
            JobError::Unavailable("this instance has no schema registry".to_owned())
        })?;
        let source = SchemaSource {
            schema_type: SchemaType::Avro,
            schema: avro::schema(schema, &mut BTreeSet::new()).to_string(),
            references: Vec::new(),
        };
        registry
            .register(subject, &source)
            .map_err(|error| match error {
                RegistryError::Rejected { status: 409, .. } => JobError::Fatal(format!(
                    "the table's columns have changed incompatibly; to accept that, set the \
                     compatibility of subject {subject} to NONE, and resume the job: {error}"
                )),
                _ => JobError::Unavailable(format!(
                    "cannot register a schema for subject {subject}: {error}"
                )),
            })
    }
}

/// The encoder of a table with one set of columns.
pub(crate) struct TableEncoder {
    key_columns: Vec<usize>,
    /// `None` if the table has no key.
    key: Option<Converter>,
    value: Converter,
}

impl TableEncoder {
    pub(crate) fn new(
        topic: &str,
        columns: Vec<(String, Schema)>,
        key_columns: Vec<usize>,
        format: &Format,
    ) -> Result<Self> {
        let named = |kind: Type, suffix, version| Schema {
            version,
            ..kind.named(&format!("{topic}.{suffix}"))
        };
        let key = named(
            Type::Struct(
                key_columns
                    .iter()
                    .map(|index| columns[*index].clone())
                    .collect(),
            ),
            "Key",
            None,
        );
        let row = named(Type::Struct(columns), "Value", None).optional(true);
        let transaction = Type::of_fields([
            ("id", Type::String.required()),
            ("total_order", Type::Int64.required()),
            ("data_collection_order", Type::Int64.required()),
        ]);
        let envelope = Type::of_fields([
            ("before", row.clone()),
            ("after", row),
            ("source", format.source.clone()),
            (
                "transaction",
                transaction.named("event.block").optional(true),
            ),
            ("op", Type::String.required()),
            ("ts_ms", Type::Int64.optional()),
            ("ts_us", Type::Int64.optional()),
            ("ts_ns", Type::Int64.optional()),
        ]);
        Ok(Self {
            key: (!key_columns.is_empty())
                .then(|| Converter::new(key, &format!("{topic}-key"), format))
                .transpose()?,
            value: Converter::new(
                named(envelope, "Envelope", Some(2)),
                &format!("{topic}-value"),
                format,
            )?,
            key_columns,
        })
    }

    fn key_of<'a>(&self, row: &Row<'a>) -> Datum<'a> {
        Datum::List(
            self.key_columns
                .iter()
                .map(|index| row[*index].clone())
                .collect(),
        )
    }

    fn header(&self, name: &'static str, row: &Row<'_>) -> Vec<Header> {
        let mut value = Vec::new();
        if let Some(key) = &self.key {
            json::write(&key.schema, &self.key_of(row), &mut value);
        }
        vec![Header {
            key: name.into(),
            value: Some(value.into()),
        }]
    }

    /// Returns the records of a change. With `only_removals`, it omits those that add or replace a
    /// row.
    pub(crate) fn records<'a>(
        &self,
        change: Change<Row<'a>>,
        source: &Datum<'a>,
        only_removals: bool,
    ) -> Vec<Record> {
        let mut records = Vec::new();
        let now_ms = tailwater_client::now_ms();
        let mut add =
            |op: &'static str, before: Option<Row<'a>>, after: Option<Row<'a>>, headers| {
                if only_removals && after.is_some() {
                    return;
                }
                let key = self
                    .key
                    .as_ref()
                    .zip(after.as_ref().or(before.as_ref()))
                    .map(|(key, row)| key.encode(&self.key_of(row)));
                let [before, after] =
                    [before, after].map(|row| row.map_or(Datum::Null, Datum::List));
                let [millis, micros, nanos] =
                    [1, 1_000, 1_000_000].map(|units_per_ms| Datum::Integer(now_ms * units_per_ms));
                let value = self.value.encode(&Datum::List(vec![
                    before,
                    after,
                    source.clone(),
                    Datum::Null,
                    op.into(),
                    millis,
                    micros,
                    nanos,
                ]));
                let record = Record {
                    key,
                    headers,
                    timestamp: now_ms,
                    ..Record::default()
                };
                let tombstone = (op == "d").then(|| record.clone());
                records.push(Record {
                    value: Some(value),
                    ..record
                });
                records.extend(tombstone);
            };
        match change {
            Change::Read(row) => add("r", None, Some(row), Vec::new()),
            Change::Insert(row) => add("c", None, Some(row), Vec::new()),
            Change::Update(Some(old), new) if self.key_of(&old) != self.key_of(&new) => {
                let old_key = self.header("__debezium.oldkey", &old);
                add("d", Some(old), None, self.header("__debezium.newkey", &new));
                add("c", None, Some(new), old_key);
            }
            Change::Update(old, new) => add("u", old, Some(new), Vec::new()),
            Change::Delete(row) => add("d", Some(row), None, Vec::new()),
            Change::Truncate => add("t", None, None, Vec::new()),
        }
        records
    }
}
