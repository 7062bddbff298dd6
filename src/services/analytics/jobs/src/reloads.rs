//! Lets a merging sink get past a record that it cannot apply, once a *reload* has replaced it.
//!
//! A capture that reads a table again writes a [`Marker::ReloadStart`], and the records after that
//! make up the whole table. So a sink that has stopped at a record, such as an update of a table
//! without a key, loses nothing if it continues at a later start. Its readers see the rows from
//! before the rejected record until the reload is complete.

use std::collections::BTreeMap;

use tailwater_analytics_api::Marker;
use tailwater_service::lock;
use tailwater_source::{Record, TopicReader, TopicSnapshot, marker_of};
use uuid::Uuid;

use crate::job_type::connect;
use crate::runner::Runner;
use crate::{JobContext, JobError};

/// The only partition of a topic that has markers.
pub(crate) const MARKED_PARTITION: i32 = 0;

/// The offset up to which each topic has been searched in vain, by topic ID. A stopped table is
/// retried for as long as it takes, and each attempt reads only what is new.
pub(crate) type SearchedOffsets = BTreeMap<Uuid, i64>;

/// Returns the offset of the first reload that starts after the `rejected` offset of `topic`.
pub(crate) async fn find_next(
    runner: &Runner,
    context: &JobContext,
    topic: &TopicSnapshot,
    rejected: i64,
) -> Result<Option<i64>, JobError> {
    if topic.partitions.len() > 1 {
        return Ok(None);
    }

    let end = topic.partitions[&MARKED_PARTITION].end;
    let searched = lock(&runner.searched_offsets).get(&topic.id).copied();
    let start = searched
        .filter(|offset| (rejected..=end).contains(offset))
        .unwrap_or(rejected);

    let mut reader = TopicReader::new(connect(&context.kafka).await?, topic);
    reader.assign(MARKED_PARTITION, start..end);
    while !runner.is_stopping()
        && let Some(chunk) = reader.next().await?
    {
        let mut later = chunk
            .records
            .iter()
            .filter(|record| record.offset > rejected);
        if let Some(marker) = later.find(|record| starts_reload(record)) {
            return Ok(Some(marker.offset));
        }
        lock(&runner.searched_offsets).insert(topic.id, chunk.next_offset);
    }
    Ok(None)
}

fn starts_reload(record: &Record) -> bool {
    matches!(marker_of(record), Ok(Some(Marker::ReloadStart)))
}
