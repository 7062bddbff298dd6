//! Measures the one-way latency of a message between two *shards*, the broker's per-core threads.
//!
//! Shard 0 calls shard 1 in a loop through the broker's cross-shard channels (`Mesh`), and records
//! half of each round trip. Both shards busy-poll on separate cores.

use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, ensure};
use tailwater_shards::{self as shards, Mesh, MeshReply, PollMode, ShardId, mesh};

use crate::clock;
use crate::histogram::LatencyHistogram;

/// A payload about the size of a cross-shard produce or fetch message.
type Request = [u64; 8];

/// The number of initial calls that are not recorded.
const WARM_UP: usize = 10_000;

/// Measures the latency between two shards on `cpus` for `duration_ns`.
pub(super) fn measure(cpus: [usize; 2], duration_ns: u64) -> anyhow::Result<LatencyHistogram> {
    ensure!(
        cpus[0] != cpus[1],
        "two busy-polling shards need two different cores"
    );

    // Each shard takes its own end of the mesh when it starts.
    let ends = mesh::<Request, u64>(2, 1024).into_iter();
    let ends: Arc<Vec<_>> = Arc::new(ends.map(|end| Mutex::new(Some(end))).collect());
    let (sender, receiver) = channel();
    let config = super::config(cpus.to_vec(), PollMode::Spin);
    let main = move |id: ShardId| {
        let ends = Arc::clone(&ends);
        let sender = sender.clone();
        async move {
            let end = &ends[usize::from(id.0)];
            let end = end.lock().unwrap_or_else(PoisonError::into_inner).take();
            let mesh = end.expect("each shard starts once").attach();
            if id == ShardId(0) {
                time_calls(&mesh, duration_ns, &sender).await;
            } else {
                serve(mesh).await;
            }
        }
    };

    shards::run(config, main)?.join()?;
    receiver
        .recv()
        .context("the shards exited without sending a result")
}

async fn time_calls(
    mesh: &Mesh<Request, u64>,
    duration_ns: u64,
    sender: &Sender<LatencyHistogram>,
) {
    let to = ShardId(1);
    let mut times = LatencyHistogram::default();
    let mut calls = 0_usize;
    let mut end_ns = u64::MAX;
    loop {
        let began_ns = clock::now_ns();
        if began_ns >= end_ns {
            break;
        }
        let responded = mesh.call(to, [1; 8]).await;
        responded.expect("the other shard serves until the stop request");

        // The measured time starts when the warm-up ends.
        calls += 1;
        if calls == WARM_UP {
            end_ns = clock::now_ns() + duration_ns;
        } else if calls > WARM_UP {
            times.record((clock::now_ns() - began_ns) / 2);
        }
    }

    sender
        .send(times)
        .expect("the receiver outlives the shards");

    // A request of all zeros stops the other shard.
    let ended = mesh.call(to, [0; 8]).await;
    ended.expect("the stop request gets a response");
}

/// Serves requests until it receives one that is all zeros.
async fn serve(mesh: Mesh<Request, u64>) {
    let end = shards::Shutdown::new();
    let ended = end.clone();
    mesh.serve_replies(move |_, request| {
        let sum: u64 = request.iter().sum();
        if sum == 0 {
            end.trigger();
        }
        MeshReply::Now(sum)
    });
    ended.triggered().await;
}
