//! Measurements of the running server: request timings, slow requests, the admin API's queries, and
//! the feedback loop that throttles background I/O by measured latency.
//!
//! Counters and histograms are defined in `tailwater_shards`, and served by `tailwater_admin`.

pub(crate) mod client_metrics;
pub(crate) mod cluster_gauges;
pub(crate) mod consumer_lag;
pub(crate) mod latency_target;
pub(crate) mod metrics_collector;
pub(crate) mod quota_series;
pub(crate) mod request_errors;
pub(crate) mod request_stages;
pub(crate) mod runtime_status;
pub(crate) mod series_limits;
pub(crate) mod shard_query;
pub(crate) mod shard_report;
pub(crate) mod share_progress;
pub(crate) mod slow_request;
pub(crate) mod wait_reason;
