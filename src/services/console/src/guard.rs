//! Checks and response headers that apply to every request: DNS rebinding, cross-site requests and the content
//! security policy.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::context::Console;

const RESPONSE_HEADERS: [(HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    // With `no-referrer`, browsers would send `Origin: null`.
    (header::REFERRER_POLICY, "same-origin"),
    (header::CACHE_CONTROL, "no-store"),
];

const UNKNOWN_HOST: &str = "Unknown host name. To prevent DNS rebinding, the console accepts only an IP address, localhost, a bootstrap server's name or a name in --console-hosts.\n";
const CROSS_ORIGIN: &str = "Cross-origin request rejected: the Origin header must match the Host header. A reverse proxy must pass both on unchanged.\n";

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

fn rejection(console: &Console, request: &Request) -> Option<&'static str> {
    let host = header_text(request.headers(), header::HOST);
    // A rebound name has neither a matching certificate nor the session cookie. It does reach the sign-in form, which
    // on loopback is meant to be out of reach.
    let config = &console.config;
    let accepts_any_host =
        config.tls.is_some() || (console.requires_sign_in() && !console.is_on_loopback);
    let bootstrap = config.kafka.bootstrap.iter().map(|address| &address.host);
    let known = bootstrap.chain(&config.host_names).map(String::as_str);
    if !accepts_any_host && !is_known_host(host, known) {
        return Some(UNKNOWN_HOST);
    }
    let origin = header_text(request.headers(), header::ORIGIN);
    (!request.method().is_safe() && !is_same_origin(origin, host)).then_some(CROSS_ORIGIN)
}

/// Returns a header's value, or an empty string if it is absent or not ASCII.
pub(crate) fn header_text(headers: &HeaderMap, name: HeaderName) -> &str {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

fn is_known_host<'a>(host: &str, mut known: impl Iterator<Item = &'a str>) -> bool {
    let name = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((name, _)) => name,
        None => host.split_once(':').map_or(host, |(name, _)| name),
    };
    name == "localhost"
        || name.parse::<IpAddr>().is_ok()
        || known.any(|known| known.eq_ignore_ascii_case(name))
}

/// Accepts either scheme, because a reverse proxy may terminate TLS.
fn is_same_origin(origin: &str, host: &str) -> bool {
    matches!(origin.split_once("://"), Some(("http" | "https", authority)) if authority == host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_names_that_an_attacker_can_rebind() {
        let is_known = |host| is_known_host(host, ["broker"].into_iter());
        assert!(
            ["localhost:1", "10.0.0.1", "[::1]:8080", "Broker:80"]
                .into_iter()
                .all(is_known)
        );
        assert!(
            !["", "localhost.example", "127.0.0.1.example:1"]
                .into_iter()
                .any(is_known)
        );
    }

    #[test]
    fn origin_must_match_host_and_port() {
        assert!(is_same_origin("https://a:1", "a:1"));
        for origin in [
            "",
            "null",
            "http://a",
            "http://a:2",
            "http://a:1.example",
            "ftp://a:1",
        ] {
            assert!(!is_same_origin(origin, "a:1"), "{origin}");
        }
    }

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
