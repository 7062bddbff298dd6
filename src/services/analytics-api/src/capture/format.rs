//! The settings that change the form of a capture's records.

use serde::{Deserialize, Serialize};

/// Debezium's `time.precision.mode`. It does not affect values with a time zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TimePrecision {
    /// Each time is in microseconds. Other values have the precision of their column.
    AdaptiveTimeMicroseconds,
    /// Kafka Connect's own types, which have milliseconds.
    Connect,
    /// Times and timestamps are in microseconds.
    Microseconds,
    /// Times and timestamps are in nanoseconds.
    Nanoseconds,
    /// Dates, times and timestamps are ISO 8601 text.
    Isostring,
}

/// A kind of logged change, with the letter that it has in the field `op`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeOperation {
    /// An insert.
    #[serde(rename = "c")]
    Insert,
    /// An update.
    #[serde(rename = "u")]
    Update,
    /// A delete.
    #[serde(rename = "d")]
    Delete,
    /// A `TRUNCATE`.
    #[serde(rename = "t")]
    Truncate,
}

/// The settings of records whose value is the row itself, as after Debezium's
/// `ExtractNewRecordState`. Such records cannot express a `TRUNCATE`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Unwrap {
    /// What a delete becomes.
    pub deletes: UnwrappedDeletes,
    /// The fields of the envelope to add to the row, each as `FIELD:NAME`. For example,
    /// `source.lsn:__lsn` adds the field `__lsn`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<String>,
    /// The fields of the envelope to add as headers, in the same form.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<String>,
}

/// The records of a delete without an envelope: Debezium's `delete.tombstone.handling.mode`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UnwrappedDeletes {
    /// A tombstone.
    #[default]
    Tombstone,
    /// Nothing.
    Drop,
    /// The old row. All rows have the field `__deleted`, which is `"true"` or `"false"`.
    Rewrite,
    /// The same, and then a tombstone.
    RewriteWithTombstone,
}
