//! Conversions of JSON scalars to the values of Arrow columns: integers, floats, decimals and
//! times.
//!
//! The column buffers call these functions for each value of a record. A conversion returns `None`
//! if the value is malformed, has another type, or would change. An SQL query accepts only the
//! strict forms. A *sink*, which is a job that copies a topic into a data lake table, also accepts
//! Unix times and more forms of ISO 8601 as timestamps.

use std::ops::Range;
use std::sync::LazyLock;

use arrow::array::timezone::Tz;
use arrow::compute::kernels::cast_utils::{Parser, string_to_datetime, string_to_time_nanoseconds};
use arrow::datatypes::{DataType, Date32Type, TimeUnit};
use arrow::temporal_conversions::MICROSECONDS_IN_DAY;
use jiter::{Jiter, NumberAny, NumberInt, Peek};

use crate::column::RowContext;
use crate::metadata::UTC;

/// The fewest digits of a Unix time, so that `20240301` is not taken for one.
const EPOCH_DIGITS_MIN: u32 = 9;
/// The years 1 to 9999, in Unix seconds.
const VALID_SECONDS: Range<i64> = -62_135_596_800..253_402_300_800;
/// The years 1900 to 2099, in Unix seconds.
const PLAUSIBLE_SECONDS: Range<i64> = -2_208_988_800..4_102_444_800;

static UTC_ZONE: LazyLock<Tz> = LazyLock::new(|| UTC.parse().expect("the offset is valid"));

/// Reads a value of a type that is buffered as an integer. Timestamps are truncated to
/// microseconds.
#[inline]
pub(crate) fn integer(
    json: &mut Jiter<'_>,
    peek: Peek,
    data_type: &DataType,
    unit: Option<TimeUnit>,
    context: &RowContext,
) -> Option<i64> {
    let mut number = || {
        if peek == Peek::String {
            return decimal(json, peek, 0, context.allows_quotes)?
                .try_into()
                .ok();
        }
        let start = json.current_index();

        // Forms such as `1e3` and `1.0` are integers too, if they can be parsed exactly.
        match json.known_number(peek).ok()? {
            NumberAny::Int(NumberInt::Int(value)) => Some(value),
            _ => parse_decimal(json.slice_to_current(start), 0)?
                .try_into()
                .ok(),
        }
    };

    match data_type {
        DataType::Boolean => json.known_bool(peek).ok().map(i64::from),
        DataType::Date32 => {
            // Arrow would also accept a timestamp, and drop its time.
            let text = json
                .next_str()
                .ok()
                .filter(|text| text.len() == "YYYY-MM-DD".len())?;
            Date32Type::parse(text).map(i64::from)
        }
        DataType::Time64(_) => {
            // Arrow would also accept a leap second, which no table format has.
            let time_us = string_to_time_nanoseconds(json.next_str().ok()?).ok()? / 1000;
            (time_us < MICROSECONDS_IN_DAY).then_some(time_us)
        }
        DataType::Timestamp(..) if peek == Peek::String => {
            let text = json.known_str().ok()?;
            match string_to_datetime(&*UTC_ZONE, text) {
                Ok(time) => Some(time.timestamp_micros()),
                Err(_) if context.is_sink => {
                    epoch(text.as_bytes(), unit).or_else(|| iso_variant(text))
                }
                Err(_) => None,
            }
        }
        DataType::Timestamp(..) if context.is_sink => {
            epoch(json.known_number_bytes(peek).ok()?, unit)
        }
        DataType::Timestamp(..) => None,
        DataType::Int8 => i8::try_from(number()?).ok().map(i64::from),
        DataType::Int16 => i16::try_from(number()?).ok().map(i64::from),
        DataType::Int32 => i32::try_from(number()?).ok().map(i64::from),
        _ => number(),
    }
}

/// Parses the forms of ISO 8601 that Arrow lacks, `20240301T100000Z` and a decimal comma, as
/// microseconds.
fn iso_variant(text: &str) -> Option<i64> {
    // Rewrite the text to the form that Arrow parses: a decimal point, and dashes in the date.
    let mut text = text.replace(',', ".");
    if text.is_ascii() && text.get(8..9) == Some("T") {
        text.insert(6, '-');
        text.insert(4, '-');
    }
    Some(
        string_to_datetime(&*UTC_ZONE, &text)
            .ok()?
            .timestamp_micros(),
    )
}

/// Returns whether the JSON of a timestamp or a Unix time has digits below the microsecond.
pub(crate) fn has_nanoseconds(json: &[u8], unit: Option<TimeUnit>) -> bool {
    let text = str::from_utf8(json).unwrap_or_default().trim_matches('"');
    match epoch(text.as_bytes(), unit) {
        // A Unix time has such digits if the conversion to microseconds lost some.
        Some(micros) => significant_digits(text) != significant_digits(&micros.to_string()),
        None => {
            // A timestamp has such digits after the sixth place of its fraction.
            let fraction = text.split(['.', ',']).nth(1).unwrap_or_default();
            fraction
                .bytes()
                .take_while(u8::is_ascii_digit)
                .skip(6)
                .any(|digit| digit != b'0')
        }
    }
}

/// Returns whether JSON is a Unix time whose guessed unit is doubtful. The guess is trusted only if
/// it gives a time within a day of the record's own timestamp. For example, 1700000000 is in 2023
/// as seconds, but could also be milliseconds in January 1970.
pub(crate) fn has_uncertain_unit(json: &[u8], record_timestamp_ms: i64) -> bool {
    const DISTANCE_MAX_MS: u64 = 24 * 3600 * 1000;
    let text = str::from_utf8(json).unwrap_or_default().trim_matches('"');
    epoch(text.as_bytes(), None)
        .is_some_and(|micros| (micros / 1000).abs_diff(record_timestamp_ms) > DISTANCE_MAX_MS)
}

/// Returns whether a double has all the digits of the JSON that it was read from.
#[inline]
pub(crate) fn is_same_number(json: &[u8], value: f64) -> bool {
    // A double preserves every number that is this short.
    if json.len() <= f64::DIGITS as usize && value.is_normal() || json == b"0" {
        return true;
    }

    let digits = significant_digits(str::from_utf8(json).unwrap_or_default());
    // Compare with the shortest form, and with a form that has as many digits as the JSON. C's
    // `%.17g` prints more digits than the shortest form has.
    let places = digits.len().clamp(1, 100) - 1;
    digits == significant_digits(&format!("{value:e}"))
        || digits == significant_digits(&format!("{value:.places$e}"))
}

/// Returns the digits of a number's mantissa, without leading and trailing zeros.
fn significant_digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    mantissa
        .replace(|c: char| !c.is_ascii_digit(), "")
        .trim_matches('0')
        .to_owned()
}

/// Converts a Unix time to microseconds.
///
/// Without a unit, the number of digits decides: 9 to 11 are seconds, up to 14 milliseconds, up to
/// 17 microseconds, and more are nanoseconds. Such a guess must give a plausible year.
fn epoch(text: &[u8], unit: Option<TimeUnit>) -> Option<i64> {
    // Keep nine decimal places, so that fractional seconds are exact.
    let billionths = parse_decimal(text, 9)?;
    let whole = billionths.unsigned_abs() / 1_000_000_000;
    let digits = whole.checked_ilog10().map_or(0, |log| log + 1);

    // `billionths` counts billionths of the unit. Find how many of them make a microsecond.
    let billionths_per_micro: i128 = match (unit, digits) {
        (None, ..EPOCH_DIGITS_MIN) => return None,
        (Some(TimeUnit::Second), _) | (None, ..12) => 1_000,
        (Some(TimeUnit::Millisecond), _) | (None, ..15) => 1_000_000,
        (Some(TimeUnit::Microsecond), _) | (None, ..18) => 1_000_000_000,
        _ => 1_000_000_000_000,
    };
    let micros = i64::try_from(billionths.div_euclid(billionths_per_micro)).ok()?;

    let allowed_seconds = if unit.is_some() {
        VALID_SECONDS
    } else {
        PLAUSIBLE_SECONDS
    };
    allowed_seconds
        .contains(&micros.div_euclid(1_000_000))
        .then_some(micros)
}

/// Reads a double. A fraction is rounded to the nearest double, but an integer must keep its
/// digits. Without `allows_large`, an integer must also be below 2^53, because larger ones would
/// compare equal to their neighbours.
#[inline]
pub(crate) fn float(json: &mut Jiter<'_>, peek: Peek, allows_large: bool) -> Option<f64> {
    const EXACT_MAX: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;
    if peek == Peek::String {
        return match json.known_str().ok()? {
            "NaN" => Some(f64::NAN),
            "Infinity" => Some(f64::INFINITY),
            "-Infinity" => Some(f64::NEG_INFINITY),
            _ => None,
        };
    }

    let start = json.current_index();
    let value = json.known_float(peek).ok()?;
    if value.abs() < EXACT_MAX {
        return Some(value);
    }

    // Accept a large number that was written as a float, or an integer that prints back unchanged.
    let text = str::from_utf8(json.slice_to_current(start)).ok()?;
    let is_kept = text.contains(['.', 'e', 'E'])
        || allows_large && (text == value.to_string() || text == format!("{value:.0}"));
    (value.is_finite() && is_kept).then_some(value)
}

/// Returns whether a double is a single-precision number, or the shortest decimal form of one.
pub(crate) fn fits_float32(value: f64) -> bool {
    let narrow = value as f32;
    // The Avro and Protobuf decoders print with different algorithms, which may disagree on the
    // last digit.
    value.is_nan()
        || f64::from(narrow) == value
        || narrow.to_string().parse() == Ok(value)
        || serde_json::to_string(&narrow).is_ok_and(|text| text.parse() == Ok(value))
}

/// Reads a number, multiplied by ten to the power of `scale`.
pub(crate) fn decimal(
    json: &mut Jiter<'_>,
    peek: Peek,
    scale: i8,
    allows_quotes: bool,
) -> Option<i128> {
    let text = match peek {
        Peek::String if allows_quotes => json.known_bytes(),
        _ => json.known_number_bytes(peek),
    };
    parse_decimal(text.ok()?, scale)
}

/// Parses a decimal exactly, and returns it multiplied by ten to the power of `scale`. For example,
/// `1.25` is 1250 at scale 3, and `None` at scale 1. Arrow's parser would silently drop the digits
/// beyond the scale.
fn parse_decimal(text: &[u8], scale: i8) -> Option<i128> {
    let (mantissa, exponent) = match text.iter().position(|byte| matches!(byte, b'e' | b'E')) {
        Some(at) => (
            &text[..at],
            str::from_utf8(&text[at + 1..]).ok()?.parse::<i32>().ok()?,
        ),
        None => (text, 0),
    };
    let (sign, mantissa) = mantissa
        .strip_prefix(b"-")
        .map_or((1, mantissa), |rest| (-1, rest));
    let mut parts = mantissa.splitn(2, |&byte| byte == b'.');
    let whole = parts.next().filter(|whole| !whole.is_empty())?;

    // Accumulate the digits before the shifted decimal point. All later digits must be zero.
    let mut digits_left = whole.len() as i64 + i64::from(exponent) + i64::from(scale);
    let mut value = 0_i128;
    for &byte in whole.iter().chain(parts.next().unwrap_or_default()) {
        let digit = char::from(byte).to_digit(10)?;
        if digits_left > 0 {
            value = value.checked_mul(10)?.checked_add(digit.into())?;
            digits_left -= 1;
        } else if digit != 0 {
            return None;
        }
    }

    // Pad with zeros if the text ended before the shifted decimal point.
    let zeros = u32::try_from(digits_left.max(0)).ok()?;
    (sign * value).checked_mul(10_i128.checked_pow(zeros)?)
}

/// Appends bytes unchanged if they are text, and otherwise as `\x` and hexadecimal digits, like
/// PostgreSQL.
///
/// Text that starts with `\x` is encoded too, so different bytes never give the same result.
pub(crate) fn write_as_text(bytes: &[u8], out: &mut Vec<u8>) {
    const PREFIX: &[u8] = b"\\x";

    // Look for control characters other than whitespace (9 to 13) and escape (27).
    let has_control = bytes.iter().fold(false, |found, byte| {
        found | matches!(byte, 0..=8 | 14..=26 | 28..=31)
    });
    if !has_control && !bytes.starts_with(PREFIX) && str::from_utf8(bytes).is_ok() {
        return out.extend_from_slice(bytes);
    }

    out.extend_from_slice(PREFIX);
    let nibbles = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    out.extend(nibbles.map(|nibble| b"0123456789abcdef"[usize::from(nibble)]));
}
