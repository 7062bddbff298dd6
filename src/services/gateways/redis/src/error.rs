//! The gateway's errors. The text of an error is sent as a RESP error, whose first word is the code
//! that clients check.

use tailwater_client::{Error, Undecodable};
use tailwater_feed::FeedError;
use tailwater_service::ServiceError;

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
        "ERR unknown command '{0}': this server supports only publish and subscribe, and streams \
         without groups"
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
    #[error(
        "ERR invalid stream name '{0}': expected TOPIC or TOPIC/PARTITION, with letters, digits, \
         '.', '_' and '-' in TOPIC"
    )]
    StreamName(String),
    #[error("ERR a stream is one partition: use a name from {topic}/0 to {topic}/{last}")]
    Partition { topic: String, last: usize },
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
        "CROSSSLOT a transaction can use only one stream or channel; send the commands without \
         MULTI, as with pipeline(transaction=False)"
    )]
    CrossSlot,
    #[error("TRYAGAIN reading the stream takes too long")]
    ScanTimedOut,
    #[error("TRYAGAIN earlier messages are unavailable, so the subscriptions remain")]
    CatchUpTimedOut,
    #[error("ERR topic {topic}: {record}; continue past the ID {id}")]
    Undecodable {
        topic: String,
        id: String,
        record: Box<Undecodable>,
    },
    /// A write that may have succeeded. Its code is not `TRYAGAIN`, because some clients would then
    /// repeat the command on their own, and could write the entry twice.
    #[error("ERR the write may or may not have succeeded: {0}")]
    UnknownOutcome(FeedError),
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
