//! Errors of jobs and of requests about them.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use tailwater_client::stored_format::NewerFormat;
use tailwater_service::{ServiceError, error_response};
use tailwater_source::SourceError;

/// The reason why a job or a request failed. Every message is shown to users.
#[derive(Debug, Clone, thiserror::Error)]
pub enum JobError {
    /// The settings are invalid. A running job fails.
    #[error("{0}")]
    Invalid(String),
    /// Something that the job needs is unavailable. The job is reopened after a delay.
    #[error("{0}")]
    Unavailable(String),
    /// The job cannot continue until somebody acts.
    #[error("{0}")]
    Fatal(String),
    /// The job or topic does not exist, or the caller may not see it.
    #[error("{0}")]
    NotFound(String),
    /// The name is taken, a limit on jobs is reached, or another writer was faster. A job is
    /// reopened after a delay.
    #[error("{0}")]
    Conflict(String),
    /// The caller lacks a permission.
    #[error("{0}")]
    Forbidden(String),
    /// The service has no Kafka credentials of its own.
    #[error(
        "jobs are disabled: the analytics service needs Kafka credentials of its own, in \
         --analytics-client-config"
    )]
    Disabled,
    /// A request to the broker on behalf of the caller failed.
    #[error(transparent)]
    Service(#[from] ServiceError),
}

impl JobError {
    /// Turns [`JobError::Unavailable`] into [`JobError::Invalid`]. Use it when a request fails
    /// because an external system could not be checked: the status 400 tells the client that the
    /// job is unchanged.
    #[must_use]
    pub fn into_rejection(self) -> Self {
        match self {
            Self::Unavailable(reason) => Self::Invalid(reason),
            other => other,
        }
    }

    /// Returns whether a job stops after this error instead of retrying.
    pub(crate) fn is_permanent(&self) -> bool {
        matches!(self, Self::Invalid(_) | Self::Fatal(_))
    }
}

impl From<tailwater_client::Error> for JobError {
    fn from(error: tailwater_client::Error) -> Self {
        Self::Unavailable(error.to_string())
    }
}

/// A job retries, so that it continues without anybody's action once a newer instance has it.
impl From<NewerFormat> for JobError {
    fn from(error: NewerFormat) -> Self {
        Self::Unavailable(error.to_string())
    }
}

impl From<SourceError> for JobError {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::Deleted { .. } | SourceError::Diverged { .. } => Self::Fatal(format!(
                "{error}; to accept the loss, resume the job with --skip-deleted"
            )),
            SourceError::Truncated { .. } => {
                Self::Fatal(format!("{error}; create the job again, with a new output"))
            }
            SourceError::Undecodable(_) => Self::Fatal(error.to_string()),
            SourceError::UnknownTopic(_) => Self::NotFound(error.to_string()),
            // The next attempt decides what a new topic ID means for the job.
            SourceError::Recreated(_)
            | SourceError::Unreadable { .. }
            | SourceError::Registry(_)
            | SourceError::Kafka(_) => Self::Unavailable(error.to_string()),
        }
    }
}

impl IntoResponse for JobError {
    fn into_response(self) -> Response {
        // The second number is the `error_code` in the JSON body: the HTTP status, followed by two
        // digits that tell errors with the same status apart.
        let (status, code) = match self {
            Self::Service(error) => return error.into_response(),
            Self::Invalid(_) | Self::Fatal(_) => (StatusCode::BAD_REQUEST, 40002),
            Self::Forbidden(_) => (StatusCode::FORBIDDEN, 40301),
            Self::NotFound(_) => (StatusCode::NOT_FOUND, 40401),
            Self::Conflict(_) => (StatusCode::CONFLICT, 40901),
            Self::Disabled => (StatusCode::NOT_IMPLEMENTED, 50101),
            Self::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, 50302),
        };
        error_response(status, code, &self.to_string())
    }
}
