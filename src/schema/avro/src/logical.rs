//! Avro's logical types, which give an underlying type a meaning such as a date or a decimal.
//!
//! The decoder calls [`LogicalType::of`] for each value, and then formats the value so that it can
//! be read without the schema: the int `1` of the logical type `date` becomes `"1970-01-02"`.
//! [`value_type`] describes the resulting JSON as a [`ValueType`], from which the analytics service
//! derives the types of columns.

use jiff::civil::{Date, DateTime, datetime};
use jiff::{SignedDuration, Timestamp};
use tailwater_schema_format::{Json, TypeExpansion, ValueType};

use crate::types::{Kind, Type, TypeId, TypeTable};

const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);
/// Maximum number of a type's properties that are searched. The search is repeated for every
/// decoded value, so it must be short.
const PROPERTIES_MAX: usize = 16;
const SECONDS_PER_DAY: i64 = 86_400;

/// A logical type whose values cannot be interpreted without the writer's schema.
#[derive(Clone, Copy)]
pub(crate) enum LogicalType {
    Decimal {
        precision: u8,
        scale: u8,
    },
    Date,
    Timestamp {
        unit: fn(i64) -> SignedDuration,
        is_local: bool,
    },
}

impl LogicalType {
    /// Returns a type's logical type. The specification requires that an invalid one is ignored.
    pub(crate) fn of(avro: &Type) -> Option<Self> {
        let property = |name: &str| {
            let mut properties = avro.properties.iter().take(PROPERTIES_MAX);
            properties
                .find(|(key, _)| key == name)
                .map(|(_, value)| value)
        };
        let digits = |json: &Json| match json {
            Json::Number(number) => u8::try_from(number.as_u64()?).ok(),
            _ => None,
        };

        match (&avro.kind, property("logicalType")?.as_str()?) {
            (Kind::Bytes | Kind::Fixed(_), "decimal") => {
                let precision = digits(property("precision")?)?;
                let scale = property("scale").map_or(Some(0), digits)?;
                // Cap the precision at 38 digits instead of rejecting a larger one, because Kafka
                // Connect declares 64 digits by default. Decoding fails only for a value that is
                // really too large.
                let precision = precision.min(ValueType::PRECISION_MAX);
                (precision >= scale.max(1)).then_some(Self::Decimal { precision, scale })
            }
            (Kind::Int, "date") => Some(Self::Date),
            (Kind::Long, name) => {
                let local = name.strip_prefix("local-");
                let unit = match local.unwrap_or(name) {
                    "timestamp-millis" => SignedDuration::from_millis,
                    "timestamp-micros" => SignedDuration::from_micros,
                    "timestamp-nanos" => SignedDuration::from_nanos,
                    _ => return None,
                };
                Some(Self::Timestamp {
                    unit,
                    is_local: local.is_some(),
                })
            }
            _ => None,
        }
    }

    /// Returns a date or timestamp as a JSON string, or `None` if its year has more than four
    /// digits.
    pub(crate) fn format_time(self, value: i64) -> Option<String> {
        match self {
            Self::Date => {
                let elapsed = SignedDuration::from_secs(value.checked_mul(SECONDS_PER_DAY)?);
                Some(format!("\"{}\"", EPOCH.checked_add(elapsed).ok()?.date()))
            }
            Self::Timestamp { unit, is_local } => {
                let zone = if is_local { "" } else { "Z" };
                Some(format!(
                    "\"{}{zone}\"",
                    EPOCH.checked_add(unit(value)).ok()?
                ))
            }
            Self::Decimal { .. } => None,
        }
    }

    /// Returns the underlying value of a date or timestamp in ISO 8601, rounded down to its unit.
    pub(crate) fn parse_time(self, text: &str) -> Option<i64> {
        match self {
            Self::Date => {
                let midnight = DateTime::from(text.parse::<Date>().ok()?);
                Some(midnight.duration_since(EPOCH).as_secs() / SECONDS_PER_DAY)
            }
            Self::Timestamp { unit, is_local } => {
                // Parse UTC as a civil time, because `Timestamp` lacks the last day of 9999.
                let civil = if is_local {
                    Some(text)
                } else {
                    text.strip_suffix('Z')
                };
                let elapsed = match civil {
                    Some(civil) => civil.parse::<DateTime>().ok()?.duration_since(EPOCH),
                    None => text.parse::<Timestamp>().ok()?.as_duration(),
                };
                let units = elapsed.as_nanos().div_euclid(unit(1).as_nanos());
                units.try_into().ok()
            }
            Self::Decimal { .. } => None,
        }
    }
}

/// Converts a JSON number to the shortest big-endian two's complement of its unscaled value, which
/// is rounded half away from zero. Returns `None` if that has more than `precision` digits.
pub(crate) fn parse_decimal(literal: &str, precision: u8, scale: u8) -> Option<Vec<u8>> {
    let (mantissa, exponent) = literal.split_once(['e', 'E']).unwrap_or((literal, "0"));
    let magnitude = mantissa.trim_start_matches('-');
    let (whole, fraction) = magnitude.split_once('.').unwrap_or((magnitude, ""));

    // Move the point to the end of the unscaled value, and round by the digit after it.
    let exponent: i16 = exponent.parse().ok()?;
    let point = whole.len() as isize + isize::from(exponent) + isize::from(scale);
    let mut unscaled: i128 = 0;
    if let Ok(kept) = usize::try_from(point) {
        let written = whole.bytes().chain(fraction.bytes());
        let mut digits = written.chain(std::iter::repeat(b'0'));
        for digit in digits.by_ref().take(kept) {
            unscaled = unscaled
                .checked_mul(10)?
                .checked_add((digit - b'0').into())?;
        }
        unscaled = unscaled.checked_add((digits.next()? >= b'5').into())?;
    }
    if unscaled >= 10_i128.pow(precision.into()) {
        return None;
    }
    if mantissa.starts_with('-') {
        unscaled = -unscaled;
    }

    // Drop the leading bytes that only repeat the sign.
    let sign_bits = unscaled.leading_zeros().max(unscaled.leading_ones());
    Some(unscaled.to_be_bytes()[(sign_bits as usize - 1) / 8..].to_vec())
}

/// Returns a big-endian two's complement decimal as a JSON number, or `None` if it needs more than
/// 128 bits.
pub(crate) fn format_decimal(bytes: &[u8], scale: u8) -> Option<String> {
    // Start from the sign extension, and shift each byte in.
    let is_negative = bytes.first().is_some_and(|&byte| byte >= 0x80);
    let mut unscaled: i128 = if is_negative { -1 } else { 0 };
    for &byte in bytes {
        unscaled = unscaled.checked_mul(256)? | i128::from(byte);
    }

    // Pad with zeros so that a digit precedes the point: 5 with scale 2 is `0.05`.
    let sign = if is_negative { "-" } else { "" };
    let scale = usize::from(scale);
    let mut text = format!("{sign}{:01$}", unscaled.unsigned_abs(), scale + 1);
    if scale > 0 {
        text.insert(text.len() - scale, '.');
    }
    Some(text)
}

/// Returns the type of the JSON to which values of the type `id` are decoded.
pub(crate) fn value_type(
    types: &TypeTable,
    id: TypeId,
    expansion: &mut TypeExpansion<TypeId>,
) -> ValueType {
    expansion.visit(id, |expansion| {
        let mut child = |id: &TypeId| value_type(types, *id, expansion);
        match (LogicalType::of(&types[id]), &types[id].kind) {
            (Some(LogicalType::Decimal { precision, scale }), _) => {
                ValueType::Decimal { precision, scale }
            }
            (Some(LogicalType::Date), _) => ValueType::Date,
            (
                Some(LogicalType::Timestamp {
                    is_local: false, ..
                }),
                _,
            ) => ValueType::Timestamp,
            // A local timestamp has no offset, so it is only a string.
            (Some(LogicalType::Timestamp { .. }), _) | (_, Kind::String | Kind::Enum(_)) => {
                ValueType::String
            }
            (_, Kind::Null) => ValueType::Null,
            (_, Kind::Boolean) => ValueType::Boolean,
            (_, Kind::Int) => ValueType::Int32,
            (_, Kind::Long) => ValueType::Int64,
            (_, Kind::Float) => ValueType::Float32,
            (_, Kind::Double) => ValueType::Float64,
            (_, Kind::Bytes | Kind::Fixed(_)) => ValueType::Bytes,
            (_, Kind::Array(item)) => ValueType::List(child(item).into()),
            (_, Kind::Map(item)) => ValueType::Map(child(item).into()),
            (_, Kind::Union(branches)) => ValueType::union(branches.iter().map(child)),
            (_, Kind::Record(record)) => ValueType::from_fields(
                record
                    .fields
                    .iter()
                    .map(|field| (&field.name, child(&field.type_id))),
            ),
        }
    })
}
