//! Changes the [`PollMode`] of running shards, and reports the mode that is in force.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use crate::engine::EngineHandle;
use crate::{PollMode, RunConfig, ShardId, cgroup_cpu_quota, context};

/// The poll mode of a process's shards, for any thread to read. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct PollStatus {
    /// The mode of shard 0.
    mode: Arc<Mutex<PollMode>>,
    /// The reason why the shards cannot change to [`PollMode::Spin`], if there is one.
    obstacle_to_spinning: Option<&'static str>,
}

impl PollStatus {
    /// Creates the status of shards that start with `config`.
    pub(crate) fn new(config: &RunConfig) -> PollStatus {
        let cpus = &config.cpus;
        let has_shared_cpu = (1..cpus.len()).any(|index| cpus[..index].contains(&cpus[index]));
        let obstacle_to_spinning = if config.poll == PollMode::Spin {
            None
        } else if has_shared_cpu {
            Some("there are more shards than CPUs")
        } else if cgroup_cpu_quota(Path::new("/")).is_some_and(|quota| quota < cpus.len() as f64) {
            Some("the CPU quota is below the number of shards")
        } else if config.napi_busy_poll_us.is_some() {
            Some("napi-busy-poll-us is set")
        } else {
            None
        };

        PollStatus {
            mode: Arc::new(Mutex::new(config.poll)),
            obstacle_to_spinning,
        }
    }

    /// Returns the mode that is in force.
    pub fn mode(&self) -> PollMode {
        *self.mode.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Changes what the current shard does when it is idle. All shards should make the same call.
///
/// Spinning shards would stall for milliseconds if they shared a CPU or used up the CPU quota that
/// the process started with, and they never make the system call in which NAPI polls. In those
/// cases, a request for [`PollMode::Spin`] is logged and changes nothing. Simulated shards always
/// park.
///
/// # Panics
/// Outside a shard.
pub fn set_poll_mode(mode: PollMode) {
    let context = context::current();
    let status = &context.metrics.poll;
    let is_first_shard = context.id == ShardId(0);
    if mode == crate::task::poll_mode() {
        return;
    }

    if mode == PollMode::Spin
        && let Some(reason) = status.obstacle_to_spinning
    {
        if is_first_shard {
            tracing::warn!(reason, "cannot spin; the poll mode stays as it is");
        }
        return;
    }

    match &context.engine {
        EngineHandle::Glommio(shard) => shard.set_poll_mode(mode),
        EngineHandle::Native(shard) => shard.set_poll_mode(mode),
        EngineHandle::Sim(_) => return,
    }
    context.metrics.busy_time.set_poll_mode(context.id, mode);

    if is_first_shard {
        *status.mode.lock().unwrap_or_else(PoisonError::into_inner) = mode;
        let spin_us = mode.spin().map(|spin| spin.as_micros() as u64);
        tracing::info!(target: "tailwater::state", mode = mode.name(), spin_us, "changed the poll mode");
    }
}
