//! `XLEN`. Transaction markers, aborted records and compaction use up offsets, so the records must be counted.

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
/// The time after which unused counts are dropped, since compaction may have been turned on and off again.
const UNUSED_MAX: Duration = Duration::from_mins(5);
/// A span grows to this fraction of its stream. Retention makes at most one span be counted again.
const SPANS_PER_STREAM: i64 = 64;

/// A range of offsets that has been counted.
#[derive(Clone, Copy)]
struct Span {
    end: i64,
    records: i64,
}

/// Disjoint spans, by their first offset.
type Spans = BTreeMap<i64, Span>;

/// One version of a partition's log. A new leader may have truncated it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LogId {
    topic_id: u128,
    partition: i32,
    leader_epoch: Option<i32>,
}

/// The counted parts of streams without compaction, which change only at their ends.
#[derive(Default)]
pub(crate) struct LengthCache(Mutex<VecDeque<(LogId, Instant, Spans)>>);

impl LengthCache {
    fn get(&self, log: LogId) -> Option<Spans> {
        let cached = lock(&self.0);
        let (_, used, spans) = cached.iter().find(|(id, ..)| *id == log)?;
        (used.elapsed() < UNUSED_MAX).then(|| spans.clone())
    }

    fn set(&self, log: LogId, spans: Spans) {
        let mut cached = lock(&self.0);
        cached.retain(|(id, ..)| *id != log);
        cached.truncate(STREAMS_MAX - 1);
        cached.push_front((log, Instant::now(), spans));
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
    if !user.may(Operation::DescribeConfigs, &topic.name).await? {
        return count_with(stream, &mut Spans::new()).await;
    }
    let cache = &user.gateway.lengths;
    let leader_epoch = topic.partition(*partition).map(|it| it.leader_epoch);
    let log = LogId {
        topic_id: topic.id.as_u128(),
        partition: *partition,
        leader_epoch,
    };
    if is_compacted(stream).await? {
        cache.set(log, Spans::new());
        return count_with(stream, &mut Spans::new()).await;
    }
    let mut spans = cache.get(log).unwrap_or_default();
    let counted = count_with(stream, &mut spans).await;
    cache.set(log, spans);
    counted
}

async fn is_compacted(stream: &Snapshot<'_>) -> Result<bool> {
    let mut client = stream.user.caller.client().await?;
    let configs = Box::pin(client.configs(&stream.topic.name)).await?;
    let policy = configs.into_iter().find(|it| it.name == "cleanup.policy");
    Ok(policy
        .and_then(|it| it.value)
        .is_none_or(|it| it.contains("compact")))
}

/// Counts the parts of the stream that `spans` lacks, and adds them to it.
async fn count_with(stream: &Snapshot<'_>, spans: &mut Spans) -> Result<i64> {
    let mut next = stream.offsets.start;
    let end = stream.offsets.end;
    let width_max = (end - next) / SPANS_PER_STREAM;
    spans.retain(|start, span| *start >= next && span.end <= end);
    while next < end {
        let span = match spans.remove(&next) {
            Some(span) => span,
            None => {
                let mut missing = next..spans.range(next..).next().map_or(end, |(start, _)| *start);
                let records = stream.fetch(&mut missing).await?.len() as i64;
                Span {
                    end: missing.start,
                    records,
                }
            }
        };
        match spans.range_mut(..next).next_back() {
            _ if span.end == next => {}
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
