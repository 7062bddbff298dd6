//! What can go wrong between a client and its cluster.

use std::fmt;
use std::io;
use std::time::Duration;

use kafka_protocol::error::ResponseError;
use tailwater_record::RecordError;

use crate::Address;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Nobody answers there.
    #[error("no broker answers at {addr}: {reason}")]
    Unreachable {
        /// Where.
        addr: Address,
        /// The system's answer.
        reason: io::Error,
    },
    /// Somebody answers there, but cannot be talked to in secret.
    #[error("cannot establish an encrypted connection to {addr}: {reason}")]
    NotEncrypted {
        /// Where.
        addr: Address,
        /// What went wrong.
        reason: io::Error,
    },
    /// The cluster answers, but where it says that a broker is nobody does.
    #[error(
        "{bootstrap} answers, and says that broker {node} is at {addr}, which cannot be reached from here: {reason}"
    )]
    Misdirected {
        /// Who answered.
        bootstrap: Address,
        /// The broker.
        node: i32,
        /// Where it is said to be.
        addr: Address,
        /// The system's answer.
        reason: io::Error,
    },
    /// Whatever answers there is no broker, or wants encryption.
    #[error("{addr} does not speak Kafka's protocol in the clear: {why}")]
    NotKafka {
        /// Where.
        addr: Address,
        /// What came instead.
        why: String,
    },
    /// The connection broke.
    #[error("the connection to {addr} broke: {reason}")]
    Broken {
        /// To whom.
        addr: Address,
        /// The system's answer.
        reason: io::Error,
    },
    /// No answer in time.
    #[error("{addr} has not answered within {after:?}")]
    TimedOut {
        /// Who.
        addr: Address,
        /// For how long it was waited.
        after: Duration,
    },
    /// No version of the API that both sides speak.
    #[error("{addr} has no version of {api} that this client speaks")]
    Unsupported {
        /// Who.
        addr: Address,
        /// The API.
        api: String,
    },
    /// An answer that cannot be what was asked for.
    #[error("an answer of {addr} cannot be read: {why}")]
    Malformed {
        /// Who.
        addr: Address,
        /// What is wrong.
        why: String,
    },
    /// The cluster answers with an error.
    #[error("{0}")]
    Refused(Refusal),
    /// Records that cannot be read.
    #[error("{topic}-{partition} at offset {offset}: {error}")]
    Records {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// From here on.
        offset: i64,
        /// What is wrong.
        error: RecordError,
    },
    /// A mistake of the caller.
    #[error("{0}")]
    Usage(String),
}

/// An error that a broker answered with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// What was to be done.
    pub what: String,
    /// Kafka's code.
    pub code: i16,
    /// The broker's own words, if it has any.
    pub message: Option<String>,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.what, code_name(self.code))?;
        match &self.message {
            Some(message) if !message.is_empty() => write!(f, " ({message})"),
            _ => Ok(()),
        }
    }
}

/// Kafka's name of an error code, as in `UNKNOWN_TOPIC_OR_PARTITION`.
#[must_use]
pub fn code_name(code: i16) -> String {
    let Some(error) = ResponseError::try_from_code(code) else {
        return "NONE".to_owned();
    };
    if let ResponseError::Unknown(code) = error {
        return format!("error {code}");
    }
    let mut name = String::new();
    for (at, letter) in format!("{error:?}").char_indices() {
        if letter.is_ascii_uppercase() && at > 0 {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}

impl Error {
    /// Nothing if the code says that all is well.
    ///
    /// # Errors
    /// The refusal of `what`, with the broker's `message`.
    pub fn check(
        code: i16,
        message: Option<&str>,
        what: impl FnOnce() -> String,
    ) -> Result<(), Error> {
        match code {
            0 => Ok(()),
            _ => Err(Error::Refused(Refusal {
                what: what(),
                code,
                message: message.map(str::to_owned),
            })),
        }
    }

    /// Kafka's code, if a broker answered with one.
    #[must_use]
    pub fn code(&self) -> Option<i16> {
        match self {
            Error::Refused(refusal) => Some(refusal.code),
            _ => None,
        }
    }

    /// Whether the same call may succeed later, or at another broker.
    #[must_use]
    pub fn is_retriable(&self) -> bool {
        match self {
            Error::Refused(refusal) => {
                ResponseError::try_from_code(refusal.code).is_some_and(|error| error.is_retriable())
            }
            Error::Broken { .. } | Error::TimedOut { .. } | Error::Misdirected { .. } => true,
            Error::Unreachable { .. }
            | Error::NotKafka { .. }
            | Error::NotEncrypted { .. }
            | Error::Unsupported { .. }
            | Error::Malformed { .. }
            | Error::Records { .. }
            | Error::Usage(_) => false,
        }
    }

    /// Whether nobody answered at all, or not in time.
    #[must_use]
    pub fn is_silence(&self) -> bool {
        matches!(
            self,
            Error::Unreachable { .. }
                | Error::Misdirected { .. }
                | Error::Broken { .. }
                | Error::TimedOut { .. }
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_have_kafka_s_names() {
        assert_eq!(code_name(0), "NONE");
        assert_eq!(code_name(3), "UNKNOWN_TOPIC_OR_PARTITION");
        assert_eq!(code_name(-1), "UNKNOWN_SERVER_ERROR");
        assert_eq!(code_name(4_000), "error 4000");
    }
}
