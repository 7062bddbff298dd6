//! The console's page for one record, with the dialogs that resend it.

use maud::{Html, html};

use crate::context::Context;
use crate::error::Result;
use crate::location::Location;
use crate::records::decoder::{Decoder, Format, Formats, Part};
use crate::records::draft::{Draft, DraftPart};
use crate::records::{download, lookup, render};
use crate::view::layout::Page;
use crate::view::{form, format, stats};

pub(super) async fn page(cx: &mut Context) -> Result<Page> {
    let topic = cx.location.required("topic")?.to_owned();
    let partition = cx.location.required_number("partition")?;
    let offset = cx.location.required_number("offset")?;

    let formats = Formats::of(&cx.location)?;
    let mut decoder = Decoder::new(&cx.console, &cx.session, &topic, formats)?;
    let decoded = lookup::one(cx, &topic, partition, offset, |stored| {
        Ok(decoder.decode(stored))
    });
    let decoded = Box::pin(decoded).await?;

    // The dialogs identify the record by its position, and the server reads its bytes again.
    let is_masked = decoder.is_masked();
    let link = decoder.link(partition, offset);
    let target = html! {
        @for (name, value) in &link.params { (form::hidden(name, value)) }
        div.fields {
            label { span { "To topic" } input name="to-topic" value=(topic) required readonly[is_masked] autocomplete="off"; }
            (form::optional("To partition", "to-partition", "automatic"))
        }
        p.muted {
            "The copy gets a new offset and timestamp. With the same topic and key, it goes to the "
            "same partition. In a compacted topic, it replaces the key's latest value."
        }
    };
    let draft = if is_masked { None } else { Draft::of(&decoded) };

    let has_registry = cx.console.config.registry.is_some();
    let body = html! {
        (stats(&[
            ("Partition", partition.to_string()),
            ("Offset", format::integer(offset)),
            ("Timestamp", format::timestamp(decoded.record.timestamp)),
        ]))
        @if is_masked {
            (render::mask_notice())
        } @else {
            form.card.controls action="./message" {
                @for name in ["topic", "partition", "offset"] { (form::hidden(name, &link.params[name])) }
                (Format::field(&cx.location, Part::Key, has_registry))
                (Format::field(&cx.location, Part::Value, has_registry))
                button { "Show" }
            }
        }
        section.card { (render::details(&decoded, render::PAGE_BYTES_MAX)) }
        (form::dialog(&cx.session, "resend", "Resend the message", &target))
        @if let Some(draft) = &draft {
            (form::dialog(&cx.session, "edit-message", "Edit and resend the message", &html! { (editor(draft)) (target) }))
        }
    };

    let following = Location::messages(&topic)
        .with("partition", partition)
        .with("from", "offset")
        .with("at", offset);
    let actions = html! {
        (download::links(&cx.console, &decoder, &[(partition, offset)]))
        a.button href=(formats.add_to(following)) { "Browse from here" }
        @if draft.is_some() { (form::open_button("edit-message", "Edit and resend", "", &[])) }
        (form::open_button("resend", "Resend", "primary", &[]))
    };
    Ok(Page::new(&topic, body)
        .with_actions(actions)
        .without_refresh())
}

/// Renders the fields with a record's text.
fn editor(draft: &Draft) -> Html {
    // HTML drops a line break at the start of a text area, so each begins with an extra one.
    let area = |label: &str, name: &str, text: &str, rows: u8| {
        html! { label { span { (label) } textarea name=(name) rows=(rows) spellcheck="false" { "\n" (text) } } }
    };
    let part = |label: &str, part: &DraftPart, rows: u8| {
        let notation = part.notation.to_string();
        html! {
            (area(&format!("{label}, as {notation}"), part.part.name(), &part.text, rows))
            (form::hidden(&part.notation_field(), &notation))
        }
    };

    html! {
        (part("Key", &draft.key, 1))
        (part("Value", &draft.value, 7))
        (area("Headers, one key=value per line", "headers", &draft.headers.join("\n"), 3))
        p.muted { "What you do not change keeps its exact bytes. A key or value that you clear becomes null." }
    }
}
