//! The gateway's errors. The text of an error is sent as a RESP error, whose first word is the code
//! that clients check.

use tailwater_client::stored_format::NewerFormat;
use tailwater_client::{Error, ErrorCode, Undecodable};
use tailwater_feed::FeedError;
use tailwater_service::ServiceError;

use crate::stream::{EntryId, StreamName};

/// The length at which a client's text is truncated in an error.
const QUOTED_BYTES_MAX: usize = 128;

pub(crate) type Result<T, E = RedisError> = std::result::Result<T, E>;

/// The reason why a command fails, or a connection is closed. Where Redis has the same error, the
/// text is the same.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum RedisError {
    #[error("the connection is closed")]
    Disconnected,
    #[error("ERR Protocol error: {0}")]
    Protocol(&'static str),
    #[error(
        "ERR unknown command '{0}': this server supports only publish and subscribe, and streams"
    )]
    UnknownCommand(String),
    #[error("ERR unknown subcommand '{0}'")]
    UnknownSubcommand(String),
    #[error("ERR wrong number of arguments for '{0}' command")]
    Arity(String),
    #[error("ERR syntax error")]
    Syntax,
    #[error("ERR {0}")]
    Invalid(&'static str),
    #[error("ERR at most {0} {1}")]
    Limit(usize, &'static str),
    #[error("ERR Invalid stream ID specified as stream command argument")]
    InvalidId,
    #[error(
        "ERR a stream is one partition: use a key from {key}@partition=0 to {key}@partition={last}"
    )]
    Partition { key: String, last: usize },
    #[error("NOGROUP No such key '{key}' or consumer group '{group}'")]
    NoGroup { key: String, group: String },
    #[error("BUSYGROUP Consumer Group name already exists")]
    BusyGroup,
    #[error(
        "ERR The XGROUP subcommand requires the key to exist. XGROUP CREATE with MKSTREAM creates \
         it"
    )]
    NoStreamForGroup,
    #[error(
        "ERR the consumer groups of this stream have reached their limit of {0} MiB: acknowledge \
         pending entries, delete consumers or groups, or use a smaller COUNT"
    )]
    GroupsFull(usize),
    #[error(
        "ERR the consumer groups in topic {topic} cannot be loaded, because offset {offset} is \
         missing or malformed: delete that topic and create the groups again"
    )]
    DamagedGroups { topic: String, offset: i64 },
    #[error("ERR the consumer groups in topic {topic} cannot be loaded: {reason}")]
    NewerGroups { topic: String, reason: NewerFormat },
    #[error("TRYAGAIN other clients are changing the stream, or have a transaction open on it")]
    Contended,
    #[error("ERR no route in --services-routes matches '{0}'")]
    NoRoute(String),
    #[error(
        "ERR only (P)SUBSCRIBE / (P)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
    )]
    Subscribed,
    #[error("NOAUTH Authentication required.")]
    NoAuth,
    #[error("NOPROTO unsupported protocol version")]
    NoProto,
    #[error("WRONGPASS {0}")]
    WrongPass(&'static str),
    #[error("NOPERM this command requires the {operation} permission on topic {topic}")]
    Denied {
        operation: &'static str,
        topic: String,
    },
    #[error("EXECABORT Transaction discarded because of previous errors.")]
    ExecAbort,
    #[error(
        "CROSSSLOT a transaction can use only one stream or channel, and XACK only with other XACK \
         commands; send the commands without MULTI, as with pipeline(transaction=False)"
    )]
    CrossSlot,
    #[error("TRYAGAIN reading the stream takes too long")]
    ScanTimedOut,
    #[error("TRYAGAIN the stream has been deleted meanwhile")]
    StreamDeleted,
    #[error("TRYAGAIN earlier messages are unavailable, so the subscriptions remain")]
    CatchUpTimedOut,
    #[error("ERR topic {topic}: {record}; continue past the ID {id}")]
    Undecodable {
        topic: String,
        id: EntryId,
        record: Box<Undecodable>,
    },
    /// A write that may have succeeded. Its code is not `TRYAGAIN`, because some clients would then
    /// repeat the command on their own, and could write the entry twice.
    #[error("ERR the write may or may not have succeeded: {0}")]
    UnknownOutcome(FeedError),
    #[error("ERR the write has succeeded, but its result is unknown: {0}")]
    UnknownResult(Box<RedisError>),
    #[error("{code} {0}", code = code_of(.0))]
    Kafka(FeedError),
}

fn code_of(error: &FeedError) -> &'static str {
    if error.is_transient() {
        "TRYAGAIN"
    } else {
        "ERR"
    }
}

impl RedisError {
    pub(crate) fn no_group(stream: &StreamName, group: &str) -> Self {
        Self::NoGroup {
            key: stream.to_string(),
            group: printable(group.as_bytes()),
        }
    }

    /// Wraps the error of a step after a write, so that no client repeats the command on its own.
    pub(crate) fn after_write(self) -> Self {
        Self::UnknownResult(Box::new(self))
    }

    /// Returns whether the broker has rejected a batch because of its records.
    pub(crate) fn is_rejection(&self) -> bool {
        use ErrorCode::{InvalidRecord, InvalidTimestamp, MessageTooLarge, RecordListTooLarge};
        let Self::Kafka(FeedError::Kafka(error)) = self else {
            return false;
        };
        matches!(
            error.error_code(),
            Some(InvalidRecord | InvalidTimestamp | MessageTooLarge | RecordListTooLarge)
        )
    }

    /// Returns whether the broker's ACLs have denied a request.
    pub(crate) fn is_denial(&self) -> bool {
        match self {
            Self::Kafka(FeedError::Kafka(error)) => error.is_unauthorized(),
            other => matches!(other, Self::Kafka(FeedError::Denied(_))),
        }
    }

    /// Converts the error of a record that a producer has accepted. After a timeout or a transient
    /// error, the broker may have written the record anyway.
    pub(crate) fn of_write(error: Error) -> Self {
        let has_timed_out = matches!(error, Error::DeliveryTimedOut { .. });
        match FeedError::from(error) {
            error if has_timed_out || error.is_transient() => Self::UnknownOutcome(error),
            error => Self::Kafka(error),
        }
    }
}

impl From<FeedError> for RedisError {
    fn from(error: FeedError) -> Self {
        match error {
            FeedError::Service(ServiceError::Unauthenticated(reason)) => Self::WrongPass(reason),
            error => Self::Kafka(error),
        }
    }
}

impl From<ServiceError> for RedisError {
    fn from(error: ServiceError) -> Self {
        FeedError::from(error).into()
    }
}

impl From<Error> for RedisError {
    fn from(error: Error) -> Self {
        FeedError::from(error).into()
    }
}

/// Returns the start of a client's bytes as printable text.
pub(crate) fn printable(bytes: &[u8]) -> String {
    bytes[..bytes.len().min(QUOTED_BYTES_MAX)]
        .escape_ascii()
        .to_string()
}
