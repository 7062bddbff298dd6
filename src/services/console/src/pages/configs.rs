//! Renders the configuration of a topic or a broker as a table, for the console's topic and broker
//! pages. Each row has buttons that edit or reset its key, and the dialog for editing follows the
//! table.

use maud::{Html, html};
use tailwater_client::{ConfigResource, ConfigSource, DescribedConfig};

use crate::context::Context;
use crate::error::Result;
use crate::kafka::why_without_effect;
use crate::view::table::{Cell, Table};
use crate::view::{Tone, badge, form, format};

const TABLE: Table<'static> = Table {
    id: "configs",
    columns: &["Key", "Value", "Source", ""],
    order: "Source",
    if_empty: "The broker reports no configuration.",
};

pub(super) async fn of_topic(cx: &mut Context, topic: &str) -> Result<Html> {
    let resource = ConfigResource::Topic(topic.to_owned());
    editor(
        cx,
        &resource,
        ("topic", topic),
        form::hidden("topic", topic),
    )
    .await
}

pub(super) async fn of_broker(cx: &mut Context, id: i32) -> Result<Html> {
    let name = id.to_string();
    let fields = html! {
        (form::hidden("broker", &name))
        (form::select("Apply to", "scope", &[("broker", "This broker"), ("cluster", "All brokers without a value of their own")], None))
    };
    editor(cx, &ConfigResource::Broker(id), ("broker", &name), fields).await
}

/// Renders the table of a resource's configuration, and the dialog that edits a key.
///
/// `owner` is the form field, as name and value, that identifies the resource in a row's buttons.
/// `fields` identifies the resource in the dialog.
async fn editor(
    cx: &mut Context,
    resource: &ConfigResource,
    owner: (&str, &str),
    fields: Html,
) -> Result<Html> {
    let entries = Box::pin(cx.client.resource_configs(resource)).await?;
    let is_broker = matches!(resource, ConfigResource::Broker(_));

    let mut rows = Vec::new();
    for (key, entry) in &entries {
        // A value that all brokers share must be edited or reset for all of them.
        let is_shared = is_broker && entry.source == ConfigSource::ClusterDefault;
        let mut reset_fields = vec![owner, ("key", key.as_str())];
        if is_shared {
            reset_fields.push(("scope", "cluster"));
        }
        let mut edit_fields = reset_fields.clone();
        edit_fields.push(("value", entry.value.as_deref().unwrap_or_default()));

        let actions = html! {
            @if entry.is_override || is_shared {
                (form::change_button("reset-config", "Reset", "link", &reset_fields))
            }
            @if entry.is_read_only {
                span.muted title="It can be set only at startup" { "Read-only" }
            } @else {
                (form::open_button("set-config", "Edit", "link", &edit_fields))
            }
        };
        rows.push(vec![
            key_cell(key, entry),
            value_cell(key, entry),
            source_cell(entry),
            Cell::actions(actions),
        ]);
    }

    let fields = html! {
        (form::required("Key", "key", ""))
        (form::optional("Value", "value", ""))
        (fields)
    };
    Ok(html! {
        (TABLE.render(&cx.location, rows))
        (form::dialog(&cx.session, "set-config", "Edit the configuration", &fields))
    })
}

fn key_cell(key: &str, entry: &DescribedConfig) -> Cell {
    // Flag a key that the broker accepts but ignores.
    let mark = why_without_effect(entry).map(|_| "No effect");
    let markup = html! {
        span title=[entry.documentation.as_deref()] {
            span.mono { (key) }
            @if let Some(mark) = mark { " " (badge(mark, Tone::Neutral)) }
        }
    };
    Cell::custom(&format!("{key} {}", mark.unwrap_or_default()), markup)
}

/// Renders a value, with a readable form of sizes and durations.
fn value_cell(key: &str, entry: &DescribedConfig) -> Cell {
    let Some(value) = &entry.value else {
        let is_hidden = entry.is_sensitive && entry.source != ConfigSource::Default;
        return Cell::text(if is_hidden { "(hidden)" } else { "" });
    };

    let markup = html! {
        span.mono { (value) }
        @if let Some(readable) = readable_value(key, value) {
            " " span.muted { "(" (readable) ")" }
        }
    };
    Cell::custom(value, markup)
}

/// Returns a duration or a size in a larger unit, if that is easier to read. The key's suffix gives
/// the value's unit.
fn readable_value(key: &str, value: &str) -> Option<String> {
    let number = value.parse::<f64>().ok()?;
    match key.rsplit('.').next()? {
        // Kafka writes "no limit" as -1 or as `i64::MAX`.
        "ms" | "bytes" if !(0.0..9e18).contains(&number) => Some("unlimited".to_owned()),
        "ms" if number >= 1000.0 => Some(format::millis(number)),
        "bytes" if number >= 1000.0 => Some(format::bytes(number)),
        _ => None,
    }
}

/// Renders a value's source. The letter in the cell's sort key makes sources sort by precedence.
fn source_cell(entry: &DescribedConfig) -> Cell {
    let (rank, name) = match entry.source {
        ConfigSource::Topic | ConfigSource::Resource => ('a', "Topic"),
        ConfigSource::Broker => ('b', "Broker"),
        ConfigSource::ClusterDefault => ('c', "All brokers"),
        ConfigSource::Static => ('d', "Startup"),
        ConfigSource::Default => ('e', "Default"),
    };
    Cell::custom(
        &format!("{rank} {name}"),
        html! { @if entry.is_override { (badge(name, Tone::Good)) } @else { (name) } },
    )
}
