//! HTML components. Templates escape every value, so text from the cluster never becomes markup.

pub(crate) mod chart;
pub(crate) mod form;
pub(crate) mod format;
pub(crate) mod heat_map;
pub(crate) mod layout;
pub(crate) mod result_chart;
pub(crate) mod table;

use maud::{Html, html};

use crate::error::{ConsoleError, Result};
use crate::location::Location;

/// The colour of a status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tone {
    Neutral,
    Good,
    Warning,
    Bad,
}

impl Tone {
    pub(crate) fn class(self) -> &'static str {
        match self {
            Self::Neutral => "neutral",
            Self::Good => "good",
            Self::Warning => "warning",
            Self::Bad => "bad",
        }
    }
}

pub(crate) fn badge(text: &str, tone: Tone) -> Html {
    html! { span.badge.(tone.class()) { (text) } }
}

/// Renders a row of labelled values.
pub(crate) fn stats(values: &[(&str, String)]) -> Html {
    html! { dl.stats { @for (label, value) in values { div { dt { (label) } dd { (value) } } } } }
}

pub(crate) fn card(title: &str, note: &str, body: &Html) -> Html {
    html! { section.card { header { h2 { (title) } span.muted { (note) } } (body) } }
}

pub(crate) fn empty(message: &str) -> Html {
    html! { div.empty { p { (prose(message)) } } }
}

/// Renders a message in which backticks enclose code.
pub(crate) fn prose(text: &str) -> Html {
    html! { @for (index, part) in text.split('`').enumerate() { @if index % 2 == 1 { code { (part) } } @else { (part) } } }
}

/// Renders an error with its heading and advice.
pub(crate) fn problem(error: &ConsoleError) -> Html {
    let explanation = error.explain();
    let message = error.to_string();
    // Further lines are code, such as the statements that prepare a database.
    let (summary, lines) = message.split_once('\n').unwrap_or((&message, ""));
    html! {
        div.empty.problem role="alert" {
            h2 { (explanation.title) }
            p { (prose(summary)) }
            @if !lines.is_empty() { pre { (lines) } }
            @if !explanation.advice.is_empty() { p { (explanation.advice) } }
        }
    }
}

/// Renders a panel's content, or the reason why it is unavailable.
pub(crate) fn or_problem(content: Result<Html>) -> Html {
    content.unwrap_or_else(|error| problem(&error))
}

/// Renders links that set the parameter `name`, as tabs or as a segmented control.
fn choices(
    class: &str,
    base: &Location,
    name: &str,
    options: &[(&str, &str)],
    chosen: &str,
) -> Html {
    html! {
        div.(class) {
            @for (value, label) in options {
                a href=(base.clone().with(name, value)) aria-current=[(*value == chosen).then_some("true")] { (label) }
            }
        }
    }
}

pub(crate) fn tabs(base: &Location, options: &[(&str, &str)], chosen: &str) -> Html {
    choices("tabs", base, "tab", options, chosen)
}

pub(crate) fn segmented(
    base: &Location,
    name: &str,
    options: &[(&str, &str)],
    chosen: &str,
) -> Html {
    choices("segmented", base, name, options, chosen)
}

/// Renders a bar that starts at `start` and has the length `length`, both as fractions of the
/// width.
pub(crate) fn bar(start: f64, length: f64, tone: Tone) -> Html {
    let percent = |ratio: f64| format!("{:.1}%", ratio.clamp(0.0, 1.0) * 100.0);

    // A bar is at least 0.4% wide, so that it is always visible.
    html! {
        svg.bar.(tone.class()) aria-hidden="true" {
            rect x=(percent(start.min(0.996))) width=(percent(length.max(0.004))) height="100%" rx="2" {}
        }
    }
}
