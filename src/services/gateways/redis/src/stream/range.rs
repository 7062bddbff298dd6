//! Reads a Redis stream's entries for a reply. A stream is one partition, and an entry is one
//! record.
//!
//! Compaction and transactions leave gaps in the offsets, so the size of a range says little about
//! its number of entries. [`Entries::first`] and [`Entries::last`] therefore read a *window* of
//! offsets that would hold the wanted entries if there were no gaps, and continue with ever wider
//! windows until they have enough. `Snapshot::fetch` advances the start of the window past what it
//! returns.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tailwater_client::Record;
use tailwater_service::with_permit;

use super::{Checkpoint, EntryId, Snapshot, to_fields};
use crate::error::{RedisError, Result};
use crate::gateway::User;
use crate::memory::PeakReservation;
use crate::resp::{Reply, put_bulk, put_header};

/// The limit on the memory for the entries of one reply. A single entry may exceed it.
pub(crate) const REPLY_BYTES_MAX: usize = 32 << 20;
/// The approximate memory for an entry, without its encoding.
const ENTRY_BYTES: usize = 80;
/// The most offsets in the first window of a backward read. Each further window is twice as wide.
const FIRST_WINDOW_MAX: usize = 4096;

/// The arguments of `XRANGE` or `XREVRANGE`.
pub(crate) struct RangeQuery {
    pub(crate) ids: RangeInclusive<EntryId>,
    pub(crate) count: usize,
    pub(crate) is_reversed: bool,
}

impl RangeQuery {
    pub(super) async fn execute(&self, stream: &Snapshot<'_>) -> Result<Reply> {
        if self.count == 0 {
            return Ok(Reply::NullArray);
        }

        let before = self.ids.start().previous().unwrap_or(EntryId::MIN);
        let start = stream.seek(before).await?;
        let end = match *self.ids.end() {
            EntryId::MAX => stream.offsets.end,
            last => stream.seek(last).await?.offset,
        };

        let entries = if self.is_reversed {
            Entries::last(stream, start.offset..end, self.count).await?
        } else {
            Entries::first(stream, start, end, self.count, None).await?
        };
        Ok(entries.into_reply(stream.user))
    }
}

/// The ID and the offset of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryLocation {
    pub(crate) id: EntryId,
    pub(crate) offset: i64,
}

struct EncodedEntry {
    /// The checkpoint after the entry.
    checkpoint: Checkpoint,
    bytes: Bytes,
}

/// The encoded entries of a reply.
#[derive(Default)]
pub(crate) struct Entries {
    encoded: VecDeque<EncodedEntry>,
    bytes: usize,
    memory: PeakReservation,
}

impl Entries {
    /// Reads the first `count` entries from `start` up to the offset `end`.
    ///
    /// With `page_bytes`, the result may be shorter: reading stops before an entry that would
    /// exceed that size or that cannot be decoded. The first entry is exempt, so that a reader
    /// either makes progress or gets the error.
    pub(crate) async fn first(
        stream: &Snapshot<'_>,
        start: Checkpoint,
        end: i64,
        count: usize,
        page_bytes: Option<usize>,
    ) -> Result<Self> {
        let mut entries = Self::default();
        let mut checkpoint = start;
        let mut reusable = None;
        let mut next = start.offset.max(stream.offsets.start);
        let mut width = i64::try_from(count).unwrap_or(i64::MAX);
        'pages: while next < end && entries.len() < count {
            // Decode no more records than are wanted. If gaps leave the window short, the next one
            // is wider.
            let mut window = next..next.saturating_add(width).min(end);
            let fetched = stream.fetch(&mut window).await?;
            next = window.start;
            width = width.saturating_mul(4);

            for entry in fetched.into_iter().take(count - entries.len()) {
                checkpoint = checkpoint.after_entry(&entry);
                let page_bytes = if entries.is_empty() { None } else { page_bytes };
                let bytes = match entry.record {
                    Ok(record) => encode(checkpoint.last_id, &record),
                    Err(_) if page_bytes.is_some() => break 'pages,
                    Err(record) => return Err(stream.undecodable(checkpoint.last_id, record)),
                };
                if page_bytes.is_some_and(|limit| !entries.has_room(&bytes, limit)) {
                    break 'pages;
                }
                entries.push(stream.user, EncodedEntry { checkpoint, bytes })?;

                // A time that is not the entry's own may have come from the client.
                reusable = (entry.time_ms == checkpoint.time_ms).then_some(checkpoint);
            }
        }

        // The client's next command probably continues after the last entry.
        if let Some(checkpoint) = reusable {
            stream.remember(checkpoint);
        }
        Ok(entries)
    }

    /// Reads the last `count` entries in `offsets`, newest first. A log can only be read forward,
    /// so this reads one window after another, going back from the end.
    pub(crate) async fn last(
        stream: &Snapshot<'_>,
        mut offsets: Range<i64>,
        count: usize,
    ) -> Result<Self> {
        let mut entries = Self::default();
        let mut width = count.min(FIRST_WINDOW_MAX) as i64;
        offsets.start = offsets.start.max(stream.offsets.start);
        while !offsets.is_empty() && entries.len() < count {
            let mut window = (offsets.end - width).max(offsets.start)..offsets.end;
            offsets.end = window.start;
            width = width.saturating_mul(2);

            // Read the window forward, and keep only its newest `missing` entries.
            let mut checkpoint = stream.checkpoint_at(window.start).await?;
            let mut newest = Self::default();
            let missing = count - entries.len();
            let mut undecodable = None;
            while !window.is_empty() {
                for entry in stream.fetch(&mut window).await? {
                    checkpoint = checkpoint.after_entry(&entry);
                    if newest.len() == missing {
                        newest.remove_first();
                    }
                    match entry.record {
                        Ok(record) => {
                            let bytes = encode(checkpoint.last_id, &record);
                            newest.push(stream.user, EncodedEntry { checkpoint, bytes })?;
                        }
                        // The entries before an undecodable record cannot be part of the reply.
                        Err(record) => {
                            newest = Self::default();
                            undecodable = Some(stream.undecodable(checkpoint.last_id, record));
                        }
                    }
                }
            }

            // An undecodable record is an error only if the reply would have to reach it.
            if newest.len() < missing
                && let Some(error) = undecodable
            {
                return Err(error);
            }
            for entry in newest.encoded.into_iter().rev() {
                entries.push(stream.user, entry)?;
            }
        }
        Ok(entries)
    }

    /// Reads those of the `wanted` entries that still exist, for [`Self::into_selection`]. With
    /// `page_bytes`, this removes from `wanted` the later entries that do not fit.
    pub(crate) async fn at(
        stream: &Snapshot<'_>,
        wanted: &mut Vec<EntryLocation>,
        page_bytes: Option<usize>,
    ) -> Result<Self> {
        let ids = BTreeMap::from_iter(wanted.iter().map(|entry| (entry.offset, entry.id)));
        let mut entries = Self::default();
        let mut next = stream.offsets.start;
        while let Some((&first, _)) = ids.range(next..).next() {
            // The window ends with the last wanted entry that is near the first.
            let near = ids.range(first..=first.saturating_add(FIRST_WINDOW_MAX as i64));
            let last = near.last().map_or(first, |(offset, _)| *offset);
            let mut window = first..last.saturating_add(1);

            for entry in stream.fetch(&mut window).await? {
                let Some(&id) = ids.get(&entry.offset) else {
                    continue;
                };
                let checkpoint = Checkpoint::default().after(entry.offset, 0, Some(id));
                let record = entry.record;
                let record = record.map_err(|record| stream.undecodable(id, record))?;
                let bytes = encode(id, &record);
                if page_bytes.is_some_and(|limit| !entries.has_room(&bytes, limit)) {
                    wanted.retain(|location| location.offset < entry.offset);
                    return Ok(entries);
                }
                entries.push(stream.user, EncodedEntry { checkpoint, bytes })?;
            }
            next = window.start;
        }
        Ok(entries)
    }

    /// Returns the entry at an offset. The entries must be in the order of the log.
    fn get(&self, offset: i64) -> Option<&Bytes> {
        let offset_of = |entry: &EncodedEntry| entry.checkpoint.offset - 1;
        let index = self.encoded.binary_search_by_key(&offset, offset_of).ok()?;
        Some(&self.encoded[index].bytes)
    }

    pub(crate) fn contains(&self, offset: i64) -> bool {
        self.get(offset).is_some()
    }

    /// Returns a reply with the `selected` entries. One that has not been found has null fields.
    pub(crate) fn into_selection(mut self, user: &User, selected: &[EntryLocation]) -> Reply {
        user.client.count_out(selected.len() as u64);
        let memory = Arc::new(std::mem::take(&mut self.memory));
        let to_reply = |location: &EntryLocation| match self.get(location.offset) {
            Some(bytes) => Reply::Encoded(with_permit(bytes.to_vec(), Arc::clone(&memory))),
            None => Reply::Array(vec![location.id.into(), Reply::NullArray]),
        };
        Reply::Array(selected.iter().map(to_reply).collect())
    }

    /// Returns the checkpoint after each entry.
    pub(crate) fn checkpoints(&self) -> Vec<Checkpoint> {
        self.encoded.iter().map(|entry| entry.checkpoint).collect()
    }

    fn len(&self) -> usize {
        self.encoded.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.encoded.is_empty()
    }

    fn has_room(&self, entry: &[u8], bytes_max: usize) -> bool {
        self.is_empty() || self.bytes + ENTRY_BYTES + entry.len() <= bytes_max
    }

    /// Adds an entry. Fails at the size limit, because a client would take a shortened reply for
    /// the end of the range.
    fn push(&mut self, user: &User, entry: EncodedEntry) -> Result<()> {
        if !self.has_room(&entry.bytes, REPLY_BYTES_MAX) {
            return Err(RedisError::Limit(
                REPLY_BYTES_MAX,
                "bytes fit in a reply: use a smaller COUNT",
            ));
        }
        self.bytes += ENTRY_BYTES + entry.bytes.len();
        self.encoded.push_back(entry);
        self.memory.cover(&user.caller, self.bytes)
    }

    fn remove_first(&mut self) {
        if let Some(entry) = self.encoded.pop_front() {
            self.bytes -= ENTRY_BYTES + entry.bytes.len();
        }
    }

    /// Keeps only the entries with these indexes.
    pub(crate) fn keep(&mut self, indexes: Range<usize>) {
        self.encoded.truncate(indexes.end);
        self.encoded.drain(..indexes.start);
    }

    /// Returns the first entry alone, or null.
    pub(crate) fn into_single(mut self) -> Reply {
        let first = self.encoded.pop_front();
        first.map_or(Reply::NullBulk, |entry| {
            Reply::Encoded(with_permit(entry.bytes.into(), self.memory))
        })
    }

    pub(crate) fn into_reply(self, user: &User) -> Reply {
        user.client.count_out(self.len() as u64);
        let mut out = Vec::with_capacity(self.bytes);
        put_header(&mut out, '*', self.len());
        for entry in self.encoded {
            out.extend_from_slice(&entry.bytes);
        }
        Reply::Encoded(with_permit(out, self.memory))
    }
}

/// Encodes a record as an entry: an array of its ID and the flat array of its fields.
fn encode(id: EntryId, record: &Record) -> Bytes {
    let mut out = Vec::new();
    let fields = to_fields(record).into_flattened();
    put_header(&mut out, '*', 2);
    put_bulk(&mut out, id.to_string().as_bytes());
    put_header(&mut out, '*', fields.len());
    for part in fields {
        put_bulk(&mut out, part);
    }
    out.into_boxed_slice().into()
}
