//! The *metadata columns* of a topic's table, such as `_offset` and `_key`, which do not depend on
//! the fields of the records' values.
//!
//! A table has only some of them. That depends on whether it is for an SQL query or for a *sink*, a
//! job that copies a topic into a data lake table. A *merged* table is a sink's table with one row
//! for each key.

use arrow::datatypes::{DataType, Field, TimeUnit};

/// The column with the partition index.
pub const PARTITION: &str = "_partition";
/// The column with the offset.
pub const OFFSET: &str = "_offset";
/// The column with the record's timestamp, or null if it has none.
pub const TIMESTAMP: &str = "_timestamp";
/// The column with the key: text in queries and merged tables, and the exact bytes in other sinks.
pub const KEY: &str = "_key";
/// The column with the list of headers.
pub(crate) const HEADERS: &str = "_headers";
/// The column with the whole value as text.
pub const VALUE: &str = "_value";
/// The column with the exact bytes of the key.
pub(crate) const RAW_KEY: &str = "_raw_key";
/// The column that is true if the value is null.
pub const TOMBSTONE: &str = "_tombstone";

/// The column with the values that fit no other column. It is a JSON object that has each value
/// under its JSON Pointer, such as `{"/price": "n/a"}`.
pub const OVERFLOW: &str = "_overflow";
/// The column with the topic's name.
pub(crate) const TOPIC: &str = "_topic";

/// The Arrow type of a query's column that holds any JSON value, as JSON text. Ordinary text is
/// always `Utf8`, so `LargeUtf8` is free to mean JSON.
pub const JSON: DataType = DataType::LargeUtf8;

pub(crate) const UTC: &str = "+00:00";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetadataColumn {
    Partition,
    Offset,
    Timestamp,
    Key,
    Headers,
    Value,
    RawKey,
    Tombstone,
    Overflow,
    Topic,
}

impl MetadataColumn {
    pub(crate) const ALL: [Self; 10] = [
        Self::Partition,
        Self::Offset,
        Self::Timestamp,
        Self::Key,
        Self::Headers,
        Self::Value,
        Self::RawKey,
        Self::Tombstone,
        Self::Overflow,
        Self::Topic,
    ];

    pub(crate) fn of(field: &Field) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|column| column.name() == field.name())
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Partition => PARTITION,
            Self::Offset => OFFSET,
            Self::Timestamp => TIMESTAMP,
            Self::Key => KEY,
            Self::Headers => HEADERS,
            Self::Value => VALUE,
            Self::RawKey => RAW_KEY,
            Self::Tombstone => TOMBSTONE,
            Self::Overflow => OVERFLOW,
            Self::Topic => TOPIC,
        }
    }

    /// Returns the column. With `has_text`, keys and the values of headers are text and not bytes.
    pub(crate) fn field(self, has_text: bool) -> Field {
        let bytes = if has_text {
            DataType::Utf8
        } else {
            DataType::Binary
        };
        let data_type = match self {
            Self::Partition => DataType::Int32,
            Self::Offset => DataType::Int64,
            Self::Timestamp => timestamp_type(),
            Self::Key => bytes,
            Self::Headers => {
                let header = vec![
                    Field::new("key", DataType::Utf8, true),
                    Field::new("value", bytes, true),
                ];
                list_type(DataType::Struct(header.into()))
            }
            Self::Value | Self::Overflow | Self::Topic => DataType::Utf8,
            Self::RawKey => DataType::Binary,
            Self::Tombstone => DataType::Boolean,
        };
        Field::new(self.name(), data_type, true)
    }

    /// Returns whether an existing table may use this type for the column.
    pub(crate) fn accepts(self, data_type: &DataType) -> bool {
        let is_bytes = |data_type: &DataType| data_type.is_string() || data_type.is_binary();
        match (self, data_type) {
            (Self::Partition, DataType::Int32)
            | (Self::Partition | Self::Offset, DataType::Int64)
            | (Self::Timestamp, DataType::Timestamp(TimeUnit::Microsecond, _))
            | (Self::Tombstone, DataType::Boolean) => true,
            (Self::Key | Self::Value | Self::RawKey, _) => is_bytes(data_type),
            (Self::Overflow | Self::Topic, _) => data_type.is_string(),
            (Self::Headers, DataType::List(item)) => match item.data_type() {
                DataType::Struct(pair) => {
                    pair.len() == 2 && pair.iter().all(|field| is_bytes(field.data_type()))
                }
                _ => false,
            },
            _ => false,
        }
    }
}

pub(crate) fn timestamp_type() -> DataType {
    DataType::Timestamp(TimeUnit::Microsecond, Some(UTC.into()))
}

/// Returns a list whose item has the name that Parquet specifies.
pub(crate) fn list_type(item: DataType) -> DataType {
    DataType::List(Field::new("element", item, true).into())
}
