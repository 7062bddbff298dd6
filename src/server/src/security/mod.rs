//! Encryption, authentication, authorization, quotas and auditing for client connections.
//!
//! Contains a listener's security settings ([`Entrance`]), TLS ([`Tls`]), SASL ([`Login`]), authorization for handlers
//! ([`Authorizer`]), quota accounting ([`Usage`]), the audit log ([`Audit`]), and the periodic reloading of
//! certificates and keys. The rules themselves are in `tailwater_security`.

mod access;
mod audit;
mod entrance;
mod login;
mod tls;
pub(crate) mod upkeep;
mod usage;

pub(crate) use access::{Access, Authorizer, OPERATIONS_NOT_ASKED};
pub(crate) use audit::{Action, Audit, AuditSink, Change, Event, Recorder};
pub(crate) use entrance::Entrance;
pub use entrance::{Mechanism, OAuth, Protocol, Sasl};
pub(crate) use login::{AuthFailure, Login, LoginError, Step};
#[cfg(feature = "fuzzing")]
pub use tls::TlsRecords;
pub(crate) use tls::{HandshakeError, Handshakes, Tls};
pub use upkeep::FirstUser;
pub(crate) use usage::Usage;
