//! Debezium's keys, envelopes and tombstones.

use std::collections::BTreeSet;

use bytes::Bytes;
use tailwater_analytics_api::{CdcSpec, ChangeEncoding, ChangeOperation, TableRoute};
use tailwater_client::{Header, Record};
use tailwater_jobs::JobError;
use tailwater_schema::{RegistryClient, RegistryError, SchemaSource, SchemaType};

use crate::format::{FormatError, RowFormat, Unwrapper};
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

impl<R> Change<R> {
    /// Returns the kind of a logged change, or `None` for a row of a snapshot.
    fn operation(&self) -> Option<ChangeOperation> {
        match self {
            Self::Read(_) => None,
            Self::Insert(_) => Some(ChangeOperation::Insert),
            Self::Update(..) => Some(ChangeOperation::Update),
            Self::Delete(_) => Some(ChangeOperation::Delete),
            Self::Truncate => Some(ChangeOperation::Truncate),
        }
    }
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

/// Returns the schema of an envelope whose rows have the schema `row`.
fn envelope_schema(name: &str, row: &Schema, source: &Schema) -> Schema {
    let transaction = Type::of_fields([
        ("id", Type::String.required()),
        ("total_order", Type::Int64.required()),
        ("data_collection_order", Type::Int64.required()),
    ]);
    let transaction = transaction.named("event.block").optional(true);
    let envelope = Type::of_fields([
        ("before", row.clone()),
        ("after", row.clone()),
        ("source", source.clone()),
        ("transaction", transaction),
        ("op", Type::String.required()),
        ("ts_ms", Type::Int64.optional()),
        ("ts_us", Type::Int64.optional()),
        ("ts_ns", Type::Int64.optional()),
    ]);
    Schema {
        version: Some(2),
        ..envelope.named(name)
    }
}

/// What one envelope says, apart from its source and its time.
struct Event<'a> {
    op: &'static str,
    before: Option<Row<'a>>,
    after: Option<Row<'a>>,
    headers: Vec<Header>,
}

impl<'a> Event<'a> {
    fn new(op: &'static str, before: Option<Row<'a>>, after: Option<Row<'a>>) -> Self {
        Self {
            op,
            before,
            after,
            headers: Vec::new(),
        }
    }
}

/// The encoder of a table with one set of columns.
pub(crate) struct TableEncoder {
    rows: RowFormat,
    /// The values that a route adds to each key.
    key_suffix: Vec<String>,
    /// `None` if the records have no key.
    key: Option<Converter>,
    value: Converter,
    unwrapper: Option<Unwrapper>,
    skipped_operations: Vec<ChangeOperation>,
    has_tombstones: bool,
}

impl TableEncoder {
    /// Builds the schemas of a table's records, and registers them if they are Avro.
    ///
    /// # Errors
    /// [`JobError::Fatal`] if the table's records can have no such schemas, and another error if
    /// the registry is unavailable.
    pub(crate) fn new(
        route: TableRoute,
        rows: RowFormat,
        cdc: &CdcSpec,
        format: &Format,
    ) -> Result<Self> {
        let name = |suffix| format!("{}.{suffix}", route.schema_prefix);
        let unversioned = |fields, suffix| Schema {
            version: None,
            ..Type::Struct(fields).named(&name(suffix))
        };
        let fatal = |error: FormatError| JobError::Fatal(error.to_string());

        let row = unversioned(rows.fields.clone(), "Value").optional(true);
        let mut value = envelope_schema(&name("Envelope"), &row, &format.source);
        let mut unwrapper = None;
        if let Some(settings) = &cdc.unwrap {
            let created = Unwrapper::new(settings, &value).map_err(fatal)?;
            value = created.schema(row).map_err(fatal)?;
            unwrapper = Some(created);
        }

        let mut key = None;
        if !rows.key.is_empty() {
            let mut fields = Vec::from_iter(rows.key.iter().map(|at| rows.fields[*at].clone()));
            for (field, _) in &route.key_fields {
                fields.push((field.clone(), Type::String.required()));
            }
            let subject = format!("{}-key", route.topic);
            key = Some(Converter::new(
                unversioned(fields, "Key"),
                &subject,
                format,
            )?);
        }

        let wants_tombstones = cdc.tombstones.unwrap_or(true);
        Ok(Self {
            rows,
            key,
            value: Converter::new(value, &format!("{}-value", route.topic), format)?,
            key_suffix: Vec::from_iter(route.key_fields.into_iter().map(|(_, value)| value)),
            has_tombstones: unwrapper.as_ref().map_or(wants_tombstones, |unwrapper| {
                unwrapper.has_tombstones(wants_tombstones)
            }),
            unwrapper,
            skipped_operations: cdc.skip_operations.clone(),
        })
    }

    fn key_of<'a>(&'a self, row: &Row<'a>) -> Datum<'a> {
        let columns = self.rows.key.iter().map(|index| row[*index].clone());
        let suffix = self.key_suffix.iter().map(|value| value.as_str().into());
        Datum::List(columns.chain(suffix).collect())
    }

    /// Returns a header with the key of `row` as JSON.
    fn key_header(&self, name: &'static str, row: &Row<'_>) -> Header {
        let mut value = Vec::new();
        if let Some(key) = &self.key {
            json::write(&key.schema, &self.key_of(row), &mut value);
        }
        Header {
            key: name.into(),
            value: Some(value.into()),
        }
    }

    /// Returns the records of a change, whose rows have all of the table's columns. There are none
    /// if the settings leave out such a change.
    ///
    /// # Errors
    /// The reason why one of its values cannot be converted.
    pub(crate) fn encode<'a>(
        &self,
        change: Change<Row<'a>>,
        source: &Datum<'a>,
    ) -> Result<Vec<Record>, String> {
        let mut records = Vec::new();
        let is_skipped = |operation| self.skipped_operations.contains(&operation);
        if change.operation().is_some_and(is_skipped) {
            return Ok(records);
        }

        let convert = |row| self.rows.apply(row);
        let event = match change {
            Change::Read(row) => Event::new("r", None, Some(convert(row)?)),
            Change::Insert(row) => Event::new("c", None, Some(convert(row)?)),
            Change::Update(None, new) => Event::new("u", None, Some(convert(new)?)),
            Change::Update(Some(old), new) => {
                let old = convert(old)?;
                let new = convert(new)?;
                if self.key_of(&old) == self.key_of(&new) {
                    Event::new("u", Some(old), Some(new))
                } else {
                    // The row with the old key is deleted, and one with the new key is created.
                    let old_key = self.key_header("__debezium.oldkey", &old);
                    let delete = Event {
                        headers: vec![self.key_header("__debezium.newkey", &new)],
                        ..Event::new("d", Some(old), None)
                    };
                    self.add_records(delete, source, &mut records);
                    Event {
                        headers: vec![old_key],
                        ..Event::new("c", None, Some(new))
                    }
                }
            }
            Change::Delete(row) => Event::new("d", Some(convert(row)?), None),
            Change::Truncate if self.unwrapper.is_some() => return Ok(records),
            Change::Truncate => Event::new("t", None, None),
        };
        self.add_records(event, source, &mut records);
        Ok(records)
    }

    /// Adds the record of an event, and the tombstone of a delete.
    fn add_records<'a>(&self, event: Event<'a>, source: &Datum<'a>, records: &mut Vec<Record>) {
        let now_ms = tailwater_client::now_ms();
        let mut record = Record {
            headers: event.headers,
            timestamp: now_ms,
            ..Record::default()
        };
        if let Some(key) = &self.key
            && let Some(row) = event.after.as_ref().or(event.before.as_ref())
        {
            record.key = Some(key.encode(&self.key_of(row)));
        }

        let envelope = Datum::List(vec![
            event.before.map_or(Datum::Null, Datum::List),
            event.after.map_or(Datum::Null, Datum::List),
            source.clone(),
            Datum::Null,
            event.op.into(),
            Datum::Integer(now_ms),
            Datum::Integer(now_ms * 1_000),
            Datum::Integer(now_ms * 1_000_000),
        ]);
        let is_delete = event.op == "d";
        let value = match &self.unwrapper {
            None => Some(envelope),
            Some(unwrapper) => {
                record.headers.extend(unwrapper.headers(&envelope));
                (!is_delete || unwrapper.rewrites_deletes()).then(|| unwrapper.value(envelope))
            }
        };

        let tombstone = (is_delete && self.has_tombstones).then(|| record.clone());
        if let Some(value) = value {
            record.value = Some(self.value.encode(&value));
            records.push(record);
        }
        records.extend(tombstone);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tailwater_analytics_api::TableRules;
    use tailwater_jobs::Secrets;

    use super::*;
    use crate::format::ColumnSettings;

    fn row(id: i64, name: &str) -> Row<'_> {
        vec![Datum::Integer(id), name.into()]
    }

    /// Returns the key, the value and the headers of each record of a change in the table
    /// `s.t (id, name)`.
    fn encode(mut spec: Value, change: Change<Row<'_>>) -> Vec<Value> {
        spec["tables"] = json!(["s.t"]);
        let cdc: CdcSpec = serde_json::from_value(spec).unwrap();
        let format = Format {
            encoding: ChangeEncoding::SchemalessJson,
            registry: None,
            source: Type::of_fields([("lsn", Type::Int64.required())]).named("Source"),
        };
        let columns = vec![
            ("id".to_owned(), Type::Int64.required()),
            ("name".to_owned(), Type::String.required()),
        ];
        let settings = ColumnSettings::new(&cdc, &Secrets::default()).unwrap();
        let rows = RowFormat::new(&settings, "s.t", columns, vec![0]).unwrap();
        let route = TableRules::new("job", &cdc).unwrap().route("s.t");
        let encoder = TableEncoder::new(route, rows, &cdc, &format).unwrap();

        let parse = |bytes: &Option<Bytes>| -> Value {
            serde_json::from_slice(bytes.as_deref().unwrap_or(b"null")).unwrap()
        };
        let describe = |record: &Record| {
            let headers =
                Value::from_iter(record.headers.iter().map(|header| parse(&header.value)));
            json!([parse(&record.key), parse(&record.value), headers])
        };
        let source = Datum::List(vec![Datum::Integer(99)]);
        let records = encoder.encode(change, &source).unwrap();
        records.iter().map(describe).collect()
    }

    #[test]
    fn excluded_column_is_in_no_part_of_a_record() {
        let change = Change::Update(Some(row(1, "secret")), row(2, "secret"));
        let records = encode(json!({"exclude_columns": ["*.name"]}), change);

        assert_eq!(records.len(), 3);
        assert!(!json!(records).to_string().contains("secret"));
    }

    #[test]
    fn change_of_a_chosen_key_deletes_the_old_one() {
        let spec = json!({"key_columns": ["*.name"], "tombstones": false});
        let records = encode(spec, Change::Update(Some(row(1, "a")), row(1, "b")));

        let summary = records
            .iter()
            .map(|record| json!([record[0], record[1]["op"]]));
        let expected = json!([[{"name": "a"}, "d"], [{"name": "b"}, "c"]]);
        assert_eq!(Value::from_iter(summary), expected);
    }

    #[test]
    fn skipped_operation_has_no_records() {
        let spec = json!({"skip_operations": ["d", "c"]});
        assert!(encode(spec.clone(), Change::Delete(row(1, "a"))).is_empty());
        assert_eq!(encode(spec, Change::Read(row(1, "a"))).len(), 1);
    }

    #[test]
    fn unwrapped_record_has_the_row_and_the_added_fields() {
        let spec = json!({"unwrap": {"fields": ["op:__op"], "headers": ["source.lsn:lsn"]}});
        let records = encode(spec.clone(), Change::Insert(row(1, "a")));

        let value = json!({"id": 1, "name": "a", "__op": "c"});
        assert_eq!(records, [json!([{"id": 1}, value, [99]])]);
        assert!(encode(spec, Change::Truncate).is_empty());
    }

    #[test]
    fn unwrapped_delete_follows_its_mode() {
        let rewritten = json!({"id": 1, "name": "a", "__deleted": "true"});
        for (mode, expected) in [
            ("tombstone", json!([null])),
            ("drop", json!([])),
            ("rewrite", json!([rewritten])),
            ("rewrite-with-tombstone", json!([rewritten, null])),
        ] {
            let spec = json!({"unwrap": {"deletes": mode}});
            let records = encode(spec, Change::Delete(row(1, "a")));
            let values = Value::from_iter(records.iter().map(|record| record[1].clone()));
            assert_eq!(values, expected, "{mode}");
        }
    }

    #[test]
    fn logical_table_adds_the_original_topic_to_the_key() {
        let route = json!({"from": ".*", "to": "all", "logical_table": {"key_field": "shard"}});
        let records = encode(json!({"routes": [route]}), Change::Read(row(1, "a")));
        assert_eq!(records[0][0], json!({"id": 1, "shard": "job.s.t"}));
    }
}
