//! The errors of the stateless API, with their statuses and codes.

use axum::extract::rejection::{BytesRejection, PathRejection, QueryRejection};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use tailwater_client::{Error, ErrorCode};
use tailwater_feed::FeedError;
use tailwater_schema::RegistryError;
use tailwater_service::{ServiceError, error_response};
use utoipa::ToSchema;

pub(crate) const BAD_REQUEST: i32 = 40001;
pub(crate) const UNAUTHENTICATED: i32 = 40101;
pub(crate) const DENIED: i32 = 40301;
pub(crate) const UNKNOWN_PATH: i32 = 40400;
pub(crate) const UNKNOWN_TOPIC: i32 = 40401;
pub(crate) const UNKNOWN_PARTITION: i32 = 40402;
pub(crate) const UNKNOWN_GROUP: i32 = 40403;
pub(crate) const UNKNOWN_SCHEMA: i32 = 40404;
pub(crate) const METHOD_NOT_ALLOWED: i32 = 40501;
pub(crate) const CONFLICT: i32 = 40901;
pub(crate) const TOPIC_RECREATED: i32 = 41001;
pub(crate) const OUT_OF_RANGE: i32 = 41002;
pub(crate) const TOO_LARGE: i32 = 41301;
pub(crate) const REJECTED: i32 = 42201;
pub(crate) const SCHEMA_MISMATCH: i32 = 42202;
pub(crate) const KEY_REUSED: i32 = 42203;
pub(crate) const LIMIT_REACHED: i32 = 42901;
pub(crate) const UNAVAILABLE: i32 = 50302;
pub(crate) const REGISTRY_UNAVAILABLE: i32 = 50303;

/// An error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema, thiserror::Error)]
#[error("{message}")]
pub(crate) struct ApiError {
    /// The HTTP status, followed by two digits for the cause.
    pub(crate) error_code: i32,
    /// A description of the failure.
    pub(crate) message: String,
}

impl ApiError {
    pub(crate) fn new(error_code: i32, message: impl Into<String>) -> Self {
        Self {
            error_code,
            message: message.into(),
        }
    }

    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(BAD_REQUEST, message)
    }

    pub(crate) fn limit(what: &str) -> Self {
        Self::new(LIMIT_REACHED, format!("too many {what}; retry later"))
    }

    pub(crate) fn status(&self) -> StatusCode {
        let status = u16::try_from(self.error_code / 100).unwrap_or_default();
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    /// Returns whether the same request may succeed later.
    pub(crate) fn is_transient(&self) -> bool {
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
        let code = match error.error_code() {
            _ if error.is_unauthorized() => DENIED,
            _ if error.is_fenced() || error.is_connection_failure() => UNAVAILABLE,
            // The record may have been written, whatever the last attempt's error was.
            _ if matches!(error, Error::DeliveryTimedOut { .. }) => UNAVAILABLE,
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
            FeedError::FetchFailed | FeedError::FetchTimedOut => UNAVAILABLE,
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
