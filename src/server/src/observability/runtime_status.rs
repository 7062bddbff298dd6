//! The engine, shards, CPUs and poll mode that a server reports to clients and in its metrics.

use std::sync::{Arc, Mutex, PoisonError};

use tailwater_client::BrokerRuntime;
use tailwater_shards::{Engine, PollMode, RunConfig};

/// The one source of a server's [`BrokerRuntime`]. Clones share the value.
///
/// Readers call [`RuntimeStatus::current`] for each request or scrape, and keep no copy.
#[derive(Clone, Debug, Default)]
pub struct RuntimeStatus(Arc<Mutex<Option<BrokerRuntime>>>);

impl RuntimeStatus {
    /// Returns the present values, or `None` until the engine has been selected.
    pub fn current(&self) -> Option<BrokerRuntime> {
        let current = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        current.clone()
    }

    /// Records that the shards run on `engine`, as `run` describes.
    pub(crate) fn set(&self, engine: Engine, run: &RunConfig) {
        let spin_us = match run.poll {
            PollMode::Adaptive { spin } => u64::try_from(spin.as_micros()).ok(),
            PollMode::Park | PollMode::Spin => None,
        };
        let runtime = BrokerRuntime {
            engine: engine.name().to_owned(),
            shards: run.cpus.len(),
            cpus: run.is_pinned.then(|| run.cpus.clone()),
            poll: run.poll.name().to_owned(),
            spin_us,
        };
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(runtime);
    }
}
