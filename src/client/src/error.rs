//! The client's [`Error`] type, and the classifications that decide what to do about an error.
//!
//! [`Error::check`] converts an error code from a response. Callers then ask, for example,
//! [`Error::is_retriable`] or [`Error::requires_rejoin`]. Some variants wrap another error, and
//! `Error::cause` finds the innermost error.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tailwater_record::RecordError;
use tailwater_security::{Operation, ReservedName, ResourceType};

use crate::{Address, ErrorCode};

/// An error from a client call.
///
/// Match on [`Error::error_code`] for a specific Kafka error, or use a classification such as
/// [`Error::is_retriable`]. Both see through the variants that wrap another error.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The connection could not be established.
    #[error("cannot connect to broker at {addr}: {reason}")]
    Unreachable {
        /// The broker's address.
        addr: Address,
        /// The underlying I/O error.
        reason: Arc<io::Error>,
    },
    /// The TLS handshake failed.
    #[error("cannot establish an encrypted connection to {addr}: {reason}")]
    TlsHandshake {
        /// The broker's address.
        addr: Address,
        /// The underlying TLS or I/O error.
        reason: Arc<io::Error>,
    },
    /// Several addresses were tried, and each failed. The methods of this type classify it like
    /// `last`.
    #[error("{}{last}", earlier.iter().map(|error| error.to_string() + "; ").collect::<String>())]
    AllBrokersFailed {
        /// The errors of the other addresses, in the order of the attempts.
        earlier: Vec<Error>,
        /// The error of the last address.
        last: Box<Error>,
    },
    /// The bootstrap broker is reachable, but a broker's advertised address is not.
    #[error("{bootstrap} advertises broker {node} at {addr}, which is unreachable: {reason}")]
    AdvertisedUnreachable {
        /// The bootstrap broker's address.
        bootstrap: Address,
        /// The ID of the unreachable broker.
        node: i32,
        /// The advertised address.
        addr: Address,
        /// The underlying I/O error.
        reason: Arc<io::Error>,
    },
    /// The metadata does not list this broker, for example because it has just been fenced.
    #[error("the cluster has no running broker {0}")]
    UnknownBroker(i32),
    /// The peer is not a Kafka broker, or requires TLS.
    #[error("{addr} is not a plaintext Kafka listener: {reason}")]
    NotKafka {
        /// The peer's address.
        addr: Address,
        /// A description of what the peer did instead.
        reason: String,
    },
    /// The listener requires SASL authentication, and no credentials are configured.
    #[error("{addr} requires SASL authentication ({})", mechanisms.join(", "))]
    SaslRequired {
        /// The broker's address.
        addr: Address,
        /// The mechanisms that the listener offers.
        mechanisms: Vec<String>,
    },
    /// The credentials for SASL could not be obtained.
    #[error("cannot authenticate to {addr}: {reason}")]
    SaslCredentials {
        /// The broker's address.
        addr: Address,
        /// What is missing, or how the source of the credentials failed.
        reason: String,
    },
    /// The connection was lost.
    #[error("connection to {addr} was lost: {reason}")]
    Broken {
        /// The broker's address.
        addr: Address,
        /// The underlying I/O error.
        reason: Arc<io::Error>,
    },
    /// The request timed out.
    #[error("request to {addr} timed out after {after:?}")]
    TimedOut {
        /// The broker's address.
        addr: Address,
        /// The timeout that elapsed.
        after: Duration,
    },
    /// The client and the broker have no version of an API in common.
    #[error("{addr} and this client have no version of {api} in common")]
    Unsupported {
        /// The broker's address.
        addr: Address,
        /// The API name.
        api: String,
    },
    /// The response is malformed or does not match the request.
    #[error("invalid response from {addr}: {reason}")]
    Malformed {
        /// The broker's address.
        addr: Address,
        /// A description of the defect.
        reason: String,
    },
    /// The broker returned an error code.
    #[error("{0}")]
    Broker(ErrorResponse),
    /// Fetched records could not be decoded.
    #[error("{topic}-{partition} at offset {offset}: {error}")]
    Records {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The first offset that could not be read.
        offset: i64,
        /// The decoding error.
        error: RecordError,
    },
    /// A record was not acknowledged within [`Config::timeout`](crate::Config::timeout). It may
    /// have been written.
    #[error("writing to {topic}-{partition} timed out after {after:?}{}", cause.as_ref().map_or(String::new(), |cause| format!(": {cause}")))]
    DeliveryTimedOut {
        /// The topic.
        topic: String,
        /// The partition.
        partition: i32,
        /// The timeout that elapsed.
        after: Duration,
        /// The error of the last attempt, if there was one.
        cause: Option<Box<Error>>,
    },
    /// The transaction cannot be committed because of this error.
    #[error("the transaction must be aborted: {0}")]
    AbortRequired(Box<Error>),
    /// The transactional producer cannot be used any more because of this error.
    #[error("the transactional producer cannot continue: {0}")]
    Fatal(Box<Error>),
    /// The record's transaction was aborted before the record was acknowledged.
    #[error("the transaction was aborted")]
    Aborted,
    /// The [`SharedClient`](crate::SharedClient) was closed, or the runtime of a producer has shut
    /// down.
    #[error("the client is closed")]
    Closed,
    /// The consumer left its group because it was not polled in time. Its uncommitted records are
    /// consumed again.
    #[error(
        "left group {group} because poll was not called for {interval:?}; poll more often or \
         raise max_poll_interval"
    )]
    MaxPollIntervalExceeded {
        /// The group ID.
        group: String,
        /// The limit that was exceeded.
        interval: Duration,
    },
    /// The caller passed invalid arguments.
    #[error("{0}")]
    Usage(String),
}

/// An error code returned by a broker, with its context.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorResponse {
    /// The operation that failed.
    pub what: String,
    /// The Kafka error code.
    pub code: i16,
    /// The broker's error message, if any.
    pub message: Option<String>,
}

impl fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.what, code_name(self.code))?;
        match &self.message {
            Some(message) if !message.is_empty() => write!(f, " ({message})"),
            // Explain the codes of APIs whose responses have no error message.
            _ => f.write_str(match ErrorCode::try_from_code(self.code) {
                Some(ErrorCode::NonEmptyGroup) => " (the group has members; stop them first)",
                Some(ErrorCode::InconsistentGroupProtocol) => {
                    " (the group is of another type, or its members use another assignor)"
                }
                _ => "",
            }),
        }
    }
}

/// Returns what to append to the explanation of a denial, which is nothing unless `name` is
/// reserved.
pub(crate) fn reserved_name_hint(resource: ResourceType, name: &str) -> &'static str {
    match ReservedName::parse(resource, name) {
        Some(_) => {
            "; the name is reserved for Tailwater's services, so a wildcard ACL may not cover it"
        }
        None => "",
    }
}

/// Returns Kafka's name for an error code, such as `UNKNOWN_TOPIC_OR_PARTITION`.
#[must_use]
pub fn code_name(code: i16) -> String {
    let Some(error) = ErrorCode::try_from_code(code) else {
        return "NONE".to_owned();
    };
    if let ErrorCode::Unknown(code) = error {
        return format!("error {code}");
    }

    // Convert the variant's name from CamelCase to UPPER_SNAKE_CASE.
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
    /// Converts a Kafka error code into a result.
    ///
    /// # Errors
    /// Fails if `code` is not 0. The error names the operation `what` and includes the broker's
    /// `message`.
    pub fn check(
        code: i16,
        message: Option<&str>,
        what: impl FnOnce() -> String,
    ) -> Result<(), Error> {
        match code {
            0 => Ok(()),
            _ => Err(Error::Broker(ErrorResponse {
                what: what(),
                code,
                message: message.map(str::to_owned),
            })),
        }
    }

    /// Adds the missing permission to a `TOPIC_AUTHORIZATION_FAILED`, because brokers do not name
    /// it. Other errors are unchanged.
    #[must_use]
    pub fn on_topic(self, needed: Operation, topic: &str) -> Error {
        self.explain_denial(ResourceType::Topic, needed, topic)
    }

    /// Like [`Error::on_topic`], for `GROUP_AUTHORIZATION_FAILED`.
    #[must_use]
    pub fn on_group(self, needed: Operation, group: &str) -> Error {
        self.explain_denial(ResourceType::Group, needed, group)
    }

    /// Names the missing permission if this error denies access to a topic or group, and the
    /// broker's message adds nothing to the code.
    fn explain_denial(mut self, resource: ResourceType, needed: Operation, name: &str) -> Error {
        let (code, kind) = match resource {
            ResourceType::Group => (ErrorCode::GroupAuthorizationFailed, "group"),
            _ => (ErrorCode::TopicAuthorizationFailed, "topic"),
        };
        let is_generic = |message: &str| {
            message.is_empty() || message.to_lowercase().contains("authorization failed")
        };
        if let Error::Broker(response) = &mut self
            && response.code == code.code()
            && response.message.as_deref().is_none_or(is_generic)
        {
            // The client needs Describe only for a lookup before the actual read or write. Tell the
            // user that the permission for the read or write also grants Describe.
            let hint = match (needed, code) {
                (Operation::Describe, ErrorCode::TopicAuthorizationFailed) => {
                    ", which Read and Write include"
                }
                (Operation::Describe, _) => ", which Read includes",
                _ => "",
            };
            let reserved_hint = reserved_name_hint(resource, name);
            response.message = Some(format!(
                "requires the {needed:?} permission on {kind} {name}{hint}{reserved_hint}"
            ));
        }
        self
    }

    /// Combines the errors of consecutive connection attempts. Returns `None` if there were none.
    pub(crate) fn of_attempts(mut errors: Vec<Error>) -> Option<Error> {
        // Drop repeated errors. A rejected authentication, for example, is the same on every
        // broker.
        errors.dedup_by_key(|error| error.to_string());
        let last = errors.pop()?;
        Some(if errors.is_empty() {
            last
        } else {
            Error::AllBrokersFailed {
                earlier: errors,
                last: Box::new(last),
            }
        })
    }

    /// Returns the errors that [`Error::AllBrokersFailed`] combines, last first, or else this
    /// error.
    pub fn attempts(&self) -> impl Iterator<Item = &Error> {
        let (last, earlier) = match self {
            Error::AllBrokersFailed { earlier, last } => (&**last, earlier.as_slice()),
            _ => (self, [].as_slice()),
        };
        std::iter::once(last).chain(earlier.iter().rev())
    }

    /// Returns the innermost error.
    fn cause(&self) -> &Error {
        match self {
            Error::AllBrokersFailed { last: cause, .. }
            | Error::AbortRequired(cause)
            | Error::Fatal(cause)
            | Error::DeliveryTimedOut {
                cause: Some(cause), ..
            } => cause.cause(),
            _ => self,
        }
    }

    /// Returns the number of the Kafka error code, if a broker returned one.
    #[must_use]
    pub fn code(&self) -> Option<i16> {
        match self.cause() {
            Error::Broker(error_response) => Some(error_response.code),
            _ => None,
        }
    }

    /// Returns the Kafka error code, if a broker returned one.
    #[must_use]
    pub fn error_code(&self) -> Option<ErrorCode> {
        self.code().and_then(ErrorCode::try_from_code)
    }

    /// Returns whether the open transaction must be aborted. The producer remains usable.
    #[must_use]
    pub fn requires_abort(&self) -> bool {
        matches!(self, Error::AbortRequired(_))
    }

    /// Returns whether the producer cannot be used any more.
    #[must_use]
    pub fn is_fatal(&self) -> bool {
        matches!(self, Error::Fatal(_) | Error::Closed)
    }

    /// Returns whether a newer producer has the same transactional ID, or the transaction has timed
    /// out.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        use ErrorCode::{InvalidProducerEpoch, ProducerFenced};
        matches!(
            self.error_code(),
            Some(ProducerFenced | InvalidProducerEpoch)
        )
    }

    /// Returns whether a group has rebalanced or removed the member, which rejoins in its next
    /// poll.
    #[must_use]
    pub fn requires_rejoin(&self) -> bool {
        use ErrorCode::{IllegalGeneration, RebalanceInProgress, UnknownMemberId};
        matches!(
            self.error_code(),
            Some(IllegalGeneration | UnknownMemberId | RebalanceInProgress)
        )
    }

    /// Returns whether an ACL denies the operation.
    #[must_use]
    pub fn is_unauthorized(&self) -> bool {
        matches!(
            self.error_code(),
            Some(
                ErrorCode::TopicAuthorizationFailed
                    | ErrorCode::GroupAuthorizationFailed
                    | ErrorCode::ClusterAuthorizationFailed
                    | ErrorCode::TransactionalIdAuthorizationFailed
                    | ErrorCode::DelegationTokenAuthorizationFailed
            )
        )
    }

    /// Returns whether a producer gives up on this error. A producer also retries failures to
    /// connect, which [`Error::is_retriable`] excludes. It has reached the cluster before, so a
    /// wrong address or protocol is not the cause.
    pub(crate) fn is_permanent(&self) -> bool {
        let is_connecting = matches!(
            self.cause(),
            Error::Unreachable { .. } | Error::NotKafka { .. } | Error::TlsHandshake { .. }
        );
        !is_connecting && !self.is_retriable()
    }

    /// Returns whether the same call may succeed later or on another broker.
    #[must_use]
    pub fn is_retriable(&self) -> bool {
        match self {
            Error::AllBrokersFailed { last, .. } => last.is_retriable(),
            Error::Broker(_) => self.error_code().is_some_and(|code| {
                code.is_retriable() || code == ErrorCode::ConcurrentTransactions
            }),
            Error::DeliveryTimedOut { .. }
            | Error::Broken { .. }
            | Error::TimedOut { .. }
            | Error::AdvertisedUnreachable { .. }
            | Error::UnknownBroker(_) => true,
            Error::Unreachable { .. }
            | Error::NotKafka { .. }
            | Error::SaslRequired { .. }
            | Error::SaslCredentials { .. }
            | Error::TlsHandshake { .. }
            | Error::Unsupported { .. }
            | Error::Malformed { .. }
            | Error::Records { .. }
            | Error::AbortRequired(_)
            | Error::Fatal(_)
            | Error::Aborted
            | Error::Closed
            | Error::MaxPollIntervalExceeded { .. }
            | Error::Usage(_) => false,
        }
    }

    /// Returns whether the error is a connection failure or a timeout.
    #[must_use]
    pub fn is_connection_failure(&self) -> bool {
        match self.cause() {
            Error::Unreachable { .. }
            | Error::AdvertisedUnreachable { .. }
            | Error::Broken { .. }
            | Error::TimedOut { .. } => true,
            Error::TlsHandshake { reason, .. } => reason.kind() == io::ErrorKind::TimedOut,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_codes_use_kafka_names() {
        assert_eq!(code_name(0), "NONE");
        assert_eq!(code_name(3), "UNKNOWN_TOPIC_OR_PARTITION");
        assert_eq!(code_name(-1), "UNKNOWN_SERVER_ERROR");
        assert_eq!(code_name(4_000), "error 4000");
    }
}
