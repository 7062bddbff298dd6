//! Benchmarks of the shard runtime alone, without the broker on top. A *shard* is one of the
//! broker's threads, with its own core and async executor.
//!
//! Each benchmark runs in a separate process, because running shards changes process-wide state.
//! [`RuntimeBenchmark::run_in_subprocess`] starts this program again with the subcommand `bare`,
//! which calls [`RuntimeBenchmark::measure`] and prints the histogram.

mod disk;
mod hop;

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::ensure;
use serde::{Deserialize, Serialize};
use tailwater_shards::{PollMode, RunConfig};

use crate::histogram::LatencyHistogram;
use crate::load::WaitMode;

/// A runtime benchmark, passed to the subprocess as JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum RuntimeBenchmark {
    /// One-way latency of a cross-shard call (half the round trip).
    Hop { from_cpu: usize, to_cpu: usize },
    /// Latency of a durable 4 KiB write to an existing file.
    Write {
        path: PathBuf,
        cpu: usize,
        wait: WaitMode,
    },
}

impl RuntimeBenchmark {
    /// Runs the benchmark in a subprocess for `duration_ns`.
    pub(crate) fn run_in_subprocess(&self, duration_ns: u64) -> anyhow::Result<LatencyHistogram> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("bare").arg(serde_json::to_string(self)?);
        command.arg(duration_ns.to_string());
        let output = command.stderr(Stdio::piped()).output()?;
        let encoded = String::from_utf8_lossy(&output.stdout);
        let error_output = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}", error_output.trim());
        LatencyHistogram::decode(encoded.trim())
    }

    /// Runs the JSON-encoded benchmark `requested` in this process. Called by the subprocess.
    pub(crate) fn measure(requested: &str, duration_ns: u64) -> anyhow::Result<LatencyHistogram> {
        match serde_json::from_str(requested)? {
            RuntimeBenchmark::Hop { from_cpu, to_cpu } => {
                hop::measure([from_cpu, to_cpu], duration_ns)
            }
            RuntimeBenchmark::Write { path, cpu, wait } => {
                let poll = match wait {
                    WaitMode::Spin => PollMode::Spin,
                    WaitMode::Park => PollMode::Park,
                };
                disk::measure(path, cpu, poll, duration_ns)
            }
        }
    }
}

/// Returns the shard configuration that the broker uses by default on this kernel.
fn config(cpus: Vec<usize>, poll: PollMode) -> RunConfig {
    RunConfig {
        poll,
        ..RunConfig::new(cpus)
    }
}
