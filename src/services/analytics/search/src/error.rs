//! The errors of indexing and searching, and their conversions to a job's error and to an HTTP
//! response.

use std::io;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use tailwater_analytics_api::AnalyticsError;
use tailwater_embeddings::EmbeddingError;
use tailwater_jobs::JobError;
use tailwater_service::{ServiceError, error_response};
use tailwater_source::SourceError;
use tantivy::TantivyError;
use tantivy::directory::error::OpenReadError;

use crate::document::DIMENSIONS_MAX;

pub(crate) type Result<T, E = SearchError> = std::result::Result<T, E>;

/// The reason why one record cannot be indexed. The job's error policy applies.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum RecordError {
    /// The decoder's description of the problem.
    #[error("{0}")]
    Undecodable(String),
    #[error("the record is too large to index; select fewer fields")]
    TooLarge,
    #[error(
        "the vector must be an array of at most {DIMENSIONS_MAX} finite numbers that are not all \
         zero"
    )]
    InvalidVector,
    #[error("the vector has {actual} dimensions instead of {expected}")]
    WrongDimensions { actual: usize, expected: usize },
    /// The embedding endpoint's reason for rejecting the record's text.
    #[error("{0}")]
    TextRejected(String),
}

/// The reason why a search or an index failed. Every message is shown to users.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SearchError {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Unavailable(String),
    #[error("the search exceeded its time limit; use fewer ranges and prefixes, or a lower limit")]
    TimedOut,
    #[error("the index is corrupt: {0}")]
    Corrupt(String),
    #[error("cannot use the index: {0}")]
    Index(#[from] TantivyError),
    #[error("internal error; see the service's log")]
    Panicked,
    #[error(transparent)]
    Embedding(#[from] EmbeddingError),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Job(#[from] JobError),
    #[error(transparent)]
    Service(#[from] ServiceError),
    /// The failure of a search that was forwarded to the process that has the index.
    #[error(transparent)]
    Forwarded(#[from] AnalyticsError),
}

impl SearchError {
    /// Returns whether an error from reading an index is caused by its files, and not by a lack of
    /// resources.
    pub(crate) fn is_corruption(&self) -> bool {
        let is_about_content = |error: &io::Error| {
            error.kind() == io::ErrorKind::NotFound || error.raw_os_error().is_none()
        };
        match self {
            Self::Index(
                TantivyError::IoError(io_error)
                | TantivyError::OpenReadError(OpenReadError::IoError { io_error, .. }),
            ) => is_about_content(io_error),
            Self::Index(TantivyError::LockFailure(..)) => false,
            Self::Index(_) | Self::Corrupt(_) => true,
            _ => false,
        }
    }
}

pub(crate) fn invalid<T>(message: impl Into<String>) -> Result<T> {
    Err(SearchError::Invalid(message.into()))
}

impl From<io::Error> for SearchError {
    fn from(error: io::Error) -> Self {
        Self::Index(error.into())
    }
}

impl From<tailwater_client::Error> for SearchError {
    fn from(error: tailwater_client::Error) -> Self {
        Self::Service(error.into())
    }
}

impl From<SearchError> for JobError {
    fn from(error: SearchError) -> Self {
        match error {
            SearchError::Job(error) => error,
            SearchError::Source(error) => error.into(),
            SearchError::Service(error) => error.into(),
            SearchError::Invalid(_)
            | SearchError::Embedding(
                EmbeddingError::InvalidModel(_) | EmbeddingError::Rejected(_),
            ) => Self::Invalid(error.to_string()),
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

impl IntoResponse for SearchError {
    fn into_response(self) -> Response {
        match self {
            Self::Forwarded(AnalyticsError::Rejected {
                status,
                error_code,
                message,
                ..
            }) => error_response(
                StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY),
                error_code,
                &message,
            ),
            error => JobError::from(error).into_response(),
        }
    }
}
