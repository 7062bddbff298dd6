//! Who comes in at a listener, and what they may do there.
//!
//! Owns what a listener asks of its clients ([`Entrance`]), its encryption ([`Tls`]), logins ([`Login`]), the
//! questions of handlers ([`Authorizer`]), quotas ([`Usage`]), the audit log ([`Audit`]), and what is renewed while
//! the server runs ([`upkeep`]). The rules themselves are `tailwater_security`'s.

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
