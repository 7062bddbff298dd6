//! The frame around every console page. A page's handler returns a [`Page`], and [`render`] adds
//! the navigation, the heading and any *notice*, which is a one-line report of the change that the
//! user has just made.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use maud::{DOCTYPE, Html, html};
use tailwater_client::now_ms;

use super::{Tone, badge, form, format, problem, prose};
use crate::context::Console;
use crate::error::ConsoleError;
use crate::location::Location;
use crate::session::Session;

/// An entry of the navigation.
struct Section {
    label: &'static str,
    /// The pages that belong to the section. The first is the link's target.
    paths: &'static [&'static str],
    /// The icon's outline, as an SVG path.
    icon: &'static str,
}

/// The groups of the navigation, with their headings.
const MENU: [(&str, &[Section]); 4] = [
    ("Monitoring", MONITORING),
    ("Data", DATA),
    ("Jobs", JOBS),
    ("Access and links", ACCESS),
];

const MONITORING: &[Section] = &[
    Section {
        label: "Overview",
        paths: &["/"],
        icon: "M3 3h6v8H3zM13 3h6v4h-6zM13 11h6v8h-6zM3 15h6v4H3z",
    },
    Section {
        label: "Latency",
        paths: &["/latency"],
        icon: "M2 12h4l3-8 4 14 3-6h4",
    },
    Section {
        label: "Brokers",
        paths: &["/brokers", "/broker"],
        icon: "M3 4h16v6H3zM3 13h16v6H3zM6 7h1M6 16h1",
    },
];

const DATA: &[Section] = &[
    Section {
        label: "Topics",
        paths: &["/topics", "/topic", "/lineage"],
        icon: "M3 7l8-4 8 4-8 4zM3 11l8 4 8-4M3 15l8 4 8-4",
    },
    Section {
        label: "Messages",
        paths: &["/messages", "/message"],
        icon: "M3 5h16v12H3zM3 6l8 6 8-6",
    },
    Section {
        label: "Consumer groups",
        paths: &["/groups", "/group"],
        icon: "M2 11h6M8 11l5-6h3M8 11h8M8 11l5 6h3M17 4h2v2h-2zM17 10h2v2h-2zM17 16h2v2h-2z",
    },
    Section {
        label: "Schemas",
        paths: &["/schemas", "/schema"],
        icon: "M8 4H6v5l-2 2 2 2v5h2M14 4h2v5l2 2-2 2v5h-2",
    },
    Section {
        label: "Query",
        paths: &["/query"],
        icon: "M3 4h16v14H3zM7 8l3 3-3 3M12 14h3",
    },
];

const JOBS: &[Section] = &[
    Section {
        label: "CDC",
        paths: &["/cdc"],
        icon: "M3 4h9v14H3zM3 9h9M12 13h7M16 10l3 3-3 3",
    },
    Section {
        label: "Transforms",
        paths: &["/transforms", "/transform"],
        icon: "M3 4h16l-6 8v5l-4 2v-7z",
    },
    Section {
        label: "Pipelines",
        paths: &["/pipelines", "/pipeline"],
        icon: "M2 8h5v6H2zM15 8h5v6h-5zM7 11h8M11 9l2 2-2 2",
    },
    Section {
        label: "Views",
        paths: &["/views", "/view"],
        icon: "M3 4h16v14H3zM3 9h16M9 9v9",
    },
    Section {
        label: "Sinks",
        paths: &["/sinks", "/sink"],
        icon: "M11 3v10M7 9l4 4 4-4M3 13v6h16v-6",
    },
    Section {
        label: "Indexes",
        paths: &["/indexes", "/index"],
        icon: "M4 10a6 6 0 1 0 12 0 6 6 0 0 0-12 0M14.5 14.5L19 19",
    },
    Section {
        label: "Connectors",
        paths: &["/connectors", "/connector", "/connector-class"],
        icon: "M8 3v4M14 3v4M5 7h12v3a6 6 0 0 1-12 0zM11 16v4",
    },
];

const ACCESS: &[Section] = &[
    Section {
        label: "Security",
        paths: &["/security"],
        icon: "M5 10h12v9H5zM8 10V6a3 3 0 0 1 6 0v4M11 13v3",
    },
    Section {
        label: "Gateways",
        paths: &["/gateways"],
        icon: "M3 5h4l5 6-5 6H3M3 11h16M16 8l3 3-3 3",
    },
    Section {
        label: "Links",
        paths: &["/links", "/link"],
        icon: "M3 7h16M16 4l3 3-3 3M19 15H3M6 12l-3 3 3 3",
    },
    Section {
        label: "Fleet",
        paths: &["/fleet", "/site"],
        icon: "M8 3h6v5H8zM3 14h5v5H3zM14 14h5v5h-5zM11 8v3M5.5 14v-3h11v3",
    },
];

/// The content of a page.
pub(crate) struct Page {
    title: String,
    actions: Html,
    body: Html,
    status: StatusCode,
    /// Whether the browser reloads the content every few seconds.
    is_refreshed: bool,
}

impl Page {
    pub(crate) fn new(title: &str, body: Html) -> Self {
        Self {
            title: title.to_owned(),
            actions: html! {},
            body,
            status: StatusCode::OK,
            is_refreshed: true,
        }
    }

    /// Creates an error page. If the error may be temporary, the page recovers by itself.
    pub(crate) fn of_error(error: &ConsoleError) -> Self {
        let status = error.explain().status;
        let body = html! { section.card #result { (problem(error)) } };
        Self {
            status,
            is_refreshed: status.is_server_error(),
            ..Self::new("", body)
        }
    }

    /// Sets the controls beside the heading.
    pub(crate) fn with_actions(self, actions: Html) -> Self {
        Self { actions, ..self }
    }

    /// Adds a warning above the content.
    pub(crate) fn with_warning(self, text: &str) -> Self {
        self.with_banner(&html! { p.banner.warning { (prose(text)) } })
    }

    /// Adds `banner` above the content.
    pub(crate) fn with_banner(self, banner: &Html) -> Self {
        let body = html! { (banner) (self.body) };
        Self { body, ..self }
    }

    pub(crate) fn without_refresh(self) -> Self {
        Self {
            is_refreshed: false,
            ..self
        }
    }
}

pub(crate) fn brand() -> Html {
    html! { a.brand href="./" { img src="./assets/icon.svg" alt="" width="26" height="26"; "Tailwater" } }
}

/// Returns a complete HTML document as a response.
pub(crate) fn document(
    console: &Console,
    status: StatusCode,
    title: &str,
    body: &Html,
) -> Response {
    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                base href={ (console.base_path()) "/" };
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · Tailwater" }
                link rel="icon" href="./assets/icon.svg";
                link rel="stylesheet" href="./assets/console.css";
                script src="./assets/console.js" {}
            }
            body.read-only[console.config.is_read_only].masked[!console.config.masks.is_empty()] { (body) }
        }
    };
    (status, axum::response::Html(document.into_string())).into_response()
}

/// Renders a page inside the frame. A page without a title gets the label of its section.
pub(crate) fn render(
    console: &Console,
    session: &Session,
    location: &Location,
    page: &Page,
) -> Response {
    let section = MENU
        .iter()
        .flat_map(|(_, sections)| *sections)
        .find(|section| section.paths.contains(&location.path.as_str()));
    let title = match page.title.as_str() {
        "" => section.map_or("Error", |section| section.label),
        title => title,
    };
    let notice = location
        .get("notice")
        .and_then(|id| session.notices.get(id));

    // The last two elements serve changes: buttons without a form of their own submit `#change`,
    // and the page's script shows the confirmation in `#review`.
    let body = html! {
        (sidebar(console, session, location, section.map(|section| section.label)))
        div.content #content tabindex="-1" {
            p.banner.bad #offline role="alert" hidden { "The console is not responding. This page may be out of date." }
            p.banner.warning #stale role="status" hidden {}
            @if let Some(notice) = notice { p.banner.good #notice role="status" { (prose(&notice)) } }
            main data-refresh[page.is_refreshed] {
                header.heading {
                    h1 {
                        @if let Some(Section { label, paths, .. }) = section.filter(|section| section.label != title) {
                            a href=(Location::new(paths[0])) { (label) } span.muted { " / " }
                        }
                        (title)
                    }
                    div.actions { (page.actions) }
                }
                (page.body)
                footer.muted {
                    "Updated " time #updated { (format::time(now_ms(), "%H:%M:%S")) } ". "
                    @if !page.is_refreshed { "This page does not refresh by itself. " }
                    "All times are in UTC."
                }
            }
        }
        form #change method="post" data-change hidden { (form::hidden("csrf", &session.csrf_token)) }
        dialog #review aria-label="Confirm the change" {}
    };
    document(console, page.status, title, &body)
}

/// Returns whether the console was started with what the section at `path` needs.
fn is_available(console: &Console, path: &str) -> bool {
    let config = &console.config;
    match path {
        "/messages" => config.shows_messages,
        "/query" => config.shows_messages && config.analytics.is_some() && config.masks.is_empty(),
        "/schemas" => config.registry.is_some(),
        "/connectors" | "/cdc" | "/transforms" | "/pipelines" | "/views" | "/sinks"
        | "/indexes" => config.analytics.is_some(),
        "/gateways" => !config.gateways.is_empty(),
        "/latency" => !console.admin_apis.all().is_empty(),
        _ => true,
    }
}

/// Renders one group of the navigation, unless none of its sections is available.
fn menu_group(
    console: &Console,
    heading: &str,
    sections: &[Section],
    current: Option<&str>,
) -> Html {
    let available = sections
        .iter()
        .filter(|section| is_available(console, section.paths[0]));
    let available = Vec::from_iter(available);
    html! {
        @if !available.is_empty() {
            div role="group" aria-label=(heading) {
                p aria-hidden="true" { (heading) }
                @for Section { label, paths, icon } in available {
                    a href=(Location::new(paths[0])) aria-current=[(Some(*label) == current).then_some("page")] {
                        svg viewBox="0 0 22 22" aria-hidden="true" { path d=(icon) {} }
                        (label)
                    }
                }
            }
        }
    }
}

fn sidebar(
    console: &Console,
    session: &Session,
    location: &Location,
    current: Option<&str>,
) -> Html {
    html! {
        aside {
            // A bare fragment would be resolved against the document's base, which is the front page.
            a.button #skip href={ (location) "#content" } { "Skip to content" }
            header {
                (brand())
                @if console.config.is_read_only { (badge("Read-only", Tone::Neutral)) }
                button #menu type="button" aria-expanded="false" { "Menu" }
            }
            nav aria-label="Main" {
                @for (heading, sections) in MENU { (menu_group(console, heading, sections, current)) }
            }
            footer {
                @if let Some(user) = &session.user {
                    form.user method="post" action="./sign-out" {
                        (form::hidden("csrf", &session.csrf_token))
                        strong title=(user) { (user) }
                        button.link { "Sign out" }
                    }
                }
                div.user {
                    span.muted { "v" (console.config.version) }
                    button.link #theme type="button" { "Switch theme" }
                }
            }
        }
    }
}
