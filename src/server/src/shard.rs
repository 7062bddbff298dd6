//! The per-shard server state that every handler uses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use tailwater_broker::Broker;
use tailwater_broker::response_memory::ResponseMemory;
use tailwater_security::Principal;
use tailwater_shadow::Shadow;
use tailwater_shards::{Counter, Stream, count, now, timeout};

use crate::config::ConnectionLimits;
use crate::config::advertised_brokers::Identity;
use crate::constants::AUTH_TIMEOUT;
use crate::memory::plan::MemoryPlan;
use crate::memory::request_memory::RequestMemory;
use crate::net::connection::{self, CloseReason, FrameError, Resources, Scratch, Transport};
use crate::net::connection_quotas::ConnectionPermit;
use crate::net::connection_registry::ConnectionRegistry;
use crate::net::slow_client_evictor::{self, SlowClientEvictor};
use crate::net::tls::{HandshakeError, Tls};
use crate::observability::shard_query::ShardQueries;
use crate::request::Session;
use crate::request::large_responses::LargeResponses;
use crate::request::regex_queue::RegexQueue;
use crate::request::router::Router;
use crate::security::{Access, Action, Event, ListenerSecurity, SaslAuthenticator, ShardSecurity};

/// The listener-specific state that a shard's server uses: advertised brokers and security settings.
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
    pub(crate) identity: Identity,
    pub(crate) listener_security: Arc<ListenerSecurity>,
    /// Whether this server is for the cluster listener, on which every authenticated peer is another node.
    #[allow(dead_code)]
    pub(crate) serves_peers: bool,
    pub(crate) security: Rc<ShardSecurity>,
    /// The mirroring of another cluster's topics, if configured.
    pub(crate) shadow: Option<Arc<Shadow>>,
    pub(crate) regex_queue: Rc<RegexQueue>,
    pub(crate) registry: Rc<ConnectionRegistry>,
    replies: ResponseMemory,
    pub(crate) large_responses: Rc<LargeResponses>,
    pub(crate) request_memory: RequestMemory,
    scratch: Scratch,
    limits: ConnectionLimits,
}

impl Shard {
    /// Creates a server on top of `broker`.
    pub(crate) fn new(
        broker: Broker,
        endpoint: ShardListener,
        security: ShardSecurity,
        shadow: Option<Arc<Shadow>>,
        memory: MemoryPlan,
        limits: ConnectionLimits,
    ) -> Rc<Self> {
        let replies = broker.set_response_memory_limit(memory.replies_bytes);
        Rc::new(Self {
            broker,
            identity: endpoint.identity,
            listener_security: endpoint.listener_security,
            serves_peers: false,
            security: Rc::new(security),
            shadow,
            regex_queue: Rc::new(RegexQueue::new()),
            registry: Rc::new(ConnectionRegistry::default()),
            large_responses: Rc::new(LargeResponses::new(
                replies.clone(),
                memory.response_build_bytes,
            )),
            replies,
            request_memory: RequestMemory::with_working(
                memory.requests_bytes,
                memory.working_bytes,
            ),
            scratch: connection::scratch(),
            limits,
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

    /// Returns a view of this server for the shard's own port, which does not forward requests to other shards.
    pub(crate) fn direct(&self) -> Self {
        Self {
            broker: self.broker.direct(),
            ..self.clone()
        }
    }

    /// Spawns the background tasks: admin queries, the audit log, and the closing of stalled and idle connections.
    pub(crate) fn spawn_background_tasks(&self, shard_queries: ShardQueries) {
        let shard = tailwater_shards::shard().0;
        let registry = Rc::clone(&self.registry);
        let connections = move || {
            let (at, mut all) = (now(), Vec::new());
            registry.each(|control| all.push(control.info(shard, at)));
            all
        };
        let responses = shard_queries.connections.serve(shard, connections);
        tailwater_shards::spawn("admin query", responses).detach();
        let broker = self.broker.clone();
        let partitions = move || {
            let all = broker.partition_stats().into_iter();
            all.map(|of| (shard, of)).collect()
        };
        let responses = shard_queries.partitions.serve(shard, partitions);
        tailwater_shards::spawn("admin query", responses).detach();
        if let Some(audit) = &self.security.audit {
            let writing = Rc::clone(audit).run(self.broker.clone());
            tailwater_shards::spawn("audit log", writing).detach();
        }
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

    /// Spawns a task that serves a connection until it closes.
    pub(crate) fn serve(self: &Rc<Self>, stream: Stream, permit: ConnectionPermit) {
        let shard = Rc::clone(self);
        // The address is unavailable only if the client has already disconnected.
        let peer = stream.peer_addr().ok();
        let address = peer.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |peer| peer.ip());
        let connection = async move {
            let _permit = permit;
            let registered = shard.registry.register(peer);
            let control = registered.control();
            let resources = Resources {
                request_memory: shard.request_memory.clone(),
                scratch: Rc::clone(&shard.scratch),
                request_bytes_max: shard.limits.request_bytes_max,
            };
            let shown = peer.map(tracing::field::display);
            let (transport, principal) = match shard.open(stream).await {
                Ok(open) => open,
                Err(error) => {
                    count(Counter::TlsHandshakeFailures);
                    if !matches!(error, HandshakeError::Disconnected) {
                        shard.report_failed_handshake(peer, address, &error);
                    }
                    return;
                }
            };
            let transport = Rc::new(transport);
            let access = Access::new(principal, address);
            if let Some(audit) = shard.security.audit.as_ref().filter(|_| access.is_known()) {
                access.audit(audit, Action::Authenticate("TLS", None), "", true);
            }
            let session = Session::new(
                Rc::clone(&control),
                access,
                SaslAuthenticator::new(Arc::clone(&shard.listener_security)),
            );
            session.limit_frame_size(shard.broker.image().settings().sasl_message_bytes_max);
            let router = Router::new(Rc::clone(&shard), session, Rc::clone(&transport));
            let reason = connection::serve(transport, control, resources, &router).await;
            match reason {
                CloseReason::ByPeer | CloseReason::Drained => {
                    tracing::trace!(peer = shown, reason = %reason, "connection closed");
                }
                CloseReason::Frame(FrameError::UnexpectedTls) => {
                    shard.security.log_handshake_failure(
                        peer,
                        &shard.listener_security.name,
                        &reason,
                    );
                }
                CloseReason::Authentication(_) => {
                    shard
                        .security
                        .log_auth_failure(peer, &shard.listener_security.name, &reason);
                }
                _ => tracing::debug!(peer = shown, reason = %reason, "connection closed"),
            }
        };
        tailwater_shards::spawn_for(scheduling_key(address), "connection", connection).detach();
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

    /// Performs the TLS handshake if the listener requires it. Returns the transport and the certificate's principal,
    /// or the anonymous one.
    async fn open(&self, stream: Stream) -> Result<(Transport, Principal), HandshakeError> {
        let Some(config) = self.listener_security.tls() else {
            return Ok((Transport::new(stream, None), Principal::anonymous()));
        };
        let accepting = Tls::accept(&stream, config, Rc::clone(&self.security.handshakes));
        let tls = timeout(AUTH_TIMEOUT, Box::pin(accepting)).await;
        let tls = tls.unwrap_or(Err(HandshakeError::TooSlow))?;
        count(Counter::TlsHandshakeSuccesses);
        let certificate = tls.peer_certificate();
        let principal = match certificate.map(|der| self.listener_security.owner_of(&der)) {
            Some(Some(principal)) => principal,
            // With SASL, the principal does not come from the certificate, so no mapping rule has to match.
            Some(None) if self.listener_security.sasl.is_none() => {
                return Err(HandshakeError::NoPrincipal);
            }
            _ => Principal::anonymous(),
        };
        Ok((Transport::new(stream, Some(tls)), principal))
    }
}

/// Returns the key by which a connection is scheduled fairly: its IPv4 address, or its IPv6 /64 prefix, since one user
/// controls a whole prefix.
fn scheduling_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => {
            let [a, b, c, d, ..] = v6.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
        v4 => v4,
    }
}
