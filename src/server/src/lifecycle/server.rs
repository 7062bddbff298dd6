//! The public API for starting, inspecting and stopping a server.
//!
//! [`Server::start`] creates the data directories, starts one thread (*shard*) per configured CPU,
//! and blocks until shard 0 reports the outcome of startup. It returns a [`RunningServer`], which
//! has the bound addresses, the handles for metrics, and the trigger for shutdown.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tailwater_cluster::Voter;
use tailwater_link::Links;
use tailwater_shards::{
    Counters, Engine, Failure, PollMode, RunConfig, Running, ShardMetrics, Shutdown, TmpfsQuota,
};
use tailwater_storage::StorageConfig;

use crate::config::advertised_brokers::Identity;
use crate::config::{Protocol, ServerConfig};
use crate::error::{ServeError, StartError};
use crate::lifecycle::cluster_node::NodeStatus;
use crate::lifecycle::server_context::ServerContext;
use crate::lifecycle::staging_probe;
use crate::memory::plan::MemoryPlan;
use crate::observability::metrics_collector::MetricsCollector;
use crate::observability::runtime_status::RuntimeStatus;
use crate::observability::shard_query::ShardQueries;
use crate::observability::wait_reason::WaitReason;
use crate::security::AdminLogins;

/// The longest that an embedded server waits for a restore. Its caller cannot interrupt the wait.
const EMBEDDED_STARTUP_WAIT_MAX: Duration = Duration::from_secs(10);

/// The entry point for starting a server.
#[derive(Debug)]
pub struct Server;

impl Server {
    /// Recovers the data directory, starts the shards and opens the listeners. Clients can connect
    /// once this returns. A cluster node does not wait for other nodes, and serves clients only
    /// once it has joined them.
    ///
    /// If the data directory is empty and the bucket may have a backup, this blocks until the
    /// cluster has been restored; see [`ProcessHandles`](crate::ProcessHandles).
    ///
    /// # Errors
    /// Startup failed before any request was served.
    pub fn start(config: ServerConfig) -> Result<RunningServer, StartError> {
        let run = RunConfig::new(config.cpus.clone());
        Self::start_with(config, run)
    }

    /// Like [`Server::start`], in a process that belongs to another program; see
    /// [`RunConfig::is_embedded`].
    ///
    /// # Errors
    /// Startup failed before any request was served.
    pub fn start_embedded(mut config: ServerConfig) -> Result<RunningServer, StartError> {
        config.process.startup_wait_max = Some(EMBEDDED_STARTUP_WAIT_MAX);
        let run = RunConfig {
            is_embedded: true,
            ..RunConfig::new(config.cpus.clone())
        };
        Self::start_with(config, run)
    }

    /// Starts the shards' threads, and blocks until shard 0 reports the outcome of startup.
    fn start_with(
        mut config: ServerConfig,
        mut run: RunConfig,
    ) -> Result<RunningServer, StartError> {
        // Fall back to acknowledging acks=1 after the WAL write if the memory-mapped staging
        // buffers cannot be created.
        staging_probe::disable_if_unavailable(&mut config);
        run.is_pinned = config.is_pinned;
        run.engine = config.engine;
        run.napi_busy_poll_us = config.napi_busy_poll_us;
        run.poll = config.poll;

        // A data directory on tmpfs gets a size limit, part of which is set aside for the WALs. A
        // directory on a disk is instead probed for direct I/O when the shards start.
        let directories = Directories::make(&config)?;
        run.tmpfs = config.in_memory_bytes.map(|bytes_max| TmpfsQuota {
            dir: config.data_dir.clone(),
            bytes_max,
            reserved_dir: StorageConfig::new(&config.data_dir).wal_path(),
            reserved_bytes: config.wal_bytes.saturating_mul(config.cpus.len() as u64),
        });
        if run.tmpfs.is_none() {
            run.probe_dirs = directories.all.clone();
        }

        // Take the handles that outlive startup before the context moves into the shards.
        let runtime = RuntimeStatus::default();
        config.process.runtime = runtime.clone();
        let (context, started) = ServerContext::new(config)?;
        let shutdown = context.shutdown();
        let shard_queries = context.shard_queries.clone();
        let admin_logins = context.admin_logins.clone();
        let metrics_collector = MetricsCollector::new(
            &context.config,
            context.metrics_queries.clone(),
            Arc::clone(&context.buckets),
        );
        let links = context.links.clone();
        let node_status = context.node_status();
        let in_sync_wait = context.config.process.in_sync_wait.clone();

        let main = move |me| Arc::clone(&context).run(me);
        let running = tailwater_shards::run(run.clone(), main).map_err(|error| {
            let mut message = error.to_string();
            if error.is_engine_specific() {
                message += &format!("; to enable the engine: {}", error.remedy());
            }
            StartError::Engine(message)
        })?;
        runtime.set(&running, run);

        // The channel disconnects without a result if shard 0 exits.
        match started.recv() {
            Ok(Ok(info)) => {
                directories.keep();
                Ok(RunningServer {
                    info,
                    shutdown,
                    shard_queries,
                    admin_logins,
                    metrics_collector,
                    links,
                    node_status,
                    in_sync_wait,
                    runtime,
                    running,
                })
            }
            Ok(Err(error)) => {
                shutdown.trigger();
                // The startup error is more informative than the shards' exit status.
                let _ended = running.join();
                Err(error)
            }
            Err(_) => {
                shutdown.trigger();
                let ended = running.join().err().map(|error| error.to_string());
                Err(StartError::Engine(ended.unwrap_or_else(|| {
                    "shard 0 exited during startup".to_owned()
                })))
            }
        }
    }
}

/// The data and WAL directories. If startup fails, the directories that startup created are removed
/// again, provided that they are empty.
struct Directories {
    all: Vec<PathBuf>,
    /// The directories that did not exist before.
    created: Vec<PathBuf>,
}

#[expect(clippy::disallowed_methods, reason = "runs before the shards start")]
impl Directories {
    /// Creates the directories that are missing.
    fn make(config: &ServerConfig) -> Result<Self, StartError> {
        let mut directories = Self {
            all: Vec::new(),
            created: Vec::new(),
        };
        for dir in std::iter::once(&config.data_dir).chain(&config.wal_dir) {
            if !dir.exists() {
                std::fs::create_dir_all(dir).map_err(|error| {
                    StartError::Storage(format!(
                        "cannot create directory {}: {error}",
                        dir.display()
                    ))
                })?;
                directories.created.push(dir.clone());
            }
            directories.all.push(dir.clone());
        }
        Ok(directories)
    }

    /// Keeps the directories, because startup has succeeded.
    fn keep(mut self) {
        self.created.clear();
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "runs after the shards have stopped"
)]
impl Drop for Directories {
    fn drop(&mut self) {
        for dir in &self.created {
            // A non-empty directory is kept.
            let _removed = std::fs::remove_dir(dir);
        }
    }
}

/// A shard that is advertised as a separate broker.
#[derive(Debug, Clone)]
pub struct ShardInfo {
    /// The broker ID.
    pub id: i32,
    /// The bound address, with its actual port.
    pub addr: SocketAddr,
    /// The advertised `host:port`.
    pub advertised: String,
}

/// A bound listener.
#[derive(Debug, Clone)]
pub struct ListenerInfo {
    /// The listener's name.
    pub name: String,
    /// The security protocol.
    pub protocol: Protocol,
    /// The bound address, with its actual port.
    pub addr: SocketAddr,
    /// The advertised `host:port`; `None` if the shards' addresses are advertised instead.
    pub advertised: Option<String>,
    /// The shards' own ports, in shard order. Empty without shard-direct routing.
    pub shards: Vec<ShardInfo>,
}

/// A description of a cluster node.
#[derive(Debug, Clone)]
pub struct ClusterInfo {
    /// The node ID.
    pub node_id: i32,
    /// `broker.rack`.
    pub rack: Option<String>,
    /// The cluster listener.
    pub listener: ListenerInfo,
    /// The configured voters.
    pub voters: Vec<Voter>,
}

/// A description of the started server, for the startup banner.
#[derive(Debug, Clone)]
pub struct StartInfo {
    /// The bound listeners.
    pub listeners: Vec<ListenerInfo>,
    /// The CPU of each shard, in shard order.
    pub cpus: Vec<usize>,
    /// Whether the shards are pinned. If not, only the length of `cpus` has a meaning.
    pub is_pinned: bool,
    /// The number of shards that own partitions and write a WAL.
    pub log_shard_count: u16,
    /// What has determined `log_shard_count`.
    pub log_shards: crate::LogShards,
    /// Whether idle shards sleep or busy-poll.
    pub poll: PollMode,
    /// How long the kernel polls the network card before a shard sleeps.
    pub napi_busy_poll_us: Option<u32>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The size limit of the data directory, if it is on tmpfs.
    pub in_memory_bytes: Option<u64>,
    /// Whether files and objects are encrypted.
    pub is_encrypted: bool,
    /// The bucket's URL, if there is one.
    pub remote_url: Option<String>,
    /// The cluster ID in Kafka's 22-character format; `None` on a node that has not yet joined a
    /// cluster.
    pub cluster_id: Option<String>,
    /// The node's place in its cluster; `None` for a standalone broker.
    pub cluster: Option<ClusterInfo>,
    /// A description of the staging buffers, or of their absence. These memory-mapped files let an
    /// acks=1 produce be acknowledged before the WAL write.
    pub staging: String,
    /// The division of the memory budget.
    pub memory: MemoryPlan,
    /// A summary of recovery, in one or a few lines.
    pub recovery: String,
}

impl StartInfo {
    /// Describes a server from its bound addresses. `shards_with_staging` is the number of shards
    /// that have a staging buffer.
    pub(crate) fn new(
        config: &ServerConfig,
        addrs: &[SocketAddr],
        shard_addrs: &[Vec<SocketAddr>],
        identities: &[Identity],
        shards_with_staging: u16,
        recovery: String,
    ) -> Self {
        // `addrs`, `identities` and each shard's addresses are all in the order of the listeners.
        let mut listeners = Vec::new();
        for (index, (addr, identity)) in addrs.iter().zip(identities).enumerate() {
            let listener = config
                .listeners
                .get(index)
                .expect("each address belongs to a listener");

            let shard_ports = shard_addrs.iter().filter_map(|shard| shard.get(index));
            let mut shards = Vec::new();
            for (node, shard_addr) in identity.nodes().iter().zip(shard_ports) {
                shards.push(ShardInfo {
                    id: node.id,
                    addr: *shard_addr,
                    advertised: node.address(),
                });
            }

            listeners.push(ListenerInfo {
                name: listener.name.clone(),
                protocol: listener.protocol(),
                addr: *addr,
                advertised: listener
                    .shard_direct
                    .is_none()
                    .then(|| identity.first_broker().address()),
                shards,
            });
        }

        let identity = identities.first().expect("there is a listener");
        Self {
            listeners,
            cpus: config.cpus.clone(),
            is_pinned: config.is_pinned,
            log_shard_count: config.log_shard_count(),
            log_shards: config.log_shards,
            poll: config.poll,
            napi_busy_poll_us: config.napi_busy_poll_us,
            data_dir: config.data_dir.clone(),
            in_memory_bytes: config.in_memory_bytes,
            is_encrypted: config.encryption.is_some(),
            remote_url: config.remote.as_ref().map(|remote| remote.url.clone()),
            cluster_id: Some(identity.cluster_id.to_string()),
            cluster: None,
            staging: staging_probe::summary(config, shards_with_staging),
            memory: config.memory_plan(),
            recovery,
        }
    }
}

/// A handle to a running server.
#[derive(Debug)]
pub struct RunningServer {
    info: StartInfo,
    shutdown: Shutdown,
    shard_queries: ShardQueries,
    admin_logins: AdminLogins,
    metrics_collector: MetricsCollector,
    links: Arc<Links>,
    node_status: Option<Arc<NodeStatus>>,
    in_sync_wait: WaitReason,
    runtime: RuntimeStatus,
    running: Running,
}

impl RunningServer {
    /// Returns the first listener's bound address, with its actual port.
    pub fn addr(&self) -> SocketAddr {
        let first = self.info.listeners.first();
        first.expect("there is a listener").addr
    }

    /// Returns the description of the started server.
    pub fn info(&self) -> &StartInfo {
        &self.info
    }

    /// Returns the I/O engine in use.
    pub fn engine(&self) -> Engine {
        self.running.engine()
    }

    /// Returns the handle that reports the present engine, shards, CPUs and poll mode.
    pub fn runtime(&self) -> RuntimeStatus {
        self.runtime.clone()
    }

    /// Returns the engines that automatic selection passed over, in order of preference.
    pub fn skipped_engines(&self) -> &[tailwater_shards::SkippedEngine] {
        self.running.skipped_engines()
    }

    /// Returns a shutdown trigger that any thread can use. Once triggered, the server stops
    /// accepting, finishes in-flight requests, checkpoints and exits, within a second. A cluster
    /// node first hands its leaderships to other nodes, which may take a few seconds more.
    pub fn shutdown_handle(&self) -> Shutdown {
        self.shutdown.clone()
    }

    /// Returns the queries that list connections and partitions.
    pub fn shard_queries(&self) -> ShardQueries {
        self.shard_queries.clone()
    }

    /// Returns the handle that checks the Kafka users who call the admin API.
    pub fn admin_logins(&self) -> AdminLogins {
        self.admin_logins.clone()
    }

    /// Returns a new collector of the metrics of topics, partitions, groups, errors, memory and
    /// disk.
    pub fn metrics_collector(&self) -> MetricsCollector {
        self.metrics_collector.clone()
    }

    /// Returns the state of the links, which mirror topics from other Kafka clusters.
    pub fn links(&self) -> Arc<Links> {
        self.links.clone()
    }

    /// Returns the status of a cluster node, or `None` for a standalone broker.
    pub fn node_status(&self) -> Option<Arc<NodeStatus>> {
        self.node_status.clone()
    }

    /// Returns the handle that tells why the server could not yet take over from another node. It
    /// is meaningful while the server is ready.
    pub fn in_sync_wait(&self) -> WaitReason {
        self.in_sync_wait.clone()
    }

    /// Returns the handle that reports a fatal error or a panic, if the server is embedded.
    pub fn failure(&self) -> Option<Failure> {
        self.running.failure()
    }

    /// Returns the shards' counters, which stay readable after shutdown.
    pub fn counters(&self) -> Counters {
        self.running.counters()
    }

    /// Returns all metrics of the shards, including the counters.
    pub fn metrics(&self) -> ShardMetrics {
        self.running.metrics()
    }

    /// Waits until the server has stopped.
    ///
    /// # Errors
    /// A shard exited unexpectedly, or the node could not continue in its cluster.
    pub fn join(self) -> Result<(), ServeError> {
        self.running
            .join()
            .map_err(|error| ServeError::Shard(error.to_string()))?;
        let failure = self.node_status.as_deref().and_then(NodeStatus::failure);
        failure.map_or(Ok(()), |reason| Err(ServeError::Cluster(reason.to_owned())))
    }
}
