//! The server's startup configuration, as typed values with units.
//!
//! The caller reads files, flags and environment variables, fills in a [`ServerConfig`], and passes
//! it to `Server::start`. The methods here derive further values from that configuration, such as
//! the memory budgets and the effective request size limit.
//!
//! A *shard* is one thread of the server, with its own connections. A *log shard* also has
//! partitions and a write-ahead log (WAL).

mod addresses;
pub(crate) mod advertised_brokers;
mod cluster;
mod log_shards;
mod process;
mod security;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tailwater_cluster::ClusterConfig;
use tailwater_link::LinkSecrets;
use tailwater_metadata::config::REMOTE_STORAGE_SYSTEM_CONFIG;
use tailwater_security::tls::ServerTls;
use tailwater_shards::{Engine, PollMode, ShardId};
use tailwater_tiered::RemoteConfig;

pub use self::log_shards::{ESTIMATED_IOPS_FILE_NAME, LogShards};
use crate::config::advertised_brokers::host_and_port;
use crate::constants::PRODUCE_OVERHEAD_BYTES;
use crate::memory::plan::MemoryPlan;
use crate::memory::request_memory::large_frames_bytes;
use crate::observability::series_limits::SeriesLimits;

pub(crate) use cluster::CLUSTER_LISTENER;
pub use process::{BrokerAddressObserver, Loggers, ProcessHandles};
pub use security::{FirstUser, OAuth, Sasl, SecurityConfig};
pub use tailwater_security::{Mechanism, Protocol};

/// The Kafka config key for the maximum request size.
const REQUEST_BYTES_MAX: &str = "socket.request.max.bytes";

/// The host and port advertised to clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Advertised {
    /// A hostname or address as it appears in Metadata responses; IPv6 addresses have no brackets.
    pub host: String,
    /// The port; 0 means the bound port.
    pub port: u16,
}

/// Shard-direct routing: each shard listens on its own port and is advertised as a separate broker,
/// so that requests arrive at the shard that owns their partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardDirect {
    /// Shard i listens on this port + i, at the IP address of `listen`; 0 picks any free ports.
    pub port_base: u16,
    /// The advertised address: shard i is at this port + i, or at its bound port if this port is 0.
    /// `None` advertises the bound addresses.
    pub advertise: Option<Advertised>,
}

/// A listener's address and security settings.
#[derive(Debug, Clone, PartialEq)]
pub struct ListenerConfig {
    /// The listener's name in `listeners`, in upper case.
    pub name: String,
    /// The address to bind; port 0 picks any free port.
    pub listen: SocketAddr,
    /// The advertised address. `None` advertises the bound address, which must then not be 0.0.0.0.
    /// Must be `None` with `shard_direct`, which has its own advertised address.
    pub advertise: Option<Advertised>,
    /// Advertises each shard as a separate broker; `None` advertises a single broker. Must be set
    /// on all listeners or none.
    pub shard_direct: Option<ShardDirect>,
    /// TLS settings; `None` for plaintext.
    pub tls: Option<ServerTls>,
    /// SASL settings; `None` if clients do not authenticate with SASL.
    pub sasl: Option<Sasl>,
    /// Whether the listener overrides the global `ssl.keystore.location`.
    pub has_own_keystore: bool,
    /// `ssl.principal.mapping.rules`.
    pub principal_mapping: String,
}

impl ListenerConfig {
    /// Creates a listener without TLS or authentication.
    pub fn plaintext(listen: SocketAddr) -> Self {
        Self {
            name: "PLAINTEXT".to_owned(),
            listen,
            advertise: None,
            shard_direct: None,
            tls: None,
            sasl: None,
            has_own_keystore: false,
            principal_mapping: "DEFAULT".to_owned(),
        }
    }

    /// Returns the listener's security protocol.
    pub fn protocol(&self) -> Protocol {
        Protocol {
            uses_tls: self.tls.is_some(),
            uses_sasl: self.sasl.is_some(),
        }
    }
}

/// Limits on client connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// `max.connections`: the limit across all shards. Further connections are closed immediately.
    pub connections_max: usize,
    /// `max.connections.per.ip`: the limit per client address. Further connections are closed
    /// immediately.
    pub connections_per_ip_max: usize,
    /// `connections.max.idle.ms`: a connection with no request in flight is closed after this time;
    /// a waiting fetch counts as in flight. `None` disables the timeout.
    pub idle_max: Option<Duration>,
    /// `socket.request.max.bytes`: a larger frame closes its connection.
    pub request_bytes_max: usize,
}

impl Default for ConnectionLimits {
    /// Returns Kafka's defaults, except that the number of connections is limited.
    fn default() -> Self {
        Self {
            connections_max: 100_000,
            connections_per_ip_max: usize::MAX,
            idle_max: Some(Duration::from_secs(600)),
            request_bytes_max: 100 * 1024 * 1024,
        }
    }
}

/// The complete configuration of a server.
#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// The listeners; at least one is required.
    pub listeners: Vec<ListenerConfig>,
    /// Authentication and audit settings.
    pub security: SecurityConfig,
    /// The data directory. Created if it does not exist.
    pub data_dir: PathBuf,
    /// Directory of the write-ahead log; `None` is inside the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Directory of the shards' staging buffers, relative to the data directory. A staging buffer
    /// is a memory-mapped file that survives a process crash, so an acks=1 produce can be
    /// acknowledged before the WAL write. With `None`, acks=1 waits for the WAL write.
    pub staging_dir: Option<PathBuf>,
    /// Size of each log shard's write-ahead log, in bytes.
    pub wal_bytes: u64,
    /// The maximum size of one WAL batch in bytes, unless a single record batch is larger.
    pub wal_batch_bytes_max: usize,
    /// The maximum number of concurrent WAL writes per log shard.
    pub wal_in_flight_max: usize,
    /// The size in bytes from which an append is written directly to its segment instead of to the
    /// WAL.
    pub wal_bypass_bytes_min: usize,
    /// Appends are rejected while free disk space is below this many bytes.
    pub disk_reserve_bytes: u64,
    /// Upper limits on the IOPS and bandwidth of the data directory's device.
    pub disk_limits: tailwater_shards::IoLimits,
    /// What determines how many shards own partitions. See [`Self::log_shard_count`].
    pub log_shards: LogShards,
    /// The size limit of the data directory, including the WALs, if it is on tmpfs. `None` on a
    /// disk.
    pub in_memory_bytes: Option<u64>,
    /// The master keys of encryption at rest. `None` stores data unencrypted.
    pub encryption: Option<tailwater_storage::MasterKeys>,
    /// This broker's id.
    pub node_id: i32,
    /// The CPUs to pin shards to, one per shard. The length is the number of shards.
    pub cpus: Vec<usize>,
    /// Whether to pin the shards to `cpus`. Otherwise they may run on any CPU of the process.
    pub is_pinned: bool,
    /// Whether idle shards sleep or busy-poll.
    pub poll: PollMode,
    /// How long the kernel polls the network card before a shard sleeps (NAPI).
    pub napi_busy_poll_us: Option<u32>,
    /// The I/O engine; `None` selects one automatically.
    pub engine: Option<Engine>,
    /// The target p99.9 latency of durable acknowledgements. Background I/O is throttled to meet
    /// it. `None` disables this throttling.
    pub latency_target: Option<Duration>,
    /// Memory for all shards together, in bytes: request frames, write buffers and read caches.
    pub memory_bytes: u64,
    /// Connection limits.
    pub limits: ConnectionLimits,
    /// The limits on the series in `/metrics`.
    pub series_limits: SeriesLimits,
    /// The admin API and the log levels.
    pub process: ProcessHandles,
    /// Kafka broker configs (`num.partitions`, `log.retention.ms`, ...) as text. The `broker` crate
    /// parses and validates them.
    pub broker: BTreeMap<String, String>,
    /// The credentials that links can name, if any. A link mirrors topics from another Kafka
    /// cluster.
    pub link_secrets: Option<std::sync::Arc<dyn LinkSecrets>>,
    /// The node's place in a cluster, or `None` for a standalone broker.
    pub cluster: Option<ClusterConfig>,
    /// The bucket for tiered storage, if any. Its memory is capped at a share of `memory_bytes`,
    /// and its master keys default to `encryption`.
    pub remote: Option<RemoteConfig>,
}

impl ServerConfig {
    /// Returns whether the broker only serves another cluster's bucket (`--read-only`).
    pub fn is_read_only(&self) -> bool {
        self.remote
            .as_ref()
            .is_some_and(|remote| remote.is_read_only)
    }

    /// Returns the broker configs that were set, plus this struct's fields under their Kafka names,
    /// so that DescribeConfigs reports the effective values.
    pub(crate) fn broker_pairs(&self) -> BTreeMap<String, String> {
        let mut pairs = self.broker.clone();
        let mut put = |name: &str, value: String| pairs.insert(name.to_owned(), value);

        for name in ["broker.id", "node.id"] {
            put(name, self.node_id.to_string());
        }
        for name in ["log.dir", "log.dirs"] {
            put(name, self.data_dir.display().to_string());
        }

        if self.poll != PollMode::default() {
            put("shard.poll.mode", self.poll.name().to_owned());
        }
        if let Some(spin) = self.poll.spin() {
            put("shard.spin.us", spin.as_micros().to_string());
        }

        if let Some(remote) = &self.remote {
            put(REMOTE_STORAGE_SYSTEM_CONFIG, "true".to_owned());
            put(
                "remote.log.manager.task.interval.ms",
                remote.task_interval_ms.to_string(),
            );
        }

        if let Some(cluster) = &self.cluster {
            let voters = cluster.voters.iter();
            let voters = voters.map(|voter| format!("{}@{}", voter.node_id, voter.address));
            put(
                "controller.quorum.voters",
                voters.collect::<Vec<_>>().join(","),
            );
        }

        let listeners: Vec<String> = self
            .listeners
            .iter()
            .map(|listener| format!("{}://{}", listener.name, listener.listen))
            .collect();
        put("listeners", listeners.join(","));

        // A shard's memory may cap the request size below the default, so report the effective
        // limit.
        let request_bytes_max = self.request_bytes_max();
        if request_bytes_max < self.limits.request_bytes_max {
            put(REQUEST_BYTES_MAX, request_bytes_max.to_string());
        }

        let advertised_listeners = self.listeners.iter().filter_map(|listener| {
            let Advertised { host, port } = listener.advertise.as_ref()?;
            Some(format!(
                "{}://{}",
                listener.name,
                host_and_port(host, *port)
            ))
        });
        let advertised_listeners = advertised_listeners.collect::<Vec<_>>().join(",");
        // With shard-direct routing, `advertised.listeners` must be present even if empty; each
        // shard supplies its own value.
        if !advertised_listeners.is_empty() || self.has_shard_ports() {
            put("advertised.listeners", advertised_listeners);
        }
        pairs
    }

    /// Returns whether each shard is advertised as a separate broker.
    pub(crate) fn has_shard_ports(&self) -> bool {
        self.listeners
            .iter()
            .any(|listener| listener.shard_direct.is_some())
    }

    /// Returns the division of `memory_bytes` into equal budgets for each shard.
    pub(crate) fn memory_plan(&self) -> MemoryPlan {
        let plan = match self.cluster {
            Some(_) => MemoryPlan::for_cluster_node(self.memory_bytes, self.cpus.len()),
            None => MemoryPlan::new(self.memory_bytes, self.cpus.len()),
        };
        match self.remote {
            Some(_) => plan.with_remote_storage(self.memory_bytes),
            None => plan,
        }
    }

    /// Returns the budgets of one shard. Unlike [`Self::memory_plan`], this gives the memory for
    /// partitions to the log shards.
    pub(crate) fn memory_plan_of(&self, shard: ShardId) -> MemoryPlan {
        self.memory_plan().for_shard(shard, self.log_shard_count())
    }

    /// Returns a shard's configuration of tiered storage.
    pub(crate) fn shard_remote_config(&self, shard: ShardId) -> Option<RemoteConfig> {
        let remote = self.remote.clone()?;
        let planned_bytes = self.memory_plan_of(shard).remote_bytes;
        let planned_bytes = usize::try_from(planned_bytes).unwrap_or(usize::MAX);
        Some(RemoteConfig {
            memory_bytes: remote.memory_bytes.min(planned_bytes),
            keys: remote.keys.or_else(|| self.encryption.clone()),
            ..remote
        })
    }

    /// Returns the maximum request size: the configured value, capped by a shard's memory pool for
    /// large frames.
    pub(crate) fn request_bytes_max(&self) -> usize {
        self.limits.request_bytes_max.min(self.frame_memory_bytes())
    }

    /// Returns the size of the largest batch whose Produce request fits in a shard's memory pool
    /// for large requests.
    pub(crate) fn batch_bytes_max(&self) -> usize {
        self.frame_memory_bytes() - PRODUCE_OVERHEAD_BYTES
    }

    /// Returns the size of a shard's memory pool for the bytes of large requests. A request must
    /// fit in that pool as a whole.
    fn frame_memory_bytes(&self) -> usize {
        let bytes = large_frames_bytes(self.memory_plan().requests_bytes);
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Logs a warning if `socket.request.max.bytes` was set above what a shard's memory allows.
    pub(crate) fn warn_if_request_bytes_clamped(&self) {
        let value = self.limits.request_bytes_max;
        let limit = self.request_bytes_max();
        if self.broker.contains_key(REQUEST_BYTES_MAX) && value > limit {
            tracing::warn!(
                key = REQUEST_BYTES_MAX,
                value,
                limit,
                "request size limit clamped; raise --memory or lower --shards for larger requests"
            );
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn config(memory_bytes: u64, requested: Option<usize>) -> ServerConfig {
        let mut config = ServerConfig {
            link_secrets: None,
            remote: None,
            cluster: None,
            listeners: vec![ListenerConfig::plaintext(([127, 0, 0, 1], 0).into())],
            security: SecurityConfig::default(),
            data_dir: PathBuf::new(),
            wal_dir: None,
            staging_dir: None,
            wal_bytes: 0,
            wal_batch_bytes_max: 512 << 10,
            wal_in_flight_max: 2,
            wal_bypass_bytes_min: 96 << 10,
            disk_reserve_bytes: 0,
            in_memory_bytes: None,
            encryption: None,
            node_id: 1,
            cpus: vec![0, 1],
            is_pinned: true,
            poll: PollMode::Park,
            napi_busy_poll_us: None,
            engine: None,
            latency_target: None,
            disk_limits: Default::default(),
            log_shards: LogShards::All,
            memory_bytes,
            limits: ConnectionLimits::default(),
            series_limits: SeriesLimits::default(),
            process: ProcessHandles::default(),
            broker: BTreeMap::new(),
        };
        if let Some(requested) = requested {
            config.limits.request_bytes_max = requested;
            config
                .broker
                .insert(REQUEST_BYTES_MAX.to_owned(), requested.to_string());
        }
        config
    }

    #[test]
    fn described_request_size_reflects_memory_limit() {
        let small = config(64 << 20, None);
        let described = small.broker_pairs();
        assert_eq!(
            described.get(REQUEST_BYTES_MAX),
            Some(&(7 << 20).to_string())
        );
        let large = config(4 << 30, None);
        assert_eq!(large.broker_pairs().get(REQUEST_BYTES_MAX), None);
        assert_eq!(large.request_bytes_max(), 100 << 20);
    }

    #[test]
    fn a_request_size_above_what_memory_allows_is_clamped() {
        let config = config(64 << 20, Some(8 << 20));
        assert_eq!(config.request_bytes_max(), 7 << 20);
        let described = config.broker_pairs();
        assert_eq!(
            described.get(REQUEST_BYTES_MAX),
            Some(&(7 << 20).to_string())
        );
    }
}
