//! Decides what happens after a failed fetch of one mirrored partition from the source cluster: how
//! long the partition backs off, and whether the error is logged. Each further error builds a new
//! [`FetchFailure`] from the previous one, and a successful fetch drops it.

use std::time::Duration;

use tailwater_backoff::Backoff;
use tailwater_shards::Instant;

use crate::error::LinkError;

/// The pause after an error.
const FETCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// The state of a partition whose last fetch has failed.
pub(crate) struct FetchFailure {
    /// The most recent error.
    pub(crate) problem: LinkError,
    /// Whether the error should be logged.
    pub(crate) should_log: bool,
    /// When the partition may be fetched again.
    pub(crate) until: Instant,
    backoff: Backoff,
    /// Whether an error code from the source has been logged. Further ones are suppressed until a
    /// fetch succeeds.
    error_code_logged: bool,
}

impl FetchFailure {
    /// Returns the state after another error. `before` is the previous state, or `None` if this is
    /// the first error since a successful fetch.
    pub(crate) fn after(before: Option<Self>, problem: LinkError, now: Instant) -> Self {
        let before = before.as_ref();
        let mut backoff = before.map_or(FETCH_BACKOFF, |before| before.backoff);
        let pause = backoff.next_delay();

        let mut error_code_logged = before.is_some_and(|before| before.error_code_logged);
        let should_log = if matches!(problem, LinkError::Source(_)) {
            // The fetcher logs a connection error once for all of its partitions.
            false
        } else if problem.indicates_stale_metadata() {
            // Leader changes are routine, so log an error code only after it has persisted for
            // several seconds.
            let is_due = pause == backoff.max() && !error_code_logged;
            error_code_logged |= is_due;
            is_due
        } else {
            // Log any other error when it first appears.
            before.is_none_or(|before| before.problem != problem)
        };

        Self {
            problem,
            should_log,
            until: now + pause,
            backoff,
            error_code_logged,
        }
    }

    /// Allows an immediate fetch, and continues as if this were the first error.
    pub(crate) fn cancel_backoff(&mut self, now: Instant) {
        self.backoff.reset();
        self.backoff.next_delay();
        self.until = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Cycles through `problems` and returns the failure counts at which an error is logged.
    fn logged_at(problems: &[LinkError]) -> Vec<usize> {
        let mut before = None;
        let is_reported = |count: &usize| {
            let problem = problems[count % problems.len()].clone();
            let failure = FetchFailure::after(before.take(), problem, Instant::from_nanos(0));
            before.insert(failure).should_log
        };
        (1..20).filter(is_reported).collect()
    }

    #[test]
    fn logs_persistent_error_codes_once_and_other_errors_immediately() {
        let rejected = LinkError::ErrorCode(75);
        let source = LinkError::Source(String::new());
        assert_eq!(logged_at(&[LinkError::ErrorCode(75)]), [8]);
        assert_eq!(logged_at(&[74, 75].map(LinkError::ErrorCode)), [8]);
        assert_eq!(logged_at(&[rejected, source.clone()]), [8]);
        assert_eq!(logged_at(&[LinkError::ReadNotAuthorized]), [1]);
        assert!(logged_at(&[source]).is_empty());
    }
}
