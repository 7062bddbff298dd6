//! The console's form fields, and the buttons and dialogs that start a *change*, which is any
//! modification of the cluster.
//!
//! A form posts to `/changes/KIND`, where `KIND` is a name such as `create-topic`. That only
//! *plans* the change: it validates the form and asks for confirmation. The `data-` attributes are
//! hooks for `assets/console.js`.

use maud::{Html, html};

use crate::location::Location;
use crate::session::Session;

pub(crate) fn hidden(name: &str, value: &str) -> Html {
    html! { input type="hidden" name=(name) value=(value); }
}

pub(crate) fn required(label: &str, name: &str, placeholder: &str) -> Html {
    html! { label { span { (label) } input name=(name) placeholder=(placeholder) autocomplete="off" required; } }
}

pub(crate) fn optional(label: &str, name: &str, placeholder: &str) -> Html {
    html! { label { span { (label) } input name=(name) placeholder=(placeholder) autocomplete="off"; } }
}

pub(crate) fn textarea(label: &str, name: &str, placeholder: &str, rows: u8) -> Html {
    html! { label { span { (label) } textarea name=(name) placeholder=(placeholder) rows=(rows) spellcheck="false" {} } }
}

/// Renders a drop-down list of values with their labels.
pub(crate) fn select(
    label: &str,
    name: &str,
    options: &[(impl AsRef<str>, impl AsRef<str>)],
    chosen: Option<&str>,
) -> Html {
    html! {
        label {
            span { (label) }
            select name=(name) {
                @for (value, text) in options {
                    option value=(value.as_ref()) selected[Some(value.as_ref()) == chosen] { (text.as_ref()) }
                }
            }
        }
    }
}

/// Renders a dialog whose form plans the change `kind`.
pub(crate) fn dialog(session: &Session, kind: &str, title: &str, fields: &Html) -> Html {
    html! {
        dialog id=(kind) aria-label=(title) {
            form method="post" action={ "./changes/" (kind) } data-change {
                h2 { (title) }
                (hidden("csrf", &session.csrf_token))
                (fields)
                footer { button type="button" data-close { "Cancel" } button.primary { "Review" } }
            }
        }
    }
}

/// Renders a button that opens the dialog for `kind` and fills in some of its fields.
pub(crate) fn open_button(kind: &str, label: &str, class: &str, values: &[(&str, &str)]) -> Html {
    let values = serde_json::to_string(values).unwrap_or_default();
    html! { button.(class) type="button" data-open=(kind) data-fill=(values) { (label) } }
}

/// Renders a button that plans a change which needs no further input. It submits the hidden form
/// `#change`, which every page has and which holds the CSRF token.
pub(crate) fn change_button(kind: &str, label: &str, class: &str, values: &[(&str, &str)]) -> Html {
    let mut action = Location::new(&format!("/changes/{kind}"));
    for (name, value) in values {
        action = action.with(name, value);
    }
    html! { button.(class) form="change" formaction=(action) { (label) } }
}
