//! Checks that the `_schemas` topic is safe to use, and defines the errors of reading and writing
//! it.
//!
//! The task that consumes the topic runs the checks before it loads any record. The topic must have
//! one partition and `cleanup.policy=compact`. Otherwise the registry rejects requests until an
//! operator has corrected the topic.

use tailwater_client::{Client, Error, ErrorCode, Tokio, Topic};

/// A failure to read or write the topic.
#[derive(Debug, thiserror::Error)]
pub(super) enum StorageError {
    #[error("{}{}", identity_prefix(.0), .0)]
    Kafka(#[from] Error),
    /// The topic must not be used until an operator has corrected it.
    #[error("{0}")]
    Unusable(String),
    /// A condition that is expected to pass.
    #[error("{0}")]
    Transient(String),
}

/// Returns a message prefix if Kafka rejected the registry's own user, and otherwise an empty
/// string. Without the prefix, an HTTP caller could mistake the error for a problem with their own
/// credentials.
fn identity_prefix(error: &Error) -> &'static str {
    use ErrorCode::{SaslAuthenticationFailed, UnsupportedSaslMechanism};
    let is_denial = |error: &Error| {
        error.is_unauthorized()
            || matches!(error, Error::SaslRequired { .. })
            || matches!(
                error.error_code(),
                Some(SaslAuthenticationFailed | UnsupportedSaslMechanism)
            )
    };
    if error.attempts().any(is_denial) {
        "access was denied to the registry's own user (--registry-client-config): "
    } else {
        ""
    }
}

/// Checks that the topic has at most one partition, so that its records are totally ordered.
pub(super) fn check_partitions(topic: &Topic) -> Result<(), StorageError> {
    match topic.partitions.len() {
        0 | 1 => Ok(()),
        count => Err(StorageError::Unusable(format!(
            "topic {} has {count} partitions, but the registry needs exactly one",
            topic.name
        ))),
    }
}

/// Checks that retention cannot delete schemas.
pub(super) async fn check_compaction(
    client: &mut Client<Tokio>,
    topic: &str,
) -> Result<(), StorageError> {
    let configs = client.configs(topic).await?;
    let policy = configs
        .into_iter()
        .find(|config| config.name == "cleanup.policy");
    match policy
        .and_then(|config| config.value)
        .unwrap_or_default()
        .trim()
    {
        "compact" => Ok(()),
        policy => Err(StorageError::Unusable(format!(
            "topic {topic} has cleanup.policy={policy}, which would lose schemas; set it to \
             compact"
        ))),
    }
}
