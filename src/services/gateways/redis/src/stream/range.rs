//! Reads a range of a Redis stream's entries, for `XRANGE`, `XREVRANGE` and `XREAD`. A stream is
//! one partition, and an entry is one record.
//!
//! Compaction and transactions leave gaps in the offsets, so the size of a range says little about
//! its number of entries. [`Entries::first`] and [`Entries::last`] therefore read a *window* of
//! offsets that would hold the wanted entries if there were no gaps, and continue with ever wider
//! windows until they have enough. `Snapshot::fetch` advances the start of the window past what it
//! returns.

use std::collections::VecDeque;
use std::ops::Range;

use tailwater_client::Record;
use tailwater_service::with_permit;

use super::{Snapshot, id_of, to_fields};
use crate::error::{RedisError, Result};
use crate::gateway::User;
use crate::memory::PeakReservation;
use crate::resp::{Reply, put_bulk, put_header};

/// The limit on the memory for the entries of one reply. A single entry may exceed it.
pub(super) const REPLY_BYTES_MAX: usize = 32 << 20;
/// The approximate memory for an entry, without its encoding.
const ENTRY_BYTES: usize = 32;
/// The most offsets in the first window of a backward read. Each further window is twice as wide.
const FIRST_WINDOW_MAX: usize = 4096;

/// The arguments of `XRANGE` or `XREVRANGE`.
pub(crate) struct RangeQuery {
    pub(crate) offsets: Range<i64>,
    pub(crate) count: usize,
    pub(crate) is_reversed: bool,
}

impl RangeQuery {
    pub(super) async fn execute(&self, stream: &Snapshot<'_>) -> Result<Reply> {
        if self.count == 0 {
            return Ok(Reply::NullArray);
        }
        let offsets = stream.clamp(&self.offsets)?;
        let entries = if self.is_reversed {
            Entries::last(stream, offsets, self.count).await?
        } else {
            Entries::first(stream, offsets, self.count, None).await?
        };
        Ok(entries.into_reply(stream.user))
    }
}

/// The encoded entries of a reply.
#[derive(Default)]
pub(super) struct Entries {
    encoded: VecDeque<Box<[u8]>>,
    bytes: usize,
    memory: PeakReservation,
}

impl Entries {
    /// Reads the first `count` entries in `offsets`.
    ///
    /// With `page_bytes`, the result may be shorter: reading stops before an entry that would
    /// exceed that size or that cannot be decoded. The first entry is exempt, so that a reader
    /// either makes progress or gets the error.
    pub(super) async fn first(
        stream: &Snapshot<'_>,
        mut offsets: Range<i64>,
        count: usize,
        page_bytes: Option<usize>,
    ) -> Result<Self> {
        let mut entries = Self::default();
        let mut width = i64::try_from(count).unwrap_or(i64::MAX);
        while !offsets.is_empty() && entries.encoded.len() < count {
            // Decode no more records than are wanted. If gaps leave the window short, the next one
            // is wider.
            let mut window = offsets.start..offsets.start.saturating_add(width).min(offsets.end);
            let records = stream.fetch(&mut window).await?;
            offsets.start = window.start;
            width = width.saturating_mul(4);

            for record in records.into_iter().take(count - entries.encoded.len()) {
                let page_bytes = if entries.is_empty() { None } else { page_bytes };
                let entry = match record {
                    Ok(record) => encode(&record),
                    Err(_) if page_bytes.is_some() => return Ok(entries),
                    Err(record) => return Err(stream.undecodable(record)),
                };
                if page_bytes.is_some_and(|limit| entries.bytes + ENTRY_BYTES + entry.len() > limit)
                {
                    return Ok(entries);
                }
                entries.push(stream.user, entry)?;
            }
        }
        Ok(entries)
    }

    /// Reads the last `count` entries in `offsets`, newest first. A log can only be read forward,
    /// so this reads one window after another, going back from the end.
    pub(super) async fn last(
        stream: &Snapshot<'_>,
        mut offsets: Range<i64>,
        count: usize,
    ) -> Result<Self> {
        let mut entries = Self::default();
        let mut width = count.min(FIRST_WINDOW_MAX) as i64;
        while !offsets.is_empty() && entries.encoded.len() < count {
            let mut window = (offsets.end - width).max(offsets.start)..offsets.end;
            offsets.end = window.start;
            width = width.saturating_mul(2);

            // Read the window forward, and keep only its newest `missing` entries.
            let mut newest = Self::default();
            let missing = count - entries.encoded.len();
            let mut undecodable = None;
            while !window.is_empty() {
                for record in stream.fetch(&mut window).await? {
                    if newest.encoded.len() == missing {
                        newest.remove_first();
                    }
                    match record {
                        Ok(record) => newest.push(stream.user, encode(&record))?,
                        // The entries before an undecodable record cannot be part of the reply.
                        Err(record) => {
                            newest = Self::default();
                            undecodable = Some(record);
                        }
                    }
                }
            }

            // An undecodable record is an error only if the reply would have to reach it.
            if newest.encoded.len() < missing
                && let Some(record) = undecodable
            {
                return Err(stream.undecodable(record));
            }
            for entry in newest.encoded.into_iter().rev() {
                entries.push(stream.user, entry)?;
            }
        }
        Ok(entries)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.encoded.is_empty()
    }

    /// Adds an entry. Fails at the size limit, because a client would take a shortened reply for
    /// the end of the range.
    fn push(&mut self, user: &User, entry: Box<[u8]>) -> Result<()> {
        self.bytes += ENTRY_BYTES + entry.len();
        if self.bytes > REPLY_BYTES_MAX && !self.is_empty() {
            return Err(RedisError::Limit(
                REPLY_BYTES_MAX,
                "bytes fit in a reply: use a smaller COUNT",
            ));
        }
        self.encoded.push_back(entry);
        self.memory.cover(&user.caller, self.bytes)
    }

    fn remove_first(&mut self) {
        if let Some(entry) = self.encoded.pop_front() {
            self.bytes -= ENTRY_BYTES + entry.len();
        }
    }

    pub(super) fn into_reply(self, user: &User) -> Reply {
        user.client.count_out(self.encoded.len() as u64);
        let mut out = Vec::with_capacity(self.bytes);
        put_header(&mut out, '*', self.encoded.len());
        for entry in self.encoded {
            out.extend_from_slice(&entry);
        }
        Reply::Encoded(with_permit(out, self.memory))
    }
}

/// Encodes a record as an entry: an array of its ID and the flat array of its fields.
fn encode(record: &Record) -> Box<[u8]> {
    let mut out = Vec::new();
    let fields = to_fields(record).into_flattened();
    put_header(&mut out, '*', 2);
    put_bulk(&mut out, id_of(record.offset).as_bytes());
    put_header(&mut out, '*', fields.len());
    for part in fields {
        put_bulk(&mut out, part);
    }
    out.into()
}
