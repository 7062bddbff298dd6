//! What keeps something from being copied. Each is told to operators, and tried again.

use std::sync::Arc;

use tailwater_broker::{BrokerError, error_code};
use tailwater_client::code_name;
use tailwater_group::GroupError;

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Problem {
    #[error("{0}")]
    Source(String),
    #[error("the source is older than Kafka 0.11")]
    SourceTooOld,
    #[error("the source has no topic that matches '{0}', or this user has the right READ on none")]
    NoMatch(String),
    #[error("the source has no such topic")]
    NoSuchTopic,
    #[error("this user lacks the right READ on the topic at the source")]
    MayNotRead,
    #[error("the source answers {}", code_name(*.0))]
    Refused(i16),
    #[error("it has no leader at the source")]
    NoLeader,
    #[error(
        "a topic of this name is here already, and is left as it is; once it is deleted here, the source's is copied"
    )]
    NameTaken,
    #[error(
        "it is a copy from cluster {copied}, and the source is cluster {found}: it is left as it is"
    )]
    OtherCluster { copied: Arc<str>, found: Arc<str> },
    #[error("the source's brokers do not agree whether the topic was deleted")]
    MaybeDeleted,
    #[error("the batch at offset {offset} is damaged ({what}), and is asked for again")]
    Damaged { offset: i64, what: String },
    #[error("the batch at offset {offset} is misplaced ({what}), and is asked for again")]
    Misplaced { offset: i64, what: String },
    #[error(
        "offsets {from} to {to} are missing though the topic is not compacted, and are asked for again"
    )]
    Gap { from: i64, to: i64 },
    #[error(
        "offset {offset} has message format v{magic}, from before Kafka 0.11, and the source does not convert it"
    )]
    OldFormat { offset: i64, magic: i8 },
    #[error(
        "the source does not know this copy's history up to offset {0}; once the topic is deleted here, it is copied again"
    )]
    OtherHistory(i64),
    #[error(
        "the source has compacted away the end of the transaction at offset {0}; once the topic is deleted here, it is copied again"
    )]
    MarkerMissed(i64),
    #[error("{0}: start with a larger --wal-size")]
    TooLarge(String),
    #[error("offsets of group {group} cannot be committed here: {error}")]
    Group { group: String, error: GroupError },
    #[error("group {0} has members here, so it does not get the offsets that it has at the source")]
    GroupInUse(String),
    #[error("{}", .0.in_full())]
    Here(BrokerError),
}

impl Problem {
    /// Of Kafka's code for a topic or partition.
    pub(crate) fn of_code(code: i16) -> Self {
        match code {
            error_code::TOPIC_AUTHORIZATION_FAILED => Self::MayNotRead,
            error_code::UNKNOWN_TOPIC_OR_PARTITION | error_code::UNKNOWN_TOPIC_ID => {
                Self::NoSuchTopic
            }
            code => Self::Refused(code),
        }
    }

    /// Whether the source may have the partition elsewhere by now.
    pub(crate) fn doubts_routes(&self) -> bool {
        matches!(self, Self::Source(_) | Self::NoSuchTopic | Self::Refused(_))
    }
}

impl From<tailwater_client::Error> for Problem {
    fn from(error: tailwater_client::Error) -> Self {
        Self::Source(error.to_string())
    }
}

impl From<BrokerError> for Problem {
    fn from(error: BrokerError) -> Self {
        match error {
            BrokerError::BatchTooLarge(sentence) => Self::TooLarge(sentence),
            BrokerError::TopicAlreadyExists(_) => Self::NameTaken,
            error => Self::Here(error),
        }
    }
}
