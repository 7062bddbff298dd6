//! The mapping of column types, as in Debezium's connectors with their default settings.

use std::borrow::Cow;

use bigdecimal::BigDecimal;
use chrono::NaiveDate;
use encoding_rs::Encoding;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use tailwater_analytics_api::DecimalMode;

use crate::schema::{DECIMAL, Datum, ENUM, PRECISION, Schema, Type, ZONED_TIMESTAMP};

const DAY_MICROS: i64 = 86_400_000_000;

/// A value as a query returns it, or `None` for NULL. Text is in its column's character set.
pub(super) type Cell<'a> = Option<Cow<'a, [u8]>>;

#[derive(Clone, PartialEq)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) kind: Kind,
    pub(super) is_nullable: bool,
}

#[derive(Clone, PartialEq)]
pub(super) struct Definition {
    pub(super) columns: Vec<Column>,
    /// Indexes of `columns`.
    pub(super) key: Vec<usize>,
}

/// A column's type. The types of times have the number of fractional digits.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum Kind {
    Integer { bytes: u8, is_unsigned: bool },
    Float,
    Double,
    Decimal { precision: u8, scale: u8 },
    Bits(u8),
    Year,
    Date,
    Time(u8),
    DateTime(u8),
    Timestamp(u8),
    Text(Charset),
    Binary,
    Enum(Vec<String>),
    Set(Vec<String>),
    Json,
    Point,
    Geometry,
    Vector,
    Uuid,
    Inet,
}

/// The encoding of a text column. It is stored by its name.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Charset(pub(super) &'static Encoding);

impl Serialize for Charset {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.0.name())
    }
}

impl<'de> Deserialize<'de> for Charset {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = String::deserialize(deserializer)?;
        let encoding = Encoding::for_label(name.as_bytes());
        let unknown = || de::Error::custom(format!("unknown encoding {name}"));
        encoding.map(Self).ok_or_else(unknown)
    }
}

/// Returns a character set's encoding, unless the server maps some characters differently.
pub(super) fn encoding(charset: &str) -> Option<Charset> {
    let differs = matches!(
        charset,
        "big5" | "cp866" | "eucjpms" | "gb2312" | "greek" | "hebrew" | "koi8u" | "sjis" | "ujis"
    );
    similar_encoding(charset).filter(|_| !differs).map(Charset)
}

/// Returns the encoding that is closest to a character set.
pub(super) fn similar_encoding(charset: &str) -> Option<&'static Encoding> {
    let label = match charset {
        "utf8mb4" | "utf8mb3" | "ascii" | "binary" => "utf-8",
        "ucs2" | "utf16" => "utf-16be",
        "utf16le" => "utf-16le",
        "latin7" => "iso-8859-13",
        "koi8r" => "koi8-r",
        "koi8u" => "koi8-u",
        "tis620" => "tis-620",
        "macroman" => "macintosh",
        "cp932" => "sjis",
        "ujis" | "eucjpms" => "euc-jp",
        "euckr" => "euc-kr",
        other => other,
    };
    Encoding::for_label(label.as_bytes())
}

impl Kind {
    pub(super) fn is_number(&self) -> bool {
        matches!(
            self,
            Self::Integer { .. } | Self::Decimal { .. } | Self::Float | Self::Double
        )
    }

    /// Returns whether both types certainly have the same schema and the same form in records.
    pub(super) fn has_schema_of(&self, other: &Self) -> bool {
        self == other || matches!((self, other), (Self::Text(_), Self::Text(_)))
    }

    /// Returns the expression that gives a column's [`Cell`].
    pub(super) fn selection(&self, column: &str) -> String {
        match self {
            // Arithmetic removes the padding of ZEROFILL.
            Self::Integer { .. } | Self::Decimal { .. } => format!("{column} + 0"),
            // The server would round a FLOAT to six digits.
            Self::Float | Self::Double => format!("{column} * 1e0"),
            Self::Enum(_) | Self::Set(_) => format!("CONVERT({column} USING utf8mb4)"),
            _ => column.to_owned(),
        }
    }

    /// Returns the schema of the type's values in records.
    pub(super) fn schema(&self, decimals: DecimalMode) -> Schema {
        let named = |kind: Type, name| kind.named(&format!("io.debezium.{name}"));

        match self {
            Self::Integer { bytes, is_unsigned } => match bytes + u8::from(*is_unsigned) {
                1 => Type::Int8.required(),
                2 => Type::Int16.required(),
                3 | 4 => Type::Int32.required(),
                _ => Type::Int64.required(),
            },
            Self::Float => Type::Float.required(),
            Self::Double => Type::Double.required(),
            Self::Decimal { precision, scale } => match decimals {
                DecimalMode::Precise => Type::Bytes
                    .named(DECIMAL)
                    .with("scale", scale)
                    .with(PRECISION, precision),
                DecimalMode::String => Type::String.required(),
                DecimalMode::Double => Type::Double.required(),
            },
            Self::Bits(1) => Type::Boolean.required(),
            Self::Bits(length) => named(Type::Bytes, "data.Bits").with("length", length),
            Self::Year => named(Type::Int32, "time.Year"),
            Self::Date => named(Type::Int32, "time.Date"),
            Self::Time(_) => named(Type::Int64, "time.MicroTime"),
            Self::DateTime(..=3) => named(Type::Int64, "time.Timestamp"),
            Self::DateTime(_) => named(Type::Int64, "time.MicroTimestamp"),
            Self::Timestamp(_) => Type::String.named(ZONED_TIMESTAMP),
            Self::Text(_) | Self::Inet => Type::String.required(),
            Self::Binary => Type::Bytes.required(),
            Self::Enum(labels) => Type::String.named(ENUM).with("allowed", label_list(labels)),
            Self::Set(labels) => {
                named(Type::String, "data.EnumSet").with("allowed", label_list(labels))
            }
            Self::Json => named(Type::String, "data.Json"),
            Self::Point => Schema::point(),
            Self::Geometry => geometry_schema(),
            Self::Vector => named(
                Type::Array(Box::new(Type::Float.required())),
                "data.FloatVector",
            ),
            Self::Uuid => named(Type::String, "data.Uuid"),
        }
    }

    /// Returns a value as text, which is hexadecimal for binary types. Returns `None` if it is not
    /// valid in its character set.
    pub(super) fn text<'a>(&self, bytes: &'a [u8]) -> Option<Cow<'a, str>> {
        match self {
            Self::Text(Charset(encoding)) => {
                encoding.decode_without_bom_handling_and_without_replacement(bytes)
            }
            Self::Bits(_) | Self::Binary | Self::Point | Self::Geometry | Self::Vector => {
                Some(hex::encode(bytes).into())
            }
            // The server does not follow RFC 5952.
            Self::Inet => {
                let address: std::net::IpAddr = str::from_utf8(bytes).ok()?.parse().ok()?;
                Some(address.to_string().into())
            }
            _ => str::from_utf8(bytes).ok().map(Into::into),
        }
    }

    /// Converts a value from the form that a query returns. Returns `None` if the schema cannot
    /// hold the value. The zero date is null.
    pub(super) fn parse<'a>(&self, bytes: &'a [u8], decimals: DecimalMode) -> Option<Datum<'a>> {
        let text = || str::from_utf8(bytes).ok();

        Some(match self {
            Self::Integer { .. } | Self::Year => Datum::Integer(text()?.parse().ok()?),
            Self::Float => Datum::Float(text()?.parse().ok()?),
            Self::Double => Datum::Double(text()?.parse().ok()?),
            Self::Decimal { scale, .. } => decimal(text()?, *scale, decimals)?,
            Self::Bits(1) => Datum::Boolean(bytes != [0]),
            Self::Bits(_) => Datum::Bytes(bytes.iter().rev().copied().collect()),

            Self::Date | Self::DateTime(_) | Self::Timestamp(_) if is_zero_date(bytes) => {
                Datum::Null
            }
            Self::Date => Datum::Integer(unix_micros(text()?)? / DAY_MICROS),
            Self::Time(_) => Datum::Integer(duration_micros(text()?)?),
            Self::DateTime(..=3) => Datum::Integer(unix_micros(text()?)? / 1000),
            Self::DateTime(_) => Datum::Integer(unix_micros(text()?)?),
            Self::Timestamp(_) => Datum::Text((text()?.replace(' ', "T") + "Z").into()),

            Self::Binary => Datum::Bytes(bytes.to_vec()),
            Self::Point | Self::Geometry => geometry(bytes, *self == Self::Point)?,
            Self::Vector => vector(bytes),
            Self::Text(_) | Self::Enum(_) | Self::Set(_) | Self::Json | Self::Uuid | Self::Inet => {
                Datum::Text(self.text(bytes)?)
            }
        })
    }
}

/// Returns the labels of an enum or a set in the form of the schema parameter `allowed`.
fn label_list(labels: &[String]) -> String {
    let escaped = labels.iter().map(|label| label.replace(',', r"\,"));
    Vec::from_iter(escaped).join(",")
}

fn geometry_schema() -> Schema {
    let fields = Type::of_fields([
        ("wkb", Type::Bytes.required()),
        ("srid", Type::Int32.optional()),
        ("extensions", Type::StringMap.optional()),
    ]);
    Schema {
        version: Some(2),
        ..fields.named("io.debezium.data.geometry.Geometry")
    }
}

/// Converts a decimal. A precise one must have exactly the column's `scale`.
fn decimal(text: &str, scale: u8, mode: DecimalMode) -> Option<Datum<'_>> {
    match mode {
        DecimalMode::String => Some(text.into()),
        DecimalMode::Double => Some(Datum::Double(text.parse().ok()?)),
        DecimalMode::Precise => {
            let number: BigDecimal = text.parse().ok()?;
            let (unscaled, actual_scale) = number.into_bigint_and_scale();
            (actual_scale == i64::from(scale)).then(|| Datum::Bytes(unscaled.to_signed_bytes_be()))
        }
    }
}

fn is_zero_date(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| b"0-:. ".contains(byte))
}

/// Parses `[-]H:MM:SS[.F]`.
fn duration_micros(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let mut seconds = 0;
    for part in whole.trim_start_matches('-').splitn(3, ':') {
        seconds = seconds * 60 + i64::from(part.parse::<u16>().ok()?);
    }

    let fraction_micros: i64 = format!("{fraction:0<6.6}").parse().ok()?;
    let sign = if text.starts_with('-') { -1 } else { 1 };
    Some(sign * (seconds * 1_000_000 + fraction_micros))
}

/// Parses `YYYY-MM-DD[ HH:MM:SS[.F]]`.
fn unix_micros(text: &str) -> Option<i64> {
    let (date, time) = text.split_once(' ').unwrap_or((text, "0"));
    let date: NaiveDate = date.parse().ok()?;
    let midnight_micros = date.and_hms_opt(0, 0, 0)?.and_utc().timestamp_micros();
    midnight_micros.checked_add(duration_micros(time)?)
}

/// Parses little-endian floats.
fn vector(bytes: &[u8]) -> Datum<'static> {
    let (items, _) = bytes.as_chunks::<4>();
    let floats = items.iter().map(|item| f32::from_le_bytes(*item));
    Datum::List(floats.map(Datum::Float).collect())
}

/// Parses an SRID, followed by OGC's well-known binary format in little-endian order.
fn geometry(bytes: &[u8], is_point: bool) -> Option<Datum<'static>> {
    let (srid, wkb) = bytes.split_first_chunk()?;
    let srid = match i32::from_le_bytes(*srid) {
        0 => Datum::Null,
        srid => Datum::Integer(srid.into()),
    };
    let wkb_field = Datum::Bytes(wkb.to_vec());
    if !is_point {
        return Some(Datum::List(vec![wkb_field, srid, Datum::Null]));
    }

    // A point ends with its two coordinates.
    let (rest, y) = wkb.split_last_chunk()?;
    let x = rest.last_chunk()?;
    Some(Datum::List(vec![
        Datum::Double(f64::from_le_bytes(*x)),
        Datum::Double(f64::from_le_bytes(*y)),
        wkb_field,
        srid,
    ]))
}
