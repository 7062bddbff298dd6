//! The errors of the routes that are compatible with Confluent's REST Proxy v2.
//!
//! Each error has that API's numeric code, which begins with the HTTP status: 40401 is status 404
//! with cause 01.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use tailwater_client::{Error as KafkaError, ErrorCode};
use tailwater_feed::api::error::ApiError;
use tailwater_schema::RegistryError;
use tailwater_service::{ServiceError, error_response};

use super::format::Format;

const UNAUTHORIZED: i32 = 40301;
const KAFKA_ERROR: i32 = 50002;
const RETRIABLE_KAFKA_ERROR: i32 = 50003;
/// The length at which a message is cut off, because it may quote the request.
const MESSAGE_CHARS_MAX: usize = 2000;

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProxyError {
    #[error("malformed request: {0}")]
    Malformed(String),
    #[error("topic {0} not found")]
    TopicNotFound(String),
    #[error("partition {0}-{1} not found")]
    PartitionNotFound(String, i32),
    #[error("consumer instance not found: it may have expired or belong to other credentials")]
    InstanceNotFound,
    #[error("this resource does not support the request's method")]
    MethodNotAllowed,
    #[error("the Accept header does not match the consumer's format: use {}", .0.media_type())]
    FormatMismatch(Format),
    #[error("schema registration or lookup failed: {0}")]
    Registry(RegistryError),
    #[error("consumer instance {0} already exists in this group")]
    InstanceExists(String),
    #[error("illegal state: {0}")]
    IllegalState(String),
    #[error("request too large: {0}")]
    TooLarge(String),
    #[error("unsupported Content-Type: use {0}")]
    UnsupportedMediaType(&'static str),
    #[error("invalid request: {0}")]
    Invalid(String),
    #[error("the request has keys, but neither key_schema nor key_schema_id")]
    KeySchemaMissing,
    #[error("the request has values, but neither value_schema nor value_schema_id")]
    ValueSchemaMissing,
    #[error("cannot encode {0}")]
    Conversion(String),
    #[error("invalid consumer configuration: {0}")]
    InvalidConsumerConfig(String),
    #[error("{0}")]
    InvalidSchema(String),
    #[error("this format needs a schema registry, and none is configured")]
    NoRegistry,
    #[error("too many consumer instances: delete one, or wait until an idle one expires")]
    TooManyInstances,
    #[error("cannot decode {0}; POST to the instance's /positions to skip the record")]
    Undecodable(String),
    #[error("the group is rebalancing: read records, then retry")]
    Rebalancing,
    #[error("internal error: {0}")]
    Internal(&'static str),
    #[error(transparent)]
    Kafka(#[from] KafkaError),
    /// An error from the code that is shared with the stateless API. It already has its error code.
    #[error("{}", .0.message)]
    Shared(ApiError),
}

impl From<ApiError> for ProxyError {
    fn from(error: ApiError) -> Self {
        Self::Shared(error)
    }
}

impl From<ServiceError> for ProxyError {
    fn from(error: ServiceError) -> Self {
        Self::Shared(error.into())
    }
}

impl ProxyError {
    /// Returns the error code: the HTTP status, followed by two more digits where Confluent defines
    /// them.
    fn code(&self) -> i32 {
        match self {
            Self::Malformed(_) => 400,
            Self::TopicNotFound(_) => 40401,
            Self::PartitionNotFound(..) => 40402,
            Self::InstanceNotFound => 40403,
            Self::MethodNotAllowed => 405,
            Self::FormatMismatch(_) => 40601,
            Self::Registry(RegistryError::Rejected { status: 401, .. }) => 40101,
            Self::Registry(RegistryError::Rejected { status: 403, .. }) => UNAUTHORIZED,
            // 42201 is the schema registry's own code for an invalid schema.
            Self::Registry(RegistryError::Rejected {
                error_code: 42201, ..
            })
            | Self::Registry(RegistryError::Schema(_))
            | Self::InvalidSchema(_) => 42205,
            Self::Registry(_) => 40801,
            Self::InstanceExists(_) => 40902,
            Self::IllegalState(_) => 40903,
            Self::TooLarge(_) => 413,
            Self::UnsupportedMediaType(_) => 415,
            Self::Invalid(_) | Self::NoRegistry => 422,
            Self::KeySchemaMissing => 42201,
            Self::ValueSchemaMissing => 42202,
            Self::Conversion(_) => 42203,
            Self::InvalidConsumerConfig(_) => 42204,
            Self::TooManyInstances => 429,
            Self::Internal(_) => 500,
            Self::Undecodable(_) => KAFKA_ERROR,
            Self::Rebalancing => RETRIABLE_KAFKA_ERROR,
            Self::Kafka(error) if error.requires_rejoin() => 40903,
            Self::Kafka(error) => match error.error_code() {
                Some(ErrorCode::UnknownTopicOrPartition) => 40401,
                _ => kafka_error_code(error),
            },
            Self::Shared(error) => error.error_code,
        }
    }
}

/// Returns the error code for a failed Kafka request, which is also used for a single record of a
/// produce request.
pub(super) fn kafka_error_code(error: &KafkaError) -> i32 {
    match error.error_code() {
        Some(ErrorCode::SaslAuthenticationFailed) => 40101,
        _ if error.is_unauthorized() => UNAUTHORIZED,
        _ if error.is_retriable() || error.is_connection_failure() => RETRIABLE_KAFKA_ERROR,
        _ => KAFKA_ERROR,
    }
}

/// Returns the HTTP status with which an error code begins.
pub(super) fn status_of(code: i32) -> StatusCode {
    let status = u16::try_from(if code < 1000 { code } else { code / 100 }).ok();
    let status = status.and_then(|status| StatusCode::from_u16(status).ok());
    status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

impl IntoResponse for ProxyError {
    fn into_response(self) -> Response {
        if let Self::Shared(error) = self {
            return error.into_response();
        }
        let message: String = self.to_string().chars().take(MESSAGE_CHARS_MAX).collect();
        error_response(status_of(self.code()), self.code(), &message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code_of(code: ErrorCode) -> i32 {
        let error = KafkaError::check(code.code(), None, String::new).unwrap_err();
        ProxyError::from(error).code()
    }

    #[test]
    fn kafka_errors_are_classified() {
        assert_eq!(code_of(ErrorCode::GroupAuthorizationFailed), 40301);
        assert_eq!(code_of(ErrorCode::UnknownTopicOrPartition), 40401);
        assert_eq!(code_of(ErrorCode::IllegalGeneration), 40903);
        assert_eq!(code_of(ErrorCode::MessageTooLarge), 50002);
        assert_eq!(code_of(ErrorCode::NotEnoughReplicas), 50003);
    }

    #[test]
    fn status_is_the_start_of_the_code() {
        assert_eq!(status_of(415), StatusCode::UNSUPPORTED_MEDIA_TYPE);
        assert_eq!(status_of(40801), StatusCode::REQUEST_TIMEOUT);
    }
}
