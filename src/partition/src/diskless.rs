//! The state of a *diskless* partition, which commits its records in the *bucket* (object storage)
//! instead of on followers. See docs/internals/bucket.md.
//!
//! A produced batch is committed in three steps:
//!
//! 1. The leader appends the batch to its local log and to the *journal*. The journal collects the
//!    batches of all the shard's diskless partitions, and uploads them together. One partition's
//!    part of the journal is its *stream*.
//! 2. After the upload, the leader asks the controller to record a *mark*: the offset up to which
//!    the bucket must have the partition's records. Marks let a later leader detect lost objects.
//! 3. When the controller has accepted the mark, the leader advances the high watermark to it.
//!
//! Later, the partition's *tiering task* uploads whole segments, and lists them in the partition's
//! *manifest* in the bucket.
//!
//! The partition is *recovering* after it is opened and after each leadership ends, and serves no
//! requests then. Recovery ends with a [*takeover*](crate::take_over), which fences the previous
//! leader and replaces the local log with the bucket's records.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Otherwise
//! `is_injected` is false, and `mutate` returns its second argument unchanged.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::Notify;
use tailwater_shards::{Counter, count};
use tailwater_storage::TopicPartition;
use tailwater_tiered::{JournalStream, ManifestWriter};

use crate::commit_waiters::CommitWaiters;
use crate::{MarkQueue, Partition, PartitionError, PartitionQueue};

/// The state that only a diskless partition has.
#[derive(Default)]
pub(crate) struct Diskless {
    /// `None` while the partition is recovering.
    pub(crate) stream: RefCell<Option<Rc<JournalStream>>>,
    /// The manifest writer that the takeover opened, until the tiering task takes it.
    pub(crate) writer: RefCell<Option<ManifestWriter>>,
    /// The tasks that wait for the high watermark.
    pub(crate) waiters: RefCell<CommitWaiters>,
    /// The highest high watermark that this replica had before a takeover. If the bucket's records
    /// end below it, the takeover reports a loss.
    pub(crate) known_committed_end: Cell<i64>,
    /// Whether the last takeover failed because the bucket lacks records.
    pub(crate) is_damaged: Cell<bool>,
    /// The end offset of this leader's last accepted [mark](tailwater_metadata::JournalMark).
    pub(crate) marked_end: Cell<i64>,
    /// The offset at which the next takeover restarts the log of a mirror. See
    /// [`Partition::restart_in_bucket`].
    pub(crate) restart_offset: Cell<Option<i64>>,
    /// The shard's queue of partitions that need a mark.
    marks: OnceCell<Rc<MarkQueue>>,
    /// The shard's queue of partitions that may need a takeover.
    takeovers: OnceCell<Rc<PartitionQueue>>,
    /// The log start offset that was last committed to the manifest.
    pub(crate) manifest_log_start: Cell<i64>,
    /// Notified when `manifest_log_start` or the role changes.
    changed: Notify,
    /// Notified to wake the tiering task early.
    pub(crate) tiering_due: Notify,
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
        self.stream()
            .is_some_and(|stream| stream.journal().is_stalled())
    }

    /// Fails while no controller responds to the shard's marks. This broker may have been replaced
    /// as the leader, so the error sends clients to look for the current one.
    pub(crate) fn check_controller_responds(&self) -> Result<(), PartitionError> {
        if self.marks.get().is_some_and(|marks| marks.is_stalled.get()) {
            Err(PartitionError::WrongRole)
        } else {
            Ok(())
        }
    }

    /// Queues the partition for a mark if the journal has committed more than the last mark covers.
    fn request_mark(&self, tp: TopicPartition) {
        if let (Some(marks), Some(stream)) = (self.marks.get(), self.stream())
            && stream.committed_end() > self.marked_end.get()
        {
            marks.partitions.push(tp);
        }
    }

    /// Returns the committed end offset, which is the lower of `local_end` and the last mark's end,
    /// and wakes the tasks that wait for it.
    pub(crate) fn advance(&self, local_end: i64) -> i64 {
        let end = self.stream().map_or(0, |stream| {
            let journal_end = if mutant::is_injected(Mutant::JournalMarkNotAwaited) {
                stream.committed_end()
            } else {
                self.marked_end.get()
            };
            mutant::mutate(
                Mutant::JournalNotAwaited,
                local_end.min(journal_end),
                |_| local_end,
            )
        });
        self.waiters.borrow_mut().wake_upto(end);
        end
    }

    pub(crate) fn wake_all(&self) {
        self.waiters.borrow_mut().wake_upto(i64::MAX);
        self.changed.notify_all();
        // Wake the tiering task too. A closed partition's task must end before its successor's task
        // can start.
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
        self.diskless
            .as_ref()
            .is_some_and(|diskless| diskless.stream.borrow().is_none())
    }

    /// Returns whether the partition is recovering, and this broker is to lead it.
    pub fn needs_takeover(&self) -> bool {
        self.is_recovering()
            && self.check_available().is_ok()
            && self
                .replica()
                .is_none_or(|replica| replica.is_waiting_to_lead())
    }

    /// Returns whether the last takeover failed because the bucket lacks records.
    pub fn has_lost_remote_records(&self) -> bool {
        let diskless = self.diskless.as_ref();
        diskless.is_some_and(|diskless| diskless.is_damaged.get())
    }

    /// Connects a diskless partition to its shard's queues. The partition joins `takeovers`
    /// whenever it may [need a takeover](Self::needs_takeover) or its log goes offline, and `marks`
    /// when it needs a mark.
    pub fn set_diskless_queues(&self, takeovers: &Rc<PartitionQueue>, marks: &Rc<MarkQueue>) {
        if let Some(diskless) = &self.diskless {
            diskless.takeovers.get_or_init(|| Rc::clone(takeovers));
            diskless.marks.get_or_init(|| Rc::clone(marks));
            self.request_takeover();
        }
    }

    pub(crate) fn request_takeover(&self) {
        if let Some(queue) = self
            .diskless
            .as_ref()
            .and_then(|diskless| diskless.takeovers.get())
        {
            queue.push(self.tp());
        }
    }

    #[inline]
    pub(crate) fn journal_stream(&self) -> Option<Rc<JournalStream>> {
        self.diskless.as_ref()?.stream()
    }

    /// Checks that the journal, if there is one, has room for a batch. Transaction markers may fill
    /// the journal to twice its limit, so that transactions can end while producers are rejected.
    #[inline]
    pub(crate) fn check_journal_room(&self, is_marker: bool) -> Result<(), PartitionError> {
        let Some(diskless) = &self.diskless else {
            return Ok(());
        };
        let Some(stream) = diskless.stream() else {
            return Ok(());
        };
        diskless.check_controller_responds()?;

        let journal = stream.journal();
        let limit_multiple = if is_marker { 2 } else { 1 };
        if journal.is_stalled()
            || journal.pending_bytes() / limit_multiple >= journal.pending_bytes_max()
        {
            count(Counter::DisklessRejections);
            return Err(PartitionError::NotEnoughReplicas);
        }
        Ok(())
    }

    /// Reacts to the journal having committed records, stalled, or been fenced by another leader.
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

    /// Detaches a diskless partition from the journal, which makes the partition recovering.
    pub(crate) fn leave_journal(&self) {
        if let Some(diskless) = &self.diskless {
            diskless.stream.take();
            diskless.writer.take();
        }
    }

    /// Stops leading because another leader has taken the partition over in the bucket. Normally
    /// the metadata soon names that leader too. Otherwise the next takeover finds and reports the
    /// conflict.
    pub(crate) fn step_down(&self) {
        tracing::info!(
            partition = %self.name(),
            "another leader has taken over the diskless partition"
        );
        self.reload_from_bucket();
    }

    /// Makes a diskless partition stop serving until its next takeover. Does nothing to any other
    /// partition.
    pub(crate) fn reload_from_bucket(&self) {
        if !self.is_diskless() {
            return;
        }
        self.leave_journal();

        // A replica leads only while it has an `isr`, so this ends the leadership.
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

    /// Waits until the manifest of a diskless partition has the log start offset `offset`. Until
    /// then, the next leader would restore the deleted records. `leadership` is the value of
    /// [`Self::leadership`] when the records were deleted.
    pub(crate) async fn wait_manifest_log_start(
        &self,
        offset: i64,
        leadership: Option<u32>,
    ) -> Result<(), PartitionError> {
        while let Some(diskless) = &self.diskless
            && diskless.manifest_log_start.get() < offset
            && !mutant::is_injected(Mutant::LogStartAckedBeforeManifest)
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
