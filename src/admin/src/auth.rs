//! Authenticates and authorizes the clients of the admin HTTP API.
//!
//! A client needs one of the admin token, a client certificate, and the credentials of a Kafka user
//! who may describe the cluster. Liveness and readiness checks need nothing, and by default neither
//! do clients on loopback.
//!
//! [`AdminAuth::admit`] decides what it can from the request alone. It leaves a Kafka user to the
//! broker, which [`check_user`] asks.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tailwater_security::tls::Secret;
use tailwater_security::{HttpCredentials, HttpLogin, LoginOutcome, Operation, same_secret};
use tokio::time::timeout;

use crate::broker_state::BrokerState;
use crate::limits::LOGIN_TIMEOUT;

/// Authentication and TLS settings of the admin API.
#[derive(Debug, Clone, Default)]
pub struct AdminAuth {
    /// The token that gives access to every endpoint.
    pub token: Option<Secret>,
    /// A second token, generated at startup for the child process that runs the broker's services,
    /// such as the web console.
    pub services_token: Option<Secret>,
    /// The TLS configuration, if the admin API uses TLS.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// Whether TLS requires a client certificate, so that every connection is already
    /// authenticated.
    pub is_mutual: bool,
    /// Whether clients on loopback must authenticate like remote ones.
    pub authenticates_loopback: bool,
}

/// The client of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Peer {
    pub(crate) address: SocketAddr,
    /// Whether the client has connected to a loopback address.
    pub(crate) is_local: bool,
}

/// The way in which a request has been admitted.
#[derive(Debug)]
pub(crate) enum Admission {
    /// The request needs no further check.
    Granted,
    /// The request may proceed only if the broker accepts this login.
    AsUser(HttpLogin),
}

/// The reason why a request is rejected. The client gets the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rejection {
    #[error(
        "authentication required: send the credentials of a Kafka user over TLS, or the admin \
         token (--admin-token); /healthz and /readyz need no authentication"
    )]
    NoCredentials,
    #[error(
        "authentication failed: invalid admin token; Kafka credentials are accepted only over TLS \
         (--admin-tls)"
    )]
    InvalidToken,
    #[error("authentication failed: invalid credentials")]
    InvalidCredentials,
    #[error(
        "authentication failed: invalid credentials, or this node does not know them because it \
         has not joined its cluster; the admin token works regardless"
    )]
    InvalidOrUnknownCredentials,
    #[error("authorization failed: the user needs {} on the cluster", .0.name())]
    Denied(Operation),
    #[error("the broker is starting or stopping, so only the admin token is accepted")]
    UsersUnavailable,
    #[error("the broker has not checked the credentials in time; retry, or use the admin token")]
    LoginTimeout,
    /// The request may be a DNS rebinding attack.
    #[error("invalid Host header: on a loopback connection, use localhost or a loopback address")]
    ForeignHost,
}

const PUBLIC_PATHS: [&str; 5] = [
    "/health",
    "/healthz",
    "/ready",
    "/readyz",
    "/readyz/in-sync",
];

impl AdminAuth {
    /// Decides whether a request may proceed, or which user the broker has to check first.
    pub(crate) fn admit(
        &self,
        peer: Peer,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<Admission, Rejection> {
        // A trusted local client needs no credentials, but must use a local `Host`.
        if peer.is_local && !self.authenticates_loopback {
            if !has_local_host_header(headers) {
                return Err(Rejection::ForeignHost);
            }
            return Ok(Admission::Granted);
        }
        if self.is_mutual || PUBLIC_PATHS.contains(&path) {
            return Ok(Admission::Granted);
        }

        // The admin token is a bearer token, or the password of any user name.
        let header = headers.get(header::AUTHORIZATION);
        let credentials = header.and_then(|value| HttpCredentials::parse(value.to_str().ok()?));
        let credentials = credentials.ok_or(Rejection::NoCredentials)?;
        if self.is_token(credentials.secret()) {
            return Ok(Admission::Granted);
        }

        // Never accept a password that has crossed the network unencrypted. A client that sends one
        // then fails at once, instead of leaking the password with every request.
        if self.tls.is_none() && !peer.is_local {
            return Err(Rejection::InvalidToken);
        }
        Ok(Admission::AsUser(HttpLogin {
            credentials,
            client: peer.address,
            operations: required_operations(path),
        }))
    }

    fn is_token(&self, Secret(presented): &Secret) -> bool {
        let mut tokens = self.token.iter().chain(&self.services_token);
        tokens.any(|Secret(token)| same_secret(presented.as_bytes(), token.as_bytes()))
    }
}

/// Has the broker authenticate and authorize a Kafka user.
pub(crate) async fn check_user(state: &BrokerState, login: HttpLogin) -> Result<(), Rejection> {
    let views = state.views().ok_or(Rejection::UsersUnavailable)?;
    let outcome = timeout(LOGIN_TIMEOUT, (views.check_login)(login)).await;
    match outcome.map_err(|_| Rejection::LoginTimeout)? {
        LoginOutcome::Allowed => Ok(()),
        LoginOutcome::Unauthenticated if (views.is_fenced)() => {
            Err(Rejection::InvalidOrUnknownCredentials)
        }
        LoginOutcome::Unauthenticated => Err(Rejection::InvalidCredentials),
        LoginOutcome::Denied(operation) => Err(Rejection::Denied(operation)),
        LoginOutcome::Unavailable => Err(Rejection::UsersUnavailable),
    }
}

/// Returns the operations on the cluster that a Kafka user needs for an endpoint.
fn required_operations(path: &str) -> &'static [Operation] {
    match path {
        // The diagnostics include the broker's configuration.
        "/v1/diagnostics" => &[Operation::Describe, Operation::DescribeConfigs],
        _ => &[Operation::Describe],
    }
}

/// Returns whether the `Host` header is absent, `localhost` or a loopback address.
fn has_local_host_header(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(header::HOST) else {
        // Browsers always send `Host`.
        return true;
    };

    let host = host.to_str().unwrap_or_default();
    let name = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((name, _)) => name,
        None => host.split_once(':').map_or(host, |(name, _)| name),
    };
    name == "localhost"
        || name
            .parse()
            .is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let message = format!("{self}\n");
        match self {
            Self::NoCredentials
            | Self::InvalidToken
            | Self::InvalidCredentials
            | Self::InvalidOrUnknownCredentials => {
                // This header makes browsers prompt for a user name and a password.
                let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"tailwater\"")];
                (StatusCode::UNAUTHORIZED, challenge, message).into_response()
            }
            Self::Denied(_) | Self::ForeignHost => (StatusCode::FORBIDDEN, message).into_response(),
            Self::UsersUnavailable => (StatusCode::SERVICE_UNAVAILABLE, message).into_response(),
            Self::LoginTimeout => (StatusCode::GATEWAY_TIMEOUT, message).into_response(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const REMOTE: Peer = Peer {
        address: SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 40_000),
        is_local: false,
    };
    const LOCAL: Peer = Peer {
        address: SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 40_000),
        is_local: true,
    };

    fn admit(
        auth: &AdminAuth,
        peer: Peer,
        path: &str,
        presented: &str,
    ) -> Result<Admission, Rejection> {
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, presented.parse().unwrap());
        auth.admit(peer, path, &headers)
    }

    fn basic(pair: &str) -> String {
        format!("Basic {}", tailwater_security::base64(pair.as_bytes()))
    }

    #[test]
    fn remote_client_without_tls_must_present_token() {
        let auth = AdminAuth {
            token: Some(Secret("open sesame".to_owned())),
            services_token: Some(Secret("generated".to_owned())),
            ..AdminAuth::default()
        };
        for presented in [
            "Bearer open sesame",
            "Bearer generated",
            &basic("me:open sesame"),
        ] {
            let admission = admit(&auth, REMOTE, "/metrics", presented);
            assert!(matches!(admission, Ok(Admission::Granted)), "{presented}");
        }

        for presented in [
            "",
            "Bearer open",
            "Bearer ",
            "Basic b3Blbg==",
            "Basic !",
            "open sesame",
            &basic("alice:password"),
        ] {
            let rejection = admit(&auth, REMOTE, "/metrics", presented).unwrap_err();
            assert_eq!(rejection.into_response().status(), StatusCode::UNAUTHORIZED);
            for path in ["/readyz", "/ready", "/health"] {
                let admission = admit(&auth, REMOTE, path, presented);
                assert!(matches!(admission, Ok(Admission::Granted)));
            }
        }

        // If no token is configured, every token is rejected, including an empty one.
        assert!(admit(&AdminAuth::default(), REMOTE, "/", "Bearer ").is_err());
    }

    #[test]
    fn local_client_authenticates_only_if_loopback_is_not_trusted() {
        let trusting = admit(&AdminAuth::default(), LOCAL, "/metrics", "");
        assert!(matches!(trusting, Ok(Admission::Granted)));

        let auth = AdminAuth {
            authenticates_loopback: true,
            ..AdminAuth::default()
        };
        let anonymous = admit(&auth, LOCAL, "/metrics", "");
        assert_eq!(anonymous.unwrap_err(), Rejection::NoCredentials);

        let as_user = admit(&auth, LOCAL, "/v1/diagnostics", &basic("alice:a:b"));
        let Ok(Admission::AsUser(login)) = as_user else {
            panic!("{as_user:?}");
        };
        assert_eq!(login.credentials.secret().0, "a:b");
        assert!(login.operations.contains(&Operation::DescribeConfigs));
    }
}
