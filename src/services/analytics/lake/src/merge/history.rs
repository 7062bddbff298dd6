//! The search for committed deletes that are newer than pending rows, for `--order-by-timestamp`.
//!
//! A table keeps nothing of a deleted row, so a record that arrives late in another partition would
//! restore it. The topic still has the delete. Only committed records from the time of the oldest
//! pending row on are read again: few, if timestamps ascend.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use tailwater_client::{OffsetLookup, OffsetQuery};
use tailwater_jobs::{JobContext, JobError};
use tailwater_service::lock;
use tailwater_source::{Offsets, RecordChunk, SourceError, TopicReader};
use tailwater_table::{Change, ChangeDecoder};

use super::Merger;
use super::pending::{Deletion, PendingChanges};
use crate::error::{Result, with_locked};

/// The size of the cached deletes of all partitions. Beyond it, each commit reads them again.
const CACHE_BYTES_MAX: usize = 32 << 20;
/// The size of a cached delete without its key.
const ENTRY_BYTES: usize = 96;

/// The last delete of a key in a partition.
#[derive(Clone, Copy)]
struct CachedDelete {
    timestamp_ms: i64,
    /// The latest timestamp of any record up to the delete.
    peak_ms: i64,
}

/// The deletes in a range of one partition.
#[derive(Default)]
struct DeleteCache {
    offsets: Range<i64>,
    /// The latest timestamp of any record so far.
    peak_ms: i64,
    deletes: BTreeMap<String, CachedDelete>,
    size_bytes: usize,
}

impl DeleteCache {
    fn restart_at(&mut self, offset: i64) {
        self.offsets = offset..offset;
        self.size_bytes = 0;
        self.deletes.clear();
    }

    /// Adds the deletes of the chunk that follows the cached range.
    fn extend(&mut self, chunk: &RecordChunk, decoder: &mut ChangeDecoder) -> Result<()> {
        for record in &chunk.records {
            self.peak_ms = self.peak_ms.max(record.timestamp);
            match decoder.decode(record) {
                Ok(Change::Delete(key)) => {
                    self.size_bytes += key.len() + ENTRY_BYTES;
                    let delete = CachedDelete {
                        timestamp_ms: record.timestamp,
                        peak_ms: self.peak_ms,
                    };
                    self.deletes.insert(key, delete);
                }
                Ok(_) | Err(SourceError::Undecodable(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.offsets.end = chunk.next_offset;
        Ok(())
    }

    /// Marks the pending rows from other partitions that a delete in `partition` may be meant for.
    fn mark(&self, partition: i32, pending: &mut PendingChanges) {
        for (key, delete) in &self.deletes {
            if let Some(version) = pending.versions.get_mut(key.as_str())
                && version.origin.partition != partition
                && version.origin.timestamp_ms <= delete.peak_ms
            {
                let found = if version.origin.timestamp_ms < delete.timestamp_ms {
                    Deletion::Later
                } else {
                    Deletion::Unordered
                };
                version.deletion = version.deletion.max(Some(found));
            }
        }
    }
}

/// A reader of the records that a sink has already merged.
pub(crate) struct DeleteHistory {
    context: JobContext,
    reader: Option<TopicReader>,
    /// The offsets of the last commit. After nothing but deletes, there is no table that has them.
    merged: Offsets,
    caches: BTreeMap<i32, DeleteCache>,
}

impl DeleteHistory {
    pub(crate) fn new(context: JobContext, merged: Offsets) -> Self {
        Self {
            context,
            reader: None,
            merged,
            caches: BTreeMap::new(),
        }
    }

    /// Marks the deleted rows among the changes up to `offsets`. Returns a warning if the topic may
    /// no longer have their deletes.
    pub(crate) async fn mark(
        &mut self,
        merger: &Arc<Mutex<Merger>>,
        offsets: &Offsets,
    ) -> Result<Option<String>> {
        let committed = std::mem::replace(&mut self.merged, offsets.clone());
        let lookups = self.start_lookups(&lock(merger).pending, &committed);
        if lookups.is_empty() {
            return Ok(None);
        }

        let mut reader = match self.reader.take() {
            Some(reader) => reader,
            None => TopicReader::new(self.context.connect().await?, &self.context.topic),
        };
        let starts = Box::pin(reader.client().offsets_or_end(&lookups)).await?;
        let log_starts = reader.refresh().await?.start_offsets();

        let mut warning = None;
        for (lookup, start) in lookups.into_iter().zip(starts) {
            let partition = lookup.partition;
            let end = committed[&partition];
            if start >= end {
                continue;
            }
            if start > 0 && log_starts.get(&partition) >= Some(&start) {
                warning = Some(format!(
                    "records have arrived that are older than all that {}-{partition} retains, so \
                     if their keys were deleted there, the rows are back; delete them again, and \
                     raise retention.ms",
                    lookup.topic
                ));
            }
            Box::pin(self.search(&mut reader, merger, partition, start..end)).await?;
        }

        self.reader = Some(reader);
        Ok(warning)
    }

    /// Returns a lookup of the offset at which the search starts in each partition. That is at the
    /// time of the oldest pending row from any other partition.
    fn start_lookups(&self, pending: &PendingChanges, committed: &Offsets) -> Vec<OffsetLookup> {
        let oldest = pending.oldest_rows();
        let mut lookups = Vec::new();
        for &partition in committed.keys() {
            let Some(other) = oldest.iter().find(|origin| origin.partition != partition) else {
                continue;
            };
            let query = match other.timestamp_ms {
                ..0 => OffsetQuery::Earliest,
                time_ms => OffsetQuery::At(time_ms),
            };
            let topic = Arc::clone(&self.context.topic.name);
            lookups.push(OffsetLookup::new(topic, partition, query));
        }
        lookups
    }

    /// Marks the pending rows that have a delete among these `offsets` of a partition. It reads only
    /// the records that are not cached.
    async fn search(
        &mut self,
        reader: &mut TopicReader,
        merger: &Arc<Mutex<Merger>>,
        partition: i32,
        offsets: Range<i64>,
    ) -> Result<()> {
        let mut cache = self.caches.remove(&partition).unwrap_or_default();
        if !(cache.offsets.start..=cache.offsets.end).contains(&offsets.start) {
            cache.restart_at(offsets.start);
            cache.peak_ms = i64::MIN;
        }
        reader.assign(partition, cache.offsets.end..offsets.end);

        // If retention overtakes the reader, the next attempt starts further on.
        let retriable = |error: SourceError| JobError::Unavailable(error.to_string());
        while let Some(chunk) = reader.next().await.map_err(retriable)? {
            let extending = with_locked(merger, move |merger| {
                cache.extend(&chunk, &mut merger.decoder)?;
                if cache.size_bytes > CACHE_BYTES_MAX / merger.partitions {
                    cache.mark(partition, &mut merger.pending);
                    cache.restart_at(chunk.next_offset);
                }
                Ok(cache)
            });
            cache = extending.await?;
        }

        let marking = with_locked(merger, move |merger| {
            cache.mark(partition, &mut merger.pending);
            Ok(cache)
        });
        self.caches.insert(partition, marking.await?);
        Ok(())
    }
}
