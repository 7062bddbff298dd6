//! The metrics of the jobs that are assigned to this instance.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use std::sync::atomic::Ordering;
use tailwater_analytics_api::{JobKind, JobSpec, JobState, JobStatus, SourceStatus};
use tailwater_service::ServiceContext;

type Labels = [(&'static str, String); 2];

#[derive(Default)]
pub(crate) struct JobMetrics {
    lag: Family<Labels, Gauge>,
    failing: Family<Labels, Gauge>,
    written: Family<Labels, Counter>,
    rejected: Family<Labels, Counter>,
    overflowed: Family<Labels, Counter>,
    late: Family<Labels, Counter>,
    state_bytes: Family<Labels, Gauge>,
    lag_bytes: Family<Labels, Gauge>,
    retained_bytes: Family<Labels, Gauge>,
    diverged_tables: Family<Labels, Gauge>,
    compared_time: Family<Labels, Gauge>,
}

fn labels(spec: &JobSpec) -> Labels {
    [
        ("kind", spec.kind().to_string()),
        ("name", spec.name.clone()),
    ]
}

impl JobMetrics {
    pub(crate) fn new(context: &ServiceContext) -> Self {
        let metrics = Self::default();
        context.register_metric(
            "job_lag",
            "Offsets that a job has not committed yet",
            metrics.lag.clone(),
        );
        context.register_metric(
            "job_failing",
            "1 if a job is retrying or has failed",
            metrics.failing.clone(),
        );
        context.register_metric(
            "job_records_written",
            "Records committed to a job's output",
            metrics.written.clone(),
        );
        context.register_metric(
            "job_records_rejected",
            "Records skipped or sent to a dead-letter topic",
            metrics.rejected.clone(),
        );
        context.register_metric(
            "job_records_overflowed",
            "Written records of which a value fit no column",
            metrics.overflowed.clone(),
        );
        context.register_metric(
            "job_records_late",
            "Records that a view has left out because they were behind its watermark",
            metrics.late.clone(),
        );
        context.register_metric(
            "job_state_bytes",
            "Size of a view's local state",
            metrics.state_bytes.clone(),
        );
        context.register_metric(
            "job_source_lag_bytes",
            "Size of the database's log that a capture has not committed yet",
            metrics.lag_bytes.clone(),
        );
        context.register_metric(
            "job_source_retained_bytes",
            "Size of the log that the database retains for a capture",
            metrics.retained_bytes.clone(),
        );
        context.register_metric(
            "job_source_diverged_tables",
            "Captured tables that may differ from their topics until a new snapshot",
            metrics.diverged_tables.clone(),
        );
        context.register_metric(
            "job_source_compared_timestamp_seconds",
            "Unix time since which each captured MySQL table has been compared with its checksum",
            metrics.compared_time.clone(),
        );
        metrics
    }

    pub(crate) fn update(&self, spec: &JobSpec, status: &JobStatus, source: Option<&SourceStatus>) {
        let labels = labels(spec);
        if spec.kind() != JobKind::Cdc {
            self.lag.get_or_create(&labels).set(status.lag());
        }
        self.failing
            .get_or_create(&labels)
            .set(matches!(status.state, JobState::Retrying | JobState::Failed).into());
        for (gauges, value) in [
            (&self.state_bytes, status.state_bytes),
            (&self.lag_bytes, source.and_then(|it| it.lag_bytes())),
            (
                &self.retained_bytes,
                source.and_then(|it| it.retained_bytes),
            ),
            (
                &self.diverged_tables,
                source.map(|it| it.diverged_tables as u64),
            ),
            (
                &self.compared_time,
                source.and_then(|it| Some(it.compared_ms?.cast_unsigned() / 1000)),
            ),
        ] {
            match value {
                Some(value) => _ = gauges.get_or_create(&labels).set(value.cast_signed()),
                None => _ = gauges.remove(&labels),
            }
        }
        for (counters, count) in [
            (&self.late, status.records_late),
            (&self.written, status.records_written),
            (
                &self.rejected,
                status.records_rejected + status.before_buffer.as_ref().map_or(0, |it| it.0),
            ),
            (&self.overflowed, status.records_overflowed),
        ] {
            counters
                .get_or_create(&labels)
                .inner()
                .store(count, Ordering::Relaxed);
        }
    }

    pub(crate) fn remove(&self, spec: &JobSpec) {
        let labels = labels(spec);
        self.lag.remove(&labels);
        self.failing.remove(&labels);
        self.written.remove(&labels);
        self.rejected.remove(&labels);
        self.overflowed.remove(&labels);
        self.late.remove(&labels);
        self.state_bytes.remove(&labels);
        self.lag_bytes.remove(&labels);
        self.retained_bytes.remove(&labels);
        self.diverged_tables.remove(&labels);
        self.compared_time.remove(&labels);
    }
}
