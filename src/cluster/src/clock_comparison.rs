//! Compares this node's clock with those of the other nodes, without I/O.
//!
//! Every response to the peer monitor's pings has the peer's clock. If more than half of all nodes
//! are within [`CLOCK_SKEW_MAX`] of the median, the median is the *majority's time*. Nodes that do
//! not vote count too, so that a sole voter's clock can be outvoted. While there is no such
//! majority, the last majority's time is carried forward on the monotonic clock.
//!
//! For example, the clocks of two nodes agree, and then one jumps. There is no majority any more,
//! but each node can still tell whether the clock that has jumped is its own.
//!
//! Replication does not protect against a wrong clock: a follower that expired its log stays in the
//! ISR, and the others adopt its log start offset once it leads. A majority of the reachable nodes
//! would not do, because a node with a wrong clock may reach only itself. Nodes report their host's
//! clock and never the majority's time, so an error cannot spread or accumulate.

use std::time::Duration;

use tailwater_shards::{CLOCK_SKEW_MAX, ClockReading, ClockState, Instant};

/// The age beyond which a peer's reading is ignored. It allows for a few lost pings.
const READING_AGE_MAX: Duration = Duration::from_secs(5);
/// The interval at which the shards get the majority's time, well before it lapses.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(20);
/// Smaller differences are taken for measurement error. They cause no message to the shards, and do
/// not make a clock at the limit alternate between two states.
const NOISE: Duration = Duration::from_secs(1);
/// The time after which it is worth a warning that the clock is still unconfirmed.
const UNCONFIRMED_WARNING_DELAY: Duration = Duration::from_secs(30);

/// This node's view of its own clock.
pub(crate) struct ClockComparison {
    /// The state that the shards have.
    state: ClockState,
    /// When to warn if the state is still unconfirmed.
    warning_due: Option<Instant>,
}

impl ClockComparison {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            state: ClockState::Unconfirmed,
            warning_due: Some(now + UNCONFIRMED_WARNING_DELAY),
        }
    }

    /// Compares the host's current time `own` with the latest reading of each other node, which is
    /// `None` if the node has not responded. Returns the new state if the shards need it.
    pub(crate) fn update(
        &mut self,
        own: ClockReading,
        peers: &[Option<ClockReading>],
    ) -> Option<ClockState> {
        let now = own.at;

        // Do not carry the time across a long gap, in which the monotonic clock may have jumped.
        let previous = self.state.majority_time();
        let previous = previous.filter(|reading| now - reading.at <= CLOCK_SKEW_MAX);
        let carried_ms = previous.map(|reading| reading.unix_ms_at(now));

        let Some(unix_ms) = majority_ms(own, peers).or(carried_ms) else {
            return self.become_unconfirmed(now);
        };
        let reading = ClockReading { unix_ms, at: now };

        let was_skewed = matches!(self.state, ClockState::Skewed(_));
        let skew_max = if was_skewed {
            CLOCK_SKEW_MAX.saturating_sub(NOISE)
        } else {
            CLOCK_SKEW_MAX
        };
        let is_skewed = distance(own.unix_ms, unix_ms) > skew_max;

        let is_current = previous.is_some_and(|previous| {
            now - previous.at < RENEWAL_INTERVAL
                && distance(previous.unix_ms_at(now), unix_ms) < NOISE
        });
        if is_current && is_skewed == was_skewed {
            return None;
        }

        let has_warned = was_skewed || (self.is_unconfirmed() && self.warning_due.is_none());
        if is_skewed && !was_skewed {
            tracing::error!(
                ahead_seconds = own.unix_ms.saturating_sub(unix_ms) / 1000,
                "this host's clock is far from that of most nodes; nothing expires on this node \
                 until the clock is corrected"
            );
        } else if !is_skewed && has_warned {
            tracing::info!("this host's clock agrees with that of most nodes; expiry resumes");
        }

        self.state = if is_skewed {
            ClockState::Skewed(reading)
        } else {
            ClockState::Confirmed(reading)
        };
        Some(self.state)
    }

    fn is_unconfirmed(&self) -> bool {
        self.state == ClockState::Unconfirmed
    }

    /// Handles a comparison that has not found the time. Returns the state if it is new.
    fn become_unconfirmed(&mut self, now: Instant) -> Option<ClockState> {
        if !self.is_unconfirmed() {
            *self = Self::new(now);
            return Some(self.state);
        }

        if self.warning_due.take_if(|due| *due <= now).is_some() {
            tracing::warn!(
                "no majority of the nodes confirms this host's clock, so nothing expires on this \
                 node; check that most nodes are reachable and their clocks are synchronized"
            );
        }
        None
    }
}

fn distance(first_ms: i64, second_ms: i64) -> Duration {
    Duration::from_millis(first_ms.abs_diff(second_ms))
}

/// Returns the Unix time in milliseconds on which more than half of all nodes agree at `own.at`.
fn majority_ms(own: ClockReading, peers: &[Option<ClockReading>]) -> Option<i64> {
    let now = own.at;
    let mut times_ms = vec![own.unix_ms];
    for reading in peers.iter().flatten() {
        if now - reading.at <= READING_AGE_MAX {
            times_ms.push(reading.unix_ms_at(now));
        }
    }

    // Of two middle values, take the earlier, by which less expires.
    times_ms.sort_unstable();
    let median_ms = times_ms[(times_ms.len() - 1) / 2];
    times_ms.retain(|time_ms| distance(*time_ms, median_ms) <= CLOCK_SKEW_MAX);

    let node_count = peers.len() + 1;
    (2 * times_ms.len() > node_count).then_some(median_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: i64 = 86_400_000;
    const START_MS: i64 = 20_000 * DAY_MS;

    /// Returns what a clock that is `ahead_ms` ahead shows at `second`.
    fn reading(second: u32, ahead_ms: i64) -> ClockReading {
        ClockReading {
            unix_ms: (START_MS + i64::from(second) * 1000).saturating_add(ahead_ms),
            at: Instant::from_nanos(u64::from(second) * 1_000_000_000),
        }
    }

    fn new_comparison() -> ClockComparison {
        ClockComparison::new(Instant::from_nanos(0))
    }

    /// Returns the state after the first comparison of clocks that are ahead by these amounts.
    fn first_state(own_ms: i64, peers_ms: &[Option<i64>]) -> ClockState {
        let peers = peers_ms
            .iter()
            .map(|ahead_ms| Some(reading(0, (*ahead_ms)?)));
        let mut comparison = new_comparison();
        comparison.update(reading(0, own_ms), &Vec::from_iter(peers));
        comparison.state
    }

    #[test]
    fn more_than_half_of_all_nodes_decide() {
        let confirmed = ClockState::Confirmed(reading(0, 0));
        let skewed = ClockState::Skewed(reading(0, 0));
        assert_eq!(first_state(0, &[]), confirmed);
        assert_eq!(first_state(0, &[Some(30_000), None]), confirmed);
        assert_eq!(first_state(DAY_MS, &[Some(0), Some(0)]), skewed);
        assert_eq!(first_state(-DAY_MS, &[Some(0), Some(0)]), skewed);

        for peers_ms in [
            &[Some(DAY_MS)][..],
            &[None, None],
            &[Some(0), None, None],
            &[Some(DAY_MS), Some(-DAY_MS)],
        ] {
            assert_eq!(first_state(0, peers_ms), ClockState::Unconfirmed);
        }
    }

    #[test]
    fn hostile_minority_does_not_move_the_time() {
        for hostile_ms in [i64::MIN, i64::MAX, 59_000, -59_000] {
            let hostile = Some(hostile_ms);
            let state = first_state(0, &[hostile, hostile, Some(0), Some(0)]);
            assert_eq!(state, ClockState::Confirmed(reading(0, 0)));
        }
    }

    #[test]
    fn old_reading_confirms_nothing() {
        let peers = [Some(reading(0, DAY_MS)), None];
        assert_eq!(new_comparison().update(reading(9, DAY_MS), &peers), None);
    }

    #[test]
    fn time_is_carried_forward_with_few_messages_to_the_shards() {
        let mut comparison = new_comparison();
        comparison.update(reading(0, 0), &[Some(reading(0, 0))]);

        let update = |second| comparison.update(reading(second, 0), &[None]);
        assert_eq!((1..=600).filter_map(update).count(), 30);
        assert_eq!(
            comparison.update(reading(601, DAY_MS), &[None]),
            Some(ClockState::Skewed(reading(601, 0)))
        );
    }

    #[test]
    fn jump_of_the_monotonic_clock_needs_a_new_majority() {
        let mut comparison = new_comparison();
        let peers = [Some(reading(0, 0)); 2];
        comparison.update(reading(0, 0), &peers);
        assert_eq!(
            comparison.update(reading(700_000, 0), &peers),
            Some(ClockState::Unconfirmed)
        );
    }
}
