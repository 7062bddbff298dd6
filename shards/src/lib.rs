//! The thread-per-core runtime: one pinned executor per shard, and all access to the outside world.
//!
//! A *shard* is a thread that is pinned to one CPU, together with the state that only this thread
//! uses. [`run`] starts the shards. This crate provides their executors, timers, tasks, sockets,
//! direct I/O files, cross-shard messaging (the *mesh*) and the simulator. It is the lowest layer
//! and knows nothing about Kafka, records, storage or the broker.
//!
//! An *engine* is the executor and I/O backend that the shards run on: `glommio`, `uring`, `epoll`
//! or `sim`. Only this crate refers to an engine, a socket call or a clock. Other crates use the
//! concrete types here, which dispatch to the engine through an enum.
//!
//! The free functions ([`now`], [`spawn`], [`shard`], ...) act on the current shard, and panic
//! outside one. The current shard is a thread-local, which the simulator sets around each poll and
//! the other engines set once per thread.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate is where clocks, threads, sockets and std::fs are wrapped"
)]

mod acknowledgements;
mod allocator;
mod boot;
mod buf;
mod busy_time;
mod context;
mod counters;
mod cpus;
pub mod dir;
mod embedded;
mod engine;
mod fatal;
mod file;
mod file_encryption;
mod io_scheduler;
mod latency;
mod memory_dir;
mod mesh;
mod metrics;
mod net;
pub mod object_store;
mod open_files;
mod polling;
mod probe;
mod shutdown;
pub mod sim;
mod slow_requests;
pub mod staging;
pub mod sync;
mod task;
mod time;
mod wall_clock;
mod worker_pool;
mod yielding;

pub use acknowledgements::{AckCounts, AckLatencyStats, record_acknowledgement};
pub use allocator::{
    BUFFER_CACHE_BYTES_DEFAULT, CachingAllocator, set_buffer_cache_limit, set_malloc_thresholds,
    trim_malloc_arenas,
};
pub use boot::{
    BootError, Engine, KernelVersions, Release, RunConfig, Running, ShardPanicked, SkippedEngine,
    run,
};
pub use buf::{
    Allocation, Arena, ArenaSlice, BLOCK_BYTES, BufferPool, DmaBuf, SharedBuf, allocation_of,
    footprint,
};
pub use busy_time::BusyTime;
pub use context::{in_shard, shard, shard_count, shard_local};
pub use counters::{Counter, Counters, count, count_many, counters};
pub use cpus::{
    cgroup_cpu_quota, cgroup_memory_bytes, default_shards, own_cgroup_dirs, usable_cpus,
};
pub use embedded::Failure;
pub use fatal::fatal;
pub use file::{DsyncFile, File, OpenOptions};
pub use file_encryption::{FileKeys, file_keys, set_file_keys};
pub use io_scheduler::{
    ClassStats, FULL_SHARE, IoClass, IoDevice, IoDevices, IoLimits, IoResource, IoStats,
    PerResource, ResourceUsage, WriteDemand, WriteStep, configure_devices, io_stats,
    is_wal_bandwidth_scarce, last_io_completion, reserve_wal_write, set_background_share,
    set_wal_awaited, shards_for_iops,
};
pub use latency::{
    BucketCount, Histogram, KINDS_MAX, Latencies, PackedSnapshot, PercentileBucket, STAGES,
    Snapshot, Stage, StageTimes, record_latency,
};
pub use memory_dir::{MemoryDir, TmpfsQuota};
pub use mesh::*;
pub use metrics::{ShardMetrics, metrics};
pub use net::{Accepted, Listener, Stream, resolve};
pub use open_files::{open_files_limit, raise_open_files};
pub use polling::{PollStatus, set_poll_mode};
pub use probe::{
    Space, locked_bytes_needed, probe_direct_io, probe_engine, probe_staging, space_of,
};
pub use shutdown::Shutdown;
pub use slow_requests::{
    Capture, KeptRequests, SlowRequest, SlowRequestLog, TracePolicy, TracedRequests, is_slow,
    record_slow,
};
pub use staging::StagingMemory;
pub use tailwater_mutant as mutant;
pub use tailwater_shards_api::{PollMode, ShardId, lower_thread_priority};
pub use task::{
    Task, TaskPanicked, caught_panics, poll_max, scheduling_delay, spawn, spawn_for, wake_after_io,
    yield_now,
};
pub use time::{
    Elapsed, Instant, Sleep, now, poll_began, random_secret, random_u64, random_uuid, sleep,
    sleep_until, timeout,
};
pub use wall_clock::{
    CLOCK_SKEW_MAX, ClockReading, ClockState, clock_state, expiry_clock_ms, host_clock_ms,
    is_clock_trusted, set_clock_state, wall_clock_ms,
};
pub use worker_pool::{offload, spawn_blocking, spawn_blocking_io};
pub use yielding::{YieldBudget, YieldingIterator, is_yield_due, yield_if_due};
