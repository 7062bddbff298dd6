//! State that all handlers share.

use std::sync::Arc;

use tailwater_feed::api::own_clients;
use tailwater_feed::api::streams::Streams;
use tailwater_schema::RegistryClient;
use tailwater_service::{Caller, Quota, ServiceContext};
use tailwater_service_host::Peers;

use crate::apply::ApplyWorkers;
use crate::idempotency::Idempotency;
use crate::metrics::Metrics;

/// The state of one instance of the service.
pub(crate) struct HttpState {
    pub(crate) metrics: Metrics,
    /// The quota of requests that have their own Kafka client. A read counts until its response has
    /// been sent.
    pub(crate) readers: Quota,
    pub(crate) idempotency: Idempotency,
    pub(crate) apply: ApplyWorkers,
    pub(crate) streams: Arc<Streams>,
    registry: Option<RegistryClient>,
}

impl HttpState {
    pub(crate) fn new(
        context: &ServiceContext,
        registry: Option<RegistryClient>,
        peers: Peers,
    ) -> Self {
        let metrics = Metrics::register(context);
        Self {
            readers: own_clients(),
            idempotency: Idempotency::new(metrics.clone()),
            apply: ApplyWorkers::new(peers),
            streams: Streams::new(context),
            metrics,
            registry,
        }
    }

    /// Returns the caller's schema registry client, or `None` if no registry is configured.
    ///
    /// All requests with the same credentials share one client. It carries those credentials and
    /// has its own cache, so the registry decides what each caller may see.
    pub(crate) fn registry(&self, caller: &Caller) -> Option<Arc<RegistryClient>> {
        let registry = self.registry.as_ref()?;
        Some(caller.state(|| registry.with_authorization(caller.authorization())))
    }
}
