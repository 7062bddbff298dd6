//! A follower's failures in a row: how long it is left out of fetches, and what the log tells of them.

use std::time::Duration;

use tailwater_shards::Instant;

use crate::problem::Problem;

/// After a problem a partition is left out of fetches, twice as long each time.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

pub(crate) struct Trouble {
    /// The latest.
    pub(crate) problem: Problem,
    /// The log is to tell of the problem.
    pub(crate) is_news: bool,
    /// When the pause ends.
    pub(crate) until: Instant,
    pause: Duration,
    /// The log has told of one refusal, which stands for all until a fetch succeeds.
    refusal_told: bool,
}

impl Trouble {
    /// `before` is the trouble since the last fetch that succeeded.
    pub(crate) fn after(before: Option<Self>, problem: Problem, now: Instant) -> Self {
        let before = before.as_ref();
        let pause = before.map_or(PAUSE_MIN, |before| (before.pause * 2).min(PAUSE_MAX));
        let mut refusal_told = before.is_some_and(|before| before.refusal_told);
        let is_news = match problem {
            // A connection's failure is told once for all its partitions.
            Problem::Source(_) => false,
            // Leaders move all the time: a refusal is told when the trouble has lasted some seconds.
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

    /// The next fetch may go at once, and pauses begin short again.
    pub(crate) fn end_pause(&mut self, now: Instant) {
        (self.pause, self.until) = (PAUSE_MIN, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After how many failures in a row the log tells of these problems, which take turns.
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
