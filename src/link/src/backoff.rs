//! Retry backoff and log suppression for consecutive fetch errors of one partition.

use std::time::Duration;

use tailwater_shards::Instant;

use crate::error::LinkError;

/// The initial and maximum backoff. It doubles with each consecutive error.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

pub(crate) struct Backoff {
    /// The most recent error.
    pub(crate) problem: LinkError,
    /// Whether the error should be logged.
    pub(crate) should_log: bool,
    /// When the backoff ends.
    pub(crate) until: Instant,
    pause: Duration,
    /// Whether an error code from the source has been logged. Further ones are suppressed until a fetch succeeds.
    error_code_logged: bool,
}

impl Backoff {
    /// Returns the backoff state after another error. `before` is the previous backoff state, or `None` if this is the
    /// first error since a successful fetch.
    pub(crate) fn after(before: Option<Self>, problem: LinkError, now: Instant) -> Self {
        let before = before.as_ref();
        let pause = before.map_or(BACKOFF_MIN, |before| (before.pause * 2).min(BACKOFF_MAX));
        let mut error_code_logged = before.is_some_and(|before| before.error_code_logged);
        let should_log = match problem {
            // The fetcher logs a connection error once for all of its partitions.
            LinkError::Source(_) => false,
            // Leader changes are routine, so log an error code only after it has persisted for several seconds.
            _ if problem.indicates_stale_metadata() => {
                pause == BACKOFF_MAX && !std::mem::replace(&mut error_code_logged, true)
            }
            _ => before.is_none_or(|before| before.problem != problem),
        };
        Self {
            problem,
            should_log,
            until: now + pause,
            pause,
            error_code_logged,
        }
    }

    /// Allows an immediate fetch and resets the backoff to its minimum.
    pub(crate) fn cancel_backoff(&mut self, now: Instant) {
        self.pause = BACKOFF_MIN;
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
            let backoff = Backoff::after(before.take(), problem, Instant::from_nanos(0));
            before.insert(backoff).should_log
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
