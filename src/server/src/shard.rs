//! The server state of one *shard* (one thread of the thread-per-core server), which every handler
//! uses.
//!
//! A [`Shard`] bundles the thread's broker with its connection registry and memory budgets. Each
//! listener has its own view of that state ([`Shard::at`]), which differs only in the advertised
//! addresses and the security settings. The *cluster listener*, to which the other nodes of a
//! cluster (*peers*) connect, gets separate connections and budgets ([`Shard::for_peers`]).
//!
//! [`Shard::serve`] is the entry point for an accepted socket: it spawns a task that performs the
//! TLS handshake and then serves requests until the connection closes, or migrates to another
//! shard ([`Shard::adopt`]).

mod migration;

use std::cell::Cell;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{Either, select};
use tailwater_broker::Broker;
use tailwater_broker::response_memory::ResponseMemory;
use tailwater_security::Principal;
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{Counter, Instant, Stream, count, now, timeout};
use tailwater_wire::cluster_rpc;

pub(crate) use self::migration::{MigratingConnection, MigrationRoute};
use crate::config::advertised_brokers::Identity;
use crate::config::{ConnectionLimits, ProcessHandles, ServerConfig};
use crate::constants::{AUTH_TIMEOUT, FORWARDED_CLUSTER_RPCS_MAX, SMALL_FRAME_BYTES_MAX};
use crate::memory::plan::ClusterMemory;
use crate::memory::request_memory::RequestMemory;
use crate::net::connection::{
    self, CloseReason, ConnectionControl, FrameError, PauseDetector, ReadAhead, Resources, Scratch,
    Transport,
};
use crate::net::connection_quotas::ConnectionPermit;
use crate::net::connection_registry::ConnectionRegistry;
use crate::net::slow_client_evictor::{self, SlowClientEvictor};
use crate::net::tls::{HandshakeError, Tls};
use crate::net::unauthenticated::UnauthenticatedPool;
use crate::net::user_connections::UserConnections;
use crate::observability::client_metrics::ClientMetrics;
use crate::observability::request_errors::RequestErrors;
use crate::observability::shard_query::ShardQueries;
use crate::request::large_responses::LargeResponses;
use crate::request::regex_queue::RegexQueue;
use crate::request::router::Router;
use crate::request::{ConnectionSlot, Session};
use crate::security::revocation::close_revoked;
use crate::security::{Access, Action, Event, ListenerSecurity, SaslAuthenticator, ShardSecurity};

/// The listener-specific state that a shard's server uses: advertised brokers and security
/// settings.
#[derive(Clone)]
pub(crate) struct ShardListener {
    /// The advertised brokers and cluster ID.
    pub(crate) identity: Identity,
    /// The listener's TLS and SASL state.
    pub(crate) listener_security: Arc<ListenerSecurity>,
}

/// One shard's server: its broker, connections and memory budgets. Clones share state.
#[derive(Clone)]
pub(crate) struct Shard {
    pub(crate) broker: Broker,
    /// The brokers and the cluster ID that this listener advertises.
    pub(crate) identity: Identity,
    pub(crate) listener_security: Arc<ListenerSecurity>,
    /// Whether this server is for the cluster listener, on which every authenticated peer is
    /// another node.
    pub(crate) serves_peers: bool,
    pub(crate) security: Rc<ShardSecurity>,
    /// Whether this node encrypts its data at rest.
    pub(crate) is_encrypted: bool,
    pub(crate) process: Rc<ProcessHandles>,
    pub(crate) regex_queue: Rc<RegexQueue>,
    pub(crate) registry: Rc<ConnectionRegistry>,
    unauthenticated: Rc<UnauthenticatedPool>,
    pub(crate) errors: Rc<RequestErrors>,
    pub(crate) client_metrics: Rc<ClientMetrics>,
    /// The memory budget for responses that have not been sent yet.
    pub(crate) replies: ResponseMemory,
    pub(crate) large_responses: Rc<LargeResponses>,
    pub(crate) request_memory: RequestMemory,
    /// Limits the requests of other nodes (ClusterRpc) that this shard has forwarded to shard 0,
    /// which runs the Raft quorum and the controller.
    pub(crate) forwarded_cluster_rpcs: Rc<Semaphore>,
    /// The time until which a cluster node auto-creates no topics, because the controller did not
    /// respond.
    pub(crate) auto_create_paused_until: Rc<Cell<Option<Instant>>>,
    /// The socket read buffer that all connections of the shard share.
    scratch: Scratch,
    /// Notices when this thread did not run for a while, for the latency metrics.
    pauses: Rc<PauseDetector>,
    limits: ConnectionLimits,
    /// Set if this view's connections may migrate to other shards.
    migration: Option<Rc<MigrationRoute>>,
}

impl Shard {
    /// Creates a server on top of `broker`.
    pub(crate) fn new(
        broker: Broker,
        endpoint: ShardListener,
        security: ShardSecurity,
        config: &ServerConfig,
        limits: ConnectionLimits,
    ) -> Rc<Self> {
        let memory = config.memory_plan();
        let replies = broker.set_response_memory_limit(memory.replies_bytes);
        Rc::new(Self {
            broker,
            identity: endpoint.identity,
            listener_security: endpoint.listener_security,
            serves_peers: false,
            security: Rc::new(security),
            is_encrypted: config.encryption.is_some(),
            process: Rc::new(config.process.clone()),
            regex_queue: Rc::new(RegexQueue::new()),
            registry: Rc::new(ConnectionRegistry::default()),
            unauthenticated: Rc::default(),
            errors: Rc::default(),
            large_responses: Rc::new(LargeResponses::new(
                replies.clone(),
                memory.response_build_bytes,
            )),
            replies,
            request_memory: RequestMemory::with_working(
                memory.requests_bytes,
                memory.working_bytes,
            ),
            forwarded_cluster_rpcs: Rc::new(Semaphore::new(FORWARDED_CLUSTER_RPCS_MAX)),
            auto_create_paused_until: Rc::default(),
            scratch: connection::scratch(),
            pauses: Rc::default(),
            client_metrics: Rc::default(),
            limits,
            migration: None,
        })
    }

    /// Returns a view of this server for another listener.
    pub(crate) fn at(&self, endpoint: ShardListener) -> Self {
        Self {
            identity: endpoint.identity,
            listener_security: endpoint.listener_security,
            ..self.clone()
        }
    }

    /// Returns a view of this server for the port that belongs to this shard alone
    /// (`--shard-direct`). The view rejects requests for the partitions and groups of other shards
    /// instead of forwarding them.
    pub(crate) fn direct(&self) -> Self {
        Self {
            broker: self.broker.direct(),
            ..self.clone()
        }
    }

    /// Creates this shard's server for the cluster listener. That server has its own connections
    /// and memory, so that clients cannot delay other nodes. It has no idle timeout.
    pub(crate) fn for_peers(
        &self,
        listener_security: Arc<ListenerSecurity>,
        memory: ClusterMemory,
    ) -> Self {
        // Fetch responses reserve memory from the broker's budget. `replies` is for the other
        // responses, which are rarely large.
        let replies = ResponseMemory::new(0);
        self.broker
            .set_replica_response_memory_limit(memory.replies_bytes);

        let peers = Self {
            listener_security,
            serves_peers: true,
            security: Rc::new(self.security.for_peers()),
            registry: Rc::default(),
            // The metrics count only the errors of clients.
            errors: Rc::default(),
            large_responses: Rc::new(LargeResponses::new(replies.clone(), 0)),
            replies,
            request_memory: RequestMemory::for_peers(memory.requests_bytes, memory.working_bytes),
            limits: ConnectionLimits {
                request_bytes_max: cluster_rpc::FRAME_BYTES_MAX,
                idle_max: None,
                ..self.limits.clone()
            },
            migration: None,
            ..self.clone()
        };
        peers.spawn_connection_monitors();
        peers
    }

    /// Spawns the background tasks: admin queries, the audit log, and the closing of stalled, idle,
    /// evicted and revoked connections.
    pub(crate) fn spawn_background_tasks(
        &self,
        shard_queries: ShardQueries,
        user_connections: Arc<UserConnections>,
    ) {
        let shard = tailwater_shards::shard().0;

        // Answer the admin API's queries for this shard's connections.
        let registry = Rc::clone(&self.registry);
        let list_connections = async move || {
            let at = now();
            let mut connections = Vec::new();
            registry.each(|control| connections.push(control.info(shard, at)));
            connections
        };
        let responder = shard_queries.connections.serve(shard, list_connections);
        tailwater_shards::spawn("admin query", responder).detach();

        if let Some(audit) = &self.security.audit {
            let writing = Rc::clone(audit).run(self.broker.clone());
            tailwater_shards::spawn("audit log", writing).detach();
        }

        let registry = Rc::clone(&self.registry);
        let evicting = user_connections.close_evicted(tailwater_shards::shard(), registry);
        tailwater_shards::spawn("evicted connections", evicting).detach();

        let listeners = &self.security.listener_securities;
        if listeners.iter().any(|listener| listener.sasl.is_some()) {
            let closing = close_revoked(self.broker.clone(), Rc::clone(&self.registry));
            tailwater_shards::spawn("revoked connections", closing).detach();
        }

        tailwater_shards::spawn("pause detector", Rc::clone(&self.pauses).watch()).detach();
        self.spawn_connection_monitors();
    }

    /// Spawns the tasks that close stalled and idle connections.
    fn spawn_connection_monitors(&self) {
        let evictor = SlowClientEvictor {
            registry: Rc::clone(&self.registry),
            requests: self.request_memory.clone(),
            replies: self.replies.clone(),
        };
        tailwater_shards::spawn("slow client evictor", evictor.watch()).detach();

        let unfinished = slow_client_evictor::close_unfinished(Rc::clone(&self.registry));
        tailwater_shards::spawn("unfinished frames", unfinished).detach();

        if let Some(idle_max) = self.limits.idle_max {
            let registry = Rc::clone(&self.registry);
            tailwater_shards::spawn("idle connections", registry.close_idle(idle_max)).detach();
        }
    }

    /// Spawns a task that serves a client's connection until it closes.
    pub(crate) fn serve(self: &Rc<Self>, stream: Stream, permit: ConnectionPermit) {
        let shard = Rc::clone(self);
        // The address is unavailable only if the client has already disconnected.
        let peer = stream.peer_addr().ok();
        let registered = self.registry.register(peer);
        let control = registered.control();

        // The slot counts against the connection limits until the connection closes.
        let security = &self.listener_security;
        let has_handshake = security.sasl.is_some() || security.tls().is_some();
        let unauthenticated = has_handshake.then(|| {
            let address = scheduling_key(host_of(peer));
            self.unauthenticated
                .enter(address, &control, permit.unassigned())
        });
        let slot = ConnectionSlot {
            permit,
            unauthenticated,
        };

        let connection = async move {
            let migrating = shard.run_connection(stream, control, Some(slot)).await;
            shard.finish_connection(registered, migrating).await;
        };

        // Spawn the task under the client's address. An overloaded shard gives each address equal
        // CPU time, however many connections the address has.
        tailwater_shards::spawn_for(scheduling_key(host_of(peer)), "connection", connection)
            .detach();
    }

    /// Spawns a task that serves a connection to the cluster listener, unless the connection limit
    /// is reached. The task is exempt from the fair scheduling of clients.
    pub(crate) fn serve_peer(self: &Rc<Self>, stream: Stream) {
        let peer = stream.peer_addr().ok();
        let shards = usize::from(tailwater_shards::shard_count());
        let unauthenticated_max = crate::constants::peer_unauthenticated_per_shard(shards);
        if !self.registry.make_room_for_peer(unauthenticated_max) {
            count(Counter::RejectedMaxConnections);
            tracing::debug!(
                ?peer,
                "connection to the cluster listener rejected: too many connections"
            );
            return;
        }

        let shard = Rc::clone(self);
        let registered = self.registry.register(peer);
        let control = registered.control();
        // The connection counts as unauthenticated during its TLS handshake too.
        control.auth_deadline.set(Some(now() + AUTH_TIMEOUT));
        let connection = async move {
            let _registered = registered;
            shard.run_connection(stream, control, None).await;
        };
        tailwater_shards::spawn("peer connection", connection).detach();
    }

    /// Serves a connection from its TLS handshake until it closes. Returns the connection if it
    /// migrates instead.
    async fn run_connection(
        self: &Rc<Self>,
        stream: Stream,
        control: Rc<ConnectionControl>,
        slot: Option<ConnectionSlot>,
    ) -> Option<Box<MigratingConnection>> {
        let peer = control.peer();
        let (transport, principal) = match self.open_transport(stream, &control).await {
            Ok(open) => open,
            Err(error) => {
                count(Counter::TlsHandshakeFailures);
                if !matches!(error, HandshakeError::Disconnected) {
                    self.report_failed_handshake(peer, host_of(peer), &error);
                }
                return None;
            }
        };

        // A client certificate may already have authenticated the client.
        let access = Access::new(principal, host_of(peer));
        if let Some(audit) = &self.security.audit
            && access.is_known()
        {
            access.audit(audit, Action::Authenticate("TLS", None), "", true);
        }

        let session = Session::new(
            Rc::clone(&control),
            access,
            SaslAuthenticator::new(Arc::clone(&self.listener_security)),
            slot,
            self,
        );

        // Accept only small frames until the client has authenticated.
        let unauthenticated_frame_bytes_max = if self.serves_peers {
            SMALL_FRAME_BYTES_MAX
        } else {
            self.broker.image().settings().sasl_message_bytes_max
        };
        session.limit_frame_size(unauthenticated_frame_bytes_max);

        let router = Router::new(Rc::clone(self), session, Rc::new(transport));
        self.serve_requests(router, None).await
    }

    /// Serves a connection's requests until it closes, and logs why it closed. Returns the
    /// connection if it migrates instead.
    async fn serve_requests(
        &self,
        router: Router,
        read_ahead: Option<Box<ReadAhead>>,
    ) -> Option<Box<MigratingConnection>> {
        if let Some(route) = &self.migration {
            router.control().load.allow_migration(&route.detector);
        }

        let resources = Resources {
            request_memory: self.request_memory.clone(),
            scratch: Rc::clone(&self.scratch),
            request_bytes_max: self.limits.request_bytes_max,
        };
        let reason = connection::serve(
            router.transport(),
            router.control(),
            resources,
            Rc::clone(&self.pauses),
            read_ahead,
            &router,
        )
        .await;

        if let CloseReason::Migrated(departure) = reason {
            return Some(MigratingConnection::detach(*departure, router));
        }
        self.log_close(router.control().peer(), reason);
        None
    }

    /// Logs why a connection closed. Security failures are more prominent than other reasons.
    fn log_close(&self, peer: Option<SocketAddr>, reason: CloseReason) {
        let peer_field = peer.map(tracing::field::display);
        let listener = &self.listener_security.name;
        match reason {
            CloseReason::ByPeer | CloseReason::Drained => {
                tracing::trace!(peer = peer_field, reason = %reason, "connection closed");
            }
            CloseReason::Frame(FrameError::UnexpectedTls) => {
                self.security.log_handshake_failure(peer, listener, &reason);
            }
            CloseReason::Authentication(_) => {
                self.security.log_auth_failure(peer, listener, &reason)
            }
            _ => tracing::debug!(peer = peer_field, reason = %reason, "connection closed"),
        }
    }

    /// Logs and audits a failed TLS handshake.
    fn report_failed_handshake(
        &self,
        peer: Option<SocketAddr>,
        host: IpAddr,
        error: &HandshakeError,
    ) {
        self.security
            .log_handshake_failure(peer, &self.listener_security.name, error);
        if let Some(audit) = &self.security.audit {
            audit.record(&Event {
                user: "",
                host,
                action: Action::Authenticate("TLS", Some("the TLS handshake failed")),
                name: "",
                succeeded: false,
            });
        }
    }

    /// Performs the TLS handshake if the listener requires it. Returns the transport and the
    /// certificate's principal, or the anonymous one.
    async fn open_transport(
        &self,
        stream: Stream,
        control: &ConnectionControl,
    ) -> Result<(Transport, Principal), HandshakeError> {
        let Some(config) = self.listener_security.tls() else {
            return Ok((Transport::new(stream, None), Principal::anonymous()));
        };

        // Abandon the handshake if it takes too long or the connection is told to stop.
        let accepting = async {
            let handshake = pin!(Tls::accept(
                &stream,
                address_owner(host_of(control.peer())),
                config,
                Rc::clone(&self.security.handshakes)
            ));
            match select(handshake, pin!(control.stopped())).await {
                Either::Left((tls, _)) => tls,
                Either::Right(_) => Err(HandshakeError::Disconnected),
            }
        };
        let tls = timeout(AUTH_TIMEOUT, Box::pin(accepting)).await;
        let tls = tls.unwrap_or(Err(HandshakeError::TooSlow))?;
        count(Counter::TlsHandshakeSuccesses);

        // Map the client's certificate to a principal. `None` means that the client sent no
        // certificate, and `Some(None)` that no mapping rule matches the certificate.
        let certificate = tls.peer_certificate();
        let principal = match certificate.map(|der| self.listener_security.owner_of(&der)) {
            Some(Some(principal)) => principal,
            // With SASL, the principal does not come from the certificate, so no mapping rule has
            // to match.
            Some(None) if self.listener_security.sasl.is_none() => {
                return Err(HandshakeError::NoPrincipal);
            }
            _ => Principal::anonymous(),
        };
        Ok((Transport::new(stream, Some(tls)), principal))
    }
}

/// Returns the peer's IP address, or 0.0.0.0 if the address is unknown.
fn host_of(peer: Option<SocketAddr>) -> IpAddr {
    peer.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |peer| peer.ip())
}

/// Returns the name under which the clients at `address` share queues and memory while they have no
/// principal.
pub(crate) fn address_owner(address: IpAddr) -> Arc<str> {
    scheduling_key(address).to_string().into()
}

/// Returns the key by which a connection is scheduled fairly: its IPv4 address, or its IPv6 /64
/// prefix, since one user controls a whole prefix.
fn scheduling_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => {
            let [a, b, c, d, ..] = v6.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
        v4 => v4,
    }
}
