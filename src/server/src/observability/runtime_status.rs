//! The engine, shards, CPUs and poll mode that a server reports to clients and in its metrics.

use std::sync::{Arc, OnceLock};

use tailwater_client::BrokerRuntime;
use tailwater_shards::{Engine, PollStatus, RunConfig, Running};

/// The one source of a server's [`BrokerRuntime`]. Clones share the value.
///
/// The poll mode can change, so readers call [`RuntimeStatus::current`] for each request or scrape.
#[derive(Clone, Debug, Default)]
pub struct RuntimeStatus(Arc<OnceLock<StartedShards>>);

/// What is known about the shards once they run.
#[derive(Debug)]
struct StartedShards {
    engine: Engine,
    config: RunConfig,
    poll: PollStatus,
}

impl RuntimeStatus {
    /// Returns the present values, or `None` until the engine has been selected.
    pub fn current(&self) -> Option<BrokerRuntime> {
        let shards = self.0.get()?;
        let config = &shards.config;
        let poll = shards.poll.mode();
        Some(BrokerRuntime {
            engine: shards.engine.name().to_owned(),
            shards: config.cpus.len(),
            cpus: config.is_pinned.then(|| config.cpus.clone()),
            poll: poll.name().to_owned(),
            spin_us: poll.spin().map(|spin| spin.as_micros() as u64),
        })
    }

    /// Records the shards that have been started with `config`.
    pub(crate) fn set(&self, running: &Running, config: RunConfig) {
        self.0.get_or_init(|| StartedShards {
            engine: running.engine(),
            config,
            poll: running.metrics().poll.clone(),
        });
    }
}
