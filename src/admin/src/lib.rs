//! The broker's admin HTTP API: metrics, health checks and latency breakdowns. Also the
//! OpenTelemetry exporter.
//!
//! The broker calls [`Admin::start`] before it recovers its data, and then reports its progress
//! through a [`StatusHandle`].
//!
//! The API runs tokio and axum on one unpinned thread, never on a *shard*, which is one of the
//! broker's per-CPU threads. It reads atomics that the shards write, and its thread has lower
//! priority than the shards in case they occupy every CPU. The API is read-only, and must not
//! depend on how requests are served or data is stored.
//!
//! See `limits` for the protection against hostile clients. Beyond `limits::CONNECTIONS_MAX` a
//! connection of the busiest host is evicted. A request that is too slow or too large closes its
//! connection, and every connection has a maximum lifetime. Only one rendered metrics page is
//! cached between requests.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the admin server has its own thread, clock and sockets, outside the shards"
)]

mod auth;
mod baseline;
mod broker_state;
mod budget;
mod connections;
mod diagnosis;
mod history;
mod host;
mod http;
mod latency;
mod limits;
mod metric_family;
mod metrics;
mod node;
mod otlp;
mod page;
mod pressure;
mod process;
mod rates;
mod selection;
mod shortage;
mod slow;
#[cfg(test)]
mod tests;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::thread::JoinHandle;

use tailwater_shards::ShardMetrics;
use tokio::sync::Notify;

pub use auth::AdminAuth;
use broker_state::BrokerState;
pub use broker_state::{BrokerViews, LoginCheck};
pub use host::Volume;
pub use metric_family::{MetricFamily, SampleValue};
pub use node::{Diagnostics, NodeDescription};
pub use otlp::{OtlpConfig, OtlpExporter};

/// Whether this is an optimized build. The latency reports and the metric `tailwater_info` include
/// it, because the latencies of a debug build are not representative.
const IS_OPTIMIZED: bool = !cfg!(debug_assertions);

/// A running admin HTTP server.
#[derive(Debug)]
pub struct Admin {
    addr: SocketAddr,
    thread: AdminThread,
}

/// The thread that samples the broker's state and serves the admin API.
#[derive(Debug)]
pub struct AdminThread {
    state: Arc<BrokerState>,
    stop: Arc<Notify>,
    thread: Option<JoinHandle<()>>,
}

/// A handle through which the broker reports its state to the admin server. `Clone` and `Send`.
#[derive(Debug, Clone)]
pub struct StatusHandle {
    state: Arc<BrokerState>,
}

impl StatusHandle {
    /// Marks the broker as serving clients, and provides its shards' metrics. `log_shards` is the
    /// number of shards that own partitions and write a WAL.
    pub fn set_serving(&self, metrics: ShardMetrics, log_shards: u16) {
        self.state.set_serving(metrics, log_shards);
    }

    /// Provides the callback that tells `/readyz` what the startup waits for. The callback must not
    /// block. Only the first call has an effect.
    pub fn set_startup_wait(&self, reason: impl Fn() -> Option<String> + Send + Sync + 'static) {
        let wait = broker_state::StartupWait(Box::new(reason));
        let _first = self.state.startup_wait.set(wait);
    }

    /// Provides the callbacks that list connections, partitions and mirror topics.
    pub fn set_views(&self, views: BrokerViews) {
        self.state.set_views(views);
    }

    /// Provides the block devices that hold the broker's files, whose statistics and limits the
    /// diagnosis reads. Only the first call has an effect.
    pub fn set_volumes(&self, volumes: Vec<Volume>) {
        let _first = self.state.volumes.set(volumes);
    }

    /// Provides the broker's identity and diagnostics. Only the first call has an effect.
    pub fn set_node(&self, node: NodeDescription) {
        let _first = self.state.node.set(node);
    }

    /// Sets the URL of the web console, which the index page shows. Only the first call has an
    /// effect.
    pub fn set_console_url(&self, url: String) {
        let _first = self.state.console_url.set(url);
    }

    /// Marks the broker as shutting down, so that it is no longer ready.
    pub fn set_stopping(&self) {
        self.state.set_stopping();
    }
}

impl Admin {
    /// Starts the server. `/readyz` reports that the broker is not ready until it is marked as
    /// serving. `version` is reported as the broker's version, and `auth` authenticates the
    /// clients.
    ///
    /// # Errors
    /// The address cannot be bound, or the thread cannot be spawned.
    pub fn start(listen: SocketAddr, version: &'static str, auth: AdminAuth) -> io::Result<Self> {
        let listener = TcpListener::bind(listen)?;
        listener.set_nonblocking(true)?;
        let addr = listener.local_addr()?;
        let thread = AdminThread::start(Some((listener, auth)), version)?;
        Ok(Self { addr, thread })
    }

    /// Returns the bound address, with the actual port.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns the handle for reporting the broker's state.
    pub fn status(&self) -> StatusHandle {
        self.thread.status()
    }
}

impl AdminThread {
    /// Starts the thread without the admin API, for a broker whose metrics are only read by an
    /// [`OtlpExporter`].
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub fn without_listener(version: &'static str) -> io::Result<Self> {
        Self::start(None, version)
    }

    fn start(
        listener: Option<(TcpListener, AdminAuth)>,
        version: &'static str,
    ) -> io::Result<Self> {
        let state = Arc::new(BrokerState::new(version));
        let stop = Arc::new(Notify::new());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .enable_time()
            .build()?;

        let serving = http::serve(listener, Arc::clone(&state), Arc::clone(&stop));
        let thread = std::thread::Builder::new()
            .name("admin".to_owned())
            .spawn(move || {
                if let Err(error) = tailwater_shards::lower_thread_priority() {
                    tracing::warn!("cannot lower the priority of the admin thread: {error}");
                }
                if let Err(error) = runtime.block_on(serving) {
                    tracing::error!("admin API server failed: {error}");
                }
            })?;
        Ok(Self {
            state,
            stop,
            thread: Some(thread),
        })
    }

    /// Returns the handle for reporting the broker's state.
    pub fn status(&self) -> StatusHandle {
        StatusHandle {
            state: Arc::clone(&self.state),
        }
    }
}

impl Drop for AdminThread {
    /// Stops the listener, its connections and its thread.
    fn drop(&mut self) {
        self.stop.notify_one();
        if let Some(thread) = self.thread.take() {
            // Ignore the join error: if the admin thread panicked, the panic has already been
            // printed.
            drop(thread.join());
        }
    }
}
