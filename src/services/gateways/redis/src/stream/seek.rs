//! Finds the [`Checkpoint`] at an offset or after an ID, without reading the stream from its start.
//!
//! A checkpoint needs the greatest timestamp before it. The broker's time index helps: it returns
//! the first record at or after any time. Usually one lookup shows that no earlier record is newer
//! than the previous entry. Each gateway also caches the checkpoints that were used last.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tailwater_client::{Client, Error, OffsetLookup, OffsetQuery, Tokio};

use super::{Checkpoint, EntryId, Snapshot, StoredEntry, length};
use crate::error::Result;

/// The number of checkpoints that are cached for one stream.
const RECENT_MAX: usize = 64;
/// The number of offsets that are read rather than searched.
const SCAN_OFFSETS: i64 = 1024;

/// The cached checkpoints of one stream.
#[derive(Default)]
pub(crate) struct Checkpoints {
    /// The checkpoint with the highest offset, from which `XADD` continues.
    pub(super) newest: Checkpoint,
    recent: VecDeque<Checkpoint>,
    /// The log start offset for which `recent` holds. Deleting records can change later IDs.
    log_start: i64,
}

impl Checkpoints {
    pub(super) fn insert_newest(&mut self, checkpoint: Checkpoint) {
        if checkpoint.offset > self.newest.offset {
            self.newest = checkpoint;
        }
    }

    fn insert(&mut self, checkpoint: Checkpoint) {
        self.insert_newest(checkpoint);
        if !self.recent.contains(&checkpoint) {
            self.recent.truncate(RECENT_MAX - 1);
            self.recent.push_front(checkpoint);
        }
    }

    fn find(&self, is_wanted: impl Fn(&Checkpoint) -> bool) -> Option<Checkpoint> {
        let all = std::iter::once(&self.newest).chain(&self.recent);
        all.copied().find(is_wanted)
    }

    /// Returns a time that the entries before `offset` are known to reach.
    fn time_before(&self, offset: i64) -> u64 {
        let earlier = self.recent.iter().filter(|known| known.offset <= offset);
        earlier.map(|known| known.time_ms).max().unwrap_or(0)
    }
}

/// The place at which a reader or a group continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Cursor {
    /// The entries with greater IDs. The stream may not have reached the ID yet.
    After(EntryId),
    /// The entries from an offset on. An open transaction may still hide the earlier ones.
    Offset(i64),
    At(Checkpoint),
}

impl Cursor {
    /// Returns an offset below which the cursor selects nothing.
    pub(crate) fn offset(self) -> i64 {
        match self {
            Self::After(_) => 0,
            Self::Offset(offset) | Self::At(Checkpoint { offset, .. }) => offset,
        }
    }

    /// Returns the cursor's checkpoint, or `None` if that depends on future entries.
    pub(crate) async fn resolve(self, stream: &Snapshot<'_>) -> Result<Option<Checkpoint>> {
        match self {
            Self::At(checkpoint) => Ok(Some(checkpoint)),
            Self::Offset(offset) if offset >= stream.offsets.end => Ok(None),
            Self::Offset(offset) => stream.checkpoint_at(offset).await.map(Some),
            Self::After(id) => {
                let found = Box::pin(stream.resume_after(id)).await?;
                let is_reached = found.last_id == id || found.offset < stream.offsets.end;
                Ok(is_reached.then_some(found))
            }
        }
    }
}

impl Snapshot<'_> {
    fn cached<R>(&self, access: impl FnOnce(&mut Checkpoints) -> R) -> R {
        self.user.gateway.checkpoints.with(self.log(), |cached| {
            if cached.log_start != self.offsets.start {
                cached.log_start = self.offsets.start;
                cached.recent.clear();
            }
            access(cached)
        })
    }

    /// Caches a checkpoint, which must follow from the log alone and not from a client's ID.
    pub(super) fn remember(&self, checkpoint: Checkpoint) {
        self.cached(|cached| cached.insert(checkpoint));
    }

    /// Returns the checkpoint at an offset up to the snapshot's end.
    pub(crate) async fn checkpoint_at(&self, offset: i64) -> Result<Checkpoint> {
        let offset = offset.max(self.offsets.start);
        if let Some(known) = self.cached(|cached| cached.find(|known| known.offset == offset)) {
            return Ok(known);
        }

        let mut checkpoint = Checkpoint::default();
        let previous = match Box::pin(self.entry_before(offset)).await? {
            Some(previous) => Some(previous),
            None => Box::pin(self.placeholder_at(offset)).await?,
        };
        if let Some(previous) = previous {
            let known_ms = self.cached(|cached| cached.time_before(offset));
            let time_ms = previous.time_ms.max(known_ms);
            checkpoint.time_ms = Box::pin(self.raise_time(time_ms, previous.offset)).await?;
            checkpoint = checkpoint.after_entry(&previous);
        }
        checkpoint.offset = offset;
        self.remember(checkpoint);
        Ok(checkpoint)
    }

    /// Returns the record at an offset if it is a placeholder, which only a trimmed log can have.
    async fn placeholder_at(&self, offset: i64) -> Result<Option<StoredEntry>> {
        let mut window = offset..(offset + 1).min(self.offsets.end);
        let mut found = None;
        while self.offsets.start > 0 && !window.is_empty() {
            found = self.fetch_with_placeholders(&mut window).await?.pop();
        }
        Ok(found.filter(|record| record.is_placeholder))
    }

    /// Returns the last entry or placeholder below `end`. Reads ever wider windows, because offsets
    /// have gaps.
    async fn entry_before(&self, mut end: i64) -> Result<Option<StoredEntry>> {
        let mut width: i64 = 2;
        while end > self.offsets.start {
            let mut window = (end - width).max(self.offsets.start)..end;
            end = window.start;
            width = width.saturating_mul(8);

            let mut last = None;
            while !window.is_empty() {
                last = self
                    .fetch_with_placeholders(&mut window)
                    .await?
                    .pop()
                    .or(last);
            }
            if last.is_some() {
                return Ok(last);
            }
        }
        Ok(None)
    }

    /// Returns the maximum of `time_ms` and the timestamps of the entries below `end`.
    async fn raise_time(&self, mut time_ms: u64, end: i64) -> Result<u64> {
        let mut next = self.first_at(time_ms.saturating_add(1)).await?;

        // If the newer records begin far back, skip ahead to the newest.
        if end - next > SCAN_OFFSETS {
            let mut client = self.user.caller.client().await?;
            let index = TimeIndex::new(&self.topic.name, self.partition);
            let newest = index.newest_before(&mut client, time_ms, end).await?;
            drop(client);

            if let Some(newest) = newest
                && let Some(entry) = self.entry_before(newest.offset + 1).await?
            {
                time_ms = time_ms.max(entry.time_ms);
                next = self.first_at(time_ms.saturating_add(1)).await?;
            }
        }

        // Read the remaining candidates, because the index also has records that are no entries.
        while next < end {
            let mut window = next..end;
            for entry in self.fetch_with_placeholders(&mut window).await? {
                time_ms = time_ms.max(entry.time_ms);
            }
            next = window.start;
            if next < end {
                next = next.max(self.first_at(time_ms.saturating_add(1)).await?);
            }
        }
        Ok(time_ms)
    }

    /// Returns the offset of the first record at or after a time, or else the snapshot's end.
    pub(super) async fn first_at(&self, time_ms: u64) -> Result<i64> {
        let mut client = self.user.caller.client().await?;
        let index = TimeIndex::new(&self.topic.name, self.partition);
        let found = index.first_at(&mut client, time_ms).await;
        let found = self.user.audited("Read", &self.topic.name, found)?;
        let offset = found.unwrap_or(i64::MAX).min(self.offsets.end);
        Ok(offset.max(self.offsets.start))
    }

    /// Returns the checkpoint between the entries up to `id` and those with greater IDs.
    pub(crate) async fn seek(&self, id: EntryId) -> Result<Checkpoint> {
        let end = self.offsets.end;
        if id == EntryId::MIN {
            return self.checkpoint_at(self.offsets.start).await;
        }
        let is_wanted = |known: &Checkpoint| known.last_id == id && known.offset <= end;
        if let Some(known) = self.cached(|cached| cached.find(is_wanted)) {
            return Ok(known);
        }

        // An automatic ID contains its offset.
        let hint = i64::try_from(id.sequence).unwrap_or(i64::MAX);
        if hint > self.offsets.start && hint <= end {
            let hinted = self.checkpoint_at(hint).await?;
            if hinted.last_id == id {
                return Ok(hinted);
            }
        }

        let last = self.checkpoint_at(end).await?;
        if last.last_id <= id {
            return Ok(last);
        }
        Box::pin(self.search(id)).await
    }

    /// Performs [`Self::seek`] by binary search, given that some entry has a greater ID.
    async fn search(&self, id: EntryId) -> Result<Checkpoint> {
        // All entries below `low` have at most the ID, and the last entry below `high` exceeds it.
        // The first probe is at `low`, where the search for a time ends at once.
        let mut low = self.first_at(id.ms).await?;
        let mut high = self.offsets.end;
        let mut probe = low;
        while low < high {
            let mut checkpoint = self.checkpoint_at(probe).await?;
            if checkpoint.last_id > id {
                high = probe;
            } else {
                let mut window = probe..(probe + SCAN_OFFSETS).min(high);
                for entry in self.fetch(&mut window).await? {
                    let next = checkpoint.after_entry(&entry);
                    if next.last_id > id {
                        return Ok(checkpoint);
                    }
                    checkpoint = next;
                }
                low = window.start;
            }

            let is_near = high - low <= SCAN_OFFSETS;
            probe = if is_near { low } else { low.midpoint(high) };
        }
        self.checkpoint_at(low).await
    }

    /// Returns the checkpoint of a reader that has received the entry `id`.
    ///
    /// Retention or compaction may have deleted the record whose timestamp is in that ID. The
    /// entries after it can then have lower IDs than before, and [`Self::seek`] would skip them.
    /// The reader therefore continues at the offset in its ID, and keeps the ID's time.
    async fn resume_after(&self, id: EntryId) -> Result<Checkpoint> {
        let found = self.seek(id).await?;
        let offset = i64::try_from(id.sequence).unwrap_or(i64::MAX);
        let would_skip = found.last_id != id
            && !found.follows_explicit_id()
            && (self.offsets.start.max(1)..found.offset).contains(&offset);

        if would_skip && (self.offsets.start > 0 || length::may_be_compacted(self).await?) {
            return Ok(Checkpoint {
                offset,
                time_ms: id.ms,
                last_id: id,
            });
        }
        Ok(found)
    }
}

/// A record that [`TimeIndex::newest_before`] has found.
pub(super) struct NewestRecord {
    pub(super) offset: i64,
    pub(super) time_ms: u64,
}

/// Lookups by timestamp in one partition. They need no permission to read, but also find aborted
/// and void records, and transaction markers.
pub(super) struct TimeIndex<'a> {
    topic: &'a Arc<str>,
    partition: i32,
}

impl<'a> TimeIndex<'a> {
    pub(super) fn new(topic: &'a Arc<str>, partition: i32) -> Self {
        Self { topic, partition }
    }

    /// Returns the offset of the first record at or after a time.
    pub(super) async fn first_at(
        &self,
        client: &mut Client<Tokio>,
        time_ms: u64,
    ) -> Result<Option<i64>, Error> {
        let query = match i64::try_from(time_ms) {
            // A record without a timestamp has the time 0.
            Ok(0) => OffsetQuery::Earliest,
            Ok(time_ms) => OffsetQuery::At(time_ms),
            Err(_) => return Ok(None),
        };
        let topic = Arc::clone(self.topic);
        let lookup = [OffsetLookup::new(topic, self.partition, query)];
        Ok(Box::pin(client.offsets(&lookup)).await?[0])
    }

    /// Returns the newest record below `end`, if it is newer than `time_ms`. Takes about one lookup
    /// for each bit of the difference.
    pub(super) async fn newest_before(
        &self,
        client: &mut Client<Tokio>,
        mut time_ms: u64,
        end: i64,
    ) -> Result<Option<NewestRecord>, Error> {
        // The step grows until it overshoots, and is then halved down to one millisecond.
        let mut newest = None;
        let mut step: u64 = 1;
        let mut has_overshot = false;
        while step > 0 {
            let probe_ms = time_ms.saturating_add(step);
            let found = self.first_at(client, probe_ms).await?;
            match found.filter(|offset| *offset < end) {
                Some(offset) => {
                    time_ms = probe_ms;
                    newest = Some(NewestRecord { offset, time_ms });
                }
                None => has_overshot = true,
            }
            step = if has_overshot { step / 2 } else { step << 3 };
        }
        Ok(newest)
    }
}
