//! Compares optional io_uring features with what the `uring` engine would do without them.
//!
//! Run with `cargo bench -p tailwater-benches --bench ring [-- DIRECTORY]`. The variants are
//! interleaved round by round on one core, while a peer spins on another. Prints the median and
//! range of the rounds.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    clippy::print_stdout,
    missing_docs,
    reason = "a measurement, run by hand"
)]

mod files;
mod sockets;
mod wakes;

use std::path::PathBuf;
use std::time::Duration;

use io_uring::IoUring;
use rustix::thread::{CpuSet, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};

const ROUNDS: usize = 20;

fn main() {
    // `cargo bench -p tailwater-benches` adds --bench.
    let dir = std::env::args().skip(1).find(|arg| !arg.starts_with('-'));
    let dir = dir.map_or_else(std::env::temp_dir, PathBuf::from);
    pin(0);
    println!("{:<58} {:>8} {:>17}", "us", "median", "range");
    files::compare(&dir);
    wakes::compare();
    sockets::compare_requests(1);
    sockets::compare_requests(64);
    sockets::compare_accepts();
}

/// Creates an io_uring instance configured like the engine's.
fn ring() -> IoUring {
    let mut builder = IoUring::builder();
    builder.setup_single_issuer().setup_defer_taskrun();
    builder.build(256).unwrap()
}

fn pin(cpu: usize) {
    let mut set = CpuSet::new();
    set.set(cpu);
    sched_setaffinity(None, &set).unwrap();
}

/// Returns this thread's CPU time.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32)
}

/// Runs each variant once per round and prints the results. `run` returns the microseconds per
/// operation.
fn compare<W: Copy>(variants: &[(&str, W)], mut run: impl FnMut(W) -> f64) {
    let mut seen = vec![Vec::new(); variants.len()];
    for _ in 0..ROUNDS {
        for ((_, variant), seen) in variants.iter().zip(&mut seen) {
            seen.push(run(*variant));
        }
    }
    for ((name, _), mut seen) in variants.iter().zip(seen) {
        seen.sort_by(f64::total_cmp);
        let range = format!("{:.2}-{:.2}", seen[0], seen[ROUNDS - 1]);
        println!("{name:<58} {:>8.2} {range:>17}", seen[ROUNDS / 2]);
    }
}
