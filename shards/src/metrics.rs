//! The metrics that the shards of a process record: counters, latencies and busy time.
//!
//! Each shard receives these metrics at startup. Every value is written only by its shard, and any
//! thread may read it, even after the shards exit.

use std::sync::Arc;

use crate::acknowledgements::AckLatencyStats;
use crate::busy_time::BusyTime;
use crate::context;
use crate::counters::Counters;
use crate::io_scheduler::IoDevices;
use crate::latency::Latencies;
use crate::polling::PollStatus;
use crate::slow_requests::SlowRequestLog;

/// All metrics of a process's shards. Clones share the underlying values.
#[derive(Clone, Debug)]
pub struct ShardMetrics {
    /// Named event counters.
    pub counters: Counters,
    /// Request latency histograms.
    pub latencies: Latencies,
    /// The slowest recent requests.
    pub slowest: SlowRequestLog,
    /// Each shard's busy time.
    pub busy_time: BusyTime,
    /// Whether idle shards sleep or busy-poll.
    pub poll: PollStatus,
    /// Durable acknowledgements counted against the latency target, if one is set.
    pub acknowledgements: AckLatencyStats,
    /// The storage devices' limits and use. Unlike the other values, all shards write to them.
    pub io_devices: Arc<IoDevices>,
}

impl ShardMetrics {
    /// Creates zeroed metrics for `shards` shards.
    pub(crate) fn new(shards: u16, poll: PollStatus) -> ShardMetrics {
        ShardMetrics {
            counters: Counters::new(shards),
            latencies: Latencies::new(shards),
            slowest: SlowRequestLog::new(shards),
            busy_time: BusyTime::new(shards, poll.mode()),
            poll,
            acknowledgements: AckLatencyStats::new(shards),
            io_devices: Arc::new(IoDevices::new(shards)),
        }
    }
}

/// Returns the metrics of the current shard's process. Panics outside a shard.
pub fn metrics() -> ShardMetrics {
    context::with(|context| context.metrics.clone())
}
