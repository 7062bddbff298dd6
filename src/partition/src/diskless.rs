//! A diskless partition's use of its shard's journal. See docs/decisions/diskless.md.
//!
//! The partition is *recovering* from its opening, and from the end of each leadership, until a
//! [takeover](crate::take_over) has replaced its log by the bucket's records. It serves no request in that time.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::Notify;
use tailwater_shards::{Counter, count, sleep, timeout};
use tailwater_storage::TopicPartition;
use tailwater_tiered::{JournalStream, ManifestWriter};

use crate::commit_waiters::CommitWaiters;
use crate::{MarkQueue, Partition, PartitionError, PartitionQueue};

/// The state that only a diskless partition has.
#[derive(Default)]
pub(crate) struct Diskless {
    /// `None` while the partition is recovering.
    pub(crate) stream: RefCell<Option<Rc<JournalStream>>>,
    /// The takeover's writer, until the tiering task takes it.
    pub(crate) writer: RefCell<Option<ManifestWriter>>,
    pub(crate) waiters: RefCell<CommitWaiters>,
    /// The highest high watermark before a takeover, which the bucket's records must reach.
    pub(crate) known_committed_end: Cell<i64>,
    /// Whether the last takeover failed because the bucket lacks records.
    pub(crate) is_damaged: Cell<bool>,
    /// The end offset of this leader's last accepted [mark](tailwater_metadata::JournalMark).
    pub(crate) marked_end: Cell<i64>,
    marks: OnceCell<Rc<MarkQueue>>,
    takeovers: OnceCell<Rc<PartitionQueue>>,
    manifest_log_start: Cell<i64>,
    /// Notified when `manifest_log_start` or the role changes.
    changed: Notify,
    tiering_due: Notify,
}

impl Diskless {
    pub(crate) fn new(recovered_high_watermark: i64) -> Box<Self> {
        Box::new(Self {
            known_committed_end: Cell::new(recovered_high_watermark),
            ..Self::default()
        })
    }

    pub(crate) fn stream(&self) -> Option<Rc<JournalStream>> {
        self.stream.borrow().clone()
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.stream().is_some_and(|it| it.journal().is_stalled())
    }

    /// Fails while no controller responds to the shard's marks.
    pub(crate) fn check_marks_progress(&self) -> Result<(), PartitionError> {
        if self.marks.get().is_some_and(|it| it.is_stalled.get()) {
            Err(PartitionError::WrongRole)
        } else {
            Ok(())
        }
    }

    fn request_mark(&self, tp: TopicPartition) {
        if let (Some(marks), Some(stream)) = (self.marks.get(), self.stream())
            && stream.committed_end() > self.marked_end.get()
        {
            marks.partitions.push(tp);
        }
    }

    /// Limits the local log's committed end offset to the mark's, and wakes the tasks that wait for the result.
    pub(crate) fn advance(&self, local_end: i64) -> i64 {
        let end = self.stream().map_or(0, |stream| {
            let end = local_end.min(if mutant::is(Mutant::JournalMarkNotAwaited) {
                stream.committed_end()
            } else {
                self.marked_end.get()
            });
            mutant::mutate(Mutant::JournalNotAwaited, end, |_| local_end)
        });
        self.waiters.borrow_mut().wake_upto(end);
        end
    }

    pub(crate) fn wake_all(&self) {
        self.waiters.borrow_mut().wake_upto(i64::MAX);
        self.changed.notify_all();
        // The task of a closed partition must end before that of its successor can start.
        self.tiering_due.notify_one();
    }

    pub(crate) fn set_manifest_log_start(&self, offset: i64) {
        self.manifest_log_start.set(offset);
        self.changed.notify_all();
    }
}

impl Partition {
    /// Returns whether this replica commits its records in a journal.
    #[inline]
    pub fn is_diskless(&self) -> bool {
        self.diskless.is_some()
    }

    /// Returns whether this is a diskless partition whose log has yet to be loaded from the bucket.
    #[inline]
    pub fn is_recovering(&self) -> bool {
        (self.diskless.as_ref()).is_some_and(|it| it.stream.borrow().is_none())
    }

    /// Returns whether the partition is recovering, and this broker is to lead it.
    pub fn needs_takeover(&self) -> bool {
        self.is_recovering()
            && self.check_available().is_ok()
            && self.replica().is_none_or(|it| it.is_waiting_to_lead())
    }

    /// Sets the queue that a diskless partition joins whenever it may [need a takeover](Self::needs_takeover), or its log
    /// goes offline, and the one that it joins when it needs a mark.
    pub fn set_diskless_queues(&self, takeovers: &Rc<PartitionQueue>, marks: &Rc<MarkQueue>) {
        if let Some(diskless) = &self.diskless {
            diskless.takeovers.get_or_init(|| Rc::clone(takeovers));
            diskless.marks.get_or_init(|| Rc::clone(marks));
            self.request_takeover();
        }
    }

    /// Sleeps for `delay`, or until a request waits for the partition's manifest.
    pub async fn wait_until_tiering_is_due(&self, delay: Duration) {
        match &self.diskless {
            Some(diskless) => _ = timeout(delay, diskless.tiering_due.notified()).await,
            None => sleep(delay).await,
        }
    }

    pub(crate) fn request_takeover(&self) {
        if let Some(queue) = self.diskless.as_ref().and_then(|it| it.takeovers.get()) {
            queue.push(self.tp());
        }
    }

    #[inline]
    pub(crate) fn journal_stream(&self) -> Option<Rc<JournalStream>> {
        self.diskless.as_ref()?.stream()
    }

    /// Checks that the journal, if there is one, accepts a batch. Producers leave room for transaction markers.
    #[inline]
    pub(crate) fn check_journal_room(&self, is_marker: bool) -> Result<(), PartitionError> {
        let (Some(diskless), Some(stream)) = (&self.diskless, self.journal_stream()) else {
            return Ok(());
        };
        diskless.check_marks_progress()?;
        let journal = stream.journal();
        let factor = if is_marker { 2 } else { 1 };
        if journal.is_stalled() || journal.pending_bytes() / factor >= journal.pending_bytes_max() {
            count(Counter::DisklessRejections);
            return Err(PartitionError::NotEnoughReplicas);
        }
        Ok(())
    }

    pub(crate) fn handle_journal_change(&self) {
        match self.journal_stream() {
            Some(stream) if stream.is_fenced() => self.step_down(),
            Some(stream) if stream.journal().is_stalled() => self.wake_all(),
            _ => {}
        }
        if let Some(diskless) = &self.diskless {
            diskless.request_mark(self.tp());
        }
        self.advance();
    }

    /// Makes a diskless partition recovering.
    pub(crate) fn leave_journal(&self) {
        if let Some(diskless) = &self.diskless {
            diskless.stream.take();
            diskless.writer.take();
        }
    }

    /// Ends a leadership that another leader has taken over in the bucket. Normally the metadata soon says so too.
    /// Otherwise the next takeover finds and reports the conflict.
    pub(crate) fn step_down(&self) {
        tracing::info!(partition = %self.name(), "another leader has taken over the diskless partition");
        self.leave_journal();
        if let Some(mut replica) = self.replica() {
            replica.isr = None;
        }
        self.fail_commit_waits();
        self.wake_all();
        self.request_takeover();
    }

    /// Makes the tiering task of a diskless partition commit the log start offset now.
    pub(crate) fn request_manifest(&self) {
        if let Some(diskless) = &self.diskless {
            diskless.tiering_due.notify_one();
        }
    }

    /// Waits until the manifest of a diskless partition has the log start offset `offset`, which the next leader adopts.
    pub(crate) async fn wait_manifest_log_start(
        &self,
        offset: i64,
        leadership: Option<u32>,
    ) -> Result<(), PartitionError> {
        while let Some(diskless) = &self.diskless
            && diskless.manifest_log_start.get() < offset
            && !mutant::is(Mutant::LogStartAckedBeforeManifest)
        {
            self.check_available()?;
            if self.leadership() != leadership {
                return Err(PartitionError::WrongRole);
            }
            diskless.changed.notified().await;
        }
        Ok(())
    }
}
