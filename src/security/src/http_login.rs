//! The credentials in an HTTP request to the admin API, and the broker's decision about them.
//!
//! The admin API parses the credentials, and the server checks them against the Kafka users and
//! ACLs. Neither crate depends on the other, so the types that they exchange are here.

use std::net::SocketAddr;

use crate::keystore::Secret;
use crate::{Operation, from_base64};

/// The contents of an `Authorization` header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HttpCredentials {
    /// A user name and a password (RFC 7617).
    Basic {
        /// The user's name, or the ID of a delegation token.
        user: String,
        /// The user's password, or the HMAC of a delegation token.
        password: Secret,
    },
    /// A bearer token (RFC 6750).
    Bearer(Secret),
}

/// A client that claims to be a Kafka user, and the permissions that its request needs.
#[derive(Debug, Clone)]
pub struct HttpLogin {
    /// The credentials, which have not been checked yet.
    pub credentials: HttpCredentials,
    /// The client's address, to which ACLs and rate limits apply.
    pub client: SocketAddr,
    /// The operations on the cluster resource, all of which must be allowed.
    pub operations: &'static [Operation],
}

/// The decision about an [`HttpLogin`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoginOutcome {
    /// The credentials are valid, and the user has the permissions.
    Allowed,
    /// The credentials are invalid. The reason is not revealed.
    Unauthenticated,
    /// The credentials are valid, but the user lacks this operation on the cluster.
    Denied(Operation),
    /// The broker cannot check credentials now, because it is starting or stopping.
    Unavailable,
}

impl HttpCredentials {
    /// Parses the value of an `Authorization` header. Returns `None` if it is malformed, or has
    /// another scheme.
    pub fn parse(header: &str) -> Option<Self> {
        let (scheme, encoded) = header.split_once(' ')?;
        let encoded = encoded.trim();
        if scheme.eq_ignore_ascii_case("bearer") {
            return Some(Self::Bearer(Secret(encoded.to_owned())));
        }
        if !scheme.eq_ignore_ascii_case("basic") {
            return None;
        }

        let pair = String::from_utf8(from_base64(encoded)?).ok()?;
        let (user, password) = pair.split_once(':')?;
        Some(Self::Basic {
            user: user.to_owned(),
            password: Secret(password.to_owned()),
        })
    }

    /// Returns the password or the token.
    pub fn secret(&self) -> &Secret {
        match self {
            Self::Basic { password, .. } => password,
            Self::Bearer(token) => token,
        }
    }
}
