//! The MQTT gateway's state that lasts as long as the process.
//!
//! The [`Environment`] is the part that never changes. The [`Gateway`] adds the current
//! [`Instance`]: a copy of the *state topic* (the Kafka topic with all sessions and retained
//! messages), and the producers and consumers that the connections share. [`Gateway::instance`]
//! starts an instance for the first client, and replaces the instance after a failure.

use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Client, Config, Tokio};
use tailwater_feed::{Feeds, RouteError, Routes};
use tailwater_service::{Caller, LogThrottle, ServiceContext};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::access::{AccessTable, Rules};
use crate::config::MqttConfig;
use crate::error::{MqttError, Result};
use crate::instance::Instance;
use crate::metrics::Metrics;
use crate::store::STATE_TOPIC;

/// The time for which the gateway's requests are retried. It covers the election of a new leader.
pub(crate) const KAFKA_TIMEOUT: Duration = Duration::from_secs(20);
/// The time after which a new client also tries the other bootstrap servers, because the first may
/// hang.
const CONNECT_FALLBACK_DELAY: Duration = Duration::from_millis(500);
const SUPERVISION_INTERVAL: Duration = Duration::from_secs(5);
/// The time for storing sessions at shutdown. The process exits after one second.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(800);

/// The settings, and the gateway's own access to Kafka.
pub(crate) struct Environment {
    pub(crate) context: Arc<ServiceContext>,
    pub(crate) config: MqttConfig,
    pub(crate) routes: Routes,
    pub(crate) metrics: Metrics,
    /// The shared readers that follow Kafka topics for the subscribers.
    pub(crate) feeds: Arc<Feeds>,
    /// The gateway's own user.
    pub(crate) identity: Caller,
    pub(crate) rules: Rules,
}

impl Environment {
    /// Connects as the gateway's own user.
    pub(crate) async fn connect(&self) -> Result<Client<Tokio>> {
        self.connect_with(|_| {}).await
    }

    /// Like [`Self::connect`], with a changed configuration.
    pub(crate) async fn connect_with(&self, change: fn(&mut Config)) -> Result<Client<Tokio>> {
        let mut config = self.identity.kafka()?;
        config.timeout = KAFKA_TIMEOUT;
        config.reads_uncommitted = false;
        change(&mut config);

        // Race against a second attempt that starts later, with the next bootstrap server.
        let mut rotated = config.clone();
        let has_others = config.bootstrap.len() > 1;
        let fallback = async move {
            sleep(CONNECT_FALLBACK_DELAY).await;
            rotated.bootstrap.rotate_left(1);
            Box::pin(Client::connect(Tokio, rotated)).await
        };
        tokio::select! {
            connected = Box::pin(Client::connect(Tokio, config)) => Ok(connected?),
            Ok(client) = fallback, if has_others => Ok(client),
        }
    }
}

/// An attempt to start an [`Instance`].
struct Startup {
    finished_at: Instant,
    outcome: Result<Arc<Instance>>,
}

/// The gateway. It starts an [`Instance`] when one is needed, and replaces one that has stopped.
pub(crate) struct Gateway {
    pub(crate) environment: Arc<Environment>,
    pub(crate) access: Arc<AccessTable>,
    /// The limit on log lines about rejected connections.
    pub(crate) rejection_log: LogThrottle,
    last_startup: Mutex<Option<Startup>>,
}

impl Gateway {
    pub(crate) fn new(
        context: &Arc<ServiceContext>,
        config: MqttConfig,
        identity: &Config,
    ) -> Result<Arc<Self>, RouteError> {
        let metrics = Metrics::new(context);
        let identity = context.own_caller(identity);
        let rules = if context.requires_credentials() {
            Rules::follow(identity.clone())
        } else {
            Rules::none()
        };
        let environment = Arc::new(Environment {
            context: Arc::clone(context),
            routes: Routes::parse(&config.routes)?,
            config,
            feeds: Feeds::new(Default::default(), metrics.fallback_fetches.clone()),
            metrics,
            identity,
            rules,
        });
        Ok(Arc::new(Self {
            access: AccessTable::new(&environment),
            environment,
            rejection_log: LogThrottle::default(),
            last_startup: Mutex::default(),
        }))
    }

    /// Returns the running instance, or starts one. Concurrent callers share a failure.
    pub(crate) async fn instance(&self) -> Result<Arc<Instance>> {
        let called = Instant::now();
        let mut last_startup = self.last_startup.lock().await;
        if let Some(last) = &*last_startup {
            match &last.outcome {
                Ok(running) if running.store.check().is_ok() => return Ok(Arc::clone(running)),
                // Share a failure that has happened while this call waited for the lock.
                Err(error) if last.finished_at > called || *error == MqttError::ShuttingDown => {
                    return Err(error.clone());
                }
                _ => {}
            }
        }

        let outcome = Box::pin(Instance::start(&self.environment)).await;
        self.report(outcome.as_ref().err());
        let outcome = outcome.map_err(MqttError::unavailable);
        *last_startup = Some(Startup {
            finished_at: Instant::now(),
            outcome: outcome.clone(),
        });
        outcome
    }

    /// Returns whether an instance has ever been needed.
    pub(crate) async fn was_started(&self) -> bool {
        self.last_startup.lock().await.is_some()
    }

    /// Makes the gateway unready after an error, and ready without one.
    fn report(&self, error: Option<&MqttError>) {
        if let Some(error) = error {
            tracing::warn!(%error, "cannot load the MQTT state");
        }
        let reason = error.map(|_| format!("cannot load {STATE_TOPIC}; see the log"));
        self.environment.context.set_unready(reason);
    }

    /// Keeps an instance running in the background, and closes the instance at `shutdown`.
    ///
    /// An instance is needed even without clients, because it publishes the delayed wills of stored
    /// sessions. Such sessions can exist once the state topic exists, which the first client of any
    /// gateway creates.
    pub(crate) async fn supervise(self: Arc<Self>, shutdown: impl Future<Output = ()>) {
        let gateway = Arc::clone(&self);
        let supervisor = tokio::spawn(async move {
            loop {
                if gateway.was_started().await || Box::pin(gateway.has_state_topic()).await {
                    _ = gateway.instance().await;
                }
                sleep(SUPERVISION_INTERVAL).await;
            }
        });
        shutdown.await;
        supervisor.abort();

        // Prevent further startups, and give the connections time to store their sessions.
        let close = async {
            let closed = Startup {
                finished_at: Instant::now(),
                outcome: Err(MqttError::ShuttingDown),
            };
            let last = self.last_startup.lock().await.replace(closed);
            if let Some(Startup {
                outcome: Ok(instance),
                ..
            }) = last
            {
                instance.store.close().await;
            }
        };
        _ = timeout(SHUTDOWN_TIMEOUT, close).await;
    }

    /// Returns whether the state topic exists. Makes the gateway unready if the broker rejects its
    /// user.
    async fn has_state_topic(&self) -> bool {
        let described = async {
            let mut client = self.environment.identity.client().await?;
            Ok::<_, MqttError>(tailwater_feed::describe(&mut client, STATE_TOPIC).await?)
        };
        let error = described.await.err();
        let rejection = error
            .as_ref()
            .filter(|error| matches!(error, MqttError::BadCredentials | MqttError::Rejected(_)));
        self.report(rejection);
        error.is_none()
    }
}
