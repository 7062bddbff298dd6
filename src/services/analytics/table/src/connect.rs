//! The column types that Kafka Connect's schemas declare, with Debezium's logical types.
//!
//! A schema gives each field a *physical* type, such as `int32`. Its name can add a *logical* type:
//! `io.debezium.time.Date` says that the integer counts days since 1970. [`LogicalTypes`] reads
//! these names from the schema of a row, or of an *envelope* (Debezium's change event, with the row
//! in `before` and `after`). It then corrects the columns' types, and converts each value to the
//! JSON that such a column reads, for example `19753` to `"2024-01-31"`.
//!
//! The names are listed under "Temporal types" in
//! <https://debezium.io/documentation/reference/stable/connectors/postgresql.html>.

use std::collections::BTreeMap;

use arrow::temporal_conversions::{timestamp_ns_to_datetime, timestamp_us_to_datetime};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bigdecimal::BigDecimal;
use bigdecimal::num_bigint::BigInt;
use serde_json::Value;
use tailwater_schema::ValueType;

const MICROS_PER_MILLI: i64 = 1000;
const MICROS_PER_DAY: i64 = 86_400_000_000;

/// A temporal type that a [`ValueType`] does not tell from a timestamp with a zone, or from text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ZonelessType {
    Timestamp,
    Time,
    Interval,
}

/// The representation of a logical type in JSON.
#[derive(Debug, Clone, Copy)]
enum Encoding {
    /// The unscaled value, in big-endian two's complement and Base64.
    Decimal {
        precision: u8,
        scale: u8,
    },
    /// A decimal that fits no column type, and becomes text. It has its scale, or `None` if each
    /// value is an object with its own `scale` and `value`.
    WideDecimal(Option<i64>),
    /// Days since 1970.
    Days,
    /// A date in ISO 8601, followed by a `Z`.
    IsoDate,
    Millis,
    Micros,
    Nanos,
    /// A timestamp with an offset.
    Rfc3339,
    /// A timestamp without a zone in ISO 8601, followed by a `Z` all the same.
    IsoTimestamp,
    /// Kafka Connect's own timestamp, in milliseconds.
    ConnectTimestamp,
    /// A time without a date, in units of this many nanoseconds.
    Time(u32),
    /// A time without a date in ISO 8601, followed by a `Z`.
    IsoTime,
    /// An interval, in units of this many nanoseconds.
    Duration(u32),
    /// A bit string, as little-endian bytes. It stays bytes, because the bytes do not show the
    /// number of bits.
    Bits,
}

impl Encoding {
    /// Finds the logical type of a Connect or Avro schema, or of its items.
    fn of(schema: &Value) -> Option<Self> {
        // An Avro union is an array of branches.
        if let Some(branches) = schema.as_array() {
            return branches.iter().find_map(Self::of);
        } else if let Some(items) = schema.get("items") {
            return Self::of(items);
        }

        // Avro defines a record type only at its first use, and later refers to it by name. So the
        // schema itself may be just that name.
        if [schema, &schema["name"], &schema["connect.name"]]
            .iter()
            .any(|name| *name == "io.debezium.data.VariableScaleDecimal")
        {
            return Some(Self::WideDecimal(None));
        }

        let name = schema
            .get("connect.name")
            .unwrap_or(&schema["name"])
            .as_str()?;
        let parameter = |name: &str| schema["parameters"][name].as_str();
        Some(match name {
            "io.debezium.time.Date" | "org.apache.kafka.connect.data.Date" => Self::Days,
            "io.debezium.time.IsoDate" => Self::IsoDate,
            "io.debezium.time.Timestamp" => Self::Millis,
            "org.apache.kafka.connect.data.Timestamp" => Self::ConnectTimestamp,
            "io.debezium.time.IsoTimestamp" => Self::IsoTimestamp,
            "io.debezium.data.Bits" => Self::Bits,
            "io.debezium.time.Time" | "org.apache.kafka.connect.data.Time" => Self::Time(1_000_000),
            "io.debezium.time.MicroTime" => Self::Time(1000),
            "io.debezium.time.NanoTime" => Self::Time(1),
            "io.debezium.time.IsoTime" => Self::IsoTime,
            "io.debezium.time.MicroDuration" => Self::Duration(1000),
            "io.debezium.time.NanoDuration" => Self::Duration(1),
            "io.debezium.time.MicroTimestamp" => Self::Micros,
            "io.debezium.time.NanoTimestamp" => Self::Nanos,
            "io.debezium.time.ZonedTimestamp" => Self::Rfc3339,
            // Connect's JSON schema has the scale in `parameters`. An Avro schema does not, so this
            // returns `None` for it. That is right, because the Avro decoder has already converted
            // the decimal.
            "org.apache.kafka.connect.data.Decimal" => {
                let scale: i64 = parameter("scale")?.parse().ok()?;
                let precision = parameter("connect.decimal.precision")
                    .map_or(Ok(ValueType::PRECISION_MAX), str::parse);
                match (precision, u8::try_from(scale)) {
                    (Ok(precision), Ok(scale))
                        if (1.max(scale)..=ValueType::PRECISION_MAX).contains(&precision) =>
                    {
                        Self::Decimal { precision, scale }
                    }
                    _ => Self::WideDecimal(Some(scale)),
                }
            }
            _ => return None,
        })
    }

    /// Replaces a physical type, or that of a list's items, with the logical type.
    fn declare(self, of: &mut ValueType) {
        match (of, self) {
            (ValueType::List(item), _) => self.declare(item),
            (of, Self::Decimal { precision, scale }) => {
                *of = ValueType::Decimal { precision, scale }
            }
            (of, Self::WideDecimal(_) | Self::Time(_) | Self::IsoTime | Self::Duration(_)) => {
                *of = ValueType::String
            }
            (_, Self::Bits) => {}
            (of, Self::Days | Self::IsoDate) => *of = ValueType::Date,
            (of, _) => *of = ValueType::Timestamp,
        }
    }

    /// Returns the JSON that a column of the logical type reads, or `None` to keep the value.
    fn convert(self, value: &Value) -> Option<String> {
        if let Some(items) = value.as_array() {
            let mut converted = Vec::with_capacity(items.len());
            for item in items {
                if item.is_null() {
                    converted.push(item.to_string());
                } else {
                    converted.push(self.convert(item)?);
                }
            }
            return Some(format!("[{}]", converted.join(",")));
        }

        // The remaining types are numbers of days or smaller units since 1970. Convert them to ISO
        // 8601.
        let scaled = |micros: i64| {
            Some(timestamp_us_to_datetime(
                value.as_i64()?.saturating_mul(micros),
            ))
        };
        let (time, unit) = match self {
            Self::Rfc3339 | Self::IsoTimestamp | Self::Bits => return None,
            Self::IsoDate | Self::IsoTime => {
                return Some(Value::from(value.as_str()?.strip_suffix('Z')?).to_string());
            }
            Self::Time(unit_ns) | Self::Duration(unit_ns) => {
                return Some(time_text(i128::from(value.as_i64()?) * i128::from(unit_ns)));
            }
            Self::WideDecimal(Some(scale)) => return decimal_text(value, scale),
            Self::WideDecimal(None) => {
                return decimal_text(&value["value"], value["scale"].as_i64()?);
            }
            Self::Decimal { scale, .. } => {
                let bytes = BASE64_STANDARD
                    .decode(value.as_str()?)
                    .ok()
                    .filter(|bytes| bytes.len() <= size_of::<i128>())?;

                // The first byte is signed, which extends the sign to all 128 bits.
                let (first, rest) = bytes.split_first()?;
                let unscaled = rest
                    .iter()
                    .fold(i128::from(first.cast_signed()), |sum, byte| {
                        sum << 8 | i128::from(*byte)
                    });
                return Some(BigDecimal::new(unscaled.into(), scale.into()).to_plain_string());
            }
            Self::Days => (scaled(MICROS_PER_DAY)?, "days"),
            Self::Millis | Self::ConnectTimestamp => (scaled(MICROS_PER_MILLI)?, "ms"),
            Self::Micros => (scaled(1)?, "us"),
            Self::Nanos => (timestamp_ns_to_datetime(value.as_i64()?), "ns"),
        };

        Some(match (time, self) {
            (Some(time), Self::Days) => format!("\"{}\"", time.date()),
            (Some(time), _) => format!("\"{time:?}Z\""),
            // The time is out of range. Return text that fits no column, because a bare number
            // could be read in another unit.
            (None, _) => format!("\"{value} {unit}\""),
        })
    }
}

/// Returns a time or an interval as a JSON string with microseconds. Intervals and MySQL's times
/// can be negative or exceed a day.
fn time_text(time_ns: i128) -> String {
    let time_us = time_ns / 1000;
    let sign = if time_us < 0 { "-" } else { "" };
    let seconds = (time_us / 1_000_000).abs();
    let fraction = (time_us % 1_000_000).abs();
    format!(
        "\"{sign}{:02}:{:02}:{:02}.{fraction:06}\"",
        seconds / 3600,
        seconds / 60 % 60,
        seconds % 60
    )
}

/// Returns a decimal as a JSON string, unless printing it would be too much work.
fn decimal_text(unscaled: &Value, scale: i64) -> Option<String> {
    const BYTES_MAX: usize = 1024;
    /// Larger scales are printed with an exponent, so that a few bytes cannot become many zeros.
    const PLAIN_SCALE_MAX: u64 = 100;
    let bytes = BASE64_STANDARD
        .decode(unscaled.as_str()?)
        .ok()
        .filter(|bytes| bytes.len() <= BYTES_MAX)?;
    let number = BigDecimal::new(
        BigInt::from_signed_bytes_be(&bytes),
        i32::try_from(scale).ok()?.into(),
    );
    Some(match scale.unsigned_abs() {
        ..=PLAIN_SCALE_MAX => format!("\"{}\"", number.to_plain_string()),
        _ => format!("\"{number}\""),
    })
}

/// The logical types of a row's top-level fields.
#[derive(Debug, Default)]
pub(crate) struct LogicalTypes(BTreeMap<String, Encoding>);

fn fields(schema: &Value) -> impl Iterator<Item = &Value> {
    schema["fields"].as_array().into_iter().flatten()
}

impl LogicalTypes {
    /// Reads the schema of a row or an envelope, as Connect's JSON converter writes it.
    pub(crate) fn of_connect(schema: &Value, is_envelope: bool) -> Self {
        let row = fields(schema)
            .find(|field| is_envelope && field["field"] == "after")
            .unwrap_or(schema);
        Self(
            fields(row)
                .filter_map(|field| {
                    Some((field["field"].as_str()?.to_owned(), Encoding::of(field)?))
                })
                .collect(),
        )
    }

    /// Reads an Avro schema. An envelope defines its row in `before`, and `after` refers to that by
    /// name.
    pub(crate) fn of_avro(schema: &Value, is_envelope: bool) -> Self {
        let images = fields(schema)
            .filter(|field| is_envelope && (field["name"] == "before" || field["name"] == "after"));
        let row = images
            .filter_map(|image| image["type"].as_array())
            .flatten()
            .find(|branch| branch.is_object())
            .unwrap_or(schema);
        Self(
            fields(row)
                .filter_map(|field| {
                    Some((
                        field["name"].as_str()?.to_owned(),
                        Encoding::of(&field["type"])?,
                    ))
                })
                .collect(),
        )
    }

    /// Drops all types but the decimals.
    pub(crate) fn into_decimals(mut self) -> Self {
        self.0.retain(|_, encoding| {
            matches!(
                encoding,
                Encoding::Decimal { .. } | Encoding::WideDecimal(_)
            )
        });
        self
    }

    pub(crate) fn is_decimal(&self, field: &str) -> bool {
        matches!(
            self.0.get(field),
            Some(Encoding::Decimal { .. } | Encoding::WideDecimal(_))
        )
    }

    /// Forgets the logical types of the times and intervals among `fields`, so that their values
    /// stay numbers.
    pub(crate) fn keep_numbers(&mut self, fields: &[String]) {
        self.0.retain(|name, encoding| {
            !matches!(encoding, Encoding::Time(_) | Encoding::Duration(_)) || !fields.contains(name)
        });
    }

    /// Returns the fields that have a [`ZonelessType`].
    pub(crate) fn zoneless(&self, is_envelope: bool) -> impl Iterator<Item = (&str, ZonelessType)> {
        self.0.iter().filter_map(move |(name, encoding)| {
            let zoneless = match encoding {
                Encoding::Millis | Encoding::Micros | Encoding::Nanos | Encoding::IsoTimestamp => {
                    ZonelessType::Timestamp
                }
                // Debezium uses this type only for columns without a zone. For other connectors it
                // is an instant.
                Encoding::ConnectTimestamp if is_envelope => ZonelessType::Timestamp,
                Encoding::Time(_) | Encoding::IsoTime => ZonelessType::Time,
                Encoding::Duration(_) => ZonelessType::Interval,
                _ => return None,
            };
            Some((name.as_str(), zoneless))
        })
    }

    pub(crate) fn is_bits(&self, field: &str) -> bool {
        matches!(self.0.get(field), Some(Encoding::Bits))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Replaces the physical types in the type of a row.
    pub(crate) fn declare(&self, row: &mut ValueType) {
        let ValueType::Struct(fields) = row else {
            return;
        };
        for (name, of) in fields {
            if let Some(encoding) = self.0.get(name) {
                encoding.declare(of);
            }
        }
    }

    /// Converts the JSON of a field, or returns `None` to keep it.
    pub(crate) fn convert(&self, field: &str, json: &str) -> Option<String> {
        self.0.get(field)?.convert(&json.parse().ok()?)
    }

    /// Converts like [`Self::convert`], but keeps an interval as a number. A database must not get
    /// it as an interval, because Debezium has converted its months to an average length.
    pub(crate) fn convert_except_intervals(&self, field: &str, json: &str) -> Option<String> {
        match self.0.get(field)? {
            Encoding::Duration(_) => None,
            encoding => encoding.convert(&json.parse().ok()?),
        }
    }
}

/// Returns the physical type of a Connect schema. The recursion is bounded, because `serde_json`
/// limits the depth of the parsed schema.
pub(crate) fn value_type(schema: &Value) -> ValueType {
    match schema["type"].as_str().unwrap_or_default() {
        "boolean" => ValueType::Boolean,
        "int8" | "int16" | "int32" => ValueType::Int32,
        "int64" => ValueType::Int64,
        "float" => ValueType::Float32,
        "double" => ValueType::Float64,
        "string" => ValueType::String,
        "bytes" => ValueType::Bytes,
        "array" => ValueType::List(value_type(&schema["items"]).into()),
        "map" if schema["keys"]["type"] == "string" => {
            ValueType::Map(value_type(&schema["values"]).into())
        }
        "struct" => {
            let named = fields(schema)
                .filter_map(|field| Some((field["field"].as_str()?.to_owned(), value_type(field))));
            ValueType::Struct(
                named
                    .filter(|(name, _)| name.len() <= ValueType::NAME_BYTES_MAX)
                    .take(ValueType::FIELDS_MAX)
                    .collect(),
            )
        }
        _ => ValueType::Any,
    }
}
