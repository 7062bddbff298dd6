//! The console's latency page, which shows where one broker's requests spend their time. It has two
//! charts and a table of the slowest requests. The data comes from the broker's admin API (its HTTP
//! port).
//!
//! - A *stage* is one of the parts into which the broker divides a request's time. [`STAGES`] lists
//!   them.
//! - The *waterfall* draws the stages as consecutive bars, for the requests at one percentile.
//! - The *heat map* shows the distribution of latency over time.
//! - A *shard* is one of the broker's per-core threads.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Html, html};
use tailwater_terminal::UNOPTIMIZED;

use crate::admin_api::{
    AdminApi, ApiLatency, Diagnosis, Latencies, LatencyHistory, Shards, SlowRequest, SlowRequests,
    Stages,
};
use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::location::Location;
use crate::sampler::{LabelledValue, labels_and_value};
use crate::view::chart::Period;
use crate::view::layout::Page;
use crate::view::table::{Cell, Table};
use crate::view::{Tone, bar, card, empty, form, format, heat_map, prose, segmented, stats};

/// The percentiles to request, with their labels. A response lists its percentiles in the same
/// order.
const PERCENTILES: [(&str, &str); 5] = [
    ("50", "p50"),
    ("90", "p90"),
    ("99", "p99"),
    ("99.9", "p99.9"),
    ("100", "max"),
];
/// The index of p99 in [`PERCENTILES`].
const DEFAULT_PERCENTILE: usize = 2;
const GROUPINGS: [(&str, &str); 4] = [
    ("request", "Requests"),
    ("client", "By client"),
    ("partition", "By partition"),
    ("follower", "By follower"),
];

/// The stages in processing order, with what a request does in each.
const STAGES: [(&str, &str); 15] = [
    (
        "socket_queue",
        "Waiting in the socket for the shard to read it",
    ),
    ("read", "Receiving the request from the network"),
    (
        "throttle",
        "Waiting because the client has exceeded a quota",
    ),
    (
        "request_queue",
        "Waiting for earlier requests on the same connection",
    ),
    (
        "validate",
        "Decoding the request and checking its record batches",
    ),
    (
        "cross_shard",
        "Going to the shard that owns the partition, and back",
    ),
    (
        "append",
        "Assigning offsets, or waiting for write-ahead log (WAL) space",
    ),
    ("wal_queue", "Waiting for the next WAL write to start"),
    ("wal_write", "Writing to the WAL on disk"),
    (
        "wal_fsync",
        "Waiting for the disk to make the write durable",
    ),
    (
        "replication",
        "Waiting for the followers to have the records",
    ),
    (
        "journal",
        "Waiting for the bucket to have a diskless topic's records",
    ),
    ("wakeup", "Waiting for the shard to resume the request"),
    (
        "handle",
        "Handling the request, including a fetch's wait for new records",
    ),
    ("response_send", "Sending the response to the client"),
];

pub(super) async fn page(cx: &Context) -> Result<Page> {
    let admin_apis = cx.admin_apis()?;
    match broker_page(cx).await {
        // If this broker's admin API fails, offer links to the other brokers.
        Err(error) if admin_apis.len() > 1 => {
            let links = html! {
                @for admin in admin_apis {
                    @let link = cx.location.clone().with("broker", admin.address());
                    a.button href=(link) { (admin.address()) }
                }
            };
            Ok(Page::of_error(&error).with_actions(links))
        }
        page => page,
    }
}

/// Renders the latency of the broker that the URL selects, or else of the first broker.
async fn broker_page(cx: &Context) -> Result<Page> {
    let admin_apis = cx.admin_apis()?;
    let location = &cx.location;
    let admin = match location.get("broker") {
        None => &admin_apis[0],
        Some(address) => {
            let unknown =
                || ConsoleError::NotFound(format!("The console has no admin address `{address}`."));
            admin_apis
                .iter()
                .find(|admin| admin.address() == address)
                .ok_or_else(unknown)?
        }
    };

    let period = Period::of(location);
    let api = location.get("api").unwrap_or("Produce");
    let percentile_index = PERCENTILES
        .iter()
        .position(|(value, _)| location.get("percentile") == Some(*value))
        .unwrap_or(DEFAULT_PERCENTILE);

    // Query the broker's admin API.
    let percentiles = PERCENTILES.map(|(value, _)| value).join(",");
    let latencies: Latencies = admin
        .json(&format!(
            "/v1/latency?last={}&percentile={percentiles}",
            period.seconds
        ))
        .await?;
    let history: LatencyHistory = admin
        .json(&Location::new("/v1/history").with("api", api).to_string())
        .await?;
    let slow: SlowRequests = admin.json("/v1/slow").await?;
    let shards: Shards = admin.json("/v1/shards").await?;
    let query = Location::new("/v1/diagnosis")
        .with("api", api)
        .with("percentile", PERCENTILES[percentile_index].0)
        .with("last", period.seconds);
    // An older broker has no diagnosis.
    let diagnosis: Option<Diagnosis> = admin.json(&query.to_string()).await.ok();

    let clients = client_latencies(&admin_apis, location).await;
    let chosen = latencies.apis.iter().find(|latency| latency.api == api);
    let at = |index: usize| chosen?.percentiles.get(index);

    // Summarize the chosen API. The error budget is the number of acknowledgements that may miss
    // the broker's latency target: one in a thousand of the last hour's.
    let requests = chosen.map_or(0.0, |latency| latency.requests);
    let mut summary = vec![("Requests", format::compact(requests))];
    for (index, (_, label)) in PERCENTILES.into_iter().enumerate() {
        let nanos = at(index).map(|percentile| percentile.upper_bound_ns);
        summary.push((label, format::or_unknown(nanos, format::nanos)));
    }
    if let Some(ratio) = shards.error_budget_remaining {
        summary.push(("Error budget left", format::percent(ratio)));
    }

    let body = html! {
        @if !latencies.optimized { p.banner.warning { "This broker is an " (prose(UNOPTIMIZED)) "." } }
        (stats(&summary))
        section.card {
            header { h2 { "Where " (api) " requests spend their time" } (segmented(location, "percentile", &PERCENTILES, PERCENTILES[percentile_index].0)) }
            (at(percentile_index).map_or_else(|| empty(&format!("There were no {api} requests in this period.")), |at| waterfall(&at.stages)))
        }
        @if let Some(diagnosis) = diagnosis.filter(|diagnosis| !diagnosis.findings.is_empty()) {
            (card("Diagnosis", "", &findings(&diagnosis)))
        }
        (card("Latency over time", "select a column of the last two minutes to list its slowest requests", &heat_map::render(&history.intervals, period, location)))
        (slow_requests(slow.slowest, api, location))
        (card("Measured by clients", "includes the network and the client's own queues", &clients))
        (card("All APIs", "", &all_apis(&latencies.apis, location)))
    };

    // Offer the APIs that had requests, and always the chosen API, Produce and Fetch.
    let names: BTreeSet<_> = latencies
        .apis
        .iter()
        .map(|latency| latency.api.as_str())
        .chain([api, "Produce", "Fetch"])
        .map(|name| (name, name))
        .collect();
    let brokers: Vec<_> = admin_apis
        .iter()
        .map(|admin| (admin.address(), admin.address()))
        .collect();
    Ok(Page::new("Latency", body).with_actions(html! {
        form.inline action="./latency" data-submit-on-change {
            (form::hidden("last", &period.seconds.to_string()))
            (form::hidden("percentile", PERCENTILES[percentile_index].0))
            @if brokers.len() > 1 { (form::select("Broker", "broker", &brokers, location.get("broker"))) }
            (form::select("API", "api", &Vec::from_iter(names), Some(api)))
        }
        (period.selector(location))
    }))
}

fn findings(diagnosis: &Diagnosis) -> Html {
    html! {
        @if let Some(change) = &diagnosis.change {
            p.banner.warning { "Latency has risen: " (prose(&change.summary)) "." }
        }
        div.scroll tabindex="0" { table.findings {
            thead { tr { th { "Finding" } th { "Remedy" } } }
            tbody {
                @for finding in &diagnosis.findings {
                    tr { td { (prose(&finding.summary)) } td { (prose(&finding.remedy)) } }
                }
            }
        } }
    }
}

fn longest_stage(stages: &Stages) -> &str {
    stages
        .iter()
        .max_by(|(_, left), (_, right)| left.total_cmp(right))
        .map_or("", |(name, _)| name)
}

/// Renders one bar per stage, each starting where the previous one ends.
fn waterfall(stages: &Stages) -> Html {
    let total = stages.values().sum::<f64>().max(1.0);
    let longest = longest_stage(stages);

    let mut bars = Vec::new();
    let mut elapsed = 0.0;
    for (name, explanation) in STAGES {
        if let Some(&nanos) = stages.get(name) {
            bars.push((name, explanation, nanos, elapsed));
            elapsed += nanos;
        }
    }

    html! {
        div.scroll tabindex="0" { table.waterfall {
            thead { tr { th { "Stage" } th { "What happens" } th.number { "Time" } th.number { "Share" } th { span.unseen { "Timeline" } } } }
            tbody {
                @for (name, explanation, nanos, start) in bars {
                    tr {
                        td.mono { (name) }
                        td.muted { (explanation) }
                        td.number { (format::nanos(nanos)) }
                        td.number { (format::percent(nanos / total)) }
                        td { (bar(start / total, nanos / total, if name == longest { Tone::Warning } else { Tone::Neutral })) }
                    }
                }
            }
        } }
    }
}

/// Renders the slowest requests of `api`, singly or grouped as the URL says.
fn slow_requests(mut requests: Vec<SlowRequest>, api: &str, location: &Location) -> Html {
    // A column of the heat map links to an interval. Keep only the requests that ended in it.
    let bound = |name| {
        location
            .get(name)
            .and_then(|value| value.parse::<i64>().ok())
    };
    let interval = bound("since").zip(bound("until"));
    requests.retain(|request| {
        request.api.as_deref() == Some(api)
            && interval.is_none_or(|(since, until)| (since..=until).contains(&request.end_time_ms))
    });

    let grouping = location.get("by").unwrap_or("request");
    let table = match grouping {
        "client" => grouped(
            &requests,
            "Client",
            |request| Some(request.client.clone()),
            location,
        ),
        "partition" => grouped(
            &requests,
            "Partition",
            |request| request.partition.clone(),
            location,
        ),
        "follower" => grouped(
            &requests,
            "Slowest follower",
            |request| request.slowest_follower.map(|id| id.to_string()),
            location,
        ),
        _ => {
            let rows = requests.iter().map(|request| {
                vec![
                    Cell::text(&format::time(request.end_time_ms, "%H:%M:%S%.3f")),
                    Cell::text(&request.client),
                    Cell::text(request.partition.as_deref().unwrap_or_default()),
                    Cell::id(request.shard, None),
                    Cell::code(longest_stage(&request.stages)),
                    Cell::integer(request.slowest_follower.map(i64::from)),
                    Cell::number(Some(request.duration_ns), format::nanos),
                ]
            });
            let columns = &[
                "Time",
                "Client",
                "Partition",
                "Shard",
                "Longest stage",
                "Slowest follower",
                "Duration",
            ];
            Table {
                id: "slow",
                columns,
                order: "-Duration",
                if_empty: NO_SLOW_REQUESTS,
            }
            .render(location, rows.collect())
        }
    };

    html! {
        section.card #slow {
            header {
                h2 {
                    "Slowest " (api) " requests"
                    @if let Some((since, until)) = interval {
                        " from " (format::time(since, "%H:%M:%S")) " to " (format::time(until, "%H:%M:%S")) " "
                        a href=(location.clone().without("since").without("until")) { "(show all)" }
                    }
                }
                (segmented(location, "by", &GROUPINGS, grouping))
            }
            div.limited { (table) }
        }
    }
}

const NO_SLOW_REQUESTS: &str =
    "None. The broker keeps the slowest requests of the current and the previous minute.";

/// Renders one row for each value of `key`, with the group's size and its slowest request.
fn grouped(
    requests: &[SlowRequest],
    title: &str,
    key: impl Fn(&SlowRequest) -> Option<String>,
    location: &Location,
) -> Html {
    // The requests are sorted slowest first, so a group's first request is its slowest.
    let mut groups: BTreeMap<String, (&SlowRequest, usize)> = BTreeMap::new();
    for request in requests {
        if let Some(key) = key(request) {
            let (_, count) = groups.entry(key).or_insert((request, 0));
            *count += 1;
        }
    }

    let rows = groups.iter().map(|(key, (slowest, count))| {
        vec![
            Cell::text(key),
            Cell::code(longest_stage(&slowest.stages)),
            Cell::count(*count),
            Cell::number(Some(slowest.duration_ns), format::nanos),
        ]
    });
    let columns = &[title, "Longest stage", "Slow requests", "Duration"];
    Table {
        id: "slow",
        columns,
        order: "-Duration",
        if_empty: NO_SLOW_REQUESTS,
    }
    .render(location, rows.collect())
}

fn all_apis(apis: &[ApiLatency], location: &Location) -> Html {
    let rows = apis.iter().map(|latency| {
        let mut row = vec![
            Cell::link(&latency.api, &location.clone().with("api", &latency.api)),
            Cell::number(Some(latency.requests), format::compact),
        ];
        row.extend((0..PERCENTILES.len()).map(|index| {
            Cell::number(
                latency.percentiles.get(index).map(|at| at.upper_bound_ns),
                format::nanos,
            )
        }));
        row
    });

    let columns: Vec<_> = ["API", "Requests"]
        .into_iter()
        .chain(PERCENTILES.map(|(_, label)| label))
        .collect();
    Table {
        id: "apis",
        columns: &columns,
        order: "-Requests",
        if_empty: "There were no requests in this period.",
    }
    .render(location, rows.collect())
}

/// Lists the latencies that clients have pushed to any broker (KIP-714). Their metrics are in
/// milliseconds.
async fn client_latencies(apis: &[std::sync::Arc<AdminApi>], location: &Location) -> Html {
    let scrapes = apis
        .iter()
        .map(|api| tokio::time::timeout(std::time::Duration::from_secs(3), api.get("/metrics")));
    let scrapes = futures_util::future::join_all(scrapes).await;

    let mut rows = Vec::new();
    for scrape in scrapes {
        // Skip a broker that timed out or failed.
        if let Ok(Ok(metrics)) = scrape {
            rows.extend(
                String::from_utf8_lossy(&metrics)
                    .lines()
                    .filter_map(client_latency_row),
            );
        }
    }

    let if_empty = "No client has reported any. Subscribe with `tailwater configs set \
                    --client-metrics all metrics=org.apache.kafka interval.ms=10000`.";
    Table {
        id: "clients",
        columns: &["Client", "Metric", "Attributes", "Value"],
        order: "-Value",
        if_empty,
    }
    .render(location, rows)
}

/// Converts a line of a broker's metrics into a row, if the line is a client's latency or queue
/// time.
fn client_latency_row(line: &str) -> Option<Vec<Cell>> {
    let rest = line.strip_prefix("tailwater_client_metric{")?;
    let LabelledValue { labels, value: ms } = labels_and_value(rest)?;
    let label = |key| labels.get(key).map_or("", String::as_str);

    let name = label("name").trim_start_matches("org.apache.kafka.");
    let is_latency = name.contains(".latency.") || name.contains(".queue.time.");
    if !is_latency || name.ends_with(".total") {
        return None;
    }

    Some(vec![
        Cell::text(label("client_id")),
        Cell::code(name),
        Cell::text(label("attributes")),
        Cell::number(Some(ms * 1e6), format::nanos),
    ])
}
