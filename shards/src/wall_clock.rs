//! The wall clock, and whether data may expire by it.
//!
//! A host's clock can be wrong by days, from startup or for a moment, and retention would then
//! delete everything. The nodes of a cluster therefore compare their clocks, and each tells its
//! shards the result with [`set_clock_state`]. The result includes the majority's time, which a
//! shard carries forward on the monotonic clock. A jump between two comparisons therefore has no
//! effect either.
//!
//! | To | Use |
//! |---|---|
//! | Record or check a time | [`wall_clock_ms`] |
//! | Delete something because of its age | [`expiry_clock_ms`] |
//! | Compare clocks | [`host_clock_ms`] |
//!
//! A skewed node records the majority's time, because its old timestamps would make other nodes
//! delete early. A confirmation lapses after a minute, because the kernel derives the wall clock
//! and the monotonic clock from one source, and comparing them cannot reveal a fault in it.

use std::time::Duration;

use tailwater_mutant::{self as mutant, Mutant};

use crate::context;
use crate::engine::{EngineHandle, host};
use crate::time::{Instant, poll_began};

/// The most that a host's clock may differ from the majority's time.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

/// A Unix time, and the moment on this process's monotonic clock at which it held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// The time in Unix milliseconds.
    pub unix_ms: i64,
    /// When it was that time.
    pub at: Instant,
}

impl ClockReading {
    /// Returns the time at `later`, in Unix milliseconds.
    #[inline]
    pub fn unix_ms_at(self, later: Instant) -> i64 {
        let elapsed_ms = later.as_nanos().saturating_sub(self.at.as_nanos()) / 1_000_000;
        self.unix_ms.saturating_add_unsigned(elapsed_ms)
    }
}

/// What a node knows about its host's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClockState {
    /// There is no other clock to compare with, so the host's is trusted.
    #[default]
    Standalone,
    /// No majority of the nodes has agreed on the time yet.
    Unconfirmed,
    /// The host's clock agreed with this time of the majority. The state must be set again within
    /// [`CLOCK_SKEW_MAX`], or it lapses.
    Confirmed(ClockReading),
    /// The host's clock was far from this time of the majority.
    Skewed(ClockReading),
}

impl ClockState {
    /// Returns the majority's time, if it is known.
    #[inline]
    pub fn majority_time(self) -> Option<ClockReading> {
        match self {
            Self::Standalone | Self::Unconfirmed => None,
            Self::Confirmed(reading) | Self::Skewed(reading) => Some(reading),
        }
    }
}

/// Returns what the current shard knows about the host's clock.
#[inline]
pub fn clock_state() -> ClockState {
    context::with(|context| context.clock_state.get())
}

/// Tells the current shard the result of comparing the host's clock with others.
pub fn set_clock_state(state: ClockState) {
    if !mutant::is_injected(Mutant::HostClockTrusted) {
        context::with(|context| context.clock_state.set(state));
    }
}

/// Returns the host's clock in Unix milliseconds. It may jump in either direction.
#[inline]
pub fn host_clock_ms() -> i64 {
    context::with(|context| match &context.engine {
        EngineHandle::Glommio(_) | EngineHandle::Native(_) => host::wall_clock_ms(),
        EngineHandle::Sim(shard) => shard.wall_clock_ms(),
    })
}

/// Returns Unix time in milliseconds, the clock used for record timestamps. It may jump in either
/// direction.
///
/// This is the host's clock, unless that is more than [`CLOCK_SKEW_MAX`] from the majority's time.
/// The majority's time then replaces it, because whatever gets a timestamp far in the past would
/// expire early on every node.
pub fn wall_clock_ms() -> i64 {
    let host_ms = host_clock_ms();
    let Some(majority_time) = clock_state().majority_time() else {
        return host_ms;
    };

    let majority_ms = majority_time.unix_ms_at(poll_began());
    if Duration::from_millis(host_ms.abs_diff(majority_ms)) > CLOCK_SKEW_MAX {
        majority_ms
    } else {
        host_ms
    }
}

/// Returns whether data may expire by [`wall_clock_ms`].
#[inline]
pub fn is_clock_trusted() -> bool {
    match clock_state() {
        ClockState::Standalone => true,
        // A confirmation lapses, because a faulty clock source moves the monotonic clock together
        // with the wall clock.
        ClockState::Confirmed(reading) => poll_began() - reading.at <= CLOCK_SKEW_MAX,
        ClockState::Unconfirmed | ClockState::Skewed(_) => false,
    }
}

/// Returns the time by which data expires, in Unix milliseconds, or `None` while nothing may expire
/// because the clock is not [trusted](is_clock_trusted).
pub fn expiry_clock_ms() -> Option<i64> {
    is_clock_trusted().then(wall_clock_ms)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::Simulation;
    use crate::{now, sleep};

    const DAY_MS: i64 = 86_400_000;

    #[test]
    fn confirmed_time_ignores_jumps_and_lapses() {
        let mut sim = Simulation::new(0);
        let machine = sim.first_machine();
        sim.run(async move {
            let unix_ms = host_clock_ms();
            set_clock_state(ClockState::Confirmed(ClockReading { unix_ms, at: now() }));
            for jump_ms in [8 * DAY_MS, -8 * DAY_MS] {
                machine.set_wall_clock_offset_ms(jump_ms);
                assert_eq!(expiry_clock_ms(), Some(unix_ms));
            }

            sleep(CLOCK_SKEW_MAX * 2).await;
            assert_eq!(expiry_clock_ms(), None);
        });
    }
}
