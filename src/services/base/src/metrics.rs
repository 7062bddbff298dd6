//! The metrics that every service exports at `GET /metrics`: requests, connections and logins.
//!
//! The request pipeline calls [`Metrics::record`] for each response. Requests are counted by route
//! template, such as `/topics/{name}`, because a label with the real path would let clients create
//! any number of series. The middleware [`label_route`] works out the template and attaches it to
//! the response.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use axum::extract::{FromRequestParts as _, RawPathParams, Request};
use axum::http::{Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::logins::Logins;
use crate::{Caller, ServiceError, lock};

const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// Maximum label sets of the request counter. Further ones have the route [`OTHER`].
const SERIES_MAX: usize = 2048;
/// The label of an unknown method, and of a request that reached no route.
const OTHER: &str = "other";
const METHODS: [&str; 7] = ["GET", "POST", "PUT", "DELETE", "PATCH", "HEAD", "OPTIONS"];

/// The template of the route that produced a response. An extension of the response.
#[derive(Clone)]
pub(crate) struct Route(pub(crate) String);

/// A function that returns whether one caller may see a line of `GET /metrics`.
pub type MetricsFilter = Box<dyn Fn(&str) -> bool + Send>;

type FilterSource =
    Box<dyn Fn(Caller) -> BoxFuture<'static, Result<MetricsFilter, ServiceError>> + Send + Sync>;

pub(crate) struct Metrics {
    pub(crate) registry: Mutex<Registry>,
    /// The source of each caller's filter. Without one, every caller sees all metrics.
    pub(crate) filter_for: OnceLock<FilterSource>,
    pub(crate) connections: Gauge,
    requests: Family<[(&'static str, Cow<'static, str>); 3], Counter>,
    /// The number of times that `requests` lacked a label set. Up to [`SERIES_MAX`], this is the
    /// number of its series.
    series: AtomicUsize,
    duration: Histogram,
}

impl Metrics {
    pub(crate) fn new(logins: &Logins) -> Self {
        let metrics = Self {
            registry: Mutex::new(Registry::with_prefix(format!(
                "tailwater_{}",
                logins.service
            ))),
            filter_for: OnceLock::new(),
            connections: Gauge::default(),
            requests: Family::default(),
            series: AtomicUsize::new(0),
            // The buckets range from 250 µs to about 33 seconds.
            duration: Histogram::new(exponential_buckets(0.000_25, 2.0, 18)),
        };

        let mut registry = lock(&metrics.registry);
        registry.register("requests", "HTTP requests", metrics.requests.clone());
        registry.register(
            "request_duration_seconds",
            "Time from a request's head to its response's head",
            metrics.duration.clone(),
        );
        registry.register(
            "connections",
            "Open connections",
            metrics.connections.clone(),
        );
        registry.register(
            "logins",
            "Cached credentials that the broker has accepted",
            logins.count.clone(),
        );
        registry.register(
            "failed_authentications",
            "Failed authentications",
            logins.failures.clone(),
        );
        drop(registry);
        metrics
    }

    /// Counts a request by method, route and status, and records its duration.
    pub(crate) fn record(&self, method: &Method, response: &mut Response, elapsed: Duration) {
        let method = METHODS.into_iter().find(|known| *known == method.as_str());
        let route = response.extensions_mut().remove::<Route>();
        let mut labels = [
            ("method", method.unwrap_or(OTHER).into()),
            ("route", route.map_or(OTHER.into(), |route| route.0.into())),
            ("status", response.status().as_str().to_owned().into()),
        ];

        // Bound the number of series: beyond the limit, a new label set loses its route.
        let is_new = self.requests.get(&labels).is_none();
        if is_new && self.series.fetch_add(1, Ordering::Relaxed) >= SERIES_MAX {
            let [_, (_, route), _] = &mut labels;
            *route = OTHER.into();
        }
        self.requests.get_or_create(&labels).inc();
        self.duration.observe(elapsed.as_secs_f64());
    }

    /// Returns the metrics that `caller` may see.
    pub(crate) async fn response(&self, caller: Caller) -> Result<Response, ServiceError> {
        let mut text = certificate_expiries();
        let encoded = prometheus_client::encoding::text::encode(&mut text, &lock(&self.registry));
        encoded.map_err(|_| ServiceError::Internal)?;

        if let Some(filter_for) = self.filter_for.get() {
            let is_visible = filter_for(caller).await?;
            let lines = text.split_inclusive('\n');
            text = lines.filter(|line| is_visible(line)).collect();
        }
        Ok(([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response())
    }
}

/// Encodes the expiries of the process's certificates. The metric is not in a service's registry,
/// because it has the same name as the broker's, without the service's prefix.
fn certificate_expiries() -> String {
    const NAME: &str = "tailwater_tls_certificate_expiry_timestamp_seconds";

    let mut text = String::new();
    for (file, expiry_s) in tailwater_security::tls::expiries_in_use() {
        // Writing to a `String` cannot fail.
        if text.is_empty() {
            let _ = writeln!(text, "# HELP {NAME} Expiry of the certificates in use.");
            let _ = writeln!(text, "# TYPE {NAME} gauge");
        }
        let file = file.replace('\\', r"\\").replace('"', r#"\""#);
        let _ = writeln!(text, "{NAME}{{file=\"{file}\"}} {expiry_s}");
    }
    text
}

/// Adds the [`Route`] to the response of a matched route.
pub(crate) async fn label_route(request: Request, next: Next) -> Response {
    let (mut parts, body) = request.into_parts();
    let params = RawPathParams::from_request_parts(&mut parts, &())
        .await
        .ok();
    let route = params.and_then(|params| template(parts.uri.path(), &Vec::from_iter(&params)));
    let mut response = next.run(Request::from_parts(parts, body)).await;
    if let Some(route) = route {
        response.extensions_mut().insert(Route(route));
    }
    response
}

/// Returns a matched path with the names of its parameters in place of their values, such as
/// `/topics/{name}` for `/topics/orders`. Returns `None` unless each parameter is exactly one
/// segment, so that the result has nothing that the client chose.
fn template(path: &str, params: &[(&str, &str)]) -> Option<String> {
    let mut template = String::with_capacity(path.len());
    let mut names = params.iter();
    for segment in path.split('/').skip(1) {
        template.push('/');

        // The values are percent-decoded, so a segment with an escape would not compare equal.
        let is_value = segment.contains('%') || params.iter().any(|(_, value)| *value == segment);
        if is_value {
            let (name, _) = names.next()?;
            template.extend(["{", *name, "}"]);
        } else {
            template.push_str(segment)
        }
    }

    // Accept only text that needs no escaping in a label, and only if every parameter was found.
    let is_plain = template
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && !b"\"\\".contains(&byte));
    (is_plain && names.next().is_none()).then_some(template)
}

/// One unit of a gauge, until it is dropped.
#[derive(Debug)]
pub struct GaugeGuard(Gauge);

impl GaugeGuard {
    /// Increments `gauge`.
    #[must_use]
    pub fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_label_has_no_parameter_values() {
        let expected = Some("/subjects/{subject}/versions/{version}");
        let label = |path, subject| template(path, &[("subject", subject), ("version", "1")]);
        assert_eq!(
            label("/subjects/secret/versions/1", "secret").as_deref(),
            expected
        );
        assert_eq!(
            label("/subjects/a%2Fb/versions/1", "a/b").as_deref(),
            expected
        );
        assert_eq!(label("/subjects/1/versions/1", "1").as_deref(), expected);
        assert_eq!(label("/subjects/versions/versions/1", "versions"), None);
        assert_eq!(template("/files/a/b", &[("rest", "a/b")]), None);
    }
}
