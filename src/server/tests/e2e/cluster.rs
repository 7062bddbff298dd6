//! Runs one server in the deterministic simulator, for the end-to-end tests.
//!
//! A test starts a [`Cluster`] with [`config`], and runs its requests with [`Cluster::client`]. The
//! network, the disk and the clock are simulated, and advance only while the test runs the
//! simulation. `stop` and `kill` return the simulation, so that a test can restart the server on
//! the same disk.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;

use tailwater_server::{
    ConnectionLimits, PollMode, ServerConfig, ServerContext, StartError, StartInfo,
};
use tailwater_shards::Shutdown;
use tailwater_shards::sim::{Process, Simulation};

use crate::client::Client;

/// Returns the server's bootstrap address.
pub(crate) fn addr() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 9092))
}

/// Returns the configuration of a small server with `shards` shards. Every topic uses all of them,
/// so that requests span shards.
pub(crate) fn config(shards: usize) -> ServerConfig {
    ServerConfig {
        cluster: None,
        listeners: vec![tailwater_server::ListenerConfig::plaintext(addr())],
        security: tailwater_server::SecurityConfig::default(),
        data_dir: "/data".into(),
        wal_dir: None,
        staging_dir: None,
        wal_bytes: 64 << 20,
        wal_batch_bytes_max: 512 << 10,
        wal_in_flight_max: 2,
        wal_bypass_bytes_min: 96 << 10,
        disk_reserve_bytes: 1 << 20,
        in_memory_bytes: None,
        encryption: None,
        node_id: 1,
        cpus: (0..shards).collect(),
        is_pinned: true,
        poll: PollMode::Park,
        napi_busy_poll_us: None,
        engine: None,
        latency_target: None,
        disk_limits: Default::default(),
        log_shards: tailwater_server::LogShards::All,
        memory_bytes: 128 << 20,
        limits: ConnectionLimits::default(),
        series_limits: tailwater_server::SeriesLimits::default(),
        process: tailwater_server::ProcessHandles::default(),
        broker: BTreeMap::from([("log.shard.width".to_owned(), "1024".to_owned())]),
        link_secrets: None,
        remote: None,
    }
}

/// A server that has started, or is about to.
pub(crate) struct Cluster {
    pub(crate) simulation: Simulation,
    pub(crate) process: Process,
    shutdown: Shutdown,
    started: Receiver<Result<StartInfo, StartError>>,
}

impl Cluster {
    /// Starts a server on an empty disk.
    pub(crate) fn start(seed: u64, config: ServerConfig) -> Self {
        Self::start_on(Simulation::new(seed), config)
    }

    /// Starts a server in an existing simulation, keeping its disk contents.
    pub(crate) fn start_on(simulation: Simulation, config: ServerConfig) -> Self {
        let mut cluster = Self::boot(simulation, config);
        cluster.wait_for_start().expect("the server starts");
        cluster
    }

    /// Boots a server without waiting for startup to succeed.
    pub(crate) fn boot(simulation: Simulation, config: ServerConfig) -> Self {
        Self::boot_with(simulation, config, |_| {})
    }

    /// Like [`Cluster::boot`], but calls `prepare` before the shards start.
    pub(crate) fn boot_with(
        mut simulation: Simulation,
        config: ServerConfig,
        prepare: impl FnOnce(&ServerContext),
    ) -> Self {
        let shards = u16::try_from(config.cpus.len()).unwrap();
        let (program, started) = ServerContext::new(config).unwrap();
        prepare(&program);
        let shutdown = program.shutdown();
        let process = simulation.boot(shards, move |me| Arc::clone(&program).run(me));
        Self {
            simulation,
            process,
            shutdown,
            started,
        }
    }

    /// Runs the simulation until startup succeeds or fails.
    pub(crate) fn wait_for_start(&mut self) -> Result<StartInfo, StartError> {
        loop {
            match self.started.try_recv() {
                Ok(outcome) => return outcome,
                Err(TryRecvError::Empty) => self.simulation.run_for(Duration::from_millis(1)),
                Err(TryRecvError::Disconnected) => {
                    panic!("the server exited without a startup result")
                }
            }
        }
    }

    /// Runs a client to completion.
    pub(crate) fn client<T: 'static, F: Future<Output = T> + 'static>(
        &mut self,
        body: impl FnOnce(Client) -> F + 'static,
    ) -> T {
        let task = self
            .simulation
            .spawn("client", async move { body(Client::connect().await).await });
        self.simulation.run_until_done(&task)
    }

    /// Returns the server's shutdown handle.
    pub(crate) fn shutdown(&self) -> Shutdown {
        self.shutdown.clone()
    }

    /// Shuts the server down gracefully. Returns the simulation and the simulated time that
    /// shutdown took.
    pub(crate) fn stop(mut self) -> (Simulation, Duration) {
        let before = self.simulation.now();
        self.shutdown.trigger();
        self.simulation.run_until_ended(self.process);
        let took = self.simulation.now() - before;
        (self.simulation, took)
    }

    /// Kills the server, like `kill -9`.
    pub(crate) fn kill(mut self) -> Simulation {
        self.simulation.kill(self.process);
        self.simulation
    }
}

/// Mutable state shared between the tasks of one simulation.
pub(crate) type Cell<T> = Rc<RefCell<T>>;
