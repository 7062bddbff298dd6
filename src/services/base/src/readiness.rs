//! Decides whether a service is ready, for `GET /ready`.
//!
//! A service is ready if it has reported no failure, a broker responds, and the service's own check
//! passes, if it has one. [`Readiness::check`] probes only on demand. Anyone can call the endpoint,
//! so only one probe runs at a time, and its result is reused for a second.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tailwater_client::{Address, Error};
use tokio::time::{Instant, timeout};

use crate::lock;
use crate::logins::Logins;

/// Time allowed for a broker's response, and again for the service's own check.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which the result of a probe is reused.
const RESULT_AGE_MAX: Duration = Duration::from_secs(1);

/// The reason why the service is not ready, which anyone can read.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum NotReady {
    /// The text that the service has reported.
    #[error("{0}")]
    Reported(String),
    #[error("no broker responds")]
    NoBroker,
    /// The error of the service's own check.
    #[error("{0}")]
    Check(Arc<dyn std::error::Error + Send + Sync>),
    #[error("the service's own Kafka requests have timed out")]
    CheckTimedOut,
    #[error("the readiness check has failed")]
    ProbePanicked,
}

type Outcome = Result<(), NotReady>;
type ServiceCheck = Arc<dyn Fn() -> BoxFuture<'static, Outcome> + Send + Sync>;

#[derive(Default)]
pub(crate) struct Readiness {
    /// A failure that the service has reported, and that needs no probe.
    pub(crate) reported: Mutex<Option<String>>,
    pub(crate) service_check: Mutex<Option<ServiceCheck>>,
    /// The end of the last probe, and its outcome. Locked during a probe.
    last: Arc<tokio::sync::Mutex<Option<(Instant, Outcome)>>>,
}

impl Readiness {
    /// Returns the failure that the service has reported, or else the outcome of a recent or new
    /// probe.
    pub(crate) async fn check(&self, logins: &Arc<Logins>) -> Outcome {
        let reported = lock(&self.reported).clone();
        if let Some(reason) = reported {
            return Err(NotReady::Reported(reason));
        }

        let mut last = Arc::clone(&self.last).lock_owned().await;
        if let Some((at, outcome)) = &*last
            && at.elapsed() < RESULT_AGE_MAX
        {
            return outcome.clone();
        }

        let probed = probe(Arc::clone(logins), lock(&self.service_check).clone());
        // Run the probe as a task that holds the lock, so that clients cannot cause more probes by
        // disconnecting.
        let task = tokio::spawn(async move {
            let outcome = probed.await;
            *last = Some((Instant::now(), outcome.clone()));
            outcome
        });
        task.await.map_err(|_| NotReady::ProbePanicked)?
    }
}

async fn probe(logins: Arc<Logins>, service_check: Option<ServiceCheck>) -> Outcome {
    if timeout(PROBE_TIMEOUT, any_broker_responds(&logins)).await != Ok(true) {
        return Err(NotReady::NoBroker);
    }
    let Some(check) = service_check else {
        return Ok(());
    };
    let checked = timeout(PROBE_TIMEOUT, check()).await;
    checked.map_err(|_| NotReady::CheckTimedOut)?
}

/// Probes all brokers at once, and returns at the first success.
async fn any_broker_responds(logins: &Logins) -> bool {
    let mut probes = FuturesUnordered::new();
    for broker in logins.kafka.brokers() {
        probes.push(probe_broker(logins, broker));
    }
    while let Some(probed) = probes.next().await {
        match probed {
            Ok(()) => return true,
            Err(error) => tracing::debug!(%error, "readiness probe of a broker failed"),
        }
    }
    false
}

/// Checks a broker as far as is possible without credentials. With SASL, that is the TLS handshake
/// and ApiVersions. Without SASL, it also sends a Metadata request for no topics.
async fn probe_broker(logins: &Logins, broker: Address) -> Result<(), Error> {
    if !logins.mechanisms.is_empty() {
        return logins.kafka.connect_to(vec![broker]).await.map(drop);
    }
    let mut client = logins.anonymous.kafka.connect_to(vec![broker]).await?;
    Box::pin(client.topic_operations(&[])).await.map(drop)
}
