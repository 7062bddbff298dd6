//! The console's pages for records. [`browse`] lists a topic's records and has the form that
//! produces one, and [`detail`] shows a single record.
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
use tailwater_schema::{RecordDecoder, RegistryClient, subject_name};
use tokio::task::block_in_place;
use tokio::time::timeout;

use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::kafka;
use crate::location::Location;
use crate::records::scan::{SCAN_TIME_MAX, scan};
use crate::records::{download, encode_cursor, filter, render, search};
use crate::view::layout::Page;
use crate::view::{empty, form, format, or_problem, stats};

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

    // Without a topic in the URL, show the first topic that is not internal.
    let cluster = cx.client.describe(None).await?;
    let first = cluster.topics.values().find(|topic| !topic.is_internal);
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
    let topic = kafka::topic(&mut cx.client, &name).await;
    let results = match (topic, search::mode(&cx.location)) {
        (Ok(_), Some(mode)) => search::results(cx, &name, mode).await,
        (Ok(_), None) if cx.location.get("from") == Some("live") => Ok(live_tail(&cx.location)),
        (Ok(topic), None) => results(cx, &topic).await,
        (Err(error), _) => Err(error),
    };

    let schemas = schema_fields(cx, &name).await;
    let fields = html! {
        (form::hidden("topic", &name))
        div.fields { (form::optional("Key", "key", "null")) (form::optional("Partition", "partition", "automatic")) }
        (form::textarea("Value", "value", "null", 8))
        (schemas)
        (form::textarea("Headers, one key=value per line", "headers", "", 2))
    };

    let body = html! {
        (controls(&cluster, &cx.location, cx.console.config.analytics.is_some()))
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

fn controls(cluster: &Cluster, location: &Location, has_search: bool) -> Html {
    let mut modes = filter::MODES.to_vec();
    if has_search {
        modes.extend(search::MODES);
    }
    let input = |name: &str, placeholder: &str| html! { input name=(name) value=[location.get(name)] placeholder=(placeholder) autocomplete="off"; };
    html! {
        form.card.controls action="./messages" {
            label { span { "Topic" } input name="topic" list="topics" value=[location.get("topic")] required autocomplete="off"; }
            datalist #topics { @for name in cluster.topics.keys().take(SUGGESTIONS_MAX) { option value=(&**name) {} } }
            label.narrow { span { "Partition" } (input("partition", "all")) }
            (form::select("From", "from", &STARTS, location.get("from")))
            label.position { span { "Offset or time" } (input("at", "42, -5m, 2026-01-15T14:30")) }
            (form::select("Match", "match", &modes, location.get("match")))
            @if search::mode(location).is_some() { label.narrow { span { "Index" } (input("index", "default")) } }
            label.grow { span { "Filter" } (input("filter", "text, pattern, or path.to.field=value")) }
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
async fn results(cx: &mut Context, topic: &Topic) -> Result<Html> {
    let page = Box::pin(scan(cx, topic)).await?;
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
        nav.pagination {
            span.muted {
                (format::counted(page.rows.len(), "message"))
                @if is_filtered { " of " (format::count(page.examined)) " scanned" }
            }
            @if !page.rows.is_empty() { (download::links(&cx.console, &topic.name, &page.positions)) }
            @if cx.location.get("cursor").is_some() { a.button href=(cx.location.clone().without("cursor")) { "First page" } }
            @if let Some(cursor) = &page.next {
                @let next = cx.location.clone().with("cursor", encode_cursor(cursor));
                a.button rel="next" href=(next) { (if page.is_backward { "Older" } else { "Newer" }) }
            }
        }
    })
}

/// Shows one record on its own page.
pub(super) async fn detail(cx: &mut Context) -> Result<Page> {
    cx.console.check_shows_messages()?;
    let topic = kafka::topic(&mut cx.client, cx.location.required("topic")?).await?;
    let partition = cx.location.required_number("partition")?;
    let offset = cx.location.required_number("offset")?;

    // Fetch once at the offset. If the offset is out of range, the consumer moves to the end and
    // the record is not found.
    let _permits = cx.console.admit_scan(&cx.session).await?;
    let mut consumer = cx.console.consumer(&cx.session).await?;
    consumer.reset = Some(tailwater_client::OffsetQuery::Latest);
    consumer.assign(&topic.name, partition, offset);
    let fetched = Box::pin(consumer.poll(Duration::ZERO)).await?;
    let record = fetched
        .iter()
        .flat_map(|fetched| &fetched.records)
        .find(|record| record.offset == offset);
    let missing = || {
        ConsoleError::NotFound(format!(
            "There is no message at offset {offset}. It may have been deleted or compacted."
        ))
    };
    let record = record.ok_or_else(missing)?;

    let mut decoder = RecordDecoder::new(cx.console.registry(&cx.session));
    let record = &*block_in_place(|| decoder.decode(record));

    let body = html! {
        @if let Some(error) = decoder.first_error() {
            p.banner.warning { "Shown without its schema: " (render::visible(&error.to_string())) }
        }
        (stats(&[("Partition", partition.to_string()), ("Offset", format::integer(offset)), ("Timestamp", format::timestamp(record.timestamp))]))
        section.card { (render::details(record, render::PAGE_BYTES_MAX)) }
    };
    let following = Location::messages(&topic.name)
        .with("partition", partition)
        .with("from", "offset")
        .with("at", offset);
    let actions = html! {
        (download::links(&cx.console, &topic.name, &[(partition, offset)]))
        a.button href=(following) { "Browse from here" }
    };
    Ok(Page::new(&topic.name, body)
        .with_actions(actions)
        .without_refresh())
}
