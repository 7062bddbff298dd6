//! Serves the admin API's index page, and the JSON endpoints that feed the charts of the web
//! console and of `tailwater top`.
//!
//! `/v1/shards` reports the load of each *shard*, which is one of the broker's per-CPU threads.
//! `/v1/history` reports how request latency has changed over the last hour.

use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use std::sync::Arc;
use tailwater_shards::Counter;

use crate::broker_state::BrokerState;
use crate::history::EVENTS;
use crate::latency;

const ENDPOINTS: &str = "Endpoints: /metrics /healthz /readyz /v1/latency /v1/slow /v1/history \
                         /v1/shards /v1/connections /v1/partitions /v1/node /v1/diagnostics";

/// Handles `/`: says where the web console is, and lists the endpoints.
pub(crate) async fn index(State(state): State<Arc<BrokerState>>) -> String {
    let console = match state.console_url.get() {
        Some(url) => format!("The web console is at {url}"),
        None => "This broker runs no web console. To start one, add --services console".to_owned(),
    };
    format!(
        "Tailwater {} admin API\n{console}\n{ENDPOINTS}\n",
        state.version
    )
}

/// Builds the response for `/v1/shards`, or returns `None` during startup. Each shard has its
/// utilization, its number of partitions, its waits for space in the WAL, and its number of
/// *stalls*, which are task polls that blocked the shard for more than 10 ms.
///
/// Blocks for at most one second. A shard that does not respond in time has null `partitions`.
pub(crate) fn shards(state: &BrokerState) -> Option<Value> {
    let serving = state.serving()?;
    let partition_counts = state.views().map(|views| (views.partition_counts)());
    let partition_counts = partition_counts.unwrap_or_default();
    let counters = &serving.metrics.counters;

    let shards = serving.shards().map(|shard| {
        json!({
            "shard": shard.0,
            "busy_ratio": serving.utilization(shard),
            "partitions": partition_counts.get(&shard.0),
            "wal_waits": counters.of_shard(shard, Counter::BackpressureWalSpace),
            "stalls": counters.of_shard(shard, Counter::ReactorStalls),
        })
    });

    // The error budget is the allowance for acknowledgements that miss `--latency-target`, so it
    // exists only if that target is set.
    let target = serving.metrics.acknowledgements.target();
    let budget = target.map(|_| serving.budget_remaining());
    Some(json!({"shards": shards.collect::<Vec<_>>(), "error_budget_remaining": budget}))
}

/// Handles `/v1/history?api=Produce`: the histogram buckets of each interval in the last hour.
pub(crate) async fn history(
    State(state): State<Arc<BrokerState>>,
    RawQuery(query): RawQuery,
) -> Response {
    let Some(serving) = state.serving() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "starting\n").into_response();
    };

    let query = query.unwrap_or_default();
    let name = query.strip_prefix("api=").unwrap_or("Produce");
    let api = match latency::api(name) {
        Ok(api) => api,
        Err(message) => return (StatusCode::BAD_REQUEST, format!("{message}\n")).into_response(),
    };

    let intervals = serving.history.chart_points(api);
    let seconds = intervals.first().map_or(0, |first| first.ago.as_secs());
    let intervals = intervals.into_iter().map(|interval| {
        let events = EVENTS.iter().zip(interval.events);
        let events = events.map(|(event, count)| (event.name().to_owned(), json!(count)));
        json!({
            "age_s": interval.ago.as_secs(),
            "duration_s": interval.lasted.as_secs(),
            "buckets": interval.requests.buckets()
                .map(|bucket| [bucket.start_nanos, bucket.end_nanos, bucket.count])
                .collect::<Vec<_>>(),
            "events": events.collect::<serde_json::Map<_, _>>(),
        })
    });

    let response =
        json!({"unit": "ns", "seconds": seconds, "intervals": intervals.collect::<Vec<_>>()});
    axum_json(&response)
}

/// Builds a pretty-printed JSON response.
pub(crate) fn axum_json(response: &Value) -> Response {
    (
        [(header::CONTENT_TYPE, "application/json")],
        format!("{response:#}\n"),
    )
        .into_response()
}
