//! The console's pages for the *fleet*, which is all edge sites of this cluster. [`list`] shows
//! every site, and [`detail`] shows one.
//!
//! An edge *site* is a remote broker that accepts records while offline and forwards them to this
//! cluster (docs/edge.md). *Enrolling* a site creates its credentials. Its *file* is the YAML
//! configuration that is assigned to it, and a *revision* is a version of that configuration.
//!
//! A site reports *incidents*: offsets that were deleted before they were forwarded (lost), logs
//! that were replaced or rolled back (resets), and records that were left out because they had
//! passed the site before (looped).

use maud::{Html, html};
use tailwater_fleet::{Labels, Site, SiteState, describe_site, format_labels, list_sites};

use crate::context::Context;
use crate::error::Result;
use crate::location::Location;
use crate::records::render::visible;
use crate::view::layout::Page;
use crate::view::table::{Cell, Table};
use crate::view::{Tone, card, form, format, stats};

const TABLE: Table<'static> = Table {
    id: "sites",
    columns: &[
        "Site",
        "State",
        "Last seen",
        "Version",
        "Lag",
        "Lost",
        "Resets",
        "Rejected",
        "Retimed",
        "Labels",
    ],
    order: "Site",
    if_empty: "No edge site is enrolled.",
};

fn row(site: &Site) -> Vec<Cell> {
    let tone = match site.state {
        SiteState::Online => Tone::Good,
        SiteState::Enrolled | SiteState::Revoked => Tone::Neutral,
        SiteState::Updating | SiteState::Offline => Tone::Warning,
        SiteState::Failing | SiteState::Conflict | SiteState::Unknown => Tone::Bad,
    };
    let count = |value: Option<u64>| Cell::integer(value.map(u64::cast_signed));
    let version = site
        .status
        .as_ref()
        .map_or(format::UNKNOWN, |status| &status.version);

    vec![
        Cell::link(&site.name, &Location::new("/site").with("name", &site.name)),
        Cell::badge(&site.state.name(), tone),
        Cell::text(
            site.last_seen_ms
                .map(format::timestamp)
                .as_deref()
                .unwrap_or(format::UNKNOWN),
        ),
        Cell::custom(version, html! { (visible(version)) }),
        count(site.status.as_ref().and_then(|status| status.lag)),
        count(site.incidents().map(|incidents| incidents.lost)),
        count(site.incidents().map(|incidents| incidents.resets)),
        count(site.incidents().map(|incidents| incidents.rejected)),
        count(site.incidents().map(|incidents| incidents.retimed)),
        Cell::text(&format_labels(&site.labels)),
    ]
}

fn file_field() -> Html {
    form::textarea("File", "file", "edge:\n  forward:\n    readings: {}", 10)
}

pub(super) async fn list(cx: &mut Context) -> Result<Page> {
    // An empty label selector matches all sites.
    let sites = list_sites(&mut cx.client, &Labels::new()).await?;

    let enrollment = html! {
        (form::required("Name", "name", "oslo"))
        (form::optional("Labels", "labels", "region=north"))
        (form::optional("Topics that it may download", "read", "prices,catalog.*"))
        (form::optional("Address of this cluster for the site", "upstream", "HOST:PORT"))
        (file_field())
    };
    let assignment = html! { (form::required("Sites with the labels", "selector", "region=north")) (file_field()) };

    let body = html! {
        section.card { (TABLE.render(&cx.location, sites.iter().map(row).collect())) }
        (form::dialog(&cx.session, "enroll-site", "Enroll a site", &enrollment))
        (form::dialog(&cx.session, "configure-sites", "Assign a file", &assignment))
    };
    Ok(Page::new("Fleet", body).with_actions(html! {
        (form::open_button("configure-sites", "Assign a file", "", &[]))
        (form::open_button("enroll-site", "Enroll site", "primary", &[]))
    }))
}

pub(super) async fn detail(cx: &mut Context) -> Result<Page> {
    let site = describe_site(&mut cx.client, &cx.location.required("name")?.parse()?).await?;
    let file = site.file.as_deref().unwrap_or_default();
    let labels = format_labels(&site.labels);

    let number =
        |value: Option<i64>| value.map_or_else(|| format::UNKNOWN.to_owned(), format::integer);
    let values = [
        ("Assigned revision", number(site.revision)),
        (
            "Applied revision",
            number(site.status.as_ref().and_then(|status| status.revision)),
        ),
        (
            "Looped records",
            number(
                site.incidents()
                    .map(|incidents| incidents.looped.cast_signed()),
            ),
        ),
    ];

    let revision = site.revision.unwrap_or_default().to_string();
    let fields = html! {
        (form::hidden("name", &site.name))
        (form::hidden("revision", &revision))
        (form::optional("Labels", "labels", ""))
        (file_field())
    };

    let body = html! {
        @for message in site.messages() { p.banner.warning { (visible(message)) } }
        (stats(&values))
        section.card { (TABLE.render(&cx.location, vec![row(&site)])) }
        (card("File", "", &html! { pre { (file) } }))
        (form::dialog(&cx.session, "configure-site", "Configure the site", &fields))
    };

    // A revoked site has no user, and so gets no buttons.
    Ok(Page::new(&site.name, body).with_actions(html! {
        @if site.user.is_some() {
            (form::open_button("configure-site", "Configure", "", &[("labels", &labels), ("file", file), ("revision", &revision)]))
            (form::change_button("revoke-site", "Revoke", "danger", &[("name", &site.name)]))
        }
    }))
}
