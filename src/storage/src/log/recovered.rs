//! The recovered state of a log, as plain data that can be sent to the owning shard.

use std::rc::Rc;

use super::{Aborted, Epochs, RecoveredProducers, SegmentMetadata, WalExtent};
use crate::error::Corrupt;
use crate::ids::Timeline;
use crate::wal::file::WalFile;
use crate::wal::listener::WalPosition;
use crate::wal::write_queue::LogSpan;

/// An extent (a run of one log's record batches) in a WAL file of a previous broker run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecoveredExtent {
    pub(crate) span: LogSpan,
    pub(crate) len: u32,
    /// Index into the list of previous generations' WAL files. `position` is the byte position in that file.
    pub(crate) file: usize,
    pub(crate) position: u64,
}

impl RecoveredExtent {
    /// Resolves the file index against `old`, the WAL files of previous generations.
    pub(super) fn into_extent(self, old: &[Rc<WalFile>]) -> WalExtent {
        WalExtent {
            span: self.span,
            len: self.len,
            location: WalPosition {
                file: Rc::clone(&old[self.file]),
                position: self.position,
            },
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
    pub(crate) extents: Vec<RecoveredExtent>,
    pub(crate) epochs: Epochs,
    pub(crate) producers: RecoveredProducers,
    pub(crate) aborted: Aborted,
    pub(crate) corruption: Option<Corrupt>,
    /// Compaction has processed all records below this offset.
    pub(crate) cleaned_upto: i64,
    /// Whether compaction has removed records.
    pub(crate) has_gaps: bool,
    pub(crate) gaps_upto: i64,
    pub(crate) timeline: Timeline,
    /// Corruption in redundant copies of the log's data, which caused no loss.
    pub(crate) harmless_corruption: Vec<Corrupt>,
}
