//! Estimates of the size of a result's rows, by which the result is cut into slices for the client.
//!
//! Arrow's own sizes count whole buffers, which many values can share. [`row_bytes`] instead counts
//! the bytes that one row takes once its values are copied out for encoding.

use std::ops::Range;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, OffsetSizeTrait};
use datafusion::arrow::datatypes::DataType;

/// The size that every value counts as, in addition to its variable-length content. It stands for a
/// number or for an offset.
const SLOT_BYTES: usize = 8;

/// Returns the size of one row.
pub(crate) fn row_bytes(columns: &[ArrayRef], row: usize) -> usize {
    columns
        .iter()
        .map(|column| value_bytes(column, row..row + 1))
        .sum()
}

/// Returns the size of the values in `rows`.
fn value_bytes(array: &dyn Array, rows: Range<usize>) -> usize {
    // A view array describes each value with 128 bits, of which the low 32 are the value's length.
    let viewed = |views: &[u128]| {
        views[rows.clone()]
            .iter()
            .map(|view| *view as u32 as usize)
            .sum()
    };

    let content = match array.data_type() {
        DataType::Utf8 => span(array.as_string::<i32>().offsets(), &rows).len(),
        DataType::LargeUtf8 => span(array.as_string::<i64>().offsets(), &rows).len(),
        DataType::Binary => span(array.as_binary::<i32>().offsets(), &rows).len(),
        DataType::LargeBinary => span(array.as_binary::<i64>().offsets(), &rows).len(),
        DataType::Utf8View => viewed(array.as_string_view().views()),
        DataType::BinaryView => viewed(array.as_binary_view().views()),
        DataType::List(_) => value_bytes(
            array.as_list::<i32>().values(),
            span(array.as_list::<i32>().offsets(), &rows),
        ),
        DataType::Map(..) => value_bytes(
            array.as_map().entries(),
            span(array.as_map().offsets(), &rows),
        ),
        // JSON repeats the field names in each row, so count them too. Escaping can make other text
        // about eight times as long as it counts here, so names count at the same eighth of their
        // length.
        DataType::Struct(fields) => fields
            .iter()
            .zip(array.as_struct().columns())
            .map(|(field, column)| {
                field.name().len() / 8 * rows.len() + value_bytes(column, rows.clone())
            })
            .sum(),
        fixed if fixed.is_primitive() || *fixed == DataType::Boolean => 0,
        _ => array.get_buffer_memory_size() / array.len().max(1) * rows.len(),
    };
    content + SLOT_BYTES * rows.len()
}

/// Returns the range of bytes or child values that `rows` cover.
fn span<O: OffsetSizeTrait>(offsets: &[O], rows: &Range<usize>) -> Range<usize> {
    offsets[rows.start].as_usize()..offsets[rows.end].as_usize()
}
