//! Reads records at known positions, for a record's own page, a download, the hits of a search and
//! a resend.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{OffsetQuery, Record};
use tokio::task::block_in_place;

use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::kafka;

/// Calls `visit` with the partition and the record at each of the `wanted` pairs of partition and
/// offset, in that order. `visit` may block. Returns the positions that have no record.
pub(crate) async fn visit_each(
    cx: &mut Context,
    topic: &str,
    mut wanted: BTreeSet<(i32, i64)>,
    mut visit: impl FnMut(i32, &Record) -> Result<()>,
) -> Result<Vec<(i32, i64)>> {
    cx.console.check_shows_messages()?;
    let topic = Arc::clone(&kafka::topic(&mut cx.client, topic).await?.name);
    let _permits = cx.console.admit_scan(&cx.session).await?;
    let mut consumer = cx.console.consumer(&cx.session).await?;

    // If an offset is out of range, the consumer moves to the end, and the record is missing.
    consumer.reset = Some(OffsetQuery::Latest);

    // Fetch at the first record that is still wanted. One fetch may also return later ones.
    let mut missing = Vec::new();
    while let Some(&(partition, offset)) = wanted.first() {
        consumer.clear();
        consumer.assign(&topic, partition, offset);
        let fetched = Box::pin(consumer.poll(Duration::ZERO)).await?;
        for record in fetched.iter().flat_map(|batch| &batch.records) {
            if wanted.remove(&(partition, record.offset)) {
                block_in_place(|| visit(partition, record))?;
            }
        }
        if wanted.remove(&(partition, offset)) {
            missing.push((partition, offset));
        }
    }
    Ok(missing)
}

/// Returns what `convert` makes of one record. `convert` may block.
pub(crate) async fn one<T>(
    cx: &mut Context,
    topic: &str,
    partition: i32,
    offset: i64,
    mut convert: impl FnMut(&Record) -> Result<T>,
) -> Result<T> {
    let mut converted = None;
    let wanted = BTreeSet::from([(partition, offset)]);
    let visited = visit_each(cx, topic, wanted, |_, record| {
        converted = Some(convert(record)?);
        Ok(())
    });
    Box::pin(visited).await?;
    converted.ok_or_else(|| not_found(partition, offset))
}

pub(crate) fn not_found(partition: i32, offset: i64) -> ConsoleError {
    ConsoleError::NotFound(format!(
        "There is no message at offset {offset} of partition {partition}. It may have been deleted \
         or compacted."
    ))
}
