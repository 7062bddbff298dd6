//! Kafka Connect's data model.

use std::borrow::Cow;
use std::collections::BTreeMap;

pub(crate) const DECIMAL: &str = "org.apache.kafka.connect.data.Decimal";
pub(crate) const PRECISION: &str = "connect.decimal.precision";
pub(crate) const ZONED_TIMESTAMP: &str = "io.debezium.time.ZonedTimestamp";
/// The most digits of a decimal column in a lake table. A reload gives a wider one another type.
pub(crate) const DECIMAL_DIGITS_MAX: u8 = 38;
pub(crate) const ENUM: &str = "io.debezium.data.Enum";

/// What Debezium puts in place of a large value that an update has not changed.
pub(crate) const PLACEHOLDER: &str = "__debezium_unavailable_value";

#[derive(Clone)]
pub(crate) enum Type {
    Boolean,
    Int8,
    Int16,
    Int32,
    Int64,
    Float,
    Double,
    String,
    Bytes,
    Array(Box<Schema>),
    /// A map of strings, whose value is always null.
    StringMap,
    Struct(Vec<(String, Schema)>),
}

#[derive(Clone)]
pub(crate) struct Schema {
    pub(crate) kind: Type,
    pub(crate) is_optional: bool,
    /// The name of a struct or of a logical type.
    pub(crate) name: Option<String>,
    pub(crate) version: Option<u32>,
    pub(crate) parameters: BTreeMap<&'static str, String>,
}

/// A value, which has the shape of its [`Schema`].
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Datum<'a> {
    Null,
    Boolean(bool),
    Integer(i64),
    Float(f32),
    Double(f64),
    Text(Cow<'a, str>),
    Bytes(Vec<u8>),
    /// The items of an array, or the fields of a struct.
    List(Vec<Datum<'a>>),
}

impl<'a> From<&'a str> for Datum<'a> {
    fn from(text: &'a str) -> Self {
        Self::Text(text.into())
    }
}

impl Type {
    pub(crate) fn of_fields<'a>(fields: impl IntoIterator<Item = (&'a str, Schema)>) -> Self {
        Self::Struct(
            fields
                .into_iter()
                .map(|(name, schema)| (name.to_owned(), schema))
                .collect(),
        )
    }

    pub(crate) fn required(self) -> Schema {
        Schema {
            kind: self,
            is_optional: false,
            name: None,
            version: None,
            parameters: BTreeMap::new(),
        }
    }

    pub(crate) fn optional(self) -> Schema {
        self.required().optional(true)
    }

    /// Returns the first version of a logical type.
    pub(crate) fn named(self, name: &str) -> Schema {
        Schema {
            name: Some(name.to_owned()),
            version: Some(1),
            ..self.required()
        }
    }
}

impl Schema {
    pub(crate) fn point() -> Self {
        let fields = [
            ("x", Type::Double.required()),
            ("y", Type::Double.required()),
            ("wkb", Type::Bytes.optional()),
            ("srid", Type::Int32.optional()),
        ];
        Type::of_fields(fields).named("io.debezium.data.geometry.Point")
    }

    pub(crate) fn optional(self, is_optional: bool) -> Self {
        Self {
            is_optional,
            ..self
        }
    }

    pub(crate) fn with(mut self, parameter: &'static str, value: impl ToString) -> Self {
        self.parameters.insert(parameter, value.to_string());
        self
    }

    /// Returns Debezium's value for a column of a deleted row that the database has not logged.
    pub(crate) fn filler(&self) -> Datum<'static> {
        match &self.kind {
            _ if self.is_optional => Datum::Null,
            Type::Boolean => Datum::Boolean(false),
            Type::Int8 | Type::Int16 | Type::Int32 | Type::Int64 => Datum::Integer(0),
            Type::Float => Datum::Float(0.0),
            Type::Double => Datum::Double(0.0),
            Type::String if self.name.as_deref() == Some(ZONED_TIMESTAMP) => {
                "1970-01-01T00:00:00Z".into()
            }
            Type::String => "".into(),
            // A decimal has at least one byte.
            Type::Bytes => Datum::Bytes(vec![0]),
            Type::Array(_) => Datum::List(Vec::new()),
            Type::StringMap => Datum::Null,
            Type::Struct(fields) => {
                Datum::List(fields.iter().map(|(_, schema)| schema.filler()).collect())
            }
        }
    }

    /// Returns the placeholder for an unchanged value, unless it would look like a real value of
    /// this type.
    pub(crate) fn placeholder(&self) -> Option<Datum<'static>> {
        match &self.kind {
            Type::String => Some(PLACEHOLDER.into()),
            Type::Bytes if self.name.is_none() => Some(Datum::Bytes(PLACEHOLDER.into())),
            Type::Array(item)
                if item.name.is_none() && matches!(item.kind, Type::Int32 | Type::Int64) =>
            {
                Some(Datum::List(
                    PLACEHOLDER
                        .bytes()
                        .map(|byte| Datum::Integer(byte.into()))
                        .collect(),
                ))
            }
            Type::Array(item) => Some(Datum::List(vec![item.placeholder()?])),
            _ => None,
        }
    }
}
