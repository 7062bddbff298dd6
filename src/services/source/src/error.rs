//! Errors of reading and decoding.

use std::sync::Arc;

use tailwater_schema::RegistryError;

/// The reason why records cannot be read or decoded.
#[derive(Debug, Clone, thiserror::Error)]
pub enum SourceError {
    /// The topic does not exist.
    #[error("topic {0} does not exist")]
    UnknownTopic(Arc<str>),
    /// The topic's ID has changed.
    #[error("topic {0} was deleted and created again")]
    Recreated(Arc<str>),
    /// Retention or `DeleteRecords` has overtaken the reader.
    #[error("offsets {offset} to {} of {topic}-{partition} were deleted before they were read", log_start - 1)]
    Deleted {
        /// The topic.
        topic: Arc<str>,
        /// The partition.
        partition: i32,
        /// The reader's position.
        offset: i64,
        /// The first offset that still exists.
        log_start: i64,
    },
    /// The log has lost records that were already read, as after an unclean leader election.
    #[error(
        "{topic}-{partition} ends at offset {end}, but was already read up to {offset}: the log \
         has been truncated"
    )]
    Truncated {
        /// The topic.
        topic: Arc<str>,
        /// The partition.
        partition: i32,
        /// The reader's position.
        offset: i64,
        /// The last stable offset.
        end: i64,
    },
    /// The log was truncated, and has grown again.
    #[error(
        "{topic}-{partition} differs from what was read before offset {offset}: the log has been \
         truncated and has grown again, so the records that replace the lost ones were not read"
    )]
    Diverged {
        /// The topic.
        topic: Arc<str>,
        /// The partition.
        partition: i32,
        /// The reader's position.
        offset: i64,
    },
    /// The broker does not return a record that it has, as while tiered storage is down.
    #[error("{topic}-{partition} cannot be read at offset {offset} right now")]
    Unreadable {
        /// The topic.
        topic: Arc<str>,
        /// The partition.
        partition: i32,
        /// The record's offset.
        offset: i64,
    },
    /// One record is malformed, or its schema does not exist or may not be read.
    #[error("{0}")]
    Undecodable(String),
    /// The registry is unavailable or rejects the credentials. The record may be valid.
    #[error(transparent)]
    Registry(RegistryError),
    /// A Kafka request failed.
    #[error(transparent)]
    Kafka(Box<tailwater_client::Error>),
}

impl From<tailwater_client::Error> for SourceError {
    fn from(error: tailwater_client::Error) -> Self {
        Self::Kafka(Box::new(error))
    }
}
