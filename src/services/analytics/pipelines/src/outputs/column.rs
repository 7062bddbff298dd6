//! Converts the JSON fields of a record to SQL literals, for a pipeline that writes to a PostgreSQL
//! table.
//!
//! [`Column::cell`] converts a value to the text that the column's type parses, and quotes it as an
//! untyped literal. The type is recognized by the name of its output function, such as `int4out`,
//! because a domain shares that function with its base type.

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;
use serde_json::value::RawValue;
use tailwater_source::SourceError;

/// PostgreSQL's limit on the dimensions of an array.
const DIMENSIONS_MAX: usize = 6;

/// [`SourceError::Undecodable`] rejects a record.
pub(super) type Result<T> = std::result::Result<T, SourceError>;

pub(super) fn rejected<T>(reason: impl Into<String>) -> Result<T> {
    Err(SourceError::Undecodable(reason.into()))
}

/// A column, as the catalog describes it.
#[derive(Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "a row of the catalog")]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) is_key: bool,
    pub(super) is_key_deferrable: bool,
    pub(super) is_generated: bool,
    /// Whether it is `GENERATED ALWAYS AS IDENTITY`, which no update can set.
    pub(super) is_identity: bool,
    is_array: bool,
    /// The output function of the column's type, or of an array's items.
    pub(super) output_function: String,
    /// Whether that type is a date, a time or an interval.
    is_time: bool,
}

impl Column {
    /// Converts JSON to the text form of the column's type, or to `None` for NULL. `depth` is the
    /// number of arrays around the value. `is_typed` says that the record has a schema or is a
    /// change event, where the value of a JSON column is a string that contains the JSON.
    fn text(&self, json: &str, is_typed: bool, depth: usize) -> Result<Option<String>> {
        if json == "null" {
            return Ok(None);
        }
        let string = serde_json::from_str::<String>(json).ok();
        if string.is_none() && json.starts_with('"') {
            return self.unfit("is not valid Unicode");
        }

        let text = match string {
            // A string for a whole array already has PostgreSQL's array syntax.
            Some(text) if self.is_array && depth == 0 => text,
            _ if self.is_array && json.starts_with('[') => {
                self.array_text(json, is_typed, depth)?
            }
            _ => self.scalar_text(json, string, is_typed)?,
        };
        Ok(Some(text))
    }

    /// Converts a JSON array to PostgreSQL's syntax, such as `{"1",NULL}`.
    fn array_text(&self, json: &str, is_typed: bool, depth: usize) -> Result<String> {
        let items = match serde_json::from_str::<Vec<&RawValue>>(json) {
            Ok(items) if depth < DIMENSIONS_MAX => items,
            _ => return self.unfit("is nested too deeply"),
        };

        let mut texts = Vec::new();
        for item in items {
            texts.push(match self.text(item.get(), is_typed, depth + 1)? {
                None => "NULL".to_owned(),
                Some(array) if item.get().starts_with('[') => array,
                Some(text) => format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\"")),
            });
        }
        Ok(format!("{{{}}}", texts.join(",")))
    }

    /// Converts a value that is neither NULL nor an array of the column. `string` is its content if
    /// it is a JSON string.
    fn scalar_text(&self, json: &str, string: Option<String>, is_typed: bool) -> Result<String> {
        let text = match (self.output_function.as_str(), string) {
            ("json_out" | "jsonb_out", _) if !is_typed => json.to_owned(),
            ("byteaout", text) => match text.as_deref().and_then(tailwater_security::from_base64) {
                Some(bytes) => format!("\\x{}", hex::encode(bytes)),
                None => return self.unfit("is not Base64"),
            },
            ("date_out" | "timestamp_out" | "timestamptz_out", Some(text)) => {
                with_era(&text).unwrap_or(text)
            }
            ("time_out", Some(text)) if has_offset(&text) => {
                return self.unfit("has a UTC offset, which needs the type timetz");
            }
            // The integer types do not parse a number such as `7.0`.
            ("int2out" | "int4out" | "int8out", text) => {
                let number = text.as_deref().unwrap_or(json);
                match number.split_once('.') {
                    Some((whole, fraction)) if fraction.bytes().all(|digit| digit == b'0') => {
                        whole.to_owned()
                    }
                    _ => number.to_owned(),
                }
            }
            (_, Some(text)) => text,
            _ if self.is_time => {
                return self.unfit(
                    "is a time without a known unit: make it text, in a step or with \
                     `text_columns`",
                );
            }
            _ => json.to_owned(),
        };
        Ok(text)
    }

    /// Rejects a record because of its field for this column.
    fn unfit<T>(&self, reason: &str) -> Result<T> {
        rejected(format!("field {} {reason}", self.name))
    }

    /// Converts JSON to an SQL literal for this column.
    pub(super) fn cell(&self, json: &str, is_typed: bool) -> Result<Cell<'_>> {
        let literal = match self.text(json, is_typed, 0)? {
            None => "NULL".to_owned(),
            Some(text) if text.contains('\0') => {
                return self.unfit("has a NUL character, which PostgreSQL cannot store");
            }
            // The parser of `timestamp` would ignore the offset in `12:00+02`. Casting through
            // `timestamptz` converts the time to the session's zone, which is UTC.
            Some(text) if self.output_function == "timestamp_out" => format!(
                "{}::timestamptz{1}::timestamp{1}",
                escape_literal(&text),
                if self.is_array { "[]" } else { "" }
            ),
            Some(text) => escape_literal(&text),
        };
        Ok(Cell {
            column: self,
            name: escape_identifier(&self.name),
            literal,
        })
    }
}

/// A column's value in one row, with the name and the literal escaped for SQL.
pub(super) struct Cell<'a> {
    pub(super) column: &'a Column,
    pub(super) name: String,
    pub(super) literal: String,
}

/// Rewrites a date whose year is signed or zero in PostgreSQL's form, such as `-0001-02-03` as
/// `0002-02-03 BC`. In ISO 8601, the year 0 is 1 BC. Returns `None` if the date needs no change.
fn with_era(date: &str) -> Option<String> {
    // The year has at least four characters, of which the first can be a minus sign.
    let (year, rest) = date.split_at(date.get(4..)?.find('-')? + 4);
    match i64::from(year.parse::<i32>().ok()?) {
        number @ ..=0 => Some(format!("{:04}{rest} BC", 1 - number)),
        _ => date.strip_prefix('+').map(str::to_owned),
    }
}

/// Returns whether a time ends with an offset other than zero.
fn has_offset(time: &str) -> bool {
    let Some((_, after_hour)) = time.split_once(':') else {
        return false;
    };
    let Some((_, offset)) = after_hour.split_once(['+', '-']) else {
        return false;
    };
    !offset.trim_matches(['0', ':']).is_empty()
}
