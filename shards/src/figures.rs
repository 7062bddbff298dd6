//! The metrics that the shards of a process record: counters, latencies and busy time.
//!
//! Each shard receives this bundle at startup. Every cell is written only by its shard, and any thread may read it,
//! even after the shards exit.

use crate::acknowledgements::Acknowledgements;
use crate::boot::Poll;
use crate::context;
use crate::counters::Counters;
use crate::latency::Latencies;
use crate::slowest::Slowest;
use crate::work::Work;

/// All metrics of a process's shards. Clones share the underlying values.
#[derive(Clone, Debug)]
pub struct Figures {
    /// Named event counters.
    pub counters: Counters,
    /// Request latency histograms.
    pub latencies: Latencies,
    /// The slowest recent requests.
    pub slowest: Slowest,
    /// Each shard's busy time.
    pub work: Work,
    /// Durable acknowledgements counted against the latency target, if one is set.
    pub acknowledgements: Acknowledgements,
}

impl Figures {
    /// Creates zeroed metrics for `shards` shards.
    pub(crate) fn new(shards: u16, poll: Poll) -> Figures {
        Figures {
            counters: Counters::new(shards),
            latencies: Latencies::new(shards),
            slowest: Slowest::new(shards),
            work: Work::new(shards, poll),
            acknowledgements: Acknowledgements::new(shards),
        }
    }
}

/// Returns the metrics of the current shard's process. Panics outside a shard.
pub fn figures() -> Figures {
    context::with(|context| context.figures.clone())
}
