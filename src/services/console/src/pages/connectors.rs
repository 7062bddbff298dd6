//! The console's pages for connectors: the list, one connector, and the properties of a connector
//! class.
//!
//! The data comes from Tailwater's analytics service, which implements Kafka Connect's REST API.
//! That service runs the *built-in* connectors itself, and forwards requests for all others to a
//! Kafka Connect cluster.

use maud::{Html, html};
use serde_json::{Value, json};
use tailwater_analytics_api::{AnalyticsClient, AnalyticsError, Connector, ConnectorScope};

use crate::context::Context;
use crate::error::Result;
use crate::location::Location;
use crate::records::render::visible;
use crate::view::layout::Page;
use crate::view::table::{Cell, Table};
use crate::view::{Tone, card, form, prose, stats};

fn state_cell(state: &str) -> Cell {
    let tone = match state {
        "running" => Tone::Good,
        "failed" => Tone::Bad,
        "paused" | "stopped" => Tone::Neutral,
        _ => Tone::Warning,
    };
    Cell::badge(state, tone)
}

fn class_cell(class: &str) -> Cell {
    Cell::link(
        class,
        &Location::new("/connector-class").with("name", class),
    )
}

fn config_field() -> Html {
    form::textarea(
        "Properties as JSON",
        "config",
        r#"{"topics": "orders"}"#,
        12,
    )
}

fn create_dialog(cx: &Context, class_field: &Html) -> Html {
    let fields = html! { (form::required("Name", "name", "")) (class_field) (config_field()) };
    form::dialog(&cx.session, "create-connector", "Create connector", &fields)
}

pub(super) async fn list(cx: &mut Context) -> Result<Page> {
    // Listing all connectors fails while the Connect cluster is unavailable. After a conflict or a
    // server error, list only the built-in connectors, and keep the message for a banner.
    let load = |client: &AnalyticsClient| {
        let within = |scope| Ok((client.connectors(scope)?, client.connector_plugins(scope)?));
        match within(ConnectorScope::All) {
            Err(AnalyticsError::Rejected {
                status: 409 | 500..,
                message,
                ..
            }) => Ok((within(ConnectorScope::BuiltIn)?, Some(message))),
            all => Ok((all?, None)),
        }
    };
    let ((connectors, classes), failure) = cx.console.analytics(&cx.session, load).await?;

    let rows = connectors.iter().map(|(name, Connector { info, status })| {
        vec![
            Cell::link(name, &Location::new("/connector").with("name", name)),
            state_cell(&status.summary()),
            Cell::text(&info.direction),
            class_cell(info.class()),
            Cell::count(status.tasks.len()),
        ]
    });
    let table = Table {
        id: "connectors",
        columns: &["Name", "State", "Type", "Class", "Tasks"],
        order: "Name",
        if_empty: "There are no connectors to show.",
    };

    let class_rows = classes.iter().map(|plugin| {
        vec![
            class_cell(&plugin.class),
            Cell::text(&plugin.direction),
            Cell::text(plugin.version.as_deref().unwrap_or_default()),
        ]
    });
    let class_table = Table {
        id: "classes",
        columns: &["Class", "Type", "Version"],
        order: "Class",
        if_empty: "There are no classes.",
    };

    let mut options = vec![("", "As in the properties")];
    options.extend(
        classes
            .iter()
            .map(|plugin| (&*plugin.class, &*plugin.class)),
    );
    let body = html! {
        @if let Some(message) = failure { p.banner.bad { strong { "Only built-in connectors are shown: " } (visible(&message)) } }
        section.card { (table.render(&cx.location, rows.collect())) }
        (card("Available classes", "", &class_table.render(&cx.location, class_rows.collect())))
        (create_dialog(cx, &form::select("Class", "class", &options, None)))
    };
    Ok(
        Page::new("Connectors", body).with_actions(form::open_button(
            "create-connector",
            "Create connector",
            "primary",
            &[],
        )),
    )
}

/// Shows the properties that a connector class accepts.
pub(super) async fn class(cx: &mut Context) -> Result<Page> {
    let name = cx.location.required("name")?.to_owned();
    let requested = name.clone();
    let mut properties = cx
        .console
        .analytics(&cx.session, move |client| {
            client.connector_properties(&requested)
        })
        .await?;
    properties.retain(|property| !["name", "connector.class"].contains(&property.name.as_str()));

    // The dialog starts with the required properties, without values.
    let template = Value::from_iter(
        properties
            .iter()
            .filter(|property| property.required)
            .map(|property| (&property.name, "")),
    );

    let body = html! {
        section.card {
            table {
                tbody {
                    @for property in &properties {
                        tr {
                            td.mono { (property.name) }
                            td.muted {
                                @if property.required { "required" }
                                @else { (property.default_value.as_deref().unwrap_or_default()) }
                            }
                            td { (property.documentation.as_deref().unwrap_or_default()) }
                        }
                    }
                }
            }
        }
        (create_dialog(cx, &form::hidden("class", &name)))
    };
    let create = form::open_button(
        "create-connector",
        "Create connector",
        "primary",
        &[("config", &format!("{template:#}"))],
    );
    Ok(Page::new(&name, body)
        .with_actions(create)
        .without_refresh())
}

pub(super) async fn detail(cx: &mut Context) -> Result<Page> {
    let name = cx.location.required("name")?.to_owned();
    let requested = name.clone();
    let Connector { info, status } = cx
        .console
        .analytics(&cx.session, move |client| client.connector(&requested))
        .await?;

    let rows = status.instances().map(|instance| {
        vec![
            Cell::text(&instance.label()),
            state_cell(&instance.state.to_lowercase()),
            Cell::text(&instance.worker_id),
        ]
    });
    let table = Table {
        id: "tasks",
        columns: &["Instance", "State", "Worker"],
        order: "Instance",
        if_empty: "",
    };

    let properties = html! {
        table { tbody {
            @for (key, value) in &info.config {
                tr { td.muted { (key) } td.mono { (visible(value)) } }
            }
        } }
    };
    let why_hidden = cx.console.why_errors_are_hidden();
    let body = html! {
        @if let Some(error) = status.error() { p.banner.warning {
            @match why_hidden {
                Some(reason) => { "The connector has an error. " (prose(reason)) " See " code { "tailwater connectors status" } "." }
                None => { (visible(error)) }
            }
        } }
        (stats(&[("State", status.summary()), ("Type", info.direction.clone()), ("Tasks", status.tasks.len().to_string())]))
        div.grid { (card("Tasks", "", &table.render(&cx.location, rows.collect()))) (card("Properties", "", &properties)) }
        @if why_hidden.is_none() {
            @for instance in status.instances() {
                @if let Some(trace) = &instance.trace {
                    (card("Trace", &instance.label(), &html! { pre { (trace) } }))
                }
            }
        }
        (form::dialog(&cx.session, "edit-connector", "Edit connector", &html! { (form::hidden("name", &name)) (config_field()) }))
    };

    let button = |kind, label, class| form::change_button(kind, label, class, &[("name", &name)]);
    let actions = html! {
        (form::open_button("edit-connector", "Edit", "", &[("config", &format!("{:#}", json!(info.config)))]))
        @if ["PAUSED", "STOPPED"].contains(&status.connector.state.as_str()) {
            (button("resume-connector", "Resume", "primary"))
        } @else {
            (button("restart-connector", "Restart", ""))
            (button("pause-connector", "Pause", ""))
            (button("stop-connector", "Stop", ""))
        }
        (button("delete-connector", "Delete", "danger"))
    };
    Ok(Page::new(&name, body).with_actions(actions))
}
