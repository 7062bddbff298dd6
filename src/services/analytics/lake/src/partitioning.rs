//! Decides to which partition of a lake table each row of a sink belongs, and names the partitions'
//! directories.
//!
//! The setting `partition_by` is a list of [`PartitionField`]s. A field is either a column's own
//! value, or *derived* from a time column as its hour, day or month. These partitions are those of
//! the table, and are unrelated to the topic's.

use std::collections::BTreeSet;
use std::fmt::Write;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::{
    DataType, Date32Type, Int32Type, Int64Type, Schema, TimeUnit, TimestampMicrosecondType,
};
use iceberg::spec::Transform;
use jiff::SignedDuration;
use jiff::civil::{DateTime, datetime};
use tailwater_jobs::JobError;

use crate::error::Result;

/// The limits on a column's name and on its value. They make `COLUMN=VALUE` fit into a file name of
/// 255 bytes.
const COLUMN_BYTES_MAX: usize = 54;
const VALUE_BYTES_MAX: usize = 200;
/// The maximum number of partition fields. With more, a file's name could exceed the 1,024 bytes
/// that S3 allows.
const FIELDS_MAX: usize = 3;
const NULL_DIRECTORY: &str = "__HIVE_DEFAULT_PARTITION__";
const MICROS_PER_HOUR: i64 = 3_600_000_000;
/// The years 1 to 9999, in hours since 1970.
const VALID_HOURS: std::ops::Range<i64> = -719_162 * 24..2_932_897 * 24;

/// A row's value of each partition field.
pub(crate) type Partition = Vec<PartitionValue>;

/// Parses a `partition_by` setting.
pub(crate) fn parse_fields(setting: Option<&str>) -> Result<Vec<PartitionField>> {
    let texts = setting.into_iter().flat_map(|setting| setting.split(','));
    let fields: Vec<_> = texts.map(PartitionField::parse).collect::<Result<_>>()?;

    // The names must differ, and each column can have only one derived field.
    let names: BTreeSet<_> = fields
        .iter()
        .map(|field| field.name().to_lowercase())
        .collect();
    let derived: Vec<_> = fields.iter().filter(|field| field.is_derived()).collect();
    let sources: BTreeSet<_> = derived.iter().map(|field| &field.column).collect();
    if fields.len() <= FIELDS_MAX && names.len() == fields.len() && sources.len() == derived.len() {
        Ok(fields)
    } else {
        Err(JobError::Invalid(format!(
            "cannot partition by {:?}: expected at most {FIELDS_MAX} different fields",
            setting.unwrap_or_default()
        )))
    }
}

/// One of the fields by which a table is partitioned.
#[derive(Debug, Clone)]
pub(crate) struct PartitionField {
    /// The source column. A time can be in a struct, and then has a dotted name.
    pub column: String,
    /// `Identity`, `Hour`, `Day` or `Month`.
    pub transform: Transform,
}

/// The value of a partition field. Times count from 1970 in UTC, as in Iceberg.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PartitionValue {
    Null,
    Boolean(bool),
    Int(i32),
    Long(i64),
    Text(String),
    Hour(i32),
    Day(i32),
    Month(i32),
}

/// A row's value that cannot name a partition.
#[derive(Debug, thiserror::Error)]
#[error("the value of partition column {column} {problem}")]
pub(crate) struct InvalidValue {
    column: String,
    problem: ValueProblem,
}

#[derive(Debug, thiserror::Error)]
enum ValueProblem {
    #[error("is reserved for null")]
    Reserved,
    #[error("is too long for a directory name")]
    TooLong,
    #[error("is outside the years 1 to 9999")]
    OutOfRange,
}

impl PartitionField {
    /// Parses `COLUMN`, a form like `day(COLUMN)`, or a bare `hour`, `day` or `month`, which
    /// applies to the record's timestamp.
    fn parse(text: &str) -> Result<Self> {
        let text = text.trim();
        let call = text.strip_suffix(')').and_then(|text| text.split_once('('));
        let (transform, column) = match call.unwrap_or((text, tailwater_table::TIMESTAMP)) {
            ("hour", column) => (Transform::Hour, column),
            ("day", column) => (Transform::Day, column),
            ("month", column) => (Transform::Month, column),
            ("identity", column) if call.is_some() => (Transform::Identity, column),
            _ => (Transform::Identity, text),
        };

        // The name is used in paths, and in the Avro schema of Iceberg's manifests.
        let is_identifier = column
            .trim_start_matches('_')
            .starts_with(|c: char| c.is_ascii_alphabetic())
            && column.chars().all(|c| {
                c.is_ascii_alphanumeric()
                    || c == '_'
                    || c == '.' && transform != Transform::Identity
            });
        if !is_identifier || column.len() > COLUMN_BYTES_MAX {
            return Err(JobError::Invalid(format!(
                "cannot partition by {text:?}: expected hour, day, month, COLUMN or a form like \
                 day(COLUMN), with a column of up to {COLUMN_BYTES_MAX} letters, digits and '_'; \
                 only a time can be a nested field"
            )));
        }

        Ok(Self {
            column: column.to_owned(),
            transform,
        })
    }

    /// Returns whether the partition field is computed, and so is not a column of the records.
    pub(crate) fn is_derived(&self) -> bool {
        self.transform != Transform::Identity
    }

    /// Returns the partition field's name, such as `timestamp_day`. Readers skip directories that
    /// start with `_`.
    pub(crate) fn name(&self) -> String {
        if self.is_derived() {
            format!(
                "{}_{}",
                self.column.trim_start_matches('_').replace('.', "_"),
                self.transform
            )
        } else {
            self.column.clone()
        }
    }

    /// Returns the type of the source column, if `schema` has it.
    pub(crate) fn source_type<'a>(&self, schema: &'a Schema) -> Option<&'a DataType> {
        let mut names = self.column.split('.');
        let (_, top_level) = schema.fields().find(names.next()?)?;
        names.try_fold(top_level.data_type(), |parent, name| match parent {
            DataType::Struct(fields) => fields.find(name).map(|(_, field)| field.data_type()),
            _ => None,
        })
    }

    /// Returns the source column of a batch whose schema has passed [`Self::check`]. It is null
    /// wherever its struct is.
    pub(crate) fn source<'a>(&self, batch: &'a RecordBatch) -> &'a ArrayRef {
        let mut names = self.column.split('.');
        let top_level = &batch[names.next().unwrap_or_default()];
        names.fold(top_level, |parent, name| &parent.as_struct()[name])
    }

    /// Checks that `schema` has the source column, with a suitable type.
    pub(crate) fn check(&self, schema: &Schema) -> Result<()> {
        use DataType::{Boolean, Date32, Int32, Int64, Timestamp, Utf8};
        let reason = match self.source_type(schema) {
            None => "there is no such column".to_owned(),
            Some(data_type) if self.is_derived() => match data_type {
                Timestamp(TimeUnit::Microsecond, _) => return Ok(()),
                Date32 if self.transform != Transform::Hour => return Ok(()),
                other => format!("its type is {other}, not a timestamp"),
            },
            Some(Boolean | Int32 | Int64 | Utf8 | Date32) => return Ok(()),
            Some(other) => format!("its type is {other}, not a string, integer, boolean or date"),
        };
        Err(JobError::Fatal(format!(
            "cannot partition by column {}: {reason}; delete the sink, and create it with \
             --partition-by hour, day, month or another column",
            self.column
        )))
    }

    /// Returns the value for a row of [`Self::source`], or the reason to reject the row.
    pub(crate) fn value(
        &self,
        column: &dyn Array,
        row: usize,
    ) -> Result<PartitionValue, InvalidValue> {
        let value = match column.data_type() {
            _ if column.is_null(row) => Ok(PartitionValue::Null),
            DataType::Boolean => Ok(PartitionValue::Boolean(column.as_boolean().value(row))),
            DataType::Int32 => Ok(PartitionValue::Int(
                column.as_primitive::<Int32Type>().value(row),
            )),
            DataType::Int64 => Ok(PartitionValue::Long(
                column.as_primitive::<Int64Type>().value(row),
            )),
            DataType::Utf8 => Self::text_value(column.as_string::<i32>().value(row)),
            DataType::Date32 => {
                let days = column.as_primitive::<Date32Type>().value(row);
                self.time_value(i64::from(days) * 24)
            }
            _ => {
                let micros = column.as_primitive::<TimestampMicrosecondType>().value(row);
                self.time_value(micros.div_euclid(MICROS_PER_HOUR))
            }
        };

        value.map_err(|problem| InvalidValue {
            column: self.column.clone(),
            problem,
        })
    }

    /// Returns the value for a text, unless the text cannot be in the name of a directory.
    fn text_value(text: &str) -> Result<PartitionValue, ValueProblem> {
        if text == NULL_DIRECTORY {
            return Err(ValueProblem::Reserved);
        }

        // Escaping at most triples the length, so short text need not be escaped to check it.
        if text.len() * 3 > VALUE_BYTES_MAX && escape(text).len() > VALUE_BYTES_MAX {
            return Err(ValueProblem::TooLong);
        }
        Ok(PartitionValue::Text(text.to_owned()))
    }

    /// Returns the hour, day or month of a time in hours since 1970.
    fn time_value(&self, hours: i64) -> Result<PartitionValue, ValueProblem> {
        if !VALID_HOURS.contains(&hours) {
            return Err(ValueProblem::OutOfRange);
        }
        let hours = hours as i32;
        Ok(match self.transform {
            Transform::Hour => PartitionValue::Hour(hours),
            Transform::Month => {
                let time = start_of_hour(hours);
                PartitionValue::Month(
                    (i32::from(time.year()) - 1970) * 12 + i32::from(time.month()) - 1,
                )
            }
            _ => PartitionValue::Day(hours.div_euclid(24)),
        })
    }

    /// Returns the Hive-style directory of a partition, which is always one path segment.
    pub(crate) fn directory(&self, value: &PartitionValue) -> String {
        format!(
            "{}={}",
            self.name(),
            escape(value.text().as_deref().unwrap_or(NULL_DIRECTORY))
        )
    }
}

impl PartitionValue {
    /// Formats the value for directory names and the Delta log. In both, an empty string means
    /// null.
    pub(crate) fn text(&self) -> Option<String> {
        Some(match self {
            Self::Null => return None,
            Self::Text(text) if text.is_empty() => return None,
            Self::Text(text) => text.clone(),
            Self::Boolean(value) => value.to_string(),
            Self::Int(value) => value.to_string(),
            Self::Long(value) => value.to_string(),
            Self::Hour(hours) => format!(
                "{}-{:02}",
                start_of_hour(*hours).date(),
                hours.rem_euclid(24)
            ),
            Self::Day(days) => start_of_hour(days * 24).date().to_string(),
            Self::Month(months) => format!(
                "{:04}-{:02}",
                1970 + months.div_euclid(12),
                months.rem_euclid(12) + 1
            ),
        })
    }
}

fn start_of_hour(hours: i32) -> DateTime {
    datetime(1970, 1, 1, 0, 0, 0, 0).saturating_add(SignedDuration::from_hours(hours.into()))
}

/// Percent-encodes all but letters, digits, `-` and `_`. With a dot, a directory could match
/// `*.parquet`.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if character.is_alphanumeric() || "-_".contains(character) {
            escaped.push(character);
        } else {
            for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                let _infallible = write!(escaped, "%{byte:02X}");
            }
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use arrow::array::{StringArray, TimestampMicrosecondArray};

    use super::*;

    fn directory(setting: &str, column: &dyn Array) -> Option<String> {
        let partitioning = PartitionField::parse(setting).unwrap();
        Some(partitioning.directory(&partitioning.value(column, 0).ok()?))
    }

    #[test]
    fn times_are_rounded_down_and_limited() {
        let at =
            |setting, micros| directory(setting, &TimestampMicrosecondArray::from(vec![micros]));
        assert_eq!(at("hour", -1).unwrap(), "timestamp_hour=1969-12-31-23");
        assert_eq!(at("month(paid)", -1).unwrap(), "paid_month=1969-12");
        assert_eq!(
            at("day", VALID_HOURS.start * MICROS_PER_HOUR).unwrap(),
            "timestamp_day=0001-01-01"
        );
        assert_eq!(
            at("day", VALID_HOURS.end * MICROS_PER_HOUR - 1).unwrap(),
            "timestamp_day=9999-12-31"
        );
        assert_eq!((at("month", i64::MAX), at("hour", i64::MIN)), (None, None));
    }

    #[test]
    fn text_becomes_one_short_path_segment() {
        let of = |text: &str| directory("identity(day)", &StringArray::from(vec![text]));
        assert_eq!(of("../\0\\é%").unwrap(), "day=%2E%2E%2F%00%5Cé%25");
        assert!(of(&"x".repeat(200)).is_some());
        assert_eq!((of(&"/".repeat(67)), of(NULL_DIRECTORY)), (None, None));
    }
}
