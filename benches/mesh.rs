//! Benchmarks cross-shard requests: round trips between two pinned shards, in each poll mode.
//!
//! Run with `cargo bench -p tailwater-benches --bench mesh`. Prints, in nanoseconds, the latency of
//! sequential calls, the amortized cost of concurrent calls, and the timer delay on the calling
//! shard. Needs two idle CPUs.
#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    missing_docs,
    reason = "a measurement, run by hand"
)]

use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tailwater_shards::{
    self as shards, Mesh, MeshReply, MeshStats, PollMode, RunConfig, ShardId, mesh,
};

const CALLS: usize = 200_000;
const WARM_UP: usize = 10_000;
const AT_ONCE: usize = 64;
const ROUNDS: usize = 5_000;
const TIMERS: usize = 2_000;

/// A payload about as large as a forwarded produce or fetch request.
type Request = [u64; 8];

fn main() {
    let cpus = shards::usable_cpus().unwrap();
    assert!(
        cpus.len() >= 2,
        "this benchmark needs two CPUs, found {}",
        cpus.len()
    );
    println!(
        "{:<36} {:>7} {:>7} {:>9} {:>10} {:>10} {:>9} {:>9}",
        "ns", "p50", "p99", "p99.9", "64 at once", "wakes/call", "late p50", "late p99"
    );
    let adaptive = PollMode::Adaptive {
        spin: Duration::from_micros(50),
    };
    for (mode, poll) in [
        ("spinning", PollMode::Spin),
        ("adaptive 50 us", adaptive),
        ("parked", PollMode::Park),
    ] {
        for (label, later) in [("inline", false), ("from a task", true)] {
            measure(&format!("{mode}, reply {label}"), &cpus[..2], poll, later);
        }
    }
}

struct Measured {
    times: Vec<u64>,
    together: u64,
    stats: MeshStats,
    late: Vec<u64>,
}

fn measure(name: &str, cpus: &[usize], poll: PollMode, later: bool) {
    let ends = mesh::<Request, u64>(2, 1024).into_iter();
    let ends: Arc<Vec<_>> = Arc::new(ends.map(|end| Mutex::new(Some(end))).collect());
    let (sender, receiver) = channel();
    let mut config = RunConfig::new(cpus.to_vec());
    config.poll = poll;
    let main = move |id: ShardId| {
        let ends = Arc::clone(&ends);
        let sender = sender.clone();
        async move {
            let end = ends[usize::from(id.0)].lock().unwrap().take();
            let mesh = end.unwrap().attach();
            if id == ShardId(0) {
                run_caller(mesh, sender).await;
            } else {
                serve(mesh, later).await;
            }
        }
    };
    shards::run(config, main).unwrap().join().unwrap();
    report(name, receiver.recv().unwrap());
}

async fn run_caller(mesh: Mesh<Request, u64>, sender: Sender<Measured>) {
    let to = ShardId(1);
    let mut times = Vec::with_capacity(CALLS);
    for call in 0..WARM_UP + CALLS {
        let began = shards::now();
        mesh.call(to, [1; 8]).await.unwrap();
        if call >= WARM_UP {
            times.push((shards::now() - began).as_nanos() as u64);
        }
    }
    let stats = mesh.stats();
    let began = shards::now();
    for _ in 0..ROUNDS {
        join_all((0..AT_ONCE).map(|_| mesh.call(to, [1; 8]))).await;
    }
    let together = (shards::now() - began).as_nanos() as u64 / (ROUNDS * AT_ONCE) as u64;
    let late = timer_delays(&mesh, to).await;
    sender
        .send(Measured {
            times,
            together,
            stats,
            late,
        })
        .unwrap();
    mesh.call(to, [0; 8]).await.unwrap();
}

/// Measures how late timers fire during back-to-back calls, which shows how long the engine's own
/// work is delayed.
async fn timer_delays(mesh: &Mesh<Request, u64>, to: ShardId) -> Vec<u64> {
    let calling = mesh.clone();
    let calls = shards::spawn("calls", async move {
        loop {
            calling.call(to, [1; 8]).await.unwrap();
        }
    });
    let mut late = Vec::with_capacity(TIMERS);
    for _ in 0..TIMERS {
        let due = shards::now() + Duration::from_micros(200);
        shards::sleep_until(due).await;
        late.push((shards::now() - due).as_nanos() as u64);
    }
    drop(calls);
    late
}

/// Serves requests until an all-zero request arrives.
async fn serve(mesh: Mesh<Request, u64>, later: bool) {
    let end = shards::Shutdown::new();
    let ended = end.clone();
    mesh.serve_replies(move |_, q| {
        let sum: u64 = q.iter().sum();
        if sum == 0 {
            end.trigger();
        }
        if later && sum > 0 {
            let yielding = async move {
                shards::yield_now().await;
                sum
            };
            return MeshReply::Later(yielding.boxed_local());
        }
        MeshReply::Now(sum)
    });
    ended.triggered().await;
}

fn report(name: &str, mut measured: Measured) {
    let times = &mut measured.times;
    let late = &mut measured.late;
    println!(
        "{name:<36} {:>7} {:>7} {:>9} {:>10} {:>10.3} {:>9} {:>9}",
        at(times, 0.5),
        at(times, 0.99),
        at(times, 0.999),
        measured.together,
        measured.stats.wakes as f64 / measured.stats.messages_sent as f64,
        at(late, 0.5),
        at(late, 0.99),
    );
}

fn at(times: &mut [u64], part: f64) -> u64 {
    times.sort_unstable();
    times[((times.len() as f64 * part) as usize).min(times.len() - 1)]
}
