//! `/v1/diagnosis`: the likely causes of the latency at a percentile, each with a remedy.
//!
//! The broker divides each request's latency into *stages*, such as `wal_write` and `replication`,
//! and keeps the times per *shard* (broker thread). A [*shortage*](crate::shortage::Shortage) is a
//! time during which a resource, such as a disk or a shard's CPU, was exhausted.
//!
//! The endpoint takes the parameters of `/v1/latency`, and uses the first API and the last
//! percentile. It works in four steps, of which only the first and the last do I/O:
//!
//! 1. [`collect`] gathers the [`Evidence`]: each interval's requests and shortages, and the
//!    baseline.
//! 2. [`change`] finds the intervals whose latency was far above the baseline, and the stages that
//!    grew.
//! 3. [`causes`] keeps the shortages of those intervals that can delay those stages. If there is
//!    none, the cause is unknown.
//! 4. [`sources`] adds the names of the partitions and clients that are involved.
//!
//! The stages alone would mislead: a request that waits for the disk while its shard is paused or
//! preempted looks like a slow write. So a disk stage is never evidence against the disk.

mod causes;
mod change;
mod finding;
mod sources;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use tailwater_shards::{ShardId, StageTimes};
use tailwater_wire::ApiKey;

use crate::broker_state::{BrokerState, ServingState};
use crate::history::{Timeline, kind_of};
use crate::host::{HostCounters, IoLimit};
use crate::latency::{LatencyQuery, QueryError};
use crate::limits::HISTORY_MAX;
use crate::shortage::Shortage;
use change::Change;
use finding::Finding;

/// What is known about the period.
struct Evidence {
    api: ApiKey,
    percentile: f64,
    shards: Vec<ShardId>,
    timeline: Timeline,
    /// The slowest requests of the API that ended in the period.
    slow: Vec<SlowEnded>,
    /// The number of shards that write a WAL.
    log_shards: usize,
    /// The cgroup's I/O limits, whether or not they were reached.
    io_limits: Vec<IoLimit>,
    /// The names of the host's counters that cannot be read.
    gaps: Vec<&'static str>,
}

/// A slow request, and the time since it ended.
struct SlowEnded {
    ago: Duration,
    times: StageTimes,
}

/// The result of a diagnosis.
struct Diagnosis {
    change: Option<Change>,
    /// The findings, with the likeliest cause first.
    findings: Vec<Finding>,
}

/// Builds the JSON response. Blocks for a few seconds if a shard is overloaded or a client is
/// throttled.
pub(crate) fn response(
    state: &BrokerState,
    serving: &ServingState,
    query: &LatencyQuery,
) -> Result<Value, QueryError> {
    let diagnosis = causes::diagnose(&collect(state, serving, query)?);

    let mut findings = Vec::new();
    for mut finding in diagnosis.findings {
        if finding.shortage == Some(Shortage::Quota)
            && let Some(names) = state.views().and_then(sources::throttled_clients)
        {
            finding.summary += &format!("; {names}");
        }
        findings.push(finding.to_json());

        if let Some(Shortage::Overloaded(shard)) = finding.shortage {
            let sources = sources::sources_of_load(state, serving, shard);
            findings.extend(sources.iter().map(Finding::to_json));
        }
    }

    let change = diagnosis.change.as_ref().map(Change::to_json);
    Ok(json!({"change": change, "findings": findings}))
}

fn collect(
    state: &BrokerState,
    serving: &ServingState,
    query: &LatencyQuery,
) -> Result<Evidence, QueryError> {
    if query.selection.is_some() {
        return Err(QueryError::SelectionInDiagnosis);
    }
    let api = *query.apis.first().expect("a query has an API");
    let percentile = *query.percentiles.last().expect("a query has a percentile");
    let shards = query.shards(serving)?;
    let last = query.last.unwrap_or(HISTORY_MAX);
    let timeline = serving.history.timeline(serving, api, &shards, last);

    // Keep the slow requests that ended in the period. Use only this API's, because the first
    // request of a connection also waits while the node is starting.
    let mut slow = Vec::new();
    for shard in &shards {
        for request in serving.metrics.slowest.of_shard(*shard).slow {
            let since_epoch = Duration::from_millis(request.ended_ms.unsigned_abs());
            let ended = SystemTime::UNIX_EPOCH + since_epoch;
            let ago = ended.elapsed().unwrap_or_default();
            if Some(request.kind) == kind_of(api) && ago <= timeline.length() {
                let times = request.times;
                slow.push(SlowEnded { ago, times });
            }
        }
    }

    let host = HostCounters::read(state.volumes());
    Ok(Evidence {
        api,
        percentile,
        shards,
        timeline,
        slow,
        log_shards: usize::from(serving.log_shards),
        io_limits: host.io_limits(),
        gaps: host.gaps(),
    })
}

/// The key that accounts for most of a total.
struct Dominant<K> {
    key: K,
    /// The key's part of the total, from 0 to 1.
    share: f64,
}

/// Returns the key with at least `share_min` of the total, and its share.
fn dominant<K>(counts: BTreeMap<K, u64>, share_min: f64) -> Option<Dominant<K>> {
    let total: u64 = counts.values().sum();
    let (key, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    let share = count as f64 / total.max(1) as f64;
    (share >= share_min).then_some(Dominant { key, share })
}
