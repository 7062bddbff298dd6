//! The security state that the connections of one *shard* (server thread) share.
//!
//! Besides holding that state, [`ShardSecurity`] limits what unauthenticated clients can cost: it
//! bounds the concurrent password verifications, and rate-limits the warnings about failed
//! attempts.

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use tailwater_security::tls::Secret;
use tailwater_security::{Buckets, DenialLimiter};
use tailwater_shards::{Instant, now};

use super::{Audit, AuditSink, ListenerSecurity};
use crate::config::SecurityConfig;
use crate::constants::AUTH_WARNING_INTERVAL;
use crate::fair_queue::AuthQueue;
use crate::net::tls::TlsShared;

/// Authentication, quota and audit state shared by a shard's connections.
pub(crate) struct ShardSecurity {
    /// `delegation.token.secret.key`.
    pub(crate) token_secret: Option<Secret>,
    /// The name of the user of the built-in services.
    pub(crate) services_user: Option<String>,
    /// The token buckets of client quotas, shared by all shards.
    pub(crate) buckets: Arc<Buckets>,
    /// This shard's part of the audit log, if there is one.
    pub(crate) audit: Option<Rc<Audit>>,
    /// The security state of all listeners.
    pub(crate) listener_securities: Vec<Arc<ListenerSecurity>>,
    /// The handshake queue and buffers of the shard's TLS connections.
    pub(crate) handshakes: Rc<TlsShared>,
    /// The queue of password and token verifications.
    pub(crate) verifications: AuthQueue,
    /// The rate limit of the warnings about denied requests.
    pub(super) denials: RefCell<DenialLimiter>,
    /// When a failed authentication or TLS handshake was last logged as a warning.
    warned_at: Cell<Option<Instant>>,
}

impl ShardSecurity {
    pub(crate) fn new(
        config: &SecurityConfig,
        listener_securities: Vec<Arc<ListenerSecurity>>,
        buckets: Arc<Buckets>,
        audit: Option<Arc<AuditSink>>,
    ) -> Self {
        let token_secret = config.token_secret.clone();
        let services_user = config.services_user.as_ref();
        Self {
            // As in Kafka, an empty secret disables tokens: anyone could compute their HMACs.
            token_secret: token_secret.filter(|secret| !secret.0.is_empty()),
            services_user: services_user.map(|(user, _)| user.name.clone()),
            buckets,
            audit: audit.map(|sink| Rc::new(Audit::new(sink))),
            listener_securities,
            handshakes: Rc::default(),
            verifications: AuthQueue::new(),
            denials: RefCell::default(),
            warned_at: Cell::new(None),
        }
    }

    /// Returns the state for the listener to which other nodes connect. Only the audit log is
    /// shared with the clients' state, so clients cannot delay the handshakes of other nodes.
    pub(crate) fn for_peers(&self) -> Self {
        Self {
            audit: self.audit.clone(),
            ..Self::new(&SecurityConfig::default(), Vec::new(), Arc::default(), None)
        }
    }

    /// Logs a failed authentication.
    pub(crate) fn log_auth_failure(
        &self,
        peer: Option<SocketAddr>,
        listener: &str,
        error: &dyn Display,
    ) {
        self.log_failure("authentication failed", peer, listener, error);
    }

    /// Logs a failed TLS handshake.
    pub(crate) fn log_handshake_failure(
        &self,
        peer: Option<SocketAddr>,
        listener: &str,
        error: &dyn Display,
    ) {
        self.log_failure("TLS handshake failed", peer, listener, error);
    }

    /// Logs a warning at most once per [`AUTH_WARNING_INTERVAL`], and otherwise at debug level.
    fn log_failure(
        &self,
        message: &str,
        peer: Option<SocketAddr>,
        listener: &str,
        error: &dyn Display,
    ) {
        let is_due = |last: Instant| now() - last >= AUTH_WARNING_INTERVAL;
        let peer = peer.map(tracing::field::display);
        if self.warned_at.get().is_none_or(is_due) {
            self.warned_at.set(Some(now()));
            tracing::warn!(peer, listener, %error, "{message}");
        } else {
            tracing::debug!(peer, listener, %error, "{message}");
        }
    }
}
