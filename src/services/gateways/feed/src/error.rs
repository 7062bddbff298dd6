//! The errors of following a topic.

use std::sync::Arc;

use tailwater_client::{Error, ErrorCode};
use tailwater_service::ServiceError;

use crate::position::PARTITIONS_MAX;

/// The reason why a subscription cannot start or continue.
#[derive(Debug, Clone, thiserror::Error)]
pub enum FeedError {
    /// A Kafka request failed.
    #[error(transparent)]
    Kafka(Box<Error>),
    /// The caller could not get a Kafka client, or its permissions.
    #[error(transparent)]
    Service(#[from] ServiceError),
    /// The text of a position is malformed.
    #[error("the position is not one that a stream has sent")]
    InvalidPosition,
    /// The caller may not read this topic.
    #[error("reading topic {0} requires the Read permission")]
    Denied(Arc<str>),
    /// The metadata has no partitions for this topic.
    #[error("topic {0} not found")]
    UnknownTopic(Arc<str>),
    /// This topic's ID is not the position's.
    #[error("the position is from another topic, or {0} has been recreated")]
    TopicRecreated(Arc<str>),
    /// This topic has more partitions than a position can hold.
    #[error("topic {0} has more than {PARTITIONS_MAX} partitions")]
    TooManyPartitions(Arc<str>),
    /// This partition of this topic has no leader, so a starting offset cannot be found.
    #[error("partition {0}-{1} has no leader; retry later")]
    NoLeader(Arc<str>, usize),
    /// The gateway or the user is at its limit of feeds, the shared fetches of a topic.
    #[error("too many streamed topics; retry later")]
    TooManyFeeds,
    /// A fetcher panicked.
    #[error("the fetch has failed")]
    FetchFailed,
    /// A fetch for a single subscriber that is behind took too long.
    #[error("the fetch has timed out")]
    FetchTimedOut,
    /// The gateway could not render records.
    #[error("{message}")]
    Render {
        /// The error code in the gateway's protocol.
        code: i32,
        /// A description of the failure.
        message: String,
        /// Whether to fetch and render the records again.
        is_transient: bool,
    },
}

impl From<Error> for FeedError {
    fn from(error: Error) -> Self {
        Self::Kafka(Box::new(error))
    }
}

impl FeedError {
    /// Returns whether the same call may succeed later. An unknown topic does not count.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Kafka(error) if error.is_connection_failure() => true,
            Self::Kafka(error) => ServiceError::from(Error::clone(error)).is_transient(),
            Self::Service(error) => error.is_transient(),
            Self::Render { is_transient, .. } => *is_transient,
            Self::NoLeader(..) | Self::TooManyFeeds | Self::FetchFailed | Self::FetchTimedOut => {
                true
            }
            Self::InvalidPosition
            | Self::Denied(_)
            | Self::UnknownTopic(_)
            | Self::TopicRecreated(_)
            | Self::TooManyPartitions(_) => false,
        }
    }

    /// Returns whether the topic does not exist.
    #[must_use]
    pub fn is_unknown_topic(&self) -> bool {
        matches!(self, Self::UnknownTopic(_))
            || self.has_code(ErrorCode::UnknownTopicOrPartition)
            || self.has_code(ErrorCode::UnknownTopicId)
    }

    /// Returns whether an offset is no longer, or not yet, in the log.
    #[must_use]
    pub fn is_out_of_range(&self) -> bool {
        self.has_code(ErrorCode::OffsetOutOfRange)
    }

    fn has_code(&self, code: ErrorCode) -> bool {
        matches!(self, Self::Kafka(error) if error.error_code() == Some(code))
    }
}
