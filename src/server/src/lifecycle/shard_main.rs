//! The main task of each *shard* (one thread of the server), including the startup and shutdown
//! sequences.
//!
//! [`ShardMain::run`] is the entry point. Shard 0 leads: it binds the ports, runs recovery and
//! sends each shard its recovered state. It accepts connections only once every shard has started
//! its storage and broker. The other shards only react to its [`Message`]s, which travel through
//! the *mesh*, a set of bounded queues between the shards.
//!
//! A shard serves connections through *servers* ([`Shard`]), one for each port. Every listener has
//! a *bootstrap port*, whose connections shard 0 distributes. With `--shard-direct`, every shard
//! also has its *own port*.
//!
//! At shutdown, accepting stops and each connection finishes its in-flight requests. Once all
//! shards have drained, each flushes its storage and exits. Every wait during shutdown has a
//! timeout; see `constants`. A cluster node has further steps, which are in `cluster_node`.

use std::cell::{OnceCell, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture, join, join_all, select};
use tailwater_broker::{Broker, BrokerMesh};
use tailwater_metadata::MetadataImage;
use tailwater_shards::{
    Accepted, BUFFER_CACHE_BYTES_DEFAULT, ClockState, Listener, Mesh, ShardId,
    set_buffer_cache_limit, set_clock_state, shard, spawn, timeout,
};

use crate::broker_directory::report_broker_addresses;
use crate::config::advertised_brokers::kafka_uuid;
use crate::config::{ConnectionLimits, LogShards};
use crate::constants::{DRAIN_BARRIER_MAX, DRAIN_MAX, STORAGE_SHUTDOWN_MAX};
use crate::error::StartError;
use crate::lifecycle::acceptor::{Acceptor, bind, listen_at_shards};
use crate::lifecycle::cluster_node::{ClusterShard, RunningNode};
use crate::lifecycle::server::StartInfo;
use crate::lifecycle::server_context::ServerContext;
use crate::lifecycle::startup::{self, Booted, Recovery, ShardBootState};
use crate::lifecycle::{catch_up, iops_estimate, restore_wait};
use crate::net::balancer::{ConnectionBalancer, SaturationDetector};
use crate::net::connection_quotas::{ConnectionPermit, ConnectionQuotas, ConnectionRejected};
use crate::observability::consumer_lag::LagCollector;
use crate::observability::latency_target;
use crate::observability::shard_report::ShardReport;
use crate::security::{ShardSecurity, refresh};
use crate::shard::{MigratingConnection, MigrationRoute, Shard, ShardListener};

/// An index into the configured listeners.
pub(crate) type ListenerIndex = usize;

/// A message between the shards' servers. Most are sent by shard 0.
pub(crate) enum Message {
    /// The shard's recovered state. Sent once, before any connection.
    Boot(Box<ShardBootState>),
    /// A connection to serve.
    Accepted(Accepted, ConnectionPermit, ListenerIndex),
    /// A connection that the sender has served so far.
    Migrated(Box<MigratingConnection>, ListenerIndex),
    /// A connection from another node of the cluster.
    AcceptedPeer(Accepted),
    /// Bind the shard's own ports, one per listener. Sent before `Boot`.
    Listen(Vec<SocketAddr>),
    /// Asks shard 0 to admit a connection from this address to the sender's own port.
    Admit(IpAddr),
}

/// The response to a message between the shards' servers.
pub(crate) enum ShardResponse {
    /// The result of starting a shard, or the startup error. The flag says whether the shard has a
    /// *staging buffer*: a memory-mapped file that lets acks=1 be acknowledged before the WAL
    /// write.
    Booted(Result<bool, StartError>),
    /// The connection is being served, or was dropped.
    Taken,
    /// The bound addresses, or the error for an address that could not be bound.
    Listening(Result<Vec<SocketAddr>, StartError>),
    /// A connection permit, or the reason for rejection.
    Admitted(Result<ConnectionPermit, ConnectionRejected>),
}

/// The state of one shard's main task.
pub(crate) struct ShardMain {
    pub(super) context: Arc<ServerContext>,
    /// The mesh for [`Message`]s. The reference is weak, because the mesh's handler holds this
    /// state.
    mesh: Weak<Mesh<Message, ShardResponse>>,
    broker_mesh: BrokerMesh,
    pub(crate) acceptor: Acceptor,
    /// The shard's storage, broker and servers. `None` before startup and after shutdown.
    running: RefCell<Option<RunningShard>>,
}

/// The parts of a shard that exist between startup and shutdown.
struct RunningShard {
    booted: Booted,
    /// The shard's servers, one entry per listener. On a standalone broker, empty until the first
    /// connection.
    servers: Vec<Servers>,
    /// The shard's part of a cluster node.
    cluster: Option<ClusterShard>,
}

/// A shard's servers for one listener: one for the bootstrap port, and one for its own port with
/// `--shard-direct`.
#[derive(Clone)]
struct Servers {
    /// Serves the bootstrap port, forwarding requests to any shard.
    bootstrap: Rc<Shard>,
    /// Serves the shard's own port, without forwarding.
    direct: Rc<Shard>,
}

/// The outcome of starting all shards, before any client is accepted.
pub(super) struct StartedShards {
    /// The bound bootstrap ports, in the order of the configured listeners.
    pub(super) listeners: Vec<Listener>,
    pub(super) info: StartInfo,
    /// What recovery found, without the parts that the shards and `info` have taken.
    pub(super) recovery: Recovery,
}

impl ShardMain {
    /// Runs the main task of shard `me`, from startup until shutdown.
    pub(super) async fn run(context: Arc<ServerContext>, me: ShardId) {
        // Let nothing expire on a cluster node until the other nodes have confirmed its clock.
        if context.cluster.is_some() {
            set_clock_state(ClockState::Unconfirmed);
        }

        let mesh = Rc::new(context.mesh.take(me).expect("a shard runs once").attach());
        let ends = context.broker_mesh.take(me).expect("a shard runs once");
        let this = Rc::new(ShardMain {
            context: Arc::clone(&context),
            mesh: Rc::downgrade(&mesh),
            broker_mesh: ends.attach(),
            acceptor: Acceptor::new(ConnectionQuotas::new(
                context.shards,
                &context.config.limits,
                Arc::clone(&context.user_connections),
            )),
            running: RefCell::new(None),
        });

        // Serve the other shards' messages, and start the tasks that every shard has.
        mesh.serve({
            let this = Rc::clone(&this);
            move |from, message| this.handle(from, message)
        });
        if context.config.has_shard_ports() {
            let accepting = Rc::clone(&this).accept_direct(Mesh::clone(&mesh));
            spawn("own port", accepting).detach();
        }
        let links_task = spawn("links", Rc::clone(&this).run_links());
        let metrics_task = spawn("metrics", Rc::clone(&this).serve_metrics(me));
        let process_task =
            (me == ShardId(0)).then(|| spawn("process", Rc::clone(&this).serve_process()));

        // Shard 0 starts all shards, and accepts connections until shutdown.
        let mut node = None;
        if me == ShardId(0) {
            let started = context.started.take(me).expect("shard 0 runs once");
            if context.cluster.is_some() {
                node = this.run_node(&mesh, started).boxed_local().await;
                context.stopping.trigger();
            } else {
                // A shutdown drops this future, which closes the listeners.
                let accepting = this.start_and_accept(&mesh, started).boxed_local();
                select(accepting, context.shutdown.triggered().boxed_local()).await;
            }
        }

        // Every shard waits here until it must stop serving.
        context.stopping.triggered().await;
        drop(links_task);
        drop(metrics_task);
        drop(process_task);
        this.stop(node).await;
        mesh.close();
    }

    /// Handles a message from the shard `from`.
    fn handle(
        self: &Rc<Self>,
        from: ShardId,
        message: Message,
    ) -> LocalBoxFuture<'static, ShardResponse> {
        let this = Rc::clone(self);
        match message {
            Message::Listen(addrs) => {
                async move { ShardResponse::Listening(this.listen(addrs).await) }.boxed_local()
            }
            Message::Admit(address) => {
                async move { ShardResponse::Admitted(this.admit(from, address).await) }
                    .boxed_local()
            }
            Message::Boot(state) => async move {
                let booted = this.boot(*state).await;
                ShardResponse::Booted(booted)
            }
            .boxed_local(),
            Message::Accepted(accepted, permit, listener) => {
                this.serve(accepted, permit, listener);
                std::future::ready(ShardResponse::Taken).boxed_local()
            }
            Message::Migrated(connection, listener) => {
                if let Some(servers) = this.servers(listener) {
                    servers.bootstrap.adopt(*connection);
                }
                std::future::ready(ShardResponse::Taken).boxed_local()
            }
            Message::AcceptedPeer(accepted) => {
                let running = this.running.borrow();
                if let Some(cluster) = running
                    .as_ref()
                    .and_then(|running| running.cluster.as_ref())
                {
                    cluster.serve(accepted);
                }
                std::future::ready(ShardResponse::Taken).boxed_local()
            }
        }
    }

    /// Runs this shard's part of the links, which mirror topics from other Kafka clusters. Begins
    /// when all shards have started, and ends when the future is dropped.
    async fn run_links(self: Rc<Self>) {
        self.context.opened.triggered().await;
        if let Some(broker) = self.broker() {
            let cluster_id = kafka_uuid(broker.cluster_id());
            Arc::clone(&self.context.links)
                .run(broker, cluster_id)
                .await;
        }
    }

    /// Checks the users of the admin API, and reports the brokers' addresses to the process. Runs on
    /// shard 0 until the future is dropped.
    async fn serve_process(self: Rc<Self>) {
        let config = &self.context.config;
        let server = |listener| Some(self.servers(listener)?.bootstrap);

        let queue = self.context.admin_login_queue.take(ShardId(0));
        let logins = queue
            .expect("shard 0 runs once")
            .serve(&config.listeners, server);
        let addresses = async {
            if config.cluster.is_some()
                && let Some(observer) = &config.process.broker_addresses
            {
                report_broker_addresses(observer, || server(0)).await;
            }
        };
        join(logins, addresses).await;
    }

    /// Answers the admin API's queries for this shard's partitions, until the future is dropped. A
    /// shard can own partitions without ever having had a connection.
    async fn serve_partition_queries(&self, me: ShardId) {
        let list = async || {
            let partitions = self.broker().map(|broker| broker.partition_stats());
            let partitions = partitions.into_iter().flatten();
            partitions.map(|stats| (me.0, stats)).collect()
        };
        let count =
            async || Vec::from_iter(self.broker().map(|broker| (me.0, broker.partition_count())));

        let queries = self.context.shard_queries.clone();
        let lists = queries.partitions.serve(me.0, list);
        let counts = queries.partition_counts.serve(me.0, count);
        join(lists, counts).await;
    }

    /// Serves this shard's part of every scrape of `/metrics` and of every query for partitions,
    /// until the future is dropped.
    async fn serve_metrics(self: Rc<Self>, me: ShardId) {
        let config = &self.context.config;
        let queries = self.context.metrics_queries.clone();

        // Every shard reports its own metrics.
        let report = async || {
            let Some(Booted { broker, storage }) = self.booted() else {
                return Vec::new();
            };
            let server = self
                .running
                .borrow()
                .as_ref()
                .and_then(|running| Some(Rc::clone(&running.servers.first()?.bootstrap)));
            let report = ShardReport::collect(config, &broker, &storage, server.as_deref());
            vec![Arc::new(report.await)]
        };
        let reports = queries.shards.serve(me.0, report);
        let reports = join(reports, self.serve_partition_queries(me));
        if me != ShardId(0) {
            reports.await;
            return;
        }

        // Shard 0 also collects the consumer lag, for the whole broker.
        let collector = OnceCell::new();
        let lag = async || {
            let Some(broker) = self.broker() else {
                return Vec::new();
            };
            let collector = collector.get_or_init(|| {
                let client = self
                    .context
                    .cluster
                    .as_ref()
                    .map(|cluster| cluster.lag_client(&broker));
                LagCollector::new(broker, config.node_id, client)
            });
            vec![Arc::new(collector.collect().boxed_local().await)]
        };
        join(reports, queries.lag.serve(me.0, lag)).await;
    }

    /// Starts the shard's storage and broker. Returns whether the shard has a staging buffer.
    async fn boot(&self, state: ShardBootState) -> Result<bool, StartError> {
        let booted = startup::start(&self.context, self.broker_mesh.clone(), state).await?;
        if let Some(hook) = self.context.broker_hook.get() {
            hook(&booted.broker);
        }

        // With `--latency-target`, start the loop that throttles background I/O.
        if let Some(target) = self.context.config.latency_target {
            latency_target::start(target, booted.storage.clone());
        }

        // Unless the operator has chosen the number of log shards, estimate it for the next run.
        if shard() == ShardId(0)
            && let LogShards::EstimatedIops(stored_iops) = self.context.config.log_shards
        {
            let data_dir = self.context.config.data_dir.clone();
            let stopping = self.context.stopping.clone();
            let maintain = iops_estimate::maintain(data_dir, stored_iops, stopping);
            spawn("IOPS estimate", maintain).detach();
        }

        // Let this thread keep more freed buffers for reuse, as far as the memory plan allows.
        let freed_bytes = self.context.config.memory_plan().freed_buffers_bytes;
        set_buffer_cache_limit(BUFFER_CACHE_BYTES_DEFAULT + freed_bytes as usize);

        let has_staging_buffer = booted.storage.has_staging_buffer();
        let mut running = RunningShard {
            booted,
            servers: Vec::new(),
            cluster: None,
        };

        // A cluster node creates its servers now, because the server for the cluster listener is
        // derived from them.
        if let Some(cluster) = &self.context.cluster {
            running.servers = self.create_servers(running.booted.broker.clone());
            let clients = &running
                .servers
                .first()
                .expect("there is a listener")
                .bootstrap;
            let memory = self.context.config.memory_plan_of(shard()).cluster;
            running.cluster = Some(ClusterShard::start(cluster, clients, memory));
        }
        *self.running.borrow_mut() = Some(running);
        Ok(has_staging_buffer)
    }

    /// Starts all shards, then accepts forever. A startup error is sent to `started` and shuts
    /// every shard down.
    async fn start_and_accept(
        self: &Rc<Self>,
        mesh: &Mesh<Message, ShardResponse>,
        started: SyncSender<Result<StartInfo, StartError>>,
    ) {
        let (listeners, info) = match self.start_standalone(mesh).await {
            Ok(running) => running,
            Err(error) => {
                // The receiver may be gone; shut down regardless.
                let _sent = started.send(Err(error));
                return self.context.shutdown.trigger();
            }
        };
        let _sent = started.send(Ok(info));
        self.accept_clients(listeners, mesh).await;
    }

    /// Starts the shards of a standalone broker, and prepares what clients need: the object storage
    /// bucket, the configured users and the certificates.
    async fn start_standalone(
        &self,
        mesh: &Mesh<Message, ShardResponse>,
    ) -> Result<(Vec<Listener>, StartInfo), StartError> {
        restore_wait::run(&self.context.config, None)
            .boxed_local()
            .await?;
        let StartedShards {
            listeners, info, ..
        } = self.start_shards(mesh).await?;
        let broker = self.broker().expect("the broker has started");

        // A read-only broker takes its topics and ACLs from the bucket. Any other broker compares
        // its logs with the bucket, if it has one, before it uploads anything.
        if self.context.config.is_read_only() {
            startup::load_read_only_bucket(&broker)
                .boxed_local()
                .await?;
            refresh::check_users_are_enforced(&broker, &self.context.config)
                .map_err(StartError::config)?;
        } else {
            refresh::check_access_is_enforced(&broker, &self.context.config)
                .map_err(StartError::config)?;
            broker.check_bucket().boxed_local().await;
        }

        if let Some(first) = &self.context.config.security.first_user {
            refresh::create_first_user(&broker, first).await?;
        }
        if let Some((user, acls)) = &self.context.config.security.services_user {
            refresh::create_first_user(&broker, user).await?;
            refresh::create_missing_acls(&broker, acls)
                .await
                .map_err(|error| {
                    StartError::Config(format!("cannot create the services' ACLs: {error}"))
                })?;
        }

        let in_sync_wait = self.context.config.process.in_sync_wait.clone();
        catch_up::track_standalone(broker.clone(), in_sync_wait)
            .boxed_local()
            .await;
        self.start_security_refresh(broker).await;
        Ok((listeners, info))
    }

    /// Accepts on all client listeners forever. Runs on shard 0.
    pub(super) async fn accept_clients(
        self: &Rc<Self>,
        listeners: Vec<Listener>,
        mesh: &Mesh<Message, ShardResponse>,
    ) {
        self.context.opened.trigger();
        let accepting = listeners.into_iter().enumerate();
        join_all(accepting.map(|(index, listener)| self.accept_bootstrap(index, listener, mesh)))
            .await;
    }

    /// Binds the client listeners, recovers the data directory and starts every shard's storage and
    /// broker. Runs on shard 0.
    pub(super) async fn start_shards(
        &self,
        mesh: &Mesh<Message, ShardResponse>,
    ) -> Result<StartedShards, StartError> {
        let context = &self.context;
        let config = &self.context.config;

        // Bind before touching the data directory, so that an address in use changes nothing on
        // disk. Clients wait in the backlog until the first accept.
        let shard_addrs = listen_at_shards(mesh, config.shard_addrs()).await?;
        let mut listeners = Vec::new();
        let mut addrs = Vec::new();
        for listener_config in &config.listeners {
            let addr = listener_config.listen;
            let listen = |error| StartError::Listen { addr, error };
            let listener = bind(addr).await.map_err(listen)?;
            addrs.push(listener.local_addr().map_err(listen)?);
            listeners.push(listener);
        }
        let shard_addrs = context.shard_addrs.get_or_init(|| shard_addrs);

        // The shards' brokers read the identities when they start, so set them first.
        let mut recovery = startup::recover(context).await?;
        let identities = config.identities(&addrs, shard_addrs, recovery.directory);
        let identities = context.identities.get_or_init(|| identities);
        let shards_with_staging = self
            .boot_all(mesh, std::mem::take(&mut recovery.shard_states))
            .await?;

        let summary = std::mem::take(&mut recovery.summary);
        let info = StartInfo::new(
            config,
            &addrs,
            shard_addrs,
            identities,
            shards_with_staging,
            summary,
        );
        Ok(StartedShards {
            listeners,
            info,
            recovery,
        })
    }

    /// Starts every shard from its recovered state. Returns the number of shards that have a
    /// staging buffer.
    async fn boot_all(
        &self,
        mesh: &Mesh<Message, ShardResponse>,
        shard_states: Vec<ShardBootState>,
    ) -> Result<u16, StartError> {
        let mut shard_states = shard_states.into_iter();
        let local = shard_states
            .next()
            .expect("recovery returns state for every shard");

        // Send the other shards their states first, so that all shards start concurrently.
        let mut others = Vec::new();
        for (index, state) in (1..self.context.shards).zip(shard_states) {
            others.push(
                mesh.send(ShardId(index), Message::Boot(Box::new(state)))
                    .await,
            );
        }
        let mut shards_with_staging = u16::from(self.boot(local).await?);

        for other in others {
            match other.await {
                Ok(ShardResponse::Booted(Ok(has_staging_buffer))) => {
                    shards_with_staging += u16::from(has_staging_buffer)
                }
                Ok(ShardResponse::Booted(Err(error))) => return Err(error),
                _ => {
                    return Err(StartError::Engine(
                        "a shard exited during startup".to_owned(),
                    ));
                }
            }
        }
        Ok(shards_with_staging)
    }

    /// Loads the client listeners' current certificates and keys, and keeps them current. Runs on
    /// shard 0.
    pub(super) async fn start_security_refresh(&self, broker: Broker) {
        let listeners = &self.context.listener_securities;
        refresh::renew_certificates(&broker, listeners).await;
        refresh::renew_keys(listeners).await;
        let refresh = refresh::refresh_periodically(broker, listeners.clone());
        spawn("security refresh", refresh).detach();
    }

    /// Returns this shard's storage and broker, once they have started.
    pub(super) fn booted(&self) -> Option<Booted> {
        Some(self.running.borrow().as_ref()?.booted.clone())
    }

    fn broker(&self) -> Option<Broker> {
        let running = self.running.borrow();
        running
            .as_ref()
            .map(|running| running.booted.broker.clone())
    }

    /// Returns this shard's metadata image, once its broker has started.
    pub(crate) fn image(&self) -> Option<Arc<MetadataImage>> {
        Some(self.broker()?.image())
    }

    /// Serves a connection, or drops it if the shard is not running.
    pub(crate) fn serve(
        &self,
        accepted: Accepted,
        permit: ConnectionPermit,
        listener: ListenerIndex,
    ) {
        if let Some(servers) = self.servers(listener) {
            serve(&servers.bootstrap, accepted, permit);
        }
    }

    /// Serves a connection that arrived on the shard's own port.
    pub(crate) fn serve_direct(
        &self,
        accepted: Accepted,
        permit: ConnectionPermit,
        listener: ListenerIndex,
    ) {
        if let Some(servers) = self.servers(listener) {
            serve(&servers.direct, accepted, permit);
        }
    }

    /// Returns this shard's servers for `listener`. The first call creates the servers of all
    /// listeners.
    fn servers(&self, listener: ListenerIndex) -> Option<Servers> {
        let mut running = self.running.borrow_mut();
        let running = running.as_mut()?;
        if running.servers.is_empty() {
            running.servers = self.create_servers(running.booted.broker.clone());
        }
        running.servers.get(listener).cloned()
    }

    /// Creates this shard's servers, one entry per listener. They are all views of the same state.
    fn create_servers(&self, broker: Broker) -> Vec<Servers> {
        let config = &self.context.config;
        let limits = ConnectionLimits {
            request_bytes_max: config.request_bytes_max(),
            ..config.limits.clone()
        };

        let identities = self.context.identities.get();
        let listeners: Vec<ShardListener> = identities
            .expect("the identities are set before the shards start")
            .iter()
            .zip(&self.context.listener_securities)
            .map(|(identity, listener_security)| ShardListener {
                identity: identity.clone(),
                listener_security: Arc::clone(listener_security),
            })
            .collect();

        let first = listeners.first().expect("there is a listener").clone();
        let security = ShardSecurity::new(
            &config.security,
            self.context.listener_securities.clone(),
            Arc::clone(&self.context.buckets),
            self.context.audit.clone(),
        );
        let shard = Shard::new(broker, first, security, config, limits);
        shard.spawn_background_tasks(
            self.context.shard_queries.clone(),
            Arc::clone(&self.context.user_connections),
        );

        // Only the connections of bootstrap ports migrate. A client chooses a shard's own port in
        // order to reach that shard.
        let detector = self.spawn_connection_balancer(&shard);
        let servers = listeners.into_iter().enumerate().map(|(index, endpoint)| {
            let route = detector
                .clone()
                .map(|detector| self.migration_route(detector, index));
            Servers {
                direct: Rc::new(shard.at(endpoint.clone()).direct()),
                bootstrap: Rc::new(shard.at(endpoint).with_migration(route)),
            }
        });
        servers.collect()
    }

    /// Spawns the connection balancer and returns the detector that wakes it, unless this is the
    /// only shard.
    fn spawn_connection_balancer(&self, shard: &Shard) -> Option<Rc<SaturationDetector>> {
        if self.context.shards == 1 {
            return None;
        }

        let detector = Rc::<SaturationDetector>::default();
        let balancer = ConnectionBalancer {
            registry: Rc::clone(&shard.registry),
            detector: Rc::clone(&detector),
            targets: self.context.migration_targets.clone(),
        };
        let balancing = match self.context.random_migration_interval.get() {
            Some(&interval) => balancer.run_randomly(interval).boxed_local(),
            None => balancer.run().boxed_local(),
        };
        spawn("connection balancer", balancing).detach();
        Some(detector)
    }

    /// Returns the route on which the connections of `listener` leave this shard.
    fn migration_route(
        &self,
        detector: Rc<SaturationDetector>,
        listener: ListenerIndex,
    ) -> MigrationRoute {
        let mesh = Weak::clone(&self.mesh);
        let send = move |target, connection| {
            let mesh = mesh.upgrade();
            let sending = async move {
                // Without a mesh the server has stopped, and the connection closes.
                if let Some(mesh) = mesh {
                    let message = Message::Migrated(connection, listener);
                    drop(mesh.send(target, message).await);
                }
            };
            sending.boxed_local()
        };
        MigrationRoute {
            detector,
            send: Box::new(send),
        }
    }

    /// Stops this shard. `node` is the control plane (the Raft quorum and the controller), which
    /// only shard 0 of a cluster node has.
    async fn stop(&self, node: Option<RunningNode>) {
        let mut running = self.running.borrow_mut().take();

        // Let the clients' in-flight requests finish, and write their audit events.
        let servers = running
            .as_ref()
            .and_then(|running| running.servers.first().cloned());
        if let Some(servers) = servers {
            // All of a shard's servers share one registry.
            servers.bootstrap.registry.drain(DRAIN_MAX).await;
            if let Some(audit) = &servers.bootstrap.security.audit {
                audit.close(&servers.bootstrap.broker).await;
            }
        }

        // Wait for the other shards, because their connections may still need this shard's storage.
        self.context.drained.pass(DRAIN_BARRIER_MAX).await;

        // Stop replication and the broker.
        if let Some(running) = &mut running {
            // Replication ends only now, because the requests that were drained may have waited for
            // followers.
            if let Some(cluster) = running.cluster.take() {
                cluster.stop().await;
            }
            running.booted.broker.shutdown().await;

            // Make this shard's records durable. Only a shard that succeeds arrives at the `synced`
            // barrier, without waiting there. The barrier therefore opens only if all shards
            // succeed, which shard 0 reports to the control plane below.
            if running.booted.broker.is_cluster_node() {
                let synced = timeout(DRAIN_MAX, running.booted.storage.sync()).await;
                if matches!(synced, Ok(Ok(()))) {
                    self.context.synced.pass(Duration::ZERO).await;
                }
            }
        }

        // Stop the control plane once all brokers have stopped.
        self.context.brokers_stopped.pass(DRAIN_BARRIER_MAX).await;
        if let Some(node) = node {
            node.stop(self.context.synced.is_open()).await;
        }

        // Flush and checkpoint storage.
        let Some(RunningShard { booted, .. }) = running else {
            return;
        };
        if timeout(STORAGE_SHUTDOWN_MAX, booted.storage.shutdown())
            .await
            .is_err()
        {
            tracing::warn!(
                "storage shutdown timed out; the WAL will be replayed at the next startup"
            );
        }
    }
}

fn serve(shard: &Rc<Shard>, accepted: Accepted, permit: ConnectionPermit) {
    match accepted.into_stream() {
        Ok(stream) => shard.serve(stream, permit),
        Err(error) => tracing::debug!(%error, "connection closed before it could be served"),
    }
}
