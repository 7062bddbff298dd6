//! Downloads the records that a page shows, in full, in the format of
//! `tailwater consume --format jsonl`.
//!
//! The link lists their offsets, so that the file has the same records however much the topic has
//! grown.

use std::collections::BTreeSet;

use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use maud::{Html, html};
use tailwater_client::JsonRecord;

use super::decoder::{DecodedRecord, Decoder, Decoding, Formats, Part};
use super::scan::PAGE_RECORDS;
use super::{decode_positions, encode_positions, lookup};
use crate::context::{Console, Context};
use crate::error::{ConsoleError, Result};
use crate::location::Location;

pub(crate) const PATH: &str = "/messages/download";
const FILE_BYTES_MAX: usize = 16 << 20;

/// Renders the links that download the records at these partitions and offsets.
pub(crate) fn links(console: &Console, decoder: &Decoder, positions: &[(i32, i64)]) -> Html {
    let link = Location::new(PATH)
        .with("topic", decoder.topic())
        .with("records", encode_positions(positions.iter().copied()));
    let decodes = console.config.registry.is_some() || decoder.formats() != Formats::default();
    html! {
        a.button href=(decoder.formats().add_to(link.clone())) title="One line of JSON per message" { "Download" }
        @if decodes && !decoder.is_masked() {
            a.button href=(link.with("raw", true)) title="The original bytes, not decoded" { "Download raw" }
        }
    }
}

/// Returns the file that the URL describes, ordered by partition and offset. Fails unless it has
/// every record.
pub(crate) async fn file(cx: &mut Context) -> Result<Response> {
    let wanted: BTreeSet<_> = decode_positions(cx.location.required("records")?)?;
    if wanted.len() > PAGE_RECORDS {
        return Err(too_large());
    }

    let topic = cx.location.required("topic")?.to_owned();
    let formats = match cx.location.get("raw") {
        Some(_) => Formats::RAW,
        None => Formats::of(&cx.location)?,
    };
    let mut decoder = Decoder::new(&cx.console, &cx.session, &topic, formats)?;

    let mut file = String::new();
    let visited = lookup::visit_each(cx, &topic, wanted, |partition, stored| {
        file += &line(&topic, partition, &decoder.decode(stored))?;
        if file.len() > FILE_BYTES_MAX {
            return Err(too_large());
        }
        Ok(())
    });
    if let Some(&(partition, offset)) = Box::pin(visited).await?.first() {
        return Err(lookup::not_found(partition, offset));
    }

    let name = format!("attachment; filename=\"{topic}.jsonl\"");
    Ok((
        [
            (CONTENT_TYPE, "application/x-ndjson"),
            (CONTENT_DISPOSITION, name.as_str()),
        ],
        file,
    )
        .into_response())
}

fn too_large() -> ConsoleError {
    ConsoleError::Invalid(format!(
        "A download has at most {PAGE_RECORDS} messages and {} MiB. Use `tailwater topics export`.",
        FILE_BYTES_MAX >> 20
    ))
}

/// Returns a record as one line of JSON.
fn line(topic: &str, partition: i32, decoded: &DecodedRecord) -> Result<String> {
    let record = &decoded.record;
    if record.bytes() > FILE_BYTES_MAX {
        return Err(too_large());
    }

    // A file has no place for a note, so its reader could take undecoded bytes for decoded ones.
    for part in [Part::Key, Part::Value] {
        if let Decoding::Mismatch(error) = decoded.decoding(part) {
            return Err(ConsoleError::Invalid(format!(
                "The {} at offset {} of partition {partition} does not fit its format: {error}.",
                part.name(),
                record.offset
            )));
        }
    }

    let record = JsonRecord::new(topic, partition, record);
    Ok(serde_json::to_string(&record).expect("a record is serializable") + "\n")
}
