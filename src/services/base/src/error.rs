//! The errors that all services have in common, and their HTTP responses.
//!
//! A response has the body `{"error_code":..,"message":..}`. The error code has five digits: the
//! HTTP status, and two digits that tell causes apart. For example, 50301 and 50302 both have
//! status 503, but the first means that the service is busy, and the second that the brokers are
//! unavailable. docs/http-api.md lists the codes.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tailwater_client::{Error, ErrorCode};
use tailwater_security::oauth::UnknownGroups;

/// The error code for an operation that the ACLs deny.
pub(crate) const DENIED: i32 = 40301;
/// The error code for a service or cluster that is unavailable.
pub(crate) const UNAVAILABLE: i32 = 50302;

/// The reason why a request failed, or a service cannot start.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ServiceError {
    /// The service's configuration is unusable.
    #[error("{0}")]
    Config(String),
    /// The credentials are missing, malformed, expired or rejected.
    #[error("authentication failed: {0}")]
    Unauthenticated(&'static str),
    /// The `Host` header may be the result of DNS rebinding.
    #[error(
        "unknown host name: use an IP address, localhost, a bootstrap server's name or a name in \
         --services-hosts"
    )]
    UnknownHost,
    /// The request comes from a web page whose origin the service with this name does not allow.
    #[error(
        "cross-origin request rejected: add the page's origin to --{0}-origins, where that flag \
         exists"
    )]
    CrossOrigin(&'static str),
    /// The request body exceeds this number of bytes.
    #[error("the request body exceeds the limit of {0} bytes")]
    BodyTooLarge(usize),
    /// The request body did not arrive in time.
    #[error("the request body did not arrive in time")]
    BodyTimedOut,
    /// The request body is truncated or wrongly encoded.
    #[error("the request body is truncated or malformed")]
    BodyMalformed,
    /// The service is at its limit of this resource.
    #[error("the service is at its limit of {0}; retry later")]
    Busy(&'static str),
    /// The request took too long. It may still have taken effect.
    #[error("the request timed out")]
    TimedOut,
    /// The broker could not say who the caller is, or what the caller may do.
    #[error("cannot check the caller with the broker: {0}")]
    Unverified(Box<Error>),
    /// A Kafka request failed.
    #[error(transparent)]
    Kafka(Box<Error>),
    /// The service panicked.
    #[error("internal server error")]
    Internal,
}

impl From<Error> for ServiceError {
    fn from(error: Error) -> Self {
        let is_rejection =
            |error: &Error| error.error_code() == Some(ErrorCode::SaslAuthenticationFailed);
        if !error.attempts().any(is_rejection) {
            return Self::Kafka(Box::new(error));
        }

        // The broker gives a reason only for a genuine token whose groups are unknown.
        match UnknownGroups::in_message(&error.to_string()) {
            Some(unknown) => Self::Unauthenticated(unknown.reason()),
            None => Self::REJECTED,
        }
    }
}

impl From<ServiceError> for std::io::Error {
    fn from(error: ServiceError) -> Self {
        Self::other(error)
    }
}

impl ServiceError {
    pub(crate) const REJECTED: Self = Self::Unauthenticated("the broker rejected the credentials");

    /// Converts the error of a request that checks the caller. Unless the credentials were
    /// rejected, its status is 503.
    pub(crate) fn unverified(error: Error) -> Self {
        match Self::from(error) {
            Self::Kafka(error) => Self::Unverified(error),
            rejected => rejected,
        }
    }

    /// Returns whether the same request may succeed later.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self.status().as_u16(), 429 | 503 | 504)
    }

    /// Returns the HTTP status.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        let status = u16::try_from(self.error_code() / 100).ok();
        let status = status.and_then(|status| StatusCode::from_u16(status).ok());
        status.expect("an error code starts with an HTTP status")
    }

    /// Returns the `error_code` of the response body: the HTTP status and two more digits.
    #[must_use]
    pub fn error_code(&self) -> i32 {
        match self {
            Self::BodyMalformed => 40001,
            Self::Unauthenticated(_) => 40101,
            Self::UnknownHost | Self::CrossOrigin(_) => 40302,
            Self::BodyTimedOut => 40801,
            Self::BodyTooLarge(_) => 41301,
            Self::Config(_) | Self::Internal => 50000,
            Self::Busy(_) => 50301,
            Self::Unverified(_) => UNAVAILABLE,
            Self::TimedOut => 50401,
            Self::Kafka(error) => kafka_error_code(error),
        }
    }
}

/// Maps a Kafka client's error to a [`ServiceError::error_code`]. The first matching arm applies.
fn kafka_error_code(error: &Error) -> i32 {
    use ErrorCode as E;
    match (error.error_code(), error) {
        _ if error.is_unauthorized() => DENIED,
        (Some(E::UnknownTopicOrPartition | E::UnknownTopicId), _) => 40401,
        (Some(E::GroupIdNotFound), _) => 40403,
        (Some(E::MessageTooLarge | E::RecordListTooLarge), _) => 41301,
        (Some(E::NonEmptyGroup | E::TopicAlreadyExists), _) => 40901,
        _ if error.is_fenced() || error.requires_rejoin() => 40901,
        (Some(E::UnknownServerError), _) => 50002,
        (Some(code), _) if code.is_retriable() || error.is_retriable() => UNAVAILABLE,
        (Some(_), _) | (None, Error::Usage(_)) => 40002,
        (None, Error::Unsupported { .. }) => 50101,
        (None, Error::Records { .. } | Error::Malformed { .. }) => 50201,
        (None, _) => UNAVAILABLE,
    }
}

impl IntoResponse for ServiceError {
    fn into_response(self) -> Response {
        let mut response = error_response(self.status(), self.error_code(), &self.to_string());
        if let Self::Busy(_) = self {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, HeaderValue::from(1));
        }
        response
    }
}

/// Returns a response with the error body of all services, `{"error_code":..,"message":..}`.
#[must_use]
pub fn error_response(status: StatusCode, error_code: i32, message: &str) -> Response {
    let body = serde_json::json!({"error_code": error_code, "message": message});
    (
        status,
        [(header::CONTENT_TYPE, "application/json")],
        body.to_string(),
    )
        .into_response()
}
