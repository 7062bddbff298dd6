//! The columns of a topic's table, and the options for filling them.
//!
//! A [`TableSchema`] has a *value column* for each field of the records' values, and then *metadata
//! columns* such as `_offset`. An SQL query derives a new schema each time with
//! [`TableSchema::for_query`]. A *sink*, which is a job that copies a topic into a data lake table,
//! starts with [`TableSchema::for_sink`] or the existing table's schema, and adds columns with
//! [`TableSchema::extended`].
//!
//! A sink that *merges* keeps one row for each key. `_overflow` is a sink's JSON column for the
//! values that fit no other column.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::datatypes::{DataType, Fields, Schema, SchemaRef};
use tailwater_analytics_api::ColumnChanges;
use tailwater_schema::ValueType;
use tailwater_source::{Record, RegistryClient, SourceError};

use crate::column::Column;
use crate::extension::SchemaExtension;
use crate::metadata::MetadataColumn::{
    self, Headers, Key, Offset, Overflow, Partition, RawKey, Timestamp, Tombstone, Topic, Value,
};
use crate::names::ColumnNames;
use crate::retyping::RETYPED;
use crate::{AppendError, BatchBuilder, SinkRules, TopicTypes, UnsupportedColumn};

/// An Arrow schema that a [`BatchBuilder`](crate::BatchBuilder) can fill.
#[derive(Debug, Clone)]
pub struct TableSchema {
    arrow: SchemaRef,
    /// Whether keys are looked up in the registry. Otherwise a binary key could look as if it had a
    /// schema ID.
    pub decodes_keys: bool,
    /// Whether the decimals of change events in Kafka Connect's JSON wrapper are read as numbers,
    /// and not as Base64.
    pub decodes_decimals: bool,
    /// Whether names such as `_key` are metadata columns. In the topic of a materialized view, they
    /// are ordinary fields of the value.
    pub(crate) has_metadata: bool,
    /// `None` for a query.
    pub(crate) sink: Option<Arc<SinkRules>>,
}

impl TableSchema {
    /// Returns the columns for a query. Keys and headers are text, there is always a `_value`, and
    /// a field without a single type is [`JSON`](crate::JSON).
    #[must_use]
    pub fn for_query(types: &TopicTypes) -> Self {
        let metadata = [Partition, Offset, Timestamp, Key, Headers, Value];
        Self::with_value_columns(types, None).with_metadata_columns(metadata)
    }

    /// Returns the columns of a sink's new table. Keys and header values are bytes, there is a
    /// `_tombstone`, and a `_value` only if the values have no fields. A merged table has its keys
    /// as text, and no `_tombstone`.
    #[must_use]
    pub fn for_sink(types: &TopicTypes, rules: &Arc<SinkRules>) -> Self {
        let table = Self::with_value_columns(types, Some(rules));
        let has_fields = !table.arrow.fields().is_empty()
            || rules.has_overflow && !types.is_unstructured && types.inferred != ValueType::Null;

        let metadata = [
            (Topic, rules.has_topic),
            (Partition, true),
            (Offset, true),
            (Timestamp, true),
            (Key, true),
            (RawKey, rules.decodes_keys && !rules.merges),
            (Headers, true),
            (Tombstone, !rules.merges),
            (Value, !has_fields),
            (Overflow, has_fields && rules.has_overflow),
        ];
        let wanted = metadata.into_iter().filter(|(_, is_wanted)| *is_wanted);
        table.with_metadata_columns(wanted.map(|(column, _)| column))
    }

    fn with_value_columns(types: &TopicTypes, sink: Option<&Arc<SinkRules>>) -> Self {
        let mut types = types.clone();

        // If most values are not JSON objects, ignore the fields of the few that are.
        if types.is_unstructured {
            types.inferred = ValueType::Null;
        }
        let fields =
            SchemaExtension::apply(&Fields::empty(), &types, sink.map(|rules| &**rules), true);
        Self {
            arrow: Arc::new(Schema::new(fields)),
            decodes_keys: sink.map_or(types.has_key_schema, |rules| {
                rules.decodes_keys || rules.merges
            }),
            decodes_decimals: sink.is_none(),
            has_metadata: true,
            sink: sink.cloned(),
        }
    }

    /// Uses the schema of a sink's existing table. Batches have exactly this schema, including its
    /// metadata.
    ///
    /// # Errors
    /// A column has a type that records cannot be converted to.
    pub fn from_arrow(arrow: SchemaRef, rules: &Arc<SinkRules>) -> Result<Self, UnsupportedColumn> {
        for field in arrow.fields() {
            Column::new(field, "")?;

            // A column with the name of a metadata column must have a type that suits it.
            let accepts = |column: MetadataColumn| {
                column.accepts(field.data_type())
                    && (column != Key || !rules.decodes_keys || field.data_type().is_string())
            };
            if !MetadataColumn::of(field).is_none_or(accepts) {
                return Err(UnsupportedColumn(field.clone()));
            }
        }
        Ok(Self {
            arrow,
            decodes_keys: rules.decodes_keys || rules.merges,
            decodes_decimals: false,
            has_metadata: true,
            sink: Some(Arc::clone(rules)),
        })
    }

    /// Uses columns that were stored earlier: those of a query, or with `is_view` those of a view's
    /// rows.
    ///
    /// # Errors
    /// A column has a type that records cannot be converted to.
    pub fn stored(arrow: SchemaRef, is_view: bool) -> Result<Self, UnsupportedColumn> {
        for field in arrow.fields() {
            Column::new(field, "")?;
        }
        Ok(Self {
            arrow,
            decodes_keys: false,
            decodes_decimals: false,
            has_metadata: !is_view,
            sink: None,
        })
    }

    /// Returns the Arrow schema.
    #[must_use]
    pub fn arrow(&self) -> &SchemaRef {
        &self.arrow
    }

    /// Returns the number of columns that hold a field of the value.
    #[must_use]
    pub fn value_column_count(&self) -> usize {
        let fields = self.arrow.fields().iter();
        fields
            .filter(|field| !self.has_metadata || MetadataColumn::of(field).is_none())
            .count()
    }

    /// Appends `_overflow`, unless the table has it.
    #[must_use]
    pub fn with_overflow_column(&self) -> Self {
        self.with_metadata_columns([Overflow])
    }

    /// Appends the metadata columns that the sink's rules depend on, unless the table has them.
    #[must_use]
    pub fn with_required_columns(&self) -> Self {
        match &self.sink {
            Some(rules) if rules.merges => self.with_metadata_columns([Partition, Timestamp, Key]),
            Some(rules) if rules.has_topic => self.with_metadata_columns([Topic]),
            _ => self.clone(),
        }
    }

    /// Adds columns to a sink's table, also inside structs, for the unknown fields of `records`,
    /// and widens types where the rules allow it. Existing columns keep their positions and
    /// metadata.
    ///
    /// # Errors
    /// The registry is unavailable or denies access.
    pub fn extended(
        &self,
        registry: Option<&RegistryClient>,
        records: &[Record],
    ) -> Result<Self, SourceError> {
        let mut fields = self.arrow.fields().clone();
        let sink = self.sink.as_deref();
        // Extend for all records first, with one shared column for names that differ only in case,
        // such as `id` and `ID`. Two such names need separate columns only if one record has both.
        // So extend again for the first record alone, this time keeping its names apart.
        for (records, separates_cases) in [(records, false), (&records[..1], true)] {
            let mut types = TopicTypes::default();
            types.observe_for(sink, registry, records)?;
            fields = SchemaExtension::apply(&fields, &types, sink, separates_cases);
        }
        Ok(self.with_fields(fields))
    }

    /// Returns the position of the column for a top-level field of the records.
    #[must_use]
    pub fn position_of(&self, field: &str) -> Option<usize> {
        let names = ColumnNames::new(self.arrow.fields(), true);
        names.positions.get(field).copied()
    }

    /// Applies the drops and renames of a captured table to a sink's table. Returns the remaining
    /// columns, and the name that each has had so far.
    ///
    /// A column is also dropped if another takes its name, or if its new name is excluded.
    #[must_use]
    pub fn without_old_columns(&self, changes: &ColumnChanges) -> (Self, Vec<String>) {
        let old_positions = ColumnNames::new(self.arrow.fields(), true).positions;
        let field_at: BTreeMap<_, _> = old_positions
            .iter()
            .map(|(field, position)| (*position, field))
            .collect();
        let is_excluded = |field: &str| self.sink.as_ref().is_some_and(|sink| sink.excludes(field));
        let is_replaced = |field: &String| {
            changes.filled.contains(field) || changes.renamed.values().any(|new| new == field)
        };

        // Name all value columns again, because a name such as `ID__2` depends on the others.
        let mut names = ColumnNames::new(&Fields::empty(), true);
        let mut columns = Vec::new();
        let mut old_names = Vec::new();
        for (position, column) in self.arrow.fields().iter().enumerate() {
            let name = match field_at.get(&position).copied() {
                None => Some(column.name().clone()),
                Some(field) if changes.dropped.contains(field) => None,
                Some(field) => match changes.renamed.get(field) {
                    Some(new) if is_excluded(new) => None,
                    Some(new) => names.add(new, columns.len()),
                    None if is_replaced(field) => None,
                    None => names.add(field, columns.len()),
                },
            };
            if let Some(name) = name {
                columns.push(column.as_ref().clone().with_name(name));
                old_names.push(column.name().clone());
            }
        }
        (self.with_fields(columns.into()), old_names)
    }

    /// Returns the reason why a record does not fit, if the cause is a top-level column for which
    /// the record's schema declares another type.
    ///
    /// # Errors
    /// The registry is unavailable or denies access.
    pub fn type_conflict(
        &self,
        registry: Option<&RegistryClient>,
        record: &Record,
    ) -> Result<Option<String>, SourceError> {
        // Find the columns that a new table would get for the record's schema.
        let mut types = TopicTypes::default();
        types.observe_for(self.sink.as_deref(), registry, std::slice::from_ref(record))?;
        types.inferred = ValueType::Null;
        let declared = Self::with_value_columns(&types, self.sink.as_ref()).arrow;

        let mut retyped = Vec::new();
        for field in declared.fields() {
            let Some((position, column)) = self.arrow.column_with_name(field.name()) else {
                continue;
            };
            // Text holds any value, and a struct may only lack fields.
            let stored = column.data_type();
            let are_structs = matches!(
                (stored, field.data_type()),
                (DataType::Struct(_), DataType::Struct(_))
            );
            if !stored.is_string() && !are_structs && !stored.equals_datatype(field.data_type()) {
                retyped.push(position);
            }
        }
        if retyped.is_empty() {
            return Ok(None);
        }

        // A different type is a conflict only if the record's value really does not fit, so try it.
        let mut trial = BatchBuilder::new(self, Some(&retyped), "", registry.cloned());
        trial.fix_columns();
        match trial.append(0, record) {
            Err(AppendError::Source(error)) => Err(error),
            Err(AppendError::Mismatch(reason)) => Ok(Some(format!("{reason}, {RETYPED}"))),
            _ => Ok(None),
        }
    }

    fn with_metadata_columns(&self, columns: impl IntoIterator<Item = MetadataColumn>) -> Self {
        let is_missing = |column: &MetadataColumn| self.arrow.index_of(column.name()).is_err();
        let has_text = |column| self.sink.is_none() || column == Key && self.decodes_keys;
        let added = columns.into_iter().filter(is_missing);
        let added = added.map(|column| Arc::new(column.field(has_text(column))));
        self.with_fields(self.arrow.fields().iter().cloned().chain(added).collect())
    }

    fn with_fields(&self, fields: Fields) -> Self {
        let arrow = Arc::new(Schema::new_with_metadata(
            fields,
            self.arrow.metadata().clone(),
        ));
        Self {
            arrow,
            ..self.clone()
        }
    }
}
