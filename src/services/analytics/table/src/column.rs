//! Column buffers that are filled from JSON in one pass.
//!
//! `BatchBuilder` has a [`Column`] for each column of a table. [`Column::read`] converts the next
//! JSON value, and [`Column::finish`] returns the Arrow array. Unlike Arrow's builders and its JSON
//! reader, these buffers can be truncated, which removes a rejected record from a batch. A value is
//! written at a given row, and skipped rows become null, so absent fields need no work for each
//! record.
//!
//! The rules differ between SQL queries and *sinks*, the jobs that copy a topic into a data lake
//! table. A sink's user can choose a column's type with a *hint*. A value that fits no column of a
//! sink *overflows*: it goes to the JSON column `_overflow`, under its JSON Pointer, such as
//! `/items/0/price`.

use std::mem::{replace, take};
use std::sync::Arc;

use arrow::array::{
    ArrayRef, AsArray, BinaryArray, Decimal128Array, Float64Array, Int64Array, ListArray, MapArray,
    StructArray,
};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::compute::cast;
use arrow::datatypes::{DataType, FieldRef, TimeUnit};
use base64::prelude::{BASE64_STANDARD, Engine};
use jiter::{Jiter, Peek};
use tailwater_client::Header;
use tailwater_schema::ValueType;

use crate::error::{RowResult, excerpt, rejected};
use crate::names::ColumnNames;
use crate::overflow::Overflow;
use crate::rules::SinkRules;
use crate::struct_columns::StructColumns;
use crate::{AppendError, JSON, UnsupportedColumn, scalar};

/// Maximum size of one row. A list of empty objects can be thousands of times larger in columns
/// than in JSON.
pub(crate) const ROW_BYTES_MAX: usize = 64 << 20;

/// The state of converting one record.
pub(crate) struct RowContext {
    /// Whether the row is for a sink and not a query. A sink's text columns hold any value, and its
    /// timestamps may be numbers. A query's types are strict.
    pub(crate) is_sink: bool,
    /// Whether the value was decoded with a registered schema.
    pub(crate) has_schema: bool,
    pub(crate) record_timestamp_ms: i64,
    /// Whether a value is also kept in `_overflow` if its column alters it, for example by
    /// rounding.
    pub(crate) keeps_originals: bool,
    /// Whether integers may be strings and enums numbers, as in Protobuf's JSON mapping.
    pub(crate) allows_quotes: bool,
    /// Whether a top-level field without a column is skipped.
    pub(crate) skips_unknown_fields: bool,
    /// Whether nested fields without a column are skipped too.
    pub(crate) has_fixed_columns: bool,
    /// Whether a field may fill a column whose name differs in case.
    pub(crate) ignores_case: bool,
    /// Whether a field has filled such a column.
    pub(crate) has_ignored_case: bool,
    /// The values that fit no column, or `None` if such a value rejects the record.
    pub(crate) overflow: Option<Overflow>,
    /// The memory that the row takes so far.
    pub(crate) size_bytes: usize,
}

impl RowContext {
    #[inline]
    pub(crate) fn overflow_count(&self) -> usize {
        self.overflow.as_ref().map_or(0, Overflow::len)
    }

    /// Prepends a member's name or an item's index to the pointers of the overflowed values, from
    /// index `first` on.
    #[inline]
    pub(crate) fn nest_overflow(
        &mut self,
        first: usize,
        name: impl FnOnce() -> String,
    ) -> RowResult {
        let Some(overflow) = self
            .overflow
            .as_ref()
            .filter(|overflow| overflow.len() > first)
        else {
            return Ok(());
        };
        let name = name();
        self.reserve(overflow.pointer_bytes(first, &name))?;
        if let Some(overflow) = &mut self.overflow {
            overflow.nest(first, &name);
        }
        Ok(())
    }

    /// Counts memory before it is allocated.
    #[inline]
    fn reserve(&mut self, bytes: usize) -> RowResult {
        self.size_bytes += bytes;
        if self.size_bytes > ROW_BYTES_MAX {
            return Err(rejected(format!(
                "the row exceeds the limit of {ROW_BYTES_MAX} bytes"
            )));
        }
        Ok(())
    }
}

/// The values of a column. Variable-length values have one more offset than rows.
#[derive(Debug)]
enum Values {
    /// Integers, booleans, dates, times and timestamps.
    Integer(Vec<i64>),
    Float(Vec<f64>),
    Decimal {
        values: Vec<i128>,
        scale: i8,
        /// The exclusive upper bound of an unscaled value's magnitude: 10 to the precision.
        limit: u128,
    },
    Bytes {
        offsets: Vec<i32>,
        bytes: Vec<u8>,
        is_text: bool,
    },
    /// A list, or a map as a list of entries.
    List {
        offsets: Vec<i32>,
        item: Box<Column>,
    },
    Struct(StructColumns),
}

/// The buffer of one column, or of a part of a nested column.
#[derive(Debug)]
pub(crate) struct Column {
    field: FieldRef,
    /// The dotted name, for errors.
    path: String,
    /// The size of a row without its variable-length parts, which is also the size of a null.
    pub(crate) fixed_bytes: usize,
    /// Whether a sink's text column has the hint `json`. It then keeps every value as JSON text, so
    /// a string keeps its quotes.
    is_json: bool,
    /// The unit of Unix times, if a hint names it.
    time_unit: Option<TimeUnit>,
    validity: Vec<bool>,
    values: Values,
}

impl Column {
    /// Creates an empty buffer. `prefix` is the parent's path and a dot, or empty at the top level.
    pub(crate) fn new(field: &FieldRef, prefix: &str) -> Result<Self, UnsupportedColumn> {
        use DataType as T;
        let path = format!("{prefix}{}", field.name());
        let list = |item| {
            Ok(Values::List {
                offsets: vec![0],
                item: Self::new(item, &format!("{path}."))?.into(),
            })
        };
        let bytes = |is_text| Values::Bytes {
            offsets: vec![0],
            bytes: Vec::new(),
            is_text,
        };

        let values = match field.data_type() {
            T::Boolean
            | T::Int8
            | T::Int16
            | T::Int32
            | T::Int64
            | T::Date32
            | T::Time64(TimeUnit::Microsecond)
            | T::Timestamp(TimeUnit::Microsecond, _) => Values::Integer(Vec::new()),
            T::Float32 | T::Float64 => Values::Float(Vec::new()),
            &T::Decimal128(precision @ 1..=38, scale) => Values::Decimal {
                values: Vec::new(),
                scale,
                limit: 10_u128.pow(precision.into()),
            },
            T::Utf8 | T::LargeUtf8 | T::Utf8View => bytes(true),
            T::Binary | T::LargeBinary | T::BinaryView => bytes(false),
            T::List(item) => list(item)?,
            T::Map(entry, false) if is_map_entry(entry) => list(entry)?,
            T::Struct(fields) if !fields.is_empty() => Values::Struct(StructColumns::new(
                fields,
                format!("{path}."),
                ColumnNames::new(fields, false).positions,
                |_| true,
            )?),
            _ => return Err(UnsupportedColumn(field.clone())),
        };

        // Every row costs a validity byte, and a value or an offset.
        let value_bytes = match &values {
            Values::Integer(_) | Values::Float(_) => 8,
            Values::Decimal { .. } => 16,
            Values::Bytes { .. } | Values::List { .. } => 4,
            Values::Struct(fields) => fields.columns.iter().map(|column| column.fixed_bytes).sum(),
        };
        Ok(Self {
            field: field.clone(),
            path,
            fixed_bytes: 1 + value_bytes,
            is_json: false,
            time_unit: None,
            validity: Vec::new(),
            values,
        })
    }

    /// Marks the columns that have the hint `json`, or a unit of time. `path` is this column's name
    /// in hints.
    pub(crate) fn apply_hints(&mut self, rules: &SinkRules, path: &str) {
        self.is_json = rules.hints.get(path) == Some(&ValueType::Any);
        self.time_unit = rules.time_unit(path);
        match &mut self.values {
            Values::List { item, .. } => item.apply_hints(rules, path),
            Values::Struct(fields) => fields.apply_hints(rules, &format!("{path}.")),
            _ => {}
        }
    }

    /// Appends nulls until there are `rows` rows.
    #[inline]
    fn pad(&mut self, rows: usize) {
        if self.validity.len() < rows {
            self.validity.resize(rows, false);
            match &mut self.values {
                Values::Integer(values) => values.resize(rows, 0),
                Values::Float(values) => values.resize(rows, 0.0),
                Values::Decimal { values, .. } => values.resize(rows, 0),
                Values::Bytes { offsets, .. } | Values::List { offsets, .. } => {
                    offsets.resize(rows + 1, end(offsets) as i32)
                }
                Values::Struct(_) => {}
            }
        }
    }

    /// Removes everything after `rows` rows, including a partly written value.
    pub(crate) fn truncate(&mut self, rows: usize) {
        self.validity.truncate(rows);
        match &mut self.values {
            Values::Integer(values) => values.truncate(rows),
            Values::Float(values) => values.truncate(rows),
            Values::Decimal { values, .. } => values.truncate(rows),
            Values::Bytes { offsets, bytes, .. } => {
                offsets.truncate(rows + 1);
                bytes.truncate(end(offsets));
            }
            Values::List { offsets, item } => {
                offsets.truncate(rows + 1);
                item.truncate(end(offsets));
            }
            Values::Struct(fields) => {
                for column in &mut fields.columns {
                    column.truncate(rows);
                }
            }
        }
    }

    /// Frees unused capacity, which rejected records could otherwise accumulate in one column after
    /// another.
    pub(crate) fn shrink(&mut self) {
        self.validity.shrink_to_fit();
        match &mut self.values {
            Values::Integer(values) => values.shrink_to_fit(),
            Values::Float(values) => values.shrink_to_fit(),
            Values::Decimal { values, .. } => values.shrink_to_fit(),
            Values::Bytes { offsets, bytes, .. } => {
                offsets.shrink_to_fit();
                bytes.shrink_to_fit();
            }
            Values::List { offsets, item } => {
                offsets.shrink_to_fit();
                item.shrink();
            }
            Values::Struct(fields) => {
                for column in &mut fields.columns {
                    column.shrink();
                }
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.validity.len()
    }

    pub(crate) fn set_null(&mut self, row: usize) -> RowResult {
        if !self.field.is_nullable() {
            return Err(rejected(format!(
                "the required column {} has no value",
                self.path
            )));
        }
        self.pad(row + 1);
        Ok(())
    }

    #[inline]
    pub(crate) fn set_integer(&mut self, row: usize, value: Option<i64>) -> RowResult {
        self.pad(row);
        match (&mut self.values, value) {
            (_, None) => return self.set_null(row),
            (Values::Integer(values), Some(value)) => values.push(value),
            _ => unreachable!("{} is not an integer column", self.path),
        }
        self.validity.push(true);
        Ok(())
    }

    /// Sets arbitrary bytes, which a text column holds in hexadecimal unless they are text.
    pub(crate) fn set_bytes(
        &mut self,
        row: usize,
        value: Option<&[u8]>,
        context: &mut RowContext,
    ) -> RowResult {
        self.set_bytes_with(row, value, context, scalar::write_as_text)
    }

    /// Sets UTF-8 text as it is.
    pub(crate) fn set_text(
        &mut self,
        row: usize,
        value: Option<&[u8]>,
        context: &mut RowContext,
    ) -> RowResult {
        self.set_bytes_with(row, value, context, |text, out| out.extend_from_slice(text))
    }

    fn set_bytes_with(
        &mut self,
        row: usize,
        value: Option<&[u8]>,
        context: &mut RowContext,
        write_text: fn(&[u8], &mut Vec<u8>),
    ) -> RowResult {
        let Some(value) = value else {
            return self.set_null(row);
        };
        self.pad(row);
        let Values::Bytes {
            offsets,
            bytes,
            is_text,
        } = &mut self.values
        else {
            unreachable!("{} is not a text or binary column", self.path);
        };

        context.reserve(value.len())?;
        if *is_text {
            write_text(value, bytes);

            // The text may be longer than the value, so count the difference too.
            context.reserve(bytes.len() - end(offsets) - value.len())?;
        } else {
            bytes.extend_from_slice(value);
        }

        offsets.push(bytes.len() as i32);
        self.validity.push(true);
        Ok(())
    }

    pub(crate) fn set_headers(
        &mut self,
        row: usize,
        headers: &[Header],
        context: &mut RowContext,
    ) -> RowResult {
        self.pad(row);
        let Values::List { offsets, item } = &mut self.values else {
            unreachable!("{} is not a list", self.path);
        };

        for header in headers {
            let index = item.add_entry(context)?;
            let [key, value] = item.entry_columns();
            key.set_bytes(index, Some(&header.key), context)?;
            value.set_bytes(index, header.value.as_deref(), context)?;
        }

        offsets.push(item.validity.len() as i32);
        self.validity.push(true);
        Ok(())
    }

    /// Adds a row to a column of headers or map entries, and returns its index.
    fn add_entry(&mut self, context: &mut RowContext) -> RowResult<usize> {
        context.reserve(self.fixed_bytes)?;
        self.validity.push(true);
        Ok(self.validity.len() - 1)
    }

    fn entry_columns(&mut self) -> &mut [Self; 2] {
        match &mut self.values {
            Values::Struct(fields) => fields
                .columns
                .first_chunk_mut()
                .expect("an entry has a key and a value"),
            _ => unreachable!("{} is not a struct", self.path),
        }
    }

    /// Reads the next JSON value into `row`. After an error, the column must be truncated.
    pub(crate) fn read(
        &mut self,
        row: usize,
        json: &mut Jiter<'_>,
        context: &mut RowContext,
    ) -> RowResult {
        if self.validity.len() > row {
            return Err(rejected(format!("the field {} occurs twice", self.path)));
        }

        let peek = json.peek()?;
        if peek == Peek::Null {
            json.known_null()?;
            return self.set_null(row);
        }

        self.pad(row);
        let start = json.current_index();
        let data_type = self.field.data_type();

        // Append the value to the buffer. `None` means that the value does not fit this column.
        let converted = match (&mut self.values, peek) {
            (Values::Integer(values), _) => {
                scalar::integer(json, peek, data_type, self.time_unit, context)
                    .map(|value| values.push(value))
            }
            (Values::Float(values), _) => {
                scalar::float(json, peek, context.is_sink || context.has_schema)
                    .filter(|&value| {
                        matches!(data_type, DataType::Float64) || scalar::fits_float32(value)
                    })
                    // Adding zero turns -0.0 into 0.0 for a query. Arrow compares the two as
                    // different, but SQL does not.
                    .map(|value| values.push(if context.is_sink { value } else { value + 0.0 }))
            }
            (
                Values::Decimal {
                    values,
                    scale,
                    limit,
                },
                _,
            ) => scalar::decimal(json, peek, *scale, context.is_sink || context.has_schema)
                .filter(|value| value.unsigned_abs() < *limit)
                .map(|value| values.push(value)),
            (
                Values::Bytes {
                    offsets,
                    bytes,
                    is_text: true,
                },
                _,
            ) => {
                // A JSON column takes any value as its JSON text. A text column takes a string's
                // content. It takes other values as JSON text only in a sink or from Protobuf.
                let keeps_json = self.is_json || (!context.is_sink && *data_type == JSON);
                let text = if keeps_json {
                    read_json(json, peek)?
                } else if peek == Peek::String {
                    json.known_str()?
                } else if context.is_sink || context.allows_quotes {
                    read_json(json, peek)?
                } else {
                    return self.mismatch(row, json, start, context);
                };
                context.reserve(text.len())?;
                bytes.extend_from_slice(text.as_bytes());
                offsets.push(bytes.len() as i32);
                Some(())
            }
            // A binary column takes Base64.
            (Values::Bytes { offsets, bytes, .. }, Peek::String) => {
                let text = json.known_str()?;
                context.reserve(text.len())?;
                BASE64_STANDARD
                    .decode_vec(text, bytes)
                    .ok()
                    .map(|()| offsets.push(bytes.len() as i32))
            }
            (Values::List { offsets, item }, _) => {
                match (data_type, peek) {
                    (DataType::List(_), Peek::Array) => item.read_items(json, context)?,
                    (DataType::Map(..), Peek::Object) => item.read_entries(json, context)?,
                    _ => return self.mismatch(row, json, start, context),
                }
                offsets.push(item.validity.len() as i32);
                Some(())
            }
            (Values::Struct(fields), Peek::Object) => Some(fields.read(row, json, context)?),
            _ => None,
        };
        if converted.is_none() {
            return self.mismatch(row, json, start, context);
        }

        // Keep the original in `_overflow` too if the column may not represent it faithfully: the
        // unit of a Unix time was a doubtful guess, or the conversion has altered the value.
        let original = json.slice_to_current(start);
        let is_guess = matches!(data_type, DataType::Timestamp(..))
            && self.time_unit.is_none()
            && scalar::has_uncertain_unit(original, context.record_timestamp_ms);
        if is_guess || (context.keeps_originals && self.has_altered_last_value(original)) {
            match &mut context.overflow {
                Some(overflow) => overflow.push(start..json.current_index()),
                None => return self.mismatch(row, json, start, context),
            }
        }
        self.validity.push(true);
        Ok(())
    }

    /// Returns whether the column has altered the last value: it has rounded a number or a time, or
    /// has turned a number or a boolean into text. `original` is the value's JSON.
    #[inline]
    fn has_altered_last_value(&self, original: &[u8]) -> bool {
        match (&self.values, self.field.data_type()) {
            (Values::Float(values), _) => {
                !scalar::is_same_number(original, values[values.len() - 1])
            }
            (Values::Bytes { .. }, _) => {
                !self.is_json && !matches!(original[0], b'"' | b'[' | b'{')
            }
            (_, DataType::Timestamp(..)) => scalar::has_nanoseconds(original, self.time_unit),
            _ => false,
        }
    }

    /// Handles the value at `start`, which does not fit: it overflows, or else it rejects the
    /// record.
    #[cold]
    fn mismatch(
        &mut self,
        row: usize,
        json: &mut Jiter<'_>,
        start: usize,
        context: &mut RowContext,
    ) -> RowResult {
        // Skip the value, unless the failed conversion has consumed it.
        if json.current_index() == start {
            json.next_skip()?;
        }

        if let Some(overflow) = &mut context.overflow
            && self.field.is_nullable()
        {
            overflow.push(start..json.current_index());
            self.truncate(row);
            return self.set_null(row);
        }

        // Reject the record. A number in a timestamp column only lacks its unit, so say how to name
        // it.
        let value = excerpt(json.slice_to_current(start));
        let data_type = excerpt(self.field.data_type().to_string().as_bytes());
        let is_unix_time = context.is_sink
            && matches!(self.field.data_type(), DataType::Timestamp(..))
            && value.parse::<f64>().is_ok();
        let hint = if is_unix_time {
            " (name its unit, as in --type 'FIELD=timestamp(ms)')"
        } else {
            ""
        };
        let reason = format!(
            "column {} of type {data_type} cannot hold {value}{hint}",
            self.path
        );
        Err(AppendError::Mismatch(reason).into())
    }

    /// Appends the items of an array to this column.
    fn read_items(&mut self, json: &mut Jiter<'_>, context: &mut RowContext) -> RowResult {
        let first = self.len();
        let mut next = json.known_array()?;
        while next.is_some() {
            context.reserve(self.fixed_bytes)?;
            let row = self.len();
            let overflowed = context.overflow_count();
            self.read(row, json, context)?;
            context.nest_overflow(overflowed, || (row - first).to_string())?;
            next = json.array_step()?;
        }
        Ok(())
    }

    /// Appends the members of an object to this column of map entries.
    fn read_entries(&mut self, json: &mut Jiter<'_>, context: &mut RowContext) -> RowResult {
        let first = self.validity.len();
        let mut next = json.known_object()?;
        while let Some(name) = next {
            let index = self.add_entry(context)?;
            let [key, value] = self.entry_columns();
            key.set_text(index, Some(name.as_bytes()), context)?;

            // Copy the name for the overflow pointer, because reading the value invalidates it.
            let name = context.overflow.is_some().then(|| name.to_owned());
            let overflowed = context.overflow_count();
            value.read(index, json, context)?;
            context.nest_overflow(overflowed, || name.unwrap_or_default())?;
            next = json.next_key()?;
        }

        // Reject duplicate keys. Some readers fail on a whole Parquet file if one map in it has
        // them.
        let Values::Bytes { offsets, bytes, .. } = &self.entry_columns()[0].values else {
            unreachable!("a map's keys are text");
        };
        let ranges = offsets[first..].windows(2);
        let mut keys: Vec<_> = ranges
            .map(|range| &bytes[range[0] as usize..range[1] as usize])
            .collect();
        keys.sort_unstable();
        match keys
            .windows(2)
            .find(|pair| pair[0] == pair[1])
            .map(|pair| excerpt(pair[0]))
        {
            Some(key) => Err(rejected(format!(
                "the key {key} occurs twice in {}",
                self.path
            ))),
            None => Ok(()),
        }
    }

    /// Returns an array of `rows` rows, and leaves the column empty.
    pub(crate) fn finish(&mut self, rows: usize) -> ArrayRef {
        self.pad(rows);
        let validity = take(&mut self.validity);
        let nulls = validity
            .contains(&false)
            .then(|| NullBuffer::from(validity));

        // Build the array in the buffer's physical type, and then cast it to the column's type.
        let take_offsets =
            |offsets: &mut Vec<i32>| OffsetBuffer::new(replace(offsets, vec![0]).into());
        let data_type = self.field.data_type();
        let array: ArrayRef = match &mut self.values {
            Values::Integer(values) => Arc::new(Int64Array::new(take(values).into(), nulls)),
            Values::Float(values) => Arc::new(Float64Array::new(take(values).into(), nulls)),
            Values::Decimal { values, .. } => Arc::new(
                Decimal128Array::new(take(values).into(), nulls).with_data_type(data_type.clone()),
            ),
            Values::Bytes { offsets, bytes, .. } => Arc::new(BinaryArray::new(
                take_offsets(offsets),
                take(bytes).into(),
                nulls,
            )),
            Values::List { offsets, item } => {
                let field = item.field.clone();
                let items = item.finish(end(offsets));
                let offsets = take_offsets(offsets);
                match data_type {
                    DataType::Map(..) => Arc::new(MapArray::new(
                        field,
                        offsets,
                        items.as_struct().clone(),
                        nulls,
                        false,
                    )),
                    _ => Arc::new(ListArray::new(field, offsets, items, nulls)),
                }
            }
            Values::Struct(StructColumns { columns, .. }) => {
                let fields = columns.iter().map(|column| column.field.clone()).collect();
                let arrays = columns
                    .iter_mut()
                    .map(|column| column.finish(rows))
                    .collect();
                Arc::new(StructArray::new(fields, arrays, nulls))
            }
        };
        cast(&array, data_type).expect("every value was checked against the column's type")
    }
}

/// Returns the last offset, which is where the next value starts.
fn end(offsets: &[i32]) -> usize {
    offsets[offsets.len() - 1] as usize
}

fn is_map_entry(entry: &FieldRef) -> bool {
    !entry.is_nullable()
        && matches!(entry.data_type(), DataType::Struct(pair) if pair.len() == 2 && pair[0].data_type().is_string())
}

/// Reads the JSON text of a value.
#[inline]
fn read_json<'a>(json: &'a mut Jiter<'_>, peek: Peek) -> RowResult<&'a str> {
    let start = json.current_index();
    json.known_skip(peek)?;
    str::from_utf8(json.slice_to_current(start))
        .map_err(|_| rejected("the value is not valid UTF-8".to_owned()))
}
