//! What a server is told at its start: plain values, every one typed and with its unit.
//!
//! Reading files, flags and environment is the program's business, not this crate's.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tailwater_security::tls::{Secret, ServerTls};
use tailwater_shadow::ShadowConfig;
use tailwater_shards::{Engine, Poll};

use crate::identity::host_and_port;
use crate::memory::MemoryPlan;
use crate::request_memory::large_frames_bytes;
use crate::security::{FirstUser, Protocol, Sasl};

/// Kafka's name for the largest frame.
const REQUEST_BYTES_MAX: &str = "socket.request.max.bytes";

/// Host and port that clients are told to connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Advertised {
    /// A name or an address, as it appears in Metadata: an IPv6 address without brackets.
    pub host: String,
    /// The port; 0 means the one that is listened on.
    pub port: u16,
}

/// Shard-direct routing: each shard listens on a port of its own and is told to clients as a broker
/// of its own, so that a request comes where its partition is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardDirect {
    /// Shard i listens on this port + i, at the address of `listen`; 0 takes any free ones.
    pub port_base: u16,
    /// What clients are told: shard i is at this port + i, or with port 0 at the one it listens on.
    /// `None` is the addresses listened on.
    pub advertise: Option<Advertised>,
}

/// An address to accept clients on, and what is asked of them there.
#[derive(Debug, Clone, PartialEq)]
pub struct ListenerConfig {
    /// Its name as `listeners` has it, in upper case.
    pub name: String,
    /// The address; port 0 takes any free one.
    pub listen: SocketAddr,
    /// What clients are told; `None` is the address listened on, which must then be one that
    /// clients can connect to: not 0.0.0.0. Refused with `shard_direct`, which says it itself.
    pub advertise: Option<Advertised>,
    /// Each shard as a broker of its own; `None` is one broker for all. The same for all listeners.
    pub shard_direct: Option<ShardDirect>,
    /// How connections are encrypted, if they are.
    pub tls: Option<ServerTls>,
    /// How clients log in, if they have to.
    pub sasl: Option<Sasl>,
    /// Whether its certificate is its own, and not what `ssl.keystore.location` names for all listeners.
    pub has_own_keystore: bool,
    /// `ssl.principal.mapping.rules`.
    pub principal_mapping: String,
}

impl ListenerConfig {
    /// One that lets everybody in, unencrypted.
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

    /// What it speaks.
    pub fn protocol(&self) -> Protocol {
        Protocol {
            encrypts: self.tls.is_some(),
            logs_in: self.sasl.is_some(),
        }
    }
}

/// The user that the operators' console is, where clients have to log in.
pub const CONSOLE_USER: &str = "tailwater-console";

/// What is the same for all listeners of who comes in.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SecurityConfig {
    /// `delegation.token.secret.key`.
    pub token_secret: Option<Secret>,
    /// Who can log in from the first start on.
    pub first_user: Option<FirstUser>,
    /// Where the audit log is written: a file, or `topic:NAME`.
    pub audit_log: Option<String>,
    /// What [`CONSOLE_USER`] logs in with, from this machine only. Made anew for each process.
    pub console: Option<Secret>,
}

/// Bounds on what connections may cost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// `max.connections`: connections over all shards. One more is closed at once.
    pub connections_max: usize,
    /// `max.connections.per.ip`: connections of one address. One more is closed at once.
    pub connections_per_ip_max: usize,
    /// `connections.max.idle.ms`: a connection with nothing in flight is closed after this
    /// long; a parked fetch is in flight. `None` never closes.
    pub idle_max: Option<Duration>,
    /// `socket.request.max.bytes`: a larger frame closes its connection.
    pub request_bytes_max: usize,
}

impl Default for ConnectionLimits {
    /// Kafka's defaults, except that the number of connections is bounded.
    fn default() -> Self {
        Self {
            connections_max: 100_000,
            connections_per_ip_max: usize::MAX,
            idle_max: Some(Duration::from_secs(600)),
            request_bytes_max: 100 * 1024 * 1024,
        }
    }
}

/// Everything a server needs to know.
#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// Where clients are accepted: one at least.
    pub listeners: Vec<ListenerConfig>,
    /// Who comes in.
    pub security: SecurityConfig,
    /// Directory of the log. Made if it does not exist.
    pub data_dir: PathBuf,
    /// Directory of the write-ahead log; `None` is inside the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Directory of the shards' staging rings, from the data directory; `None`: acks=1 waits for its write.
    pub staging_dir: Option<PathBuf>,
    /// Size of each shard's write-ahead log, in bytes.
    pub wal_bytes: u64,
    /// The most that one commit holds, in bytes, unless one batch is larger.
    pub commit_bytes_max: usize,
    /// Commits of one shard that are on their way to the disk at once.
    pub commits_in_flight_max: usize,
    /// Free bytes kept on the disk: below it appends are refused.
    pub disk_reserve_bytes: u64,
    /// This broker's id.
    pub node_id: i32,
    /// The cores to pin shards to, one a shard; their number is the number of shards.
    pub cpus: Vec<usize>,
    /// How shards wait.
    pub poll: Poll,
    /// What the shards run on.
    pub engine: Option<Engine>,
    /// 99.9 of a hundred durable acknowledgements are to take no longer: the background gives way for it.
    /// `None` leaves the background what it may always have.
    pub latency_target: Option<Duration>,
    /// Memory for all shards together, in bytes: request frames, write buffers and read caches.
    pub memory_bytes: u64,
    /// Bounds on connections.
    pub limits: ConnectionLimits,
    /// Kafka's broker keys that the broker knows (`num.partitions`, `log.retention.ms`, ...),
    /// as text: the `broker` crate parses and refuses them by name.
    pub broker: BTreeMap<String, String>,
    /// Which topics of another cluster it copies, if any.
    pub shadow: Option<ShadowConfig>,
}

impl ServerConfig {
    /// Kafka's broker keys: those that were set, and under Kafka's names what the fields above
    /// say, so that clients who ask are told what holds.
    pub(crate) fn broker_pairs(&self) -> BTreeMap<String, String> {
        let mut pairs = self.broker.clone();
        let mut put = |name: &str, value: String| pairs.insert(name.to_owned(), value);
        for name in ["broker.id", "node.id"] {
            put(name, self.node_id.to_string());
        }
        for name in ["log.dir", "log.dirs"] {
            put(name, self.data_dir.display().to_string());
        }
        let listeners = self.listeners.iter();
        let listeners = listeners.map(|own| format!("{}://{}", own.name, own.listen));
        put("listeners", listeners.collect::<Vec<_>>().join(","));
        // What a shard's memory allows may be less than the default.
        let request = self.request_bytes_max();
        if request < self.limits.request_bytes_max {
            put(REQUEST_BYTES_MAX, request.to_string());
        }
        let told = self.listeners.iter().filter_map(|own| {
            let Advertised { host, port } = own.advertise.as_ref()?;
            Some(format!("{}://{}", own.name, host_and_port(host, *port)))
        });
        let told = told.collect::<Vec<_>>().join(",");
        // With ports for each shard it has to be known as set; each shard says its own.
        if !told.is_empty() || self.has_shard_ports() {
            put("advertised.listeners", told);
        }
        pairs
    }

    /// Whether each shard is a broker of its own.
    pub(crate) fn has_shard_ports(&self) -> bool {
        self.listeners.iter().any(|own| own.shard_direct.is_some())
    }

    /// The largest frame that is let in: as configured, or what a shard's request memory has for
    /// large frames.
    pub(crate) fn request_bytes_max(&self) -> usize {
        let held = large_frames_bytes(MemoryPlan::of(self).requests_bytes);
        let held = usize::try_from(held).unwrap_or(usize::MAX);
        self.limits.request_bytes_max.min(held)
    }

    /// Logs a warning if `socket.request.max.bytes` was set above what a shard's memory allows.
    pub(crate) fn warn_if_request_bytes_clamped(&self) {
        let (value, limit) = (self.limits.request_bytes_max, self.request_bytes_max());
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

    pub(crate) fn config(memory_bytes: u64, asked: Option<usize>) -> ServerConfig {
        let mut config = ServerConfig {
            shadow: None,
            listeners: vec![ListenerConfig::plaintext(([127, 0, 0, 1], 0).into())],
            security: SecurityConfig::default(),
            data_dir: PathBuf::new(),
            wal_dir: None,
            staging_dir: None,
            wal_bytes: 0,
            commit_bytes_max: 512 << 10,
            commits_in_flight_max: 2,
            disk_reserve_bytes: 0,
            node_id: 1,
            cpus: vec![0, 1],
            poll: Poll::Park,
            engine: None,
            latency_target: None,
            memory_bytes,
            limits: ConnectionLimits::default(),
            broker: BTreeMap::new(),
        };
        if let Some(asked) = asked {
            config.limits.request_bytes_max = asked;
            config
                .broker
                .insert(REQUEST_BYTES_MAX.to_owned(), asked.to_string());
        }
        config
    }

    #[test]
    fn clients_are_told_the_request_size_that_memory_allows() {
        let small = config(64 << 20, None);
        let told = small.broker_pairs();
        assert_eq!(told.get(REQUEST_BYTES_MAX), Some(&(7 << 20).to_string()));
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
