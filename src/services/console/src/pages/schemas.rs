//! The console's pages for the schema registry. [`list`] shows the subjects, and [`detail`] shows
//! one version of a subject with a diff against another, the *base*. The registry is called with
//! the user's credentials.

use std::sync::Arc;
use std::time::Duration;

use maud::{Html, html};
use similar::{ChangeTag, TextDiff};
use tailwater_schema::{
    CompatibilityLevel, Json, RegistryClient, SchemaSource, SchemaType, SubjectVersion,
};

use crate::context::Context;
use crate::error::Result;
use crate::location::Location;
use crate::records::render::visible;
use crate::session::Session;
use crate::view::layout::Page;
use crate::view::table::{Cell, Table};
use crate::view::{card, form, stats};

/// After this time the comparison settles for a diff that is not minimal.
const DIFF_TIME_MAX: Duration = Duration::from_millis(500);
/// Maximum lines that are shown of a schema or a diff.
const LINES_MAX: usize = 10_000;

pub(super) async fn list(cx: &mut Context) -> Result<Page> {
    let subjects = cx
        .console
        .call_registry(&cx.session, RegistryClient::subjects)
        .await?;
    let rows = subjects.iter().map(|subject| {
        let topic = subject
            .strip_suffix("-value")
            .or(subject.strip_suffix("-key"));
        let topic = topic.map_or_else(
            || Cell::text(""),
            |name| Cell::link(name, &Location::topic(name)),
        );
        vec![Cell::link(subject, &Location::subject(subject)), topic]
    });

    let table = Table {
        id: "subjects",
        columns: &["Subject", "Topic"],
        order: "Subject",
        if_empty: "There are no subjects that you may see.",
    };
    let body = html! {
        section.card { (table.render(&cx.location, rows.collect())) }
        (register_dialog(&cx.session, "Register a schema", &form::required("Subject", "subject", "orders-value")))
    };
    Ok(Page::new("Schemas", body).with_actions(form::open_button(
        "register-schema",
        "Register schema",
        "primary",
        &[],
    )))
}

/// Renders the dialog that registers a schema. `subject` is the field that names the subject.
fn register_dialog(session: &Session, title: &str, subject: &Html) -> Html {
    let formats = SchemaType::ALL.map(|format| (format.name(), format.name()));
    let fields = html! {
        div.fields { (subject) (form::select("Format", "format", &formats, None)) }
        (form::textarea("Schema", "schema", "", 16))
        (form::textarea("References, one name=subject:version per line", "references", "", 2))
    };
    form::dialog(session, "register-schema", title, &fields)
}

/// Renders the buttons and dialogs that change a subject.
fn actions(session: &Session, shown: &SubjectVersion, level: CompatibilityLevel) -> Html {
    let source = &shown.source;
    let subject = ("subject", shown.subject.as_str());
    let references = Vec::from_iter(source.references.iter().map(|reference| {
        format!(
            "{}={}:{}",
            reference.name, reference.subject, reference.version
        )
    }));
    let schema = indented(source);
    let references = references.join("\n");
    let filled = [
        ("format", source.schema_type.name()),
        ("schema", &schema),
        ("references", &references),
    ];

    let levels = CompatibilityLevel::ALL.map(|level| (level.name(), level.name()));
    let name = form::hidden("subject", &shown.subject);
    let level =
        html! { (name) (form::select("Compatibility", "level", &levels, Some(level.name()))) };

    html! {
        (form::change_button("delete-schema", "Delete subject", "danger", &[subject]))
        (form::change_button("delete-schema", "Delete version", "danger", &[subject, ("version", &shown.version.to_string())]))
        (form::open_button("set-compatibility", "Set compatibility", "", &[]))
        (form::open_button("register-schema", "Edit", "primary", &filled))
        (form::dialog(session, "set-compatibility", "Set the compatibility level", &level))
        (register_dialog(session, "Register a new version", &name))
    }
}

/// Shows a version, by default the latest, and how it differs from another, by default the one
/// before it.
pub(super) async fn detail(cx: &mut Context) -> Result<Page> {
    let subject = cx.location.required("subject")?.to_owned();
    let version = cx.location.number("version")?;
    let base = cx.location.number("base")?;
    let session = Arc::clone(&cx.session);

    // Build the whole page on the worker thread that calls the registry.
    let page = cx.console.call_registry(&cx.session, move |registry| {
        let versions = registry.versions(&subject)?;
        let shown = registry.version(&subject, version)?;
        let previous = versions.iter().copied().rfind(|number| *number < shown.version);
        let base = base
            .or(previous)
            .map(|number| registry.version(&subject, Some(number)));
        let base = base.transpose()?;
        let level = registry.compatibility(Some(&subject))?;

        let body = html! {
            (stats(&[
                ("Version", shown.version.to_string()),
                ("Schema ID", shown.id.to_string()),
                ("Format", shown.source.schema_type.to_string()),
                ("Compatibility", level.to_string()),
            ]))
            (controls(&shown, base.as_ref(), &versions))
            @if let Some(base) = &base {
                (card(&format!("Changes from version {}", base.version), "", &diff(&text(&base.source), &text(&shown.source))))
            }
            (card("Schema", "", &schema(&shown)))
        };
        Ok(Page::new(&subject, body).with_actions(actions(&session, &shown, level)))
    });
    Ok(page.await?.without_refresh())
}

fn controls(shown: &SubjectVersion, base: Option<&SubjectVersion>, versions: &[i32]) -> Html {
    let numbers: Vec<String> = versions.iter().rev().map(i32::to_string).collect();
    let options: Vec<(&str, &str)> = numbers
        .iter()
        .map(|number| (&**number, &**number))
        .collect();
    let version = shown.version;
    let base = base.unwrap_or(shown).version;
    html! {
        form.card.controls action="./schema" {
            (form::hidden("subject", &shown.subject))
            (form::select("Version", "version", &options, Some(&version.to_string())))
            (form::select("Compared with", "base", &options, Some(&base.to_string())))
            button { "Show" }
        }
    }
}

/// Returns a schema's text, indented if it is JSON.
fn indented(source: &SchemaSource) -> String {
    let json = Json::parse(&source.schema).and_then(|json| serde_json::to_string_pretty(&json));
    json.unwrap_or_else(|_| source.schema.clone())
}

/// Returns a schema's text, with JSON indented, after a line for each reference.
pub(crate) fn text(source: &SchemaSource) -> String {
    let references = source.references.iter();
    let references = references.map(|reference| {
        format!(
            "// {} is {} version {}\n",
            reference.name, reference.subject, reference.version
        )
    });
    let lines = references.collect::<String>() + &indented(source);
    visible(lines.trim_end()) + "\n"
}

fn schema(version: &SubjectVersion) -> Html {
    let text = text(&version.source);
    let references = version.source.references.iter();
    html! {
        pre { (lines(text.split_inclusive('\n').map(|line| html! { (line) }))) }
        @for reference in references {
            @let link = Location::subject(&reference.subject).with("version", reference.version);
            p { "References " a href=(link) { (visible(&reference.subject)) } }
        }
    }
}

/// Renders the differences between two texts, line by line.
pub(crate) fn diff(old: &str, new: &str) -> Html {
    let diff = TextDiff::configure()
        .timeout(DIFF_TIME_MAX)
        .diff_lines(old, new);
    let changes = diff.iter_all_changes().map(|change| match change.tag() {
        ChangeTag::Insert => html! { ins { "+ " (change.value()) } },
        ChangeTag::Delete => html! { del { "- " (change.value()) } },
        ChangeTag::Equal => html! { "  " (change.value()) },
    });
    html! { pre tabindex="0" { (lines(changes)) } }
}

/// Renders up to [`LINES_MAX`] lines, and a note if there are more.
fn lines(mut all: impl Iterator<Item = Html>) -> Html {
    html! {
        @for line in all.by_ref().take(LINES_MAX) { (line) }
        @if all.next().is_some() { i.muted { "Only the first " (LINES_MAX) " lines are shown." } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_marks_and_escapes_changed_lines_up_to_the_limit() {
        let html = diff("a\n<b>\n", "a\nc\n").into_string();
        assert_eq!(
            html,
            "<pre tabindex=\"0\">  a\n<del>- &lt;b&gt;\n</del><ins>+ c\n</ins></pre>"
        );
        let long = "a\n".repeat(LINES_MAX + 1);
        assert!(diff(&long, &long).into_string().contains("Only the first"));
    }
}
