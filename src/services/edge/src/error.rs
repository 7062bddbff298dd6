//! The errors of the edge service. All are retried, and are shown in the site's status meanwhile.

use tailwater_client::stored_format::NewerFormat;
use tailwater_client::{Error, ErrorCode};
use tailwater_fleet::FleetError;

pub(crate) type Result<T, E = EdgeError> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum EdgeError {
    #[error(transparent)]
    Kafka(Box<Error>),
    /// The upstream topic does not accept the size or the contents of a record.
    #[error(transparent)]
    Rejected(Box<Error>),
    #[error(transparent)]
    Fleet(#[from] FleetError),
    #[error(transparent)]
    NewerFormat(#[from] NewerFormat),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error("{0}")]
    Apply(String),
    #[error("{0}")]
    Schema(String),
    #[error("link {link}: {problem}")]
    Link { link: String, problem: String },
    #[error(
        "schema ID {0} can mean another schema upstream: set `edge.registry`, or `schema_ids: \
         keep` for this topic"
    )]
    UntranslatedSchema(i32),
    #[error(
        "the committed positions are invalid ({0}); to forward everything again, revoke the site, \
         delete its positions topic and enroll it"
    )]
    InvalidCheckpoint(String),
    #[error("a site forwards at most {0} partitions")]
    TooManyPartitions(usize),
    #[error("{0} is not available")]
    Unavailable(String),
    #[error(
        "the log has been replaced or rolled back; forwarding resumes after a few heartbeats \
         without a sign of a clone"
    )]
    AwaitingReset,
}

impl EdgeError {
    /// Converts the failure to send forwarded records.
    pub(crate) fn of_delivery(error: Error) -> Self {
        use ErrorCode::{InvalidRecord, MessageTooLarge, RecordListTooLarge};

        // The producer reports a record that exceeds its buffer as a usage error.
        let is_rejection = matches!(error, Error::Usage(_))
            || matches!(
                error.error_code(),
                Some(InvalidRecord | MessageTooLarge | RecordListTooLarge)
            );
        if is_rejection {
            Self::Rejected(Box::new(error))
        } else {
            error.into()
        }
    }
}

impl From<Error> for EdgeError {
    fn from(error: Error) -> Self {
        Self::Kafka(Box::new(error))
    }
}
