//! The steps that every HTTP request passes before and after the service's router.
//!
//! The server calls [`Pipeline::handle`] for each request. It checks the Host and Origin headers
//! and calls [`Pipeline::respond`], which serves the built-in paths, authenticates the caller,
//! applies the caller's limits, reads the body and calls the router. `handle` then adds the common
//! headers and records the metrics.
//!
//! The built-in paths are `/health`, `/ready`, `/metrics` and, on a *gateway* (a service for
//! another protocol, such as MQTT), `/clients`. An error response has a five-digit code, which is
//! the HTTP status and two digits for the cause; see [`ServiceError::error_code`].

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::extract::DefaultBodyLimit;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, Router, middleware};
use futures_util::FutureExt as _;
use hyper::body::Incoming;
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use tailwater_security::Operation;
use tokio::time::{Instant, timeout};

use crate::context::Timeouts;
use crate::error::{DENIED, UNAVAILABLE};
use crate::logins::ConnectionAuth;
use crate::metrics::{Route, label_route};
use crate::{
    BEARER, Caller, ConnectionPermit, Peer, Quota, ServerOptions, ServiceContext, ServiceError,
    body, error_response, header_text, memory, origin,
};

/// A service's router, together with the checks and limits that surround it.
pub(crate) struct Pipeline {
    context: Arc<ServiceContext>,
    router: TowerToHyperService<Router>,
    options: ServerOptions,
    timeouts: Timeouts,
    /// The number of requests in progress for each principal. This quota has no limits and only
    /// counts. While memory is short, [`memory::admit_request`] uses the count to reject a
    /// principal's second concurrent request.
    requests: Quota,
}

impl Pipeline {
    pub(crate) fn new(
        context: Arc<ServiceContext>,
        mut router: Router,
        options: ServerOptions,
        timeouts: Timeouts,
    ) -> Self {
        if router.has_routes() {
            router = router.route_layer(middleware::from_fn(label_route));
        }
        // Disable axum's body limit, because `respond` applies the service's own. `with_state`
        // builds the routes once instead of for each request.
        let router = router.layer(DefaultBodyLimit::disable()).with_state(());
        Self {
            context,
            router: TowerToHyperService::new(router),
            options,
            timeouts,
            requests: Quota::unlimited(),
        }
    }

    /// Serves one request. Every error, and a panic, becomes a response.
    pub(crate) async fn handle(
        self: Arc<Self>,
        connection: Arc<ConnectionAuth>,
        request: Request<Incoming>,
    ) -> Response {
        let started = Instant::now();
        let method = request.method().clone();
        let (mut parts, body) = request.into_parts();
        if let Some(uri) = without_trailing_slash(&parts.uri) {
            parts.uri = uri;
        }
        let mut body = Body::new(body);
        let waits_to_send = parts.headers.contains_key(header::EXPECT);

        let (origin, outcome) = match self.check_origin(&parts.headers) {
            Ok(origin) => {
                let responded = AssertUnwindSafe(self.respond(&connection, parts, &mut body));
                let outcome = responded.catch_unwind().await;
                (origin, outcome.unwrap_or(Err(ServiceError::Internal)))
            }
            Err(error) => (None, Err(error)),
        };

        // Drain an unread body, unless the client waits for `100 Continue` before it sends one.
        if !body.is_end_stream() && !waits_to_send {
            body::discard(body).await;
        }

        let mut response = outcome.unwrap_or_else(IntoResponse::into_response);
        self.add_headers(&mut response, origin);
        self.context
            .metrics
            .record(&method, &mut response, started.elapsed());
        response
    }

    /// Checks the Host and Origin headers. Returns the origin of an allowed cross-origin request.
    fn check_origin(&self, headers: &HeaderMap) -> Result<Option<HeaderValue>, ServiceError> {
        if !self
            .context
            .host_check
            .accepts(header_text(headers, header::HOST))
        {
            return Err(ServiceError::UnknownHost);
        }
        let service = self.context.logins.service;
        origin::cross_origin(headers, &self.context.allowed_origins, service)
    }

    /// Returns whether the request needs no authentication.
    ///
    /// A public path with the prefix `ws:`, such as `ws:/graphql`, matches only a WebSocket
    /// upgrade, after which the service authenticates the client itself. For any other request the
    /// prefix is not stripped, so the entry matches no path.
    fn is_public(&self, parts: &Parts) -> bool {
        let is_upgrade = parts.method == Method::GET && parts.headers.contains_key(header::UPGRADE);
        self.options.public_paths.iter().any(|&public| {
            let path = match public.strip_prefix("ws:") {
                Some(path) if is_upgrade => path,
                _ => public,
            };
            path == parts.uri.path()
        })
    }

    /// Returns the response to a request. If it does not read `body`, the caller must discard it.
    async fn respond(
        &self,
        connection: &ConnectionAuth,
        mut parts: Parts,
        body: &mut Body,
    ) -> Result<Response, ServiceError> {
        let context = &self.context;
        let path = parts.uri.path();

        // Serve what needs no authentication: CORS preflights, probes and public paths.
        if parts.method == Method::OPTIONS
            && parts
                .headers
                .contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
        {
            return Ok(origin::preflight());
        }
        let is_get = matches!(parts.method, Method::GET | Method::HEAD);

        // The built-in paths bypass the router, so they set their route label for the metrics here.
        let labelled =
            |response: Response| Ok((Extension(Route(path.to_owned())), response).into_response());
        match path {
            "/health" if is_get => return labelled(status("ok")),
            "/ready" if is_get => {
                return labelled(match Box::pin(context.unready()).await {
                    Some(reason) => {
                        error_response(StatusCode::SERVICE_UNAVAILABLE, UNAVAILABLE, &reason)
                    }
                    None => status("ready"),
                });
            }
            // Route the request without its body, so that unauthenticated clients cannot use up the
            // memory budget.
            _ if self.is_public(&parts) => {
                return self.route(parts, Body::empty()).await;
            }
            _ => {}
        }

        // Authenticate, and serve the built-in paths that need a caller.
        let &Peer(address) = parts.extensions.get().ok_or(ServiceError::Internal)?;
        let permit = parts.extensions.get::<ConnectionPermit>();
        let permit = permit.ok_or(ServiceError::Internal)?;
        permit.set_signing_in();
        let caller = context
            .authenticate_headers(&parts.headers, address, connection)
            .await?;
        if is_get && path == "/metrics" {
            return labelled(context.metrics.response(caller).await?);
        }
        if is_get && path == "/clients" && context.is_gateway {
            return labelled(Box::pin(self.list_clients(&caller, &parts.uri)).await?);
        }

        // Count the connection in the caller's share of the connections. Then count the request,
        // which fails if memory is short and the caller has another request in progress.
        let user = caller.principal();
        permit.assign_to(&user)?;
        let _in_progress = memory::admit_request(&self.requests, &user)?;
        parts.extensions.insert(caller);

        // Read the whole body. Its memory is reserved until the router has responded.
        if body.is_end_stream() {
            return self.route(parts, Body::empty()).await;
        }
        let read = body::read(body, self.options.body_bytes_max, &user);
        let read = timeout(self.timeouts.body, read).await;
        let (bytes, _memory) = read.map_err(|_| ServiceError::BodyTimedOut)??;

        // Tell `handle` that there is nothing left to drain.
        *body = Body::empty();
        self.route(parts, Body::from(bytes)).await
    }

    /// Serves `GET /clients?search=TEXT`, which lists a gateway's connected clients.
    async fn list_clients(&self, caller: &Caller, uri: &Uri) -> Result<Response, ServiceError> {
        if !caller
            .cluster_operations()
            .await?
            .contains(&Operation::Describe)
        {
            caller.audit_denial("Describe", "Cluster", "kafka-cluster");
            let message = "listing clients requires the Describe permission on the cluster";
            return Ok(error_response(StatusCode::FORBIDDEN, DENIED, message));
        }

        let mut query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
        let (_, search) = query.find(|(name, _)| name == "search").unwrap_or_default();
        Ok(Json(
            self.context
                .clients
                .list(self.context.logins.service, &search),
        )
        .into_response())
    }

    /// Calls the service's router, within the time limit.
    async fn route(&self, parts: Parts, body: Body) -> Result<Response, ServiceError> {
        let routed = Box::pin(self.router.call(Request::from_parts(parts, body)));
        let routed = timeout(self.timeouts.handler, routed).await;
        routed
            .map(|Ok(response)| response)
            .map_err(|_| ServiceError::TimedOut)
    }

    /// Adds the headers that all responses have. `origin` is the origin of an allowed cross-origin
    /// request.
    fn add_headers(&self, response: &mut Response, origin: Option<HeaderValue>) {
        let is_unauthorized = response.status() == StatusCode::UNAUTHORIZED;
        let headers = response.headers_mut();
        headers.insert(
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        );
        if !self.context.allowed_origins.is_empty() {
            headers.append(header::VARY, HeaderValue::from_static("Origin"));
        }
        if let Some(origin) = origin {
            origin::allow(headers, origin);
        }

        // A 401 response names the authentication schemes that the broker's mechanisms allow.
        if is_unauthorized && !headers.contains_key(header::WWW_AUTHENTICATE) {
            let mechanisms = &self.context.logins.mechanisms;
            if mechanisms != &[BEARER] {
                let basic = HeaderValue::from_static(r#"Basic realm="Tailwater", charset="UTF-8""#);
                headers.append(header::WWW_AUTHENTICATE, basic);
            }
            if mechanisms.contains(&BEARER) {
                let bearer = HeaderValue::from_static(r#"Bearer realm="Tailwater""#);
                headers.append(header::WWW_AUTHENTICATE, bearer);
            }
        }
    }
}

/// Returns the URI without the slash at the end of its path, if it has one. Confluent's servers
/// ignore that slash.
fn without_trailing_slash(uri: &Uri) -> Option<Uri> {
    let path = uri
        .path()
        .strip_suffix('/')
        .filter(|path| !path.is_empty())?;
    let path_and_query = match uri.query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(path_and_query.try_into().ok()?);
    Uri::from_parts(parts).ok()
}

fn status(status: &str) -> Response {
    (
        [(header::CONTENT_TYPE, "application/json")],
        format!(r#"{{"status":"{status}"}}"#),
    )
        .into_response()
}
