//! Encoding of results as JSON, CSV and Parquet.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, RecordBatch, RecordBatchOptions, StringBuilder};
use datafusion::arrow::csv::WriterBuilder;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use datafusion::arrow::json::writer::{EncoderOptions, make_encoder};
use datafusion::common::Result;
use datafusion::logical_expr::ScalarFunctionArgs;
use datafusion_functions_json::udfs::json_union_to_text_udf;
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::file::properties::WriterProperties;
use tailwater_analytics_api::{Column, QueryFormat};

const ROW_GROUP_BYTES: usize = 16 << 20;
/// The approximate memory for the metadata of a column chunk, which is kept for the footer.
const COLUMN_CHUNK_BYTES: usize = 4 << 10;

/// Describes the columns of `schema`. A name that is already taken gets a numeric suffix.
pub(crate) fn describe_columns(schema: &Schema) -> Vec<Column> {
    let mut taken = HashSet::new();
    let describe = |field: &FieldRef| {
        let (mut name, mut suffix) = (field.name().clone(), 1);
        while !taken.insert(name.clone()) {
            suffix += 1;
            name = format!("{}_{suffix}", field.name());
        }
        Column {
            name,
            data_type: type_name(field.data_type()),
        }
    };
    schema.fields().iter().map(describe).collect()
}

fn type_name(data_type: &DataType) -> String {
    use DataType as T;
    let name = match data_type {
        T::Int8 | T::Int16 | T::UInt8 => "smallint",
        T::Int32 | T::UInt16 => "integer",
        T::Int64 | T::UInt32 | T::UInt64 => "bigint",
        T::Float32 => "real",
        T::Float64 => "double",
        T::Utf8 | T::LargeUtf8 | T::Utf8View => "text",
        T::Binary | T::LargeBinary | T::BinaryView => "bytea",
        T::Date32 | T::Date64 => "date",
        T::Time32(_) | T::Time64(_) => "time",
        T::Timestamp(..) => "timestamp",
        T::Interval(_) | T::Duration(_) => "interval",
        T::Union(..) => "json",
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

/// Converts each value to JSON text.
pub(crate) fn to_json_text(array: &ArrayRef) -> Result<ArrayRef> {
    let field = Arc::new(Field::new("", array.data_type().clone(), true));
    // The operator `->` returns a union.
    if let DataType::Union(..) = array.data_type() {
        let call = ScalarFunctionArgs {
            args: vec![Arc::clone(array).into()],
            arg_fields: vec![field],
            number_rows: array.len(),
            return_field: Arc::new(Field::new("", DataType::Utf8View, true)),
            config_options: Arc::default(),
        };
        return json_union_to_text_udf()
            .inner()
            .invoke_with_args(call)?
            .cast_to(&DataType::Utf8, None)?
            .into_array(array.len());
    }
    let options = EncoderOptions::default().with_explicit_nulls(true);
    let mut encoder = make_encoder(&field, array, &options)?;
    let (mut texts, mut text) = (StringBuilder::new(), Vec::new());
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
    /// The result's schema, with unique names, and with text in place of the types that the format lacks.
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
        let fields = schema
            .fields()
            .iter()
            .zip(describe_columns(schema))
            .map(|(field, column)| {
                let is_text = matches!(
                    field.data_type(),
                    DataType::Union(..) | DataType::Interval(_)
                ) || (format == QueryFormat::Csv && field.data_type().is_nested());
                Field::new(
                    column.name,
                    if is_text {
                        DataType::Utf8
                    } else {
                        field.data_type().clone()
                    },
                    true,
                )
            });
        let schema = Arc::new(Schema::new(fields.collect::<Vec<_>>()));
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
        let convert = |(column, field): (&ArrayRef, &FieldRef)| match column.data_type().is_nested()
            && !field.data_type().is_nested()
        {
            true => to_json_text(column),
            false => Ok(datafusion::arrow::compute::cast(column, field.data_type())?),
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
        writer.memory_size()
            + writer
                .flushed_row_groups()
                .iter()
                .map(|group| group.num_columns() * COLUMN_CHUNK_BYTES)
                .sum::<usize>()
    }

    /// Returns the last bytes of the output.
    pub(crate) fn finish(mut self) -> Result<Vec<u8>> {
        match self.writer {
            FormatWriter::Parquet(writer) => Ok(writer.into_inner()?),
            _ => self.encode(&RecordBatch::new_empty(Arc::clone(&self.schema))),
        }
    }
}

fn json_rows(batch: &RecordBatch) -> Result<Vec<u8>> {
    let options = EncoderOptions::default().with_explicit_nulls(true);
    let columns = batch.schema_ref().fields().iter().zip(batch.columns());
    let mut encoders = columns
        .map(|(field, column)| make_encoder(field, column, &options))
        .collect::<Result<Vec<_>, _>>()?;
    let mut text = Vec::new();
    for row in 0..batch.num_rows() {
        text.extend_from_slice(if row == 0 { b"[" } else { b",[" });
        for (index, encoder) in encoders.iter_mut().enumerate() {
            text.extend((index > 0).then_some(b','));
            match encoder.is_null(row) {
                true => text.extend_from_slice(b"null"),
                false => encoder.encode(row, &mut text),
            }
        }
        text.push(b']');
    }
    Ok(text)
}
