//! Tests of the resident memory used by buffers and arenas. Each case runs in its own process, so
//! that other allocations and previously freed memory do not affect it.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    missing_docs,
    reason = "these tests cover the crate that wraps the disallowed APIs"
)]

use std::collections::VecDeque;
use std::process::Command;

use bytes::Bytes;
use tailwater_shards::{Arena, DmaBuf, RunConfig, SharedBuf, footprint, run, usable_cpus};

const TOTAL: usize = 24 << 20;
/// The tolerance, in bytes, for the process's other pages and for glibc's fragmentation of buffers
/// below 128 KiB (up to a sixth). A regression that doubled the memory used per block would still
/// exceed it.
const NOISE: usize = 5 << 20;
/// The size of a small, long-lived allocation made with each buffer, like the metadata that the
/// broker keeps for cached WAL data.
const INTERLEAVED_BYTES: usize = 100;

fn resident() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    let pages: usize = statm.split_whitespace().nth(1).unwrap().parse().unwrap();
    pages * 4096
}

/// Holds [`TOTAL`] bytes in buffers of `len` bytes, replacing the oldest until all have been
/// replaced twice. Returns the resident and the accounted memory.
fn kept(len: usize) -> (usize, usize) {
    let before = resident();
    let count = TOTAL / len;
    let mut buffers: VecDeque<(SharedBuf, Vec<u8>)> = VecDeque::with_capacity(count);
    for number in 0..count * 3 {
        if number >= count {
            let _oldest = buffers.pop_front();
        }
        buffers.push_back((DmaBuf::zeroed(len).freeze(), vec![1; INTERLEAVED_BYTES]));
    }
    let used = resident() - before;
    (
        used,
        (footprint(len) + INTERLEAVED_BYTES + 16) * buffers.len(),
    )
}

/// Like `kept`, for arena entries that are each copied from a block-aligned buffer.
fn packed(len: usize) -> (usize, usize) {
    let before = resident();
    let mut pack = Arena::new(64 << 10);
    let mut chunks: VecDeque<Vec<(Bytes, Vec<u8>)>> = VecDeque::new();
    let mut parts = 0;
    let mut kept = 0;
    while parts * len < 3 * TOTAL {
        let written = DmaBuf::zeroed(len.next_multiple_of(4096)).freeze();
        let part = pack.put(&written[..len]);
        if part.is_first {
            chunks.push_back(Vec::new());
            while chunks.len() * pack.chunk_bytes() > TOTAL {
                kept -= chunks.pop_front().unwrap().len();
            }
        }
        let open = chunks.back_mut().unwrap();
        open.push((part.bytes, vec![1; INTERLEAVED_BYTES]));
        parts += 1;
        kept += 1;
    }
    let used = resident() - before;
    // Add each entry's `Bytes` owner and its slot in the vector, which may be half empty.
    let overhead = INTERLEAVED_BYTES + 16 + 96 + 2 * size_of::<(Bytes, Vec<u8>)>();
    (used, chunks.len() * pack.chunk_bytes() + kept * overhead)
}

/// The environment variable that selects a child process's case.
const CASE: &str = "FOOTPRINT_CASE";

/// The cases. Intermediate sizes are omitted: an arena of 16 KiB entries uses 50% more than is
/// accounted, and buffers of 16 to 128 KiB up to twice as much, because of glibc fragmentation.
const CASES: [&str; 5] = [
    "packed 100",
    "packed 1000",
    "packed 4000",
    "kept 131072",
    "kept 1048576",
];

/// Runs one case in a child process of the test below. Does nothing when run directly.
#[test]
fn one_case() {
    let Ok(case) = std::env::var(CASE) else {
        return;
    };
    let (how, len) = case.split_once(' ').unwrap();
    let how: String = how.to_owned();
    let len: usize = len.parse().unwrap();
    let cpus = usable_cpus().unwrap();
    let running = run(RunConfig::new(cpus[..1].to_vec()), move |_| {
        let how = how.clone();
        async move {
            let (used, counted) = match how.as_str() {
                "packed" => packed(len),
                _ => kept(len),
            };
            println!("took {} of {} KiB", used >> 10, counted >> 10);
            assert!(
                used > TOTAL / 2,
                "{used} resident bytes is less than the retained data"
            );
            assert!(used <= counted + NOISE, "{used} of {counted}");
        }
    });
    running.unwrap().join().unwrap();
}

#[test]
fn resident_memory_stays_within_accounted_size() {
    for case in CASES {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "one_case", "--nocapture"]);
        let done = command.env(CASE, case).output().unwrap();
        let stdout = String::from_utf8_lossy(&done.stdout);
        println!("{case}: {stdout}");
        let reported = stdout.contains("took ") && done.status.success();
        let stderr = String::from_utf8_lossy(&done.stderr);
        assert!(reported, "{case}: {stdout} {stderr}");
    }
}
