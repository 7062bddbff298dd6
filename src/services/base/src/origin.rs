//! Protects a service from hostile web pages in its users' browsers. These checks run before any
//! other handling of a request.
//!
//! In *DNS rebinding*, an attacker points a name of their own at the service's address, so that the
//! browser treats the service as part of the attacker's site. [`HostCheck`] defeats that by
//! rejecting unknown names in the `Host` header. [`cross_origin`] rejects requests from other
//! origins unless they are configured, and [`preflight`] and [`allow()`] implement CORS for the
//! configured origins.

use std::net::{IpAddr, SocketAddr};

use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tailwater_client::Config;

use crate::ServiceError;

const PREFLIGHT_HEADERS: [(HeaderName, &str); 3] = [
    (
        header::ACCESS_CONTROL_ALLOW_METHODS,
        "GET, HEAD, POST, PUT, PATCH, DELETE",
    ),
    (
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        // The wildcard is for `Kafka-Header-NAME`. It does not cover `Authorization`.
        "Authorization, Content-Type, Idempotency-Key, Last-Event-ID, *",
    ),
    (header::ACCESS_CONTROL_MAX_AGE, "600"),
];

/// The check of the `Host` header that prevents DNS rebinding.
#[derive(Debug)]
pub struct HostCheck {
    /// The accepted names besides IP addresses and `localhost`, or `None` if all are accepted.
    names: Option<Vec<String>>,
}

impl HostCheck {
    /// Creates the check for a service on `address`. It accepts `host_names` and the bootstrap
    /// servers of `kafka`.
    #[must_use]
    pub fn new(
        kafka: &Config,
        host_names: &[String],
        address: SocketAddr,
        has_tls: bool,
        authenticates: bool,
    ) -> Self {
        // With TLS or with authentication, any name is safe: a rebound name has no matching
        // certificate, and the attacker has no credentials. Loopback is the exception, because
        // rebinding would let an outsider guess passwords there.
        let accepts_any = has_tls || (authenticates && !address.ip().to_canonical().is_loopback());
        let bootstrap = kafka.bootstrap.iter().map(|address| &address.host);
        let names = (!accepts_any).then(|| bootstrap.chain(host_names).cloned().collect());
        Self { names }
    }

    /// Returns whether a request with this `Host` header may be served.
    #[must_use]
    pub fn accepts(&self, host: &str) -> bool {
        let names = self.names.as_ref();
        names.is_none_or(|names| is_known_host(host, names.iter().map(String::as_str)))
    }
}

/// Returns the `Origin` of an allowed cross-origin request, or `None` if the request is not
/// cross-origin.
pub(crate) fn cross_origin(
    headers: &HeaderMap,
    allowed: &[String],
    service: &'static str,
) -> Result<Option<HeaderValue>, ServiceError> {
    let Some(value) = headers.get(header::ORIGIN) else {
        return Ok(None);
    };
    let origin = value.to_str().unwrap_or_default();
    let matches = |allowed: &String| {
        allowed == "*" || allowed.trim_end_matches('/').eq_ignore_ascii_case(origin)
    };
    if allowed.iter().any(matches) {
        return Ok(Some(value.clone()));
    }
    if is_same_origin(origin, header_text(headers, header::HOST)) {
        Ok(None)
    } else {
        Err(ServiceError::CrossOrigin(service))
    }
}

/// Returns the response to a CORS preflight request.
pub(crate) fn preflight() -> Response {
    (StatusCode::NO_CONTENT, PREFLIGHT_HEADERS).into_response()
}

/// Lets a page of `origin` read the response. It must send its own `Authorization` header:
/// credentials that the browser has stored are never allowed.
pub(crate) fn allow(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(
        header::ACCESS_CONTROL_EXPOSE_HEADERS,
        HeaderValue::from_static("*"),
    );
}

/// Returns a header's value, or an empty string if it is absent or not ASCII.
#[must_use]
pub fn header_text(headers: &HeaderMap, name: HeaderName) -> &str {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

fn is_known_host<'a>(host: &str, mut known: impl Iterator<Item = &'a str>) -> bool {
    // Strip the port, and the brackets of an IPv6 address.
    let name = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((name, _)) => name,
        None => host.split_once(':').map_or(host, |(name, _)| name),
    };
    name == "localhost"
        || name.parse::<IpAddr>().is_ok()
        || known.any(|known| known.eq_ignore_ascii_case(name))
}

/// Returns whether an `Origin` header names the `Host`. Accepts either scheme, because a reverse
/// proxy may terminate TLS.
#[must_use]
pub fn is_same_origin(origin: &str, host: &str) -> bool {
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
}
