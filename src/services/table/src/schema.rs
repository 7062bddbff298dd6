//! The columns of a topic.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, FieldRef, Fields, Schema, SchemaRef};
use tailwater_schema::{RegisteredSchema, RegistryError, ValueType, subject_name};
use tailwater_source::{Record, RegistryClient, SourceError};

use crate::UnsupportedColumn;
use crate::column::Column;
use crate::inference::SampleTypes;
use crate::metadata::{MetadataColumn, list_type, timestamp_type};
use crate::names::ColumnNames;

/// Maximum number of value columns, counting each scalar in a nested type.
pub(crate) const COLUMNS_MAX: usize = 1000;
/// The nesting depth at which objects and arrays stay JSON text. A top-level column has depth 1.
pub(crate) const DEPTH_MAX: usize = 10;
/// Maximum number of records that are examined for added columns, which any record can trigger.
const LOOKAHEAD_RECORDS_MAX: usize = 256;

/// The use of a table, which decides its metadata columns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// Keys and headers are text, and there is always a `_value`.
    Query,
    /// Keys and header values are bytes, there is a `_tombstone`, and a `_value` only if there is no value column.
    /// A field that was always null has no column, so that its first value can decide the type.
    Sink,
}

/// An Arrow schema that a [`BatchBuilder`](crate::BatchBuilder) can fill.
#[derive(Debug, Clone)]
pub struct TableSchema {
    arrow: SchemaRef,
    /// Whether keys have a subject. Without one, a binary key that looks as if it had a schema ID is not looked up.
    pub(crate) decodes_keys: bool,
}

impl TableSchema {
    /// Derives the columns from the latest version of the subject `TOPIC-value`, and from a sample of records.
    ///
    /// # Errors
    /// The registry is unavailable or denies access. Undecodable records are ignored.
    pub fn discover(
        topic: &str,
        registry: Option<&RegistryClient>,
        sample: &[Record],
        layout: Layout,
    ) -> Result<Self, SourceError> {
        use MetadataColumn::{Headers, Key, Offset, Partition, Timestamp, Tombstone, Value};
        let latest = latest_schema(registry, &subject_name(topic, false))?;
        let mut types = SampleTypes::new(registry, latest.as_ref(), sample)?;
        if types.is_unstructured {
            types.inferred = ValueType::Null;
        }
        let fields = SchemaExtension::apply(&Fields::empty(), &types, layout);
        let mut metadata = vec![Partition, Offset, Timestamp, Key, Headers];
        metadata.extend((layout == Layout::Sink).then_some(Tombstone));
        metadata.extend((layout == Layout::Query || fields.is_empty()).then_some(Value));
        let decodes_keys = layout == Layout::Query
            && latest_schema(registry, &subject_name(topic, true))?.is_some();
        let arrow = Arc::new(Schema::new(fields));
        Ok(Self {
            arrow,
            decodes_keys,
        }
        .with_metadata_columns(&metadata, layout))
    }

    /// Uses the schema of an existing table. Batches have exactly this schema, including its metadata.
    ///
    /// # Errors
    /// A column has a type that records cannot be converted to.
    pub fn from_arrow(arrow: SchemaRef) -> Result<Self, UnsupportedColumn> {
        for field in arrow.fields() {
            Column::new(field, "")?;
            if MetadataColumn::of(field).is_some_and(|column| !column.accepts(field.data_type())) {
                return Err(UnsupportedColumn(field.clone()));
            }
        }
        Ok(Self {
            arrow,
            decodes_keys: false,
        })
    }

    /// Returns the Arrow schema.
    #[must_use]
    pub fn arrow(&self) -> &SchemaRef {
        &self.arrow
    }

    /// Returns whether any column holds a field of the value.
    #[must_use]
    pub fn has_value_columns(&self) -> bool {
        self.arrow
            .fields()
            .iter()
            .any(|field| MetadataColumn::of(field).is_none())
    }

    /// Appends `_raw_key` and `_tombstone`, which are needed to find the current value of each key.
    #[must_use]
    pub fn with_compaction_columns(&self) -> Self {
        self.with_metadata_columns(
            &[MetadataColumn::RawKey, MetadataColumn::Tombstone],
            Layout::Query,
        )
    }

    /// Appends columns, also inside structs, for the unknown fields of the first 256 records. Existing columns keep their
    /// positions, types and metadata. Returns `None` if there is nothing to add within the limits.
    ///
    /// # Errors
    /// The registry is unavailable or denies access.
    pub fn with_added_columns(
        &self,
        registry: Option<&RegistryClient>,
        records: &[Record],
    ) -> Result<Option<Self>, SourceError> {
        let types = SampleTypes::new(
            registry,
            None,
            &records[..records.len().min(LOOKAHEAD_RECORDS_MAX)],
        )?;
        let fields = SchemaExtension::apply(self.arrow.fields(), &types, Layout::Sink);
        Ok((fields != *self.arrow.fields()).then(|| self.with_fields(fields)))
    }

    fn with_metadata_columns(&self, columns: &[MetadataColumn], layout: Layout) -> Self {
        let added = columns.iter().map(|column| Arc::new(column.field(layout)));
        self.with_fields(self.arrow.fields().iter().cloned().chain(added).collect())
    }

    fn with_fields(&self, fields: Fields) -> Self {
        let arrow = Arc::new(Schema::new_with_metadata(
            fields,
            self.arrow.metadata().clone(),
        ));
        Self { arrow, ..*self }
    }
}

fn latest_schema(
    registry: Option<&RegistryClient>,
    subject: &str,
) -> Result<Option<RegisteredSchema>, SourceError> {
    match registry
        .map(|registry| registry.latest(subject))
        .transpose()
    {
        Err(RegistryError::Rejected { status: 404, .. } | RegistryError::Schema(_)) => Ok(None),
        result => result.map_err(SourceError::Registry),
    }
}

/// The state of adding columns to a schema.
struct SchemaExtension {
    layout: Layout,
    columns_left: usize,
}

impl SchemaExtension {
    /// Adds the declared fields and then the inferred ones, so that a declared type takes precedence.
    fn apply(existing: &Fields, types: &SampleTypes, layout: Layout) -> Fields {
        let values = existing
            .iter()
            .filter(|field| MetadataColumn::of(field).is_none());
        let used = values.map(|field| count_scalars(field.data_type())).sum();
        let mut extension = Self {
            layout,
            columns_left: COLUMNS_MAX.saturating_sub(used),
        };
        let declared = extension.extend_struct(existing, &types.declared, 0);
        extension.extend_struct(&declared, &types.inferred, 0)
    }

    fn extend_struct(&mut self, existing: &Fields, value: &ValueType, depth: usize) -> Fields {
        let ValueType::Struct(fields) = value else {
            return existing.clone();
        };
        let mut names = ColumnNames::new(existing, depth == 0);
        let (mut columns, mut added) = (existing.to_vec(), Vec::new());
        for (name, field) in fields {
            if let Some(&position) = names.positions.get(name) {
                columns[position] = self.extend_column(&columns[position], field, depth + 1);
            } else if self.columns_left > 0
                && (self.layout == Layout::Query || *field != ValueType::Null)
                && let Some(column) = names.add(name, columns.len() + added.len())
            {
                self.columns_left -= 1;
                added.push((column, field));
            }
        }
        // Every field has reserved one column by now, so a large nested type cannot displace its siblings.
        for (name, field) in added {
            columns.push(Field::new(name, self.data_type(field, depth + 1), true).into());
        }
        columns.into()
    }

    fn extend_column(&mut self, column: &FieldRef, value: &ValueType, depth: usize) -> FieldRef {
        let with_type =
            |field: &Field, data_type| Arc::new(field.clone().with_data_type(data_type));
        let data_type = match (column.data_type(), value) {
            (DataType::Struct(fields), _) => {
                DataType::Struct(self.extend_struct(fields, value, depth))
            }
            (DataType::List(item), ValueType::List(value)) => {
                DataType::List(self.extend_column(item, value, depth + 1))
            }
            (DataType::Map(entry, is_sorted), ValueType::Map(value)) => {
                let DataType::Struct(pair) = entry.data_type() else {
                    unreachable!("a map's entry is a struct");
                };
                let pair = [
                    pair[0].clone(),
                    self.extend_column(&pair[1], value, depth + 1),
                ];
                DataType::Map(with_type(entry, DataType::Struct(pair.into())), *is_sorted)
            }
            _ => return column.clone(),
        };
        with_type(column, data_type)
    }

    /// Returns the type of a new column, for which one scalar is already counted.
    fn data_type(&mut self, value: &ValueType, depth: usize) -> DataType {
        match value {
            ValueType::Boolean => DataType::Boolean,
            ValueType::Int32 => DataType::Int32,
            ValueType::Int64 => DataType::Int64,
            ValueType::Float32 => DataType::Float32,
            ValueType::Float64 => DataType::Float64,
            ValueType::Decimal { precision, scale } => {
                DataType::Decimal128(*precision, *scale as i8)
            }
            ValueType::Date => DataType::Date32,
            ValueType::Timestamp => timestamp_type(),
            ValueType::Bytes => DataType::Binary,
            ValueType::List(item) if depth < DEPTH_MAX => {
                list_type(self.data_type(item, depth + 1))
            }
            ValueType::Map(item) if depth < DEPTH_MAX && self.columns_left > 0 => {
                self.columns_left -= 1;
                let key = Field::new("key", DataType::Utf8, false);
                let value = Field::new("value", self.data_type(item, depth + 1), true);
                DataType::Map(
                    Field::new_struct("key_value", vec![key, value], false).into(),
                    false,
                )
            }
            ValueType::Struct(fields) if depth < DEPTH_MAX && fields.len() <= self.columns_left => {
                let fields = self.extend_struct(&Fields::empty(), value, depth);
                // Parquet has no empty structs.
                if fields.is_empty() {
                    return DataType::Utf8;
                }
                self.columns_left += 1;
                DataType::Struct(fields)
            }
            _ => DataType::Utf8,
        }
    }
}

pub(crate) fn count_scalars(data_type: &DataType) -> usize {
    match data_type {
        DataType::Struct(fields) => fields
            .iter()
            .map(|field| count_scalars(field.data_type()))
            .sum(),
        DataType::List(item) | DataType::Map(item, _) => count_scalars(item.data_type()),
        _ => 1,
    }
}
