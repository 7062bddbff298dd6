//! The subjects of the schema registry, their versions, and the differences between two versions.

use std::time::Duration;

use maud::{Markup, html};
use similar::{ChangeTag, TextDiff};
use tailwater_schema::{Json, RegistryClient, RegistryError, SubjectVersion};
use tailwater_service::WorkerPool;

use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::location::Location;
use crate::records::render::visible;
use crate::view::layout::Page;
use crate::view::table::{Cell, Table};
use crate::view::{card, form, stats};

/// After this time the comparison settles for a diff that is not minimal.
const DIFF_TIME_MAX: Duration = Duration::from_millis(500);
/// Maximum lines that are shown of a schema or a diff.
const LINES_MAX: usize = 10_000;

/// Calls the registry as the signed-in user.
async fn query<T: Send + 'static>(
    cx: &mut Context,
    call: impl FnOnce(&RegistryClient) -> std::result::Result<T, RegistryError> + Send + 'static,
) -> Result<T> {
    let registry = cx.console.registry(&cx.session).ok_or(ConsoleError::Disabled(
        "This console has no schema registry. Start it with `--services console,registry` or `--services-registry-url`.",
    ))?;
    let user = cx.session.user.clone().unwrap_or_default();
    let result = WorkerPool::Calls.run(&user, move |_| call(&registry)).await;
    Ok(result.map_err(|_| ConsoleError::Busy("schema registry requests"))??)
}

pub(super) async fn list(cx: &mut Context) -> Result<Page> {
    let subjects = query(cx, RegistryClient::subjects).await?;
    let rows = subjects.iter().map(|subject| {
        let topic = subject
            .strip_suffix("-value")
            .or(subject.strip_suffix("-key"));
        let topic = topic.map_or_else(
            || Cell::text(""),
            |name| Cell::link(name, &Location::topic(name)),
        );
        vec![Cell::link(subject, &link(subject)), topic]
    });
    let table = Table {
        id: "subjects",
        columns: &["Subject", "Topic"],
        order: "Subject",
        if_empty: "There are no subjects that you may see.",
    };
    let body = html! { section.card { (table.render(&cx.location, rows.collect())) } };
    Ok(Page::new("Schemas", body))
}

fn link(subject: &str) -> Location {
    Location::new("/schema").with("subject", subject)
}

/// Shows a version, by default the latest, and how it differs from another, by default the one before it.
pub(super) async fn detail(cx: &mut Context) -> Result<Page> {
    let subject = cx.location.required("subject")?.to_owned();
    let (version, base) = (cx.location.number("version")?, cx.location.number("base")?);
    let body = query(cx, move |registry| {
        let versions = registry.versions(&subject)?;
        let shown = registry.version(&subject, version)?;
        let previous = versions.iter().copied().rfind(|one| *one < shown.version);
        let base = base
            .or(previous)
            .map(|one| registry.version(&subject, Some(one)));
        let base = base.transpose()?;
        let level = registry.compatibility(Some(&subject))?;
        Ok(html! {
            (stats(&[
                ("Version", shown.version.to_string()),
                ("Schema ID", shown.id.to_string()),
                ("Format", shown.source.schema_type.to_string()),
                ("Compatibility", level.to_string()),
            ]))
            (controls(&shown, base.as_ref(), &versions))
            @if let Some(base) = &base {
                (card(&format!("Changes from version {}", base.version), "", &diff(&text(base), &text(&shown))))
            }
            (card("Schema", "", &schema(&shown)))
        })
    });
    let body = body.await?;
    Ok(Page::new(cx.location.required("subject")?, body).without_refresh())
}

fn controls(shown: &SubjectVersion, base: Option<&SubjectVersion>, versions: &[i32]) -> Markup {
    let numbers: Vec<String> = versions.iter().rev().map(i32::to_string).collect();
    let options: Vec<(&str, &str)> = numbers.iter().map(|one| (&**one, &**one)).collect();
    let (version, base) = (shown.version, base.unwrap_or(shown).version);
    html! {
        form.card.controls action="/schema" {
            (form::hidden("subject", &shown.subject))
            (form::select("Version", "version", &options, Some(&version.to_string())))
            (form::select("Compared with", "base", &options, Some(&base.to_string())))
            button { "Show" }
        }
    }
}

/// Returns a schema's text, with JSON indented, after a line for each reference.
fn text(version: &SubjectVersion) -> String {
    let references = version.source.references.iter();
    let references = references.map(|one| {
        format!(
            "// {} is {} version {}\n",
            one.name, one.subject, one.version
        )
    });
    let schema = &version.source.schema;
    let indented = Json::parse(schema).and_then(|json| serde_json::to_string_pretty(&json));
    let lines = references.collect::<String>() + indented.as_deref().unwrap_or(schema);
    visible(lines.trim_end()) + "\n"
}

fn schema(version: &SubjectVersion) -> Markup {
    let text = text(version);
    let references = version.source.references.iter();
    html! {
        pre { (lines(text.split_inclusive('\n').map(|line| html! { (line) }))) }
        @for one in references {
            p { "References " a href=(link(&one.subject).with("version", one.version)) { (visible(&one.subject)) } }
        }
    }
}

fn diff(old: &str, new: &str) -> Markup {
    let diff = TextDiff::configure()
        .timeout(DIFF_TIME_MAX)
        .diff_lines(old, new);
    let changes = diff.iter_all_changes().map(|change| match change.tag() {
        ChangeTag::Insert => html! { ins { "+ " (change.value()) } },
        ChangeTag::Delete => html! { del { "- " (change.value()) } },
        ChangeTag::Equal => html! { "  " (change.value()) },
    });
    html! { pre { (lines(changes)) } }
}

fn lines(mut all: impl Iterator<Item = Markup>) -> Markup {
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
            "<pre>  a\n<del>- &lt;b&gt;\n</del><ins>+ c\n</ins></pre>"
        );
        let long = "a\n".repeat(LINES_MAX + 1);
        assert!(diff(&long, &long).into_string().contains("Only the first"));
    }
}
