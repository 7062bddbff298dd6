//! Polls the brokers' admin APIs, and records throughput, latency and lag in the [`History`], from
//! which the console draws its charts.
//!
//! [`run`] is a background task that takes a [`Sample`] of every broker at each interval. Brokers
//! report traffic as counters, so a rate is the increase of a counter since its *baseline*, the
//! last usable sample of that counter. Rates are summed over the brokers, and latency is that of
//! the slowest broker.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tailwater_client::now_ms;

use futures_util::future::{join_all, join3};
use tailwater_analytics_api::JobKind;
use tokio::time::sleep;

use crate::admin_api::{AdminApi, Latencies};
use crate::context::Console;
use crate::error::Result;
use crate::history::{History, Rate};
use crate::session::Session;
use crate::{discovery, lock};

const INTERVAL: Duration = Duration::from_secs(5);
/// Once no page has been viewed for [`IDLE_AFTER_MS`], the brokers are polled only in one of this
/// many intervals.
const IDLE_INTERVALS: u32 = 6;
const IDLE_AFTER_MS: i64 = 300_000;
/// A counter may be missing or too low for one scrape, if one of the broker's threads is stalled.
/// The baseline is kept through such a gap. After this time, the counter is taken to have been
/// reset.
const BASELINE_AGE_MAX_MS: i64 = 45_000;

pub(crate) const PERCENTILES: [&str; 3] = ["50", "99", "99.9"];
const COUNTERS: [(&str, Rate); 4] = [
    ("tailwater_topic_bytes_in_total", Rate::BytesIn),
    ("tailwater_topic_bytes_out_total", Rate::BytesOut),
    ("tailwater_topic_records_in_total", Rate::RecordsIn),
    ("tailwater_topic_records_out_total", Rate::RecordsOut),
];
/// The start of the line with the number of unfenced brokers. The space separates the name from the
/// value.
const ACTIVE_BROKERS: &str = "tailwater_active_brokers ";
const LAG: &str = "tailwater_consumer_lag_records";
const SHARE_LAG: &str = "tailwater_share_lag_records";

/// One broker's metrics at one time.
#[derive(Default)]
struct Sample {
    at_ms: i64,
    /// The traffic counters, by topic and kind.
    counters: BTreeMap<(String, Rate), f64>,
    /// The lag in records, by group and topic.
    lag: BTreeMap<(String, String), f64>,
    /// The produce latency at each of [`PERCENTILES`], or nothing if there were no requests.
    latency_ns: Vec<f64>,
    is_unoptimized: bool,
    /// The number of unfenced brokers in its cluster.
    active_brokers: Option<usize>,
}

/// The last usable sample of a counter.
#[derive(Clone, Copy)]
struct Baseline {
    at_ms: i64,
    count: f64,
}

/// The baselines of one broker's counters, by topic and kind.
type Baselines = BTreeMap<(String, Rate), Baseline>;

/// Per-second rates, summed over the brokers.
#[derive(Default)]
struct Rates {
    cluster: BTreeMap<Rate, f64>,
    topics: BTreeMap<(String, Rate), f64>,
}

/// Polls the admin APIs and the jobs until the future is dropped.
pub(crate) async fn run(console: &Console) {
    let discover = async {
        // Discovery can run in the background only if it needs no user's credentials.
        while !console.requires_sign_in() {
            discovery::refresh(console, &Session::new(None)).await;
            sleep(INTERVAL * IDLE_INTERVALS).await;
        }
    };
    join3(discover, poll_periodically(console), poll_jobs(console)).await;
}

/// Returns whether to poll in the interval with this number, which counts up to [`IDLE_INTERVALS`].
fn is_due(console: &Console, tick: u32) -> bool {
    tick == 0 || console.history.unviewed_ms() < IDLE_AFTER_MS
}

/// Records the statuses of all jobs. If that needs a user's credentials, only the pages record them.
async fn poll_jobs(console: &Console) {
    if console.requires_sign_in() || console.config.analytics.is_none() {
        return;
    }

    let session = Session::new(None);
    for tick in (0..IDLE_INTERVALS).cycle() {
        sleep(INTERVAL).await;
        if !is_due(console, tick) {
            continue;
        }
        for kind in JobKind::ALL {
            // A failure leaves a gap in the charts. The pages show the error themselves.
            let listed = console.analytics(&session, move |client| client.jobs(kind));
            if let Ok(jobs) = listed.await {
                console.history.record_jobs(&jobs);
            }
        }
    }
}

async fn poll_periodically(console: &Console) {
    let mut by_address: BTreeMap<String, Baselines> = BTreeMap::new();
    for tick in (0..IDLE_INTERVALS).cycle() {
        if is_due(console, tick) {
            let apis = console.admin_apis.all();
            let polls: Vec<_> = apis.iter().map(Arc::as_ref).map(poll).collect();
            let results = join_all(polls).await;

            let errors = results.iter().filter_map(|result| result.as_ref().err());
            *lock(&console.history.admin_errors) = errors.map(ToString::to_string).collect();
            let current: Vec<_> = results.into_iter().map(Result::ok).collect();

            // Carry each API's baselines over to this poll, and forget the APIs that are gone.
            let addresses: Vec<_> = apis.iter().map(|api| api.address()).collect();
            let mut baselines: Vec<_> = addresses
                .iter()
                .map(|address| by_address.remove(address).unwrap_or_default())
                .collect();
            record(&console.history, &mut baselines, &current);
            by_address = addresses.into_iter().zip(baselines).collect();
        }
        sleep(INTERVAL).await;
    }
}

/// Takes a sample of one broker's metrics and recent produce latency.
async fn poll(api: &AdminApi) -> Result<Sample> {
    let metrics = api.get("/metrics").await?;
    let mut sample = parse(&String::from_utf8_lossy(&metrics), now_ms());

    let path = format!(
        "/v1/latency?api=Produce&last=10&percentile={}",
        PERCENTILES.join(",")
    );
    let latencies: Latencies = api.json(&path).await?;
    let percentiles = latencies.apis.iter().flat_map(|api| &api.percentiles);
    sample.latency_ns = percentiles
        .map(|percentile| percentile.upper_bound_ns)
        .collect();
    sample.is_unoptimized = !latencies.optimized;
    Ok(sample)
}

/// Records the samples of all brokers. Both slices have one entry per admin API, and a sample is
/// `None` if the poll failed.
fn record(history: &History, baselines: &mut [Baselines], current: &[Option<Sample>]) {
    let at_ms = now_ms();

    let mut rates = Rates::default();
    for (baselines, sample) in baselines.iter_mut().zip(current) {
        if let Some(sample) = sample {
            add_rates(&mut rates, baselines, sample);
        }
    }
    let rates_ms = if rates.cluster.is_empty() {
        None
    } else {
        Some(at_ms)
    };
    record_coverage(history, current, rates_ms);
    history.cluster_rates.record(at_ms, rates.cluster);
    history.topic_rates.record(at_ms, rates.topics.clone());
    *lock(&history.latest_topic_rates) = rates.topics;

    // Record each broker's lag, and the highest latency of any broker at each percentile.
    let mut slowest = BTreeMap::new();
    for sample in current.iter().flatten() {
        history.topic_lag.record(at_ms, sample.lag.clone());
        for (percentile, nanos) in PERCENTILES.into_iter().zip(&sample.latency_ns) {
            let max: &mut f64 = slowest.entry(percentile).or_default();
            *max = max.max(*nanos);
        }
    }
    history.produce_latency.record(at_ms, slowest);
    *lock(&history.has_unoptimized_broker) =
        current.iter().flatten().any(|sample| sample.is_unoptimized);
}

/// Adds one broker's rates to `rates`, and advances the broker's baselines to `sample`.
fn add_rates(rates: &mut Rates, baselines: &mut Baselines, sample: &Sample) {
    baselines.retain(|_, baseline| sample.at_ms < baseline.at_ms + BASELINE_AGE_MAX_MS);

    for (key, &count) in &sample.counters {
        let latest = Baseline {
            at_ms: sample.at_ms,
            count,
        };
        let baseline = baselines.entry(key.clone()).or_insert(latest);
        // A new counter has no rate yet. A counter that has decreased keeps its baseline.
        if baseline.at_ms >= sample.at_ms || count < baseline.count {
            continue;
        }
        let per_second = (count - baseline.count) * 1000.0 / (sample.at_ms - baseline.at_ms) as f64;
        *baseline = latest;

        let (_, kind) = key;
        *rates.cluster.entry(*kind).or_default() += per_second;
        // Skip the topics that never had traffic, because the history holds only a limited number
        // of series.
        if count > 0.0 {
            *rates.topics.entry(key.clone()).or_default() += per_second;
        }
    }
}

/// Notes how many of the running brokers were sampled, so that the charts can warn of incomplete
/// rates. `rates_ms` is the time of the rates that resulted, if there were any.
fn record_coverage(history: &History, current: &[Option<Sample>], rates_ms: Option<i64>) {
    let mut coverage = lock(&history.coverage);
    // A rate needs two samples, so the rates also lack a broker that only the previous poll missed.
    let was_partial = coverage.sampled < coverage.running;

    coverage.sampled = current.iter().flatten().count();
    let running = current
        .iter()
        .flatten()
        .filter_map(|sample| sample.active_brokers)
        .max();
    coverage.running = running.unwrap_or(current.len());

    if was_partial || coverage.sampled < coverage.running {
        coverage.last_partial_ms = rates_ms.or(coverage.last_partial_ms);
    }
}

/// Extracts the metrics that the console charts from OpenMetrics text.
fn parse(text: &str, at_ms: i64) -> Sample {
    let mut sample = Sample {
        at_ms,
        active_brokers: text
            .lines()
            .find_map(|line| line.strip_prefix(ACTIVE_BROKERS)?.parse().ok()),
        ..Sample::default()
    };

    for (name, rest) in text.lines().filter_map(|line| line.split_once('{')) {
        let counter = COUNTERS.iter().find(|(counter, _)| *counter == name);
        if counter.is_none() && ![LAG, SHARE_LAG].contains(&name) {
            continue;
        }
        let Some(LabelledValue { mut labels, value }) = labels_and_value(rest) else {
            continue;
        };

        // Sum the series that differ only in other labels.
        match (counter, labels.remove("topic"), labels.remove("group")) {
            (Some((_, rate)), Some(topic), _) => {
                *sample.counters.entry((topic, *rate)).or_default() += value
            }
            (None, Some(topic), Some(group)) => {
                *sample.lag.entry((group, topic)).or_default() += value
            }
            _ => {}
        }
    }
    sample
}

/// One sample of a metric.
pub(crate) struct LabelledValue<'a> {
    pub(crate) labels: BTreeMap<&'a str, String>,
    pub(crate) value: f64,
}

/// Parses what follows the `{` in a line of OpenMetrics text, such as `a="x",b="y"} 1`.
pub(crate) fn labels_and_value(mut text: &str) -> Option<LabelledValue<'_>> {
    let mut labels = BTreeMap::new();
    while !text.starts_with('}') {
        let (name, rest) = text.split_once("=\"")?;

        // Read the label's value up to the closing quote, and undo its escapes.
        let mut value = String::new();
        let mut chars = rest.chars();
        loop {
            value.push(match chars.next()? {
                '"' => break,
                '\\' => chars.next().map(|c| if c == 'n' { '\n' } else { c })?,
                c => c,
            });
        }
        labels.insert(name, value);
        text = chars.as_str().trim_start_matches(',');
    }

    let value = text[1..].split_whitespace().next()?.parse().ok()?;
    Some(LabelledValue { labels, value })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_escaped_labels_and_skips_malformed_lines() {
        let text =
            format!("{LAG}{{group=\"a\\\"}},\\\\\",topic=\"t\"}} 7\n{LAG}{{group=\"b\n{LAG}{{}}");
        let expected = (("a\"},\\".to_owned(), "t".to_owned()), 7.0);
        assert_eq!(parse(&text, 0).lag, BTreeMap::from([expected]));
    }

    #[test]
    fn sums_rates_over_brokers_without_a_spike_after_an_incomplete_scrape() {
        let mut baselines = vec![Baselines::new(); 2];
        let mut rate_at = |at_ms: i64, counts: [u32; 2]| {
            let line =
                |bytes: u32| format!("tailwater_topic_bytes_in_total{{topic=\"t\"}} {bytes}");
            let history = History::new();
            record(
                &history,
                &mut baselines,
                &counts.map(|bytes| Some(parse(&line(bytes), at_ms))),
            );
            history
                .cluster_rates
                .points(&Rate::BytesIn)
                .pop()
                .map(|point| point.value)
        };
        assert_eq!(rate_at(0, [100, 900]), None);
        assert_eq!(rate_at(5000, [150, 0]), Some(10.0));
        assert_eq!(rate_at(10_000, [200, 910]), Some(11.0));
    }
}
