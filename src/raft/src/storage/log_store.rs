//! openraft's log storage: this member's entries, and its *vote* (the current term and the member
//! that it voted for).
//!
//! The whole log is kept in memory, and all reads come from there. A change is applied to memory at
//! once, and is also encoded as a record into [`Pending`]. One task, [`write_changes`], takes the
//! pending records in batches, writes each batch to the [`LogFile`] as one checksummed *frame*, and
//! then calls the batch's callbacks. At startup, replaying the records rebuilds the log.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::{LogIdOptionExt, LogState, RaftLogReader};
use tailwater_codec::DecodeError;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_shards::sync::Notify;
use tailwater_shards::{Instant, Task, now, spawn};

use super::corrupt;
use super::log_file::LogFile;
use crate::MemberId;
use crate::encoding::{Encoded, entry_bytes, invalid, require};
use crate::types::{Entry, LogId, Types, Vote, term_of};

/// The size at which a batch of entries ends, in a request or in a rewritten file.
const BATCH_BYTES: usize = 1 << 20;

/// The longest that an election waits for one sync of a vote.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(3);

/// The record of an appended entry.
const APPEND: u8 = 0;
/// The record that removes the entries from an index on.
const TRUNCATE: u8 = 1;
/// The record that removes the entries up to one that a snapshot covers.
const PURGE: u8 = 2;

/// The contents of the log.
#[derive(Default)]
struct Log {
    vote: Option<Vote>,
    /// The last entry that has been removed because a snapshot covers it.
    purged: Option<LogId>,
    entries: VecDeque<Entry>,
    /// The sum of [`entry_bytes`].
    bytes: usize,
}

impl Log {
    fn last(&self) -> Option<LogId> {
        self.entries
            .back()
            .map(|entry| entry.log_id)
            .or(self.purged)
    }

    fn push(&mut self, entry: Entry) {
        self.bytes += entry_bytes(&entry);
        self.entries.push_back(entry);
    }

    /// Returns the number of entries before `index`.
    fn count_before(&self, index: u64) -> usize {
        self.entries
            .partition_point(|entry| entry.log_id.index < index)
    }

    fn remove(&mut self, range: impl RangeBounds<usize>) {
        let removed = self.entries.drain(range);
        self.bytes -= removed.map(|entry| entry_bytes(&entry)).sum::<usize>();
    }

    fn truncate(&mut self, from: u64) {
        self.remove(self.count_before(from)..);
    }

    fn purge(&mut self, through: LogId) {
        self.remove(..self.count_before(through.index + 1));
        self.purged = Some(through);
    }

    fn range(&self, start: u64, end: u64) -> impl Iterator<Item = &Entry> {
        let range = self.count_before(start)..self.count_before(end.max(start));
        self.entries.range(range)
    }

    /// Applies the records of one frame.
    fn replay(&mut self, records: &[u8]) -> Result<(), DecodeError> {
        let r = &mut Reader::new(records);
        while let Ok(kind) = r.u8() {
            match kind {
                APPEND => {
                    let entry = Entry::decode(r)?;
                    let last = self.last();
                    let id = entry.log_id;
                    let follows = id.index == last.next_index() && Some(id) > last;
                    require(r, follows, "entry position")?;
                    self.push(entry);
                }
                TRUNCATE => self.truncate(r.u62()?),
                PURGE => self.purge(LogId::decode(r)?),
                _ => return Err(invalid(r, "record type")),
            }
        }
        Ok(())
    }

    /// Returns the frames of a file that holds only the current entries. Each frame is encoded when
    /// the iterator reaches it.
    fn frames(&self) -> impl Iterator<Item = Vec<u8>> + use<> {
        let mut purged = self.purged;
        let mut entries = self.entries.clone();
        std::iter::from_fn(move || {
            let mut w = Writer::default();
            if let Some(purged) = purged.take() {
                w.u8(PURGE);
                purged.encode(&mut w);
            }
            while w.len() < BATCH_BYTES
                && let Some(entry) = entries.pop_front()
            {
                w.u8(APPEND);
                entry.encode(&mut w);
            }
            (!w.is_empty()).then(|| w.into_vec())
        })
    }
}

/// The changes that the writer has not started on. Every caller waits for its change, which limits
/// their number.
#[derive(Default)]
struct Pending {
    records: Writer,
    callbacks: Vec<IOFlushed<Types>>,
    /// Whether entries were purged, so that rewriting the file frees space.
    rewrite: bool,
}

struct Shared {
    id: MemberId,
    log: RefCell<Log>,
    /// The time until which [`LogStore::is_election_in_progress`] returns true.
    election_until: Cell<Instant>,
    pending: RefCell<Pending>,
    /// Signals pending changes or `closing`.
    wake_writer: Notify,
    closing: Cell<bool>,
    /// When the write in progress began.
    writing_since: Cell<Option<Instant>>,
    writer: Cell<Option<Task<()>>>,
}

/// A handle to the log.
#[derive(Clone)]
pub(crate) struct LogStore(Rc<Shared>);

impl LogStore {
    /// Opens the log that continues a snapshot whose last entry is `snapshot_end`.
    pub(super) async fn open(
        dir: &Path,
        node_id: i32,
        snapshot_end: Option<LogId>,
    ) -> io::Result<Self> {
        let mut log = Log::default();
        let file = LogFile::open(dir, |records| log.replay(&records).map_err(corrupt)).await?;
        log.vote = file.vote();

        // Check that the log belongs to this node and fits the snapshot.
        let id = file.id();
        if id.node_id != node_id {
            let message = format!("the log belongs to node {}, not {node_id}", id.node_id);
            return Err(io::Error::other(message));
        }
        if log.purged.next_index() > snapshot_end.next_index() {
            return Err(corrupt("the snapshot is missing, or older than the log"));
        }
        let snapshot_term = snapshot_end.map_or(0, |id| term_of(&id));
        let vote_term = log.vote.map_or(0, |vote| vote.leader_id.term);
        if snapshot_term > vote_term {
            return Err(corrupt("the snapshot is newer than the log's vote"));
        }
        let reaches_snapshot = snapshot_end.is_none_or(|end| {
            let mut at_end = log.range(end.index, end.index + 1);
            log.purged == Some(end) || at_end.any(|entry| entry.log_id == end)
        });

        let mut store = LogStore(Rc::new(Shared {
            id,
            log: RefCell::new(log),
            pending: RefCell::default(),
            wake_writer: Notify::new(),
            closing: Cell::new(false),
            election_until: Cell::new(now()),
            writing_since: Cell::new(None),
            writer: Cell::new(None),
        }));
        let writer = spawn("raft log", write_changes(store.0.clone(), file));
        store.0.writer.set(Some(writer));

        // If the log does not lead up to the snapshot, a crash interrupted the snapshot's
        // installation. Finish it by dropping all entries.
        if let Some(end) = snapshot_end
            && !reaches_snapshot
        {
            store.truncate(0);
            store.purge(end).await?;
        }
        Ok(store)
    }

    pub(crate) fn id(&self) -> MemberId {
        self.0.id
    }

    pub(crate) fn is_empty(&self) -> bool {
        let log = self.0.log.borrow();
        log.vote.is_none() && log.last().is_none()
    }

    /// Returns the size of the entries.
    pub(crate) fn bytes(&self) -> usize {
        self.0.log.borrow().bytes
    }

    /// Returns how long the write in progress has taken so far.
    pub(crate) fn write_delay(&self) -> Duration {
        let since = self.0.writing_since.get();
        since.map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Returns whether the last election may still be waiting for a disk: this member is syncing
    /// its vote, or did so within twice the time that the sync took. The other voters' disks are
    /// probably as slow.
    pub(crate) fn is_election_in_progress(&self) -> bool {
        now() < self.0.election_until.get()
    }

    /// Writes the pending changes and closes the file.
    pub(crate) async fn close(&self) {
        self.0.closing.set(true);
        self.0.wake_writer.notify_one();
        if let Some(writer) = self.0.writer.take() {
            // A panic has already been logged.
            writer.await.ok();
        }
    }

    /// Removes the entries from index `from` on. The caller must flush the change.
    fn truncate(&self, from: u64) {
        self.0.log.borrow_mut().truncate(from);
        let records = &mut self.0.pending.borrow_mut().records;
        records.u8(TRUNCATE);
        records.u64(from);
    }

    /// Calls `callback` once all changes so far are durable.
    fn flush(&self, callback: IOFlushed<Types>) {
        self.0.pending.borrow_mut().callbacks.push(callback);
        self.0.wake_writer.notify_one();
    }

    /// Waits until all changes so far are durable.
    async fn flushed(&self) -> io::Result<()> {
        let (sender, receiver) = Types::oneshot();
        self.flush(IOFlushed::signal(sender));
        receiver.await.map_err(io::Error::other)?
    }
}

/// Writes batches of changes until the log is closed. After a failure the file's state is unknown,
/// so every later change fails too.
async fn write_changes(shared: Rc<Shared>, mut file: LogFile) {
    let mut result = Ok(());
    loop {
        let batch = shared.pending.take();

        // Every change comes with a callback, so a batch without one is empty.
        if batch.callbacks.is_empty() {
            if shared.closing.get() {
                return file.close().await;
            }
            shared.wake_writer.notified().await;
            continue;
        }

        shared.writing_since.set(Some(now()));
        if result.is_ok() {
            let written = write_batch(&shared, &mut file, &batch).await;
            result = written.map_err(|error| error.to_string());
        }
        for callback in batch.callbacks {
            callback.io_completed(result.clone().map_err(io::Error::other));
        }

        file.reserve().await;
        shared.writing_since.set(None);
    }
}

/// Writes `batch` by appending it or by rewriting the file. The batch must include the latest
/// change when this future is first polled, because a rewrite takes the entries from memory.
async fn write_batch(shared: &Shared, file: &mut LogFile, batch: &Pending) -> io::Result<()> {
    let vote = shared.log.borrow().vote;
    if batch.rewrite {
        // If the disk is too full for a rewrite, fall back to appending.
        let frames = shared.log.borrow().frames();
        if file.rewrite(frames, vote).await? {
            return Ok(());
        }
    }
    file.append(batch.records.as_slice(), vote).await
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let log = self.0.log.borrow();
        let entries = log.range(start, u64::MAX);
        let entries = entries.take_while(|entry| range.contains(&entry.log_id.index));
        Ok(entries.cloned().collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let log = self.0.log.borrow();
        let mut bytes = 0;
        let batch = log.range(start, end).take_while(|entry| {
            let has_room = bytes < BATCH_BYTES;
            bytes += entry_bytes(entry);
            has_room
        });
        Ok(batch.cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.0.log.borrow().vote)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let log = self.0.log.borrow();
        Ok(LogState {
            last_purged_log_id: log.purged,
            last_log_id: log.last(),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.0.log.borrow_mut().vote = Some(*vote);

        // An election counts as in progress during the sync, and afterwards for twice as long as
        // the sync took.
        let began = now();
        let earlier = self.0.election_until.replace(began + ELECTION_WAIT_MAX);
        let flushed = self.flushed().await;
        let wait = (2 * began.elapsed()).min(ELECTION_WAIT_MAX);
        self.0.election_until.set(earlier.max(now() + wait));
        flushed
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry>,
    {
        for entry in entries {
            let records = &mut self.0.pending.borrow_mut().records;
            records.u8(APPEND);
            entry.encode(records);
            self.0.log.borrow_mut().push(entry);
        }
        self.flush(callback);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.truncate(last.next_index());
        self.flushed().await
    }

    /// Removes the entries up to `through`, without waiting for the disk, which would delay
    /// heartbeats. That is safe because openraft purges only what a durable snapshot covers, and
    /// [`LogStore::open`] copes with a lost purge.
    async fn purge(&mut self, through: LogId) -> io::Result<()> {
        self.0.log.borrow_mut().purge(through);
        {
            let mut pending = self.0.pending.borrow_mut();
            pending.records.u8(PURGE);
            through.encode(&mut pending.records);
            pending.rewrite = true;
        }
        self.flush(IOFlushed::noop());
        Ok(())
    }
}
