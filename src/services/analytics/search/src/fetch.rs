//! Fetching of the records that a search has found, with the caller's login.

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

/// A partition and an offset.
type Position = (i32, i64);

/// Returns the records of those hits that still exist, in the same order.
pub(crate) async fn fetch_records(
    caller: &Caller,
    topic: &TopicSnapshot,
    hits: &[SearchHit],
) -> Result<Vec<ScoredRecord>> {
    let mut positions: Vec<Position> = hits.iter().map(|hit| (hit.partition, hit.offset)).collect();
    positions.sort_unstable();
    let budget = ResultBudget::default();
    let parts = positions.chunks(
        hits.len()
            .div_ceil(CONNECTIONS_MAX)
            .max(HITS_PER_CONNECTION_MIN),
    );
    let fetches: Vec<_> = parts
        .map(|part| fetch_part(caller, &topic.name, part, &budget))
        .collect();
    let mut records: BTreeMap<Position, Record> =
        try_join_all(fetches).await?.into_iter().flatten().collect();
    // The fetches were by name.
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
            .remove(&(hit.partition, hit.offset))
            .filter(|record| record.timestamp == hit.timestamp_ms)?;
        Some(ScoredRecord {
            partition: hit.partition,
            score: hit.score,
            record,
        })
    };
    Ok(hits.iter().filter_map(scored).collect())
}

async fn fetch_part(
    caller: &Caller,
    topic: &str,
    positions: &[Position],
    budget: &ResultBudget,
) -> Result<Vec<(Position, Record)>> {
    let mut by_partition = BTreeMap::<i32, Vec<i64>>::new();
    for (partition, offset) in positions {
        by_partition.entry(*partition).or_default().push(*offset);
    }
    let mut client = caller.client().await?;
    let mut found = Vec::new();
    for (partition, offsets) in by_partition {
        let mut pending = offsets.as_slice();
        while !pending.is_empty() {
            let records;
            (records, pending) = Box::pin(client.records_at(
                topic,
                partition,
                pending,
                RESULT_BYTES_MAX / CONNECTIONS_MAX,
            ))
            .await?;
            budget.charge(records.iter().map(size_bytes).sum())?;
            found.extend(
                records
                    .into_iter()
                    .map(|record| ((partition, record.offset), record)),
            );
        }
    }
    Ok(found)
}

pub(crate) fn size_bytes(record: &Record) -> usize {
    let headers = record
        .headers
        .iter()
        .flat_map(|header| [Some(&header.key), header.value.as_ref()]);
    let parts = headers
        .chain([record.key.as_ref(), record.value.as_ref()])
        .flatten();
    size_of_val(&*record.headers) + parts.map(|bytes| bytes.len()).sum::<usize>()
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
struct ResultBudget(AtomicUsize);

impl ResultBudget {
    fn charge(&self, bytes: usize) -> Result<()> {
        match self.0.fetch_add(bytes, Ordering::Relaxed) + bytes {
            ..=RESULT_BYTES_MAX => Ok(()),
            _ => invalid(format!(
                "the matching records exceed {} MiB; use a lower limit",
                RESULT_BYTES_MAX >> 20
            )),
        }
    }
}
