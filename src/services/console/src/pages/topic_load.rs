//! The "Load" tab of the console's topic page, which shows how evenly traffic is spread over the
//! partitions.
//!
//! A partition is *hot* if it has much more traffic than the others, according to the rates that
//! the brokers report. A key is *hot* if it has at least a tenth of a partition's newest records.

use maud::{Html, html};
use tailwater_client::{Topic, TopicLoad};

use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::location::Location;
use crate::records::render;
use crate::view::table::{Cell, Table};
use crate::view::{Tone, empty, format, or_problem, problem};

const KEY_BYTES_MAX: usize = 200;

pub(super) async fn tab(cx: &mut Context, topic: &Topic) -> Html {
    let (load, traffic) = match Box::pin(cx.client.topic_load(topic)).await {
        Ok(Some(load)) => {
            let table = partitions(cx, &load);
            (Some(load), table)
        }
        Ok(None) => (None, empty("These brokers do not report traffic.")),
        Err(error) => (None, problem(&error.into())),
    };

    // Finding hot keys reads records, so it happens only on request.
    let keys = if cx.location.get("keys").is_some() {
        or_problem(Box::pin(hot_keys(cx, topic, load.as_ref())).await)
    } else if check_shows_keys(cx, topic).is_ok() {
        let link = Location::topic(&topic.name)
            .with("tab", "load")
            .with("keys", "sample");
        html! { header { a.button href=(link) { "Find hot keys" } } }
    } else {
        html! {}
    };
    html! { (traffic) (keys) }
}

/// Renders the advice for a topic with hot partitions or too few partitions. Errors are ignored
/// here, because [`tab`] shows them.
pub(super) async fn advice(cx: &mut Context, topic: &Topic) -> Html {
    let load = Box::pin(cx.client.topic_load(topic)).await;
    let advice = load.unwrap_or_default().and_then(|load| load.advice());
    html! { @if let Some(advice) = advice { p.banner.warning { (advice) } } }
}

fn partitions(cx: &Context, load: &TopicLoad) -> Html {
    let rows = load.partitions.iter().map(|(&index, traffic)| {
        vec![
            Cell::id(index.into(), None),
            Cell::number(Some(traffic.in_bytes_per_s as f64), format::byte_rate),
            Cell::number(Some(traffic.out_bytes_per_s as f64), format::byte_rate),
            Cell::number(Some(load.share(index)), format::percent),
            if load.is_hot(index) {
                Cell::badge("Hot", Tone::Warning)
            } else {
                Cell::text("")
            },
        ]
    });

    let table = Table {
        id: "load",
        columns: &["Partition", "In", "Out", "Share", "State"],
        order: "-Share",
        if_empty: "No partition has a leader.",
    };
    let advice = load.advice();
    html! {
        header { (advice.as_deref().unwrap_or("No partition is hot, and the partition count suffices.")) }
        (table.render(&cx.location, rows.collect()))
    }
}

/// Fails unless the console may show the topic's keys as they are stored.
fn check_shows_keys(cx: &Context, topic: &Topic) -> Result<()> {
    cx.console.check_shows_messages()?;
    if cx.console.config.masks.of_topic(&topic.name).is_some() {
        return Err(ConsoleError::Disabled(
            "This topic has masked fields, so the console does not show its hot keys.",
        ));
    }
    Ok(())
}

/// Samples the newest records of some partitions, and renders the keys that dominate them. This
/// counts against the console's limit on concurrent reads of records.
async fn hot_keys(cx: &mut Context, topic: &Topic, load: Option<&TopicLoad>) -> Result<Html> {
    check_shows_keys(cx, topic)?;
    let _permits = cx.console.admit_scan(&cx.session).await?;
    let keys = cx.client.hot_keys(topic, load).await?;
    let rows = keys.iter().map(|hot| {
        let key = hot.key.as_deref().unwrap_or_default();
        let text = String::from_utf8_lossy(&key[..key.len().min(KEY_BYTES_MAX)]);
        vec![
            Cell::id(hot.partition.into(), None),
            Cell::custom(&text, render::summary(hot.key.as_ref(), KEY_BYTES_MAX)),
            Cell::count(hot.records),
            Cell::number(
                Some(hot.records as f64 / hot.sampled as f64),
                format::percent,
            ),
        ]
    });

    let table = Table {
        id: "hot-keys",
        columns: &["Partition", "Hot key", "Records", "Share of sample"],
        order: "-Records",
        if_empty: "No key has a tenth of the newest records of a sampled partition.",
    };
    Ok(table.render(&cx.location, rows.collect()))
}
