//! A log as recovery has found it: plain data, which may be sent to the log's shard.

use std::rc::Rc;

use super::{Aborted, Epochs, RecoveredProducers, Run, SegmentRecord};
use crate::error::Corrupt;
use crate::ids::Timeline;
use crate::wal::file::WalFile;
use crate::wal::gather::Span;
use crate::wal::tenant::WalPosition;

/// A run in a WAL file of the past.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SeedRun {
    pub(crate) span: Span,
    pub(crate) len: u32,
    /// Which of the files of the past, and where in it.
    pub(crate) file: usize,
    pub(crate) position: u64,
}

impl SeedRun {
    /// The run with its place in the files of the past.
    pub(super) fn among(self, old: &[Rc<WalFile>]) -> Run {
        Run {
            span: self.span,
            len: self.len,
            place: WalPosition {
                file: Rc::clone(&old[self.file]),
                position: self.position,
            },
            lsn: u64::MAX,
            mem: None,
            in_segment: false,
        }
    }
}

/// A log as it was.
#[derive(Debug, Clone, Default)]
pub(crate) struct SeedLog {
    pub(crate) log_start: i64,
    pub(crate) end: i64,
    pub(crate) segments: Vec<SegmentRecord>,
    pub(crate) runs: Vec<SeedRun>,
    pub(crate) epochs: Epochs,
    pub(crate) producers: RecoveredProducers,
    pub(crate) aborted: Aborted,
    pub(crate) damage: Option<Corrupt>,
    /// Compaction has seen every record below.
    pub(crate) cleaned_upto: i64,
    /// Compaction has taken something away.
    pub(crate) has_gaps: bool,
    pub(crate) gaps_upto: i64,
    pub(crate) timeline: Timeline,
    /// Damage to copies of what the log has elsewhere.
    pub(crate) noticed: Vec<Corrupt>,
}
