//! Chooses a table's Arrow columns for the types that a topic's records have. The table is either
//! for an SQL query, which chooses its columns anew each time, or is stored in a data lake.
//!
//! - A *declared* type comes from a registered schema.
//! - An *inferred* type comes from JSON values.
//! - A *sink* is a job that copies a topic into a data lake table. Its columns are permanent, so it
//!   chooses wider types, and waits until it knows a field's type.
//! - A *hint* is a type that a sink's user has set.
//! - To *promote* a column is to widen its type without rewriting the table's files.
//!
//! [`SchemaExtension::apply`] walks a topic's types together with the existing columns. A field
//! that has a column may widen it, and any other field gets a new column while the limits allow. An
//! object that is too deep or too wide for a struct becomes one column of JSON text.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, FieldRef, Fields, TimeUnit};
use tailwater_schema::ValueType;

use crate::connect::ZonelessType;
use crate::metadata::{JSON, MetadataColumn, list_type, timestamp_type};
use crate::names::ColumnNames;
use crate::{SinkRules, TopicTypes};

/// Maximum number of value columns, counting each scalar in a nested type.
pub(crate) const COLUMNS_MAX: usize = 1000;
/// The nesting depth at which objects and arrays stay JSON text. A top-level column has depth 1.
pub(crate) const DEPTH_MAX: usize = 10;
/// Maximum number of fields of a nested object. One with more is probably a map.
pub(crate) const NESTED_FIELDS_MAX: usize = 200;
/// The number of a sink's columns that only top-level fields may use.
const RESERVED_COLUMNS: usize = 200;
/// The most field names with digits that a sink gives columns in one object. An object with many
/// names like `user17` is probably a map, whose keys are data and would use up all columns.
const NUMBERED_FIELDS_MAX: usize = 32;

/// The state of adding columns to a schema.
pub(crate) struct SchemaExtension<'a> {
    /// `None` for a query.
    sink: Option<&'a SinkRules>,
    types: &'a TopicTypes,
    /// Whether `id` and `ID` get separate columns if the same value has both.
    separates_cases: bool,
    /// Whether the current types are from JSON values, and not from a schema.
    is_inferred: bool,
    columns_left: usize,
}

fn has_digit(name: &str) -> bool {
    name.contains(|c: char| c.is_ascii_digit())
}

/// Returns whether a field is named like an identifier: `id`, `user_id` or `userId`, also in the
/// plural.
fn is_identifier(path: &str) -> bool {
    let name = path.rsplit('.').next().unwrap_or(path);
    let name = name.strip_suffix('s').unwrap_or(name);
    name == "id"
        || ["_id", "-id", "Id", "ID"]
            .iter()
            .any(|end| name.ends_with(end))
}

/// Returns whether no value has shown the type yet, as with null and empty arrays.
fn is_undetermined(value: &ValueType) -> bool {
    match value {
        ValueType::Null => true,
        ValueType::List(item) => is_undetermined(item),
        ValueType::Struct(fields) => fields.iter().all(|(_, field)| is_undetermined(field)),
        _ => false,
    }
}

impl<'a> SchemaExtension<'a> {
    /// Adds the declared fields and then the inferred ones, so that a declared type takes
    /// precedence.
    pub(crate) fn apply(
        existing: &Fields,
        types: &'a TopicTypes,
        sink: Option<&'a SinkRules>,
        separates_cases: bool,
    ) -> Fields {
        let values = existing
            .iter()
            .filter(|field| MetadataColumn::of(field).is_none());
        let used = values.map(|field| count_scalars(field.data_type())).sum();
        let mut extension = Self {
            sink,
            types,
            separates_cases,
            is_inferred: false,
            columns_left: COLUMNS_MAX.saturating_sub(used),
        };
        let declared = extension.extend_struct(existing, &types.declared, "", 0);
        extension.is_inferred = true;
        extension.extend_struct(&declared, &types.inferred, "", 0)
    }

    /// Returns the `existing` columns of a struct, extended for the fields of `value`. `prefix` is
    /// the struct's path and a dot, or empty for the table.
    fn extend_struct(
        &mut self,
        existing: &Fields,
        value: &ValueType,
        prefix: &str,
        depth: usize,
    ) -> Fields {
        let ValueType::Struct(fields) = value else {
            return existing.clone();
        };
        let mut names = ColumnNames::new(existing, depth == 0);
        let mut columns = existing.to_vec();
        let mut added = Vec::new();
        let mut numbered = existing
            .iter()
            .filter(|column| has_digit(column.name()))
            .count();

        for (name, field) in fields {
            let path = format!("{prefix}{name}");

            // A sink reuses a column whose name differs only in case, such as `id` for the field
            // `ID`. The exception is a value that also has the field `id`, if `separates_cases` is
            // set.
            let is_separate = |position: usize| {
                let twin = existing.get(position).map(|column| column.name());
                self.separates_cases
                    && twin.is_none_or(|twin| fields.iter().any(|(name, _)| name == twin))
            };
            let similar = names.ignoring_case(name);
            let similar = similar.filter(|&position| self.sink.is_some() && !is_separate(position));

            let position = columns.len() + added.len();
            if let Some(known) = names.positions.get(name).copied().or(similar) {
                if let Some(column) = columns.get_mut(known) {
                    *column = self.extend_column(column, field, &path, depth + 1);
                }
            } else if self.wants_column(&path, field)
                && self.has_room(position, has_digit(name).then_some(numbered), depth)
                && let Some(column) = names.add(name, position)
            {
                self.columns_left -= 1;
                if has_digit(name) {
                    numbered += 1;
                }
                added.push((column, path, field));
            }
        }

        // Choose the types only after every field has reserved one column, so that a large nested
        // type cannot displace its siblings.
        for (name, path, field) in added {
            columns.push(Field::new(name, self.data_type(field, &path, depth + 1), true).into());
        }
        columns.into()
    }

    /// Returns whether a field should get a column now. A sink waits until the field's type is
    /// known or hinted.
    fn wants_column(&self, path: &str, value: &ValueType) -> bool {
        self.sink.is_none_or(|rules| {
            let waits = *value == ValueType::Null
                || rules.has_overflow && self.is_inferred && is_undetermined(value);
            !rules.excludes(path) && (!waits || rules.hints.contains_key(path))
        })
    }

    /// Returns whether a struct that has `fields` fields may get another. `numbered` is the number
    /// of its names with digits if the new name has a digit too, and otherwise `None`.
    fn has_room(&self, fields: usize, numbered: Option<usize>, depth: usize) -> bool {
        if self.sink.is_none() || !self.is_inferred {
            return self.columns_left > 0;
        }

        // Only a sink's inferred fields have further limits. At the top level, the limit on names
        // with digits grows by the most fields that one record has had, so that a wide record fits.
        match depth {
            0 => {
                let numbered_max = NUMBERED_FIELDS_MAX + self.types.members_max;
                self.columns_left > 0 && numbered.is_none_or(|count| count < numbered_max)
            }
            _ => {
                self.columns_left > RESERVED_COLUMNS
                    && fields < NESTED_FIELDS_MAX
                    && numbered.is_none_or(|count| count < NUMBERED_FIELDS_MAX)
            }
        }
    }

    /// Returns an existing column with new nested fields, and widened for `value` if the rules
    /// allow that.
    fn extend_column(
        &mut self,
        column: &FieldRef,
        value: &ValueType,
        path: &str,
        depth: usize,
    ) -> FieldRef {
        let with_type =
            |field: &Field, data_type| Arc::new(field.clone().with_data_type(data_type));

        // A column with a hint, or one that the table is partitioned by, keeps its type.
        let promotes = self.sink.is_some_and(|rules| {
            (rules.promotes_types || rules.merges)
                && !rules.hints.contains_key(path)
                && !rules
                    .partition_values
                    .iter()
                    .any(|partitioned| partitioned == path)
        });
        // If the table format cannot promote columns, a sink that merges changes by key rewrites
        // the files instead. That allows more conversions than promotion does.
        let converts =
            promotes && !self.is_inferred && self.sink.is_some_and(|rules| !rules.promotes_types);

        let data_type = match (column.data_type(), value) {
            (DataType::Struct(fields), _) => {
                DataType::Struct(self.extend_struct(fields, value, &format!("{path}."), depth))
            }
            (DataType::List(item), ValueType::List(value)) => {
                DataType::List(self.extend_column(item, value, path, depth + 1))
            }
            (DataType::Map(entry, is_sorted), ValueType::Map(value)) => {
                let DataType::Struct(pair) = entry.data_type() else {
                    unreachable!("a map's entry is a struct");
                };
                let pair = [
                    pair[0].clone(),
                    self.extend_column(&pair[1], value, path, depth + 1),
                ];
                DataType::Map(with_type(entry, DataType::Struct(pair.into())), *is_sorted)
            }
            (&DataType::Decimal128(_, places), &ValueType::Decimal { scale, .. }) if converts => {
                DataType::Decimal128(ValueType::PRECISION_MAX, places.max(scale as i8))
            }
            (DataType::Int32 | DataType::Int64, &ValueType::Decimal { scale, .. }) if converts => {
                DataType::Decimal128(ValueType::PRECISION_MAX, scale as i8)
            }
            (stored, ValueType::String) if converts && stored.is_numeric() => DataType::Utf8,
            // These are the promotions of Iceberg's format version 2.
            (DataType::Int32, ValueType::Int64) if promotes => DataType::Int64,
            (DataType::Float32, ValueType::Float64) if promotes => DataType::Float64,
            (&DataType::Decimal128(digits, places), &ValueType::Decimal { precision, scale })
                if promotes =>
            {
                let needed = (precision - scale).saturating_add_signed(places);
                DataType::Decimal128(needed.clamp(digits, ValueType::PRECISION_MAX), places)
            }
            _ => return column.clone(),
        };
        with_type(column, data_type)
    }

    /// Returns the type for a new column if it is to differ from `value`, and otherwise `None`. It
    /// is the user's hint, or a type that is wider than the values so far need.
    fn chosen_type(&self, value: &ValueType, path: &str) -> Option<ValueType> {
        use ValueType::{Any, Date, Decimal, Float32, Float64, Int32, Int64, List, Timestamp};
        let Some(rules) = self.sink else {
            return (self.is_inferred && *value == Int32).then_some(Int64);
        };
        let is_in = |paths: &[String]| paths.iter().any(|listed| listed == path);

        Some(match (rules.hints.get(path), value) {
            (Some(hint), List(_)) if *hint != Any => return None,
            (Some(hint), _) => hint.clone(),
            (_, Date | Timestamp | List(_)) => return None,
            _ if is_in(&rules.event_times) => Timestamp,
            (_, Int32) if is_in(&rules.partition_values) => Int64,
            // Make inferred integers doubles. JSON has one number type, so a later value may have a
            // fraction, and no table format can promote an integer column to doubles. Identifiers
            // stay integers.
            (_, Int32) if self.is_inferred && !is_identifier(path) => Float64,
            (_, Int32) if self.is_inferred => Int64,
            // The remaining types can be promoted later if the format allows that. Otherwise start
            // with the widest type of their kind.
            _ if rules.promotes_types => return None,
            (_, Int32) => Int64,
            (_, Float32) => Float64,
            (_, &Decimal { scale, .. }) => Decimal {
                precision: ValueType::PRECISION_MAX,
                scale,
            },
            _ => return None,
        })
    }

    /// Returns the type of a new column for a database's timestamp without a zone or its time of
    /// day, unless the user has chosen another.
    fn zoneless_type(&self, value: &ValueType, path: &str) -> Option<DataType> {
        let rules = self.sink.filter(|rules| !rules.hints.contains_key(path))?;
        match (self.types.zoneless.get(path)?, value) {
            (ZonelessType::Timestamp, ValueType::Timestamp) => {
                Some(DataType::Timestamp(TimeUnit::Microsecond, None))
            }
            (ZonelessType::Time, ValueType::String) if rules.has_time_type => {
                Some(DataType::Time64(TimeUnit::Microsecond))
            }
            _ => None,
        }
    }

    /// Returns the type of a new column. The caller has already subtracted one from `columns_left`
    /// for it.
    fn data_type(&mut self, value: &ValueType, path: &str, depth: usize) -> DataType {
        if let Some(data_type) = self.zoneless_type(value, path) {
            return data_type;
        }

        let json = self.sink.map_or(JSON, |_| DataType::Utf8);
        let chosen = self.chosen_type(value, path);
        match chosen.as_ref().unwrap_or(value) {
            ValueType::Null | ValueType::String => DataType::Utf8,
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
                list_type(self.data_type(item, path, depth + 1))
            }
            ValueType::Map(item) if depth < DEPTH_MAX && self.columns_left > 0 => {
                self.columns_left -= 1;
                let key = Field::new("key", DataType::Utf8, false);
                let value = Field::new("value", self.data_type(item, path, depth + 1), true);
                DataType::Map(
                    Field::new_struct("key_value", vec![key, value], false).into(),
                    false,
                )
            }
            ValueType::Struct(fields) if depth < DEPTH_MAX => {
                let wanted = fields
                    .iter()
                    .filter(|(name, field)| self.wants_column(&format!("{path}.{name}"), field))
                    .count();
                let columns_left = self.columns_left;
                let columns =
                    self.extend_struct(&Fields::empty(), value, &format!("{path}."), depth);

                // A field is renamed, as in `id__2`, if its name differs from another only in case.
                // A query's JSON operators could then not find it by its real name.
                let is_renamed =
                    |column: &FieldRef| !fields.iter().any(|(name, _)| name == column.name());
                let hides_names =
                    self.sink.is_none() && self.is_inferred && columns.iter().any(is_renamed);

                // Fall back to JSON text. A struct holds all of its fields or none, and Parquet
                // has no empty structs.
                if columns.is_empty() || columns.len() < wanted || hides_names {
                    self.columns_left = columns_left;
                    return json;
                }

                // Each field has been subtracted from `columns_left`, so give back the one column
                // that the caller subtracted for the struct itself.
                self.columns_left += 1;
                DataType::Struct(columns)
            }
            _ => json,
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
