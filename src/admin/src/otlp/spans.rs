//! Converts a Kafka request's timings to an OpenTelemetry trace, for the OTLP exporter.
//!
//! The broker records how long a request spent in each *stage* of processing, such as `read` or
//! `wal_write`. [`of_request`] makes one span for the request, with a child for each stage.

use std::time::Duration;

use serde_json::{Value, json};
use tailwater_security::random_bytes;
use tailwater_shards::{ShardId, SlowRequest, Stage};
use tailwater_wire::ApiKey;

use super::text_attribute;
use crate::history::kind_of;
use crate::latency::name_of;

/// Values of OTLP's `SpanKind`.
const INTERNAL: u8 = 1;
const SERVER: u8 = 2;

/// The longest client ID that is exported. A client may send one of 32 KiB.
const CLIENT_CHARS_MAX: usize = 256;

/// Returns the OTLP `Span`s of a request, the parent first. `shard` is the broker thread that
/// handled the request. A request that took longer than `threshold` is labelled as slow, and any
/// other as sampled.
///
/// Only durations are recorded, so the children are placed one after another, in processing order.
/// A stage that the request entered twice, such as `cross_shard`, is one span.
pub(super) fn of_request(shard: ShardId, request: &SlowRequest, threshold: Duration) -> Vec<Value> {
    let trace_id = format!("{:032x}", u128::from_le_bytes(random_bytes()));
    let span = |name: &str, kind: u8, start_ns: u64, duration_ns: u64| {
        json!({
            "traceId": trace_id,
            "spanId": format!("{:016x}", u64::from_le_bytes(random_bytes())),
            "name": name,
            "kind": kind,
            "startTimeUnixNano": start_ns.to_string(),
            "endTimeUnixNano": (start_ns + duration_ns).to_string(),
        })
    };

    // Only the end time is recorded, so compute the start from it.
    let total_ns = request.times.total();
    let end_ns = u64::try_from(request.ended_ms).unwrap_or(0) * 1_000_000;
    let mut at_ns = end_ns.saturating_sub(total_ns);
    let mut apis = ApiKey::ALL.iter().copied();
    let api = apis.find(|api| kind_of(*api) == Some(request.kind));
    let mut parent = span(
        &api.map(name_of).unwrap_or_default(),
        SERVER,
        at_ns,
        total_ns,
    );
    parent["attributes"] = attributes(shard, request, threshold).into();

    let parent_id = parent["spanId"].clone();
    let mut spans = vec![parent];
    for stage in Stage::ALL {
        if let Some(duration_ns) = request.times.of(*stage) {
            let mut child = span(stage.name(), INTERNAL, at_ns, duration_ns);
            child["parentSpanId"] = parent_id.clone();
            spans.push(child);
            at_ns += duration_ns;
        }
    }
    spans
}

fn attributes(shard: ShardId, request: &SlowRequest, threshold: Duration) -> Vec<Value> {
    let integer =
        |key: &str, value: i32| json!({"key": key, "value": {"intValue": value.to_string()}});
    let is_slow = Duration::from_nanos(request.times.total()) > threshold;
    let mut attributes = vec![
        text_attribute("messaging.system", "kafka"),
        text_attribute(
            "messaging.client.id",
            &format!("{:.CLIENT_CHARS_MAX$}", request.client),
        ),
        text_attribute(
            "tailwater.trace.reason",
            if is_slow { "slow" } else { "sampled" },
        ),
        integer("tailwater.shard", shard.0.into()),
    ];
    if !request.about.is_empty() {
        attributes.push(text_attribute("tailwater.partition", &request.about));
    }
    if let Some(node) = request.times.slowest_node() {
        attributes.push(integer("tailwater.slowest_follower", node));
    }
    attributes
}
