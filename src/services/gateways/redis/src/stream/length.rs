//! The Redis command `XLEN`, which returns the number of records in a *stream*, one partition of a
//! topic.
//!
//! The length cannot be computed from the offsets, because transaction markers, aborted records and
//! compaction leave gaps. [`count`] therefore fetches the records and counts them. It caches the
//! counts as *spans*, each a range of offsets with its number of records. The next call then reads
//! only what is new at the end, and the one span that retention has cut at the start.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::time::Duration;

use tailwater_security::Operation;
use tailwater_service::lock;
use tokio::time::Instant;

use super::Snapshot;
use crate::error::Result;

/// At this number of cached streams, the longest-unused one is evicted.
const STREAMS_MAX: usize = 1024;
/// The time after which unused counts are dropped. Compaction may have been turned on and off again
/// meanwhile, which would make them wrong.
const UNUSED_MAX: Duration = Duration::from_mins(5);
/// A span grows to at most this fraction of its stream, which limits what has to be counted again
/// after retention.
const SPANS_PER_STREAM: i64 = 64;

/// A range of offsets that has been counted.
#[derive(Clone, Copy)]
struct Span {
    end: i64,
    records: i64,
}

/// Disjoint spans, by their first offset.
type Spans = BTreeMap<i64, Span>;

/// One version of a partition's log. It includes the leader epoch, because a new leader may have
/// truncated the log.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LogId {
    topic_id: u128,
    partition: i32,
    leader_epoch: Option<i32>,
}

struct CachedSpans {
    log: LogId,
    used: Instant,
    spans: Spans,
}

/// The counted parts of streams. Only streams without compaction are cached, because they change
/// only at their ends.
#[derive(Default)]
pub(crate) struct LengthCache {
    /// The most recently used stream is first.
    streams: Mutex<VecDeque<CachedSpans>>,
}

impl LengthCache {
    fn get(&self, log: LogId) -> Option<Spans> {
        let streams = lock(&self.streams);
        let cached = streams.iter().find(|cached| cached.log == log)?;
        (cached.used.elapsed() < UNUSED_MAX).then(|| cached.spans.clone())
    }

    fn set(&self, log: LogId, spans: Spans) {
        let mut streams = lock(&self.streams);
        streams.retain(|cached| cached.log != log);
        streams.truncate(STREAMS_MAX - 1);
        streams.push_front(CachedSpans {
            log,
            used: Instant::now(),
            spans,
        });
    }
}

/// Returns the number of entries. A call that times out leaves its progress in the cache.
pub(super) async fn count(stream: &Snapshot<'_>) -> Result<i64> {
    let Snapshot {
        user,
        topic,
        partition,
        ..
    } = stream;

    // Without this permission there is no way to rule out compaction, so the cache cannot be used.
    if !user.may(Operation::DescribeConfigs, &topic.name).await? {
        return count_with(stream, &mut Spans::new()).await;
    }

    let cache = &user.gateway.lengths;
    let leader_epoch = topic
        .partition(*partition)
        .map(|partition| partition.leader_epoch);
    let log = LogId {
        topic_id: topic.id.as_u128(),
        partition: *partition,
        leader_epoch,
    };

    // Compaction can remove records anywhere, so forget what has been counted.
    if is_compacted(stream).await? {
        cache.set(log, Spans::new());
        return count_with(stream, &mut Spans::new()).await;
    }

    let mut spans = cache.get(log).unwrap_or_default();
    let counted = count_with(stream, &mut spans).await;
    cache.set(log, spans);
    counted
}

/// Returns whether the topic is compacted. An unknown cleanup policy counts as compaction.
async fn is_compacted(stream: &Snapshot<'_>) -> Result<bool> {
    let mut client = stream.user.caller.client().await?;
    let configs = Box::pin(client.configs(&stream.topic.name)).await?;
    let policy = configs
        .into_iter()
        .find(|config| config.name == "cleanup.policy");
    let policy = policy.and_then(|config| config.value);
    Ok(policy.is_none_or(|policy| policy.contains("compact")))
}

/// Counts the parts of the stream that `spans` lacks, and adds them to `spans`. Returns the total.
async fn count_with(stream: &Snapshot<'_>, spans: &mut Spans) -> Result<i64> {
    let mut next = stream.offsets.start;
    let end = stream.offsets.end;
    let width_max = (end - next) / SPANS_PER_STREAM;

    // Drop the spans that are no longer entirely in the stream.
    spans.retain(|start, span| *start >= next && span.end <= end);

    while next < end {
        // Take the known span that starts here, or count one fetch of the gap before the next span.
        let span = match spans.remove(&next) {
            Some(span) => span,
            None => {
                let gap_end = spans.range(next..).next().map_or(end, |(start, _)| *start);
                let mut missing = next..gap_end;
                let records = stream.fetch(&mut missing).await?.len() as i64;
                Span {
                    end: missing.start,
                    records,
                }
            }
        };
        if span.end == next {
            // The fetch made no progress. Retrying ends at the snapshot's deadline.
            continue;
        }

        // Merge the span into the previous one, unless the result would be too wide.
        match spans.range_mut(..next).next_back() {
            Some((start, previous)) if span.end - start <= width_max => {
                previous.end = span.end;
                previous.records += span.records;
            }
            _ => _ = spans.insert(next, span),
        }
        next = span.end;
    }
    Ok(spans.values().map(|span| span.records).sum())
}
