//! Measures the latency of sequential durable 4 KiB writes on an otherwise idle *shard*, which is
//! one thread of the broker's runtime. The shard sends its histogram back through a channel.

use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;

use anyhow::Context;
use tailwater_shards::{self as shards, BLOCK_BYTES, DmaBuf, File, IoClass, OpenOptions, PollMode};

use crate::clock;
use crate::histogram::LatencyHistogram;

/// The number of initial writes that are not recorded.
const WARM_UP: usize = 100;

/// Writes repeatedly to the zero-filled file at `path` for `duration_ns` and returns the latencies.
pub(super) fn measure(
    path: PathBuf,
    cpu: usize,
    poll: PollMode,
    duration_ns: u64,
) -> anyhow::Result<LatencyHistogram> {
    let (sender, receiver) = channel();
    let main = move |_| {
        let path = path.clone();
        let sender = sender.clone();
        async move {
            let latencies = time_writes(&path, duration_ns).await;
            sender
                .send(latencies)
                .expect("the receiver outlives the shards");
        }
    };
    shards::run(super::config(vec![cpu], poll), main)?.join()?;
    let times: std::io::Result<LatencyHistogram> = receiver
        .recv()
        .context("the shard exited without sending a result")?;
    Ok(times?)
}

/// Overwrites the file block by block, wrapping around at its end, and returns the latencies.
async fn time_writes(path: &Path, duration_ns: u64) -> std::io::Result<LatencyHistogram> {
    let options = OpenOptions {
        write: true,
        ..OpenOptions::default()
    };
    let file = File::open(path, options).await?;
    let file_bytes = file.size().await?;
    let block = DmaBuf::zeroed(BLOCK_BYTES).freeze();

    let mut times = LatencyHistogram::default();
    let mut index = 0;
    let end_ns = clock::now_ns() + duration_ns;
    while index <= WARM_UP || clock::now_ns() < end_ns {
        let position = (index * BLOCK_BYTES) as u64 % file_bytes;
        let began_ns = clock::now_ns();
        file.write_durable(IoClass::Wal, position, &block).await?;
        if index >= WARM_UP {
            times.record(clock::now_ns() - began_ns);
        }
        index += 1;
    }

    file.close().await;
    Ok(times)
}
