//! The metrics that only this gateway has.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Metric;
use tailwater_feed::QueueMetrics;
use tailwater_service::ServiceContext;

/// The metrics, which [`Metrics::new`] describes.
pub(crate) struct Metrics {
    pub(crate) state_bytes: Gauge,
    pub(crate) rejected_messages: Counter,
    pub(crate) dropped_messages: Counter,
    pub(crate) gaps: Counter,
    pub(crate) throttled_packets: Counter,
    pub(crate) fallback_fetches: Counter,
    pub(crate) fallback_records: Counter,
    pub(crate) examined_records: Counter,
    pub(crate) indexed_records: Counter,
    pub(crate) queues: QueueMetrics,
}

fn register<M: Metric + Clone + Default>(context: &ServiceContext, name: &str, help: &str) -> M {
    let metric = M::default();
    context.register_metric(name, help, metric.clone());
    metric
}

impl Metrics {
    pub(crate) fn new(context: &ServiceContext) -> Self {
        let counter = |name, help| register(context, name, help);
        Self {
            state_bytes: register(context, "state_bytes", "Used part of --mqtt-state-memory"),
            rejected_messages: counter(
                "rejected_messages",
                "Messages and wills that were not accepted",
            ),
            dropped_messages: counter(
                "dropped_messages",
                "Deliveries that had expired, were too large for their client, or could not be \
                 decoded",
            ),
            gaps: counter(
                "gaps",
                "Times that records were deleted before a session had read them",
            ),
            throttled_packets: counter(
                "throttled_packets",
                "Packets after which the rate limit delayed a client",
            ),
            queues: QueueMetrics::new(context),
            fallback_fetches: counter("fallback_fetches", "Fetches for sessions that are behind"),
            fallback_records: counter(
                "fallback_records",
                "Records that were fetched for sessions that are behind",
            ),
            examined_records: counter(
                "examined_records",
                "Records that connections have compared with their filters",
            ),
            indexed_records: counter(
                "indexed_records",
                "Records that were matched with the filters of stored sessions",
            ),
        }
    }
}
