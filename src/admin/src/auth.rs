//! Authenticates the clients of the admin HTTP API.
//!
//! The HTTP server calls [`AdminAuth::rejection`] for each request that does not arrive over
//! loopback. Such a request needs a token or a client certificate, unless it is a liveness or
//! readiness check.

use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tailwater_security::same_secret;
use tailwater_security::tls::Secret;

/// Authentication and TLS settings for remote clients of the admin API.
#[derive(Debug, Clone, Default)]
pub struct AdminAuth {
    /// The token that remote clients must present.
    pub token: Option<Secret>,
    /// A second token, generated at startup for the child process that runs the broker's services,
    /// such as the web console.
    pub services_token: Option<Secret>,
    /// The TLS configuration, if the admin API uses TLS.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// Whether TLS requires a client certificate, so that every connection is already
    /// authenticated.
    pub is_mutual: bool,
}

const PUBLIC_PATHS: [&str; 5] = [
    "/health",
    "/healthz",
    "/ready",
    "/readyz",
    "/readyz/in-sync",
];

const UNAUTHORIZED_MESSAGE: &str = "authentication required: remote clients must present a token \
                                    (--admin-token) or a client certificate (--admin-client-ca); \
                                    /healthz and /readyz need no authentication\n";

impl AdminAuth {
    /// Returns a 401 response if the request is not authorized.
    pub(crate) fn rejection(&self, path: &str, headers: &HeaderMap) -> Option<Response> {
        if self.is_mutual || PUBLIC_PATHS.contains(&path) || self.has_valid_token(headers) {
            return None;
        }
        // This header makes browsers prompt for a password; the token is accepted as that password.
        let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"tailwater\"")];
        Some((StatusCode::UNAUTHORIZED, challenge, UNAUTHORIZED_MESSAGE).into_response())
    }

    fn has_valid_token(&self, headers: &HeaderMap) -> bool {
        let is_valid = |presented: &[u8]| {
            let mut tokens = self.token.iter().chain(&self.services_token);
            tokens.any(|Secret(token)| same_secret(presented, token.as_bytes()))
        };

        let presented = headers
            .get(header::AUTHORIZATION)
            .and_then(|presented| presented.to_str().ok());
        let Some((scheme, presented)) = presented.and_then(|presented| presented.split_once(' '))
        else {
            return false;
        };

        if scheme.eq_ignore_ascii_case("bearer") {
            return is_valid(presented.trim().as_bytes());
        }

        // HTTP Basic sends `USER:PASSWORD` in base64. The password is the token, and the user is
        // ignored.
        let pair = tailwater_security::from_base64(presented.trim()).unwrap_or_default();
        let colon = pair.iter().position(|byte| *byte == b':');
        let password = colon
            .and_then(|colon| pair.get(colon + 1..))
            .unwrap_or_default();
        scheme.eq_ignore_ascii_case("basic") && is_valid(password)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(auth: &AdminAuth, path: &str, presented: &str) -> Option<StatusCode> {
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, presented.parse().unwrap());
        auth.rejection(path, &headers)
            .map(|rejected| rejected.status())
    }

    #[test]
    fn remote_client_must_present_token() {
        let auth = AdminAuth {
            token: Some(Secret("open sesame".to_owned())),
            services_token: Some(Secret("generated".to_owned())),
            ..AdminAuth::default()
        };
        let basic = format!("Basic {}", tailwater_security::base64(b"me:open sesame"));
        for presented in ["Bearer open sesame", "Bearer generated", &basic] {
            assert_eq!(status(&auth, "/metrics", presented), None, "{presented}");
        }
        for presented in [
            "",
            "Bearer open",
            "Bearer ",
            "Basic b3Blbg==",
            "Basic !",
            "open sesame",
        ] {
            assert_eq!(
                status(&auth, "/metrics", presented),
                Some(StatusCode::UNAUTHORIZED),
                "{presented}"
            );
            for path in ["/readyz", "/ready", "/health"] {
                assert_eq!(status(&auth, path, presented), None);
            }
        }
        // If no token is configured, every token is rejected, including an empty one.
        assert!(status(&AdminAuth::default(), "/", "Bearer ").is_some());
    }
}
