//! The console's pages for cluster links. [`list`] shows all links, and [`detail`] shows one link's
//! topics and settings.
//!
//! A *link* makes this cluster copy topics from another Kafka cluster, its *source*. A copied topic
//! is a *mirror*. *Promoting* a mirror ends the copying, and lets producers write to it. The
//! brokers report a link's status as JSON.

use maud::html;
use tailwater_metadata::link::{LinkStatus, LinkSummary, TopicState, TopicStatus};

use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::location::Location;
use crate::records::render::visible;
use crate::view::layout::Page;
use crate::view::table::{Cell, Table};
use crate::view::{Tone, card, format, stats};

async fn status(cx: &mut Context, link: &str) -> Result<LinkStatus> {
    serde_json::from_str(&cx.client.link_status(link).await?).map_err(|_| {
        ConsoleError::Disabled(
            "This console cannot read the brokers' link status. Run the same version as the \
             brokers.",
        )
    })
}

/// Renders a message, which may contain text from the source cluster.
fn message(text: Option<&String>) -> Cell {
    let text = text.map_or("", String::as_str);
    Cell::custom(text, html! { (visible(text)) })
}

pub(super) async fn list(cx: &mut Context) -> Result<Page> {
    let mut rows = Vec::new();

    // `links` returns `None` if the brokers do not support listing links.
    for name in cx.client.links().await?.unwrap_or_default() {
        let status = match status(cx, &name).await {
            Ok(status) => status,
            Err(error) => {
                rows.push(vec![
                    Cell::link(&name, &Location::new("/link").with("name", &name)),
                    message(None),
                    Cell::badge("unknown", Tone::Warning),
                    message(None),
                    message(None),
                    message(Some(&error.to_string())),
                ]);
                continue;
            }
        };
        let tone = match status.summary() {
            LinkSummary::Mirroring => Tone::Good,
            LinkSummary::Failing => Tone::Bad,
            LinkSummary::Idle => Tone::Neutral,
            LinkSummary::Switching | LinkSummary::Paused => Tone::Warning,
        };
        rows.push(vec![
            Cell::link(&name, &Location::new("/link").with("name", &name)),
            Cell::code(&status.source),
            Cell::badge(status.summary().name(), tone),
            Cell::count(status.mirrors().count()),
            Cell::integer(status.lag_records()),
            message(status.first_message().as_ref()),
        ]);
    }

    let table = Table {
        id: "links",
        columns: &["Link", "Source", "State", "Mirrors", "Lag", "Message"],
        order: "Link",
        if_empty: "There are no links. A Tailwater cluster mirrors another cluster after \
                   `tailwater links create`.",
    };
    Ok(Page::new(
        "Links",
        html! { section.card { (table.render(&cx.location, rows)) } },
    ))
}

fn topic_row(topic: &TopicStatus) -> Vec<Cell> {
    let tone = match topic.state {
        _ if topic.problem.is_some() => Tone::Bad,
        TopicState::Following if topic.lag_records().is_some() => Tone::Good,
        TopicState::Promoted => Tone::Neutral,
        _ => Tone::Warning,
    };
    vec![
        // A rejected topic could not be mirrored, so its name is not a link.
        match topic.state {
            TopicState::Rejected => message(Some(&topic.topic)),
            _ => Cell::link(
                &topic.topic,
                &Location::new("/topic").with("name", &topic.topic),
            ),
        },
        Cell::badge(topic.state.name(), tone),
        Cell::count(topic.partitions.len()),
        Cell::integer(topic.lag_records()),
        Cell::number(topic.lag_ms().map(|ms| ms as f64), format::millis),
        message(topic.problem.as_ref().or(topic.note.as_ref())),
    ]
}

pub(super) async fn detail(cx: &mut Context) -> Result<Page> {
    let name = cx.location.required("name")?.to_owned();
    if !cx.client.links().await?.unwrap_or_default().contains(&name) {
        return Err(ConsoleError::NotFound("There is no such link.".to_owned()));
    }
    let status = status(cx, &name).await?;
    let configs = cx.client.link_configs(&name).await?;

    let topics = Table {
        id: "topics",
        columns: &[
            "Topic",
            "State",
            "Partitions",
            "Lag",
            "Time behind",
            "Message",
        ],
        order: "Topic",
        if_empty: "The link has no topics.",
    };
    let settings = Table {
        id: "settings",
        columns: &["Key", "Value"],
        order: "Key",
        if_empty: "The link has no settings.",
    };
    let setting_rows = configs
        .iter()
        .map(|(key, value)| vec![Cell::code(key), Cell::code(value)]);

    let totals = [
        ("State", status.summary().name().to_owned()),
        ("Mirrors", format::count(status.mirrors().count())),
        (
            "Lag",
            format::or_unknown(status.lag_records().map(|lag| lag as f64), format::compact),
        ),
        ("Groups", format::count(status.groups.unwrap_or(0))),
    ];
    let body = html! {
        @for problem in status.problem.iter().chain(&status.groups_problem).chain(&status.notes) {
            p.banner.warning { (visible(problem)) }
        }
        (stats(&totals))
        (card("Topics", "", &topics.render(&cx.location, status.topics.iter().map(topic_row).collect())))
        (card("Settings", "", &settings.render(&cx.location, setting_rows.collect())))
    };
    Ok(Page::new(&name, body))
}
