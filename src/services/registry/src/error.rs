//! The errors of the REST API, and their mapping to Confluent's status and error codes.

use axum::http::StatusCode;
use tailwater_schema::SchemaError;
use tailwater_service::ServiceError;

/// The reason why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ApiError {
    #[error("{0}")]
    BadRequest(String),
    #[error("Not authorized: {0}")]
    Forbidden(String),
    #[error("This registry has no such endpoint")]
    UnknownEndpoint,
    #[error("This endpoint does not support the method")]
    MethodNotAllowed,
    #[error("The Content-Type must be application/vnd.schemaregistry.v1+json or application/json")]
    UnsupportedMediaType,
    #[error("Subject '{0}' not found.")]
    SubjectNotFound(String),
    #[error("Version {0} not found.")]
    VersionNotFound(i32),
    #[error("Schema not found")]
    SchemaNotFound,
    #[error("Schema {0} not found")]
    IdNotFound(i32),
    #[error("Subject '{0}' was soft deleted. Set permanent=true to delete it permanently")]
    SubjectSoftDeleted(String),
    #[error("Subject '{0}' must be soft deleted before it is deleted permanently")]
    SubjectNotSoftDeleted(String),
    #[error(
        "Subject '{0}' version {1} was soft deleted. Set permanent=true to delete it permanently"
    )]
    VersionSoftDeleted(String, i32),
    #[error("Subject '{0}' version {1} must be soft deleted before it is deleted permanently")]
    VersionNotSoftDeleted(String, i32),
    #[error("Subject '{0}' has no configuration of its own")]
    ConfigNotFound(String),
    #[error("Subject '{0}' has no mode of its own")]
    ModeNotFound(String),
    #[error("The schema is incompatible with an earlier schema of subject '{0}': {1}")]
    Incompatible(String, String),
    #[error("Invalid schema: {0}")]
    InvalidSchema(String),
    #[error("Invalid version '{0}': expected a number from 1 to 2147483647, -1 or \"latest\"")]
    InvalidVersion(String),
    #[error("Invalid configuration: {0}")]
    InvalidConfig(String),
    #[error("Invalid mode: expected READWRITE, READONLY, READONLY_OVERRIDE or IMPORT")]
    InvalidMode,
    #[error("{0}")]
    NotPermitted(String),
    #[error("Subject '{0}' version {1} is referenced by other schemas. Delete those first")]
    ReferenceExists(String, i32),
    #[error(
        "The schema is already registered as this version with id {registered}, not {requested}"
    )]
    IdMismatch { registered: i32, requested: i32 },
    #[error("Invalid subject: {0}")]
    InvalidSubject(String),
    #[error("Cannot write to the registry's topic: {0}")]
    Storage(String),
    #[error("The write timed out, and may or may not take effect: {0}")]
    Timeout(String),
    #[error("The registry is unavailable: {0}")]
    Unavailable(String),
    /// A failure in the code that all services share.
    #[error("{message}")]
    Service {
        status: StatusCode,
        error_code: i32,
        message: String,
    },
}

impl ApiError {
    /// Returns the `error_code` of the response body.
    ///
    /// Clients match on these numbers. A code is an HTTP status, usually followed by two digits for
    /// the cause: 40401 is status 404 for a missing subject.
    pub(crate) fn error_code(&self) -> i32 {
        match self {
            Self::BadRequest(_) => 400,
            Self::Forbidden(_) => 40301,
            Self::UnknownEndpoint => 404,
            Self::MethodNotAllowed => 405,
            Self::UnsupportedMediaType => 415,
            Self::SubjectNotFound(_) => 40401,
            Self::VersionNotFound(_) => 40402,
            Self::SchemaNotFound | Self::IdNotFound(_) => 40403,
            Self::SubjectSoftDeleted(_) => 40404,
            Self::SubjectNotSoftDeleted(_) => 40405,
            Self::VersionSoftDeleted(..) => 40406,
            Self::VersionNotSoftDeleted(..) => 40407,
            Self::ConfigNotFound(_) => 40408,
            Self::ModeNotFound(_) => 40409,
            Self::Incompatible(..) => 409,
            Self::InvalidSchema(_) => 42201,
            Self::InvalidVersion(_) => 42202,
            Self::InvalidConfig(_) => 42203,
            Self::InvalidMode => 42204,
            Self::NotPermitted(_) => 42205,
            Self::ReferenceExists(..) => 42206,
            Self::IdMismatch { .. } => 42207,
            Self::InvalidSubject(_) => 42208,
            Self::Storage(_) => 50001,
            Self::Timeout(_) => 50002,
            Self::Unavailable(_) => 50302,
            Self::Service { error_code, .. } => *error_code,
        }
    }

    /// Returns the HTTP status, which is the first three digits of the error code.
    pub(crate) fn status(&self) -> StatusCode {
        if let Self::Service { status, .. } = self {
            return *status;
        }

        let code = self.error_code();
        let digits = if code < 1000 { code } else { code / 100 };
        StatusCode::from_u16(digits as u16).expect("error codes start with a status")
    }
}

impl From<ServiceError> for ApiError {
    fn from(error: ServiceError) -> Self {
        Self::Service {
            status: error.status(),
            error_code: error.error_code(),
            message: error.to_string(),
        }
    }
}

impl From<SchemaError> for ApiError {
    fn from(error: SchemaError) -> Self {
        Self::InvalidSchema(match error {
            SchemaError::InvalidSchema(message) => message,
            other => other.to_string(),
        })
    }
}
