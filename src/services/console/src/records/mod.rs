//! Reads, filters and renders records for the console's message pages.
//!
//! `scan` reads one page of records from the log, `search` finds them through an index, and `tail`
//! streams new ones. `lookup` reads records at known offsets. Each passes the stored records
//! through `decoder`, which also applies the topic's `mask`, before `filter` and `render` see them.
//!
//! This file has the selection of partitions, and the [`Cursor`] with which a URL says where to
//! continue.

pub(crate) mod decoder;
pub(crate) mod download;
pub(crate) mod draft;
pub(crate) mod filter;
mod json;
pub(crate) mod lookup;
pub(crate) mod mask;
pub(crate) mod render;
pub(crate) mod scan;
pub(crate) mod search;
pub(crate) mod tail;

use std::collections::BTreeMap;

use tailwater_client::{Topic, TopicPartition};

use crate::error::{ConsoleError, Result};
use crate::location::Location;

/// Maximum partitions that are read together, so that a [`Cursor`] fits in a URL.
const PARTITIONS_MAX: usize = 1000;

/// The offset at which reading continues in each partition.
pub(crate) type Cursor = BTreeMap<i32, i64>;

/// Encodes a cursor for a URL. For example, `0-17.1-4` is offset 17 of partition 0 and offset 4 of
/// partition 1.
pub(crate) fn encode_cursor(cursor: &Cursor) -> String {
    encode_positions(cursor.clone())
}

/// Encodes pairs of partition and offset for a URL, in the same form as a cursor.
fn encode_positions(positions: impl IntoIterator<Item = (i32, i64)>) -> String {
    let pairs = positions
        .into_iter()
        .map(|(partition, offset)| format!("{partition}-{offset}"));
    pairs.collect::<Vec<_>>().join(".")
}

fn cursor_of(location: &Location) -> Result<Option<Cursor>> {
    location.get("cursor").map(decode_positions).transpose()
}

/// Parses the output of [`encode_positions`].
fn decode_positions<T: FromIterator<(i32, i64)>>(text: &str) -> Result<T> {
    let pair = |text: &str| {
        let (partition, offset) = text.split_once('-')?;
        Some((partition.parse().ok()?, offset.parse().ok()?))
    };
    let invalid = || ConsoleError::Invalid("The link's offsets are malformed.".to_owned());
    text.split('.')
        .map(pair)
        .collect::<Option<_>>()
        .ok_or_else(invalid)
}

/// Returns the online partitions that the URL selects.
fn selected_partitions(topic: &Topic, location: &Location) -> Result<Vec<TopicPartition>> {
    let mut partitions = crate::kafka::online(topic);
    if let Some(index) = location.number::<i32>("partition")? {
        partitions.retain(|name| name.partition == index);
    }
    match partitions.len() {
        0 => Err(ConsoleError::NotFound(
            "The partition does not exist or has no leader.".to_owned(),
        )),
        1..=PARTITIONS_MAX => Ok(partitions),
        _ => Err(ConsoleError::Invalid(format!(
            "This topic has more than {PARTITIONS_MAX} partitions. Choose one."
        ))),
    }
}
