//! The thread-per-core runtime: one pinned executor per shard, and all access to the outside world.
//!
//! This crate provides executors, timers, tasks, sockets, direct I/O files, cross-shard messaging (the mesh) and the
//! simulator. It is the lowest layer and knows nothing about Kafka, records, storage or the broker. Only this crate
//! refers to an engine (`uring`, `glommio`, `epoll`, `sim`), a socket call or a clock.
//!
//! Other crates use the concrete types here, which dispatch to the engine through an enum. The free functions ([`now`],
//! [`spawn`], [`shard`], ...) act on the current shard, and panic outside one. The current shard is a thread-local,
//! which the simulator sets around each poll and the other engines set once per thread.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate is where clocks, threads, sockets and std::fs are wrapped"
)]

mod acknowledgements;
mod allocator;
mod aside;
mod boot;
mod buf;
mod context;
mod counters;
mod cpus;
pub mod dir;
mod engine;
mod examine;
mod fatal;
mod figures;
mod file;
mod io_class;
mod latency;
mod mesh;
mod net;
mod nice;
mod open_files;
pub mod planted;
mod shutdown;
pub mod sim;
mod slowest;
pub mod staging;
pub mod sync;
mod task;
mod time;
mod work;
mod yielding;

pub use acknowledgements::{Acknowledged, Acknowledgements, record_acknowledgement};
pub use allocator::Recycling;
pub use aside::{apart, aside, offload};
pub use boot::{BootError, Engine, Poll, Release, RunConfig, Running, ShardPanicked, run};
pub use buf::{BLOCK_BYTES, DmaBuf, Pack, Packed, SharedBuf, Spares, allocation_of, footprint};
pub use context::{ShardId, in_shard, shard, shard_count};
pub use counters::{Counter, Counters, count, count_many, counters};
pub use cpus::{default_shards, usable_cpus};
pub use examine::{
    Space, locked_bytes_needed, probe_direct_io, probe_engine, probe_staging, space_of,
};
pub use fatal::fatal;
pub use figures::{Figures, figures};
pub use file::{File, OpenOptions};
pub use io_class::{ClassStats, FULL_SHARE, IoClass, IoStats, io_stats, set_background_share};
pub use latency::{
    AtPercentile, Histogram, KINDS_MAX, Latencies, PackedSnapshot, STAGES, Snapshot, Stage,
    StageTimes, record_latency,
};
pub use mesh::*;
pub use net::{Accepted, Listener, Stream, resolve};
pub use nice::give_way_to_shards;
pub use open_files::raise_open_files;
pub use shutdown::Shutdown;
pub use slowest::{Slow, Slowest, is_slow, record_slow};
pub use staging::StagingMemory;
pub use task::{
    Task, TaskPanicked, caught_panics, poll_max, spawn, spawn_for, stood_in_line, wake_after_io,
    yield_now,
};
pub use time::{
    Elapsed, Instant, Sleep, now, poll_began, random_u64, random_uuid, sleep, sleep_until, timeout,
    wall_clock_ms,
};
pub use work::Work;
pub use yielding::{YieldBudget, YieldingIterator};
