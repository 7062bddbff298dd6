//! The console's page that lists a topic's records and has the form that produces one.
//!
//! The URL selects one of three sources of records:
//!
//! - A *scan* reads the log and filters one page of records. It continues from a *cursor*, which is
//!   an offset for each partition.
//! - A *search* queries an index of the analytics service.
//! - A *live tail* streams new records to the page's script.

use std::time::Duration;

use maud::{Html, html};
use tailwater_client::{Cluster, Topic};
use tailwater_schema::{RegistryClient, subject_name};
use tokio::time::timeout;

use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::kafka;
use crate::location::Location;
use crate::records::decoder::{Decoder, Format, Formats, Part};
use crate::records::scan::{SCAN_TIME_MAX, scan};
use crate::records::{download, encode_cursor, filter, render, search};
use crate::view::layout::Page;
use crate::view::{empty, form, format, or_problem};

const STARTS: [(&str, &str); 5] = [
    ("newest", "Newest"),
    ("oldest", "Oldest"),
    ("offset", "Offset"),
    ("time", "Time"),
    ("live", "Live tail"),
];
/// The most names that a field suggests.
const SUGGESTIONS_MAX: usize = 10_000;
/// The time by which a slow registry may delay the page.
const SUBJECTS_TIMEOUT: Duration = Duration::from_secs(3);

/// Shows a topic's records from a scan, a search or a live tail, with the dialog that produces a
/// record.
pub(super) async fn browse(cx: &mut Context) -> Result<Page> {
    cx.console.check_shows_messages()?;

    // Without a topic in the URL, show the first topic that is not internal. Other tools mark their
    // own topics with an underscore, so prefer a topic without one.
    let cluster = cx.client.describe(None).await?;
    let first = cluster
        .topics
        .values()
        .filter(|topic| !topic.is_internal)
        .min_by_key(|topic| topic.name.starts_with('_'));
    let Some(name) = cx
        .location
        .get("topic")
        .or(first.map(|topic| &*topic.name))
        .map(str::to_owned)
    else {
        return Ok(Page::new(
            "Messages",
            html! { section.card { (empty("There are no topics that you may see.")) } },
        ));
    };
    cx.location = cx.location.clone().with("topic", &name);

    // An error from here on is shown below the controls, so that the user can correct them.
    let results = Box::pin(records(cx, &name)).await;
    let is_masked = cx.console.config.masks.of_topic(&name).is_some();

    let schemas = schema_fields(cx, &name).await;
    let fields = html! {
        (form::hidden("topic", &name))
        div.fields { (form::optional("Key", "key", "null")) (form::optional("Partition", "partition", "automatic")) }
        (form::textarea("Value", "value", "null", 8))
        div.fields { (Format::field(&cx.location, Part::Key, false)) (Format::field(&cx.location, Part::Value, false)) }
        (schemas)
        (form::textarea("Headers, one key=value per line", "headers", "", 2))
    };

    let body = html! {
        (controls(cx, &cluster, is_masked))
        @if is_masked { (render::mask_notice()) }
        @if cx.location.get("match") == Some("regex") {
            p.muted { "A regex is matched against the first " (filter::REGEX_BYTES_MAX >> 10) " KiB of each message: its key, headers and value, in that order." }
        }
        section.card { (or_problem(results)) }
        (form::dialog(&cx.session, "produce", &format!("Produce to {name}"), &fields))
    };
    let actions = html! {
        a.button href=(Location::topic(&name)) { "Topic details" }
        (form::open_button("produce", "Produce", "primary", &[]))
    };
    Ok(Page::new(&name, body)
        .with_actions(actions)
        .without_refresh())
}

/// Renders the records from the source that the URL selects.
async fn records(cx: &mut Context, name: &str) -> Result<Html> {
    if let Some(at) = cx.location.get("at")
        && !matches!(cx.location.get("from"), Some("offset" | "time"))
    {
        return Err(ConsoleError::Invalid(format!(
            "You have entered `{at}`, but From is neither Offset nor Time. Choose one of those, or \
             clear the field."
        )));
    }

    let topic = kafka::topic(&mut cx.client, name).await?;
    let mut decoder = Decoder::new(&cx.console, &cx.session, name, Formats::of(&cx.location)?)?;
    match search::mode(&cx.location) {
        Some(mode) => search::results(cx, &mut decoder, mode).await,
        None if cx.location.get("from") == Some("live") => Ok(live_tail(&cx.location)),
        None => results(cx, &topic, &mut decoder).await,
    }
}

/// Renders the fields that select schemas for a new record. The subjects `TOPIC-key` and
/// `TOPIC-value` are filled in if they exist.
async fn schema_fields(cx: &mut Context, topic: &str) -> Html {
    if cx.console.config.registry.is_none() {
        return html! {};
    }
    let listed = timeout(
        SUBJECTS_TIMEOUT,
        cx.console
            .call_registry(&cx.session, RegistryClient::subjects),
    );
    let listed = listed.await.ok().and_then(Result::ok);
    let subjects = listed.as_deref().unwrap_or_default();

    html! {
        @if listed.is_none() { p.banner.warning { "The registry did not list its subjects, so no schema is filled in." } }
        div.fields {
            @for (label, name, is_key) in [("Key subject", "key-subject", true), ("Value subject", "value-subject", false)] {
                @let own = Some(subject_name(topic, is_key)).filter(|subject| subjects.contains(subject));
                label { span { (label) } input name=(name) list="subjects" value=[own] placeholder="no schema" autocomplete="off"; }
            }
            (form::optional("Protobuf message", "value-message", "the first"))
        }
        p.muted { "With a subject, write JSON. It is encoded with the latest schema." }
        datalist #subjects { @for name in subjects.iter().take(SUGGESTIONS_MAX) { option value=(name) {} } }
    }
}

fn controls(cx: &Context, cluster: &Cluster, is_masked: bool) -> Html {
    let location = &cx.location;
    let has_registry = cx.console.config.registry.is_some();
    let mut modes = filter::MODES.to_vec();
    if cx.console.config.analytics.is_some() && !is_masked {
        modes.extend(search::MODES);
    }
    let input = |name: &str, placeholder: &str| html! { input name=(name) value=[location.get(name)] placeholder=(placeholder) autocomplete="off"; };
    html! {
        form.card.controls action="./messages" {
            label.topic { span { "Topic" } input name="topic" list="topics" value=[location.get("topic")] required autocomplete="off"; }
            datalist #topics { @for name in cluster.topics.keys().take(SUGGESTIONS_MAX) { option value=(&**name) {} } }
            label.narrow { span { "Partition" } (input("partition", "all")) }
            (form::select("From", "from", &STARTS, location.get("from")))
            label.position { span { "Offset or time" } (input("at", "42, -5m, 2026-01-15T14:30")) }
            @if !is_masked {
                (Format::field(location, Part::Key, has_registry))
                (Format::field(location, Part::Value, has_registry))
            }
            (form::select("Match", "match", &modes, location.get("match")))
            @if search::mode(location).is_some() { label.narrow { span { "Index" } (input("index", "default")) } }
            label.grow { span { "Filter" } (input("filter", "text or field=value")) }
            button { "Show" }
        }
    }
}

/// Renders the empty list that the page's script fills from the event stream.
fn live_tail(location: &Location) -> Html {
    let stream = Location {
        path: "/messages/tail".to_owned(),
        params: location.params.clone(),
    };
    html! {
        header { span.muted #tail-status role="status" { "Connecting…" } button #tail-pause type="button" { "Pause" } }
        (render::heading())
        div #tail data-stream=(stream) {}
        (empty("Waiting for new messages."))
    }
}

/// Scans for one page of records, and renders it with links to the next page.
async fn results(cx: &mut Context, topic: &Topic, decoder: &mut Decoder) -> Result<Html> {
    let page = Box::pin(scan(cx, topic, decoder)).await?;
    let offline = topic
        .partitions
        .iter()
        .filter(|partition| partition.leader.is_none())
        .count();
    let is_filtered = cx.location.get("filter").is_some();

    Ok(html! {
        @if offline > 0 { p.banner.warning { "Skipped " (format::counted(offline, "offline partition")) "." } }
        @if page.is_timed_out {
            p.banner.warning { "The scan stopped after " (SCAN_TIME_MAX.as_secs()) " seconds. Continue it below, or choose one partition." }
        }
        @if page.rows.is_empty() {
            (empty(if is_filtered { "No message matches this filter." } else { "There are no messages here." }))
        } @else {
            (render::heading())
            @for row in &page.rows { (row) }
        }
        div.pagination {
            span.muted {
                (format::counted(page.rows.len(), "message"))
                @if is_filtered { " of " (format::count(page.examined)) " scanned" }
            }
            @if !page.rows.is_empty() { (download::links(&cx.console, decoder, &page.positions)) }
            @if cx.location.get("cursor").is_some() { a.button href=(cx.location.clone().without("cursor")) { "First page" } }
            @if let Some(cursor) = &page.next {
                @let next = cx.location.clone().with("cursor", encode_cursor(cursor));
                a.button rel="next" href=(next) { (if page.is_backward { "Older" } else { "Newer" }) }
            }
        }
    })
}
