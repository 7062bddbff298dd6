//! Authentication, authorization, quotas and auditing for client connections.
//!
//! Contains a listener's security settings ([`ListenerSecurity`]), SASL ([`SaslAuthenticator`]),
//! authorization for handlers ([`Authorizer`]), quota accounting ([`QuotaTracker`]), the audit log
//! ([`Audit`]), and the periodic reloading of certificates and keys. The rules themselves are in
//! `tailwater_security`, and the TLS record layer is in `net`.

mod access;
pub(crate) mod access_changes;
mod admin_logins;
mod audit;
mod listener_security;
mod peer_security;
mod quota_tracker;
pub(crate) mod refresh;
pub(crate) mod revocation;
mod sasl;
mod shard_security;

pub(crate) use access::{AUTHORIZED_OPERATIONS_OMITTED, Access, Authorizer};
pub(crate) use admin_logins::AdminLoginQueue;
pub use admin_logins::AdminLogins;
pub(crate) use audit::{Action, Audit, AuditSink, Change, Event, Recorder};
pub(crate) use listener_security::ListenerSecurity;
pub(crate) use peer_security::{PeerSecurity, PeerSecurityError};
pub(crate) use quota_tracker::QuotaTracker;
pub(crate) use sasl::{AuthFailure, SaslAuthenticator, Step};
pub(crate) use shard_security::ShardSecurity;
