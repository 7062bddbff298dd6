//! Lookups by key in a view's committed state, in its worker.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::compute::kernels::cast_utils::string_to_datetime;
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use serde_json::value::RawValue;
use tailwater_analytics_api::LookupRequest;
use tailwater_dataflow::{RowCodec, StateReader};
use tailwater_service::now_ms;

use super::StoredTable;
use super::rows::{ROW, split};
use crate::dialect::{NUMERIC, Value, cast};
use crate::error::{ErrorKind, QueryError, QueryResult};
use crate::streaming::table_functions::comma_separated;

const KEYS_MAX: usize = 1000;
const RESPONSE_BYTES_MAX: usize = 16 << 20;

pub(super) struct Lookup {
    columns: SchemaRef,
    key: Option<(Schema, RowCodec)>,
    state: StateReader,
}

fn invalid(reason: impl ToString) -> QueryError {
    ErrorKind::InvalidValue.error(reason)
}

/// Returns a key's value for each of the key `columns`.
fn parts<'a>(key: &'a RawValue, columns: &Schema) -> QueryResult<Vec<&'a RawValue>> {
    let names = columns.fields().iter().map(|it| it.name());
    let parts = match serde_json::from_str::<BTreeMap<String, _>>(key.get()) {
        Ok(mut members) => names
            .clone()
            .map(|it| members.remove(it))
            .collect::<Option<Vec<_>>>()
            .filter(|_| members.is_empty()),
        Err(_) => Some(serde_json::from_str(key.get()).unwrap_or_else(|_| vec![key])),
    };
    parts.filter(|it| it.len() == names.len()).ok_or_else(|| {
        invalid(format!(
            "a key needs a value for each of these columns: ({})",
            comma_separated(names)
        ))
    })
}

fn convert(json: &RawValue, column: &Field) -> QueryResult<Value> {
    let text = serde_json::from_str(json.get()).unwrap_or_else(|_| Some(json.get().to_owned()));
    let given = match text {
        None => return Ok(Value::Null),
        Some(_) if *column.data_type() == tailwater_table::JSON => Value::Text(json.get().into()),
        Some(text) => Value::Text(text.into()),
    };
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

fn time_ms(row: &[u8], column: &str) -> Option<i64> {
    let members: BTreeMap<String, &RawValue> = serde_json::from_slice(row).ok()?;
    Some(
        string_to_datetime(&chrono::Utc, members.get(column)?.get().trim_matches('"'))
            .ok()?
            .timestamp_millis(),
    )
}

impl Lookup {
    pub(super) fn new(table: &StoredTable, state: StateReader) -> QueryResult<Self> {
        let columns = Arc::clone(table.columns()?.arrow());
        let key = table
            .key
            .as_ref()
            .map(|it| columns.project(it))
            .transpose()?;
        Ok(Self {
            key: key
                .map(|it| RowCodec::new(&it).map(|codec| (it, codec)))
                .transpose()?,
            columns,
            state,
        })
    }

    fn time_column(&self, named: Option<&String>) -> QueryResult<&str> {
        let times = self
            .columns
            .fields()
            .iter()
            .filter(|it| matches!(it.data_type(), DataType::Timestamp(..)));
        match Vec::from_iter(times.filter(|it| named.is_none_or(|name| it.name() == name)))[..] {
            [only] => Ok(only.name()),
            _ => Err(invalid(
                "a maximum age needs a timestamp column in the view, such as max(_timestamp); if there are several, name one as the time column",
            )),
        }
    }

    /// Returns the rows for a [`LookupRequest`] as a JSON array.
    pub(super) fn respond(&self, request: &str) -> QueryResult<String> {
        let request: LookupRequest = serde_json::from_str(request)
            .map_err(|error| invalid(format!("invalid lookup: {error}")))?;
        let (columns, codec) = self.key.as_ref().ok_or_else(|| {
            invalid(
                "the view has no key: select all columns of its GROUP BY, or _key from latest() of a topic without a key schema",
            )
        })?;
        if request.keys.len() > KEYS_MAX {
            return Err(invalid(format!("a lookup is limited to {KEYS_MAX} keys")));
        }
        let keys: Vec<_> = request
            .keys
            .iter()
            .map(|it| parts(it, columns))
            .collect::<QueryResult<_>>()?;
        let mut arrays = Vec::new();
        for (index, column) in columns.fields().iter().enumerate() {
            arrays.push(Value::to_array(
                &keys
                    .iter()
                    .map(|it| convert(it[index], column))
                    .collect::<QueryResult<Vec<_>>>()?,
                column.data_type(),
            )?);
        }
        let oldest = request
            .max_age_ms
            .map(|age| {
                self.time_column(request.time_column.as_ref())
                    .map(|it| (it, now_ms().cast_signed().saturating_sub_unsigned(age)))
            })
            .transpose()?;
        let encoded = codec.encode(&arrays)?;
        let read = self.state.snapshot()?;
        let mut rows = String::new();
        for index in 0..keys.len() {
            let stored = read(&[&[ROW], encoded.get(index)].concat())?;
            let row = stored.as_deref().map(|it| split(it).1).filter(|row| {
                oldest.is_none_or(|(column, oldest)| time_ms(row, column) >= Some(oldest))
            });
            rows.extend([
                if index > 0 { "," } else { "" },
                &String::from_utf8_lossy(row.unwrap_or(b"null")),
            ]);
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
