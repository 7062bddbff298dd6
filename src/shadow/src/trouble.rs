//! Retry backoff and log suppression for consecutive fetch errors of one partition.

use std::time::Duration;

use tailwater_shards::Instant;

use crate::problem::Problem;

/// The initial and maximum backoff. It doubles with each consecutive error.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

pub(crate) struct Trouble {
    /// The most recent error.
    pub(crate) problem: Problem,
    /// Whether the error should be logged.
    pub(crate) is_news: bool,
    /// When the backoff ends.
    pub(crate) until: Instant,
    pause: Duration,
    /// Whether an error code from the source has been logged. Further ones are suppressed until a fetch succeeds.
    refusal_told: bool,
}

impl Trouble {
    /// Returns the state after another error. `before` is the state since the last successful fetch, if any.
    pub(crate) fn after(before: Option<Self>, problem: Problem, now: Instant) -> Self {
        let before = before.as_ref();
        let pause = before.map_or(PAUSE_MIN, |before| (before.pause * 2).min(PAUSE_MAX));
        let mut refusal_told = before.is_some_and(|before| before.refusal_told);
        let is_news = match problem {
            // The fetcher logs a connection error once for all of its partitions.
            Problem::Source(_) => false,
            // Leader changes are routine, so log an error code only after it has persisted for several seconds.
            _ if problem.doubts_routes() => {
                pause == PAUSE_MAX && !std::mem::replace(&mut refusal_told, true)
            }
            _ => before.is_none_or(|before| before.problem != problem),
        };
        Self {
            problem,
            is_news,
            until: now + pause,
            pause,
            refusal_told,
        }
    }

    /// Allows an immediate fetch and resets the backoff to its minimum.
    pub(crate) fn end_pause(&mut self, now: Instant) {
        (self.pause, self.until) = (PAUSE_MIN, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Cycles through `problems` and returns the failure counts at which an error is logged.
    fn told_after(problems: &[Problem]) -> Vec<usize> {
        let mut before = None;
        let is_told = |count: &usize| {
            let problem = problems[count % problems.len()].clone();
            let trouble = Trouble::after(before.take(), problem, Instant::from_nanos(0));
            before.insert(trouble).is_news
        };
        (1..20).filter(is_told).collect()
    }

    #[test]
    fn a_refusal_is_told_once_when_it_has_lasted_and_other_problems_at_once() {
        let (refused, source) = (Problem::Refused(75), Problem::Source(String::new()));
        assert_eq!(told_after(&[Problem::Refused(75)]), [8]);
        assert_eq!(told_after(&[74, 75].map(Problem::Refused)), [8]);
        assert_eq!(told_after(&[refused, source.clone()]), [8]);
        assert_eq!(told_after(&[Problem::MayNotRead]), [1]);
        assert!(told_after(&[source]).is_empty());
    }
}
