//! The console's errors, and how they are explained to the user.
//!
//! Pages and changes (confirmed modifications of the cluster) fail with a [`ConsoleError`].
//! [`ConsoleError::explain`] chooses the HTTP status, a heading and advice, which are shown
//! together with the error's own message.

use axum::http::StatusCode;
use tailwater_analytics_api::AnalyticsError;
use tailwater_client::kafka_protocol::error::ResponseError;
use tailwater_fleet::FleetError;
use tailwater_schema::RegistryError;

pub(crate) type Result<T> = std::result::Result<T, ConsoleError>;

/// The reason why a page, a panel or a change failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConsoleError {
    #[error(transparent)]
    Kafka(Box<tailwater_client::Error>),
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Forbidden(String),
    /// A confirmation for an object that has since been replaced.
    #[error("{0}")]
    Outdated(String),
    /// A feature that the console was started without.
    #[error("{0}")]
    Disabled(&'static str),
    #[error("The console is at its limit of {0}. Try again in a moment.")]
    Busy(&'static str),
    #[error("The cluster did not respond in time.")]
    TimedOut,
    #[error("The admin API at {address} failed: {reason}")]
    AdminApi { address: String, reason: String },
    /// The session's token has expired or was revoked, and cannot be renewed.
    #[error("The session has ended. Sign in again.")]
    SessionEnded,
    /// The session's token has expired, and the attempt to renew it failed for this reason.
    #[error("The session's token has expired and could not be renewed: {0}")]
    Renewal(String),
    #[error("{0}")]
    Registry(RegistryError),
    #[error(transparent)]
    Analytics(#[from] AnalyticsError),
    /// A change that may have been applied in part or in full.
    #[error("{0}")]
    Incomplete(String),
}

impl From<tailwater_client::Error> for ConsoleError {
    fn from(error: tailwater_client::Error) -> Self {
        Self::Kafka(Box::new(error))
    }
}

impl From<FleetError> for ConsoleError {
    fn from(error: FleetError) -> Self {
        match error {
            FleetError::Invalid(message) | FleetError::Conflict(message) => Self::Invalid(message),
            FleetError::NotFound(message) => Self::NotFound(message),
            FleetError::Kafka(error) => Self::from(*error),
        }
    }
}

impl From<RegistryError> for ConsoleError {
    fn from(error: RegistryError) -> Self {
        match error {
            RegistryError::Rejected {
                status: 404,
                message,
                ..
            } => Self::NotFound(message),
            RegistryError::Rejected {
                status: 403,
                message,
                ..
            } => Self::Forbidden(message),
            RegistryError::Rejected {
                status: 409 | 422,
                message,
                ..
            } => Self::Invalid(message),
            error => Self::Registry(error),
        }
    }
}

/// The HTTP status, heading and next step for an error.
pub(crate) struct Explanation {
    pub(crate) status: StatusCode,
    pub(crate) title: &'static str,
    pub(crate) advice: &'static str,
}

impl Explanation {
    fn new(status: StatusCode, title: &'static str, advice: &'static str) -> Self {
        Self {
            status,
            title,
            advice,
        }
    }
}

/// The advice for errors that suggest that no broker responds.
const CHECK_BROKERS: &str = "Check that the brokers are running and reachable from the console.";

impl ConsoleError {
    /// Returns the Kafka error code, if a broker responded with one.
    fn response_error(&self) -> Option<ResponseError> {
        match self {
            Self::Kafka(error) => ResponseError::try_from_code(error.code()?),
            _ => None,
        }
    }

    /// Returns whether the user's credentials are no longer valid, or never were.
    pub(crate) fn is_authentication_failure(&self) -> bool {
        matches!(self, Self::SessionEnded)
            || self.response_error() == Some(ResponseError::SaslAuthenticationFailed)
    }

    /// Returns whether a change that failed with this error may nevertheless have been applied.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Kafka(error) if error.is_connection_failure() => true,
            Self::Kafka(error)
                if matches!(**error, tailwater_client::Error::DeliveryTimedOut { .. }) =>
            {
                true
            }
            // The service rejects a request with 4xx or 501 before it changes anything.
            Self::Analytics(AnalyticsError::Rejected {
                status: ..=499 | 501,
                ..
            }) => false,
            Self::TimedOut | Self::Analytics(_) | Self::Registry(_) => true,
            _ => self.response_error() == Some(ResponseError::RequestTimedOut),
        }
    }

    /// Returns how to present this error to the user.
    pub(crate) fn explain(&self) -> Explanation {
        use StatusCode as S;
        use tailwater_client::Error as KafkaError;

        if let Some(code) = self.response_error() {
            return explain_code(code);
        }

        let (status, title, advice) = match self {
            Self::Kafka(error) => match **error {
                KafkaError::Usage(_) => (S::BAD_REQUEST, "Invalid input", ""),
                KafkaError::Unsupported { .. } => {
                    (S::NOT_IMPLEMENTED, "Not supported by this broker", "")
                }
                KafkaError::Records { .. } => (
                    S::BAD_GATEWAY,
                    "Cannot decode records",
                    "Start from a later offset.",
                ),
                _ => (S::BAD_GATEWAY, "Cannot reach the cluster", CHECK_BROKERS),
            },
            Self::Invalid(_) => (S::BAD_REQUEST, "Invalid input", ""),
            Self::NotFound(_) => (S::NOT_FOUND, "Not found", ""),
            Self::Forbidden(_) => (S::FORBIDDEN, "Not authorized", ""),
            Self::Outdated(_) => (
                S::CONFLICT,
                "Nothing was changed",
                "Check the current state, and start again.",
            ),
            Self::Disabled(_) => (S::FORBIDDEN, "Not enabled", ""),
            Self::Busy(_) => (S::SERVICE_UNAVAILABLE, "The console is busy", ""),
            Self::TimedOut => (
                S::GATEWAY_TIMEOUT,
                "Cannot reach the cluster",
                CHECK_BROKERS,
            ),
            Self::AdminApi { .. } => (
                S::BAD_GATEWAY,
                "Cannot reach the admin API",
                "Check the admin address and token that the console was started with.",
            ),
            Self::SessionEnded => (S::UNAUTHORIZED, "Signed out", ""),
            Self::Renewal(_) => (
                S::BAD_GATEWAY,
                "Cannot use the identity provider",
                "The session continues when the provider is available again.",
            ),
            Self::Registry(_) => (
                S::BAD_GATEWAY,
                "Cannot use the schema registry",
                "Check that it is running and ready.",
            ),
            Self::Analytics(AnalyticsError::Rejected { status, .. }) => {
                match S::from_u16(*status).unwrap_or(S::BAD_GATEWAY) {
                    S::UNAUTHORIZED | S::FORBIDDEN => (S::FORBIDDEN, "Not authorized", ""),
                    S::NOT_FOUND => (S::NOT_FOUND, "Not found", ""),
                    status if status.is_client_error() => {
                        (S::BAD_REQUEST, "The request was rejected", "")
                    }
                    _ => (S::BAD_GATEWAY, "The request failed", ""),
                }
            }
            Self::Analytics(_) => (
                S::BAD_GATEWAY,
                "Cannot use the analytics service",
                "Check that it is running and ready.",
            ),
            Self::Incomplete(_) => (
                S::BAD_GATEWAY,
                "The change may have been applied",
                "Check the current state before you repeat it.",
            ),
        };
        Explanation::new(status, title, advice)
    }
}

/// Explains an error code in a broker's response.
fn explain_code(code: ResponseError) -> Explanation {
    use ResponseError as E;
    match code {
        E::TopicAuthorizationFailed
        | E::GroupAuthorizationFailed
        | E::ClusterAuthorizationFailed => Explanation::new(
            StatusCode::FORBIDDEN,
            "Not authorized",
            "Ask an administrator for an ACL that allows this operation.",
        ),
        E::UnknownTopicOrPartition | E::GroupIdNotFound => Explanation::new(
            StatusCode::NOT_FOUND,
            "Not found",
            "It may have been deleted.",
        ),
        E::SecurityDisabled => Explanation::new(
            StatusCode::CONFLICT,
            "ACLs are not enabled",
            "This cluster has no authorizer, so every client may do everything.",
        ),
        E::NonEmptyGroup | E::UnknownMemberId => Explanation::new(
            StatusCode::CONFLICT,
            "The group is active",
            "Stop its consumers first.",
        ),
        _ if code.is_retriable() => Explanation::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "Temporarily unavailable",
            "Try again in a moment.",
        ),
        _ => Explanation::new(
            StatusCode::BAD_REQUEST,
            "The broker rejected the request",
            "",
        ),
    }
}
