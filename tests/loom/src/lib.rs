//! Loom model checks of the cross-shard mesh, run as part of the ordinary workspace tests.
//!
//! `mesh` includes the files of `shards/src/mesh` unchanged, with a `sync` module that substitutes
//! loom's atomics, cells and `Arc`. `shard` replaces the rest of `tailwater-shards` with an
//! executor on one loom thread. The models are in `mesh/models`.
//!
//! `LOOM_MAX_PREEMPTIONS=n` overrides each model's preemption bound; higher values take much
//! longer. `LOOM_LOG=trace` with `LOOM_LOCATION=1` prints the steps of a failing interleaving.
#![cfg(test)]
#![allow(
    dead_code,
    unreachable_pub,
    reason = "the included files offer more than the models call"
)]

mod mesh;
mod shard;

use shard::{
    Counter, Instant, PollMode, ShardId, Task, count, embedded, now, run_shard, shard, spawn, task,
};
