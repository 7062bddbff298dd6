//! The entry point of a service: its configuration, and the state that its requests share.
//!
//! A service creates one [`ServiceContext`] at startup, and passes its router to
//! [`ServiceContext::serve`]. That runs the accept loop, sends each request through the
//! [`Pipeline`] of common checks, and periodically expires *logins*, which are cached credentials
//! that the broker has accepted. A *gateway*, a service for a protocol other than HTTP, calls
//! [`ServiceContext::serve_protocol`] and [`ServiceContext::authenticate`] instead.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, header};
use futures_util::future::BoxFuture;
use prometheus_client::registry::Metric;
use tailwater_client::Config;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use crate::clients::{ClientTable, ConnectedClient};
use crate::connector::{Connector, DISCOVERY_INTERVAL, KnownBrokers};
use crate::login::{Login, LoginId};
use crate::logins::{ConnectionAuth, Logins};
use crate::metrics::{Metrics, MetricsFilter};
use crate::pipeline::Pipeline;
use crate::readiness::{NotReady, Readiness};
use crate::server::Transport;
use crate::socket::{CertifiedName, Socket, SocketHandler};
use crate::{
    Administrator, AuditLog, Caller, ConnectionLimits, HostCheck, ServiceError, TrustedProxies,
    credentials, lock, server, supported_mechanisms,
};

const EXPIRE_INTERVAL: Duration = Duration::from_secs(5);
const DISCOVERY_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The settings that all services have.
#[derive(Debug, Clone)]
pub struct ServiceConfig {
    /// The client configuration. Its credentials, client ID and timeouts are replaced.
    pub kafka: Config,
    /// The SASL mechanisms of the broker's listener. If there are none, every caller is
    /// `ANONYMOUS`.
    pub sasl_mechanisms: Vec<String>,
    /// The TLS configuration, or `None` for plain HTTP.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// The accepted `Host` names besides IP addresses, `localhost` and the bootstrap servers.
    pub host_names: Vec<String>,
    /// The proxies that are trusted to report their clients' addresses.
    pub trusted_proxies: TrustedProxies,
    /// The other origins whose web pages may send requests, such as `https://app.example`. `*`
    /// allows all.
    pub allowed_origins: Vec<String>,
    /// The audit log.
    pub audit: AuditLog,
    /// Whether the service lists its clients at `GET /clients`, and has metrics for them.
    pub is_gateway: bool,
}

/// The limits and public paths of one service.
#[derive(Debug, Clone, Copy)]
pub struct ServerOptions {
    /// Maximum open connections. A further one replaces an idle one, or else is closed at once.
    pub connections_max: usize,
    /// Maximum open connections from one address, or one IPv6 /64 prefix.
    pub connections_per_address_max: usize,
    /// Maximum size of a request body. Larger ones get status 413.
    pub body_bytes_max: usize,
    /// The exact paths that need no authentication. Their requests have no
    /// [`Caller`](crate::Caller) and no body.
    ///
    /// An entry with the prefix `ws:`, such as `ws:/graphql`, makes the path public only for
    /// WebSocket upgrades. The service must then authenticate the client within the WebSocket.
    pub public_paths: &'static [&'static str],
}

/// The time limits of connections and requests. See [`ConnectionLimits`] for the first three.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    pub(crate) header: Duration,
    pub(crate) write: Duration,
    pub(crate) idle: Duration,
    /// Time allowed for a request body.
    pub(crate) body: Duration,
    /// Time allowed for the router to return a response head.
    pub(crate) handler: Duration,
}

impl Timeouts {
    pub(crate) const DEFAULT: Self = Self {
        header: Duration::from_secs(30),
        write: Duration::from_secs(30),
        idle: Duration::from_secs(120),
        body: Duration::from_secs(30),
        handler: Duration::from_secs(60),
    };
}

/// The state that all requests of one service share.
pub struct ServiceContext {
    pub(crate) logins: Arc<Logins>,
    pub(crate) metrics: Metrics,
    pub(crate) clients: Arc<ClientTable>,
    pub(crate) is_gateway: bool,
    pub(crate) host_check: HostCheck,
    pub(crate) allowed_origins: Vec<String>,
    tls: Option<Arc<rustls::ServerConfig>>,
    trusted_proxies: TrustedProxies,
    readiness: Readiness,
}

impl ServiceContext {
    /// Creates the context of the service `name`, which listens on `address`.
    ///
    /// # Errors
    /// Fails if the broker requires SASL and none of its mechanisms is supported.
    pub fn new(
        name: &'static str,
        config: ServiceConfig,
        address: SocketAddr,
    ) -> Result<Arc<Self>, ServiceError> {
        let mechanisms = supported_mechanisms(&format!("{name} service"), &config.sasl_mechanisms)?;
        let has_tls = config.tls.is_some();
        let authenticates = !mechanisms.is_empty();
        let host_check = HostCheck::new(
            &config.kafka,
            &config.host_names,
            address,
            has_tls,
            authenticates,
        );

        let kafka = client_config(name, config.kafka);
        let logins = Logins::new(name, Connector::new(kafka), mechanisms, config.audit);
        let metrics = Metrics::new(&logins);
        let clients = Arc::<ClientTable>::default();
        if config.is_gateway {
            clients.register_metrics(&mut lock(&metrics.registry));
        }

        Ok(Arc::new(Self {
            metrics,
            clients,
            is_gateway: config.is_gateway,
            logins: Arc::new(logins),
            host_check,
            allowed_origins: config.allowed_origins,
            tls: config.tls,
            trusted_proxies: config.trusted_proxies,
            readiness: Readiness::default(),
        }))
    }

    /// Returns the client configuration, without credentials.
    #[must_use]
    pub fn kafka(&self) -> &Config {
        &self.logins.kafka.config
    }

    /// Returns the brokers that new clients try after the bootstrap servers.
    #[must_use]
    pub fn known_brokers(&self) -> &KnownBrokers {
        &self.logins.kafka.known
    }

    /// Returns the proxies that are trusted to report their clients' addresses.
    #[must_use]
    pub fn trusted_proxies(&self) -> &TrustedProxies {
        &self.trusted_proxies
    }

    /// Returns whether callers need credentials.
    #[must_use]
    pub fn requires_credentials(&self) -> bool {
        !self.logins.mechanisms.is_empty()
    }

    /// Authenticates a caller of a protocol other than HTTP, with the same logins and failure
    /// limits. The password may be a JSON Web Token if the broker accepts those.
    ///
    /// # Errors
    /// Fails if the broker rejects the credentials or is unreachable, or `address` has too many
    /// failures.
    pub async fn authenticate(
        &self,
        user: &str,
        password: &str,
        address: IpAddr,
    ) -> Result<Caller, ServiceError> {
        let authorization = credentials::from_password(user, password, &self.logins.mechanisms)?;
        let headers = HeaderMap::from_iter([(header::AUTHORIZATION, authorization)]);
        self.authenticate_headers(&headers, address, &ConnectionAuth::default())
            .await
    }

    /// Authenticates a request by its `Authorization` header. All requests of a connection share
    /// `connection`.
    ///
    /// # Errors
    /// Same as [`Self::authenticate`].
    pub async fn authenticate_headers(
        &self,
        headers: &HeaderMap,
        address: IpAddr,
        connection: &ConnectionAuth,
    ) -> Result<Caller, ServiceError> {
        let login = self
            .logins
            .authenticate(headers, address, connection)
            .await?;
        Ok(Caller {
            login,
            logins: Arc::clone(&self.logins),
            address,
        })
    }

    /// Returns the caller that a client certificate names. It has no Kafka credentials, so the
    /// service must authorize it in another way.
    #[must_use]
    pub fn certified_caller(&self, name: &CertifiedName, address: IpAddr) -> Caller {
        Caller {
            login: Arc::new(self.logins.certified(&name.0, address)),
            logins: Arc::clone(&self.logins),
            address,
        }
    }

    /// Adds an authenticated client of a gateway to `GET /clients`, until the result is dropped.
    #[must_use]
    pub fn register_client(&self, user: &str, address: IpAddr, id: &str) -> ConnectedClient {
        self.clients.insert(user, address, id)
    }

    /// Returns the service itself as a caller, with the credentials of `identity`. It is never
    /// revoked.
    #[must_use]
    pub fn own_caller(&self, identity: &Config) -> Caller {
        let logins = Arc::clone(&self.logins);
        let mut kafka = self.logins.kafka.clone();
        kafka.config.sasl.clone_from(&identity.sasl);

        // This login is not in the table of logins, so a fixed ID suffices. The anonymous login has
        // all zeros.
        let id = LoginId([u8::MAX; 32]);
        let name = logins.service.to_owned();
        let caller = Caller {
            login: Arc::new(Login::new(id, name, kafka, logins.verify_interval)),
            logins,
            address: IpAddr::from([0_u8; 4]),
        };
        *lock(&caller.login.administrator) = Some(Administrator::new(&caller.principal()));
        caller
    }

    /// Exports a metric as `tailwater_<service>_<name>`. A counter's name gets the suffix `_total`.
    pub fn register_metric(&self, name: &str, help: &str, metric: impl Metric) {
        lock(&self.metrics.registry).register(name, help, metric);
    }

    /// Makes `GET /metrics` show each caller only the lines that pass the caller's filter. A service
    /// needs this if its labels have names that not every user may see.
    ///
    /// # Panics
    /// If it is called twice.
    pub fn filter_metrics(
        &self,
        filter_for: impl Fn(Caller) -> BoxFuture<'static, Result<MetricsFilter, ServiceError>>
        + Send
        + Sync
        + 'static,
    ) {
        let is_first = self.metrics.filter_for.set(Box::new(filter_for)).is_ok();
        assert!(is_first, "a service has one filter for its metrics");
    }

    /// Makes `GET /ready` fail with this reason, which anyone can read, or clears the reason.
    pub fn set_unready(&self, reason: Option<String>) {
        *lock(&self.readiness.reported) = reason;
    }

    /// Makes `GET /ready` also depend on `check`, whose error anyone can read. It runs at most once
    /// a second, after a broker has responded, and is cancelled after three seconds.
    pub fn set_readiness_check<E: std::error::Error + Send + Sync + 'static>(
        &self,
        check: impl Fn() -> BoxFuture<'static, Result<(), E>> + Send + Sync + 'static,
    ) {
        *lock(&self.readiness.service_check) = Some(Arc::new(move || {
            let checked = check();
            Box::pin(async move {
                checked
                    .await
                    .map_err(|error| NotReady::Check(Arc::new(error)))
            })
        }));
    }

    /// Returns why the service is not ready. Calls within a second share one probe.
    pub async fn unready(&self) -> Option<String> {
        let reason = self.readiness.check(&self.logins).await.err()?;
        Some(reason.to_string())
    }

    /// Serves `router` until `shutdown` completes, and then lets requests and upgraded connections
    /// finish for up to half a second.
    ///
    /// Adds the Host and Origin checks, CORS, `GET /health`, `/ready` and `/metrics`, and the
    /// limits on bodies and time. A handler's panic becomes status 500. Every request that reaches
    /// `router` has the extension [`Caller`](crate::Caller), except for
    /// [`ServerOptions::public_paths`].
    ///
    /// A connection, also an upgraded one, is closed after a write has been blocked for 30 seconds,
    /// or after two minutes without traffic.
    pub async fn serve(
        self: Arc<Self>,
        listener: TcpListener,
        router: Router,
        options: ServerOptions,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) {
        self.serve_with(
            listener,
            router,
            options,
            Timeouts::DEFAULT,
            None,
            Box::pin(shutdown),
        )
        .await;
    }

    /// Serves a protocol in which the client speaks first. Connections that begin with `GET /` or
    /// `DELETE /` are served as by [`Self::serve`], and the same limits apply to both kinds.
    ///
    /// A handler's future is dropped half a second after `shutdown` completes, and when its
    /// connection is [evicted](crate::ConnectionPermit::serve) before the client has authenticated.
    pub async fn serve_protocol<F: Future<Output = ()> + Send + 'static>(
        self: Arc<Self>,
        listener: TcpListener,
        router: Router,
        options: ServerOptions,
        handler: impl Fn(Socket) -> F + Send + Sync + 'static,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) {
        let handler: SocketHandler = Arc::new(move |socket| Box::pin(handler(socket)));
        self.serve_with(
            listener,
            router,
            options,
            Timeouts::DEFAULT,
            Some(handler),
            Box::pin(shutdown),
        )
        .await;
    }

    /// Returns a boxed future, so that the server is compiled once instead of in each service.
    pub(crate) fn serve_with(
        self: Arc<Self>,
        listener: TcpListener,
        router: Router,
        options: ServerOptions,
        timeouts: Timeouts,
        other_protocol: Option<SocketHandler>,
        shutdown: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        let limits = ConnectionLimits {
            connections_max: options.connections_max,
            connections_per_address_max: options.connections_per_address_max,
            header_timeout: timeouts.header,
            exchange_timeout: None,
            write_timeout: timeouts.write,
            idle_timeout: timeouts.idle,
        };

        let pipeline = Arc::new(Pipeline::new(Arc::clone(&self), router, options, timeouts));
        let new_handler = move || {
            let pipeline = Arc::clone(&pipeline);

            // Each connection gets its own handler, whose requests share one authentication state.
            let connection = Arc::new(ConnectionAuth::default());
            move |request| Box::pin(Arc::clone(&pipeline).handle(Arc::clone(&connection), request))
        };

        let transport = Transport {
            tls: self.tls.clone(),
            proxies: self.trusted_proxies.clone(),
            other_protocol,
        };
        let open = self.metrics.connections.clone();
        let served = server::accept(listener, transport, limits, open, new_handler, shutdown);

        Box::pin(async move {
            let expire = async {
                loop {
                    sleep(EXPIRE_INTERVAL).await;
                    self.logins.expire(Instant::now());
                }
            };
            tokio::select! {
                () = served => {}
                () = expire => {}
                // With SASL the service has no credentials, so only its callers' clients discover
                // brokers.
                () = self.discover_brokers(), if self.logins.mechanisms.is_empty() => {}
            }
        })
    }

    /// Keeps the known brokers, and the hosts in the anonymous user's ACLs, current while there are
    /// no requests.
    async fn discover_brokers(&self) {
        loop {
            let is_connected = self.logins.anonymous.kafka.connect().await.is_ok();
            let delay = if is_connected {
                DISCOVERY_INTERVAL
            } else {
                DISCOVERY_RETRY_DELAY
            };
            sleep(delay).await;
        }
    }
}

/// Returns `kafka` with the client ID, timeouts and limits of the service `name`, and without
/// credentials.
#[must_use]
pub fn client_config(name: &str, kafka: Config) -> Config {
    Config {
        client_id: format!("tailwater-{name}"),
        connect_timeout: Duration::from_secs(3),
        request_timeout: Duration::from_secs(10),
        timeout: Duration::from_secs(5),
        response_bytes_max: 64 << 20,
        sasl: None,
        ..kafka
    }
}
