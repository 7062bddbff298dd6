//! The state that all requests share, and the state of one request.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Client, Tokio};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::admin_api::AdminApi;
use crate::error::{ConsoleError, Result};
use crate::history::History;
use crate::location::Location;
use crate::session::{PooledClient, Session, Sessions};
use crate::sign_in::{MECHANISMS, SignInAttempts};
use crate::{ConsoleConfig, kafka};

/// Maximum requests that query the cluster at once. Others wait for up to [`QUEUE_TIMEOUT`].
const REQUESTS_MAX: usize = 32;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for all the queries of one page or change.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum concurrent record scans and live tails. Each holds one poll's records. Further scans wait, and further
/// tails are rejected.
const SCANS_MAX: usize = 4;
const TAILS_MAX: usize = 16;

/// The state that all requests share.
pub(crate) struct Console {
    pub(crate) config: ConsoleConfig,
    /// The SASL mechanisms that both the broker and the console support.
    pub(crate) mechanisms: Vec<&'static str>,
    /// Includes the port, because browsers share cookies among all ports of a host.
    pub(crate) cookie_name: String,
    pub(crate) sessions: Sessions,
    pub(crate) sign_in_attempts: SignInAttempts,
    pub(crate) admin_apis: Vec<AdminApi>,
    pub(crate) history: History,
    pub(crate) scans: Semaphore,
    pub(crate) tails: Arc<Semaphore>,
    requests: Semaphore,
}

impl Console {
    pub(crate) fn new(mut config: ConsoleConfig, port: u16) -> io::Result<Self> {
        let offered = &config.sasl_mechanisms;
        let is_offered = |name: &&str| {
            offered
                .iter()
                .any(|offered| offered.eq_ignore_ascii_case(name))
        };
        let mechanisms: Vec<_> = MECHANISMS.into_iter().filter(is_offered).collect();
        if mechanisms.is_empty() && !offered.is_empty() {
            return Err(io::Error::other(format!(
                "the console cannot sign users in with {}: enable one of {}",
                offered.join(", "),
                MECHANISMS.join(", ")
            )));
        }
        let kafka = &mut config.kafka;
        "tailwater-console".clone_into(&mut kafka.client_id);
        kafka.connect_timeout = Duration::from_secs(3);
        kafka.request_timeout = Duration::from_secs(5);
        kafka.timeout = Duration::from_secs(2);
        kafka.response_bytes_max = 64 << 20;
        Ok(Self {
            sessions: Sessions::new(!mechanisms.is_empty()),
            mechanisms,
            cookie_name: format!("tailwater_session_{port}"),
            sign_in_attempts: SignInAttempts::default(),
            admin_apis: config.admin.iter().cloned().map(AdminApi::new).collect(),
            history: History::new(),
            scans: Semaphore::new(SCANS_MAX),
            tails: Arc::new(Semaphore::new(TAILS_MAX)),
            requests: Semaphore::new(REQUESTS_MAX),
            config,
        })
    }

    pub(crate) fn requires_sign_in(&self) -> bool {
        !self.mechanisms.is_empty()
    }

    /// Fails unless users may read and produce records.
    pub(crate) fn check_shows_messages(&self) -> Result<()> {
        match self.config.shows_messages {
            true => Ok(()),
            false => Err(ConsoleError::Disabled(
                "This console does not show or produce messages. Start it with `--console-messages` to allow that.",
            )),
        }
    }

    /// Opens a new Kafka client as the session's user.
    pub(crate) async fn connect(&self, session: &Session) -> Result<PooledClient> {
        let mut config = self.config.kafka.clone();
        config.sasl.clone_from(&session.credentials);
        let client = Box::pin(Client::connect(Tokio, config)).await?;
        Ok(PooledClient {
            client,
            opened: Instant::now(),
        })
    }

    /// Runs `work` within the limits on concurrency and time.
    pub(crate) async fn limited<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let permit = timeout(QUEUE_TIMEOUT, self.requests.acquire()).await;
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
    pub(crate) client: Client<Tokio>,
    client_opened: Instant,
    may_describe_cluster: bool,
}

impl Context {
    /// Connects, or reuses a connection, and asks the broker whether the user may describe the cluster.
    pub(crate) async fn open(
        console: &Arc<Console>,
        session: &Arc<Session>,
        location: &Location,
    ) -> Result<Self> {
        let PooledClient { mut client, opened } = match session.take_client() {
            Some(pooled) => pooled,
            None => console.connect(session).await?,
        };
        Ok(Self {
            may_describe_cluster: Box::pin(kafka::may_describe_cluster(&mut client)).await?,
            console: Arc::clone(console),
            session: Arc::clone(session),
            location: location.clone(),
            client,
            client_opened: opened,
        })
    }

    /// Keeps the client for the session's next request.
    pub(crate) fn close(self) {
        self.session.return_client(PooledClient {
            client: self.client,
            opened: self.client_opened,
        });
    }

    /// Returns the admin APIs, if the user may see their data. That also applies to what was sampled from them.
    pub(crate) fn admin_apis(&self) -> Result<&[AdminApi]> {
        if self.console.admin_apis.is_empty() {
            return Err(ConsoleError::Disabled(
                "This data comes from the admin API of Tailwater brokers, and the console was started without an admin address.",
            ));
        }
        self.check_may_describe_cluster()?;
        Ok(&self.console.admin_apis)
    }

    pub(crate) fn check_may_describe_cluster(&self) -> Result<()> {
        match self.may_describe_cluster {
            true => Ok(()),
            false => Err(ConsoleError::Forbidden(
                "This requires the DESCRIBE permission on the cluster.".to_owned(),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refuses_to_start_without_a_usable_mechanism() {
        let config = ConsoleConfig {
            kafka: tailwater_client::Config::new(Vec::new()),
            sasl_mechanisms: vec!["GSSAPI".to_owned()],
            admin: Vec::new(),
            tls: None,
            shows_messages: false,
            version: "",
        };
        assert!(Console::new(config, 0).is_err_and(|error| error.to_string().contains("GSSAPI")));
    }
}
