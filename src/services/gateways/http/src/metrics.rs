//! The metrics of the stateless API and the live streams.

use prometheus_client::metrics::counter::Counter;
use tailwater_service::ServiceContext;

/// Handles to the metrics, whose meanings are in [`Metrics::register`].
#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) produced_records: Counter,
    pub(crate) read_records: Counter,
    pub(crate) streamed_records: Counter,
    pub(crate) idempotent_replays: Counter,
    pub(crate) idempotency_takeovers: Counter,
}

impl Metrics {
    pub(crate) fn register(context: &ServiceContext) -> Self {
        let counter = |name, help| {
            let counter = Counter::default();
            context.register_metric(name, help, counter.clone());
            counter
        };
        Self {
            produced_records: counter("produced_records", "Records written through /v1"),
            read_records: counter("read_records", "Records returned by reads through /v1"),
            streamed_records: counter("streamed_records", "Records sent to subscribers"),
            idempotent_replays: counter("idempotent_replays", "Retries that wrote nothing"),
            idempotency_takeovers: counter(
                "idempotency_takeovers",
                "Transactional IDs that this instance has taken over",
            ),
        }
    }
}
