//! The state that the shards (threads) of one server share.
//!
//! [`ServerContext::new`] validates the configuration and creates everything that must exist before
//! the threads do: the shutdown signals, the barriers, and the *meshes* (bounded message queues
//! between each pair of shards). Each thread then calls [`ServerContext::run`]. `Server::start`
//! does this with real threads, and tests do it in the simulator.
//!
//! `Shutdown` is a general one-shot signal, and is also used for events other than a shutdown.

use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tailwater_broker::{Broker, BrokerMeshEnds};
use tailwater_link::Links;
use tailwater_metadata::config::BrokerSettings;
use tailwater_security::Buckets;
use tailwater_shards::{ShardId, Shutdown, UnattachedMesh};

use super::barrier::Barrier;
use super::cluster_node::{ClusterContext, NodeStatus};
use super::per_shard::PerShard;
use super::server::StartInfo;
use super::shard_main::{Message, ShardMain, ShardResponse};
use super::startup;
use crate::config::ServerConfig;
use crate::config::advertised_brokers::Identity;
use crate::constants::MESH_CAPACITY;
use crate::error::StartError;
use crate::net::balancer::MigrationTargets;
use crate::net::user_connections::UserConnections;
use crate::observability::metrics_collector::MetricsQueries;
use crate::observability::shard_query::ShardQueries;
use crate::security::{AdminLoginQueue, AdminLogins, AuditSink, ListenerSecurity};

/// State shared by all shards of one server, created before they start.
pub struct ServerContext {
    pub(super) config: ServerConfig,
    pub(super) settings: Arc<BrokerSettings>,
    pub(super) shards: u16,
    /// Triggered to request a shutdown.
    pub(super) shutdown: Shutdown,
    /// Triggered when the shards must stop serving. On a cluster node, that happens after the
    /// controlled shutdown. On a standalone broker, this is the same signal as `shutdown`.
    pub(super) stopping: Shutdown,
    /// Triggered when all shards have started. The shards then begin to accept on their own ports
    /// (`--shard-direct`) and to run the links.
    pub(super) opened: Shutdown,
    pub(super) shard_queries: ShardQueries,
    pub(super) metrics_queries: MetricsQueries,
    pub(super) admin_logins: AdminLogins,
    /// The logins to the admin API that wait for a check. Only shard 0 has this queue.
    pub(super) admin_login_queue: PerShard<AdminLoginQueue>,
    /// Opens at shutdown when every shard has drained its client connections.
    pub(super) drained: Barrier,
    /// Opens at shutdown when every shard has stopped its broker.
    pub(super) brokers_stopped: Barrier,
    /// Opens if every shard of a cluster node has made its records durable at shutdown.
    pub(super) synced: Barrier,
    /// Each shard's end of the mesh for this crate's messages.
    pub(super) mesh: PerShard<UnattachedMesh<Message, ShardResponse>>,
    /// Each shard's ends of the mesh for the brokers' messages.
    pub(super) broker_mesh: PerShard<BrokerMeshEnds>,
    /// The bound addresses, by shard and then by listener. Set before the shards start their
    /// brokers.
    pub(super) shard_addrs: OnceLock<Vec<Vec<SocketAddr>>>,
    /// The brokers and the cluster ID that each listener advertises. Set before the shards start
    /// their brokers.
    pub(super) identities: OnceLock<Vec<Identity>>,
    /// Each listener's security settings.
    pub(super) listener_securities: Vec<Arc<ListenerSecurity>>,
    /// The token buckets of client quotas.
    pub(super) buckets: Arc<Buckets>,
    /// The number of connections that each user holds.
    pub(super) user_connections: Arc<UserConnections>,
    /// The shards that are receiving connections from another shard.
    pub(super) migration_targets: MigrationTargets,
    /// If set, connections migrate at this interval instead of following the load.
    pub(super) random_migration_interval: OnceLock<Duration>,
    /// The audit log's destination, if configured.
    pub(super) audit: Option<Arc<AuditSink>>,
    /// The state of the links, which mirror topics from other Kafka clusters.
    pub(super) links: Arc<Links>,
    /// The state of a cluster node; `None` on a standalone broker.
    pub(super) cluster: Option<ClusterContext>,
    /// Called on each shard when its broker has started.
    pub(super) broker_hook: OnceLock<fn(&Broker)>,
    /// The sender for the outcome of startup. Only shard 0 has one.
    pub(super) started: PerShard<SyncSender<Result<StartInfo, StartError>>>,
}

impl ServerContext {
    /// Creates the context for `config`, and a channel that receives the startup result. The
    /// channel disconnects without a result if shard 0 fails.
    ///
    /// # Errors
    /// The configuration is invalid.
    #[allow(clippy::type_complexity, reason = "callers destructure the pair")]
    pub fn new(
        config: ServerConfig,
    ) -> Result<(Arc<Self>, Receiver<Result<StartInfo, StartError>>), StartError> {
        let shards = u16::try_from(config.cpus.len()).unwrap_or(0);
        if shards == 0 {
            return Err(StartError::Config(
                "a server needs 1 to 65535 shards".to_owned(),
            ));
        }
        config.check_addresses()?;
        config.warn_if_request_bytes_clamped();

        // Cap the batch size at what both storage and a shard's request memory can hold.
        let settings =
            BrokerSettings::from_pairs(&config.broker_pairs()).map_err(StartError::config)?;
        let storable_bytes_max =
            startup::storage_config(&config, &settings, ShardId(0)).batch_bytes_max();
        let mut settings =
            settings.with_batches_up_to(storable_bytes_max.min(config.batch_bytes_max()));
        if config.has_shard_ports() {
            settings = settings.with_pinned_topics();
        }

        // Load the certificates and secrets, so that an invalid file fails startup.
        let listener_securities = config.listeners.iter().map(ListenerSecurity::new);
        let listener_securities: Result<Vec<_>, _> = listener_securities.collect();
        let listener_securities = listener_securities.map_err(StartError::config)?;
        let cluster = config.cluster.as_ref().map(|cluster| {
            config
                .check_cluster(cluster, &settings)
                .map_err(StartError::config)?;
            ClusterContext::new(&config, cluster).map_err(StartError::config)
        });
        let cluster = cluster.transpose()?;

        let shutdown = Shutdown::new();
        let (sender, receiver) = sync_channel(1);
        let (admin_logins, admin_login_queue) = AdminLogins::new();
        let audit = config.security.audit_log.as_deref().map(AuditSink::parse);
        let fetched_bytes = config.memory_plan().links_bytes;
        let context = Self {
            links: Links::new(config.link_secrets.clone(), shards, fetched_bytes),
            buckets: Arc::default(),
            user_connections: Arc::new(UserConnections::new(shards, config.limits.connections_max)),
            migration_targets: MigrationTargets::new(shards),
            random_migration_interval: OnceLock::new(),
            audit: audit.map(Arc::new),
            config,
            settings: Arc::new(settings),
            shards,
            stopping: match cluster {
                Some(_) => Shutdown::new(),
                None => shutdown.clone(),
            },
            shutdown,
            cluster,
            opened: Shutdown::new(),
            drained: Barrier::new(shards),
            brokers_stopped: Barrier::new(shards),
            synced: Barrier::new(shards),
            mesh: PerShard::new(tailwater_shards::mesh(shards, MESH_CAPACITY)),
            broker_mesh: PerShard::new(tailwater_broker::broker_mesh(shards)),
            shard_queries: ShardQueries::new(shards),
            metrics_queries: MetricsQueries::new(shards),
            admin_logins,
            admin_login_queue: PerShard::new([admin_login_queue]),
            shard_addrs: OnceLock::new(),
            identities: OnceLock::new(),
            listener_securities: listener_securities.into_iter().map(Arc::new).collect(),
            broker_hook: OnceLock::new(),
            started: PerShard::new([sender]),
        };
        Ok((Arc::new(context), receiver))
    }

    /// Returns the handle that shuts the shards down when triggered.
    pub fn shutdown(&self) -> Shutdown {
        self.shutdown.clone()
    }

    /// Returns the status of a cluster node, or `None` for a standalone broker.
    pub fn node_status(&self) -> Option<Arc<NodeStatus>> {
        Some(Arc::clone(&self.cluster.as_ref()?.status))
    }

    /// Calls `hook` on each shard when its broker has started, so that a simulation can check the
    /// broker's state.
    #[doc(hidden)]
    pub fn on_broker_started(&self, hook: fn(&Broker)) {
        self.broker_hook.get_or_init(|| hook);
    }

    /// Makes client connections migrate to random shards at every `interval`, so that a test can
    /// check that clients notice nothing.
    #[doc(hidden)]
    pub fn migrate_connections_every(&self, interval: Duration) {
        self.random_migration_interval.get_or_init(|| interval);
    }

    /// Runs the main task of shard `me`.
    pub fn run(self: Arc<Self>, me: ShardId) -> LocalBoxFuture<'static, ()> {
        Box::pin(ShardMain::run(self, me))
    }
}
