//! The console's front page: the cluster's health, totals, throughput, latency and brokers.
//!
//! The charts normally show the history that a background task samples from the brokers' admin APIs
//! (their HTTP ports). If there are none, as with Apache Kafka, or the user may not see their data,
//! the page derives a write rate from the end offsets instead.

use maud::{Html, html};
use tailwater_client::OffsetQuery;
use tailwater_terminal::UNOPTIMIZED;

use super::brokers::Brokers;
use super::topics::Replication;
use crate::context::Context;
use crate::error::Result;
use crate::history::{Point, Rate};
use crate::sampler::PERCENTILES;
use crate::view::chart::{Chart, Period};
use crate::view::layout::Page;
use crate::view::{Tone, card, format, problem, prose, stats};
use crate::{kafka, lock};

const NO_TRAFFIC: &str = "No traffic was sampled in this period.";
const DISK_WARNING_RATIO: f64 = 0.85;

pub(super) async fn page(cx: &mut Context) -> Result<Page> {
    let brokers = Brokers::load(&mut cx.client).await?;
    let groups = cx.client.list_groups().await.ok();
    let cluster = &brokers.cluster;
    let topics = || cluster.topics.values().filter(|topic| !topic.is_internal);
    let partitions = |is_internal: bool| {
        let topics = cluster
            .topics
            .values()
            .filter(|topic| topic.is_internal == is_internal);
        format::count(topics.map(|topic| topic.partitions.len()).sum())
    };
    let log_bytes = brokers
        .disks
        .values()
        .map(kafka::Disk::log_bytes)
        .reduce(|sum, bytes| sum + bytes);

    let summary = stats(&[
        ("Brokers", format::count(cluster.brokers.len())),
        ("Topics", format::count(topics().count())),
        ("Partitions", partitions(false)),
        ("Internal partitions", partitions(true)),
        (
            "Consumer groups",
            groups.map_or_else(
                || format::UNKNOWN.to_owned(),
                |groups| format::count(groups.len()),
            ),
        ),
        ("Log size", format::or_unknown(log_bytes, format::bytes)),
    ]);

    // Without data from the admin APIs, derive the write rate from the end offsets.
    let period = Period::of(&cx.location);
    let charts = match cx.admin_apis().err() {
        None => broker_charts(cx, period),
        Some(error) => {
            let written = offset_rate_chart(cx, &brokers, period).await;
            html! {
                div.grid {
                    (card("Messages written", "from end offsets, while this page is open", &written))
                    (card("Throughput and latency", "", &problem(&error)))
                }
            }
        }
    };

    let body = html! {
        (health(cx, &brokers))
        (summary)
        (charts)
        (card("Brokers", &cluster.id.as_ref().map(|id| format!("cluster {id}")).unwrap_or_default(), &brokers.table(&cx.location)))
    };
    Ok(Page::new("Overview", body).with_actions(period.selector(&cx.location)))
}

/// Renders the banner that lists the cluster's problems, in the colour of the worst.
fn health(cx: &Context, brokers: &Brokers) -> Html {
    let replication = |is_internal: bool| {
        let topics = brokers
            .cluster
            .topics
            .values()
            .filter(|topic| topic.is_internal == is_internal);
        let mut total = Replication {
            offline: 0,
            under_replicated: 0,
        };
        for topic in topics {
            let replication = Replication::of(topic);
            total.offline += replication.offline;
            total.under_replicated += replication.under_replicated;
        }
        total
    };
    let user = replication(false);
    let internal = replication(true);

    let ids = brokers.cluster.brokers.keys();
    let unresponsive = ids.filter(|id| brokers.is_unresponsive(**id)).count();
    let counts = [
        (Tone::Warning, unresponsive, "unresponsive broker"),
        (Tone::Bad, user.offline, "offline partition"),
        (Tone::Bad, internal.offline, "offline internal partition"),
        (
            Tone::Warning,
            user.under_replicated,
            "under-replicated partition",
        ),
        (
            Tone::Warning,
            internal.under_replicated,
            "under-replicated internal partition",
        ),
        (Tone::Warning, brokers.fenced.len(), "fenced broker"),
    ];
    let counts = counts.into_iter().filter(|(_, count, _)| *count > 0);
    let mut problems: Vec<_> = counts
        .map(|(tone, count, noun)| (tone, format::counted(count, noun)))
        .collect();

    for id in &brokers.in_maintenance {
        problems.push((Tone::Warning, format!("Broker {id} is in maintenance")));
    }
    for (id, disk) in &brokers.disks {
        if let Some(ratio) = disk
            .used_ratio()
            .filter(|ratio| *ratio >= DISK_WARNING_RATIO)
        {
            problems.push((
                Tone::Warning,
                format!("The disk of broker {id} is {} full", format::percent(ratio)),
            ));
        }
    }

    // Report the admin APIs that failed, but only to a user who may see their data.
    if cx.admin_apis().is_ok() {
        problems.extend(
            lock(&cx.console.history.admin_errors)
                .iter()
                .map(|error| (Tone::Warning, error.clone())),
        );
    }

    let worst = problems.iter().map(|(tone, _)| *tone).max();
    html! {
        p.banner.(worst.unwrap_or(Tone::Good).class()) {
            @match worst {
                None => { strong { "Healthy. " } "Every partition that you can see has a leader, and all its replicas are in sync." }
                Some(Tone::Bad) => { strong { "Unavailable in part. " } }
                Some(_) => { strong { "Needs attention. " } }
            }
            @for (_, text) in &problems { (text) ". " }
        }
    }
}

/// Renders the charts of bytes and messages in and out.
pub(super) fn throughput_charts(
    points: impl Fn(Rate) -> Vec<Point>,
    period: Period,
    if_empty: &str,
) -> Html {
    let chart = |rate_in: Rate, rate_out: Rate, format: fn(f64) -> String| {
        let lines = vec![
            ("In".to_owned(), points(rate_in)),
            ("Out".to_owned(), points(rate_out)),
        ];
        Chart {
            lines,
            format,
            is_wide: false,
        }
        .render(period, if_empty)
    };
    html! {
            (card("Throughput", "", &chart(Rate::BytesIn, Rate::BytesOut, format::byte_rate)))
            (card("Messages", "", &chart(Rate::RecordsIn, Rate::RecordsOut, format::rate)))
    }
}

/// Renders the throughput and latency that were sampled from the admin APIs.
fn broker_charts(cx: &Context, period: Period) -> Html {
    let history = &cx.console.history;
    let lines = PERCENTILES.map(|percentile| {
        (
            format!("p{percentile}"),
            history.produce_latency.points(&percentile),
        )
    });
    let latency = Chart {
        lines: lines.into(),
        format: format::nanos,
        is_wide: true,
    };
    let note = if cx.console.admin_apis.all().len() > 1 {
        "on the slowest broker"
    } else {
        "measured in the broker"
    };
    html! {
        div.grid { (throughput_charts(|rate| history.cluster_rates.points(&rate), period, NO_TRAFFIC)) }
        @if *lock(&history.has_unoptimized_broker) { p.banner.warning { "A broker is an " (prose(UNOPTIMIZED)) "." } }
        (card("Produce latency", note, &latency.render(period, "No produce requests were sampled in this period.")))
    }
}

/// Samples the end offsets of the user's topics, and charts the session's history of their rate.
async fn offset_rate_chart(cx: &mut Context, brokers: &Brokers, period: Period) -> Html {
    let topics = brokers
        .cluster
        .topics
        .values()
        .filter(|topic| !topic.is_internal);
    let partitions: Vec<_> = topics.flat_map(|topic| kafka::online(topic)).collect();
    let ends = match kafka::offsets(&mut cx.client, &partitions, OffsetQuery::HighWatermark).await {
        Ok(ends) => ends,
        Err(error) => return problem(&error),
    };

    let mut rate = lock(&cx.session.offset_rate);
    rate.sample(
        period.end_ms,
        ends.len(),
        ends.values().map(|end| *end as f64).sum(),
    );
    let lines = vec![("In".to_owned(), rate.series.points())];
    Chart {
        lines,
        format: format::rate,
        is_wide: false,
    }
    .render(period, NO_TRAFFIC)
}
