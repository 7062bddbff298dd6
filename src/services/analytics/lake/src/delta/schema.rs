//! Converts between Arrow schemas and Delta Lake's JSON form of a schema ("Schema Serialization
//! Format" in its protocol).
//!
//! A sink calls [`parse`] when it opens a table, and [`format()`] when it creates the table or
//! changes its columns.

use arrow::datatypes::{DataType, Field, Fields, Schema, TimeUnit};
use arrow::ipc::reader::StreamReader;
use arrow::ipc::writer::StreamWriter;
use serde_json::{Value, json};
use tailwater_jobs::JobError;

use crate::error::{OrFatal, Result};

/// The key in an Arrow field's metadata that preserves the Delta field's, such as a comment.
const METADATA_KEY: &str = "delta";

fn primitives() -> [(&'static str, DataType); 10] {
    [
        ("boolean", DataType::Boolean),
        ("integer", DataType::Int32),
        ("long", DataType::Int64),
        ("float", DataType::Float32),
        ("double", DataType::Float64),
        ("string", DataType::Utf8),
        ("binary", DataType::Binary),
        ("date", DataType::Date32),
        (
            "timestamp",
            DataType::Timestamp(TimeUnit::Microsecond, Some("+00:00".into())),
        ),
        (
            "timestamp_ntz",
            DataType::Timestamp(TimeUnit::Microsecond, None),
        ),
    ]
}

pub(crate) fn format(fields: &Fields) -> Result<String> {
    let json = format_type(&DataType::Struct(fields.clone()));
    Ok(json
        .ok_or("a column has an unsupported type")
        .or_fatal("store the schema")?
        .to_string())
}

/// Returns whether a column has timestamps without a time zone, at any depth.
pub(super) fn has_local_timestamps(schema: &Schema) -> bool {
    let is_local = |field: &&Field| matches!(field.data_type(), DataType::Timestamp(_, None));
    schema.flattened_fields().iter().any(is_local)
}

/// Formats the schema of a staging table, which may have types that Delta Lake lacks. The result is
/// a JSON array with the bytes of an Arrow stream.
pub(super) fn format_staged(schema: &Schema) -> Result<String> {
    let bytes = StreamWriter::try_new(Vec::new(), schema).and_then(StreamWriter::into_inner);
    Ok(json!(bytes.or_fatal("store the schema")?).to_string())
}

/// Reverses [`format_staged`].
pub(super) fn parse_staged(text: &str) -> Result<Schema> {
    const READING: &str = "read the staging table's schema";
    let bytes: Vec<u8> = serde_json::from_str(text).or_fatal(READING)?;
    let stream = StreamReader::try_new(bytes.as_slice(), None).or_fatal(READING)?;
    Ok(Schema::clone(&stream.schema()))
}

fn format_type(data_type: &DataType) -> Option<Value> {
    Some(match data_type {
        DataType::Decimal128(precision, scale) => json!(format!("decimal({precision},{scale})")),
        DataType::Struct(fields) => {
            let fields = fields.iter().map(|field| format_field(field));
            let fields: Vec<_> = fields.collect::<Option<_>>()?;
            json!({"type": "struct", "fields": fields})
        }
        DataType::List(item) => {
            let element = format_type(item.data_type())?;
            json!({"type": "array", "elementType": element, "containsNull": item.is_nullable()})
        }
        DataType::Map(entries, _) => {
            let entries = format_type(entries.data_type())?;
            let key = &entries["fields"][0];
            let value = &entries["fields"][1];
            json!({
                "type": "map",
                "keyType": key["type"],
                "valueType": value["type"],
                "valueContainsNull": value["nullable"],
            })
        }
        _ => {
            let (name, _) = primitives()
                .into_iter()
                .find(|(_, known)| known == data_type)?;
            name.into()
        }
    })
}

fn format_field(field: &Field) -> Option<Value> {
    let metadata: Value = field
        .metadata()
        .get(METADATA_KEY)
        .map_or("{}", String::as_str)
        .parse()
        .ok()?;
    let data_type = format_type(field.data_type())?;
    Some(json!({
        "name": field.name(),
        "type": data_type,
        "nullable": field.is_nullable(),
        "metadata": metadata,
    }))
}

/// Parses a schema. `serde_json` limits its depth.
pub(crate) fn parse(text: &str) -> Result<Schema> {
    let json: Value = text.parse::<Value>().or_fatal("read the table's schema")?;
    let columns = json["fields"]
        .as_array()
        .ok_or("it has no fields")
        .or_fatal("read the table's schema")?;

    let unsupported = |column: &Value| {
        JobError::Fatal(format!(
            "the table's column {} has an invariant or an unsupported type",
            column["name"]
        ))
    };
    let fields = columns
        .iter()
        .map(|column| parse_field(column).ok_or_else(|| unsupported(column)));
    Ok(Schema::new(fields.collect::<Result<Fields>>()?))
}

/// Parses a field. Returns `None` if its type is unsupported, or if it has an invariant, which a
/// sink cannot enforce.
fn parse_field(json: &Value) -> Option<Field> {
    let field = Field::new(
        json["name"].as_str()?,
        parse_type(&json["type"])?,
        json["nullable"].as_bool()?,
    );
    match json.get("metadata") {
        Some(metadata) if metadata.get("delta.invariants").is_some() => None,
        Some(metadata) => {
            Some(field.with_metadata([(METADATA_KEY.to_owned(), metadata.to_string())].into()))
        }
        None => Some(field),
    }
}

fn parse_type(json: &Value) -> Option<DataType> {
    let child = |name, key: &str, nullable: &str| {
        Some(Field::new(
            name,
            parse_type(&json[key])?,
            json[nullable] == true,
        ))
    };

    // A primitive type is a string, and a nested type is an object with `type`.
    Some(match json.as_str().or(json["type"].as_str())? {
        "struct" => DataType::Struct(
            json["fields"]
                .as_array()?
                .iter()
                .map(parse_field)
                .collect::<Option<_>>()?,
        ),
        "array" => DataType::List(child("element", "elementType", "containsNull")?.into()),
        "map" => {
            let entry = vec![
                Field::new("key", parse_type(&json["keyType"])?, false),
                child("value", "valueType", "valueContainsNull")?,
            ];
            DataType::Map(Field::new_struct("key_value", entry, false).into(), false)
        }
        name => match name.strip_prefix("decimal(") {
            Some(rest) => {
                let (precision, scale) = rest.strip_suffix(')')?.split_once(',')?;
                DataType::Decimal128(precision.trim().parse().ok()?, scale.trim().parse().ok()?)
            }
            None => {
                let (_, data_type) = primitives().into_iter().find(|(known, _)| *known == name)?;
                data_type
            }
        },
    })
}
