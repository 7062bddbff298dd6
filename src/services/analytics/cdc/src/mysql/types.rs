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

/// A column's type. Those of times have the number of fractional digits.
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
            // This removes the padding of ZEROFILL.
            Self::Integer { .. } | Self::Decimal { .. } => format!("{column} + 0"),
            // The server would round a FLOAT to six digits.
            Self::Float | Self::Double => format!("{column} * 1e0"),
            Self::Enum(_) | Self::Set(_) => format!("CONVERT({column} USING utf8mb4)"),
            _ => column.to_owned(),
        }
    }

    pub(super) fn schema(&self, decimals: DecimalMode) -> Schema {
        let named = |kind: Type, name| kind.named(&format!("io.debezium.{name}"));
        let allowed = |labels: &[String]| {
            Vec::from_iter(labels.iter().map(|label| label.replace(',', r"\,"))).join(",")
        };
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
            Self::Enum(labels) => Type::String.named(ENUM).with("allowed", allowed(labels)),
            Self::Set(labels) => {
                named(Type::String, "data.EnumSet").with("allowed", allowed(labels))
            }
            Self::Json => named(Type::String, "data.Json"),
            Self::Point => Schema::point(),
            Self::Geometry => {
                let fields = [
                    ("wkb", Type::Bytes.required()),
                    ("srid", Type::Int32.optional()),
                    ("extensions", Type::StringMap.optional()),
                ];
                Schema {
                    version: Some(2),
                    ..named(Type::of_fields(fields), "data.geometry.Geometry")
                }
            }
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
            Self::Inet => Some(
                str::from_utf8(bytes)
                    .ok()?
                    .parse::<std::net::IpAddr>()
                    .ok()?
                    .to_string()
                    .into(),
            ),
            _ => str::from_utf8(bytes).ok().map(Into::into),
        }
    }

    /// Returns `None` if the schema cannot hold the value. The zero date is null.
    pub(super) fn parse<'a>(&self, bytes: &'a [u8], decimals: DecimalMode) -> Option<Datum<'a>> {
        let text = || str::from_utf8(bytes).ok();
        Some(match (self, decimals) {
            (Self::Integer { .. } | Self::Year, _) => Datum::Integer(text()?.parse().ok()?),
            (Self::Float, _) => Datum::Float(text()?.parse().ok()?),
            (Self::Double, _) | (Self::Decimal { .. }, DecimalMode::Double) => {
                Datum::Double(text()?.parse().ok()?)
            }
            (Self::Decimal { scale, .. }, DecimalMode::Precise) => {
                let (unscaled, actual) =
                    text()?.parse::<BigDecimal>().ok()?.into_bigint_and_scale();
                (actual == i64::from(*scale))
                    .then(|| Datum::Bytes(unscaled.to_signed_bytes_be()))?
            }
            (Self::Bits(1), _) => Datum::Boolean(bytes != [0]),
            (Self::Bits(_), _) => Datum::Bytes(bytes.iter().rev().copied().collect()),
            (Self::Date | Self::DateTime(_) | Self::Timestamp(_), _)
                if bytes.iter().all(|byte| b"0-:. ".contains(byte)) =>
            {
                Datum::Null
            }
            (Self::Date, _) => Datum::Integer(unix_micros(text()?)? / DAY_MICROS),
            (Self::Time(_), _) => Datum::Integer(duration_micros(text()?)?),
            (Self::DateTime(..=3), _) => Datum::Integer(unix_micros(text()?)? / 1000),
            (Self::DateTime(_), _) => Datum::Integer(unix_micros(text()?)?),
            (Self::Timestamp(_), _) => Datum::Text((text()?.replace(' ', "T") + "Z").into()),
            (Self::Binary, _) => Datum::Bytes(bytes.to_vec()),
            (Self::Point | Self::Geometry, _) => geometry(bytes, *self == Self::Point)?,
            (Self::Vector, _) => Datum::List(
                bytes
                    .as_chunks()
                    .0
                    .iter()
                    .map(|chunk| Datum::Float(f32::from_le_bytes(*chunk)))
                    .collect(),
            ),
            (
                Self::Decimal { .. }
                | Self::Text(_)
                | Self::Enum(_)
                | Self::Set(_)
                | Self::Json
                | Self::Uuid
                | Self::Inet,
                _,
            ) => Datum::Text(self.text(bytes)?),
        })
    }
}

/// Parses `[-]H:MM:SS[.F]`.
fn duration_micros(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds = whole
        .trim_start_matches('-')
        .splitn(3, ':')
        .try_fold(0, |sum, part| {
            Some(sum * 60 + i64::from(part.parse::<u16>().ok()?))
        })?;
    let micros = seconds * 1_000_000 + format!("{fraction:0<6.6}").parse::<i64>().ok()?;
    Some(if text.starts_with('-') {
        -micros
    } else {
        micros
    })
}

/// Parses `YYYY-MM-DD[ HH:MM:SS[.F]]`.
fn unix_micros(text: &str) -> Option<i64> {
    let (date, time) = text.split_once(' ').unwrap_or((text, "0"));
    date.parse::<NaiveDate>()
        .ok()?
        .and_hms_opt(0, 0, 0)?
        .and_utc()
        .timestamp_micros()
        .checked_add(duration_micros(time)?)
}

/// Parses an SRID, followed by OGC's well-known binary format in little-endian order.
fn geometry(bytes: &[u8], is_point: bool) -> Option<Datum<'static>> {
    let (srid, wkb) = bytes.split_first_chunk()?;
    let mut fields = Vec::new();
    if is_point {
        fields.extend(
            wkb.last_chunk::<16>()?
                .as_chunks()
                .0
                .iter()
                .map(|chunk| Datum::Double(f64::from_le_bytes(*chunk))),
        );
    }
    let srid = i32::from_le_bytes(*srid);
    fields.extend([
        Datum::Bytes(wkb.to_vec()),
        if srid == 0 {
            Datum::Null
        } else {
            Datum::Integer(srid.into())
        },
    ]);
    fields.extend((!is_point).then_some(Datum::Null));
    Some(Datum::List(fields))
}
