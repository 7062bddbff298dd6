//! Mirroring errors. Each is reported to operators, and the operation is retried.

use std::sync::Arc;

use tailwater_broker::BrokerError;
use tailwater_client::code_name;
use tailwater_group::GroupError;
use tailwater_metadata::link::IMPORTS_MAX;
use tailwater_metadata::{MetadataError, error_code};

/// An error that prevents a topic, partition or group from being mirrored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LinkError {
    #[error("{0}")]
    Source(String),
    #[error("the source is older than Kafka 0.11")]
    SourceTooOld,
    #[error(
        "no source topic matches '{0}', or the user lacks READ permission on all matching topics"
    )]
    NoMatch(String),
    #[error("the topic does not exist on the source")]
    NoSuchTopic,
    #[error("the user lacks READ permission on the source topic")]
    ReadNotAuthorized,
    #[error("the source returned {}", code_name(*.0))]
    ErrorCode(i16),
    #[error("no leader is available on the source")]
    NoLeader,
    #[error(
        "a local topic with this name already exists; save any records that only it has, and \
         delete it to mirror the source topic"
    )]
    NameTaken,
    #[error(
        "a local topic with this name already exists, and two schema registries cannot be merged \
         because their IDs collide; set --schemas=false on the link, or delete the local topic if \
         nothing needs its schemas"
    )]
    SchemasTaken,
    #[error(
        "the source topic has the link's prefix in its name, so it may be a copy of a topic in \
         this cluster; give the user DESCRIBE_CONFIGS permission on it, which settles that"
    )]
    MaybeLoop,
    #[error(
        "the topic was mirrored from cluster {copied}, but the source is now cluster {found}; \
         leaving it unchanged"
    )]
    OtherCluster { copied: Arc<str>, found: Arc<str> },
    #[error("the source brokers disagree on whether the topic was deleted")]
    MaybeDeleted,
    #[error(
        "the source has deleted or replaced the topic; fail over to keep its records, or delete \
         the local topic"
    )]
    Deleted,
    #[error("the source is this cluster itself")]
    OwnCluster,
    #[error(
        "the source topic is a mirror of this one, as after a restore, so neither is writable; \
         fail over on the cluster that has more records"
    )]
    Cycle,
    #[error("the source's metadata has not been read yet")]
    NoMetadata,
    #[error("the source's last response is {0} s old")]
    Silent(u64),
    #[error(
        "the source has lost records below offset {0} that the mirror has; fail over to keep \
         them, or delete the local topic to mirror it again"
    )]
    SourceLoss(i64),
    #[error(
        "the source has another batch at offset {offset} (CRC {crc:08x}), as after a restore or \
         in a recreated topic; fail over to keep the mirror, or delete the local topic to mirror \
         it again"
    )]
    Forked { offset: i64, crc: u32 },
    #[error(
        "the mirror lagged for longer than delete.retention.ms and may have missed deletions; \
         raise that on the source if copying takes longer, and delete the local topic to mirror \
         it again"
    )]
    TombstonesMissed,
    #[error("cannot read the last batch from the bucket, to compare it with the source: {0}")]
    Bucket(String),
    #[error(
        "a link can copy at most {IMPORTS_MAX} ACLs, so it now adds none; a wildcard or prefix \
         counts once for each topic or group, unless this cluster has the same ACL"
    )]
    TooManyAcls,
    #[error("{0} has no local leader")]
    NoLocalLeader(String),
    #[error("the batch at offset {offset} is corrupt ({what}); fetching it again")]
    Corrupt { offset: i64, what: String },
    #[error("the batch at offset {offset} is out of sequence ({what}); fetching it again")]
    OutOfSequence { offset: i64, what: String },
    #[error(
        "offsets {from} to {to} are missing although the topic is not compacted; fetching them \
         again"
    )]
    Gap { from: i64, to: i64 },
    #[error(
        "offset {offset} has message format v{magic}, from before Kafka 0.11, and the source does \
         not convert it"
    )]
    OldFormat { offset: i64, magic: i8 },
    #[error(
        "the local log up to offset {0} has diverged from the source; delete the local topic to \
         mirror it again"
    )]
    Diverged(i64),
    #[error(
        "compaction on the source removed the marker of the transaction at offset {0}; delete the \
         local topic to mirror it again"
    )]
    MarkerMissed(i64),
    #[error("{0}")]
    TooLarge(String),
    #[error("cannot commit the offsets of group {group} locally: {error}")]
    Group { group: String, error: GroupError },
    #[error("group {0} has active local members, so its offsets are not synced from the source")]
    GroupInUse(String),
    #[error("{0}")]
    OffsetsWait(String),
    #[error("too many commands are syncing the link")]
    TooManySyncs,
    #[error("{}", .0.log_message())]
    Local(BrokerError),
}

impl LinkError {
    /// Converts a Kafka error code for a topic or partition.
    pub(crate) fn of_code(code: i16) -> Self {
        match code {
            error_code::TOPIC_AUTHORIZATION_FAILED => Self::ReadNotAuthorized,
            error_code::UNKNOWN_TOPIC_OR_PARTITION | error_code::UNKNOWN_TOPIC_ID => {
                Self::NoSuchTopic
            }
            code => Self::ErrorCode(code),
        }
    }

    /// Converts the failure to create or update the mirror `topic`.
    pub(crate) fn of_sync(topic: &str, error: BrokerError) -> Self {
        match error.into() {
            Self::NameTaken if topic == "_schemas" => Self::SchemasTaken,
            error => error,
        }
    }

    /// Returns whether the error suggests that the partition's leader has changed.
    pub(crate) fn indicates_stale_metadata(&self) -> bool {
        matches!(
            self,
            Self::Source(_) | Self::NoSuchTopic | Self::ErrorCode(_)
        )
    }
}

impl From<tailwater_client::Error> for LinkError {
    fn from(error: tailwater_client::Error) -> Self {
        Self::Source(error.to_string())
    }
}

impl From<BrokerError> for LinkError {
    fn from(error: BrokerError) -> Self {
        match error {
            BrokerError::BatchTooLarge(message) => Self::TooLarge(message),
            BrokerError::Metadata(MetadataError::TopicAlreadyExists(_)) => Self::NameTaken,
            error => Self::Local(error),
        }
    }
}

impl From<tailwater_partition::PartitionError> for LinkError {
    fn from(error: tailwater_partition::PartitionError) -> Self {
        BrokerError::from(error).into()
    }
}
