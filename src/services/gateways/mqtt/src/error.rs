//! Errors and their MQTT reason codes.

use std::sync::Arc;

use tailwater_client::{Error, ErrorCode};
use tailwater_fair_share::Rejection;
use tailwater_feed::FeedError;
use tailwater_service::ServiceError;

use crate::store::Part;

pub(crate) type Result<T, E = MqttError> = std::result::Result<T, E>;

/// The reason why a request fails or a connection ends. Its text is the Reason String of MQTT 5.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MqttError {
    #[error("malformed packet")]
    Malformed,
    #[error("protocol error: {0}")]
    Protocol(&'static str),
    #[error("unsupported protocol version")]
    UnsupportedVersion,
    #[error("the client ID is too long, or empty without a clean start")]
    InvalidClientId,
    #[error("authentication failed: invalid credentials")]
    BadCredentials,
    #[error("authentication methods are not supported: use a user name and password")]
    BadAuthenticationMethod,
    #[error("not authorized: {0}")]
    NotAuthorized(&'static str),
    #[error("the topic name is invalid or has no route")]
    InvalidName,
    #[error("the topic filter is invalid or has no route")]
    InvalidFilter,
    #[error("the topic alias exceeds the Topic Alias Maximum")]
    InvalidAlias,
    #[error("the packet exceeds the Maximum Packet Size")]
    TooLarge,
    #[error("the unacknowledged messages exceed the Receive Maximum")]
    ReceiveMaximum,
    #[error("the limit of {0} is reached")]
    Quota(&'static str),
    #[error(
        "no room for {0} in --mqtt-state-memory: {1} (bytes); delete retained messages or \
         sessions, whose owners the gateway lists at /owners"
    )]
    StateFull(Part, Rejection),
    /// Nothing was written, and a retry would fail too.
    #[error("rejected by the broker: {0}")]
    Rejected(Arc<str>),
    /// The outcome of a write is unknown.
    #[error("unavailable: {0}")]
    Unavailable(Arc<str>),
    /// A subscription cannot start. The connection's other subscriptions are not affected.
    #[error("partition {0}-{1} has no leader; retry later")]
    NoLeader(Arc<str>, usize),
    /// Records were deleted before the session had received them. The text describes the records.
    #[error("messages may be lost: {0}")]
    Gap(Arc<str>),
    #[error("another connection has taken over the session")]
    TakenOver,
    #[error("an administrator has deleted the session")]
    SessionDeleted,
    #[error("no packet arrived within the keep alive time")]
    KeepAlive,
    #[error("the gateway is shutting down")]
    ShuttingDown,
    #[error("the connection was lost")]
    ConnectionLost,
}

impl MqttError {
    /// Returns whether the client has vanished without a DISCONNECT, as after a crash.
    pub(crate) fn is_client_gone(&self) -> bool {
        matches!(
            self,
            Self::ConnectionLost | Self::KeepAlive | Self::TakenOver
        )
    }

    pub(crate) fn unavailable(reason: impl ToString) -> Self {
        Self::Unavailable(reason.to_string().into())
    }

    /// Returns the reason code (MQTT 5, section 2.4), or `fallback` if the packet type `T` has no
    /// such code.
    pub(crate) fn reason<T: TryFrom<u8>>(&self, fallback: T) -> T {
        let code = match self {
            Self::ConnectionLost => 0x80,
            Self::Malformed => 0x81,
            Self::Protocol(_) => 0x82,
            Self::Rejected(_) | Self::Gap(_) => 0x83,
            Self::UnsupportedVersion => 0x84,
            Self::InvalidClientId => 0x85,
            Self::BadCredentials => 0x86,
            Self::NotAuthorized(_) => 0x87,
            Self::Unavailable(_) | Self::NoLeader(..) => 0x88,
            Self::ShuttingDown => 0x8b,
            Self::BadAuthenticationMethod => 0x8c,
            Self::KeepAlive => 0x8d,
            Self::TakenOver => 0x8e,
            Self::InvalidFilter => 0x8f,
            Self::InvalidName => 0x90,
            Self::ReceiveMaximum => 0x93,
            Self::InvalidAlias => 0x94,
            Self::TooLarge => 0x95,
            Self::Quota(_) | Self::StateFull(..) => 0x97,
            Self::SessionDeleted => 0x98,
        };
        T::try_from(code).unwrap_or(fallback)
    }
}

impl From<Error> for MqttError {
    fn from(error: Error) -> Self {
        let is_rejection = matches!(
            error.error_code(),
            Some(
                ErrorCode::InvalidRecord
                    | ErrorCode::InvalidTimestamp
                    | ErrorCode::MessageTooLarge
                    | ErrorCode::RecordListTooLarge
                    | ErrorCode::TopicAuthorizationFailed
                    | ErrorCode::GroupAuthorizationFailed
            )
        );

        // A record that has timed out may have been written, whatever its last attempt's error was.
        if is_rejection && !matches!(error, Error::DeliveryTimedOut { .. }) {
            Self::Rejected(error.to_string().into())
        } else {
            Self::unavailable(error)
        }
    }
}

/// Converts the error of a request that the gateway has made under its own user.
impl From<FeedError> for MqttError {
    fn from(error: FeedError) -> Self {
        match error {
            FeedError::Kafka(error) => (*error).into(),
            error => Self::unavailable(error),
        }
    }
}

/// Converts the error of a request that was made with an MQTT client's credentials.
impl From<ServiceError> for MqttError {
    fn from(error: ServiceError) -> Self {
        match error {
            ServiceError::Unauthenticated(_) => Self::BadCredentials,
            ServiceError::Busy(what) => Self::Quota(what),
            error => Self::unavailable(error),
        }
    }
}
