//! What a shard does while it has no work.

use std::time::Duration;

/// The behaviour of an idle shard: sleep or busy-poll.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum PollMode {
    /// Sleeps immediately. Uses no CPU while idle, but each wakeup takes about 10 to 30 µs.
    #[default]
    Park,
    /// Busy-polls for `spin`, then sleeps. Costs up to `spin` of CPU time per sleep.
    Adaptive {
        /// The maximum time to busy-poll before sleeping.
        spin: Duration,
    },
    /// Never sleeps. Each shard always uses a full CPU.
    Spin,
}

impl PollMode {
    /// The [names](Self::name) of all modes.
    pub const NAMES: [&str; 3] = ["park", "adaptive", "spin"];

    /// Returns the mode's name, as `--poll` takes it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Park => "park",
            Self::Adaptive { .. } => "adaptive",
            Self::Spin => "spin",
        }
    }

    /// Returns the mode with this [name](Self::name), if there is one. Only the adaptive mode uses
    /// `spin`.
    pub fn by_name(name: &str, spin: Duration) -> Option<Self> {
        let modes = [Self::Park, Self::Adaptive { spin }, Self::Spin];
        modes.into_iter().find(|mode| mode.name() == name)
    }

    /// Returns the time for which the adaptive mode busy-polls, or `None` for the other modes.
    pub fn spin(self) -> Option<Duration> {
        match self {
            Self::Adaptive { spin } => Some(spin),
            Self::Park | Self::Spin => None,
        }
    }
}
