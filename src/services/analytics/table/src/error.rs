//! The errors of converting records to Arrow rows, and of tables whose columns cannot be filled.

use arrow::datatypes::FieldRef;
use jiter::JiterError;
use tailwater_source::SourceError;

/// Maximum number of a record's bytes that a message quotes.
const EXCERPT_BYTES_MAX: usize = 80;

/// A column of an existing table that cannot be filled from records.
#[derive(Debug, Clone, thiserror::Error)]
#[error("column {} has the unsupported type {}", .0.name(), .0.data_type())]
pub struct UnsupportedColumn(pub FieldRef);

/// The reason why a sink's rule for a field is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// This type hint is malformed.
    #[error(
        "invalid type hint {0:?}: expected FIELD=TYPE with boolean, int, long, float, double, \
         decimal(P,S), string, json, binary, date, timestamp or timestamp(s|ms|us|ns)"
    )]
    InvalidHint(String),
    /// This path is a JSON Pointer or a JSONPath.
    #[error(
        "invalid field {0:?}: expected names with dots and without list indexes, such as \
         items.price"
    )]
    InvalidPath(String),
}

/// The reason why a record was not appended to a batch.
#[derive(Debug, Clone, thiserror::Error)]
pub enum AppendError {
    /// The record cannot be decoded, or is not a valid row.
    #[error("{0}")]
    Rejected(String),
    /// A value does not fit its column. Another type might hold it.
    #[error("{0}")]
    Mismatch(String),
    /// The field with this path has a value but no column.
    #[error("the table has no column for the field {0}")]
    UnknownField(String),
    /// The registry is unavailable or denies access. The record may be valid.
    #[error(transparent)]
    Source(SourceError),
}

impl From<SourceError> for AppendError {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::Undecodable(reason) => Self::Rejected(reason),
            other => Self::Source(other),
        }
    }
}

impl From<JiterError> for Box<AppendError> {
    #[cold]
    fn from(error: JiterError) -> Self {
        rejected(format!("the value is not valid JSON: {error}"))
    }
}

/// The result of converting a value. Boxing the error lets it be returned in a register.
pub(crate) type RowResult<T = ()> = Result<T, Box<AppendError>>;

#[cold]
pub(crate) fn rejected(reason: String) -> Box<AppendError> {
    Box::new(AppendError::Rejected(reason))
}

/// Returns the start of untrusted text, without control characters.
pub(crate) fn excerpt(bytes: &[u8]) -> String {
    let (start, rest) = bytes.split_at(bytes.len().min(EXCERPT_BYTES_MAX));
    let ellipsis = if rest.is_empty() { "" } else { "..." };
    String::from_utf8_lossy(start).replace(char::is_control, " ") + ellipsis
}
