//! The errors of the edge service. All are retried, and are shown in the site's status meanwhile.

use tailwater_client::Error;
use tailwater_fleet::FleetError;

pub(crate) type Result<T, E = EdgeError> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum EdgeError {
    #[error(transparent)]
    Kafka(Box<Error>),
    #[error(transparent)]
    Fleet(#[from] FleetError),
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

impl From<Error> for EdgeError {
    fn from(error: Error) -> Self {
        Self::Kafka(Box::new(error))
    }
}
