//! Encoding of results as JSON, CSV and Parquet.
//!
//! [`ResultEncoder`] uses Arrow's writers. Columns whose type the format lacks are first converted
//! to text, and values that Arrow would print differently than PostgreSQL get their own JSON
//! encoder.

use std::collections::HashSet;
use std::sync::{Arc, LazyLock};

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray as _, RecordBatch, RecordBatchOptions, StringArray, StringBuilder,
    make_array,
};
use datafusion::arrow::csv::WriterBuilder;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use datafusion::arrow::error::ArrowError;
use datafusion::arrow::json::writer::{
    Encoder, EncoderFactory, EncoderOptions, NullableEncoder, make_encoder,
};
use datafusion::common::Result;
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::file::properties::WriterProperties;
use tailwater_analytics_api::{Column, QueryFormat};
use tailwater_table::JSON;

use crate::dialect::{NUMERIC, Type, Value, is_valid_json, output_name, to_json};

const ROW_GROUP_BYTES: usize = 16 << 20;
/// The approximate memory for the metadata of a column chunk, which is kept for the footer.
const COLUMN_CHUNK_BYTES: usize = 4 << 10;

/// Describes the columns of `schema`. A name that is already taken gets a numeric suffix.
pub(crate) fn describe_columns(schema: &Schema) -> Vec<Column> {
    let mut taken = HashSet::new();
    let describe = |field: &FieldRef| {
        let shown = output_name(field.name());
        let mut name = shown.to_owned();
        let mut suffix = 1;
        while !taken.insert(name.clone()) {
            suffix += 1;
            name = format!("{shown}_{suffix}");
        }
        Column {
            name,
            data_type: type_name(field.data_type()),
        }
    };
    schema.fields().iter().map(describe).collect()
}

/// Returns the SQL name of a type, as the HTTP API and error messages show it.
pub(crate) fn type_name(data_type: &DataType) -> String {
    use DataType as T;
    let name = match data_type {
        T::Int8 | T::Int16 | T::UInt8 => "smallint",
        T::Int32 | T::UInt16 => "integer",
        T::Int64 | T::UInt32 | T::UInt64 => "bigint",
        T::Float32 => "real",
        T::Float64 => "double",
        T::Utf8 | T::Utf8View => "text",
        &NUMERIC => "numeric",
        T::Binary | T::LargeBinary | T::BinaryView => "bytea",
        T::Date32 | T::Date64 => "date",
        T::Time32(_) | T::Time64(_) => "time",
        T::Timestamp(..) => "timestamp",
        T::Interval(_) | T::Duration(_) => "interval",
        &JSON => "json",
        T::Map(..) => "map",
        T::Decimal128(precision, scale) | T::Decimal256(precision, scale) => {
            return format!("decimal({precision},{scale})");
        }
        T::List(element) | T::LargeList(element) => {
            return format!("{}[]", type_name(element.data_type()));
        }
        T::Struct(fields) => {
            let fields: Vec<_> = fields
                .iter()
                .map(|field| format!("{} {}", field.name(), type_name(field.data_type())))
                .collect();
            return format!("struct<{}>", fields.join(", "));
        }
        other => return other.to_string().to_lowercase(),
    };
    name.to_owned()
}

fn json_options() -> EncoderOptions {
    let options = EncoderOptions::default().with_explicit_nulls(true);
    options.with_encoder_factory(Arc::new(ExactValues))
}

/// Returns whether Arrow would print a value of the array differently than PostgreSQL, or as null.
fn needs_own_text(array: &dyn Array) -> bool {
    use datafusion::arrow::datatypes::{Float32Type, Float64Type};
    match array.data_type() {
        DataType::Float32 => !array
            .as_primitive::<Float32Type>()
            .values()
            .iter()
            .all(|value| value.is_finite()),
        DataType::Float64 => !array
            .as_primitive::<Float64Type>()
            .values()
            .iter()
            .all(|value| value.is_finite()),
        other => matches!(Type::of(other), Type::Numeric | Type::Interval),
    }
}

/// The factory of [`ValueEncoder`]s, for JSON columns and for arrays for which [`needs_own_text`]
/// holds.
#[derive(Debug)]
struct ExactValues;

/// A JSON encoder that prints an array's values as PostgreSQL does.
struct ValueEncoder<'a> {
    values: Vec<Value>,
    /// Arrow's encoder, which prints the finite values of a float array. An array without NaN or
    /// infinity is printed by Arrow alone. A finite value must have the same text in both kinds of
    /// array, because a materialized view identifies its rows by their text.
    finite_floats: Option<NullableEncoder<'a>>,
}

static ARROW_OPTIONS: LazyLock<EncoderOptions> = LazyLock::new(EncoderOptions::default);

impl EncoderFactory for ExactValues {
    fn make_default_encoder<'a>(
        &self,
        field: &'a FieldRef,
        array: &'a dyn Array,
        _: &'a EncoderOptions,
    ) -> Result<Option<NullableEncoder<'a>>, ArrowError> {
        if *array.data_type() != JSON && !needs_own_text(array) {
            return Ok(None);
        }

        let values = Value::from_array(&make_array(array.to_data()))?;
        let finite_floats = if array.data_type().is_floating() {
            Some(make_encoder(field, array, &ARROW_OPTIONS)?)
        } else {
            None
        };
        let encoder = Box::new(ValueEncoder {
            values,
            finite_floats,
        });
        Ok(Some(NullableEncoder::new(encoder, array.logical_nulls())))
    }
}

impl Encoder for ValueEncoder<'_> {
    fn encode(&mut self, row: usize, out: &mut Vec<u8>) {
        let mut json = to_json(&self.values[row]).0;

        // NaN and the infinities are quoted, so only a finite float ends with a digit.
        if let Some(arrow) = &mut self.finite_floats
            && json.ends_with(|last: char| last.is_ascii_digit())
        {
            return arrow.encode(row, out);
        }

        // Write malformed JSON as a string, so that the output stays valid.
        if !is_valid_json(&json) {
            json = to_json(&Value::Text(json)).0;
        }

        // Remove line breaks, because the HTTP API's event stream has one JSON document on each
        // line. In valid JSON, they are only whitespace.
        out.extend(json.bytes().filter(|byte| !matches!(byte, b'\n' | b'\r')));
    }
}

/// Converts each value to PostgreSQL's text form, and nested ones to JSON.
fn to_text(array: &ArrayRef) -> Result<ArrayRef> {
    if array.data_type().is_nested() {
        return to_json_text(array);
    }
    let texts = Value::from_array(array)?.into_iter();
    Ok(Arc::new(StringArray::from_iter(texts.map(|value| {
        (value != Value::Null).then(|| value.to_string())
    }))))
}

/// Converts each value to JSON text.
pub(crate) fn to_json_text(array: &ArrayRef) -> Result<ArrayRef> {
    let field = Arc::new(Field::new("", array.data_type().clone(), true));
    let options = json_options();
    let mut encoder = make_encoder(&field, array, &options)?;

    let mut texts = StringBuilder::new();
    let mut text = Vec::new();
    for row in 0..array.len() {
        if encoder.is_null(row) {
            texts.append_null();
        } else {
            text.clear();
            encoder.encode(row, &mut text);
            texts.append_value(String::from_utf8_lossy(&text));
        }
    }
    Ok(Arc::new(texts.finish()))
}

/// An encoder of the batches of one result.
pub(crate) struct ResultEncoder {
    /// The result's schema, with unique names, and with text in place of the types that the format
    /// lacks.
    schema: SchemaRef,
    writer: FormatWriter,
}

enum FormatWriter {
    /// Writes each batch as arrays that are separated by commas.
    Json,
    Csv {
        needs_header: bool,
    },
    Parquet(Box<ArrowWriter<Vec<u8>>>),
}

impl ResultEncoder {
    pub(crate) fn new(format: QueryFormat, schema: &Schema) -> Result<Self> {
        let mut fields = Vec::new();
        for (field, column) in schema.fields().iter().zip(describe_columns(schema)) {
            let family = Type::of(field.data_type());
            let is_text = match format {
                QueryFormat::Json => false,
                QueryFormat::Csv => matches!(
                    family,
                    Type::Json | Type::Array | Type::Numeric | Type::Interval
                ),
                QueryFormat::Parquet => family == Type::Interval || *field.data_type() == JSON,
            };
            let data_type = if is_text {
                DataType::Utf8
            } else {
                field.data_type().clone()
            };
            fields.push(Field::new(column.name, data_type, true));
        }
        let schema = Arc::new(Schema::new(fields));

        let writer = match format {
            QueryFormat::Json => FormatWriter::Json,
            QueryFormat::Csv => FormatWriter::Csv { needs_header: true },
            QueryFormat::Parquet => {
                let properties = WriterProperties::builder()
                    .set_compression(Compression::SNAPPY)
                    .build();
                FormatWriter::Parquet(Box::new(ArrowWriter::try_new(
                    Vec::new(),
                    Arc::clone(&schema),
                    Some(properties),
                )?))
            }
        };
        Ok(Self { schema, writer })
    }

    /// Returns the next bytes of the output. There may be none yet.
    pub(crate) fn encode(&mut self, batch: &RecordBatch) -> Result<Vec<u8>> {
        // Convert the batch to the encoder's schema.
        let convert = |(column, field): (&ArrayRef, &FieldRef)| match field.data_type() {
            DataType::Utf8 if *column.data_type() != DataType::Utf8 => to_text(column),
            other => Ok(datafusion::arrow::compute::cast(column, other)?),
        };
        let columns = batch
            .columns()
            .iter()
            .zip(self.schema.fields())
            .map(convert)
            .collect::<Result<_>>()?;
        let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
        let batch = RecordBatch::try_new_with_options(Arc::clone(&self.schema), columns, &options)?;

        match &mut self.writer {
            FormatWriter::Json => json_rows(&batch),
            FormatWriter::Csv { needs_header } => {
                let mut writer = WriterBuilder::new()
                    .with_header(std::mem::take(needs_header))
                    .build(Vec::new());
                writer.write(&batch)?;
                Ok(writer.into_inner())
            }
            FormatWriter::Parquet(writer) => {
                writer.write(&batch)?;
                if writer.in_progress_size() >= ROW_GROUP_BYTES {
                    writer.flush()?;
                }
                Ok(std::mem::take(writer.inner_mut()))
            }
        }
    }

    /// Returns the memory that the encoder keeps between batches.
    pub(crate) fn memory_bytes(&self) -> usize {
        let FormatWriter::Parquet(writer) = &self.writer else {
            return 0;
        };
        let column_chunks: usize = writer
            .flushed_row_groups()
            .iter()
            .map(|group| group.num_columns())
            .sum();
        writer.memory_size() + column_chunks * COLUMN_CHUNK_BYTES
    }

    /// Returns the last bytes of the output.
    pub(crate) fn finish(mut self) -> Result<Vec<u8>> {
        match self.writer {
            FormatWriter::Parquet(writer) => Ok(writer.into_inner()?),
            // An empty batch writes the CSV header if the result has no rows.
            _ => self.encode(&RecordBatch::new_empty(Arc::clone(&self.schema))),
        }
    }
}

/// Encodes each row as a JSON array, with commas between the rows.
fn json_rows(batch: &RecordBatch) -> Result<Vec<u8>> {
    let options = json_options();
    let columns = batch.schema_ref().fields().iter().zip(batch.columns());
    let mut encoders = columns
        .map(|(field, column)| make_encoder(field, column, &options))
        .collect::<Result<Vec<_>, _>>()?;

    let mut text = Vec::new();
    for row in 0..batch.num_rows() {
        text.extend_from_slice(if row == 0 { b"[" } else { b",[" });
        for (index, encoder) in encoders.iter_mut().enumerate() {
            if index > 0 {
                text.push(b',');
            }
            if encoder.is_null(row) {
                text.extend_from_slice(b"null")
            } else {
                encoder.encode(row, &mut text)
            }
        }
        text.push(b']');
    }
    Ok(text)
}
