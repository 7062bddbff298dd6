//! Lookups by key in a materialized view, which the view's worker process answers from its local
//! store.
//!
//! The store has each current row as JSON, under the byte [`ROW`] followed by the row's encoded key
//! columns. [`Lookup::respond`] casts each requested key to the types of the key columns, encodes
//! it in the same way, and reads the row from a snapshot of the committed state.
//!
//! Final rows are not in the store. A lookup that may concern one is [`DECLINED`].

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::compute::kernels::cast_utils::string_to_datetime;
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use serde_json::value::RawValue;
use tailwater_analytics_api::LookupRequest;
use tailwater_dataflow::{Changes, Namespace, RowCodec, StateReader, closing_index};
use tailwater_service::now_ms;

use super::StoredTable;
use super::rows::{ROW, StoredRow};
use crate::dialect::{NUMERIC, Value, cast};
use crate::error::{ErrorKind, QueryError, QueryResult};
use crate::streaming::table_functions::comma_separated;

const KEYS_MAX: usize = 1000;
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// The response to a lookup that must read the view's topic.
pub(super) const DECLINED: &str = "null";

pub(super) struct Lookup {
    columns: SchemaRef,
    /// `None` if the view has no key.
    key: Option<KeyColumns>,
    state: StateReader,
    namespace: Namespace,
    /// The position in the key of the column by which rows become final, if the key has it.
    closing_part: Option<usize>,
    /// Whether all rows are final, so that the store has none.
    emits_on_close: bool,
}

/// The key columns of a view, and the codec that turns their values into a key of the store.
struct KeyColumns {
    columns: Schema,
    codec: RowCodec,
}

/// The condition that a row's time column is not older than a given time.
struct Freshness<'a> {
    column: &'a str,
    oldest_ms: i64,
}

fn invalid(reason: impl ToString) -> QueryError {
    ErrorKind::InvalidValue.error(reason)
}

fn parse_request(request: &str) -> QueryResult<LookupRequest> {
    serde_json::from_str(request).map_err(|error| invalid(format!("invalid lookup: {error}")))
}

/// Returns a key's value for each of the key `columns`. A key is an object with the columns' names,
/// an array in their order, or a single value.
fn parts<'a>(key: &'a RawValue, columns: &Schema) -> QueryResult<Vec<&'a RawValue>> {
    let names = columns.fields().iter().map(|field| field.name());

    // An object must have exactly the key columns. Anything else is tried as an array, and then as
    // a single value.
    let parts = match serde_json::from_str::<BTreeMap<String, _>>(key.get()) {
        Ok(mut members) => {
            let values: Option<Vec<_>> = names.clone().map(|name| members.remove(name)).collect();
            if members.is_empty() { values } else { None }
        }
        Err(_) => Some(serde_json::from_str(key.get()).unwrap_or_else(|_| vec![key])),
    };

    parts
        .filter(|parts| parts.len() == names.len())
        .ok_or_else(|| {
            invalid(format!(
                "a key needs a value for each of these columns: ({})",
                comma_separated(names)
            ))
        })
}

/// Casts one part of a key to its column's type.
fn convert(json: &RawValue, column: &Field) -> QueryResult<Value> {
    // Get the text to cast. The JSON string `"7"` and the number `7` both give `7`. A JSON column
    // instead takes the JSON as it is, with its quotes.
    let text = serde_json::from_str(json.get()).unwrap_or_else(|_| Some(json.get().to_owned()));
    let given = match text {
        None => return Ok(Value::Null),
        Some(_) if *column.data_type() == tailwater_table::JSON => Value::Text(json.get().into()),
        Some(text) => Value::Text(text.into()),
    };

    // Reject a decimal that the cast has rounded, because it would find the row of another key.
    let value = cast(given.clone(), column.data_type())?;
    if column.data_type().is_decimal() && cast(given, &NUMERIC).is_ok_and(|exact| exact != value) {
        Err(invalid(format!(
            "{json} has more decimal places than column {}",
            column.name()
        )))
    } else {
        Ok(value)
    }
}

/// Returns a timestamp column of a JSON row in Unix milliseconds, or `None` if it is null.
fn time_ms(row: &[u8], column: &str) -> Option<i64> {
    let members: BTreeMap<String, &RawValue> = serde_json::from_slice(row).ok()?;
    let text = members.get(column)?.get().trim_matches('"');
    let time = string_to_datetime(&chrono::Utc, text).ok()?;
    Some(time.timestamp_millis())
}

impl Lookup {
    pub(super) fn new(
        table: &StoredTable,
        state: StateReader,
        namespace: Namespace,
    ) -> QueryResult<Self> {
        let columns = Arc::clone(table.columns()?.arrow());
        let mut key = None;
        if let Some(indexes) = &table.key {
            let columns = columns.project(indexes)?;
            let codec = RowCodec::new(&columns)?;
            key = Some(KeyColumns { columns, codec });
        }
        Ok(Self {
            columns,
            key,
            state,
            namespace,
            closing_part: (table.key.iter().flatten())
                .position(|column| Some(*column) == table.closing_column),
            emits_on_close: table.emits_on_close,
        })
    }

    /// Returns the timestamp column with this name, or without a name the view's only timestamp
    /// column.
    fn time_column(&self, named: Option<&String>) -> QueryResult<&str> {
        let times = self
            .columns
            .fields()
            .iter()
            .filter(|field| matches!(field.data_type(), DataType::Timestamp(..)));
        match Vec::from_iter(times.filter(|field| named.is_none_or(|name| field.name() == name)))[..]
        {
            [only] => Ok(only.name()),
            _ => Err(invalid(
                "a maximum age needs a timestamp column in the view, such as max(_timestamp); if \
                 there are several, name one as the time column",
            )),
        }
    }

    /// Returns a request's keys, with a column for each key column, and in their encoded form.
    fn keys(&self, request: &LookupRequest) -> QueryResult<(Changes, Vec<Vec<u8>>)> {
        let KeyColumns { columns, codec } = self.key.as_ref().ok_or_else(|| {
            invalid(
                "the view has no key: select all columns of its GROUP BY, or _key from latest() \
                 of a topic without a key schema",
            )
        })?;
        if request.keys.len() > KEYS_MAX {
            return Err(invalid(format!("a lookup is limited to {KEYS_MAX} keys")));
        }

        // Build an array for each key column.
        let keys: Vec<_> = request
            .keys
            .iter()
            .map(|key| parts(key, columns))
            .collect::<QueryResult<_>>()?;
        let mut arrays = Vec::new();
        for (index, column) in columns.fields().iter().enumerate() {
            let values: Vec<_> = keys
                .iter()
                .map(|key| convert(key[index], column))
                .collect::<QueryResult<_>>()?;
            arrays.push(Value::to_array(&values, column.data_type())?);
        }

        let encoded = codec.encode(&arrays)?;
        let encoded = (0..keys.len()).map(|index| encoded.get(index).to_vec());
        let rows = Changes::new(&Arc::new(columns.clone()), &arrays, vec![1; keys.len()])?;
        Ok((rows, encoded.collect()))
    }

    /// Returns the encoded keys of a [`LookupRequest`].
    pub(super) fn encoded_keys(&self, request: &str) -> QueryResult<Vec<Vec<u8>>> {
        Ok(self.keys(&parse_request(request)?)?.1)
    }

    /// Returns the rows for a [`LookupRequest`] as a JSON array, or [`DECLINED`].
    pub(super) fn respond(&self, request: &str) -> QueryResult<String> {
        let request = parse_request(request)?;
        let (keys, encoded) = self.keys(&request)?;
        let times = match self.closing_part {
            Some(part) => closing_index::times(&keys, part)?,
            None => vec![None; encoded.len()],
        };

        let mut freshness = None;
        if let Some(age_ms) = request.max_age_ms {
            freshness = Some(Freshness {
                column: self.time_column(request.time_column.as_ref())?,
                oldest_ms: now_ms().cast_signed().saturating_sub_unsigned(age_ms),
            });
        }
        let is_fresh = |row: &&[u8]| {
            freshness
                .as_ref()
                .is_none_or(|fresh| time_ms(row, fresh.column) >= Some(fresh.oldest_ms))
        };

        // Read all rows from one snapshot. A row that is missing or too old is null.
        let snapshot = self.state.snapshot();
        let read = |key: &[u8]| snapshot.get(self.namespace, key);
        let forgotten_us = read(closing_index::FORGOTTEN_KEY)?
            .and_then(|bytes| Some(i64::from_be_bytes(bytes.try_into().ok()?)));
        let mut rows = String::new();
        for (index, key) in encoded.iter().enumerate() {
            let stored = read(&[&[ROW], &key[..]].concat())?;
            let may_be_forgotten = forgotten_us.is_some() && times[index] <= forgotten_us;
            if stored.is_none() && (self.emits_on_close || may_be_forgotten) {
                return Ok(DECLINED.to_owned());
            }

            let row = stored
                .as_deref()
                .map(|stored| StoredRow::parse(stored).value)
                .filter(is_fresh);
            if index > 0 {
                rows.push(',');
            }
            rows += &String::from_utf8_lossy(row.unwrap_or(b"null"));

            if rows.len() > RESPONSE_BYTES_MAX {
                return Err(invalid(format!(
                    "the rows exceed {} MiB; look up fewer keys",
                    RESPONSE_BYTES_MAX >> 20
                )));
            }
        }
        Ok(format!("[{rows}]"))
    }
}
