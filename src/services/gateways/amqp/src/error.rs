//! The errors that AMQP clients are sent. A [`Failure`] has one of the protocol's error conditions
//! and a description, and the errors of Kafka requests are converted to it here.

use fe2o3_amqp_types::definitions::{self, AmqpError, ErrorCondition, LinkError};
use tailwater_client::Error;
use tailwater_feed::FeedError;
use tailwater_service::ServiceError;

/// The limit on a description, so that an error fits into the smallest frame (512 bytes).
pub(crate) const DESCRIPTION_BYTES_MAX: usize = 380;

/// The reason why a message is rejected, a link detached or a connection closed (AMQP 1.0, 2.8.14).
#[derive(Debug, Clone, thiserror::Error)]
#[error("{description}")]
pub(crate) struct Failure {
    condition: ErrorCondition,
    description: String,
}

pub(crate) type Result<T> = std::result::Result<T, Failure>;

impl Failure {
    /// Creates a failure. The description is truncated to [`DESCRIPTION_BYTES_MAX`].
    pub(crate) fn new(condition: impl Into<ErrorCondition>, description: impl AsRef<str>) -> Self {
        let text = description.as_ref();
        Self {
            condition: condition.into(),
            description: text[..text.floor_char_boundary(DESCRIPTION_BYTES_MAX)].to_owned(),
        }
    }

    pub(crate) fn malformed(description: impl AsRef<str>) -> Self {
        Self::new(AmqpError::DecodeError, description)
    }

    pub(crate) fn invalid(description: impl AsRef<str>) -> Self {
        Self::new(AmqpError::InvalidField, description)
    }

    pub(crate) fn unsupported(features: &str) -> Self {
        Self::new(
            AmqpError::NotImplemented,
            format!("{features} are not supported"),
        )
    }

    pub(crate) fn limit(resource: &str) -> Self {
        Self::new(
            AmqpError::ResourceLimitExceeded,
            format!("the limit of {resource} is reached"),
        )
    }

    /// Tells a receiver that its queue may have skipped `records`.
    pub(crate) fn gap(records: &str) -> Self {
        Self::new(
            LinkError::DetachForced,
            format!("messages may be lost: {records}; attach again to continue"),
        )
    }

    pub(crate) fn is(&self, condition: AmqpError) -> bool {
        self.condition == ErrorCondition::from(condition)
    }
}

impl From<Failure> for definitions::Error {
    fn from(failure: Failure) -> Self {
        Self {
            condition: failure.condition,
            description: Some(failure.description),
            info: None,
        }
    }
}

impl From<ServiceError> for Failure {
    fn from(error: ServiceError) -> Self {
        let condition: ErrorCondition = match error.status().as_u16() {
            _ if matches!(error, ServiceError::Busy(_)) => AmqpError::ResourceLimitExceeded.into(),
            400 | 409 => AmqpError::PreconditionFailed.into(),
            401 | 403 => AmqpError::UnauthorizedAccess.into(),
            404 => AmqpError::NotFound.into(),
            413 => LinkError::MessageSizeExceeded.into(),
            501 => AmqpError::NotImplemented.into(),
            _ => AmqpError::InternalError.into(),
        };
        Self::new(condition, error.to_string())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        ServiceError::from(error).into()
    }
}

impl From<FeedError> for Failure {
    fn from(error: FeedError) -> Self {
        let condition = match error {
            FeedError::Kafka(error) => return (*error).into(),
            FeedError::Service(error) => return error.into(),
            FeedError::InvalidPosition => AmqpError::InvalidField,
            FeedError::Denied(_) => AmqpError::UnauthorizedAccess,
            FeedError::UnknownTopic(_) => AmqpError::NotFound,
            FeedError::TopicRecreated(_) => AmqpError::ResourceDeleted,
            FeedError::TooManyPartitions(_) | FeedError::TooManyFeeds => {
                AmqpError::ResourceLimitExceeded
            }
            _ => AmqpError::InternalError,
        };
        Self::new(condition, error.to_string())
    }
}
