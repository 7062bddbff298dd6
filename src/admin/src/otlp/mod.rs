//! Exports the broker's metrics and request traces to an OpenTelemetry collector, as OTLP/HTTP with
//! JSON bodies.
//!
//! [`OtlpExporter::start`] spawns a thread that sends one HTTP request at a time, and holds no lock
//! while it waits for the collector. Each *shard* (broker thread) puts the Kafka requests that
//! [`TracePolicy`] selects into a bounded queue. The exporter empties those queues every second,
//! and sends the metrics at their configured interval.
//!
//! Nothing is retried. Metrics are cumulative, so the next export replaces a failed one. Failed
//! spans are counted and dropped.

mod metrics;
mod spans;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, io};

use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::encoding::NoLabelSet;
use prometheus_client::metrics::MetricType;
use serde_json::{Value, json};
use tailwater_security::http::{HttpError, JsonClient};
use tailwater_shards::{ShardId, TracePolicy, TracedRequests};

use crate::StatusHandle;
use crate::broker_state::BrokerState;

/// The interval at which the shards' queues of traced requests are emptied.
const SPAN_INTERVAL: Duration = Duration::from_secs(1);

/// The time that shutdown waits for the last export. The thread is abandoned after that.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The shortest interval between warnings about failed exports.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// The settings of the exporter.
#[derive(Debug)]
pub struct OtlpConfig {
    /// The client for the collector's base URL.
    pub collector: JsonClient,
    /// The interval between exports of the metrics.
    pub metrics_interval: Duration,
    /// The rule that selects the requests to export as spans.
    pub trace_policy: TracePolicy,
    /// The resource attributes that identify this broker, in addition to `service.name` and
    /// `service.version`.
    pub resource: Vec<(&'static str, String)>,
}

/// A running exporter. Dropping it exports once more, and waits at most a second for that.
#[derive(Debug)]
pub struct OtlpExporter {
    stop: Sender<()>,
    /// Disconnected when the thread ends.
    ended: Receiver<()>,
}

/// The exporter's own metrics.
#[derive(Debug, Default)]
pub(crate) struct OtlpCounters {
    metrics_failures: AtomicU64,
    traces_failures: AtomicU64,
    traces_dropped: AtomicU64,
}

/// The state of the exporter's thread.
struct Worker {
    config: OtlpConfig,
    state: Arc<BrokerState>,
    counters: Arc<OtlpCounters>,
    resource: Value,
    /// The start time of all cumulative metrics, in Unix nanoseconds.
    start_ns: u64,
    warned_at: Option<Instant>,
}

impl OtlpExporter {
    /// Starts exporting the state that is reported through `status`. Call it after
    /// [`StatusHandle::set_serving`], or no request is traced.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub fn start(config: OtlpConfig, status: &StatusHandle) -> io::Result<Self> {
        let state = Arc::clone(&status.state);
        if let Some(serving) = state.serving() {
            serving
                .metrics
                .slowest
                .set_trace_policy(config.trace_policy);
        }

        // Build the resource, which identifies this broker in every export.
        let service = [
            ("service.name", "tailwater"),
            ("service.version", state.version),
        ];
        let own = config
            .resource
            .iter()
            .map(|(key, value)| (*key, value.as_str()));
        let attributes = service.into_iter().chain(own);
        let attributes: Vec<Value> = attributes
            .map(|(key, value)| text_attribute(key, value))
            .collect();

        let worker = Worker {
            config,
            counters: Arc::clone(state.otlp.get_or_init(Arc::default)),
            state,
            resource: json!({"attributes": attributes}),
            start_ns: unix_ns(),
            warned_at: None,
        };

        // Nothing is sent on `running`. Dropping it tells `OtlpExporter::drop` that the thread has
        // ended.
        let (stop, stopped) = mpsc::channel();
        let (running, ended) = mpsc::channel();
        std::thread::Builder::new()
            .name("otlp".to_owned())
            .spawn(move || {
                // Failing to lower the priority only affects latency.
                let _ = tailwater_shards::lower_thread_priority();
                worker.run(&stopped);
                drop(running);
            })?;
        Ok(Self { stop, ended })
    }
}

impl Drop for OtlpExporter {
    fn drop(&mut self) {
        let _already_ended = self.stop.send(());
        if self.ended.recv_timeout(SHUTDOWN_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            tracing::warn!("abandoned the last OTLP export: the collector did not respond in time");
        }
    }
}

impl Worker {
    /// Exports the spans every second and the metrics at their interval. After `stopped` has
    /// received a message, it exports both once more and returns.
    fn run(mut self, stopped: &Receiver<()>) {
        let mut metrics_due = Instant::now();
        loop {
            let wait = metrics_due.saturating_duration_since(Instant::now());
            let is_last =
                stopped.recv_timeout(wait.min(SPAN_INTERVAL)) != Err(RecvTimeoutError::Timeout);

            if let Err(error) = self.export_spans() {
                self.counters
                    .traces_failures
                    .fetch_add(1, Ordering::Relaxed);
                self.warn("traces", &error);
            }

            if is_last || Instant::now() >= metrics_due {
                if let Err(error) = self.export_metrics() {
                    self.counters
                        .metrics_failures
                        .fetch_add(1, Ordering::Relaxed);
                    self.warn("metrics", &error);
                }
                metrics_due = Instant::now() + self.config.metrics_interval;
            }

            if is_last {
                return;
            }
        }
    }

    fn export_metrics(&self) -> Result<(), ExportError> {
        let text = self.state.metrics(Instant::now());
        let text = String::from_utf8_lossy(&text);
        metrics::for_each_batch(&text, self.start_ns, unix_ns(), |metrics| {
            let mut body = json!({"resourceMetrics": [{
                "resource": self.resource,
                "scopeMetrics": [{"scope": {"name": "tailwater"}}],
            }]});
            body["resourceMetrics"][0]["scopeMetrics"][0]["metrics"] = metrics.into();
            self.post("/v1/metrics", &body)
        })
    }

    /// Sends each shard's queued requests. After a failure, the remaining shards' requests are
    /// dropped without an attempt, so that a stalled collector costs one timeout and not one per
    /// shard.
    fn export_spans(&self) -> Result<(), ExportError> {
        let Some(serving) = self.state.serving() else {
            return Ok(());
        };

        let mut result = Ok(());
        for shard in serving.shards() {
            let TracedRequests {
                requests,
                mut dropped,
            } = serving.metrics.slowest.take_traced(shard);
            if result.is_ok() && !requests.is_empty() {
                result = self.post_spans(shard, &requests);
            }
            if result.is_err() {
                dropped += requests.len() as u64;
            }
            self.counters
                .traces_dropped
                .fetch_add(dropped, Ordering::Relaxed);
        }
        result
    }

    fn post_spans(
        &self,
        shard: ShardId,
        requests: &[tailwater_shards::SlowRequest],
    ) -> Result<(), ExportError> {
        let threshold = self.config.trace_policy.threshold;
        let spans = requests
            .iter()
            .flat_map(|request| spans::of_request(shard, request, threshold));

        let mut body = json!({"resourceSpans": [{
            "resource": self.resource,
            "scopeSpans": [{"scope": {"name": "tailwater"}}],
        }]});
        body["resourceSpans"][0]["scopeSpans"][0]["spans"] = spans.collect();
        self.post("/v1/traces", &body)
    }

    fn post(&self, path: &str, body: &Value) -> Result<(), ExportError> {
        check_response(&self.config.collector.post(path, &body.to_string())?)
    }

    fn warn(&mut self, signal: &str, error: &ExportError) {
        if self
            .warned_at
            .is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
        {
            self.warned_at = Some(Instant::now());
            tracing::warn!(
                signal,
                error = error.to_string(),
                "OTLP export failed; check --otlp-endpoint and the collector"
            );
        }
    }
}

/// The reason why an export has failed.
#[derive(Debug, thiserror::Error)]
enum ExportError {
    #[error(transparent)]
    Http(#[from] HttpError),
    /// A partial success. `reason` is the collector's text.
    #[error("the collector rejected {count} items: {reason:.200}")]
    Rejected { count: u64, reason: String },
}

/// Fails if the response reports a partial success, in which the collector has rejected some items.
fn check_response(body: &[u8]) -> Result<(), ExportError> {
    let response: Value = serde_json::from_slice(body).unwrap_or_default();
    let partial = &response["partialSuccess"];
    // A 64-bit integer may be a number or a string.
    let count = |value: &Value| value.as_u64().or_else(|| value.as_str()?.parse().ok());
    match count(&partial["rejectedDataPoints"]).or_else(|| count(&partial["rejectedSpans"])) {
        None | Some(0) => Ok(()),
        Some(rejected) => {
            let reason = partial["errorMessage"]
                .as_str()
                .unwrap_or("no reason given");
            Err(ExportError::Rejected {
                count: rejected,
                reason: reason.to_owned(),
            })
        }
    }
}

impl OtlpCounters {
    /// Adds the counters to `/metrics`.
    pub(crate) fn encode(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "OTLP exports that failed, timed out or were partly rejected.";
        let mut failures = out.encode_descriptor(
            "tailwater_otlp_export_failures",
            help,
            None,
            MetricType::Counter,
        )?;
        for (signal, count) in [
            ("metrics", &self.metrics_failures),
            ("traces", &self.traces_failures),
        ] {
            failures
                .encode_family(&[("signal", signal)])?
                .encode_counter::<NoLabelSet, _, u64>(&count.load(Ordering::Relaxed), None)?;
        }

        let help =
            "Traced requests that were dropped because the queue was full or their export failed.";
        out.encode_descriptor(
            "tailwater_otlp_traces_dropped",
            help,
            None,
            MetricType::Counter,
        )?
        .encode_counter::<NoLabelSet, _, u64>(&self.traces_dropped.load(Ordering::Relaxed), None)
    }
}

fn text_attribute(key: &str, value: &str) -> Value {
    json!({"key": key, "value": {"stringValue": value}})
}

fn unix_ns() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_nanos() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_success_with_rejected_items_is_a_failure() {
        for accepted in [
            "",
            "{}",
            "[1]",
            r#"{"partialSuccess":{"rejectedSpans":"0"}}"#,
        ] {
            check_response(accepted.as_bytes()).unwrap();
        }
        let rejected = br#"{"partialSuccess":{"rejectedDataPoints":"3","errorMessage":"too old"}}"#;
        assert_eq!(
            check_response(rejected).unwrap_err().to_string(),
            "the collector rejected 3 items: too old"
        );
    }
}
