//! Checks and response headers that apply to every request: DNS rebinding, cross-site requests and
//! the content security policy.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use tailwater_service::{header_text, is_same_origin};

use crate::context::Console;

const RESPONSE_HEADERS: [(HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src \
         'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'self'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    // With `no-referrer`, browsers would send `Origin: null`.
    (header::REFERRER_POLICY, "same-origin"),
    (header::CACHE_CONTROL, "no-store"),
];

const UNKNOWN_HOST: &str = "Unknown host name. To prevent DNS rebinding, the console accepts only \
                            an IP address, localhost, a bootstrap server's name, the host of \
                            --console-url or a name in --console-hosts.\n";
const CROSS_ORIGIN: &str = "Cross-origin request rejected: the Origin header must match the Host \
                            header or --console-url. Behind a reverse proxy, set --console-url to \
                            the URL in the browser.\n";

/// Rejects a request from another host or origin, and adds the security headers to every response.
/// This is an axum middleware.
pub(crate) async fn check(
    State(console): State<Arc<Console>>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = match rejection(&console, &request) {
        Some(message) => (StatusCode::FORBIDDEN, message).into_response(),
        None => next.run(request).await,
    };
    for (name, value) in RESPONSE_HEADERS {
        response
            .headers_mut()
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
    response
}

/// Returns the reason for rejecting `request`, or `None` if the request is acceptable.
fn rejection(console: &Console, request: &Request) -> Option<&'static str> {
    let host = header_text(request.headers(), header::HOST);
    if !console.host_check.accepts(host) {
        return Some(UNKNOWN_HOST);
    }

    // Only the console's own pages may send a request that can change something. A reverse proxy
    // may have replaced the Host header, so the public URL's origin is accepted too.
    let origin = header_text(request.headers(), header::ORIGIN);
    let public_url = console.config.public_url.as_ref();
    let is_own =
        is_same_origin(origin, host) || public_url.is_some_and(|url| url.origin() == origin);
    if !request.method().is_safe() && !is_own {
        return Some(CROSS_ORIGIN);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_host_on_loopback_despite_sign_in() {
        let accepts = |address: &str, host: &str| {
            let mut config = crate::context::tests::config("PLAIN");
            config.host_names.push("proxy.example".to_owned());
            let console = Console::new(config, address.parse().unwrap()).unwrap();
            let request = Request::builder().header(header::HOST, host);
            rejection(&console, &request.body(axum::body::Body::empty()).unwrap()).is_none()
        };
        assert!(!accepts("127.0.0.1:1", "attacker.example"));
        assert!(accepts("127.0.0.1:1", "proxy.example:443"));
        assert!(accepts("0.0.0.0:1", "any.example"));
    }
}
