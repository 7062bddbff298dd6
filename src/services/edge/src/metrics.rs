//! The Prometheus metrics of the edge service. The forwarding task increments the counters, and the
//! reporting task sets the gauges from each status that it reports.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tailwater_fleet::SiteStatus;
use tailwater_service::ServiceContext;

#[derive(Default)]
pub(crate) struct EdgeMetrics {
    pub(crate) connected: Gauge,
    pub(crate) forwarded_records: Counter,
    pub(crate) sent_bytes: Counter,
    errors: Gauge,
    revision: Gauge,
    lag: Gauge,
    lost: Gauge,
    resets: Gauge,
    looped: Gauge,
    rejected: Gauge,
    retimed: Gauge,
}

impl EdgeMetrics {
    pub(crate) fn new(context: &ServiceContext) -> Self {
        let metrics = Self::default();
        metrics.update(&SiteStatus::default());

        for (name, help, gauge) in [
            (
                "connected",
                "1 if the last status reached the upstream cluster",
                &metrics.connected,
            ),
            ("errors", "Current problems", &metrics.errors),
            (
                "revision",
                "Revision of the file in effect, or -1",
                &metrics.revision,
            ),
            (
                "lag",
                "Offsets that remain to be forwarded, or -1 if unknown",
                &metrics.lag,
            ),
            (
                "lost_offsets",
                "Offsets deleted before they were forwarded, or -1 if unknown",
                &metrics.lost,
            ),
            (
                "resets",
                "Logs found replaced or rolled back, or -1 if unknown",
                &metrics.resets,
            ),
            (
                "looped_records",
                "Records that had passed this site before, or -1 if unknown",
                &metrics.looped,
            ),
            (
                "rejected_records",
                "Records left out because the upstream topic rejects them, or -1 if unknown",
                &metrics.rejected,
            ),
            (
                "retimed_records",
                "Records forwarded with the upstream cluster's time, or -1 if unknown",
                &metrics.retimed,
            ),
        ] {
            context.register_metric(name, help, gauge.clone());
        }

        context.register_metric(
            "forwarded_records",
            "Records committed upstream",
            metrics.forwarded_records.clone(),
        );
        context.register_metric(
            "sent_bytes",
            "Bytes counted against the bandwidth limit",
            metrics.sent_bytes.clone(),
        );
        metrics
    }

    pub(crate) fn update(&self, status: &SiteStatus) {
        // A value that is unknown is shown as -1.
        let or_unknown = |value: Option<u64>| value.map_or(-1, u64::cast_signed);
        let incidents = status.incidents.as_ref();
        self.revision.set(status.revision.unwrap_or(-1));
        self.errors.set(status.errors.len() as i64);
        self.lag.set(or_unknown(status.lag));
        self.lost
            .set(or_unknown(incidents.map(|incidents| incidents.lost)));
        self.resets
            .set(or_unknown(incidents.map(|incidents| incidents.resets)));
        self.looped
            .set(or_unknown(incidents.map(|incidents| incidents.looped)));
        self.rejected
            .set(or_unknown(incidents.map(|incidents| incidents.rejected)));
        self.retimed
            .set(or_unknown(incidents.map(|incidents| incidents.retimed)));
    }
}
