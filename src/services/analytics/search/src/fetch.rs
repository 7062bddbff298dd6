//! Fetches the records for the *hits*, or results, of a search.
//!
//! The index has only partitions and offsets. [`fetch_records`] reads the records from the broker
//! with the caller's login, and [`render_hits`] decodes them for the response.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::try_join_all;
use tailwater_analytics_api::{SearchHeader, SearchHit, SearchResponse};
use tailwater_service::Caller;
use tailwater_source::{Record, RegistryClient, ScoredRecord, SourceError, TopicSnapshot};

use crate::decoder::{RecordDecoder, display};
use crate::error::{Result, invalid};

/// The limit of a result, both as records and as JSON.
const RESULT_BYTES_MAX: usize = 16 << 20;
/// Hits are fetched on several connections, because each may need a disk read.
const CONNECTIONS_MAX: usize = 4;
const HITS_PER_CONNECTION_MIN: usize = 5;

/// The place of a record in the topic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    partition: i32,
    offset: i64,
}

impl Position {
    fn of(hit: &SearchHit) -> Self {
        Self {
            partition: hit.partition,
            offset: hit.offset,
        }
    }
}

/// Returns the records of those hits that still exist, in the same order.
pub(crate) async fn fetch_records(
    caller: &Caller,
    topic: &TopicSnapshot,
    hits: &[SearchHit],
) -> Result<Vec<ScoredRecord>> {
    // Split the sorted positions among the connections, and fetch concurrently.
    let mut positions: Vec<Position> = hits.iter().map(Position::of).collect();
    positions.sort_unstable();
    let budget = ResultBudget::default();
    let hits_per_connection = hits
        .len()
        .div_ceil(CONNECTIONS_MAX)
        .max(HITS_PER_CONNECTION_MIN);
    let fetches: Vec<_> = positions
        .chunks(hits_per_connection)
        .map(|part| fetch_part(caller, &topic.name, part, &budget))
        .collect();
    let mut records: BTreeMap<Position, Record> =
        try_join_all(fetches).await?.into_iter().flatten().collect();

    // The fetches identified the topic by name, so check that it has not been recreated meanwhile.
    let current = Box::pin(caller.client().await?.describe(Some(&[&topic.name]))).await?;
    if current
        .topics
        .get(&*topic.name)
        .is_none_or(|current| current.id != topic.id)
    {
        return Err(SourceError::Recreated(topic.name.clone()).into());
    }

    let scored = |hit: &SearchHit| {
        // After an unclean leader election, the offset can belong to another record.
        let record = records
            .remove(&Position::of(hit))
            .filter(|record| record.timestamp == hit.timestamp_ms)?;
        Some(ScoredRecord {
            partition: hit.partition,
            score: hit.score,
            record,
        })
    };
    Ok(hits.iter().filter_map(scored).collect())
}

/// Fetches the records at sorted positions on one connection.
async fn fetch_part(
    caller: &Caller,
    topic: &str,
    positions: &[Position],
    budget: &ResultBudget,
) -> Result<Vec<(Position, Record)>> {
    let mut by_partition = BTreeMap::<i32, Vec<i64>>::new();
    for position in positions {
        by_partition
            .entry(position.partition)
            .or_default()
            .push(position.offset);
    }

    let mut client = caller.client().await?;
    let mut found = Vec::new();
    for (partition, offsets) in by_partition {
        // A response has a size limit, so repeat the request for the offsets that it did not cover.
        let mut pending = offsets.as_slice();
        while !pending.is_empty() {
            let fetched = Box::pin(client.records_at(
                topic,
                partition,
                pending,
                RESULT_BYTES_MAX / CONNECTIONS_MAX,
            ))
            .await?;
            pending = fetched.pending;
            let records = fetched.records;
            budget.charge(records.iter().map(size_bytes).sum())?;
            for record in records {
                found.push((
                    Position {
                        partition,
                        offset: record.offset,
                    },
                    record,
                ));
            }
        }
    }
    Ok(found)
}

/// Returns the memory that a record's key, value and headers take.
pub(crate) fn size_bytes(record: &Record) -> usize {
    let mut size = size_of_val(&*record.headers);
    for header in &record.headers {
        size += header.key.len() + header.value.as_deref().map_or(0, <[u8]>::len);
    }
    size += record.key.as_deref().map_or(0, <[u8]>::len);
    size + record.value.as_deref().map_or(0, <[u8]>::len)
}

/// Sets a response's hits to the decoded records. Blocks while it requests schemas.
pub(crate) fn render_hits(
    response: &mut SearchResponse,
    records: Vec<ScoredRecord>,
    topic: &str,
    registry: Option<RegistryClient>,
) -> Result<()> {
    let mut decoder = RecordDecoder::new(topic, registry);
    let budget = ResultBudget::default();
    let text = |bytes: &[u8]| display(bytes).into_owned();

    response.hits.clear();
    for ScoredRecord {
        partition,
        score,
        record,
    } in records
    {
        // After a decoding error, warn once and show the remaining records undecoded too.
        let decoded = decoder
            .key(&record)
            .and_then(|key| Ok((key, decoder.value(&record)?)));
        let (key, value) = decoded.unwrap_or_else(|error| {
            response
                .warnings
                .push(format!("records are shown without decoding: {error}"));
            decoder = RecordDecoder::new(topic, None);
            (
                record.key.as_deref().map(Cow::Borrowed),
                record.value.as_deref().map(Cow::Borrowed),
            )
        });

        let headers = record.headers.iter().map(|header| SearchHeader {
            key: text(&header.key),
            value: header.value.as_deref().map(text),
        });
        let hit = SearchHit {
            partition,
            offset: record.offset,
            timestamp_ms: record.timestamp,
            score,
            key: key.as_deref().map(text),
            value: value.as_deref().map(text),
            headers: headers.collect(),
        };
        budget.charge(serde_json::to_vec(&hit).expect("a hit is plain data").len())?;
        response.hits.push(hit);
    }
    Ok(())
}

/// The bytes of a result so far.
#[derive(Default)]
struct ResultBudget {
    used_bytes: AtomicUsize,
}

impl ResultBudget {
    fn charge(&self, bytes: usize) -> Result<()> {
        let used_bytes = self.used_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if used_bytes > RESULT_BYTES_MAX {
            return invalid(format!(
                "the matching records exceed {} MiB; use a lower limit",
                RESULT_BYTES_MAX >> 20
            ));
        }
        Ok(())
    }
}
