//! `/v1/slow`: the slowest requests of the current and the previous minute. Each has its client,
//! its partition and the time that it spent in each *stage* of processing.
//!
//! Each *shard* (broker thread) keeps its own slowest requests, and [`response`] merges them. The
//! shards also keep the requests of `tailwater produce --explain`, however fast. These are listed
//! under `explained`, where that command looks up its own request.

use serde_json::{Map, Value, json};
use tailwater_shards::{ShardId, SlowRequest, Stage};
use tailwater_wire::ApiKey;

use crate::IS_OPTIMIZED;
use crate::broker_state::ServingState;
use crate::history::kind_of;
use crate::latency::name_of;

/// Builds the JSON response.
pub(crate) fn response(serving: &ServingState) -> Value {
    let mut slowest = Vec::new();
    let mut explained = Vec::new();
    for shard in serving.shards() {
        let kept = serving.metrics.slowest.of_shard(shard);
        slowest.extend(
            kept.slow
                .into_iter()
                .map(|slow| (slow.times.total(), row(shard, &slow))),
        );
        explained.extend(kept.explained.iter().map(|slow| row(shard, slow)));
    }

    slowest.sort_by_key(|(total, _)| std::cmp::Reverse(*total));
    let slowest: Vec<Value> = slowest.into_iter().map(|(_, row)| row).collect();
    json!({"unit": "ns", "optimized": IS_OPTIMIZED, "slowest": slowest, "explained": explained})
}

fn row(shard: ShardId, slow: &SlowRequest) -> Value {
    let mut apis = ApiKey::ALL.iter().copied();
    let api = apis.find(|api| kind_of(*api) == Some(slow.kind));
    let stages = Stage::ALL.iter();
    let stages: Map<String, Value> = stages
        .filter_map(|stage| Some((stage.name().to_owned(), json!(slow.times.of(*stage)?))))
        .collect();

    json!({
        "api": api.map(name_of),
        "shard": shard.0,
        "client": &*slow.client,
        "partition": slow.about,
        "end_time_ms": slow.ended_ms,
        "duration_ns": slow.times.total(),
        "stages": stages,
        "slowest_follower": slow.times.slowest_node(),
    })
}
