//! The conversion of logged values to the form that a query returns.

use std::net::IpAddr;

use bigdecimal::BigDecimal;
use bytes::Buf as _;
use chrono::DateTime;
use mysql_common::Value;
use mysql_common::binlog::jsonb::{JsonContainer, JsonDom, JsonNumber, JsonScalar};
use mysql_common::binlog::misc::my_timestamp_from_binary;
use mysql_common::binlog::value::BinlogValue;
use mysql_common::constants::ColumnType;
use mysql_common::io::ParseBuf;
use uuid::Uuid;

use super::table_map::is_set;
use super::types::Kind;

/// The encoding of a column in the log.
#[derive(Clone, Copy)]
pub(super) struct Storage {
    pub(super) column_type: ColumnType,
    pub(super) metadata: [u8; 2],
}

impl Storage {
    /// Reads one value, and returns it as a query would. Returns `None` if it is malformed.
    pub(super) fn read<'a>(&'a self, kind: &Kind, data: &mut ParseBuf<'a>) -> Option<Vec<u8>> {
        // The library is wrong for a negative MEDIUMINT or TIME(2), the year 0000, a TIMESTAMP
        // after 2038, and empty JSON.
        let text = match *kind {
            Kind::Integer { bytes, is_unsigned } => integer(data, bytes, is_unsigned)?,
            Kind::Year => match data.checked_eat_u8()? {
                0 => "0000".to_owned(),
                year => (1900 + u16::from(year)).to_string(),
            },
            Kind::Time(digits) => time(data, digits)?,
            Kind::Timestamp(digits) => timestamp(data, digits)?,
            Kind::Json if data.0.starts_with(&[0; 4]) => {
                data.skip(4);
                "null".to_owned()
            }
            _ => {
                let context = (self.column_type, &self.metadata[..], false, false);
                match data.parse::<BinlogValue<'_>>(context).ok()? {
                    BinlogValue::Value(value) => return self.format(kind, value),
                    BinlogValue::Jsonb(value) => json(value.parse().ok()?),
                    BinlogValue::JsonDiff(_) => return None,
                }
            }
        };
        Some(text.into())
    }

    /// Formats a value that the library has decoded.
    fn format(self, kind: &Kind, value: Value) -> Option<Vec<u8>> {
        let text = match (kind, value) {
            (_, Value::Float(number)) => f64::from(number).to_string(),
            (_, Value::Double(number)) => number.to_string(),
            (
                Kind::DateTime(digits),
                Value::Date(year, month, day, hour, minute, second, micros),
            ) => {
                format!(
                    "{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}{}",
                    fraction(micros.into(), *digits)
                )
            }
            (_, Value::Date(year, month, day, ..)) => format!("{year:04}-{month:02}-{day:02}"),
            (Kind::Decimal { scale, .. }, Value::Bytes(text)) => {
                BigDecimal::parse_bytes(&text, 10)?
                    .with_scale((*scale).into())
                    .to_plain_string()
            }
            // A server that is not strict stores this for an invalid label.
            (Kind::Enum(_), Value::Int(0)) => String::new(),
            (Kind::Enum(labels), Value::Int(number)) => labels.get(number as usize - 1)?.clone(),
            (Kind::Set(labels), Value::Bytes(bits)) => set_members(labels, &bits),
            (Kind::Binary | Kind::Uuid | Kind::Inet, Value::Bytes(bytes))
                if self.column_type == ColumnType::MYSQL_TYPE_STRING =>
            {
                return self.format_fixed_binary(kind, bytes);
            }
            (_, Value::Bytes(bytes)) => return Some(bytes),
            _ => return None,
        };
        Some(text.into())
    }

    /// Formats a value that is logged as BINARY, without its trailing zeros.
    fn format_fixed_binary(self, kind: &Kind, mut bytes: Vec<u8>) -> Option<Vec<u8>> {
        let [_, length] = self.metadata;
        bytes.resize(length.into(), 0);

        match kind {
            Kind::Uuid => Some(Uuid::from_slice(&bytes).ok()?.to_string().into()),
            Kind::Inet => Some(address(&bytes)?.to_string().into()),
            _ => Some(bytes),
        }
    }
}

/// Reads a little-endian integer of `bytes` bytes.
fn integer(data: &mut ParseBuf<'_>, bytes: u8, is_unsigned: bool) -> Option<String> {
    let bits = data.0.try_get_uint_le(bytes.into()).ok()?;
    if is_unsigned {
        return Some(bits.to_string());
    }

    // Shifting up and back extends the sign.
    let unused_bits = 64 - 8 * bytes;
    Some((bits.cast_signed() << unused_bits >> unused_bits).to_string())
}

/// Reads a TIMESTAMP, which is an unsigned Unix time. Zero stands for the zero date.
fn timestamp(data: &mut ParseBuf<'_>, digits: u8) -> Option<String> {
    let (seconds, micros) = my_timestamp_from_binary(&mut data.0, digits).ok()?;
    let fraction = fraction(micros.into(), digits);
    if seconds == 0 && micros == 0 {
        return Some(format!("0000-00-00 00:00:00{fraction}"));
    }

    let time = DateTime::from_timestamp(seconds.cast_unsigned().into(), 0)?;
    Some(format!("{}{fraction}", time.naive_utc()))
}

/// Joins the labels whose bits are set. The server writes no comma after a leading empty label.
fn set_members(labels: &[String], bits: &[u8]) -> String {
    let mut members = String::new();
    for (index, label) in labels.iter().enumerate() {
        if is_set(bits, index) {
            if !members.is_empty() {
                members.push(',');
            }
            members.push_str(label);
        }
    }
    members
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(version_4) = <[u8; 4]>::try_from(bytes) {
        return Some(version_4.into());
    }
    let version_6 = <[u8; 16]>::try_from(bytes).ok()?;
    Some(version_6.into())
}

/// Returns the decimal point and the first `digits` digits of a fraction of a second.
fn fraction(micros: i64, digits: u8) -> String {
    match digits {
        0 => String::new(),
        _ => format!(".{micros:06}")[..=digits.into()].to_owned(),
    }
}

/// Reads one biased big-endian number, with three bytes for hours, minutes and seconds, and one for
/// each pair of digits.
fn time(data: &mut ParseBuf<'_>, digits: u8) -> Option<String> {
    let pairs = u32::from(digits.div_ceil(2));
    let fraction_bits = 8 * pairs;
    let biased = data.0.try_get_uint(3 + pairs as usize).ok()?.cast_signed();
    let signed = biased - (1 << (23 + fraction_bits));

    // The minutes and the seconds have six bits each.
    let whole = signed.abs() >> fraction_bits;
    let micros = signed.abs() % (1 << fraction_bits) * 100_i64.pow(3 - pairs);
    let sign = if signed < 0 { "-" } else { "" };
    Some(format!(
        "{sign}{:02}:{:02}:{:02}{}",
        whole >> 12,
        whole >> 6 & 63,
        whole & 63,
        fraction(micros, digits)
    ))
}

/// Formats a document with exact decimals, and with its keys in the server's order.
fn json(document: JsonDom) -> String {
    match document {
        JsonDom::Container(JsonContainer::Array(items)) => {
            let items = Vec::from_iter(items.into_iter().map(json));
            format!("[{}]", items.join(","))
        }
        JsonDom::Container(JsonContainer::Object(members)) => {
            let mut members = Vec::from_iter(members);
            members.sort_by_key(|(key, _)| key.len());
            let members = members
                .into_iter()
                .map(|(key, value)| format!("{}:{}", serde_json::Value::String(key), json(value)));
            format!("{{{}}}", Vec::from_iter(members).join(","))
        }
        JsonDom::Scalar(JsonScalar::Number(JsonNumber::Decimal(number))) => number.to_string(),
        JsonDom::Scalar(other) => serde_json::Value::from(other).to_string(),
    }
}
