//! Benchmarks of the shard runtime alone, without the broker on top.
//!
//! Each benchmark runs in a separate process, because running shards changes process-wide state.

mod disk;
mod hop;

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::ensure;
use serde::{Deserialize, Serialize};
use tailwater_shards::{Poll, RunConfig};

use crate::poller::Wait;
use crate::times::Times;

/// A runtime benchmark, passed to the subprocess as JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Bare {
    /// One-way latency of a cross-shard call (half the round trip).
    Hop { from_cpu: usize, to_cpu: usize },
    /// Latency of a durable 4 KiB write to an existing file.
    Write {
        path: PathBuf,
        cpu: usize,
        wait: Wait,
    },
}

impl Bare {
    /// Runs the benchmark in a subprocess for `lasting_ns`.
    pub(crate) fn in_a_process(&self, lasting_ns: u64) -> anyhow::Result<Times> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("bare").arg(serde_json::to_string(self)?);
        command.arg(lasting_ns.to_string());
        let output = command.stderr(Stdio::piped()).output()?;
        let said = String::from_utf8_lossy(&output.stdout);
        let complaint = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}", complaint.trim());
        Times::decode(said.trim())
    }

    /// Runs the JSON-encoded benchmark `asked` in this process. Called by the subprocess.
    pub(crate) fn measure(asked: &str, lasting_ns: u64) -> anyhow::Result<Times> {
        match serde_json::from_str(asked)? {
            Bare::Hop { from_cpu, to_cpu } => hop::measure([from_cpu, to_cpu], lasting_ns),
            Bare::Write { path, cpu, wait } => {
                let poll = match wait {
                    Wait::Spin => Poll::Spin,
                    Wait::Park => Poll::Park,
                };
                disk::measure(path, cpu, poll, lasting_ns)
            }
        }
    }
}

/// Returns the shard configuration that the broker uses by default on this kernel.
fn config(cpus: Vec<usize>, poll: Poll) -> RunConfig {
    RunConfig {
        poll,
        ..RunConfig::new(cpus)
    }
}
