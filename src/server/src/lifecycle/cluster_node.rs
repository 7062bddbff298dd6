//! The startup and shutdown steps of a cluster node. Shard 0 runs them in [`ShardMain::run_node`].
//!
//! A *shard* is one of the server's threads. The *control plane* ([`Node`]) is the node's part in
//! the Raft quorum and in the controller, and runs on shard 0. The *cluster listener* is the port
//! for traffic between nodes.
//!
//! Startup: every shard starts its broker with empty metadata, and its replica fetchers. Shard 0
//! then starts the control plane and accepts other nodes. It accepts clients only once the node has
//! joined the cluster, because until then the metadata has no ACLs or credentials.
//!
//! Shutdown: the node hands its leaderships to other nodes while it still serves everyone. Clients
//! are drained next, while followers can still acknowledge their records. Replication, the brokers,
//! the control plane and storage then stop, in that order.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, OnceLock};

use futures_util::future::{Either, FutureExt, join, select, select_all};
use tailwater_broker::Broker;
use tailwater_cluster::{
    ClusterConfig, ClusterError, Node, NodeParams, PeerClients, StorageSettings,
    connect_transaction_channel, run_replica_fetchers,
};
use tailwater_metadata::{Endpoint, MetadataError};
use tailwater_shards::{Accepted, Listener, Mesh, ShardId, Task, shard, sleep, spawn};
use tailwater_storage::TornWrites;

use super::acceptor::bind;
use super::catch_up::{CatchUp, NotInSync};
use super::restore_wait;
use super::server::{ClusterInfo, ListenerInfo, StartInfo};
use super::shard_main::{Message, ShardMain, ShardResponse, StartedShards};
use super::startup::{Booted, Recovery, warn_of_torn_writes};
use crate::config::advertised_brokers::{Identity, kafka_uuid};
use crate::config::{ListenerConfig, ServerConfig};
use crate::constants::{FENCED_CHECK_INTERVAL, FIRST_USER_RETRY};
use crate::error::StartError;
use crate::memory::plan::ClusterMemory;
use crate::net::preamble::accept_peers;
use crate::observability::cluster_gauges::{self, ClusterGauges};
use crate::security::{PeerSecurity, PeerSecurityError, refresh};
use crate::shard::Shard;

/// The status of a cluster node, readable from any thread.
#[derive(Debug, Default)]
pub struct NodeStatus {
    is_ready: AtomicBool,
    failure: OnceLock<String>,
    /// The node's gauges for the metrics.
    pub gauges: ClusterGauges,
}

impl NodeStatus {
    /// Returns whether the node accepts clients and, as far as it knows, is not fenced and has a
    /// controller.
    pub fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Acquire)
    }

    /// Returns why the node could not continue, if it shut down because of a failure.
    pub fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }
}

/// The state that the shards of a cluster node share.
pub(super) struct ClusterContext {
    config: ClusterConfig,
    security: PeerSecurity,
    pub(super) status: Arc<NodeStatus>,
}

impl ClusterContext {
    /// Loads the credentials for traffic between nodes. The error names the invalid setting or
    /// file.
    pub(super) fn new(
        server: &ServerConfig,
        config: &ClusterConfig,
    ) -> Result<Self, PeerSecurityError> {
        Ok(Self {
            config: config.clone(),
            security: PeerSecurity::new(server, config)?,
            status: Arc::default(),
        })
    }

    /// Creates a client that asks other nodes for consumer lag.
    pub(super) fn lag_client(&self, broker: &Broker) -> PeerClients {
        PeerClients::new(broker, self.security.connector.clone())
    }
}

/// Why a node that has started cannot continue.
#[derive(Debug, thiserror::Error)]
enum NodeFailure {
    #[error(transparent)]
    ControlPlane(ClusterError),
    #[error(transparent)]
    RemoteStorage(MetadataError),
    #[error(transparent)]
    FirstUser(#[from] refresh::FirstUserError),
    #[error(transparent)]
    UnenforcedAccess(#[from] refresh::UnenforcedAccess),
}

/// One shard's part of a cluster node: its server for the cluster listener, and its replica
/// fetchers.
pub(super) struct ClusterShard {
    server: Rc<Shard>,
    fetchers: Task<()>,
    gauges: Task<()>,
}

impl ClusterShard {
    /// Connects this shard's broker to the other nodes. `clients` is the shard's server for a
    /// client listener, and the server for the cluster listener is derived from it.
    pub(super) fn start(context: &ClusterContext, clients: &Shard, memory: ClusterMemory) -> Self {
        let broker = &clients.broker;
        let peers = &context.security.connector;

        // Let the broker call other nodes: first for transactions, and then for share groups,
        // mirroring and schema IDs.
        connect_transaction_channel(broker, peers.clone());
        PeerClients::attach(broker, peers.clone());

        let server = Rc::new(clients.for_peers(Arc::clone(&context.security.listener), memory));
        let fetchers = run_replica_fetchers(broker.clone(), peers.clone(), memory.fetchers_bytes);
        let gauges =
            cluster_gauges::publish_replicas(Arc::clone(&context.status), broker.clone(), shard());
        Self {
            server,
            gauges: spawn("replica gauges", gauges),
            fetchers: spawn("replica fetchers", fetchers),
        }
    }

    /// Serves a connection to the cluster listener.
    pub(super) fn serve(&self, accepted: Accepted) {
        match accepted.into_stream() {
            Ok(stream) => self.server.serve_peer(stream),
            Err(error) => tracing::debug!(%error, "connection closed before it could be served"),
        }
    }

    /// Stops the fetchers and closes the connections of other nodes.
    pub(super) async fn stop(self) {
        drop(self.fetchers);
        drop(self.gauges);
        self.server.registry.close_all().await;
    }
}

/// The control plane and the task of the cluster listener. Lives on shard 0.
pub(super) struct RunningNode {
    node: Node,
    accepting: Task<()>,
}

impl RunningNode {
    /// Closes the cluster listener and stops the control plane. `is_synced` says whether every
    /// shard has made its records durable.
    pub(super) async fn stop(self, is_synced: bool) {
        drop(self.accepting);
        self.node.stop(is_synced).await;
    }
}

/// A node that has started but does not accept clients yet.
struct StartedNode {
    running: RunningNode,
    /// The bound client listeners.
    listeners: Vec<Listener>,
    info: StartInfo,
    unnamed_torn_writes: TornWrites,
}

impl ShardMain {
    fn cluster(&self) -> &ClusterContext {
        self.context
            .cluster
            .as_ref()
            .expect("the server is a cluster node")
    }

    /// Starts the node, and runs it until it has failed or completed its controlled shutdown.
    /// Returns the control plane if it has started. Runs on shard 0.
    pub(super) async fn run_node(
        self: &Rc<Self>,
        mesh: &Mesh<Message, ShardResponse>,
        started: SyncSender<Result<StartInfo, StartError>>,
    ) -> Option<RunningNode> {
        // Start the node, unless a shutdown is requested first.
        let shutdown = &self.context.shutdown;
        let starting = self.start_node(mesh).boxed_local();
        let Either::Left((result, _)) = select(starting, shutdown.triggered().boxed_local()).await
        else {
            return None;
        };
        let StartedNode {
            running,
            listeners,
            info,
            unnamed_torn_writes,
        } = match result {
            Ok(node) => node,
            Err(error) => {
                // The receiver may be gone; shut down regardless.
                let _sent = started.send(Err(error));
                return None;
            }
        };
        let _sent = started.send(Ok(info));

        // Serve clients and publish the gauges until the control plane fails, serving fails or the
        // controlled shutdown is complete.
        let node = &running.node;
        let status = &self.cluster().status;
        let failed = async { Err(NodeFailure::ControlPlane(node.failed().await)) };
        let stopped = async {
            shutdown.triggered().await;
            node.controlled_shutdown().await;
            Ok(())
        };
        let serving = self.serve_clients(node, listeners, mesh, unnamed_torn_writes);
        let broker = self.booted().expect("the broker has started").broker;
        let publishing = async { cluster_gauges::publish_controller(status, &broker, node).await };
        let steps = [
            publishing.boxed_local(),
            failed.boxed_local(),
            stopped.boxed_local(),
            serving.boxed_local(),
        ];
        let (ended, ..) = select_all(steps).await;

        status.is_ready.store(false, Ordering::Relaxed);
        if let Err(reason) = ended {
            tracing::error!(%reason, "the node cannot continue; shutting down");
            status.failure.get_or_init(|| reason.to_string());
        }
        Some(running)
    }

    /// Binds the cluster listener, starts the shards and the control plane, and begins to accept
    /// other nodes.
    async fn start_node(
        &self,
        mesh: &Mesh<Message, ShardResponse>,
    ) -> Result<StartedNode, StartError> {
        let context = &self.context;
        let cluster = self.cluster();
        let peers = Some(&cluster.security.connector);
        restore_wait::run(&context.config, peers)
            .boxed_local()
            .await?;

        let addr = cluster.config.listen;
        let listen = |error| StartError::Listen { addr, error };
        let listener = bind(addr).await.map_err(listen)?;
        let addr = listener.local_addr().map_err(listen)?;

        let StartedShards {
            listeners,
            mut info,
            mut recovery,
        } = self.start_shards(mesh).await?;

        let unnamed_torn_writes = std::mem::take(&mut recovery.unnamed_torn_writes);
        let params = self.node_params(recovery);
        let node = Node::start(params).await;
        let node = node.map_err(|error| StartError::Cluster(error.to_string()))?;
        info.cluster_id = node.cluster_id().map(kafka_uuid);
        info.cluster = Some(self.cluster_info(addr));

        // Another node begins each connection with a preamble that names a shard. Hand the
        // connection to that shard, modulo this node's number of shards.
        let mesh = mesh.clone();
        let shards = context.shards;
        let dispatch = async move |accepted, shard: ShardId| {
            // The reply is not awaited, because connections need no ordering.
            drop(
                mesh.send(ShardId(shard.0 % shards), Message::AcceptedPeer(accepted))
                    .await,
            );
        };
        let accepting = spawn("cluster listener", accept_peers(listener, dispatch));
        Ok(StartedNode {
            running: RunningNode { node, accepting },
            listeners,
            info,
            unnamed_torn_writes,
        })
    }

    /// Collects what the control plane needs to start. The shards must have started.
    fn node_params(&self, recovery: Recovery) -> NodeParams {
        let config = &self.context.config;
        let cluster = self.cluster();
        let Booted { broker, storage } = self.booted().expect("the broker has started");
        let remote_url = config.remote.as_ref().map(|remote| remote.url.as_str());
        let identities = self.context.identities.get().into_iter().flatten();
        let endpoints = config
            .listeners
            .iter()
            .zip(identities)
            .map(|(listener, identity)| endpoint(listener, identity));

        NodeParams {
            config: cluster.config.clone(),
            broker,
            storage,
            peers: cluster.security.connector.clone(),
            settings: Arc::clone(&self.context.settings),
            data_dir: config.data_dir.clone(),
            node_id: config.node_id,
            directory: recovery.directory,
            generation: recovery.generation,
            has_logs: recovery.has_logs,
            storage_settings: StorageSettings::new(remote_url, config.encryption.is_some()),
            listeners: endpoints.collect(),
            standalone_metadata: recovery.metadata_to_convert,
        }
    }

    fn cluster_info(&self, addr: SocketAddr) -> ClusterInfo {
        let config = &self.context.config;
        let cluster = self.cluster();
        ClusterInfo {
            node_id: config.node_id,
            rack: config.rack(),
            listener: ListenerInfo {
                name: cluster.security.listener.name.clone(),
                protocol: cluster.security.listener.protocol,
                addr,
                advertised: Some(cluster.config.advertise.to_string()),
                shards: Vec::new(),
            },
            voters: cluster.config.voters.clone(),
        }
    }

    /// Waits until the node has joined the cluster, and then accepts clients forever.
    ///
    /// # Errors
    /// The controller rejects the first user, a topic is tiered and this node has no bucket, or the
    /// cluster has ACLs or users that this node would not enforce.
    async fn serve_clients(
        self: &Rc<Self>,
        node: &Node,
        listeners: Vec<Listener>,
        mesh: &Mesh<Message, ShardResponse>,
        unnamed_torn_writes: TornWrites,
    ) -> Result<(), NodeFailure> {
        node.ready().await;
        let broker = self.booted().expect("the broker has started").broker;

        // Repeat the warning of recovery, now that the topics have names.
        warn_of_torn_writes(&unnamed_torn_writes, Some(&broker.image()));
        drop(unnamed_torn_writes);

        broker
            .image()
            .check_remote_storage()
            .map_err(NodeFailure::RemoteStorage)?;
        refresh::check_access_is_enforced(&broker, &self.context.config)?;

        // Create the configured users before any client tries to authenticate.
        if let Some(first) = &self.context.config.security.first_user {
            refresh::create_first_user_in_cluster(&broker, first).await?;
        }
        if let Some((user, acls)) = &self.context.config.security.services_user {
            refresh::create_first_user_in_cluster(&broker, user).await?;
            while let Err(error) = refresh::create_missing_acls(&broker, acls).await {
                tracing::warn!(%error, "failed to create the services' ACLs; retrying");
                sleep(FIRST_USER_RETRY).await;
            }
        }
        self.start_security_refresh(broker.clone()).await;

        tracing::info!(
            cluster_id = kafka_uuid(broker.cluster_id()),
            "accepting clients"
        );
        join(
            self.accept_clients(listeners, mesh),
            self.track_readiness(&broker, node),
        )
        .await;
        Ok(())
    }

    /// Keeps [`NodeStatus::is_ready`] current, and the reason why the node is not in sync. Never
    /// returns.
    async fn track_readiness(&self, broker: &Broker, node: &Node) {
        let status = &self.cluster().status;
        let config = &self.context.config;
        let id = config.node_id;
        let mut catch_up = CatchUp::new(id);
        let mut counted_version = None;
        let mut replicas_behind = 0;
        let mut is_in_sync = false;
        loop {
            // The block drops the metadata image before the next await.
            let is_unfenced = {
                let image = broker.image();
                let registration = image.cluster().and_then(|cluster| cluster.broker(id));
                let is_unfenced = registration.is_some_and(|own| !own.is_fenced);

                // Counting visits every partition, so count only when the metadata has changed.
                // This version ignores the journal marks of diskless partitions, which change
                // several times per second.
                let version = Some(image.version_without_marks());
                if version != counted_version {
                    counted_version = version;
                    let states = image.topics().flat_map(|topic| &topic.states);
                    replicas_behind = catch_up.update(is_unfenced, states);
                }
                is_unfenced
            };

            // A node stays in sync until it is fenced. An outage of the bucket would otherwise fail
            // the readiness probes of all nodes at once, although they still serve local topics.
            is_in_sync &= is_unfenced;
            if is_unfenced && !is_in_sync {
                let reason = if replicas_behind > 0 {
                    Some(NotInSync::Replicas(replicas_behind))
                } else {
                    NotInSync::find(broker, Some(node)).await
                };
                is_in_sync = reason.is_none();
                let message = reason.map(|reason| reason.to_string());
                config.process.in_sync_wait.set(message);
            }

            // Store this last, so that a thread that sees the node as ready also sees the reason.
            status
                .is_ready
                .store(is_unfenced && node.is_connected(), Ordering::Release);
            sleep(FENCED_CHECK_INTERVAL).await;
        }
    }
}

/// Returns the address that the node registers for a client listener.
fn endpoint(listener: &ListenerConfig, identity: &Identity) -> Endpoint {
    // A cluster node advertises only one broker.
    let node = identity.first_broker();
    Endpoint {
        listener: listener.name.clone(),
        host: node.host.to_string(),
        port: node.port,
    }
}
