//! The WAL's interface to a log: its identity, and the callbacks that report the progress of its
//! entries.
//!
//! A shard's write-ahead log (WAL) is shared by all its logs, and knows each one only as a
//! [`WalListener`]. A *WAL batch* is one write to the WAL, and holds the appends of many logs. An
//! *extent* ([`WalExtent`]) is one log's record batches in it. An *LSN* is a byte position in a
//! shard's WAL. The *tail cache* keeps the records of recent WAL batches in memory.

use std::cell::Cell;
use std::num::NonZeroU16;
use std::rc::Rc;

use bytes::Bytes;

use super::WalSeq;
use super::file::WalFile;
use super::write_queue::LogSpan;
use crate::ids::{Timeline, TopicPartition};

/// Callbacks from the WAL to a log that has entries in it. Only [`WalListener::observe`] may call
/// back into the WAL.
pub(crate) trait WalListener {
    fn topic_partition(&self) -> TopicPartition;

    /// Returns the log's truncation count, which is stored in each of its entries.
    fn timeline(&self) -> Timeline;

    /// Returns the cached index of this log's last entry in the WAL batch being laid out, which
    /// avoids a search. The value may be stale.
    fn entry_in_plan(&self) -> &Cell<usize>;

    /// Called when a run of the log's record batches (an extent) has been placed in a WAL batch.
    fn placed(&self, extent: WalExtent);

    /// Called when the extent that starts at offset `base` gets its final position in its WAL file,
    /// because its [open batch](super::open_batch) is closed.
    fn repositioned(&self, base: i64, position: u64);

    /// Returns whether the log's extents are readable as soon as they are placed, so that
    /// [`WalListener::observe`] must be called at that point too.
    fn is_replica(&self) -> bool;

    /// Called when all data below offset `end` survives a process crash.
    fn written(&self, end: i64);

    /// Called when all data below offset `end` is durable. `bytes` is the amount of newly durable
    /// data, and `wal_seq` is the WAL sequence number reached.
    fn durable(&self, end: i64, bytes: u64, wal_seq: WalSeq);

    /// Called when a new log start offset is durable.
    fn durable_log_start(&self, offset: i64);

    /// Called when an extent has been copied to a newer WAL file, so that its old file can be
    /// freed. The copy, in the WAL batch at `lsn`, is durable and replaces the original.
    fn relocated(&self, span: &LogSpan, position: WalPosition, lsn: u64, mem: Bytes);

    /// Called when the tail cache evicts the WAL batch at `lsn`, which holds the extent that starts
    /// at offset `base`.
    fn evicted(&self, base: i64, lsn: u64);

    /// Notifies the log's observer, the partition that owns it. Called after a WAL batch has
    /// advanced the offsets of all its logs.
    fn observe(&self);
}

/// Location of an extent in the WAL.
#[derive(Debug, Clone)]
pub(crate) struct WalPosition {
    pub(crate) file: Rc<WalFile>,
    pub(crate) position: u64,
}

impl WalPosition {
    pub(crate) fn same(&self, other: &WalPosition) -> bool {
        Rc::ptr_eq(&self.file, &other.file) && self.position == other.position
    }
}

/// Consecutive record batches of one log and segment within one WAL batch.
#[derive(Debug, Clone)]
pub(crate) struct WalExtent {
    pub(crate) span: LogSpan,
    /// Size of the record batches.
    pub(crate) len: u32,
    pub(crate) location: WalPosition,
    /// Set if the extent is *external*: its batches were written directly to their segment file,
    /// and the WAL has only an [entry that describes them](super::external). This is the size of
    /// that entry's body.
    pub(crate) external_body_len: Option<NonZeroU16>,
    /// The LSN under which the tail cache has `mem`. It is that of the WAL batch, unless the
    /// records were [copied within the cache](super::Wal::recache) or
    /// [read back](crate::log::ReadBack).
    pub(crate) lsn: u64,
    /// The records, while they are in the tail cache or read back.
    pub(crate) mem: Option<Bytes>,
    /// Whether the extent is completely and durably flushed to its segment, so that its WAL copy is
    /// no longer needed.
    pub(crate) in_segment: bool,
}

impl WalExtent {
    pub(crate) fn is_external(&self) -> bool {
        self.external_body_len.is_some()
    }

    /// Returns the size of the entry's body at `location`.
    pub(crate) fn wal_bytes(&self) -> u64 {
        let external = self.external_body_len.map(|len| u32::from(len.get()));
        u64::from(external.unwrap_or(self.len))
    }

    /// Returns the segment position after the extent's last byte.
    pub(crate) fn end_position(&self) -> u64 {
        self.span.position + u64::from(self.len)
    }
}
