//! The errors of a follower's replica fetcher, their backoff, and the limit on how often they are
//! logged.
//!
//! Every [`FetchError`] is retried after a growing delay. Many are normal for a moment after a
//! leader change, so [`LogLimiter`] logs those only once the delay has reached its maximum.

use std::cell::Cell;
use std::time::Duration;

use tailwater_backoff::Backoff;
use tailwater_client::code_name;
use tailwater_metadata::error_code;
use tailwater_partition::{PartitionError, TieringError};
use tailwater_shards::Instant;

/// The first delay after an error. It is short because the usual cause is that one side gets new
/// metadata a little later.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(640);
/// The delay after an error of a whole fetch, or of one partition.
pub(super) const FETCH_BACKOFF: Backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);

/// The shortest time between two log messages of one fetcher.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The reason why a fetch, or one partition of it, failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error(transparent)]
    Peer(#[from] crate::PeerError),
    #[error("the leader responded with {}", code_name(*.0))]
    ErrorCode(i16),
    #[error("the leader's response is invalid: {0}")]
    InvalidResponse(String),
    #[error(
        "the leader's response has {bytes} bytes and this node's limit is {limit}; give each of \
         its shards as much --memory as the leader's"
    )]
    ResponseTooLarge { bytes: usize, limit: usize },
    #[error("the leader did not respond in time")]
    TimedOut,
    #[error("the leader or the replica has changed")]
    Stale,
    #[error(
        "the leader has moved records to tiered storage; start this node with the same \
         --remote-storage"
    )]
    NoRemoteStorage,
    #[error(transparent)]
    Tiering(#[from] TieringError),
    #[error(transparent)]
    Partition(#[from] PartitionError),
}

impl From<tailwater_client::Error> for FetchError {
    fn from(error: tailwater_client::Error) -> Self {
        Self::Peer(error.into())
    }
}

impl FetchError {
    /// Returns whether the error is expected for a short time after a leader change or a broker's
    /// failure.
    fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Stale
                | Self::Peer(_)
                | Self::Tiering(
                    TieringError::NoCurrentManifest(_)
                        | TieringError::Partition(PartitionError::WrongRole)
                )
                | Self::Partition(
                    PartitionError::WrongRole
                        | PartitionError::NotFound
                        | PartitionError::ShuttingDown
                )
                | Self::ErrorCode(
                    error_code::UNKNOWN_LEADER_EPOCH
                        | error_code::FENCED_LEADER_EPOCH
                        | error_code::NOT_LEADER_OR_FOLLOWER
                        | error_code::UNKNOWN_TOPIC_ID
                        | error_code::UNKNOWN_TOPIC_OR_PARTITION
                        | error_code::INCONSISTENT_TOPIC_ID
                        | error_code::STALE_BROKER_EPOCH
                )
        )
    }
}

/// Decides which errors of a fetcher are logged.
#[derive(Default)]
pub(super) struct LogLimiter {
    last_logged: Cell<Option<Instant>>,
    suppressed: Cell<u64>,
}

impl LogLimiter {
    /// Returns `None` if an error that is retried after `delay` must not be logged, and otherwise
    /// the number of messages that were suppressed since the last one. A transient error is logged
    /// only once it has persisted.
    pub(super) fn admit(&self, error: &FetchError, delay: Duration, now: Instant) -> Option<u64> {
        if error.is_transient() && delay < BACKOFF_MAX {
            return None;
        }

        let is_too_soon = self
            .last_logged
            .get()
            .is_some_and(|at| now - at < LOG_INTERVAL);
        if is_too_soon {
            self.suppressed.update(|count| count + 1);
            return None;
        }
        self.last_logged.set(Some(now));
        Some(self.suppressed.take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_transient_errors_only_if_they_persist_and_all_errors_at_a_limited_rate() {
        let limiter = LogLimiter::default();
        let start = Instant::from_nanos(0);
        let transient = FetchError::Stale;
        let invalid = FetchError::InvalidResponse(String::new());
        assert_eq!(limiter.admit(&transient, BACKOFF_MIN, start), None);
        assert_eq!(limiter.admit(&invalid, BACKOFF_MIN, start), Some(0));
        assert_eq!(limiter.admit(&invalid, BACKOFF_MIN, start), None);
        assert_eq!(
            limiter.admit(&transient, BACKOFF_MAX, start + LOG_INTERVAL),
            Some(1)
        );
    }
}
