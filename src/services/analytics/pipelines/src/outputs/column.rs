//! JSON values as literals for the columns of a PostgreSQL table.

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;
use serde_json::value::RawValue;
use tailwater_source::SourceError;

/// PostgreSQL's limit.
const DIMENSIONS_MAX: usize = 6;

/// [`SourceError::Undecodable`] rejects a record.
pub(super) type Result<T> = std::result::Result<T, SourceError>;

pub(super) fn rejected<T>(reason: impl Into<String>) -> Result<T> {
    Err(SourceError::Undecodable(reason.into()))
}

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
    /// These two describe the type, or an array's items.
    pub(super) output_function: String,
    is_time: bool,
}

impl Column {
    /// Converts JSON to the text form of the column's type. See [`tailwater_table::RowFields::is_typed`].
    fn text(&self, json: &str, is_typed: bool, depth: usize) -> Result<Option<String>> {
        let unfit = |why| rejected(format!("field {} {why}", self.name));
        let string = serde_json::from_str::<String>(json).ok();
        Ok(Some(match (self.output_function.as_str(), string) {
            _ if json == "null" => return Ok(None),
            (_, None) if json.starts_with('"') => return unfit("is not valid Unicode"),
            (_, Some(text)) if self.is_array && depth == 0 => text,
            _ if self.is_array && json.starts_with('[') => {
                let Some(items) = serde_json::from_str::<Vec<&RawValue>>(json)
                    .ok()
                    .filter(|_| depth < DIMENSIONS_MAX)
                else {
                    return unfit("is nested too deeply");
                };
                let items = items.iter().map(|it| {
                    Ok(match self.text(it.get(), is_typed, depth + 1)? {
                        None => "NULL".to_owned(),
                        Some(array) if it.get().starts_with('[') => array,
                        Some(text) => {
                            format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""))
                        }
                    })
                });
                format!("{{{}}}", items.collect::<Result<Vec<_>>>()?.join(","))
            }
            ("json_out" | "jsonb_out", _) if !is_typed => json.to_owned(),
            ("byteaout", text) => match text.as_deref().and_then(tailwater_security::from_base64) {
                Some(bytes) => format!("\\x{}", hex::encode(bytes)),
                None => return unfit("is not Base64"),
            },
            ("date_out" | "timestamp_out" | "timestamptz_out", Some(text)) => {
                with_era(&text).unwrap_or(text)
            }
            ("time_out", Some(text)) if has_offset(&text) => {
                return unfit("has a UTC offset, which needs the type timetz");
            }
            ("int2out" | "int4out" | "int8out", text) => {
                let number = text.as_deref().unwrap_or(json);
                match number.split_once('.') {
                    Some((whole, fraction)) if fraction.bytes().all(|it| it == b'0') => {
                        whole.to_owned()
                    }
                    _ => number.to_owned(),
                }
            }
            (_, Some(text)) => text,
            _ if self.is_time => {
                return unfit(
                    "is a time without a known unit: make it text, in a step or with `text_columns`",
                );
            }
            _ => json.to_owned(),
        }))
    }

    pub(super) fn cell(&self, json: &str, is_typed: bool) -> Result<Cell<'_>> {
        let literal = match self.text(json, is_typed, 0)? {
            None => "NULL".to_owned(),
            Some(text) if text.contains('\0') => {
                return rejected(format!(
                    "field {} has a NUL character, which PostgreSQL cannot store",
                    self.name
                ));
            }
            // This type's parser ignores an offset, whereas the cast converts to the session's zone, which is UTC.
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

pub(super) struct Cell<'a> {
    pub(super) column: &'a Column,
    pub(super) name: String,
    pub(super) literal: String,
}

/// Rewrites a date whose year is signed or zero. In ISO 8601, the year 0 is 1 BC.
fn with_era(date: &str) -> Option<String> {
    let (year, rest) = date.split_at(date.get(4..)?.find('-')? + 4);
    match i64::from(year.parse::<i32>().ok()?) {
        number @ ..=0 => Some(format!("{:04}{rest} BC", 1 - number)),
        _ => date.strip_prefix('+').map(str::to_owned),
    }
}

/// Returns whether a time ends with an offset other than zero.
fn has_offset(time: &str) -> bool {
    let offset = time
        .split_once(':')
        .and_then(|it| it.1.split_once(['+', '-']));
    offset.is_some_and(|it| !it.1.trim_matches(['0', ':']).is_empty())
}
