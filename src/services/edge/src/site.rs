//! The state that the edge service's three tasks share. The service forwards this broker's topics
//! to a central cluster, and gets the broker's configuration from there.
//!
//! - The *site* is this broker.
//! - The *upstream* is the central cluster.
//! - The *site file* is the configuration from the upstream.
//! - The *configurator* task applies the site file, and publishes the file's settings.
//! - The *forwarder* task copies the records.
//! - The *reporter* task sends the site's status upstream, with the errors that the other two tasks
//!   have noted with [`Site::report`].

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tailwater_backoff::Backoff;
use tailwater_client::{Client, Config, Error, Tokio, Topic};
use tailwater_fleet::{EdgeSettings, SiteName};
use tailwater_schema::RegistryClient;
use tailwater_security::escape::one_line;
use tailwater_security::random_bytes;
use tailwater_security::tls::Keystore;
use tailwater_service::lock;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::checkpoint::Checkpoint;
use crate::error::{EdgeError, Result};
use crate::limits::UpstreamClock;
use crate::metrics::EdgeMetrics;
use crate::reporter::CloneDetector;

const ERROR_BYTES_MAX: usize = 600;

/// The contents of `--edge-upstream`.
pub(crate) struct Upstream {
    pub(crate) site: SiteName,
    pub(crate) config: Config,
    pub(crate) trust: Option<Keystore>,
}

impl Upstream {
    pub(crate) fn registry(&self, url: &str) -> Result<RegistryClient> {
        match RegistryClient::new(url, self.trust.as_ref()) {
            Ok(client) => Ok(client.with_credentials(self.config.sasl.as_ref())),
            Err(error) => Err(EdgeError::Schema(error.to_string())),
        }
    }
}

/// The configuration and the state that the configurator, the forwarder and the reporter share.
pub(crate) struct Site {
    pub(crate) upstream: Upstream,
    /// The client configuration for this site's own broker.
    pub(crate) local: Config,
    /// This site's own schema registry, if it has one.
    pub(crate) registry: Option<RegistryClient>,
    /// The section `edge` of the site file that is in effect.
    pub(crate) settings: watch::Sender<Arc<EdgeSettings>>,
    pub(crate) metrics: EdgeMetrics,
    pub(crate) progress: Mutex<Progress>,
}

/// What the tasks have found out, from which the reporter builds the status.
#[derive(Default)]
pub(crate) struct Progress {
    /// The revision of the file in effect.
    pub(crate) revision: Option<i64>,
    /// The names of the links in that revision.
    pub(crate) links: Vec<String>,
    /// The last forwarding positions that are known to be committed upstream.
    pub(crate) checkpoint: Option<Arc<Checkpoint>>,
    /// The check for other processes with this site's credentials.
    pub(crate) clones: CloneDetector,
    /// The upstream cluster's time, once it has accepted a status.
    pub(crate) upstream_clock: Option<UpstreamClock>,
    pub(crate) errors: BTreeMap<Activity, String>,
}

/// Something that can fail independently, in the order in which the status lists the errors.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum Activity {
    #[error("site identity")]
    Identity,
    #[error("site isolation")]
    Isolation,
    #[error("rolling back the file")]
    Rollback,
    #[error("applying the file")]
    Apply,
    #[error("fetching the file")]
    Fetch,
    #[error("connecting")]
    Connect,
    #[error("forwarding {0}")]
    Forward(String),
    #[error("downloading")]
    Download,
    #[error("measuring the lag")]
    Measure,
}

impl Site {
    pub(crate) fn progress(&self) -> MutexGuard<'_, Progress> {
        lock(&self.progress)
    }

    pub(crate) fn current_settings(&self) -> Arc<EdgeSettings> {
        Arc::clone(&self.settings.borrow())
    }

    /// Sets or clears the error of an activity, and logs an error that is new. Returns the value of
    /// a success.
    pub(crate) fn report<T>(
        &self,
        activity: Activity,
        outcome: Result<T, impl Display>,
    ) -> Option<T> {
        let errors = &mut self.progress().errors;
        let previous = errors.remove(&activity);
        if let Err(error) = &outcome {
            let mut error = one_line(&format!("{activity}: {error}"));
            error.truncate(error.floor_char_boundary(ERROR_BYTES_MAX));
            if previous.as_ref() != Some(&error) {
                tracing::warn!(error, "edge site has a problem");
            }
            errors.insert(activity, error);
        }
        outcome.ok()
    }
}

pub(crate) async fn connect(config: &Config) -> Result<Client<Tokio>> {
    Ok(Box::pin(Client::connect(Tokio, config.clone())).await?)
}

/// Requests the metadata of a topic that must exist, bypassing the client's cache.
pub(crate) async fn describe(client: &mut Client<Tokio>, name: &str) -> Result<Arc<Topic>> {
    let mut cluster = Box::pin(client.describe(Some(&[name]))).await?;
    let unavailable = || EdgeError::Unavailable(format!("topic {name}"));
    let topic = cluster.topics.remove(name).ok_or_else(unavailable)?;
    Error::check(topic.error, None, || format!("topic {name}"))?;
    if topic.partitions.is_empty() {
        return Err(unavailable());
    }
    Ok(topic)
}

/// The time of the next attempt. Delays are randomized, so that a fleet does not reconnect all at
/// once.
pub(crate) struct RetrySchedule {
    backoff: Backoff,
    due: Option<Instant>,
}

impl Default for RetrySchedule {
    fn default() -> Self {
        Self {
            backoff: Backoff::new(Self::DELAY_MIN, Duration::MAX),
            due: None,
        }
    }
}

impl RetrySchedule {
    const DELAY_MIN: Duration = Duration::from_millis(250);

    pub(crate) fn is_due(&self) -> bool {
        self.due.is_none_or(|due| Instant::now() >= due)
    }

    /// Doubles the delay after a failure, and clears it after a success.
    pub(crate) fn record(&mut self, has_succeeded: bool, delay_max: Duration) {
        if has_succeeded {
            *self = Self::default();
            return;
        }

        let [random] = random_bytes();
        self.backoff.set_max(delay_max);
        self.due = Some(Instant::now() + self.backoff.next_delay_with_jitter(0.5..1.0, random));
    }
}
