//! `/metrics`: Prometheus text, version 0.0.4.
//!
//! Bounded by what there is: a line for each counter and shard, and for each API that was asked for,
//! stage that it passed and shard the lines of a histogram. Three lines for each topic of a shadow. No name
//! comes from a client.

use std::fmt::{self, Write};

use tailwater_shards::{Counter, FULL_SHARE, Histogram, ShardId, Stage};
use tailwater_wire::ApiKey;

use crate::latency::name_of;
use crate::watched::{Readiness, Serving, Watched};

/// The `le` of histograms are the powers of two from this many nanoseconds, 1 us ...
const LE_FIRST: u32 = 10;

/// ... to this many, 17 s. Histograms of the broker are eight times as fine: `/v1/latency` has that.
const LE_LAST: u32 = 34;

/// All that can be told now.
pub(crate) fn text(watched: &Watched) -> String {
    let mut text = String::new();
    // Writing to a string does not fail.
    let _written = write_all(&mut text, watched);
    text
}

fn write_all(out: &mut String, watched: &Watched) -> fmt::Result {
    let version = watched.version;
    head(out, "tailwater_info", "gauge", "What runs.")?;
    writeln!(out, "tailwater_info{{version=\"{version}\"}} 1")?;
    let help = "1 while clients are served.";
    head(out, "tailwater_ready", "gauge", help)?;
    let ready = u8::from(watched.readiness() == Readiness::Ready);
    writeln!(out, "tailwater_ready {ready}")?;
    let Some(serving) = watched.serving() else {
        return Ok(());
    };
    work(out, serving)?;
    acknowledgements(out, serving)?;
    counters(out, serving)?;
    shadows(out, watched)?;
    requests(out, serving)?;
    stages(out, serving)
}

fn head(out: &mut String, name: &str, kind: &str, help: &str) -> fmt::Result {
    writeln!(out, "# HELP {name} {help}")?;
    writeln!(out, "# TYPE {name} {kind}")
}

/// A metric with a line for each shard.
fn by_shard<T: fmt::Display>(
    out: &mut String,
    serving: &Serving,
    (name, kind, help): (&str, &str, &str),
    value: impl Fn(ShardId) -> T,
) -> fmt::Result {
    head(out, name, kind, help)?;
    for shard in serving.shards() {
        writeln!(out, "{name}{{shard=\"{}\"}} {}", shard.0, value(shard))?;
    }
    Ok(())
}

fn work(out: &mut String, serving: &Serving) -> fmt::Result {
    let name = "tailwater_shard_work_seconds_total";
    let help = "How long a shard has worked; to look on while nothing comes is no work.";
    let worked = |shard| serving.figures.work.of_shard(shard).as_secs_f64();
    by_shard(out, serving, (name, "counter", help), worked)?;
    let name = "tailwater_shard_utilisation_ratio";
    let help = "The share of the last second that a shard worked.";
    let share = |shard| serving.utilisation(shard);
    by_shard(out, serving, (name, "gauge", help), share)
}

/// Of a broker that has a latency target.
fn acknowledgements(out: &mut String, serving: &Serving) -> fmt::Result {
    let told = &serving.figures.acknowledgements;
    let Some(target) = told.target() else {
        return Ok(());
    };
    let name = "tailwater_latency_target_seconds";
    let help = "What 999 of 1,000 durable acknowledgements are to take at most.";
    head(out, name, "gauge", help)?;
    writeln!(out, "{name} {}", target.as_secs_f64())?;
    let name = "tailwater_latency_error_budget_remaining_ratio";
    let help = "What is left of the late acknowledgements that the last hour may have; below 0 there were more.";
    head(out, name, "gauge", help)?;
    writeln!(out, "{name} {}", serving.budget_remaining())?;
    let name = "tailwater_durable_acknowledgements_total";
    let help = "Durable acknowledgements.";
    let all = |shard| told.of_shard(shard).all;
    by_shard(out, serving, (name, "counter", help), all)?;
    let name = "tailwater_late_acknowledgements_total";
    let help = "Of these, those that took longer than the target.";
    let late = |shard| told.of_shard(shard).late;
    by_shard(out, serving, (name, "counter", help), late)?;
    let name = "tailwater_background_share_ratio";
    let help = "What the background is left of the operations that it may have on the device.";
    let share = |shard| f64::from(told.share(shard)) / f64::from(FULL_SHARE);
    by_shard(out, serving, (name, "gauge", help), share)
}

fn counters(out: &mut String, serving: &Serving) -> fmt::Result {
    for counter in Counter::ALL {
        let name = format!("tailwater_{}_total", counter.name());
        let count = |shard| serving.figures.counters.of_shard(shard, *counter);
        by_shard(out, serving, (&name, "counter", counter.help()), count)?;
    }
    Ok(())
}

/// A figure that is not known has no line.
fn shadows(out: &mut String, watched: &Watched) -> fmt::Result {
    let topics = watched
        .lists()
        .map(|lists| (lists.shadows)())
        .unwrap_or_default();
    if topics.is_empty() {
        return Ok(());
    }
    for (figure, help) in [
        (
            "behind_records",
            "Offsets that the source has and its shadow has not.",
        ),
        (
            "behind_seconds",
            "The age of the newest record of a shadow that is behind, or how long its source has been silent.",
        ),
        (
            "stalled",
            "1 while something keeps a topic from being copied: `tailwater shadow status` says what.",
        ),
    ] {
        let name = format!("tailwater_shadow_{figure}");
        head(out, &name, "gauge", help)?;
        for of in topics.iter().filter(|of| of[figure].is_number()) {
            let topic = label_value(of["topic"].as_str().unwrap_or_default());
            writeln!(out, "{name}{{topic=\"{topic}\"}} {}", of[figure])?;
        }
    }
    Ok(())
}

/// Escapes a label's value. The text format has no escape for most control characters, so all are replaced.
fn label_value(text: &str) -> String {
    let escaped = text.replace('\\', r"\\").replace('"', r#"\""#);
    escaped.replace(char::is_control, "?")
}

/// What each shard has recorded, API by API.
fn each_kind(
    serving: &Serving,
) -> impl Iterator<Item = (ApiKey, ShardId, tailwater_shards::Snapshot)> {
    ApiKey::ALL.iter().flat_map(move |api| {
        serving.shards().filter_map(move |shard| {
            let kind = usize::try_from(*api as i16).ok()?;
            let of_shard = serving.figures.latencies.snapshot(shard, kind)?;
            Some((*api, shard, of_shard))
        })
    })
}

fn requests(out: &mut String, serving: &Serving) -> fmt::Result {
    let name = "tailwater_request_seconds";
    let help = "How long requests took, from their first bytes until their answers were given to the socket.";
    head(out, name, "histogram", help)?;
    for (api, shard, of_kind) in each_kind(serving) {
        let labels = format!("api=\"{}\",shard=\"{}\"", name_of(api), shard.0);
        histogram(out, name, &labels, &of_kind.total())?;
    }
    Ok(())
}

fn stages(out: &mut String, serving: &Serving) -> fmt::Result {
    let name = "tailwater_request_stage_seconds";
    let help = "How long requests were in each stage of their way.";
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
    fn a_label_value_cannot_end_its_label_or_its_line() {
        assert_eq!(super::label_value("a\"} 1\nb\t\\"), r#"a\"} 1?b?\\"#);
    }
}
