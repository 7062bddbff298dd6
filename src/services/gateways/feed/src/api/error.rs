//! The errors of the API that the HTTP, gRPC and GraphQL gateways share, and the mapping of all
//! other errors to them.
//!
//! An error code is an HTTP status followed by two digits for the cause: 40402 has the status 404,
//! and means that a partition does not exist.

use axum::extract::rejection::{BytesRejection, PathRejection, QueryRejection};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use tailwater_client::{Error, ErrorCode};
use tailwater_schema::RegistryError;
use tailwater_service::{ServiceError, error_response};
use utoipa::ToSchema;

use crate::FeedError;

/// The request is malformed.
pub const BAD_REQUEST: i32 = 40001;
/// The credentials are missing or invalid.
pub const UNAUTHENTICATED: i32 = 40101;
/// An ACL denies the operation.
pub const DENIED: i32 = 40301;
/// No route has this path.
pub const UNKNOWN_PATH: i32 = 40400;
/// The topic does not exist.
pub const UNKNOWN_TOPIC: i32 = 40401;
/// The partition does not exist.
pub const UNKNOWN_PARTITION: i32 = 40402;
/// The group does not exist.
pub const UNKNOWN_GROUP: i32 = 40403;
/// The registry has no such schema.
pub const UNKNOWN_SCHEMA: i32 = 40404;
/// The route does not support the HTTP method.
pub const METHOD_NOT_ALLOWED: i32 = 40501;
/// The resource exists, or its state forbids the change.
pub const CONFLICT: i32 = 40901;
/// The position has another topic ID.
pub const TOPIC_RECREATED: i32 = 41001;
/// The offset is not in the log.
pub const OUT_OF_RANGE: i32 = 41002;
/// The request or a record exceeds a size limit.
pub const TOO_LARGE: i32 = 41301;
/// The request is well-formed but not acceptable.
pub const REJECTED: i32 = 42201;
/// The record does not match its schema.
pub const SCHEMA_MISMATCH: i32 = 42202;
/// The idempotency key belongs to a different request.
pub const KEY_REUSED: i32 = 42203;
/// A quota is used up for now.
pub const LIMIT_REACHED: i32 = 42901;
/// The brokers are unavailable. A write may have taken effect.
pub const UNAVAILABLE: i32 = 50302;
/// The schema registry is unavailable.
pub const REGISTRY_UNAVAILABLE: i32 = 50303;

/// An error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// The HTTP status, followed by two digits for the cause.
    pub error_code: i32,
    /// A description of the failure.
    pub message: String,
}

impl ApiError {
    /// Creates an error with one of this module's codes.
    pub fn new(error_code: i32, message: impl Into<String>) -> Self {
        Self {
            error_code,
            message: message.into(),
        }
    }

    /// Creates a [`BAD_REQUEST`] error.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(BAD_REQUEST, message)
    }

    /// Creates a [`LIMIT_REACHED`] error. `what` is a plural noun.
    pub fn limit(what: &str) -> Self {
        Self::new(LIMIT_REACHED, format!("too many {what}; retry later"))
    }

    /// Creates the error that ends a stream after [`tailwater_service::Caller::revoked`].
    pub fn revoked() -> Self {
        Self::new(UNAUTHENTICATED, "the credentials are no longer valid")
    }

    /// Returns the HTTP status.
    pub fn status(&self) -> StatusCode {
        let status = u16::try_from(self.error_code / 100).unwrap_or_default();
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    /// Returns whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        matches!(self.status().as_u16(), 429 | 503 | 504)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        error_response(self.status(), self.error_code, &self.message)
    }
}

impl From<ServiceError> for ApiError {
    fn from(error: ServiceError) -> Self {
        Self::new(error.error_code(), error.to_string())
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        use ErrorCode as Kafka;

        // A record that has timed out may have been written, whatever its last attempt's error was.
        let is_unavailable = error.is_fenced()
            || error.is_connection_failure()
            || matches!(error, Error::DeliveryTimedOut { .. });
        let code = match error.error_code() {
            _ if error.is_unauthorized() => DENIED,
            _ if is_unavailable => UNAVAILABLE,
            Some(Kafka::UnknownTopicOrPartition | Kafka::UnknownTopicId) => UNKNOWN_TOPIC,
            Some(Kafka::GroupIdNotFound) => UNKNOWN_GROUP,
            Some(Kafka::OffsetOutOfRange) => OUT_OF_RANGE,
            Some(Kafka::MessageTooLarge | Kafka::RecordListTooLarge) => TOO_LARGE,
            Some(Kafka::ThrottlingQuotaExceeded) => LIMIT_REACHED,
            Some(
                Kafka::TopicAlreadyExists
                | Kafka::NonEmptyGroup
                | Kafka::UnknownMemberId
                | Kafka::IllegalGeneration
                | Kafka::RebalanceInProgress
                | Kafka::ReassignmentInProgress,
            ) => CONFLICT,
            Some(
                Kafka::InvalidTopicException
                | Kafka::InvalidGroupId
                | Kafka::InvalidPartitions
                | Kafka::InvalidReplicationFactor
                | Kafka::InvalidReplicaAssignment
                | Kafka::InvalidConfig
                | Kafka::InvalidRequest
                | Kafka::InvalidRecord
                | Kafka::InvalidTimestamp
                | Kafka::InvalidCommitOffsetSize
                | Kafka::PolicyViolation
                | Kafka::TopicDeletionDisabled,
            ) => REJECTED,
            _ if error.is_retriable() => UNAVAILABLE,
            _ => return ServiceError::from(error).into(),
        };
        Self::new(code, error.to_string())
    }
}

impl From<FeedError> for ApiError {
    fn from(error: FeedError) -> Self {
        let code = match error {
            FeedError::Kafka(error) => return Self::from(*error),
            FeedError::Service(error) => return error.into(),
            FeedError::InvalidPosition => BAD_REQUEST,
            FeedError::Denied(_) => DENIED,
            FeedError::UnknownTopic(_) => UNKNOWN_TOPIC,
            FeedError::TopicRecreated(_) => TOPIC_RECREATED,
            FeedError::TooManyPartitions(_) => REJECTED,
            FeedError::TooManyFeeds => LIMIT_REACHED,
            FeedError::NoLeader(..) | FeedError::FetchFailed | FeedError::FetchTimedOut => {
                UNAVAILABLE
            }
            FeedError::Render { code, .. } => code,
        };
        Self::new(code, error.to_string())
    }
}

impl From<RegistryError> for ApiError {
    fn from(error: RegistryError) -> Self {
        let code = match &error {
            RegistryError::Rejected { status, .. } => match status {
                401 | 403 => DENIED,
                404 => UNKNOWN_SCHEMA,
                429 => LIMIT_REACHED,
                400..500 => SCHEMA_MISMATCH,
                _ => REGISTRY_UNAVAILABLE,
            },
            RegistryError::Schema(_) => SCHEMA_MISMATCH,
            _ => REGISTRY_UNAVAILABLE,
        };
        Self::new(code, error.to_string())
    }
}

impl From<PathRejection> for ApiError {
    fn from(rejection: PathRejection) -> Self {
        Self::bad_request(rejection.body_text())
    }
}

impl From<QueryRejection> for ApiError {
    fn from(rejection: QueryRejection) -> Self {
        Self::bad_request(rejection.body_text())
    }
}

impl From<BytesRejection> for ApiError {
    fn from(rejection: BytesRejection) -> Self {
        match rejection.status() {
            StatusCode::PAYLOAD_TOO_LARGE => Self::new(TOO_LARGE, rejection.body_text()),
            _ => Self::bad_request(rejection.body_text()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feeds_retry_the_kafka_errors_that_have_a_transient_status() {
        let errors = (-1..200).filter_map(|code| Error::check(code, None, String::new).err());
        let others = [
            Error::Closed,
            Error::UnknownBroker(1),
            Error::Usage(String::new()),
        ];
        // Only a producer can be fenced.
        for error in errors.chain(others).filter(|error| !error.is_fenced()) {
            let error = FeedError::from(error);
            let response = ApiError::from(error.clone());
            assert_eq!(error.is_transient(), response.is_transient(), "{error}");
        }
    }
}
