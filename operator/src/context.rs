//! What all controllers share: the client of the API server, the settings and the error type.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::{FutureExt as _, Stream};
use kube::runtime::events::{Event, EventType, Recorder};
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt as _, controller, predicates, watcher};
use kube::{Api, Client, ResourceExt as _};

use crate::cluster::Chart;
use crate::resource::Custom;

/// The name of the lease, the field manager and the reporter of events.
pub const OPERATOR_NAME: &str = "tailwater-operator";

/// The delay before another attempt after an error.
pub const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The most resources of one kind and one watch that are reconciled at a time.
const CONCURRENCY: u16 = 16;
/// The time after which a reconciliation is abandoned, to free its place for other resources.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(120);
/// The API server's limit for the text of an event.
const NOTE_BYTES_MAX: usize = 1024;

/// The reason why a reconciliation has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The resource asks for something invalid or unsafe. The text says what to change.
    #[error("{0}")]
    Rejected(String),
    /// Something that the resource needs is missing or not running.
    #[error("{0}")]
    Unavailable(String),
    #[error("{}", describe(.0))]
    Kubernetes(#[from] kube::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Returns the API server's message, without the rest of its response.
pub fn describe(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => format!("cannot reach the API server: {other}"),
    }
}

/// The state that all reconciliations share.
pub struct Context {
    pub client: Client,
    pub chart: Chart,
    /// The time between two checks of a managed resource for drift.
    pub resync: Duration,
    /// The namespaces to watch, or none for all.
    namespaces: Vec<String>,
    recorder: Recorder,
}

impl Context {
    pub fn new(client: Client, namespaces: Vec<String>, chart: Chart, resync: Duration) -> Self {
        Self {
            recorder: Recorder::new(client.clone(), OPERATOR_NAME.into()),
            client,
            chart,
            resync,
            namespaces,
        }
    }

    /// Returns the API for resources of type `K` in the namespace of `neighbor`.
    pub fn api_beside<K: Custom>(&self, neighbor: &impl Custom) -> Api<K> {
        let namespace = neighbor.namespace().unwrap_or_default();
        Api::namespaced(self.client.clone(), &namespace)
    }

    /// Returns the APIs that together cover the watched namespaces.
    pub fn watched<K: Custom>(&self) -> Vec<Api<K>> {
        if self.namespaces.is_empty() {
            return vec![Api::all(self.client.clone())];
        }
        let namespaced = |name: &String| Api::namespaced(self.client.clone(), name);
        self.namespaces.iter().map(namespaced).collect()
    }

    /// Logs a message about a resource, and publishes it as an event. A failure to publish is only
    /// logged, because the status has the same information.
    pub async fn report(&self, about: &impl Custom, kind: EventType, reason: &str, message: &str) {
        let reference = about.object_ref(&());
        tracing::info!(
            kind = reference.kind.as_deref(),
            namespace = reference.namespace.as_deref(),
            name = reference.name.as_deref(),
            reason,
            detail = message,
            "event"
        );

        let event = Event {
            type_: kind,
            reason: reason.to_owned(),
            note: Some(message[..message.floor_char_boundary(NOTE_BYTES_MAX)].to_owned()),
            // The recorder merges events that differ only in their note, and keeps the first note.
            action: message[..message.floor_char_boundary(128)].to_owned(),
            secondary: None,
        };
        if let Err(error) = self.recorder.publish(&event, &reference).await {
            tracing::warn!(error = describe(&error), "failed to publish an event");
        }
    }
}

/// Watches resources. Returns their cache, and a stream of those that are new, are being deleted or
/// have a new spec. A change of the status alone is left out, since the operator has made it.
pub fn watch<K: Custom>(
    api: Api<K>,
) -> (
    Store<K>,
    impl Stream<Item = Result<K, watcher::Error>> + Send + 'static,
) {
    let (store, writer) = reflector::store();
    let changes = watcher(api, watcher::Config::default())
        .default_backoff()
        .reflect(writer)
        .applied_objects()
        .predicate_filter(predicates::generation, Default::default());
    (store, changes)
}

pub fn controller_config() -> controller::Config {
    controller::Config::default().concurrency(CONCURRENCY)
}

/// Confines a reconciliation that hangs or panics to its own resource.
pub async fn isolate<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let outcome =
        tokio::time::timeout(RECONCILE_TIMEOUT, AssertUnwindSafe(work).catch_unwind()).await;
    let failure = match outcome {
        Ok(Ok(result)) => return result,
        Ok(Err(_)) => "the operator has a bug: see its log",
        Err(_) => "the reconciliation has timed out",
    };
    Err(Error::Unavailable(failure.to_owned()))
}

/// Logs a reconciliation that could not even update the status, and schedules another.
pub fn retry<K: Custom>(resource: &K, error: &Error) -> controller::Action {
    let kind = &*K::kind(&());
    let namespace = resource.namespace();
    tracing::warn!(kind, namespace, name = resource.name_any(), %error, "failed to reconcile");
    controller::Action::requeue(RETRY_DELAY)
}

/// Logs the failures of a controller's watches, such as a missing permission.
pub async fn log_watch_error<T>(result: Result<T, controller::Error<Error, watcher::Error>>) {
    if let Err(controller::Error::QueueError(error)) = result {
        tracing::warn!(%error, "failed to watch resources; retrying");
    }
}
