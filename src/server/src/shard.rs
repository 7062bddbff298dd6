//! The per-shard server state that every handler uses.

use std::cell::Cell;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use tailwater_broker::Broker;
use tailwater_broker::fetch::ReplyMemory;
use tailwater_security::tls::Secret;
use tailwater_security::{Buckets, Principal};
use tailwater_shadow::Shadow;
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{Counter, Instant, Stream, aside, count, now, timeout};

use crate::census::Censuses;
use crate::config::ConnectionLimits;
use crate::connection::{self, Ending, FrameError, Resources, Scratch, Transport};
use crate::identity::Identity;
use crate::large_replies::LargeReplies;
use crate::limits::{LOGIN_MAX, LOGINS_MAX, MISTAKES_TOLD_EVERY};
use crate::memory::MemoryPlan;
use crate::patterns::PatternQueue;
use crate::pressure::{self, Pressure};
use crate::program::Program;
use crate::registry::Registry;
use crate::request_memory::RequestMemory;
use crate::router::{Router, Session};
use crate::seats::Seat;
use crate::security::{
    Access, Action, Audit, Entrance, Event, HandshakeError, Handshakes, Login, Tls,
};

/// One shard's view of a listener.
#[derive(Clone)]
pub(crate) struct Door {
    /// The advertised brokers and cluster ID.
    pub(crate) identity: Identity,
    /// The listener's TLS and SASL state.
    pub(crate) entrance: Arc<Entrance>,
}

/// Authentication, quota and audit state shared by a shard's connections.
pub(crate) struct Guard {
    /// `delegation.token.secret.key`.
    pub(crate) token_secret: Option<Secret>,
    /// The web console's password.
    pub(crate) console: Option<Secret>,
    /// The token buckets of client quotas, shared by all shards.
    pub(crate) buckets: Arc<Buckets>,
    /// This shard's part of the audit log, if there is one.
    pub(crate) audit: Option<Rc<Audit>>,
    /// The security state of all listeners.
    pub(crate) entrances: Vec<Arc<Entrance>>,
    handshakes: Rc<Handshakes>,
    logins: Semaphore,
    /// When a failed authentication was last logged as a warning.
    told_at: Cell<Option<Instant>>,
}

impl Guard {
    pub(crate) fn new(program: &Program) -> Self {
        let audit = program.audit.clone();
        let token_secret = program.config.security.token_secret.clone();
        Self {
            // As in Kafka, an empty secret disables tokens: anyone could compute their HMACs.
            token_secret: token_secret.filter(|secret| !secret.0.is_empty()),
            console: program.config.security.console.clone(),
            buckets: Arc::clone(&program.buckets),
            audit: audit.map(|sink| Rc::new(Audit::new(sink))),
            entrances: program.entrances.clone(),
            handshakes: Rc::default(),
            logins: Semaphore::new(LOGINS_MAX),
            told_at: Cell::new(None),
        }
    }

    /// Runs a password or token verification on a worker thread, with limited concurrency.
    pub(crate) async fn prove<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let _turn = self.logins.acquire(1).await;
        aside(work).await
    }

    /// Logs a failed authentication: as a warning at most once per [`MISTAKES_TOLD_EVERY`], otherwise at debug level.
    pub(crate) fn tell(
        &self,
        peer: Option<SocketAddr>,
        listener: &str,
        why: &dyn std::fmt::Display,
    ) {
        let is_due = |told: Instant| now() - told >= MISTAKES_TOLD_EVERY;
        let peer = peer.map(tracing::field::display);
        if self.told_at.get().is_none_or(is_due) {
            self.told_at.set(Some(now()));
            tracing::warn!(peer, listener, error = %why, "authentication failed");
        } else {
            tracing::debug!(peer, listener, error = %why, "authentication failed");
        }
    }
}

/// One shard's server: its broker, connections and memory budgets. Clones share state.
#[derive(Clone)]
pub(crate) struct Shard {
    pub(crate) broker: Broker,
    pub(crate) identity: Identity,
    pub(crate) entrance: Arc<Entrance>,
    pub(crate) guard: Rc<Guard>,
    /// The mirroring of another cluster's topics, if configured.
    pub(crate) shadow: Option<Arc<Shadow>>,
    pub(crate) patterns: Rc<PatternQueue>,
    pub(crate) registry: Rc<Registry>,
    replies: ReplyMemory,
    pub(crate) large_replies: Rc<LargeReplies>,
    pub(crate) request_memory: RequestMemory,
    scratch: Scratch,
    limits: ConnectionLimits,
}

impl Shard {
    /// Creates a server on top of `broker`.
    pub(crate) fn new(
        broker: Broker,
        door: Door,
        program: &Program,
        limits: ConnectionLimits,
    ) -> Rc<Self> {
        let memory = MemoryPlan::of(&program.config);
        let replies = broker.bound_replies(memory.replies_bytes);
        Rc::new(Self {
            broker,
            identity: door.identity,
            entrance: door.entrance,
            guard: Rc::new(Guard::new(program)),
            shadow: program.shadow.clone(),
            patterns: Rc::new(PatternQueue::new()),
            registry: Rc::new(Registry::default()),
            large_replies: Rc::new(LargeReplies::new(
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
    pub(crate) fn at(&self, door: Door) -> Self {
        Self {
            identity: door.identity,
            entrance: door.entrance,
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
    pub(crate) fn start_sweeping(&self, censuses: Censuses) {
        let shard = tailwater_shards::shard().0;
        let registry = Rc::clone(&self.registry);
        let connections = move || {
            let (at, mut all) = (now(), Vec::new());
            registry.each(|control| all.push(control.told(shard, at)));
            all
        };
        let answers = censuses.connections.answer(shard, connections);
        tailwater_shards::spawn("admin query", answers).detach();
        let broker = self.broker.clone();
        let partitions = move || {
            let all = broker.partition_figures().into_iter();
            all.map(|of| (shard, of)).collect()
        };
        let answers = censuses.partitions.answer(shard, partitions);
        tailwater_shards::spawn("admin query", answers).detach();
        if let Some(audit) = &self.guard.audit {
            let writing = Rc::clone(audit).run(self.broker.clone());
            tailwater_shards::spawn("audit log", writing).detach();
        }
        let pressure = Pressure {
            registry: Rc::clone(&self.registry),
            requests: self.request_memory.clone(),
            replies: self.replies.clone(),
        };
        tailwater_shards::spawn("slow client evictor", pressure.watch()).detach();
        let unfinished = pressure::close_unfinished(Rc::clone(&self.registry));
        tailwater_shards::spawn("unfinished frames", unfinished).detach();
        if let Some(idle_max) = self.limits.idle_max {
            let registry = Rc::clone(&self.registry);
            tailwater_shards::spawn("idle connections", registry.close_idle(idle_max)).detach();
        }
    }

    /// Spawns a task that serves a connection until it closes.
    pub(crate) fn serve(self: &Rc<Self>, stream: Stream, seat: Seat) {
        let shard = Rc::clone(self);
        // The address is unavailable only if the client has already disconnected.
        let peer = stream.peer_addr().ok();
        let address = peer.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |peer| peer.ip());
        let connection = async move {
            let _seat = seat;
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
                    count(Counter::FailedHandshakes);
                    if !matches!(error, HandshakeError::Gone) {
                        shard.report_failed_handshake(peer, address, &error);
                    }
                    return;
                }
            };
            let transport = Rc::new(transport);
            let access = Access::new(principal, address);
            if let Some(audit) = shard.guard.audit.as_ref().filter(|_| access.is_known()) {
                access.audit(audit, Action::Authenticate("TLS", None), "", true);
            }
            let session = Session::new(
                Rc::clone(&control),
                access,
                Login::new(Arc::clone(&shard.entrance)),
            );
            session.bound_frames(shard.broker.image().settings().login_bytes_max);
            let router = Router::new(Rc::clone(&shard), session, Rc::clone(&transport));
            let ending = connection::serve(transport, control, resources, &router).await;
            match ending {
                Ending::ByPeer | Ending::Drained => {
                    tracing::trace!(peer = shown, reason = %ending, "connection closed");
                }
                Ending::Frame(FrameError::SpeaksTls) | Ending::Login(_) => {
                    shard.guard.tell(peer, &shard.entrance.name, &ending);
                }
                _ => tracing::debug!(peer = shown, reason = %ending, "connection closed"),
            }
        };
        tailwater_shards::spawn_for(user(address), "connection", connection).detach();
    }

    /// Logs and audits a failed TLS handshake.
    fn report_failed_handshake(
        &self,
        peer: Option<SocketAddr>,
        host: IpAddr,
        error: &HandshakeError,
    ) {
        self.guard.tell(peer, &self.entrance.name, error);
        if let Some(audit) = &self.guard.audit {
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
        let Some(config) = self.entrance.tls() else {
            return Ok((Transport::new(stream, None), Principal::anonymous()));
        };
        let accepting = Tls::accept(&stream, config, Rc::clone(&self.guard.handshakes));
        let tls = timeout(LOGIN_MAX, Box::pin(accepting)).await;
        let tls = tls.unwrap_or(Err(HandshakeError::TooSlow))?;
        count(Counter::Handshakes);
        let certificate = tls.peer_certificate();
        let principal = match certificate.map(|der| self.entrance.owner_of(&der)) {
            Some(Some(principal)) => principal,
            // With SASL, the principal does not come from the certificate, so no mapping rule has to match.
            Some(None) if self.entrance.sasl.is_none() => return Err(HandshakeError::Nobody),
            _ => Principal::anonymous(),
        };
        Ok((Transport::new(stream, Some(tls)), principal))
    }
}

/// Returns the key by which a connection is scheduled fairly: its IPv4 address, or its IPv6 /64 prefix, since one user
/// controls a whole prefix.
fn user(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => {
            let [a, b, c, d, ..] = v6.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
        v4 => v4,
    }
}
