//! The ring of a shard's WAL files: those in use, those ready for use, and those just freed. This
//! module does no I/O.
//!
//! The write-ahead log (WAL) asks [`Ring::allocate`] for the place of each *WAL batch* (one write),
//! and a background task asks [`Ring::prepare`] which file to create or recycle. An *LSN* is a byte
//! position in a shard's WAL. A *generation* is one run of the broker. The *disk reserve* is the
//! free disk space that the broker leaves unused.
//!
//! ```text
//!   create --> ready --allocate--> in use --free_oldest--> freed
//!                ^                                           |
//!                '--------------- new header ----------------'
//! ```
//!
//! A WAL batch never spans files. If it does not fit in the current file, the next ready file
//! becomes current; its header, with its start LSN, is already durable. Some files are reserved for
//! the writes needed to free a file, because a full ring could otherwise never be freed. See
//! [`crate::segment_flush`] for how a file is freed.
//!
//! The reserve is three files. One for relocations and one for the appends that a checkpoint waits
//! for are not enough, because appends can use up the rest of a partly used file. Relocations and
//! pending appends each take at most a quarter of a file, so freeing a file gains more space than
//! it uses.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Instant, now};

use super::file::WalFile;
use crate::config::{BLOCK, StorageConfig, WAL_FILES_MIN};
use crate::ids::TopicPartition;

/// WAL usage, as a percentage of the space available to appends, at which files start being freed.
pub(crate) const FREE_FROM_PERCENT: u64 = 50;
/// WAL usage percentage at which files are freed without pacing or yielding.
pub(crate) const URGENT_FROM_PERCENT: u64 = 75;

/// The location assigned to a WAL batch.
pub(crate) struct Placement {
    pub(crate) file: Rc<WalFile>,
    pub(crate) position: u64,
    pub(crate) lsn: u64,
}

/// Number of WAL files that appends may not use, because they are reserved for freeing WAL space.
/// Freeing a file itself writes to the WAL: it copies small unflushed ranges to the head of the
/// WAL, and it writes out the write queue for a checkpoint. Each of the two is limited to
/// 1/[`RESERVE_DIVISOR`] of a file, so freeing gains more space than it uses.
pub(crate) const RESERVED_FILES: usize = 3;

/// The purpose of a WAL batch, which determines the reserves that it may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Ordinary appends. They must leave [`RESERVED_FILES`] files unused, as well as half a file of
    /// already allocated space.
    Appends,
    /// Deletions, and the appends queued before them, when no new file may be created. They may use
    /// the half file that ordinary appends leave unused, except for an eighth of a file, which is
    /// kept for freeing WAL files.
    Deletions,
    /// Writes needed to free a file.
    Freeing,
}

/// The write queue, and the bytes copied forward when a WAL file is freed, are each limited to the
/// file size divided by this.
pub(crate) const RESERVE_DIVISOR: u64 = 4;

/// A shard's WAL files, and the position of the next batch.
pub(crate) struct Ring {
    /// Oldest first; the last is the current one.
    in_use: VecDeque<Rc<WalFile>>,
    /// Files with durable headers, in start LSN order.
    ready: VecDeque<Rc<WalFile>>,
    /// Files whose data is obsolete, and that await a new header.
    freed: Vec<Rc<WalFile>>,
    /// The freed file that is being recycled.
    recycling: Option<Rc<WalFile>>,
    /// The position of the next batch in the current file.
    position: u64,
    /// Whether the current file takes no more batches, so that it can be [erased](crate::erasure).
    is_current_closed: bool,
    /// Whether the oldest file was closed early. It will soon be the next ready file, so the ring
    /// need not grow.
    expects_freed_file: bool,
    /// The time up to which the deadlines of deleted records are due.
    erasure_horizon: Instant,
    /// The size of every file except the generation's first.
    pub(crate) file_bytes: u64,
    /// The total size of all files, including one that is being created.
    bytes: u64,
    bytes_max: u64,
    /// The sequence number of the next file to be created.
    next_seq: u64,
    /// The start LSN of the next file to be prepared.
    next_start_lsn: u64,
    /// Whether a file is being created or recycled.
    preparing: bool,
    /// Whether the disk reserve forbids new files.
    growth_stopped: bool,
    /// Whether creating a file failed for lack of disk space.
    growth_failed: bool,
}

/// The next action of the task that prepares WAL files.
pub(crate) enum Prepare {
    /// Zero the range `erased` of a freed file, and rewrite its header.
    Recycle {
        file: Rc<WalFile>,
        erased: Range<u64>,
        start_lsn: u64,
    },
    /// Create a new file.
    Create {
        seq: u64,
        bytes: u64,
        start_lsn: u64,
    },
    /// Remove a freed file that is smaller than the others.
    Remove(Rc<WalFile>),
    Nothing,
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ring")
            .field("in_use", &self.in_use)
            .field("ready", &self.ready)
            .field("freed", &self.freed)
            .field("position", &self.position)
            .field("bytes", &(self.bytes, self.bytes_max, self.file_bytes))
            .field("preparing", &self.preparing)
            .finish()
    }
}

impl Ring {
    pub(crate) fn new(config: &StorageConfig, first: Rc<WalFile>) -> Self {
        let file_bytes = config.wal_ring_file_bytes();
        Self {
            recycling: None,
            position: BLOCK,
            is_current_closed: false,
            expects_freed_file: false,
            erasure_horizon: now(),
            file_bytes,
            bytes: first.bytes,
            bytes_max: config
                .wal_bytes
                .max(first.bytes + WAL_FILES_MIN * file_bytes),
            next_seq: first.name.seq + 1,
            next_start_lsn: first.end_lsn(),
            in_use: VecDeque::from([first]),
            ready: VecDeque::new(),
            freed: Vec::new(),
            preparing: false,
            growth_stopped: false,
            growth_failed: false,
        }
    }

    pub(crate) fn current(&self) -> &Rc<WalFile> {
        self.in_use.back().expect("one file is always current")
    }

    /// Returns the write position in `file`, or the file's size if it is no longer current.
    pub(crate) fn position_in(&self, file: &Rc<WalFile>) -> u64 {
        if Rc::ptr_eq(file, self.current()) {
            self.position
        } else {
            file.bytes
        }
    }

    /// Returns whether the current file is the generation's first, which is smaller than the
    /// others.
    pub(crate) fn is_in_first_file(&self) -> bool {
        self.current().bytes < self.file_bytes
    }

    /// Returns the free bytes in the current file.
    fn left_in_current(&self) -> u64 {
        self.current().bytes - self.position
    }

    /// Returns the bytes that appends can use before they need the next file. They leave half a
    /// file in reserve.
    pub(crate) fn append_bytes_left_in_current(&self) -> u64 {
        let file_bytes = self.file_bytes.min(self.current().bytes);
        self.left_in_current().saturating_sub(file_bytes / 2)
    }

    /// Returns whether `len` bytes fit in the current file.
    pub(crate) fn fits_current(&self, len: u64) -> bool {
        !self.is_current_closed && self.position + len <= self.current().bytes
    }

    /// Returns whether `len` bytes fit in the current file but reach into the part that is not
    /// zero-filled yet.
    pub(crate) fn awaits_zero_fill(&self, len: u64) -> bool {
        self.fits_current(len) && !self.current().is_filled_upto(self.position + len)
    }

    /// Allocates `len` bytes. Returns `None` if the caller must wait for a file to be freed,
    /// prepared or zero-filled.
    pub(crate) fn allocate(&mut self, len: u64, purpose: Purpose) -> Option<Placement> {
        if !self.leaves_reserve(len, purpose) {
            return None;
        }

        // Move on to the next ready file if necessary.
        if !self.fits_current(len) {
            if self.ready.front().is_none_or(|next| next.capacity() < len) {
                self.expects_freed_file = false;
                return None;
            }
            let next = self
                .ready
                .pop_front()
                .expect("front element was just checked");
            self.current().contents.borrow_mut().finish(self.position);
            self.expects_freed_file = std::mem::take(&mut self.is_current_closed);
            self.in_use.push_back(next);
            self.position = BLOCK;
        }

        if self.awaits_zero_fill(len) {
            return None;
        }
        let position = self.position;
        self.position += len;
        let file = Rc::clone(self.current());
        let lsn = file.lsn_at(position);
        Some(Placement {
            file,
            position,
            lsn,
        })
    }

    /// Returns whether allocating `len` bytes leaves the reserves that `purpose` may not use.
    ///
    /// Appends must leave two reserves:
    ///
    /// - [`RESERVED_FILES`] spare files. While freeing has taken one of those files, appends wait,
    ///   even if that file has room. This does not apply while only one file is in use, because
    ///   there is nothing to free then.
    /// - Half a file of space that is already allocated on disk, so that deletions can be logged
    ///   after another process fills the disk.
    fn leaves_reserve(&self, len: u64, purpose: Purpose) -> bool {
        // The reserves scale with the current file, which is smaller if it is the first.
        let file_bytes = self.file_bytes.min(self.current().bytes);
        let unused_file_bytes = (self.ready.len() + self.freed.len()) as u64 * self.file_bytes;
        let left = self.left_in_current() + unused_file_bytes;

        // A batch almost as large as a file would need two files in order to leave the reserve, so
        // a large batch may use any existing space.
        let is_large = len > file_bytes / RESERVE_DIVISOR;
        let is_only_file = self.in_use.len() == 1;

        match purpose {
            Purpose::Freeing => true,
            // An eighth of a file is kept for freeing, unless there is no file to free.
            Purpose::Deletions => is_only_file || is_large || left >= len + file_bytes / 8,
            Purpose::Appends => {
                // A batch that does not fit takes one of the spare files itself.
                let files_needed = if self.fits_current(len) {
                    RESERVED_FILES
                } else {
                    RESERVED_FILES + 1
                };
                let leaves_files = is_only_file || self.spare() >= files_needed;
                let leaves_bytes = is_large || left >= len + file_bytes / 2;
                leaves_files && leaves_bytes
            }
        }
    }

    /// Returns the number of files that are available, or could be created, after the current one.
    pub(crate) fn spare(&self) -> usize {
        let growth = if self.growth_stopped {
            0
        } else {
            self.bytes_max - self.bytes
        };
        let creatable = usize::try_from(growth / self.file_bytes).unwrap_or(usize::MAX);
        let existing = self.ready.len() + self.freed.len() + usize::from(self.preparing);
        existing.saturating_add(creatable)
    }

    /// Returns whether appends can get another file only by freeing one. Otherwise an append that
    /// has no place merely waits for a file that is being prepared.
    pub(crate) fn is_full(&self) -> bool {
        self.in_use.len() > 1 && self.spare() <= RESERVED_FILES
    }

    /// Returns whether another file may be created.
    fn can_grow(&self) -> bool {
        // If the WAL has only one file, a second may be created from the disk reserve, because the
        // first could otherwise never be freed. That is pointless if the last attempt found the
        // disk really full.
        let is_only_file = self.in_use.len() == 1 && self.freed.is_empty();
        let may_use_disk_reserve = is_only_file && !self.growth_failed;
        let disk_has_room = !self.growth_stopped || may_use_disk_reserve;
        disk_has_room && self.bytes + self.file_bytes <= self.bytes_max
    }

    /// Returns whether a file should be created now.
    fn needs_new_file(&self) -> bool {
        let can_wait = self.expects_freed_file && self.position <= BLOCK + self.file_bytes / 8;
        self.ready.is_empty() && self.can_grow() && !can_wait
    }

    pub(crate) fn has_ready_file(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns the bytes in use, counting whole files and the used part of the current one.
    fn used_bytes(&self) -> u64 {
        let in_use: u64 = self.in_use.iter().map(|file| file.bytes).sum();
        in_use - self.left_in_current()
    }

    /// Returns the total bytes available to appends, which excludes the reserved files.
    fn append_bytes_max(&self) -> u64 {
        self.bytes_max - RESERVED_FILES as u64 * self.file_bytes
    }

    /// Returns the used percentage of the space available to appends. Basing it on that space lets
    /// freeing start before appends block.
    pub(crate) fn used_percent(&self) -> u64 {
        self.used_bytes() * 100 / self.append_bytes_max()
    }

    /// Returns the bytes that can be appended before a file must be freed.
    pub(crate) fn left_for_appends(&self) -> u64 {
        self.append_bytes_max().saturating_sub(self.used_bytes())
    }

    /// Returns the oldest file in use, unless it is the current one.
    pub(crate) fn oldest(&self) -> Option<Rc<WalFile>> {
        if self.in_use.len() > 1 {
            self.in_use.front().cloned()
        } else {
            None
        }
    }

    /// Returns the end LSN of the last allocated batch.
    pub(crate) fn end_lsn(&self) -> u64 {
        self.current().lsn_at(self.position)
    }

    /// Returns the LSN at which replay starts: the start of the oldest file in use.
    pub(crate) fn replay_lsn(&self) -> u64 {
        self.in_use.front().map_or(0, |file| file.start_lsn.get())
    }

    /// Returns the LSN at which replay will start once the oldest file is freed.
    pub(crate) fn replay_lsn_without_oldest(&self) -> u64 {
        let second_oldest = mutant::mutate(Mutant::WalFreedTooEarly, 1, |index| index + 1);
        self.in_use
            .get(second_oldest)
            .map_or_else(|| self.replay_lsn(), |file| file.start_lsn.get())
    }

    /// Frees the oldest file. All its data must be durable elsewhere.
    pub(crate) fn free_oldest(&mut self) {
        assert!(self.in_use.len() > 1, "the current file is never freed");
        let file = self.in_use.pop_front().expect("length was asserted above");
        self.freed.push(file);
        self.expects_freed_file = false;
    }

    pub(crate) fn set_growth_stopped(&mut self, stopped: bool) {
        self.growth_stopped = stopped;
        self.growth_failed = false;
    }

    pub(crate) fn is_growth_stopped(&self) -> bool {
        self.growth_stopped
    }

    /// Records that the disk had no space for the file that [`Self::prepare`] requested. No file is
    /// created until free space is sampled again.
    pub(crate) fn on_prepare_failed(&mut self) {
        assert!(self.preparing, "one file is prepared at a time");
        self.preparing = false;
        self.bytes -= self.file_bytes;
        self.growth_stopped = true;
        self.growth_failed = true;
    }

    /// Returns whether [`Self::prepare`] has work to do.
    pub(crate) fn needs_preallocation(&self) -> bool {
        !self.preparing && (self.needs_new_file() || !self.freed.is_empty())
    }

    /// Returns the next action needed to keep one file ready and to recycle freed files promptly,
    /// and counts it as begun. The caller must carry it out. It reports the end of a creation or a
    /// recycling to [`Self::prepared`], or a full disk to [`Self::on_prepare_failed`].
    pub(crate) fn prepare(&mut self) -> Prepare {
        if self.preparing {
            return Prepare::Nothing;
        }

        // The generation's small first file is removed instead of recycled.
        if let Some(index) = self
            .freed
            .iter()
            .position(|file| file.bytes < self.file_bytes)
        {
            let file = self.freed.swap_remove(index);
            self.bytes -= file.bytes;
            return Prepare::Remove(file);
        }

        if let Some(file) = self.freed.pop() {
            self.preparing = true;
            self.recycling = Some(Rc::clone(&file));
            let erased = file.contents.borrow_mut().recycle(self.erasure_horizon);
            return Prepare::Recycle {
                file,
                erased,
                start_lsn: self.next_start_lsn,
            };
        }

        if self.needs_new_file() {
            self.preparing = true;
            self.bytes += self.file_bytes;
            self.next_seq += 1;
            return Prepare::Create {
                seq: self.next_seq - 1,
                bytes: self.file_bytes,
                start_lsn: self.next_start_lsn,
            };
        }
        Prepare::Nothing
    }

    /// Records that the file that [`Self::prepare`] requested has a durable header.
    pub(crate) fn prepared(&mut self, file: Rc<WalFile>) {
        assert_eq!(
            file.start_lsn.get(),
            self.next_start_lsn,
            "one file is prepared at a time"
        );
        self.next_start_lsn = file.end_lsn();
        self.preparing = false;
        self.recycling = None;
        self.ready.push_back(file);
    }

    pub(crate) fn check_invariants(&self) {
        assert!(!self.in_use.is_empty());
        let mut lsn = None;
        for file in self.in_use.iter().chain(&self.ready) {
            assert!(
                lsn.is_none_or(|lsn| lsn == file.start_lsn.get()),
                "WAL files must cover contiguous LSN ranges"
            );
            lsn = Some(file.end_lsn());
        }
        assert!(self.position >= BLOCK && self.position <= self.current().bytes);
        assert!(self.bytes <= self.bytes_max);
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = &Rc<WalFile>> {
        self.in_use.iter().chain(&self.ready).chain(&self.freed)
    }
}

/// The [erasure](crate::erasure) of deleted records.
impl Ring {
    /// Marks the files that have records of `tp` below `end_offset`.
    pub(crate) fn mark_deleted(&self, tp: TopicPartition, end_offset: i64, deadline: Instant) {
        for file in self.files().chain(&self.recycling) {
            let mut contents = file.contents.borrow_mut();
            contents.mark_deleted(tp, end_offset, deadline);
        }
    }

    pub(crate) fn has_deleted_records(&self) -> bool {
        let mut files = self.files().chain(&self.recycling);
        files.any(|file| file.contents.borrow().has_deleted_records())
    }

    pub(crate) fn advance_erasure_horizon(&mut self, horizon: Instant) {
        self.erasure_horizon = self.erasure_horizon.max(horizon);
    }

    /// Returns whether a file that is not freed yet is due. A ready file may become current at any
    /// moment, so it too is erased only after it has been used and freed.
    pub(crate) fn is_erasure_due(&self) -> bool {
        let mut files = self.in_use.iter().chain(&self.ready);
        files.any(|file| file.contents.borrow().is_due(self.erasure_horizon))
    }

    /// Closes the current file, if it is the only one in use and appends can continue in another.
    /// Returns whether this call has closed it.
    pub(crate) fn close_current(&mut self) -> bool {
        // Without growth, the reserve may block appends while two files are in use.
        let can_move_on = self.in_use.len() == 1 && self.has_ready_file() && !self.growth_stopped;
        if !can_move_on || self.is_current_closed {
            return false;
        }
        self.is_current_closed = true;
        true
    }

    pub(crate) fn is_current_closed(&self) -> bool {
        self.is_current_closed
    }
}
