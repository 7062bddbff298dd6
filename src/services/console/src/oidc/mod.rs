//! Sign-in through OpenID Connect, with the authorization code flow and PKCE (OpenID Connect Core
//! 1.0, section 3.1; RFC 7636).
//!
//! ```text
//!   browser                    console                      provider          broker
//!      |-- GET /oidc/start ------>|-- discovery --------------->|                |
//!      |<-- redirect -------------|                             |                |
//!      |-- the user signs in ---------------------------------->|                |
//!      |-- GET /oidc/callback --->|-- code, PKCE verifier ----->|                |
//!      |                          |<-- tokens ------------------|                |
//!      |<-- session cookie -------|-- SASL OAUTHBEARER with the user's token --->|
//! ```
//!
//! The console grants nothing itself. It only obtains a bearer token for the user, from which the
//! broker derives the principal and the groups as for any other Kafka client.
//!
//! `handlers` has the two requests above and sign-out. Between them, `pending` keeps the sign-in's
//! secrets in the `state` parameter. `provider` sends the requests to the provider, `tokens`
//! validates its responses, and `grant` renews a session's tokens.

mod config;
mod error;
mod grant;
mod handlers;
mod pending;
mod provider;
mod tokens;

pub use config::{BrokerToken, OidcConfig};
pub(crate) use grant::{Grant, renew_if_due};
pub(crate) use handlers::{callback, sign_out, start};
pub(crate) use provider::{Provider, log_availability};

/// The path that sends the browser to the provider.
pub(crate) const START_PATH: &str = "/oidc/start";
/// The path of the redirect URI, to which the provider sends the browser back.
pub(crate) const CALLBACK_PATH: &str = "/oidc/callback";
