//! The console's front page: the cluster's health, totals, throughput, latency and brokers.
//!
//! The charts normally show the history that a background task samples from the brokers' admin APIs
//! (their HTTP ports). If there are none, as with Apache Kafka, or the user may not see their data,
//! the page derives a write rate from the end offsets instead.

use std::collections::BTreeMap;

use maud::{Html, html};
use tailwater_client::OffsetQuery;
use tailwater_terminal::UNOPTIMIZED;

use super::brokers::Brokers;
use crate::availability::{Condition, Conditions};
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
    let brokers = Brokers::load(&mut cx.client, &cx.availability).await?;
    let cluster = &brokers.cluster;
    let all_topics = Vec::from_iter(cluster.topics.values().cloned());
    let conditions = Conditions::load(&mut cx.client, &cx.availability, &all_topics).await;

    // Listing the groups takes every broker.
    let mut groups = None;
    if cx.availability.unresponsive.is_empty() {
        groups = cx.client.list_groups().await.ok();
    }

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
        (health(cx, &brokers, &conditions))
        (summary)
        (charts)
        (card("Brokers", &cluster.id.as_ref().map(|id| format!("cluster {id}")).unwrap_or_default(), &brokers.table(&cx.location)))
    };
    Ok(Page::new("Overview", body).with_actions(period.selector(&cx.location)))
}

/// Returns a phrase for each kind of unhealthy partition, the worst first.
fn partition_problems(brokers: &Brokers, conditions: &Conditions) -> Vec<(Tone, String)> {
    // Count by condition, and by whether the topic is a user's.
    let mut counts = BTreeMap::<(Condition, bool), usize>::new();
    for topic in brokers.cluster.topics.values() {
        for partition in &topic.partitions {
            let key = (conditions.of(topic, partition), !topic.is_internal);
            *counts.entry(key).or_default() += 1;
        }
    }

    let mut problems = Vec::new();
    for ((condition, is_users), count) in counts.into_iter().rev() {
        let noun = if is_users {
            "partition"
        } else {
            "internal partition"
        };
        let counted = |adjective: &str| format::counted(count, &format!("{adjective}{noun}"));
        let text = match condition {
            Condition::InSync => continue,
            Condition::UnderReplicated => counted("under-replicated "),
            Condition::MayRejectWrites => {
                format!("Writes may fail in {}", counted("under-replicated "))
            }
            Condition::Unknown => format!("The state of {} is unknown", counted("")),
            Condition::WritesFail => format!("Writes fail in {}", counted("")),
            Condition::Offline => counted("offline "),
        };
        problems.push((condition.tone(), text));
    }
    problems
}

/// Renders the banner that lists the cluster's problems, in the colour of the worst.
fn health(cx: &Context, brokers: &Brokers, conditions: &Conditions) -> Html {
    let mut problems = partition_problems(brokers, conditions);

    let ids = brokers.cluster.brokers.keys();
    let unresponsive = ids.filter(|id| brokers.is_unresponsive(**id)).count();
    for (count, noun) in [
        (unresponsive, "unresponsive broker"),
        (brokers.fenced.len(), "fenced broker"),
    ] {
        if count > 0 {
            problems.push((Tone::Warning, format::counted(count, noun)));
        }
    }
    if cx.availability.lacks_controller {
        problems.push((Tone::Bad, "No active controller".to_owned()));
    }

    for (id, reported) in &brokers.problems {
        for problem in reported {
            let tone = if problem.fails_writes() {
                Tone::Bad
            } else {
                Tone::Warning
            };
            problems.push((tone, format!("Broker {id} reports: {}", problem.summary())));
        }
    }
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

    // A broker can reject writes for reasons that the metadata does not show, such as a full disk.
    let has_asked_brokers = brokers.problems.len() == brokers.cluster.brokers.len();
    let fine = if has_asked_brokers {
        Tone::Good
    } else {
        Tone::Neutral
    };
    let worst = problems.iter().map(|(tone, _)| *tone).max();
    html! {
        p.banner.(worst.unwrap_or(fine).class()) {
            @match worst {
                None => {
                    strong { @if has_asked_brokers { "Healthy. " } @else { "In sync. " } }
                    "Every partition that you can see has a leader, and all its replicas are in sync."
                    @if !has_asked_brokers { " You may not see the brokers' own problems, such as a full disk." }
                }
                Some(Tone::Bad) => { strong { @if cx.availability.lacks_controller { "Unavailable. " } @else { "Unavailable in part. " } } }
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
    let partitions: Vec<_> = topics
        .flat_map(|topic| cx.availability.reachable(topic))
        .collect();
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
