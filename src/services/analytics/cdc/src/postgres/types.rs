//! The mapping of column types, as in Debezium's connector with its default settings.

use std::collections::BTreeMap;

use serde::Deserialize;
use tailwater_analytics_api::DecimalMode;

use super::connection::{Connection, failed};
use super::shape::Field;
use super::user_types::FIRST_USER_OID;
use crate::Result;
use crate::schema::{DECIMAL, ENUM, PRECISION, Schema, Type, ZONED_TIMESTAMP};

/// The limit on domains and arrays within each other.
pub(super) const NESTING_MAX: usize = 32;
const JSON: &str = "io.debezium.data.Json";

/// The way in which a type's text becomes a value.
#[derive(Clone)]
pub(super) enum Parser {
    Text,
    Boolean,
    Integer,
    Float,
    Double,
    Bytea,
    Bits,
    /// A decimal with its scale. Without one, each value has its own.
    Decimal(Option<i32>),
    /// Money with the currency's fractional digits, and the parser of the plain number.
    Money(i32, Box<Parser>),
    Date,
    /// A time with the microseconds in its unit.
    Time(i64),
    Timestamp(i64),
    ZonedTime,
    /// A timestamp with its fractional digits.
    ZonedTimestamp(usize),
    Interval,
    Point,
    Hstore,
    /// An array with the delimiter of its items.
    Array(char, Box<Parser>),
}

/// A type's row in `pg_type`.
#[derive(Default, Deserialize)]
struct TypeInfo {
    /// `None` unless it is a base type, so that a table named `date` is not mistaken for one.
    name: Option<String>,
    /// What a domain restricts.
    base_oid: Option<u32>,
    base_modifier: i32,
    item_oid: Option<u32>,
    delimiter: char,
    labels: Option<String>,
}

/// The schemas and parsers of built-in types, which never change.
#[derive(Default)]
pub(super) struct TypeCache(BTreeMap<TypeUse, (Schema, Parser)>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TypeUse {
    oid: u32,
    modifier: i32,
    /// The only setting that can differ between the columns of a job.
    has_decimal_strings: bool,
}

impl TypeCache {
    /// Returns the schema and the parser of a field. An unknown type is text.
    pub(super) fn resolve(
        &mut self,
        catalog: &mut Connection,
        field: &Field,
        decimals: DecimalMode,
    ) -> Result<(Schema, Parser)> {
        let key = TypeUse {
            oid: field.type_oid,
            modifier: field.type_modifier,
            has_decimal_strings: decimals == DecimalMode::String,
        };
        if let Some(resolved) = self.0.get(&key) {
            return Ok(resolved.clone());
        }

        let resolved = resolve(catalog, key.oid, key.modifier, decimals)?;
        if key.oid < FIRST_USER_OID {
            self.0.insert(key, resolved.clone());
        }
        Ok(resolved)
    }
}

/// Follows domains and arrays down to the type of their values.
fn resolve(
    catalog: &mut Connection,
    mut oid: u32,
    mut modifier: i32,
    decimals: DecimalMode,
) -> Result<(Schema, Parser)> {
    // These are the delimiters of the arrays on the way, the outermost first.
    let mut delimiters = Vec::new();
    for _ in 0..NESTING_MAX {
        let info = TypeInfo::query(catalog, oid)?;
        if let Some(base_oid) = info.base_oid {
            oid = base_oid;
            modifier = modifier.max(info.base_modifier);
            continue;
        }
        if let Some(item_oid) = info.item_oid {
            oid = item_oid;
            delimiters.push(info.delimiter);
            continue;
        }

        let (mut schema, mut parser) = info.resolve_value(catalog, modifier, decimals)?;
        for delimiter in delimiters.into_iter().rev() {
            schema = Type::Array(Box::new(schema.optional(true))).required();
            parser = Parser::Array(delimiter, Box::new(parser));
        }
        return Ok((schema, parser));
    }
    Err(failed("a type is nested too deeply"))
}

impl TypeInfo {
    /// Describes a type. A dropped type has no properties.
    fn query(catalog: &mut Connection, oid: u32) -> Result<Self> {
        let info: Option<Self> = catalog.query_one(&format!(
            r"SELECT CASE typtype WHEN 'b' THEN typname END AS name,
                nullif(typbasetype, 0)::int8 AS base_oid,
                typtypmod AS base_modifier,
                CASE typinput WHEN 'array_in'::regproc THEN typelem::int8 END AS item_oid,
                typdelim AS delimiter,
                (SELECT string_agg(enumlabel, ',' ORDER BY enumsortorder)
                    FROM pg_enum WHERE enumtypid = {oid}) AS labels
              FROM pg_type WHERE oid = {oid}"
        ))?;
        Ok(info.unwrap_or_default())
    }

    /// Returns the schema and the parser of a type that is neither a domain nor an array.
    fn resolve_value(
        self,
        catalog: &mut Connection,
        modifier: i32,
        decimals: DecimalMode,
    ) -> Result<(Schema, Parser)> {
        if let Some(labels) = self.labels {
            let schema = Type::String.named(ENUM).with("allowed", labels);
            return Ok((schema, Parser::Text));
        }

        let name = self.name.unwrap_or_default();
        if name == "money" {
            let scale = catalog.value::<u8>("scale(0::money::numeric)")?.into();
            let (schema, parser) = decimal(None, Some(scale), decimals);
            return Ok((schema, Parser::Money(scale, Box::new(parser))));
        }
        Ok(scalar(&name, modifier, decimals))
    }
}

/// Returns the schema and the parser of the base type `name`.
fn scalar(name: &str, modifier: i32, decimals: DecimalMode) -> (Schema, Parser) {
    let time = |kind: Type, name| kind.named(&format!("io.debezium.time.{name}"));

    match (name, modifier) {
        ("bool", _) | ("bit" | "varbit", 1) => (Type::Boolean.required(), Parser::Boolean),
        ("int2", _) => (Type::Int16.required(), Parser::Integer),
        ("int4", _) => (Type::Int32.required(), Parser::Integer),
        ("int8" | "oid", _) => (Type::Int64.required(), Parser::Integer),
        ("float4", _) => (Type::Float.required(), Parser::Float),
        ("float8", _) => (Type::Double.required(), Parser::Double),
        ("numeric", 4..) => {
            // A negative scale looks large here. Neither fits Avro's or Parquet's decimal.
            let precision = (modifier - 4) >> 16;
            let scale = (modifier - 4) & 0xffff;
            decimal(
                Some(precision),
                (scale <= precision).then_some(scale),
                decimals,
            )
        }
        ("numeric", _) => decimal(None, None, decimals),
        ("bytea", _) => (Type::Bytes.required(), Parser::Bytea),
        ("bit" | "varbit", _) => (
            Type::Bytes
                .named("io.debezium.data.Bits")
                .with("length", if modifier < 0 { i32::MAX } else { modifier }),
            Parser::Bits,
        ),
        ("date", _) => (time(Type::Int32, "Date"), Parser::Date),
        ("time", 0..=3) => (time(Type::Int32, "Time"), Parser::Time(1000)),
        ("time", _) => (time(Type::Int64, "MicroTime"), Parser::Time(1)),
        ("timestamp", 0..=3) => (time(Type::Int64, "Timestamp"), Parser::Timestamp(1000)),
        ("timestamp", _) => (time(Type::Int64, "MicroTimestamp"), Parser::Timestamp(1)),
        ("timetz", _) => (time(Type::String, "ZonedTime"), Parser::ZonedTime),
        ("timestamptz", _) => (
            Type::String.named(ZONED_TIMESTAMP),
            Parser::ZonedTimestamp(modifier.cast_unsigned().min(6) as usize),
        ),
        ("interval", _) => (time(Type::Int64, "MicroDuration"), Parser::Interval),
        ("json" | "jsonb", _) => (Type::String.named(JSON), Parser::Text),
        ("hstore", _) => (Type::String.named(JSON), Parser::Hstore),
        ("uuid", _) => (Type::String.named("io.debezium.data.Uuid"), Parser::Text),
        ("xml", _) => (Type::String.named("io.debezium.data.Xml"), Parser::Text),
        ("point", _) => (Schema::point(), Parser::Point),
        _ => (Type::String.required(), Parser::Text),
    }
}

fn decimal(precision: Option<i32>, scale: Option<i32>, mode: DecimalMode) -> (Schema, Parser) {
    let schema = match (mode, scale) {
        (DecimalMode::String, _) => return (Type::String.required(), Parser::Text),
        (DecimalMode::Double, _) => return (Type::Double.required(), Parser::Double),
        (DecimalMode::Precise, Some(scale)) => {
            let mut schema = Type::Bytes.named(DECIMAL).with("scale", scale);
            if let Some(precision) = precision {
                schema = schema.with(PRECISION, precision);
            }
            schema
        }
        (DecimalMode::Precise, None) => Type::of_fields([
            ("scale", Type::Int32.required()),
            ("value", Type::Bytes.required()),
        ])
        .named("io.debezium.data.VariableScaleDecimal"),
    };
    (schema, Parser::Decimal(scale))
}
