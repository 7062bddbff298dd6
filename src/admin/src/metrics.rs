//! `/metrics` in the Prometheus text format, version 0.0.4.
//!
//! The output size is bounded: one line per counter and shard, one histogram per used API, stage and shard, and three
//! lines per shadow topic. Clients cannot add names or labels.

use std::fmt::{self, Write};

use tailwater_shards::{Counter, FULL_SHARE, Histogram, ShardId, Stage};
use tailwater_wire::ApiKey;

use crate::broker_state::{BrokerState, Readiness, ServingState};
use crate::latency::name_of;

/// Exponent of the lowest histogram bucket (`le`): 2^10 ns, about 1 us. Bucket limits are powers of two.
const LE_FIRST: u32 = 10;

/// Exponent of the highest bucket: 2^34 ns, about 17 s. `/v1/latency` has eight times this resolution.
const LE_LAST: u32 = 34;

/// A group of counters that is exported as one metric: the counter `NAME_VALUE` becomes `NAME_total{LABEL="VALUE"}`.
struct CounterFamily {
    name: &'static str,
    label: &'static str,
    help: &'static str,
}

impl CounterFamily {
    /// Returns the label value of `counter`, if it belongs to this family.
    fn label_value(&self, counter: Counter) -> Option<&'static str> {
        counter.name().strip_prefix(self.name)?.strip_prefix('_')
    }
}

const FAMILIES: [CounterFamily; 6] = [
    CounterFamily {
        name: "backpressure_waits",
        label: "resource",
        help: "Times that a request, response or WAL write waited for a limited resource.",
    },
    CounterFamily {
        name: "requests_rejected",
        label: "reason",
        help: "Requests rejected because a resource was exhausted.",
    },
    CounterFamily {
        name: "connections_rejected",
        label: "reason",
        help: "Connections rejected at a connection limit.",
    },
    CounterFamily {
        name: "connections_closed",
        label: "reason",
        help: "Connections closed by the broker.",
    },
    CounterFamily {
        name: "tls_handshakes",
        label: "result",
        help: "TLS handshakes.",
    },
    CounterFamily {
        name: "authentications",
        label: "result",
        help: "SASL authentication attempts.",
    },
];

/// Renders all metrics.
pub(crate) fn text(state: &BrokerState) -> String {
    let mut text = String::new();
    // Writing to a `String` cannot fail.
    let _written = write_all(&mut text, state);
    text
}

fn write_all(out: &mut String, state: &BrokerState) -> fmt::Result {
    let version = state.version;
    head(out, "tailwater_info", "gauge", "Build information.")?;
    writeln!(out, "tailwater_info{{version=\"{version}\"}} 1")?;
    let help = "1 if the broker is ready to serve clients, otherwise 0.";
    head(out, "tailwater_ready", "gauge", help)?;
    let ready = u8::from(state.readiness() == Readiness::Ready);
    writeln!(out, "tailwater_ready {ready}")?;
    let Some(serving) = state.serving() else {
        return Ok(());
    };
    work(out, serving)?;
    acknowledgements(out, serving)?;
    counters(out, serving)?;
    shadows(out, state)?;
    requests(out, serving)?;
    stages(out, serving)
}

fn head(out: &mut String, name: &str, kind: &str, help: &str) -> fmt::Result {
    writeln!(out, "# HELP {name} {help}")?;
    writeln!(out, "# TYPE {name} {kind}")
}

/// Writes a metric with one sample per shard.
fn by_shard<T: fmt::Display>(
    out: &mut String,
    serving: &ServingState,
    (name, kind, help): (&str, &str, &str),
    value: impl Fn(ShardId) -> T,
) -> fmt::Result {
    head(out, name, kind, help)?;
    for shard in serving.shards() {
        writeln!(out, "{name}{{shard=\"{}\"}} {}", shard.0, value(shard))?;
    }
    Ok(())
}

fn work(out: &mut String, serving: &ServingState) -> fmt::Result {
    let name = "tailwater_shard_busy_seconds_total";
    let help = "Total time the shard spent running tasks, in seconds. Excludes idle busy-polling.";
    let worked = |shard| serving.figures.busy_time.of_shard(shard).as_secs_f64();
    by_shard(out, serving, (name, "counter", help), worked)?;
    let name = "tailwater_shard_utilisation_ratio";
    let help = "Fraction of the last second that the shard was busy.";
    let share = |shard| serving.utilisation(shard);
    by_shard(out, serving, (name, "gauge", help), share)
}

/// Writes the latency target metrics, if a target is configured.
fn acknowledgements(out: &mut String, serving: &ServingState) -> fmt::Result {
    let acks = &serving.figures.acknowledgements;
    let Some(target) = acks.target() else {
        return Ok(());
    };
    let name = "tailwater_latency_target_seconds";
    let help = "Configured p99.9 latency target for durable acknowledgements, in seconds.";
    head(out, name, "gauge", help)?;
    writeln!(out, "{name} {}", target.as_secs_f64())?;
    let name = "tailwater_latency_error_budget_remaining_ratio";
    let help = "Fraction of the last hour's budget for late acknowledgements that is unspent. Negative if overspent.";
    head(out, name, "gauge", help)?;
    writeln!(out, "{name} {}", serving.budget_remaining())?;
    let name = "tailwater_durable_acknowledgements_total";
    let help = "Total durable acknowledgements.";
    let all = |shard| acks.of_shard(shard).all;
    by_shard(out, serving, (name, "counter", help), all)?;
    let name = "tailwater_late_acknowledgements_total";
    let help = "Total durable acknowledgements that exceeded the latency target.";
    let late = |shard| acks.of_shard(shard).late;
    by_shard(out, serving, (name, "counter", help), late)?;
    let name = "tailwater_background_io_limit_ratio";
    let help = "Current background I/O limit as a fraction of its maximum. Below 1 while throttled to meet the latency target.";
    let share = |shard| f64::from(acks.share(shard)) / f64::from(FULL_SHARE);
    by_shard(out, serving, (name, "gauge", help), share)
}

fn counters(out: &mut String, serving: &ServingState) -> fmt::Result {
    for counter in Counter::ALL {
        if FAMILIES
            .iter()
            .any(|family| family.label_value(*counter).is_some())
        {
            continue;
        }
        let name = format!("tailwater_{}_total", counter.name());
        let count = |shard| serving.figures.counters.of_shard(shard, *counter);
        by_shard(out, serving, (&name, "counter", counter.help()), count)?;
    }
    for family in &FAMILIES {
        let (name, label) = (format!("tailwater_{}_total", family.name), family.label);
        head(out, &name, "counter", family.help)?;
        for counter in Counter::ALL {
            let Some(value) = family.label_value(*counter) else {
                continue;
            };
            for shard in serving.shards() {
                let count = serving.figures.counters.of_shard(shard, *counter);
                writeln!(
                    out,
                    "{name}{{{label}=\"{value}\",shard=\"{}\"}} {count}",
                    shard.0
                )?;
            }
        }
    }
    Ok(())
}

/// Writes the shadow topic metrics, omitting values that are not known yet.
fn shadows(out: &mut String, state: &BrokerState) -> fmt::Result {
    let topics = state
        .views()
        .map(|views| (views.shadows)())
        .unwrap_or_default();
    if topics.is_empty() {
        return Ok(());
    }
    for (field, help) in [
        (
            "lag_records",
            "Number of offsets by which the shadow topic lags behind its source.",
        ),
        (
            "lag_seconds",
            "Age of the newest copied record while the shadow topic lags, or time since the source last responded, in seconds.",
        ),
        (
            "stalled",
            "1 if an error prevents the topic from being copied. See `tailwater shadow status` for the error.",
        ),
    ] {
        let name = format!("tailwater_shadow_{field}");
        head(out, &name, "gauge", help)?;
        for of in topics.iter().filter(|of| of[field].is_number()) {
            let topic = label_value(of["topic"].as_str().unwrap_or_default());
            writeln!(out, "{name}{{topic=\"{topic}\"}} {}", of[field])?;
        }
    }
    Ok(())
}

/// Escapes a label's value. The text format has no escape for most control characters, so all are replaced.
fn label_value(text: &str) -> String {
    let escaped = text.replace('\\', r"\\").replace('"', r#"\""#);
    escaped.replace(char::is_control, "?")
}

/// Returns the latency histograms of each API and shard.
fn each_kind(
    serving: &ServingState,
) -> impl Iterator<Item = (ApiKey, ShardId, tailwater_shards::Snapshot)> {
    ApiKey::ALL.iter().flat_map(move |api| {
        serving.shards().filter_map(move |shard| {
            let kind = usize::try_from(*api as i16).ok()?;
            let of_shard = serving.figures.latencies.snapshot(shard, kind)?;
            Some((*api, shard, of_shard))
        })
    })
}

fn requests(out: &mut String, serving: &ServingState) -> fmt::Result {
    let name = "tailwater_request_seconds";
    let help = "Request latency in seconds, from the first byte received until the response is written to the socket.";
    head(out, name, "histogram", help)?;
    for (api, shard, of_kind) in each_kind(serving) {
        let labels = format!("api=\"{}\",shard=\"{}\"", name_of(api), shard.0);
        histogram(out, name, &labels, &of_kind.total())?;
    }
    Ok(())
}

fn stages(out: &mut String, serving: &ServingState) -> fmt::Result {
    let name = "tailwater_request_stage_seconds";
    let help = "Time that requests spent in each processing stage, in seconds.";
    head(out, name, "histogram", help)?;
    for (api, shard, of_kind) in each_kind(serving) {
        for stage in Stage::ALL {
            let of_stage = of_kind.stage(*stage);
            if of_stage.count() > 0 {
                let (api, stage) = (name_of(api), stage.name());
                let labels = format!("api=\"{api}\",stage=\"{stage}\",shard=\"{}\"", shard.0);
                histogram(out, name, &labels, of_stage)?;
            }
        }
    }
    Ok(())
}

fn histogram(out: &mut String, name: &str, labels: &str, of: &Histogram) -> fmt::Result {
    for exponent in LE_FIRST..=LE_LAST {
        let nanos = 1_u64 << exponent;
        let (le, count) = (nanos as f64 / 1e9, of.count_below(nanos));
        writeln!(out, "{name}_bucket{{{labels},le=\"{le}\"}} {count}")?;
    }
    let count = of.count();
    writeln!(out, "{name}_bucket{{{labels},le=\"+Inf\"}} {count}")?;
    writeln!(out, "{name}_sum{{{labels}}} {}", of.sum_ns as f64 / 1e9)?;
    writeln!(out, "{name}_count{{{labels}}} {count}")
}

#[cfg(test)]
mod tests {
    #[test]
    fn label_value_escapes_quotes_and_control_characters() {
        assert_eq!(super::label_value("a\"} 1\nb\t\\"), r#"a\"} 1?b?\\"#);
    }
}
