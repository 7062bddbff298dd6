//! `/v1/connections` and `/v1/partitions`: the current throughput of each connection or partition,
//! and its number of recent slow requests.
//!
//! The broker only keeps totals. [`measure`] therefore lists the connections or partitions twice,
//! one second apart, and reports the growth of each counter as its rate.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value, json};

use crate::broker_state::{BrokerState, BrokerViews};
use crate::slow;

/// Length of the measurement, which delays the response by the same time.
pub(crate) const MEASUREMENT_TIME: Duration = Duration::from_secs(1);

/// The kind of object whose rates are reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RateSubject {
    Connections,
    Partitions,
}

impl RateSubject {
    fn name(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Partitions => "partitions",
        }
    }

    /// Returns the name of the field that identifies an object.
    fn key(self) -> &'static str {
        match self {
            Self::Connections => "peer",
            Self::Partitions => "partition",
        }
    }

    /// Returns the names of the fields that are monotonic counters.
    fn counts(self) -> &'static [&'static str] {
        match self {
            Self::Connections => &["requests", "bytes_received", "bytes_sent"],
            Self::Partitions => &["records", "bytes_in", "bytes_out"],
        }
    }

    /// Returns the field that attributes a slow request to a connection or partition. For example,
    /// a slow request belongs to a connection if both have the same `client`.
    fn slow_request_field(self) -> &'static str {
        match self {
            Self::Connections => "client",
            Self::Partitions => "partition",
        }
    }

    fn list(self, views: &BrokerViews) -> Vec<Value> {
        match self {
            Self::Connections => (views.connections)(),
            Self::Partitions => (views.partitions)(),
        }
    }
}

/// Builds the response, or returns `None` during startup. Blocks for one second.
pub(crate) fn response(state: &BrokerState, subject: RateSubject) -> Option<Value> {
    Some(json!({subject.name(): measure(state, subject)?}))
}

/// Returns the objects of [`response`].
pub(crate) fn measure(state: &BrokerState, subject: RateSubject) -> Option<Vec<Value>> {
    let views = state.views()?;
    let serving = state.serving()?;

    let before = subject.list(views);
    std::thread::sleep(MEASUREMENT_TIME);
    let now = subject.list(views);

    Some(with_rates(
        subject,
        &before,
        now,
        &slow::response(serving)["slowest"],
    ))
}

/// Adds to each row of `now` the growth of its counters since `before`, and its slow requests.
fn with_rates(
    subject: RateSubject,
    before: &[Value],
    mut now: Vec<Value>,
    slowest: &Value,
) -> Vec<Value> {
    let key = |row: &Value| row[subject.key()].to_string();
    let before: BTreeMap<String, &Value> = before.iter().map(|row| (key(row), row)).collect();
    let slowest = slowest.as_array().map(Vec::as_slice).unwrap_or_default();
    let field = subject.slow_request_field();

    for row in &mut now {
        // A connection or partition that appeared during the measurement has no rates yet.
        let earlier = before.get(&key(row)).copied().unwrap_or(&Value::Null);
        let mut per_second = Map::new();
        for &name in subject.counts() {
            if let Some(count) = row[name].as_u64()
                && let Some(earlier_count) = earlier[name].as_u64()
            {
                per_second.insert(name.to_owned(), json!(count.saturating_sub(earlier_count)));
            }
        }

        // `slowest` is sorted slowest first, so the first match is the worst.
        let matching: Vec<&Value> = slowest
            .iter()
            .filter(|slow| slow[field] == row[field])
            .collect();
        row["slow_requests"] = matching.len().into();
        row["max_duration_ns"] = matching
            .first()
            .map_or(Value::Null, |worst| worst["duration_ns"].clone());
        row["per_second"] = per_second.into();
    }
    now
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_rates_and_slow_requests() {
        let at = |records: u64| json!({"partition": "t-0", "records": records, "bytes_in": 10 * records, "bytes_out": 7});
        let slowest = json!([{"partition": "t-0", "duration_ns": 9}, {"partition": "u-0", "duration_ns": 8}, {"partition": "t-0", "duration_ns": 5}]);
        let now = vec![at(25), json!({"partition": "new-0", "records": 4})];
        let with_rates = with_rates(RateSubject::Partitions, &[at(20)], now, &slowest);
        assert_eq!(
            with_rates[0]["per_second"],
            json!({"records": 5, "bytes_in": 50, "bytes_out": 0})
        );
        assert_eq!(
            (
                &with_rates[0]["slow_requests"],
                &with_rates[0]["max_duration_ns"]
            ),
            (&json!(2), &json!(9))
        );
        assert_eq!(
            with_rates[1]["per_second"],
            json!({}),
            "a new partition has no rates"
        );
        assert_eq!(
            (
                &with_rates[1]["slow_requests"],
                &with_rates[1]["max_duration_ns"]
            ),
            (&json!(0), &Value::Null)
        );
    }
}
