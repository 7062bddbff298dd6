//! The frame's own state: the clocks, and which operators have work to do without input.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::operators::Clock;
use crate::watermark::OriginTimes;

/// How far time and work have come. It is one entry of the store.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The processing time in Unix microseconds. It never decreases.
    pub(crate) now: i64,
    pub(crate) nodes: Vec<NodeProgress>,
    /// One for each of the dataflow's origins of event time.
    pub(crate) origins: Vec<OriginTimes>,
}

/// The progress of one operator.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NodeProgress {
    /// The watermark that the operator has reached, or `i64::MIN`. It never decreases.
    #[serde(rename = "w")]
    pub(crate) watermark: i64,
    /// Whether the operator has asked to be resumed.
    #[serde(rename = "d")]
    pub(crate) is_deferred: bool,
    /// For each [`Clock`], a position that no timer precedes, or `None` if there is no timer. With
    /// it, finding that nothing is due reads nothing, and no scan passes over deleted timers again.
    #[serde(rename = "t")]
    pub(crate) first_timers: [Option<TimerPosition>; 2],
}

/// A position in the order of timers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct TimerPosition {
    #[serde(rename = "t")]
    pub(crate) time: i64,
    /// The start of a payload.
    #[serde(rename = "p")]
    pub(crate) payload: ByteBuf,
}

impl TimerPosition {
    const PAYLOAD_BYTES_MAX: usize = 256;

    pub(crate) fn new(time: i64, payload: &[u8]) -> Self {
        let length = payload.len().min(Self::PAYLOAD_BYTES_MAX);
        Self {
            time,
            payload: ByteBuf::from(&payload[..length]),
        }
    }
}

impl Default for NodeProgress {
    fn default() -> Self {
        Self {
            watermark: i64::MIN,
            is_deferred: false,
            first_timers: [None, None],
        }
    }
}

impl NodeProgress {
    /// Returns a time that no timer of a clock precedes, or `i64::MAX`.
    pub(crate) fn first_timer(&self, clock: Clock) -> i64 {
        let position = self.first_timers[clock as usize].as_ref();
        position.map_or(i64::MAX, |position| position.time)
    }

    /// Returns whether a timer may be due.
    pub(crate) fn has_due_timer(&self, now: i64) -> bool {
        self.first_timer(Clock::Event) < self.watermark || self.first_timer(Clock::Processing) < now
    }
}
