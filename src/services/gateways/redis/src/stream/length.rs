//! Counts the entries of a stream, for `XLEN`, trimming and the lag of a group.
//!
//! The count cannot be computed from the offsets, because transaction markers, aborted records and
//! compaction leave gaps. A [`Counter`] therefore fetches the records and counts them. It caches
//! the counts as *spans*, each a range of offsets with its number of entries, so the next call
//! reads only what is new. A span without gaps is *dense*, and any part of it can be counted
//! without reading.

use std::collections::BTreeMap;
use std::ops::Range;

use tailwater_security::Operation;

use super::Snapshot;
use crate::error::Result;

/// A span with gaps grows to at most this fraction of its stream, which limits what has to be read
/// to count a part of it.
const SPANS_PER_STREAM: i64 = 64;

/// A range of offsets that has been counted.
#[derive(Clone, Copy)]
struct Span {
    start: i64,
    end: i64,
    entries: i64,
}

impl Span {
    fn is_dense(self) -> bool {
        self.entries == self.end - self.start
    }
}

/// The counted parts of one stream, which are disjoint.
#[derive(Clone, Default)]
pub(crate) struct Spans {
    by_start: BTreeMap<i64, Span>,
}

impl Spans {
    fn containing(&self, offset: i64) -> Option<Span> {
        let (_, span) = self.by_start.range(..=offset).next_back()?;
        (offset < span.end).then_some(*span)
    }

    /// Adds a span, and merges it into the previous one unless the result would be too wide.
    fn insert(&mut self, mut span: Span, width_max: i64) {
        if let Some(previous) = self.containing(span.start - 1) {
            let merged = Span {
                start: previous.start,
                end: span.end,
                entries: previous.entries + span.entries,
            };
            if merged.is_dense() || merged.end - merged.start <= width_max {
                span = merged;
            }
        }
        self.by_start.insert(span.start, span);
    }
}

/// The counts of one snapshot. Its progress is cached when it is dropped, also after a timeout.
pub(crate) struct Counter<'a> {
    stream: &'a Snapshot<'a>,
    spans: Spans,
    is_cached: bool,
}

impl<'a> Counter<'a> {
    /// Creates an exact counter. Compaction can remove records anywhere, so it rules out the cache.
    pub(crate) async fn new(stream: &'a Snapshot<'a>) -> Result<Self> {
        if may_be_compacted(stream).await? {
            return Ok(Self {
                stream,
                spans: Spans::default(),
                is_cached: false,
            });
        }
        Ok(Self::ignoring_compaction(stream))
    }

    /// Creates a counter that may include entries that compaction has removed in the last minutes.
    pub(super) fn ignoring_compaction(stream: &'a Snapshot<'a>) -> Self {
        let lengths = &stream.user.gateway.lengths;
        let mut spans = lengths.with(stream.log(), |spans| spans.clone());

        // Drop the spans that retention has deleted, or has cut at an unknown count.
        let start = stream.offsets.start;
        let is_usable = |span: &Span| span.start >= start || (span.is_dense() && span.end > start);
        spans.by_start.retain(|_, span| is_usable(span));
        Self {
            stream,
            spans,
            is_cached: true,
        }
    }

    /// Returns the number of entries in a range of offsets.
    pub(crate) async fn count(&mut self, offsets: Range<i64>) -> Result<i64> {
        Ok(Box::pin(self.walk(offsets, i64::MAX)).await?.entries)
    }

    /// Returns the offset after the stream's first `entries` entries.
    pub(super) async fn skip(&mut self, entries: i64) -> Result<i64> {
        let offsets = self.stream.offsets.clone();
        Ok(Box::pin(self.walk(offsets, entries)).await?.end)
    }

    /// Returns the longest span at the start of `offsets` that is needed to reach `entries_max`.
    async fn walk(&mut self, offsets: Range<i64>, entries_max: i64) -> Result<Span> {
        let start = offsets.start.max(self.stream.offsets.start);
        let mut total = Span {
            start,
            end: start,
            entries: 0,
        };

        // A step can be empty if its fetch makes no progress. That ends at the snapshot's deadline.
        while total.end < offsets.end && total.entries < entries_max {
            let step = self.step(total.end..offsets.end, entries_max - total.entries);
            let step = step.await?;
            total.end = step.end;
            total.entries += step.entries;
        }
        Ok(total)
    }

    /// Counts at most `entries_max` entries at the start of `offsets`, with at most one fetch.
    async fn step(&mut self, offsets: Range<i64>, entries_max: i64) -> Result<Span> {
        let start = offsets.start;
        let known = self.spans.containing(start);
        if let Some(span) = known {
            if span.is_dense() {
                let entries = (span.end.min(offsets.end) - start).min(entries_max);
                return Ok(Span {
                    start,
                    end: start + entries,
                    entries,
                });
            }
            if span.start == start && span.end <= offsets.end && span.entries <= entries_max {
                return Ok(span);
            }
        }

        // Read up to the end of the known span, or else up to the start of the next.
        let next_start = self.spans.by_start.range(start..).next();
        let boundary = known.map(|span| span.end);
        let boundary = boundary.or(next_start.map(|(start, _)| *start));
        let mut window = start..boundary.unwrap_or(i64::MAX).min(offsets.end);
        let fetched = self.stream.fetch(&mut window).await?;

        let mut span = Span {
            start,
            end: window.start,
            entries: fetched.len() as i64,
        };
        if known.is_none() && span.end > start {
            let width = self.stream.offsets.end - self.stream.offsets.start;
            self.spans.insert(span, width / SPANS_PER_STREAM);
        }
        if span.entries > entries_max {
            span.end = fetched[entries_max as usize].offset;
            span.entries = entries_max;
        }
        Ok(span)
    }
}

impl Drop for Counter<'_> {
    fn drop(&mut self) {
        if self.is_cached {
            let counted = std::mem::take(&mut self.spans);
            let lengths = &self.stream.user.gateway.lengths;
            lengths.with(self.stream.log(), |spans| *spans = counted);
        }
    }
}

/// Returns whether the topic is compacted, or the user cannot find out.
pub(super) async fn may_be_compacted(stream: &Snapshot<'_>) -> Result<bool> {
    let user = stream.user;
    let topic = &stream.topic.name;
    if !user.may(Operation::DescribeConfigs, topic).await? {
        return Ok(true);
    }

    let mut client = user.caller.client().await?;
    let configs = Box::pin(client.configs(topic)).await?;
    let policy = configs
        .into_iter()
        .find(|config| config.name == "cleanup.policy");
    let policy = policy.and_then(|config| config.value);
    let is_compacted = policy.is_none_or(|policy| policy.contains("compact"));

    // Forget what has been counted, because compaction may be turned off again.
    if is_compacted {
        let lengths = &user.gateway.lengths;
        lengths.with(stream.log(), |spans| *spans = Spans::default());
    }
    Ok(is_compacted)
}
