//! The Avro form of a view's rows, in Confluent's wire format.
//!
//! The schema is a record in which every field may be null, and is registered under the subject
//! `VIEW-value`. Keys stay JSON: a key with a schema ID would change whenever a type widens, and
//! compaction would then keep the old row.

use datafusion::arrow::datatypes::{DataType, Fields};
use serde_json::{Value, json};
use tailwater_jobs::JobError;
use tailwater_schema::{
    CompatibilityLevel, RegistryClient, RegistryError, Schema, SchemaSource, SchemaType,
    join_schema_id, subject_name,
};

use crate::error::{ErrorKind, QueryResult};
use crate::formats::type_name;

const NAMESPACE: &str = "tailwater.views";

fn is_avro_name(name: &str) -> bool {
    let is_part = |character: char| character.is_ascii_alphanumeric() || character == '_';
    name.starts_with(|first: char| !first.is_ascii_digit()) && name.chars().all(is_part)
}

/// Returns the type of a record. `path` is its full name, which a nested record extends.
fn record_type(path: &str, columns: &Fields) -> QueryResult<Value> {
    let mut fields = Vec::new();
    for column in columns {
        let name = column.name();
        if !is_avro_name(name) {
            return Err(ErrorKind::Unsupported.error(format!(
                "Avro does not allow the name {name:?}; use AS to choose one with only letters, \
                 digits and underscores"
            )));
        }

        let field_type = nullable_type(path, name, column.data_type())?;
        fields.push(json!({"name": name, "type": field_type, "default": null}));
    }
    Ok(json!({"type": "record", "name": path, "fields": fields}))
}

/// Returns the type for the field `name` of the record `path`.
fn nullable_type(path: &str, name: &str, data_type: &DataType) -> QueryResult<Value> {
    let logical = |base: &str, logical: &str| json!({"type": base, "logicalType": logical});
    let avro = match data_type {
        DataType::Boolean => json!("boolean"),
        DataType::Int8 | DataType::Int16 | DataType::Int32 => json!("int"),
        DataType::Int64 => json!("long"),
        DataType::Float32 => json!("float"),
        DataType::Float64 => json!("double"),
        DataType::Utf8 | DataType::Utf8View | DataType::Time64(_) => json!("string"),
        DataType::Date32 => logical("int", "date"),
        DataType::Timestamp(_, Some(_)) => logical("long", "timestamp-micros"),
        DataType::Timestamp(_, None) => logical("long", "local-timestamp-micros"),
        DataType::Decimal128(precision, scale) => json!({
            "type": "bytes", "logicalType": "decimal", "precision": precision, "scale": scale,
        }),
        DataType::List(item) => {
            json!({"type": "array", "items": nullable_type(path, name, item.data_type())?})
        }
        DataType::Map(entry, _) if let DataType::Struct(pair) = entry.data_type() => {
            json!({"type": "map", "values": nullable_type(path, name, pair[1].data_type())?})
        }
        DataType::Struct(fields) => record_type(&format!("{path}.{name}_record"), fields)?,
        other => {
            return Err(ErrorKind::Unsupported.error(format!(
                "Avro has no type for {name}, which is {}; cast it to text",
                type_name(other)
            )));
        }
    };
    Ok(json!(["null", avro]))
}

/// Returns the Avro schema for rows with these columns.
///
/// # Errors
/// Avro does not allow a name, or has no suitable type.
pub(super) fn schema_of(columns: &Fields) -> QueryResult<SchemaSource> {
    Ok(SchemaSource {
        schema_type: SchemaType::Avro,
        schema: record_type(&format!("{NAMESPACE}.Row"), columns)?.to_string(),
        references: Vec::new(),
    })
}

/// Registers the schema of a view's rows, and returns its ID.
pub(super) fn register(
    registry: &RegistryClient,
    view: &str,
    columns: &Fields,
) -> Result<i32, JobError> {
    let subject = subject_name(view, false);
    let failure = |error: RegistryError| {
        let message = format!("cannot register the schema of subject {subject}: {error}");
        match error {
            RegistryError::Rejected {
                status: 403 | 409 | 422,
                ..
            } => JobError::Invalid(message),
            _ => JobError::Unavailable(message),
        }
    };

    // A view's columns follow its query and its input, so a new subject allows any change. A level
    // that a user sets later stays in force.
    if let Err(RegistryError::Rejected { status: 404, .. }) = registry.versions(&subject) {
        match registry.set_compatibility(Some(&subject), CompatibilityLevel::None) {
            Ok(_) | Err(RegistryError::Rejected { status: 403, .. }) => {}
            Err(error) => return Err(failure(error)),
        }
    }
    registry
        .register(&subject, &schema_of(columns)?)
        .map_err(failure)
}

/// A converter of rows from JSON to Avro.
pub(super) struct AvroEncoder {
    id: i32,
    schema: Schema,
}

impl AvroEncoder {
    /// Creates an encoder for columns whose schema is registered under `id`.
    pub(super) fn new(id: i32, columns: &Fields) -> QueryResult<Self> {
        let schema = Schema::parse(SchemaType::Avro, &schema_of(columns)?.schema, &[])
            .map_err(|error| ErrorKind::Unsupported.error(error))?;
        Ok(Self { id, schema })
    }

    pub(super) fn encode(&self, json: &[u8]) -> QueryResult<Vec<u8>> {
        match self
            .schema
            .encode_logical(&String::from_utf8_lossy(json), None)
        {
            Ok(payload) => Ok(join_schema_id(self.id, &payload)),
            Err(error) => {
                Err(ErrorKind::InvalidValue.error(format!("cannot write a row as Avro: {error}")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::datatypes::{Field, TimeUnit};

    use super::*;

    #[test]
    fn rows_survive_the_round_trip() {
        let point = DataType::Struct(vec![Field::new("x", DataType::Float64, true)].into());
        let instant = DataType::Timestamp(TimeUnit::Microsecond, Some("+00:00".into()));
        let columns = Fields::from(vec![
            Field::new("total", DataType::Decimal128(38, 2), true),
            Field::new("at", instant, true),
            Field::new_list("points", Field::new_list_field(point.clone(), true), true),
            Field::new("origin", point, true),
        ]);
        let encoder = AvroEncoder::new(7, &columns).unwrap();

        let row = r#"{"total":-1.50,"at":"2026-01-01T10:00:00Z","points":[{"x":0.5},null],"origin":null}"#;
        let encoded = encoder.encode(row.as_bytes()).unwrap();
        assert_eq!(encoded[..5], [0, 0, 0, 0, 7]);
        assert_eq!(encoder.schema.decode_logical(&encoded[5..]).unwrap(), row);
    }

    #[test]
    fn rejects_names_and_types_that_avro_lacks() {
        for (name, data_type) in [("?column?", DataType::Int64), ("j", tailwater_table::JSON)] {
            let error = schema_of(&vec![Field::new(name, data_type, true)].into()).unwrap_err();
            assert!(error.message.contains(name), "{error}");
        }
    }
}
