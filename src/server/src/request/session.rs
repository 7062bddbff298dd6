//! The state of a connection that outlives its requests, such as the principal, the client ID and
//! the quotas.
//!
//! A [`Session`] is created once any TLS handshake is complete, and every handler reaches it
//! through its request's context.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use tailwater_broker::Owner;
use tailwater_broker::fetch::{ImplicitSession, ReplicaSession};
use tailwater_broker::share::{DetachedShareSessions, ShareSessions};
use tailwater_fair_share::Priority;
use tailwater_shards::{Instant, count, now};
use uuid::Uuid;

use crate::constants::AUTH_TIMEOUT;
use crate::handlers::telemetry::TelemetrySession;
use crate::net::connection::{ConnectionCommand, ConnectionControl};
use crate::net::connection_quotas::ConnectionPermit;
use crate::net::unauthenticated::PoolEntry;
use crate::observability::slow_request::EXPLAINED_CLIENT;
use crate::security::{Access, QuotaTracker, SaslAuthenticator};
use crate::shard::{Shard, address_owner};

/// A note that the client may read all partitions of a fetch session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct FetchAuthorization {
    /// The version of the ACLs against which the partitions were checked.
    pub(crate) acl_version: u64,
    pub(crate) fetch_session_id: i32,
}

/// A client connection's place within the connection limits.
pub(crate) struct ConnectionSlot {
    pub(crate) permit: ConnectionPermit,
    /// Present until the client has authenticated, if the listener has TLS or SASL.
    pub(crate) unauthenticated: Option<PoolEntry>,
}

/// State shared by all requests of a connection.
pub(crate) struct Session {
    /// The state that the connection's task shares with the rest of the thread, such as its limits
    /// and its throttling.
    pub(crate) control: Rc<ConnectionControl>,
    pub(crate) opened_at: Instant,
    /// The client ID of the latest request.
    client_id: RefCell<Option<Arc<str>>>,
    /// Whether the client ID starts with [`EXPLAINED_CLIENT`], which asks for the timings of every
    /// request to be recorded.
    explains: Cell<bool>,
    /// The last authorization of the connection's fetch session. If ACLs or auditing are on, an
    /// incremental fetch is accepted only while it matches. Setting this to `None` then makes the
    /// client start a new fetch session.
    pub(crate) fetch_authorization: Cell<Option<FetchAuthorization>>,
    /// The cached state of the last fetch without a fetch session. Such a fetch lists all its
    /// partitions, so each is authorized again.
    pub(crate) implicit_fetch: ImplicitSession,
    /// The fetch session of a follower, if this connection comes from another node.
    pub(crate) replica_fetch: ReplicaSession,
    pub(crate) share_sessions: ShareSessions,
    pub(crate) telemetry: TelemetrySession,
    /// The principal and its cached authorization decisions.
    pub(crate) access: Access,
    /// The SASL authentication state.
    pub(crate) sasl: SaslAuthenticator,
    /// The connection's quota accounting.
    pub(crate) quotas: QuotaTracker,
    /// `None` on the cluster listener, which has its own limit.
    slot: Option<RefCell<ConnectionSlot>>,
}

/// The [`Session`] of an authenticated client connection that is between two shards.
pub(crate) struct DetachedSession {
    owner: Owner,
    permit: ConnectionPermit,
    opened_at: Instant,
    client_id: RefCell<Option<Arc<str>>>,
    explains: Cell<bool>,
    fetch_authorization: Cell<Option<FetchAuthorization>>,
    share_sessions: DetachedShareSessions,
    telemetry: TelemetrySession,
    access: Access,
    sasl: SaslAuthenticator,
    quotas: QuotaTracker,
}

impl Session {
    /// Creates a session that has seen no request, without charging it to anyone.
    fn uncharged(
        control: Rc<ConnectionControl>,
        access: Access,
        sasl: SaslAuthenticator,
        slot: Option<ConnectionSlot>,
    ) -> Self {
        Self {
            control,
            opened_at: now(),
            client_id: RefCell::default(),
            explains: Cell::new(false),
            fetch_authorization: Cell::new(None),
            implicit_fetch: ImplicitSession::default(),
            replica_fetch: ReplicaSession::default(),
            share_sessions: ShareSessions::default(),
            telemetry: TelemetrySession::default(),
            access,
            sasl,
            quotas: QuotaTracker::default(),
            slot: slot.map(RefCell::new),
        }
    }

    /// Creates the session of a new connection.
    pub(crate) fn new(
        control: Rc<ConnectionControl>,
        access: Access,
        sasl: SaslAuthenticator,
        slot: Option<ConnectionSlot>,
        shard: &Shard,
    ) -> Self {
        let session = Self::uncharged(control, access, sasl, slot);
        if session.sasl.is_authenticated() {
            session.on_authenticated(shard);
        } else {
            session
                .control
                .auth_deadline
                .set(Some(now() + AUTH_TIMEOUT));
            let address = address_owner(session.access.host());
            session.control.usage.require_authentication(address);
        }
        session
    }

    /// Returns the state that an authenticated client takes to another shard. The other fields are
    /// caches, which the next request fills again.
    pub(crate) fn detach(self) -> DetachedSession {
        let owner = self.control.usage.owner().cloned();
        let slot = self.slot.expect("only client connections migrate");
        DetachedSession {
            owner: owner.expect("only authenticated connections migrate"),
            permit: slot.into_inner().permit,
            opened_at: self.opened_at,
            client_id: self.client_id,
            explains: self.explains,
            fetch_authorization: self.fetch_authorization,
            share_sessions: self.share_sessions.detach(),
            telemetry: self.telemetry,
            access: self.access,
            sasl: self.sasl,
            quotas: self.quotas,
        }
    }

    /// Continues a session from another shard. Returns `None` if the connection has been evicted
    /// on the way.
    pub(crate) fn attach(
        mut detached: DetachedSession,
        control: Rc<ConnectionControl>,
        shard: &Shard,
    ) -> Option<Self> {
        // Attach the share sessions first, so that an eviction releases their locks.
        let share_sessions = detached.share_sessions.attach(&shard.broker);
        if !detached.permit.migrate_to(tailwater_shards::shard()) {
            return None;
        }
        shard.request_memory.assign(&control.usage, detached.owner);

        let slot = ConnectionSlot {
            permit: detached.permit,
            unauthenticated: None,
        };
        Some(Self {
            opened_at: detached.opened_at,
            client_id: detached.client_id,
            explains: detached.explains,
            fetch_authorization: detached.fetch_authorization,
            share_sessions,
            telemetry: detached.telemetry,
            quotas: detached.quotas,
            ..Self::uncharged(control, detached.access, detached.sasl, Some(slot))
        })
    }

    /// Adds a partition that a request has written or read to the connection balancer's sample.
    /// Call this only while the connection is sampled.
    #[cold]
    pub(crate) fn record_partition_use(&self, shard: &Shard, topic_id: Uuid, partition: i32) {
        if let Some(owner) = shard.broker.partition_shard(topic_id, partition) {
            self.control.load.record_partition_use(owner);
        }
    }

    /// Applies the principal after authentication succeeds, or when none is required. Closes the
    /// connection if the principal already has its share of the connections, and no other user
    /// holds more.
    pub(crate) fn on_authenticated(&self, shard: &Shard) {
        // The cached quotas belong to the previous principal.
        self.quotas.forget();
        let principal = self.access.principal();
        self.control.set_principal(Arc::clone(principal.full()));

        let priority = if shard.serves_peers {
            Priority::Reserved
        } else {
            self.access.priority(&shard.broker.image())
        };
        let owner = Owner {
            principal: Arc::clone(principal.full()),
            priority,
        };
        shard
            .request_memory
            .assign(&self.control.usage, owner.clone());

        let Some(slot) = &self.slot else {
            return;
        };
        let mut slot = slot.borrow_mut();
        slot.unauthenticated = None;
        if let Err(rejected) = slot.permit.assign(owner) {
            count(rejected.counter());
            let principal = &**principal.full();
            tracing::debug!(principal, reason = %rejected, "connection rejected");
            self.control.send_command(ConnectionCommand::Close);
        }
    }

    /// Limits frames to `bytes` until the client has authenticated.
    pub(crate) fn limit_frame_size(&self, bytes: usize) {
        if !self.sasl.is_authenticated() {
            self.control.frame_bytes_max.set(bytes);
        }
    }

    /// Returns the client's address, if it is known.
    pub(crate) fn peer(&self) -> Option<SocketAddr> {
        self.control.peer()
    }

    /// Returns whether the timings of every request are recorded.
    pub(crate) fn explains(&self) -> bool {
        self.explains.get()
    }

    /// Returns the request's client ID as a shared copy, which does not keep the request's buffer
    /// alive. The copy is reused while the ID stays the same. Invalid UTF-8 is replaced as in Java.
    pub(super) fn client_id(&self, received: Option<&[u8]>) -> Option<Arc<str>> {
        let mut last = self.client_id.borrow_mut();
        if last.as_deref().map(str::as_bytes) != received {
            *last = received.map(|received| String::from_utf8_lossy(received).into());
            let explains =
                received.is_some_and(|received| received.starts_with(EXPLAINED_CLIENT.as_bytes()));
            self.explains.set(explains);
            self.control.set_client_id(last.clone().unwrap_or_default());
        }
        last.clone()
    }
}
