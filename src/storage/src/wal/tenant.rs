//! All that the WAL knows of a log: whose entries these are, and whom to tell how far they have come.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;

use super::Ticket;
use super::file::WalFile;
use super::gather::Span;
use crate::ids::{Timeline, TopicPartition};

/// A log that has entries in the WAL. Only [`Tenant::observe`] may call the WAL in turn.
pub(crate) trait Tenant {
    fn topic_partition(&self) -> TopicPartition;

    fn timeline(&self) -> Timeline;

    /// Where a commit's plan notes the log's last entry, to find it without a search. May be stale.
    fn entry_in_plan(&self) -> &Cell<usize>;

    /// A commit has taken this run.
    fn placed(&self, run: Run);

    /// Everything below the offset outlives the process.
    fn written(&self, end: i64);

    /// Everything below the offset is durable, `bytes` more than before, and so is the ticket.
    fn durable(&self, end: i64, bytes: u64, ticket: Ticket);

    /// A move of the log start is durable.
    fn durable_log_start(&self, offset: i64);

    /// A run was logged again, durably, in the commit at this LSN.
    fn carried(&self, span: &Span, position: WalPosition, lsn: u64, mem: Bytes);

    /// The tail cache has dropped the commit at this LSN, which has the run that begins at `base`.
    fn evicted(&self, base: i64, lsn: u64);

    /// All ends that a commit moves have moved, of all logs.
    fn observe(&self);
}

/// Where a run lies in the WAL.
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

/// Consecutive batches of one commit, in one segment.
#[derive(Debug, Clone)]
pub(crate) struct Run {
    pub(crate) span: Span,
    pub(crate) len: u32,
    pub(crate) place: WalPosition,
    /// The commit whose memory `mem` is.
    pub(crate) lsn: u64,
    pub(crate) mem: Option<Bytes>,
    /// A durable, whole part of its segment: the WAL is no longer needed for it.
    pub(crate) in_segment: bool,
}

impl Run {
    pub(crate) fn end_position(&self) -> u64 {
        self.span.position + u64::from(self.len)
    }
}
