//! The state of the web console: [`Console`] is shared by all requests, and [`Context`] belongs to
//! one request.
//!
//! Handlers reach Kafka, the schema registry and the analytics service through [`Console`], always
//! with the credentials of the signed-in user. It also holds the limits on concurrent work. A
//! *scan* reads a range of a topic's records for one page, and a *live tail* streams new records to
//! a browser. A [`Quota`] rejects work at its limit, whereas a [`Budget`] or a semaphore makes it
//! wait.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use axum::response::{IntoResponse, Redirect, Response};
use tailwater_analytics_api::{AnalyticsClient, AnalyticsError};
use tailwater_client::{Client, Consumer, Tokio};
use tailwater_schema::rest::authorization;
use tailwater_schema::{RegistryClient, RegistryError};
use tailwater_service::{
    BEARER, Budget, BudgetPermit, HostCheck, PooledClient, Quota, QuotaPermit, SignInAttempts,
    WorkerPool, supported_mechanisms,
};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::admin_api::AdminApi;
use crate::availability::{Availability, Probes};
use crate::cookie::Cookie;
use crate::discovery::AdminApis;
use crate::error::{ConsoleError, Result};
use crate::history::History;
use crate::location::Location;
use crate::oidc::{self, Provider};
use crate::session::{Session, Sessions};
use crate::{ConsoleConfig, PublicUrl, kafka};

/// Maximum requests that query the cluster at once. Others wait for up to [`QUEUE_TIMEOUT`].
const REQUESTS_MAX: usize = 64;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for all the queries of one page or change.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum sign-ins at the broker, in total and from one address. Others wait.
const SIGN_INS_MAX: usize = 64;
const SIGN_INS_PER_ADDRESS_MAX: usize = 16;
/// Maximum running record scans. Each holds one poll's records.
const RUNNING_SCANS_MAX: usize = 8;
/// Maximum running and waiting scans of one user. Further ones are rejected, because each also
/// counts towards [`REQUESTS_MAX`], which limits their total.
const SCANS_PER_USER_MAX: usize = 6;
/// Maximum live tails. Further ones are rejected.
const TAILS_MAX: usize = 16;
/// Maximum live tails that hold a poll's records at once. The others wait.
const TAIL_POLLS_MAX: usize = 2;
/// Maximum requests of one user to the analytics service. Further ones are rejected. The threads of
/// [`WorkerPool::Calls`] limit their total.
const ANALYTICS_REQUESTS_PER_USER_MAX: usize = 4;
/// Time allowed for one request to the analytics service. It is below [`REQUEST_TIMEOUT`], so that
/// the error names the service.
const ANALYTICS_TIMEOUT: Duration = Duration::from_secs(19);
/// The memory at which a poll stops decoding records.
const POLL_BYTES_MAX: usize = 16 << 20;

/// The state that all requests share.
pub(crate) struct Console {
    pub(crate) config: ConsoleConfig,
    /// The SASL mechanisms that the sign-in form offers.
    pub(crate) mechanisms: Vec<&'static str>,
    /// The identity provider, if users can sign in through OpenID Connect.
    pub(crate) oidc: Option<Arc<Provider>>,
    /// The cookie with the session's ID.
    pub(crate) session_cookie: Cookie,
    /// The cookie that binds a sign-in at the identity provider to the browser that started it.
    pub(crate) browser_cookie: Cookie,
    pub(crate) sessions: Sessions,
    pub(crate) sign_in_attempts: SignInAttempts,
    /// The sign-ins that the broker is checking, by address. This budget is separate from
    /// `requests`, so that sign-in attempts cannot delay the users who have signed in.
    pub(crate) sign_ins: Budget,
    pub(crate) admin_apis: AdminApis,
    /// The last hour's time series, for the charts.
    pub(crate) history: History,
    pub(crate) host_check: HostCheck,
    probes: Probes,
    /// Counts live tails by user.
    pub(crate) tails: Quota,
    /// Enforces [`TAIL_POLLS_MAX`].
    pub(crate) tail_polls: Arc<Semaphore>,
    /// Counts running and waiting scans by user.
    scans: Quota,
    running_scans: Budget,
    analytics_requests: Quota,
    requests: Budget,
}

impl Console {
    pub(crate) fn new(mut config: ConsoleConfig, address: SocketAddr) -> io::Result<Self> {
        let mut mechanisms = supported_mechanisms("console", &config.sasl_mechanisms)?;
        let authenticates = !mechanisms.is_empty();
        let public_url = config.public_url.as_ref();

        let mut oidc = None;
        if let Some(oidc_config) = &config.oidc {
            let Some(url) = public_url.filter(|_| mechanisms.contains(&BEARER)) else {
                let message = "OpenID Connect needs a public URL and the mechanism OAUTHBEARER";
                return Err(io::Error::other(message));
            };
            let provider = Provider::new(oidc_config.clone(), url.clone());
            oidc = Some(Arc::new(provider.map_err(io::Error::other)?));
            if oidc_config.is_exclusive {
                mechanisms.clear();
            }
        }

        let has_tls = config.tls.is_some();
        config
            .host_names
            .extend(public_url.map(|url| url.host().to_owned()));
        let host_check = HostCheck::new(
            &config.kafka,
            &config.host_names,
            address,
            has_tls,
            authenticates,
        );

        // A user is waiting for each page, so the timeouts are short.
        let kafka = &mut config.kafka;
        "tailwater-console".clone_into(&mut kafka.client_id);
        kafka.connect_timeout = Duration::from_secs(3);
        kafka.request_timeout = Duration::from_secs(5);
        kafka.timeout = Duration::from_secs(2);
        kafka.response_bytes_max = 64 << 20;

        Ok(Self {
            sessions: Sessions::new(authenticates),
            mechanisms,
            oidc,
            session_cookie: Cookie::new("session", address.port(), public_url),
            browser_cookie: Cookie::new("browser", address.port(), public_url),
            sign_in_attempts: SignInAttempts::default(),
            sign_ins: Budget::new(SIGN_INS_MAX).with_owner_max(SIGN_INS_PER_ADDRESS_MAX),
            admin_apis: AdminApis::new(&config.admin),
            history: History::new(),
            host_check,
            probes: Probes::default(),
            tails: Quota::new(TAILS_MAX),
            tail_polls: Arc::new(Semaphore::new(TAIL_POLLS_MAX)),
            scans: Quota::unlimited().with_owner_max(SCANS_PER_USER_MAX),
            running_scans: Budget::new(RUNNING_SCANS_MAX),
            analytics_requests: Quota::unlimited().with_owner_max(ANALYTICS_REQUESTS_PER_USER_MAX),
            requests: Budget::new(REQUESTS_MAX),
            config,
        })
    }

    pub(crate) fn requires_sign_in(&self) -> bool {
        !self.mechanisms.is_empty() || self.oidc.is_some()
    }

    /// Returns the path under which browsers open the console, such as `/kafka`. It is empty at the
    /// root.
    pub(crate) fn base_path(&self) -> &str {
        let url = self.config.public_url.as_ref();
        url.map_or("", PublicUrl::base_path)
    }

    /// Returns a redirect to one of the console's pages.
    pub(crate) fn redirect(&self, location: impl fmt::Display) -> Response {
        Redirect::to(&format!("{}{location}", self.base_path())).into_response()
    }

    /// Returns the valid session that the request's cookie identifies, and marks it as used.
    pub(crate) fn session_of(&self, headers: &HeaderMap) -> Option<Arc<Session>> {
        let id = self.session_cookie.value(headers).unwrap_or_default();
        self.sessions.resume(id, Instant::now())
    }

    /// Fails unless users may read and produce records.
    pub(crate) fn check_shows_messages(&self) -> Result<()> {
        if self.config.shows_messages {
            Ok(())
        } else {
            Err(ConsoleError::Disabled(
                "This console does not show or produce messages. Start it with \
                 `--console-messages` to allow that.",
            ))
        }
    }

    /// Fails if the console is read-only.
    pub(crate) fn check_allows_changes(&self) -> Result<()> {
        if self.config.is_read_only {
            return Err(ConsoleError::Disabled(
                "This console is read-only, because it was started with `--console-read-only`.",
            ));
        }
        Ok(())
    }

    /// Returns why the errors of jobs and connectors are hidden, if they are. They can quote
    /// records, in a form that no mask applies to.
    pub(crate) fn why_errors_are_hidden(&self) -> Option<&'static str> {
        if !self.config.shows_messages {
            Some("It may quote a message, which this console shows only with `--console-messages`.")
        } else if !self.config.masks.is_empty() {
            Some("It may quote a field that this console masks.")
        } else {
            None
        }
    }

    /// Opens a new Kafka client as the session's user.
    pub(crate) async fn connect(
        &self,
        session: &Session,
    ) -> std::result::Result<Client<Tokio>, tailwater_client::Error> {
        let mut config = self.config.kafka.clone();
        config.sasl = session.credentials();
        Box::pin(Client::connect(Tokio, config)).await
    }

    /// Returns a Kafka client from the session's pool.
    pub(crate) async fn client(&self, session: &Session) -> Result<PooledClient> {
        let connect = self.connect(session);
        session
            .clients()
            .take(&session.principal, connect, ConsoleError::Busy)
            .await
    }

    /// Returns a client of the schema registry that acts as the session's user, if there is a
    /// registry.
    pub(crate) fn registry(&self, session: &Session) -> Option<RegistryClient> {
        let registry = self.config.registry.as_ref()?;
        Some(registry.with_credentials(session.credentials().as_ref()))
    }

    /// Calls the schema registry as the session's user.
    pub(crate) async fn call_registry<T: Send + 'static>(
        &self,
        session: &Session,
        call: impl FnOnce(&RegistryClient) -> std::result::Result<T, RegistryError> + Send + 'static,
    ) -> Result<T> {
        let registry = self.registry(session).ok_or(ConsoleError::Disabled(
            "This console has no schema registry. Start it with `--services console,registry` or \
             `--services-registry-url`.",
        ))?;
        let result = WorkerPool::Calls
            .run(&session.principal, move |_| call(&registry))
            .await;

        // The outer error means that no thread was free or the call panicked. The inner error is
        // the registry's.
        Ok(result.map_err(|_| ConsoleError::Busy("schema registry requests"))??)
    }

    /// Calls the analytics service as the session's user.
    pub(crate) async fn analytics<T: Send + 'static>(
        &self,
        session: &Session,
        call: impl FnOnce(&AnalyticsClient) -> std::result::Result<T, AnalyticsError> + Send + 'static,
    ) -> Result<T> {
        let client = self
            .config
            .analytics
            .as_ref()
            .ok_or(ConsoleError::Disabled(
                "This console has no analytics service. Start the full edition with `--services \
                 console,analytics`, or set `--services-analytics-url`.",
            ))?;
        let client = client
            .with_authorization(session.credentials().as_ref().and_then(authorization))
            .with_timeout(Some(ANALYTICS_TIMEOUT));

        let busy = || ConsoleError::Busy("requests to the analytics service");
        let permit = self
            .analytics_requests
            .try_acquire(session.principal.clone())
            .ok_or_else(busy)?;
        let called = WorkerPool::Calls.run(&session.principal, move |_| {
            // The call continues if the HTTP request is cancelled, so it keeps the permit.
            let _permit = permit;
            call(&client)
        });
        Ok(called.await.map_err(|_| busy())??)
    }

    /// Opens a new consumer as the session's user.
    pub(crate) async fn consumer(&self, session: &Session) -> Result<Consumer<Tokio>> {
        let mut consumer = Consumer::new(self.connect(session).await?);
        consumer.poll_bytes_max = POLL_BYTES_MAX;
        Ok(consumer)
    }

    /// Waits until a scan may run, or fails at once if the user has too many. The caller holds both
    /// permits during the scan.
    pub(crate) async fn admit_scan(
        &self,
        session: &Session,
    ) -> Result<(QuotaPermit, BudgetPermit)> {
        let busy = || ConsoleError::Busy("message scans");
        let admitted = self
            .scans
            .try_acquire(session.principal.clone())
            .ok_or_else(busy)?;
        let running = self.running_scans.acquire(&session.principal, 1).await;
        Ok((admitted, running))
    }

    /// Runs `work` within the limits on concurrency and time, after renewing the session's token if
    /// that is due.
    pub(crate) async fn limited<T>(
        &self,
        session: &Arc<Session>,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        oidc::renew_if_due(session).await?;

        let permit = timeout(QUEUE_TIMEOUT, self.requests.acquire(&session.principal, 1)).await;
        let _permit = permit.map_err(|_| ConsoleError::Busy("concurrent requests"))?;
        timeout(REQUEST_TIMEOUT, work)
            .await
            .map_err(|_| ConsoleError::TimedOut)?
    }
}

/// One request of a signed-in user, with a Kafka client that acts as that user.
pub(crate) struct Context {
    pub(crate) console: Arc<Console>,
    pub(crate) session: Arc<Session>,
    pub(crate) location: Location,
    pub(crate) client: PooledClient,
    /// Complete only after [`Self::probe_brokers`].
    pub(crate) availability: Availability,
    may_describe_cluster: bool,
}

impl Context {
    /// Connects, or reuses a connection, and asks the broker whether the user may describe the
    /// cluster.
    pub(crate) async fn open(
        console: &Arc<Console>,
        session: &Arc<Session>,
        location: &Location,
    ) -> Result<Self> {
        let mut client = console.client(session).await?;
        let status = Box::pin(kafka::cluster_status(&mut client)).await?;
        Ok(Self {
            may_describe_cluster: status.may_describe,
            availability: Availability {
                lacks_controller: status.lacks_controller,
                ..Availability::default()
            },
            console: Arc::clone(console),
            session: Arc::clone(session),
            location: location.clone(),
            client,
        })
    }

    /// Finds the brokers that do not respond.
    pub(crate) async fn probe_brokers(&mut self) -> Result<()> {
        let cluster = self.client.describe_brokers().await?;
        let probed = self
            .console
            .probes
            .unresponsive(&self.console.config.kafka, &cluster);
        self.availability.unresponsive = probed.await;
        self.availability.broker_count = cluster.brokers.len();
        Ok(())
    }

    /// Returns the admin APIs, if the user may see their data. Pages also call this before they
    /// show the history, which was sampled from those APIs.
    pub(crate) fn admin_apis(&self) -> Result<Vec<Arc<AdminApi>>> {
        let apis = self.console.admin_apis.all();
        if apis.is_empty() {
            return Err(ConsoleError::Disabled(
                "This data comes from the admin API of Tailwater brokers, and the console was \
                 started without an admin address and has found none.",
            ));
        }
        self.check_may_describe_cluster()?;
        Ok(apis)
    }

    pub(crate) fn check_may_describe_cluster(&self) -> Result<()> {
        if self.may_describe_cluster {
            Ok(())
        } else {
            Err(ConsoleError::Forbidden(
                "This requires the DESCRIBE permission on the cluster.".to_owned(),
            ))
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    pub(crate) fn config(mechanism: &str) -> ConsoleConfig {
        ConsoleConfig {
            kafka: tailwater_client::Config::new(Vec::new()),
            sasl_mechanisms: vec![mechanism.to_owned()],
            admin: Vec::new(),
            discovery: None,
            registry: None,
            analytics: None,
            gateways: Vec::new(),
            tls: None,
            host_names: Vec::new(),
            public_url: None,
            oidc: None,
            trusted_proxies: Default::default(),
            shows_messages: false,
            is_read_only: false,
            masks: Default::default(),
            version: "",
        }
    }

    fn console(mechanism: &str) -> io::Result<Console> {
        Console::new(config(mechanism), ([127, 0, 0, 1], 0).into())
    }

    #[test]
    fn refuses_to_start_without_a_usable_mechanism() {
        assert!(console("GSSAPI").is_err_and(|error| error.to_string().contains("GSSAPI")));
    }

    #[tokio::test]
    async fn abandoned_analytics_requests_count_towards_the_limit() {
        let mut console = console("PLAIN").unwrap();
        let session = Session::new(None);
        console.config.analytics = AnalyticsClient::new("http://127.0.0.1:1", None).ok();
        let mut senders = Vec::new();
        for _ in 0..ANALYTICS_REQUESTS_PER_USER_MAX {
            let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
            senders.push(sender);
            let request = console.analytics(&session, |_| Ok(receiver.blocking_recv()));
            assert!(request.now_or_never().is_none());
        }
        let rejected = console.analytics(&session, |_| Ok(())).await;
        assert!(matches!(rejected, Err(ConsoleError::Busy(_))));
    }

    #[test]
    fn limits_waiting_scans_across_the_sessions_of_a_user() {
        let console = console("PLAIN").unwrap();
        let [first, second, other] = ["a", "a", "b"].map(|user| {
            let mut session = Session::new(None);
            user.clone_into(&mut session.principal);
            session
        });
        let mut scans: Vec<_> = (0..SCANS_PER_USER_MAX)
            .map(|_| Box::pin(console.admit_scan(&first)))
            .collect();
        let running: Vec<_> = scans
            .iter_mut()
            .filter_map(|scan| scan.now_or_never())
            .collect();
        assert_eq!(running.len(), RUNNING_SCANS_MAX / 2);
        let rejected = console.admit_scan(&second).now_or_never();
        assert!(matches!(rejected, Some(Err(ConsoleError::Busy(_)))));
        assert!(
            matches!(console.admit_scan(&other).now_or_never(), Some(Ok(_))),
            "another user does not wait"
        );
    }

    #[test]
    fn scan_of_a_newcomer_waits_behind_those_of_many_users() {
        let console = console("PLAIN").unwrap();
        let sessions: [_; 20] = std::array::from_fn(|user| {
            let mut session = Session::new(None);
            session.principal = user.to_string();
            session
        });
        let mut scans = sessions
            .each_ref()
            .map(|session| Box::pin(console.admit_scan(session)));
        let outcomes = scans.each_mut().map(|scan| scan.now_or_never());
        assert!(outcomes.iter().flatten().all(Result::is_ok));
    }
}
