//! Errors of queries, with their HTTP and PostgreSQL codes.
//!
//! Every failure becomes a [`QueryError`], whose [`ErrorKind`] decides the code that a client sees.
//! The `From` implementations classify the errors of DataFusion and of the other crates, and reword
//! the messages that would mislead a user.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use datafusion::arrow::error::ArrowError;
use datafusion::common::{DataFusionError, SchemaError};
use datafusion::sql::sqlparser::tokenizer::Location;
use serde::{Deserialize, Serialize};
use tailwater_analytics_api::{QueryFailure, SqlPosition};
use tailwater_dataflow::DataflowError;
use tailwater_jobs::JobError;
use tailwater_service::ServiceError;
use tailwater_source::SourceError;

/// Messages are cut at this length, because they can quote values and whole plans.
const MESSAGE_CHARS_MAX: usize = 2000;

pub(crate) type QueryResult<T> = Result<T, QueryError>;

/// A class of errors that clients can tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ErrorKind {
    Protocol,
    Syntax,
    InvalidQuery,
    UnknownColumn,
    Unsupported,
    ReadOnly,
    TooComplex,
    FailedTransaction,
    Cancelled,
    Unauthenticated,
    Denied,
    UnknownTable,
    UnknownStatement,
    ResultChanged,
    TopicChanged,
    InvalidValue,
    InvalidRecord,
    MemoryLimit,
    Internal,
    Busy,
    Unavailable,
    TimeLimit,
}

/// The codes by which clients recognize an [`ErrorKind`].
pub(crate) struct ErrorCodes {
    /// The code of the HTTP API.
    pub(crate) error_code: i32,
    /// The code of PostgreSQL's protocol.
    pub(crate) sqlstate: &'static str,
}

impl ErrorKind {
    /// Returns the HTTP API's `error_code` and PostgreSQL's SQLSTATE.
    ///
    /// An `error_code` is an HTTP status followed by two digits that tell its causes apart: 50302
    /// is status 503, cause 02. `docs/sql.md` lists them. The SQLSTATEs are from "PostgreSQL Error
    /// Codes" in PostgreSQL's manual.
    pub(crate) fn codes(self) -> ErrorCodes {
        let (error_code, sqlstate) = match self {
            Self::Protocol => (40001, "08P01"),
            Self::Syntax => (40010, "42601"),
            Self::InvalidQuery => (40010, "42000"),
            Self::UnknownColumn => (40010, "42703"),
            Self::Unsupported => (40011, "0A000"),
            Self::ReadOnly => (40011, "25006"),
            Self::TooComplex => (40012, "54001"),
            Self::FailedTransaction => (40001, "25P02"),
            Self::Cancelled => (40001, "57014"),
            Self::Unauthenticated => (40101, "28P01"),
            Self::Denied => (40301, "42501"),
            Self::UnknownTable => (40401, "42P01"),
            Self::UnknownStatement => (40001, "26000"),
            Self::ResultChanged => (40910, "0A000"),
            Self::TopicChanged => (40910, "40001"),
            Self::InvalidValue => (42210, "22000"),
            Self::InvalidRecord => (42211, "22P02"),
            Self::MemoryLimit => (42212, "53200"),
            Self::Internal => (50000, "XX000"),
            Self::Busy => (50301, "53000"),
            Self::Unavailable => (50302, "58000"),
            Self::TimeLimit => (50401, "57014"),
        };
        ErrorCodes {
            error_code,
            sqlstate,
        }
    }

    /// Creates an error of this kind, with `message` truncated to [`MESSAGE_CHARS_MAX`].
    pub(crate) fn error(self, message: impl ToString) -> QueryError {
        let message = message
            .to_string()
            .chars()
            .take(MESSAGE_CHARS_MAX)
            .collect();
        QueryError {
            kind: self,
            message,
            position: None,
        }
    }
}

pub(crate) fn memory_error() -> QueryError {
    ErrorKind::MemoryLimit.error(
        "the query exceeds the memory limit; select less data or raise --analytics-query-memory",
    )
}

/// The reason why a query failed.
#[derive(Debug, Clone, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
pub(crate) struct QueryError {
    pub(crate) kind: ErrorKind,
    pub(crate) message: String,
    pub(crate) position: Option<SqlPosition>,
}

impl QueryError {
    /// Sets the position, unless `location` is the parser's empty location.
    pub(crate) fn at(mut self, location: Location) -> Self {
        if location.line > 0 {
            self.position = Some(SqlPosition {
                line: location.line as usize,
                column: location.column as usize,
            });
        }
        self
    }

    /// Converts the error to the body of an HTTP error response.
    pub(crate) fn into_failure(self) -> QueryFailure {
        let message = match self.position {
            Some(SqlPosition { line, column }) => {
                format!("line {line}, column {column}: {}", self.message)
            }
            None => self.message,
        };
        QueryFailure {
            error_code: self.kind.codes().error_code,
            message,
            position: self.position,
        }
    }
}

impl IntoResponse for QueryError {
    fn into_response(self) -> Response {
        let failure = self.into_failure();
        let status = StatusCode::from_u16((failure.error_code / 100) as u16)
            .expect("an error code starts with an HTTP status");
        (status, Json(failure)).into_response()
    }
}

impl From<QueryError> for DataFusionError {
    fn from(error: QueryError) -> Self {
        Self::External(Box::new(error))
    }
}

impl From<DataFusionError> for QueryError {
    fn from(error: DataFusionError) -> Self {
        // DataFusion can collect several errors and wrap each in context. Classify the innermost
        // cause of the first.
        let first = error.iter().next().unwrap_or(&error);
        let root = first.find_root();
        let kind = match root {
            DataFusionError::External(cause) => match cause.downcast_ref::<Self>() {
                Some(own) => return own.clone(),
                None => ErrorKind::InvalidValue,
            },
            DataFusionError::ResourcesExhausted(_) => {
                return memory_error();
            }
            DataFusionError::SchemaError(cause, _)
                if matches!(**cause, SchemaError::FieldNotFound { .. }) =>
            {
                ErrorKind::UnknownColumn
            }
            DataFusionError::SQL(..)
            | DataFusionError::Plan(_)
            | DataFusionError::SchemaError(..) => ErrorKind::InvalidQuery,
            // The rest of this message is a dump of the plan.
            DataFusionError::NotImplemented(text)
                if text.starts_with("Physical plan does not support") =>
            {
                return ErrorKind::Unsupported.error(
                    "not supported: this use of a subquery or of an outer query's column; use a \
                     join",
                );
            }
            DataFusionError::NotImplemented(_) => return ErrorKind::Unsupported.error(root),
            // The query reads a field of a column that is not a struct. The column's type is
            // inferred from a sample, so report an invalid query, which is retried after more
            // records have been examined.
            DataFusionError::Execution(text) if text.starts_with("Cannot access field") => {
                ErrorKind::InvalidQuery
            }
            DataFusionError::ArrowError(..) | DataFusionError::Execution(_) => {
                ErrorKind::InvalidValue
            }
            _ => ErrorKind::Internal,
        };

        let span = first.diagnostic().and_then(|diagnostic| diagnostic.span);
        let location = span.map_or(Location::empty(), |span| {
            Location::new(span.start.line, span.start.column)
        });
        kind.error(reword(kind, &root.message())).at(location)
    }
}

/// Corrects the messages of DataFusion that mislead after a common mistake.
fn reword(kind: ErrorKind, message: &str) -> String {
    // For a wrong argument type, DataFusion's message starts by reporting an internal error and
    // asking for a bug report. Keep only the useful part.
    if let Some(start) = message.find("No function matches the given name") {
        return message[start..].replace('\t', "  ");
    }
    if message.starts_with("table '") && message.ends_with("' not found") {
        return format!("{message}: put a topic name with dots in double quotes");
    }
    if message.starts_with("unnest() can only") {
        return "unnest needs an array; for a json column x, use jsonb_array_elements(x) or \
                unnest(TRY_CAST(x AS text[]))"
            .to_owned();
    }
    if message.ends_with("not found in struct") {
        return format!("{message}: put a name with capitals in double quotes");
    }

    // If DataFusion suggests a column with capitals, the user has probably forgotten the quotes.
    let suggestion = message
        .split_once("Did you mean")
        .or(message.split_once("Valid fields"));
    if kind == ErrorKind::UnknownColumn
        && let Some((_, names)) = suggestion
        && names.contains(char::is_uppercase)
    {
        let message = message.replace("?.", "?");
        return format!("{message} Put a column name with capitals in double quotes.");
    }
    message.to_owned()
}

impl From<ArrowError> for QueryError {
    fn from(error: ArrowError) -> Self {
        DataFusionError::from(error).into()
    }
}

impl From<ServiceError> for QueryError {
    fn from(error: ServiceError) -> Self {
        let kind = match error.status() {
            _ if matches!(error, ServiceError::Busy(_)) => ErrorKind::Busy,
            StatusCode::UNAUTHORIZED | StatusCode::TOO_MANY_REQUESTS => ErrorKind::Unauthenticated,
            StatusCode::FORBIDDEN => ErrorKind::Denied,
            _ => ErrorKind::Unavailable,
        };
        kind.error(error)
    }
}

impl From<SourceError> for QueryError {
    fn from(error: SourceError) -> Self {
        let kind = match error {
            SourceError::Kafka(error) => return ServiceError::from(*error).into(),
            SourceError::UnknownTopic(_) => ErrorKind::UnknownTable,
            SourceError::Recreated(_)
            | SourceError::Deleted { .. }
            | SourceError::Diverged { .. }
            | SourceError::Truncated { .. } => ErrorKind::TopicChanged,
            SourceError::Undecodable(_) => ErrorKind::InvalidRecord,
            SourceError::Registry(_) | SourceError::Unreadable { .. } => ErrorKind::Unavailable,
        };
        kind.error(error)
    }
}

impl From<DataflowError> for QueryError {
    fn from(error: DataflowError) -> Self {
        match error {
            DataflowError::Evaluation(error) => error.into(),
            DataflowError::Storage(reason) => ErrorKind::Unavailable.error(format!(
                "cannot use the view's state in --analytics-dir: {reason}"
            )),
            DataflowError::Late | DataflowError::Limit(_) => ErrorKind::TooComplex.error(error),
        }
    }
}

impl From<JobError> for QueryError {
    fn from(error: JobError) -> Self {
        let kind = match error {
            JobError::Service(error) => return error.into(),
            JobError::Invalid(_) | JobError::Fatal(_) | JobError::Conflict(_) => {
                ErrorKind::InvalidQuery
            }
            JobError::NotFound(_) => ErrorKind::UnknownTable,
            JobError::Forbidden(_) => ErrorKind::Denied,
            JobError::Unavailable(_) | JobError::Disabled => ErrorKind::Unavailable,
        };
        kind.error(error)
    }
}

impl From<QueryError> for JobError {
    fn from(error: QueryError) -> Self {
        let variant = match error.kind {
            ErrorKind::Unauthenticated | ErrorKind::Denied => Self::Forbidden,
            ErrorKind::UnknownTable => Self::NotFound,
            ErrorKind::Busy | ErrorKind::Unavailable | ErrorKind::TimeLimit => Self::Unavailable,
            _ => Self::Invalid,
        };
        variant(error.message)
    }
}
