//! A limit on log lines that a client can cause at will.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::lock;

const INTERVAL: Duration = Duration::from_secs(10);

/// A limit of one log line every ten seconds.
#[derive(Debug, Default)]
pub struct LogThrottle(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last_line: Option<Instant>,
    /// The number of lines that were suppressed since then.
    suppressed: u64,
}

impl LogThrottle {
    /// Returns the number of lines that were suppressed before this one, or `None` to suppress it.
    pub fn admit(&self, now: Instant) -> Option<u64> {
        let mut state = lock(&self.0);
        if state.last_line.is_some_and(|last| now < last + INTERVAL) {
            state.suppressed += 1;
            return None;
        }
        state.last_line = Some(now);
        Some(std::mem::take(&mut state.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suppressed_lines_are_counted() {
        let throttle = LogThrottle::default();
        let now = Instant::now();
        let admitted = [now, now, now, now + INTERVAL].map(|time| throttle.admit(time));
        assert_eq!(admitted, [Some(0), None, None, Some(2)]);
    }
}
