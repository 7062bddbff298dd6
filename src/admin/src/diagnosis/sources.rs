//! Asks the running broker which partition or client is behind a finding. The history has no such
//! names, so these functions measure for a second or two.

use std::collections::BTreeMap;

use serde_json::Value;
use tailwater_shards::ShardId;

use super::finding::Finding;
use super::{Dominant, dominant};
use crate::MetricFamily;
use crate::broker_state::{BrokerState, BrokerViews, ServingState};
use crate::rates::{self, MEASUREMENT_TIME, RateSubject};

/// A partition or client is named as the source of the load if it causes at least this share of the
/// broker's traffic.
const LOAD_SOURCE_SHARE_MIN: f64 = 0.7;

/// The minimum utilization of a shard that counts as still busy, so that its load is worth
/// measuring.
const STILL_BUSY_FROM: f64 = 0.5;

/// The most throttled clients that are named.
const THROTTLED_NAMED_MAX: usize = 3;

/// Groups `rows` by their field `key`, and adds up their per-second field `rate`. Returns the name
/// and the share of the group that causes most of that load, if there is one.
fn main_source(rows: &[Value], key: &str, rate: &str) -> Option<Dominant<String>> {
    let mut totals: BTreeMap<String, u64> = BTreeMap::new();
    for row in rows {
        let name = row[key]
            .as_str()
            .unwrap_or_default()
            .escape_debug()
            .to_string();
        *totals.entry(name).or_default() += row["per_second"][rate].as_u64().unwrap_or(0);
    }

    dominant(totals, LOAD_SOURCE_SHARE_MIN)
}

/// Measures which partition and which client keep a shard busy, if the shard is still busy.
pub(super) fn sources_of_load(
    state: &BrokerState,
    serving: &ServingState,
    shard: ShardId,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    if serving.utilization(shard) < STILL_BUSY_FROM {
        return findings;
    }

    let partitions = rates::measure(state, RateSubject::Partitions).unwrap_or_default();
    let is_on_shard = |name: &str| {
        partitions
            .iter()
            .any(|row| row["partition"] == name && row["shard"] == shard.0)
    };
    if let Some(Dominant { key: name, share }) =
        main_source(&partitions, "partition", "bytes_in").filter(|source| is_on_shard(&source.key))
    {
        let percent = 100.0 * share;
        findings.push(Finding::new(
            "hot_partition",
            format!("its partition {name} now receives {percent:.0}% of this broker's bytes"),
            "if other shards are idle, spread its records over more partitions and keys",
        ));
    }

    let connections = rates::measure(state, RateSubject::Connections).unwrap_or_default();
    if let Some(Dominant { key: name, share }) = main_source(&connections, "client", "requests") {
        let percent = 100.0 * share;
        findings.push(Finding::new(
            "noisy_client",
            format!("client `{name}` now sends {percent:.0}% of this broker's requests"),
            "if it delays others, give it a request_percentage quota (`tailwater quotas`)",
        ));
    }
    findings
}

/// Names the clients that are being throttled, with their quotas. If none is throttled during the
/// measurement, names those that have been throttled longest.
pub(super) fn throttled_clients(views: &BrokerViews) -> Option<String> {
    const THROTTLE_TIMES: &str = "tailwater_quota_throttle_seconds";
    let before = MetricFamily::values_of(&(views.metrics)(), THROTTLE_TIMES);
    std::thread::sleep(MEASUREMENT_TIME);
    let families = (views.metrics)();
    let totals = MetricFamily::values_of(&families, THROTTLE_TIMES);
    let limits = MetricFamily::values_of(&families, "tailwater_quota_limit");

    let mut recent = totals.clone();
    for (labels, seconds) in &mut recent {
        *seconds -= before.get(labels).unwrap_or(&0.0);
    }

    if let Some(names) = most_throttled(&recent, &limits) {
        return Some(format!("throttled now: {names}"));
    }
    let names = most_throttled(&totals, &limits)?;
    Some(format!("throttled longest since startup: {names}"))
}

/// Lists the quotas with the longest throttle times. The keys are the labels of the metrics: the
/// quota's name, the user and the client ID.
fn most_throttled(
    seconds: &BTreeMap<Vec<String>, f64>,
    limits: &BTreeMap<Vec<String>, f64>,
) -> Option<String> {
    let mut throttled: Vec<_> = seconds.iter().filter(|(_, time)| **time > 0.0).collect();
    throttled.sort_by(|(_, first), (_, second)| second.total_cmp(first));

    let mut names = Vec::new();
    for (labels, _) in throttled.into_iter().take(THROTTLED_NAMED_MAX) {
        let [quota, user, client] = labels.as_slice() else {
            continue;
        };
        let owner = match (user.as_str(), client.as_str()) {
            ("", client) => format!("client `{client}`"),
            (user, "") => format!("user `{user}`"),
            (user, client) => format!("client `{client}` of user `{user}`"),
        };
        names.push(match limits.get(labels) {
            Some(limit) => format!("{owner} ({quota}={limit})"),
            None => format!("{owner} ({quota})"),
        });
    }
    (!names.is_empty()).then(|| names.join(", "))
}
