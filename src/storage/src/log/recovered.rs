//! The recovered state of a log, as plain data that can be sent to the owning shard.
//!
//! Recovery builds a [`RecoveredLog`] on shard 0, from the log's last checkpoint and the
//! write-ahead logs (WALs) of previous *generations* (broker runs). The owning shard turns it into
//! a live log with `Log::new`.
//!
//! An *extent* is a run of one log's record batches in the WAL. An *external* extent is a large
//! append that *bypassed* the WAL: its records were written directly to the segment file, and the
//! WAL holds only their headers and their last block.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::rc::Rc;

use bytes::Bytes;

use super::{
    Aborted, Epochs, LogCheckpoint, RecoveredProducers, RemoteCheckpoint, SegmentMetadata,
    WalExtent,
};
use crate::error::Corrupt;
use crate::ids::Timeline;
use crate::wal::file::WalFile;
use crate::wal::listener::WalPosition;
use crate::wal::write_queue::LogSpan;

/// An extent (a run of one log's record batches) in a WAL file of a previous broker run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecoveredExtent {
    /// The extent's offsets, and its place in its segment.
    pub(crate) span: LogSpan,
    /// The size of the record batches in bytes.
    pub(crate) len: u32,
    /// Set if the batches bypassed the WAL.
    pub(crate) external: Option<RecoveredExternal>,
    /// Index into the list of previous generations' WAL files.
    pub(crate) file: usize,
    /// Byte position of the entry's body in that file.
    pub(crate) position: u64,
}

/// The facts that an external entry's body adds to its header.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecoveredExternal {
    pub(crate) body_len: NonZeroU16,
    /// The segment file is durable up to this position.
    pub(crate) durable_len: u64,
}

impl RecoveredExtent {
    /// Returns the bytes that the extent takes in the WAL.
    pub(crate) fn wal_bytes(&self) -> u64 {
        let external = self.external.map(|external| external.body_len.get().into());
        u64::from(external.unwrap_or(self.len))
    }

    /// Resolves the file index against `old`, the WAL files of previous generations.
    pub(super) fn into_extent(self, old: &[Rc<WalFile>]) -> WalExtent {
        WalExtent {
            span: self.span,
            len: self.len,
            location: WalPosition {
                file: Rc::clone(&old[self.file]),
                position: self.position,
            },
            external_body_len: self.external.map(|external| external.body_len),
            // This field names the WAL batch whose memory caches the records. A recovered extent is
            // not cached, so it gets a value that matches no batch.
            lsn: u64::MAX,
            mem: None,
            in_segment: false,
        }
    }
}

/// The state of a log after recovery.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecoveredLog {
    pub(crate) log_start: i64,
    pub(crate) end: i64,
    pub(crate) high_watermark: i64,
    pub(crate) segments: Vec<SegmentMetadata>,
    /// The extents whose records are not completely in their segment files, in offset order.
    pub(crate) extents: Vec<RecoveredExtent>,
    /// For each segment with an external extent, by base offset: the file position and the bytes of
    /// the last such extent's last block. The segment file may lack that block.
    pub(crate) last_blocks: BTreeMap<i64, (u64, Bytes)>,
    pub(crate) epochs: Epochs,
    pub(crate) producers: RecoveredProducers,
    pub(crate) aborted: Aborted,
    pub(crate) corruption: Option<Corrupt>,
    /// Compaction has processed all records below this offset.
    pub(crate) cleaned_upto: i64,
    /// Whether compaction has removed records.
    pub(crate) has_gaps: bool,
    /// The end of the last offset gap that a follower append left, or 0.
    pub(crate) gaps_upto: i64,
    /// The log's truncation count.
    pub(crate) timeline: Timeline,
    /// Corruption in redundant copies of the log's data, which caused no loss.
    pub(crate) harmless_corruption: Vec<Corrupt>,
    pub(crate) remote: Option<RemoteCheckpoint>,
    /// The shard that had the log last, in an earlier run of the broker.
    pub(crate) last_shard: u16,
}

impl From<LogCheckpoint> for RecoveredLog {
    /// Returns the log that a checkpoint entry describes, ending where its segment files end.
    fn from(entry: LogCheckpoint) -> Self {
        Self {
            log_start: entry.log_start,
            end: entry.tail_offset,
            high_watermark: entry.high_watermark,
            segments: entry.segments,
            epochs: Epochs::from_entries(entry.epochs),
            producers: entry.producers,
            aborted: entry.aborted,
            corruption: entry.corruption,
            cleaned_upto: entry.cleaned_upto,
            has_gaps: entry.has_gaps,
            gaps_upto: entry.gaps_upto,
            timeline: entry.timeline,
            remote: entry.remote,
            ..Self::default()
        }
    }
}

impl RecoveredLog {
    /// Returns the offset below which segment files may already be deleted.
    pub(crate) fn local_start(&self) -> i64 {
        self.remote
            .map_or(0, |remote| remote.local_start)
            .max(self.log_start)
    }
}
