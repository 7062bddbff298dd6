//! The Prometheus metrics of the jobs that run in this process, labelled by kind and name.
//!
//! The scheduler copies each job's status to the metrics with [`JobMetrics::update`] about once a
//! second, and removes them when the job leaves the process. A *capture* is a job that copies a
//! database's changes to topics.
//!
//! The labels disclose the names of jobs, so each caller gets only what [`filter_for`] lets pass.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use tailwater_analytics_api::{JobKind, JobSpec, JobState, JobStatus, SourceStatus};
use tailwater_security::Operation;
use tailwater_service::{Caller, MetricsFilter, ServiceContext, ServiceError};

use crate::{JobRuntime, access};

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
    paused_tables: Family<Labels, Gauge>,
}

fn labels(spec: &JobSpec) -> Labels {
    [
        ("kind", spec.kind().to_string()),
        ("name", spec.name.clone()),
    ]
}

/// Returns the filter that hides the series of the jobs that `caller` may not see. Describe on the
/// cluster shows them all, as it shows the names of all topics and groups, so that Prometheus needs
/// no access to records.
pub(crate) async fn filter_for(
    runtime: &JobRuntime,
    caller: &Caller,
) -> Result<MetricsFilter, ServiceError> {
    let cluster_operations = caller.cluster_operations().await?;
    if cluster_operations.contains(&Operation::Describe) {
        return Ok(Box::new(|_| true));
    }

    let mut jobs = runtime.state().jobs();
    jobs.retain(|job| runtime.state().is_local(job));
    let mut visible = BTreeSet::new();
    for job in &jobs {
        if access::may_see(caller, job).await? {
            // Neither a kind nor a name has a character that a label would escape.
            let spec = &job.settings.spec;
            visible.insert(format!(r#"kind="{}",name="{}""#, spec.kind(), spec.name));
        }
    }

    Ok(Box::new(move |line| {
        let labels = line.split(['{', '}']).nth(1).unwrap_or_default();
        !labels.contains("name=") || visible.contains(labels)
    }))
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

        // Only captures have these metrics.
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
            "job_source_paused_tables",
            "Captured tables whose changes are not written until a problem is corrected",
            metrics.paused_tables.clone(),
        );
        metrics
    }

    /// Sets the metrics of a job from its status, and from the state of its database if it is a
    /// capture.
    pub(crate) fn update(&self, spec: &JobSpec, status: &JobStatus, source: Option<&SourceStatus>) {
        let labels = labels(spec);

        // A CDC job reads no topic, so it has no lag in offsets.
        if spec.kind() != JobKind::Cdc {
            self.lag.get_or_create(&labels).set(status.lag());
        }
        let is_failing = matches!(status.state, JobState::Retrying | JobState::Failed);
        self.failing.get_or_create(&labels).set(is_failing.into());

        // These gauges exist only for the jobs that have a value for them.
        let set_gauge = |gauges: &Family<Labels, Gauge>, value: Option<u64>| {
            if let Some(value) = value {
                gauges.get_or_create(&labels).set(value.cast_signed());
            } else {
                gauges.remove(&labels);
            }
        };
        set_gauge(&self.state_bytes, status.state_bytes);
        set_gauge(
            &self.lag_bytes,
            source.and_then(|source| source.lag_bytes()),
        );
        set_gauge(
            &self.retained_bytes,
            source.and_then(|source| source.retained_bytes),
        );
        set_gauge(
            &self.diverged_tables,
            source.map(|source| source.diverged_tables as u64),
        );
        set_gauge(
            &self.paused_tables,
            source.map(|source| source.paused_tables as u64),
        );

        // The status has totals, so the counters are overwritten and not incremented.
        let set_counter = |counters: &Family<Labels, Counter>, total: u64| {
            counters
                .get_or_create(&labels)
                .inner()
                .store(total, Ordering::Relaxed);
        };

        // A pipeline can reject a record in two places: in its source and steps, which write to a
        // buffer topic, or in the output that reads this topic. The status counts the two
        // separately.
        let rejected_before_buffer = status
            .before_buffer
            .as_ref()
            .map_or(0, |before_buffer| before_buffer.0);
        set_counter(&self.late, status.records_late);
        set_counter(&self.written, status.records_written);
        set_counter(
            &self.rejected,
            status.records_rejected + rejected_before_buffer,
        );
        set_counter(&self.overflowed, status.records_overflowed);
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
        self.paused_tables.remove(&labels);
    }
}
