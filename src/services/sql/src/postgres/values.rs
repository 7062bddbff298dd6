//! Conversion between Arrow and PostgreSQL's types and values.

use std::sync::Arc;

use arrow_pg::datatypes::df::deserialize_parameters;
use arrow_pg::datatypes::{encode_recordbatch, into_pg_type};
use bytes::{Buf, Bytes};
use datafusion::arrow::array::{ArrayRef, RecordBatch};
use datafusion::arrow::compute::{CastOptions, cast_with_options};
use datafusion::arrow::datatypes::{DataType, Schema, TimeUnit};
use datafusion::common::{ParamValues, ScalarValue};
use pgwire::api::Type;
use pgwire::api::portal::Portal;
use pgwire::api::results::{FieldFormat, FieldInfo};
use pgwire::api::stmt::StoredStatement;
use pgwire::error::{ErrorInfo, PgWireError};
use pgwire::messages::data::DataRow;
use pgwire::messages::extendedquery::Bind;

use crate::error::{ErrorKind, QueryError, QueryResult};
use crate::formats::to_json_text;

/// PostgreSQL's own limit.
const COLUMNS_MAX: usize = 1664;

impl From<PgWireError> for QueryError {
    fn from(error: PgWireError) -> Self {
        ErrorKind::InvalidValue.error(ErrorInfo::from(error).message)
    }
}

/// Returns the type as which a column is sent. Nested values other than lists of scalars are JSON.
pub(crate) fn column_type(data_type: &DataType) -> Type {
    match data_type {
        DataType::Null => Type::TEXT,
        DataType::UInt64 => Type::INT8,
        DataType::List(element) if !element.data_type().is_nested() => {
            into_pg_type(data_type).unwrap_or(Type::JSON)
        }
        nested if nested.is_nested() => Type::JSON,
        scalar => into_pg_type(scalar).unwrap_or(Type::TEXT),
    }
}

/// Returns the format of value `index`. A single code applies to all values.
fn format_at(codes: &[i16], index: usize) -> FieldFormat {
    FieldFormat::from(codes.get(index).or(codes.first()).copied().unwrap_or(0))
}

pub(super) fn describe_fields(
    schema: &Schema,
    format_codes: &[i16],
) -> QueryResult<Arc<Vec<FieldInfo>>> {
    if schema.fields().len() > COLUMNS_MAX {
        return Err(
            ErrorKind::TooComplex.error(format!("a result can have at most {COLUMNS_MAX} columns"))
        );
    }
    let fields = schema.fields().iter().enumerate();
    let fields = fields.map(|(index, field)| {
        FieldInfo::new(
            field.name().replace('\0', "\\0"),
            None,
            None,
            column_type(field.data_type()),
            format_at(format_codes, index),
        )
    });
    Ok(Arc::new(fields.collect()))
}

pub(super) fn encode_rows(
    fields: &Arc<Vec<FieldInfo>>,
    batch: &RecordBatch,
) -> QueryResult<Vec<DataRow>> {
    let convert = |(column, field): (&ArrayRef, &FieldInfo)| {
        let cast = |to| {
            cast_with_options(
                column,
                &to,
                &CastOptions {
                    safe: false,
                    ..CastOptions::default()
                },
            )
        };
        let converted = match *field.datatype() {
            Type::JSON => to_json_text(column)?,
            Type::TEXT => cast(DataType::Utf8)?,
            Type::INT8 => cast(DataType::Int64)?,
            // The encoder's own decimals have only 28 digits.
            Type::NUMERIC if field.format() == FieldFormat::Text => cast(DataType::Utf8)?,
            _ => Arc::clone(column),
        };
        Ok(("", converted))
    };
    let columns = batch
        .columns()
        .iter()
        .zip(fields.iter())
        .map(convert)
        .collect::<QueryResult<Vec<_>>>()?;
    Ok(
        encode_recordbatch(Arc::clone(fields), RecordBatch::try_from_iter(columns)?)
            .collect::<Result<_, _>>()?,
    )
}

/// Decodes the parameters of a statement. Those without a type are text, and those without a value are null.
pub(super) fn decode_parameters(
    types: &[Option<Type>],
    values: &[Option<Bytes>],
    format_codes: &[i16],
) -> QueryResult<Vec<ScalarValue>> {
    let decode = |(index, pg_type): (usize, &Option<Type>)| {
        let value = decode_parameter(
            pg_type.clone().unwrap_or(Type::TEXT),
            values.get(index).cloned().flatten(),
            format_at(format_codes, index),
        );
        value.map_err(|error| {
            error
                .kind
                .error(format!("invalid parameter ${}: {error}", index + 1))
        })
    };
    types.iter().enumerate().map(decode).collect()
}

fn decode_parameter(
    pg_type: Type,
    value: Option<Bytes>,
    format: FieldFormat,
) -> QueryResult<ScalarValue> {
    // The decoder allocates for the number of elements that a binary array claims, which follows three other integers.
    if format == FieldFormat::Binary
        && pg_type.name().starts_with('_')
        && let Some(mut rest) = value.as_ref().and_then(|bytes| bytes.get(12..))
        && rest
            .try_get_u32()
            .is_ok_and(|count| count as usize > rest.len())
    {
        return Err(ErrorKind::InvalidValue.error("the array is truncated"));
    }
    let pg_type = match pg_type {
        Type::OID => Type::INT4,
        Type::JSON | Type::JSONB | Type::UUID if format == FieldFormat::Text => Type::TEXT,
        other => other,
    };
    let target = (pg_type == Type::TIMESTAMPTZ)
        .then(|| DataType::Timestamp(TimeUnit::Microsecond, Some("+00:00".into())));
    let statement = StoredStatement::new(String::new(), (), vec![Some(pg_type)]);
    let portal = Portal::try_new(
        &Bind::new(None, None, vec![format.value()], vec![value], Vec::new()),
        Arc::new(statement),
    )?;
    Ok(match deserialize_parameters(&portal, &[target.as_ref()])? {
        ParamValues::List(mut values) if !values.is_empty() => values.swap_remove(0).value,
        _ => ScalarValue::Utf8(None),
    })
}
