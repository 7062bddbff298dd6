//! Downloads the records that a page shows, in full, in the format of
//! `tailwater consume --format jsonl`.
//!
//! The link lists their offsets, so that the file has the same records however much the topic has
//! grown.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use maud::{Html, html};

use tailwater_client::{JsonRecord, OffsetQuery, Record};
use tailwater_schema::RecordDecoder;

use tokio::task::block_in_place;

use super::scan::PAGE_RECORDS;
use super::{decode_positions, encode_positions};
use crate::context::{Console, Context};
use crate::error::{ConsoleError, Result};
use crate::kafka;
use crate::location::Location;

pub(crate) const PATH: &str = "/messages/download";
const FILE_BYTES_MAX: usize = 16 << 20;

/// Renders the links that download the records at these partitions and offsets.
pub(crate) fn links(console: &Console, topic: &str, positions: &[(i32, i64)]) -> Html {
    let link = Location::new(PATH)
        .with("topic", topic)
        .with("records", encode_positions(positions.iter().copied()));
    html! {
        a.button href=(link) title="One line of JSON per message" { "Download" }
        @if console.config.registry.is_some() {
            a.button href=(link.with("raw", true)) title="The original bytes, not decoded with their schema" { "Download raw" }
        }
    }
}

/// Returns the file that the URL describes, ordered by partition and offset. Fails unless it has
/// every record.
pub(crate) async fn file(cx: &mut Context) -> Result<Response> {
    cx.console.check_shows_messages()?;
    let mut wanted: BTreeSet<_> = decode_positions(cx.location.required("records")?)?;
    if wanted.len() > PAGE_RECORDS {
        return Err(too_large());
    }

    let topic = Arc::clone(
        &kafka::topic(&mut cx.client, cx.location.required("topic")?)
            .await?
            .name,
    );
    let _permits = cx.console.admit_scan(&cx.session).await?;
    let mut consumer = cx.console.consumer(&cx.session).await?;

    // If an offset is out of range, the consumer moves to the end, and the record is reported as
    // missing below.
    consumer.reset = Some(OffsetQuery::Latest);
    let is_raw = cx.location.get("raw").is_some();
    let registry = if is_raw {
        None
    } else {
        cx.console.registry(&cx.session)
    };
    let mut decoder = RecordDecoder::new(registry);

    // Fetch at the first record that is still wanted. One fetch may also return later ones.
    let mut file = String::new();
    while let Some(&(partition, offset)) = wanted.first() {
        consumer.clear();
        consumer.assign(&topic, partition, offset);
        let fetched = Box::pin(consumer.poll(Duration::ZERO)).await?;
        for record in fetched.iter().flat_map(|batch| &batch.records) {
            if wanted.remove(&(partition, record.offset)) {
                file += &block_in_place(|| line(&topic, partition, &decoder.decode(record)))?;
            }
            if file.len() > FILE_BYTES_MAX {
                return Err(too_large());
            }
        }
        if wanted.contains(&(partition, offset)) {
            return Err(ConsoleError::NotFound(format!(
                "There is no message at offset {offset} of partition {partition}. It may have \
                 been deleted or compacted."
            )));
        }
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
        "A download has at most {PAGE_RECORDS} messages and {} MiB. Use `tailwater export`.",
        FILE_BYTES_MAX >> 20
    ))
}

/// Returns a record as one line of JSON.
fn line(topic: &str, partition: i32, record: &Record) -> Result<String> {
    if record.bytes() > FILE_BYTES_MAX {
        return Err(too_large());
    }
    let record = JsonRecord::new(topic, partition, record);
    Ok(serde_json::to_string(&record).expect("a record is serializable") + "\n")
}
