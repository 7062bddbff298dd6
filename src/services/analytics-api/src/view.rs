//! The settings of a materialized view, and lookups of its rows by key.
//!
//! A *view* is a background job of the analytics service that keeps the result of an SQL query
//! current. Its *watermark* is the event time up to which it considers its input complete, and a
//! record behind the watermark is *late*.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// The settings of a materialized view.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ViewSpec {
    /// The `SELECT` statement.
    pub sql: String,
    /// How far the watermark stays behind the event time of the slowest partition. The default is
    /// an hour, or 10 seconds with `EMIT ON WINDOW CLOSE`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lateness_ms: Option<u64>,
    /// The time without rows after which the watermark ignores a completely read partition. The
    /// default is a minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_timeout_ms: Option<u64>,
    /// The topic to which late records are copied, with the headers of dead letters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub late_topic: Option<String>,
    /// The time without a change after which state that has no watermark expires. By default it
    /// never does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// The time after which a written row may be deleted from the view's topic. By default rows
    /// stay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention_ms: Option<u64>,
    /// The format of the values in the view's topic.
    #[serde(default, skip_serializing_if = "ViewFormat::is_json")]
    pub format: ViewFormat,
}

/// The format of a view's rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ViewFormat {
    /// A JSON object.
    #[default]
    Json,
    /// An Avro record in Confluent's wire format, whose schema has the subject `VIEW-value`.
    Avro,
}

impl ViewFormat {
    #[expect(
        clippy::trivially_copy_pass_by_ref,
        reason = "Serde passes a reference"
    )]
    fn is_json(&self) -> bool {
        *self == Self::Json
    }
}

/// The progress of a view towards a new query, or towards wider types.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RebuildStatus {
    /// The new rows are being computed or written. The view has a lag until that is done.
    Running,
    /// The view keeps its previous query, because the new one has failed for this reason.
    Failed(String),
}

/// The body of `POST /v1/views/NAME/lookup`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LookupRequest {
    /// Up to 1,000 keys. Each is a value, an array with one for each key column, or an object with
    /// their names.
    pub keys: Vec<Box<RawValue>>,
    /// The age of `time_column` from which a row counts as missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age_ms: Option<u64>,
    /// A timestamp column. The default is the view's only one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_column: Option<String>,
    /// Whether another instance has sent the request, so that it must not be forwarded again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forwarded: bool,
}

/// The result of a lookup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LookupResponse {
    /// An object or null for each key, all from the same commit.
    pub rows: Vec<Option<Box<RawValue>>>,
    /// The offsets that the view had not processed at its last report.
    pub lag: i64,
}
