//! A single WAL file: its name, its header block, and the set of logs with entries in it.
//!
//! The write-ahead log (WAL) of a shard is a sequence of such files, and an *LSN* is a byte
//! position in that sequence. Each run of the broker (*generation*) creates its own files.
//!
//! The header gives the LSN of the block that follows it, and LSNs grow with the file position from
//! there. A new file is zero-filled before use, so that a WAL write never has to allocate blocks.
//! Zero-filling is a paced background write, and a `WriteDemand` says how fast it must proceed. A
//! freed file is recycled by [writing a new header](WalFile::write_header) only, unless it has
//! deleted records to [erase](WalFile::erase).
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{
    BLOCK_BYTES, DmaBuf, DsyncFile, File, IoClass, OpenOptions, SharedBuf, WriteDemand, WriteStep,
    dir,
};
use uuid::Uuid;

use super::contents::FileContents;
use crate::config::BLOCK;
use crate::error::StorageError;
use crate::file_header::{FileHeader, FileKind};
use crate::ids::{Generation, TopicPartition};

/// Bit in a WAL file's sequence number that marks the file as a copy. Recovery makes such a copy of
/// the end of a WAL that may never have been fsynced. No broker run creates enough files for an
/// ordinary sequence number to reach this bit.
const COPY: u64 = 1 << 32;

/// The parsed name of a WAL file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WalName {
    pub(crate) generation: Generation,
    pub(crate) shard: u16,
    /// The file's number among the files that the shard has created in this generation.
    pub(crate) seq: u64,
}

impl WalName {
    pub(crate) fn file_name(&self) -> String {
        format!(
            "{:010}-{:05}-{:010}.wal",
            self.generation.0, self.shard, self.seq
        )
    }

    /// Returns the name of the file to which recovery copies this file's unsynced tail.
    pub(crate) fn copy(&self) -> Self {
        Self {
            seq: self.seq | COPY,
            ..*self
        }
    }

    pub(crate) fn is_copy(&self) -> bool {
        self.seq & COPY != 0
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.strip_suffix(".wal")?.split('-');
        let generation = Generation(parts.next()?.parse().ok()?);
        let shard = parts.next()?.parse().ok()?;
        let seq = parts.next()?.parse().ok()?;
        let parsed = Self {
            generation,
            shard,
            seq,
        };
        (parts.next().is_none() && parsed.file_name() == name).then_some(parsed)
    }
}

/// The WAL-specific fields of a file header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WalFileHeader {
    pub(crate) shard: u16,
    pub(crate) seq: u64,
    /// The LSN of the first block after the header.
    pub(crate) start_lsn: u64,
    /// The size of the file, including the header block.
    pub(crate) bytes: u64,
}

impl WalFileHeader {
    pub(crate) fn encode(&self, cluster_id: Uuid, generation: Generation) -> DmaBuf {
        let mut body = Writer::default();
        body.u16(self.shard);
        body.u64(self.seq);
        body.u64(self.start_lsn);
        body.u64(self.bytes);
        FileHeader {
            kind: FileKind::Wal,
            cluster_id,
            generation,
            body: body.into_vec(),
        }
        .encode()
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let mut r = Reader::new(body);
        Some(Self {
            shard: r.u16().ok()?,
            seq: r.u62().ok()?,
            start_lsn: r.u62().ok()?,
            bytes: r.u62().ok()?,
        })
    }
}

/// A WAL file that is being written, ready for use, or read-only.
pub(crate) struct WalFile {
    pub(crate) name: WalName,
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
    pub(crate) start_lsn: Cell<u64>,
    /// End of the zero-filled range. No WAL batch may be placed beyond it while the rest is being
    /// filled.
    filled: Cell<u64>,
    /// End of the range whose zeros have been fsynced. Only that range may get DSYNC writes.
    synced: Cell<u64>,
    file: RefCell<Option<File>>,
    /// The handle for DSYNC writes, if the file is being written and its device suits them.
    dsync: RefCell<Option<DsyncFile>>,
    pub(super) contents: RefCell<FileContents>,
    /// All metadata entries in this file have numbers below this.
    pub(crate) metadata_end: Cell<u64>,
    /// Cache of the most recently read blocks, used only for the read-only files of previous
    /// generations. Moving the records out of such a file may read ten thousand small adjacent
    /// ranges in sequence.
    window: Option<RefCell<Window>>,
}

/// A cached range of blocks and its file position.
#[derive(Default)]
struct Window {
    begin: u64,
    bytes: Bytes,
}

impl Window {
    fn get(&self, position: u64, len: usize) -> Option<&[u8]> {
        let from = usize_of(position.checked_sub(self.begin)?);
        self.bytes.get(from..from.checked_add(len)?)
    }
}

impl std::fmt::Debug for WalFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.name.file_name(), self.start_lsn.get())
    }
}

/// Size of a [`Window`].
const WINDOW_BYTES: usize = 64 << 10;

/// The part of a new file that is zero-filled before it is used.
pub(crate) enum Fill<'a> {
    /// Zero-fill the whole file. The callback returns the demand, given the number of bytes
    /// remaining.
    Whole(&'a dyn Fn(u64) -> WriteDemand),
    /// Zero-fill only the first eighth, if the file system can preallocate the rest.
    /// [`WalFile::fill_next`] fills the rest later, so that startup need not wait.
    Prefix,
}

impl WalFile {
    /// Creates, locks and zero-fills a WAL file, and makes its header and directory entry durable.
    pub(crate) async fn create(
        dir_path: &Path,
        name: WalName,
        cluster_id: Uuid,
        bytes: u64,
        fill: Fill<'_>,
        start_lsn: u64,
    ) -> Result<Rc<Self>, StorageError> {
        assert!(
            bytes.is_multiple_of(BLOCK) && bytes >= 2 * BLOCK,
            "a WAL file must be block-aligned and at least two blocks long"
        );
        let (fill_bytes, demand): (_, &dyn Fn(u64) -> WriteDemand) = match fill {
            Fill::Whole(demand) => (bytes, demand),
            Fill::Prefix => {
                let prefix_bytes = (bytes / 8).next_multiple_of(BLOCK).max(2 * BLOCK);
                (prefix_bytes, &|_| WriteDemand::URGENT)
            }
        };

        let path = dir_path.join(name.file_name());
        let file = File::open(&path, OpenOptions::CREATE)
            .await
            .map_err(StorageError::io("cannot create", &path))?;
        let locked = file
            .try_lock()
            .map_err(StorageError::io("cannot lock", &path))?;
        if !locked {
            return Err(StorageError::Locked { path });
        }

        let filled = match fill_prefix(&file, bytes, fill_bytes, demand).await {
            Ok(filled) => filled,
            Err(error) => {
                file.close().await;
                // Free the partial file's disk space. If that fails too, the next recovery treats
                // it as a file that was being created.
                drop(dir::remove_file(&path).await);
                return Err(StorageError::io("cannot zero-fill", &path)(error));
            }
        };

        let wal_file = Rc::new(Self {
            name,
            bytes,
            start_lsn: Cell::new(start_lsn),
            filled: Cell::new(filled),
            synced: Cell::new(filled),
            dsync: RefCell::new(open_dsync_if_faster(&file, &path).await),
            file: RefCell::new(Some(file)),
            path,
            contents: RefCell::default(),
            metadata_end: Cell::new(0),
            window: None,
        });

        // Make the zeros and the header durable, and then the directory entry.
        if let Err(error) = wal_file.write_header(cluster_id, start_lsn).await {
            wal_file.remove_incomplete(dir_path).await?;
            return Err(error);
        }
        if mutant::is_injected(Mutant::WalDirectoryNotSynced) {
            return Ok(wal_file);
        }
        dir::sync(dir_path)
            .await
            .map_err(StorageError::unsynced(dir_path))?;
        Ok(wal_file)
    }

    /// Returns whether the file is zero-filled, and so writable, up to `position`.
    pub(crate) fn is_filled_upto(&self, position: u64) -> bool {
        if mutant::is_injected(Mutant::WalFilledOver) {
            return true;
        }
        position <= self.filled.get()
    }

    /// Zero-fills the next range that [`Fill::Prefix`] left out, paced by the WAL's write
    /// `position`. Returns `None` when the file is completely filled. The caller takes the pause
    /// in the returned step, so that it can first let the WAL use the range.
    pub(crate) async fn fill_next(&self, position: u64) -> Result<Option<WriteStep>, StorageError> {
        let from = self.filled.get();
        if from == self.bytes {
            return Ok(None);
        }

        let file = self.handle();

        // The closer the WAL's writes are to the end of the filled range, the faster the filling
        // must go.
        let demand = WriteDemand::for_backlog(0, from.saturating_sub(position));
        let step = file.write_step(demand, self.bytes - from);
        let upto = self.bytes.min(from + step.bytes);
        fill_with_zeros(&file, from..upto, &|_| demand)
            .await
            .map_err(StorageError::io("cannot zero-fill", &self.path))?;
        self.filled.set(upto);
        Ok(Some(step))
    }

    /// Fsyncs the zeros that [`Self::fill_next`] has written, if DSYNC writes can then use them.
    pub(crate) async fn sync_zeros(&self) -> Result<(), StorageError> {
        let filled = self.filled.get();
        if !self.has_dsync() || self.synced.get() == filled {
            return Ok(());
        }

        if !mutant::is_injected(Mutant::DsyncOverUnsyncedZeros) {
            let synced = self.handle().sync(IoClass::Maintenance).await;
            synced.map_err(StorageError::io("cannot sync", &self.path))?;
        }
        self.synced.set(filled);
        Ok(())
    }

    /// Returns whether the file's device gets DSYNC writes.
    pub(crate) fn has_dsync(&self) -> bool {
        self.dsync.borrow().is_some()
    }

    /// Returns the handle for a DSYNC write that ends at `end_position`, if one is possible there.
    pub(crate) fn dsync_upto(&self, end_position: u64) -> Option<DsyncFile> {
        if end_position > self.synced.get() {
            return None;
        }
        self.dsync.borrow().clone()
    }

    /// Durably removes a file whose header write failed. The header may have reached the disk
    /// anyway, and its LSN range is reassigned to the next file; if recovery found both, it would
    /// look for batches in the wrong one. A failure here is therefore fatal and never treated as a
    /// full disk.
    async fn remove_incomplete(&self, dir_path: &Path) -> Result<(), StorageError> {
        self.close().await;
        dir::remove_file(&self.path)
            .await
            .map_err(StorageError::removal_failed(&self.path))?;
        dir::sync(dir_path)
            .await
            .map_err(StorageError::unsynced(dir_path))
    }

    /// Creates a handle for a previous generation's file, which is opened on the first read.
    pub(crate) fn old(dir_path: &Path, name: WalName, bytes: u64, start_lsn: u64) -> Rc<Self> {
        Rc::new(Self {
            name,
            path: dir_path.join(name.file_name()),
            bytes,
            start_lsn: Cell::new(start_lsn),
            filled: Cell::new(bytes),
            synced: Cell::new(0),
            file: RefCell::new(None),
            dsync: RefCell::new(None),
            contents: RefCell::default(),
            metadata_end: Cell::new(0),
            window: Some(RefCell::default()),
        })
    }

    /// Durably overwrites a range of a freed file with zeros. The old header must still be in
    /// place, so that recovery ignores whatever a crash leaves of the range.
    pub(super) async fn erase(
        &self,
        range: Range<u64>,
        demand: &dyn Fn(u64) -> WriteDemand,
    ) -> Result<(), StorageError> {
        let file = self.handle();
        fill_with_zeros(&file, range, demand)
            .await
            .map_err(StorageError::io("cannot zero-fill", &self.path))?;
        let synced = file.sync(IoClass::Maintenance).await;
        synced.map_err(StorageError::io("cannot sync", &self.path))
    }

    /// Durably assigns the file a new start LSN. Stale batches in it become invalid, because their
    /// LSNs no longer match their positions.
    pub(crate) async fn write_header(
        &self,
        cluster_id: Uuid,
        start_lsn: u64,
    ) -> Result<(), StorageError> {
        let header = WalFileHeader {
            shard: self.name.shard,
            seq: self.name.seq,
            start_lsn,
            bytes: self.bytes,
        };
        let block = header.encode(cluster_id, self.name.generation).freeze();
        let file = self.handle();
        let written = if mutant::is_injected(Mutant::WalHeaderNotSynced) {
            file.write(IoClass::Maintenance, 0, &block).await
        } else {
            file.write_durable(IoClass::Maintenance, 0, &block).await
        };
        written.map_err(StorageError::io("cannot write the header of", &self.path))?;

        self.start_lsn.set(start_lsn);
        self.metadata_end.set(0);
        Ok(())
    }

    /// Returns the open file.
    pub(crate) fn handle(&self) -> File {
        self.file
            .borrow()
            .clone()
            .expect("current-generation WAL files stay open while in use")
    }

    /// Returns the number of LSNs that the file covers.
    pub(crate) fn capacity(&self) -> u64 {
        self.bytes - BLOCK
    }

    pub(crate) fn end_lsn(&self) -> u64 {
        self.start_lsn.get() + self.capacity()
    }

    pub(crate) fn lsn_at(&self, position: u64) -> u64 {
        self.start_lsn.get() + position - BLOCK
    }

    /// Records that the log has an entry in this file. See [`FileContents::add`].
    pub(super) fn record_entry_of(&self, tp: TopicPartition, first_offset: i64) {
        self.contents.borrow_mut().add(tp, first_offset);
    }

    /// Returns the logs with entries in this file, sorted by ID.
    pub(crate) fn logs_with_entries(&self) -> Vec<TopicPartition> {
        self.contents.borrow().logs()
    }

    /// Reads `len` bytes at `position`, neither of which need be aligned.
    pub(crate) async fn read(
        &self,
        class: IoClass,
        position: u64,
        len: usize,
    ) -> std::io::Result<Bytes> {
        let open = self.file.borrow().clone();
        let file = match open {
            Some(file) => file,
            None => {
                let file = File::open(&self.path, OpenOptions::READ).await?;
                *self.file.borrow_mut() = Some(file.clone());
                file
            }
        };

        // Only small reads from a previous generation's file go through the window.
        let window = match &self.window {
            Some(window) if len < WINDOW_BYTES / 2 => window,
            _ => return read_unaligned(&file, class, position, len).await,
        };
        if let Some(found) = window.borrow().get(position, len) {
            return Ok(Bytes::copy_from_slice(found));
        }

        // Move the window to the requested position.
        let begin = position - position % BLOCK;
        // If that fails, the unreadable block may be outside the requested range, so retry with
        // just that range.
        let Ok(bytes) = file.read(class, begin, WINDOW_BYTES).await else {
            return read_unaligned(&file, class, position, len).await;
        };
        let read = Window { begin, bytes };
        let found = read.get(position, len).map(Bytes::copy_from_slice);
        *window.borrow_mut() = read;
        found.ok_or_else(|| std::io::ErrorKind::UnexpectedEof.into())
    }

    /// Closes the descriptors of a file that is no longer used.
    pub(crate) async fn close(&self) {
        let file = self.file.borrow_mut().take();
        let dsync = self.dsync.borrow_mut().take();
        if let Some(dsync) = dsync {
            dsync.close().await;
        }
        if let Some(file) = file {
            file.close().await;
        }
    }
}

/// Returns a handle for DSYNC writes to a locked WAL file, if they are faster than a write and an
/// fsync. The WAL works without the handle, so a failure is only logged.
async fn open_dsync_if_faster(file: &File, path: &Path) -> Option<DsyncFile> {
    let opened = match file.has_fast_dsync().await {
        Ok(true) => file.open_dsync().await,
        Ok(false) => return None,
        Err(error) => Err(error),
    };
    if let Err(error) = &opened {
        let path = path.display();
        tracing::warn!(%error, %path, "cannot use DSYNC writes for a WAL file; using fdatasync");
    }
    opened.ok()
}

/// Zero-fills the first `prefix_bytes` of a new file and preallocates the rest, which then reads as
/// zeros. Fills the whole file if preallocation fails, unless the disk is full. Returns the bytes
/// filled.
async fn fill_prefix(
    file: &File,
    file_bytes: u64,
    prefix_bytes: u64,
    demand: &dyn Fn(u64) -> WriteDemand,
) -> std::io::Result<u64> {
    let mut filled = file_bytes;
    if prefix_bytes < file_bytes {
        match file.preallocate(file_bytes).await {
            Ok(()) => {
                file.truncate(file_bytes).await?;
                filled = prefix_bytes;
            }
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => return Err(error),
            Err(_) => {}
        }
    }
    fill_with_zeros(file, 0..filled, demand).await?;
    Ok(filled)
}

/// Writes zeros to a range of the file in paced steps. The zeros are stored as they are, even in an
/// encrypted directory.
async fn fill_with_zeros(
    file: &File,
    range: Range<u64>,
    demand: &dyn Fn(u64) -> WriteDemand,
) -> std::io::Result<()> {
    let file = file.unencrypted();
    let mut zeros: Option<SharedBuf> = None;
    let mut at = range.start;
    while at < range.end {
        let left = range.end - at;
        let step = file.write_step(demand(left), left);
        let len = usize_of(left.min(step.bytes));

        // Reuse the buffer while the step size stays the same.
        if zeros.as_ref().is_some_and(|zeros| zeros.len() != len) {
            zeros = None;
        }
        let zeros = zeros.get_or_insert_with(|| DmaBuf::zeroed(len).freeze());

        if at > range.start {
            step.pause().await;
        }
        file.write(IoClass::Maintenance, at, zeros).await?;
        at += len as u64;
    }
    Ok(())
}

/// Reads an unaligned range with direct I/O by reading the enclosing blocks. If the range is less
/// than half the size of those blocks, it is copied, because a slice would keep the whole buffer
/// alive. Ten thousand small reads once retained 100 MB of unaccounted memory that way.
pub(crate) async fn read_unaligned(
    file: &File,
    class: IoClass,
    position: u64,
    len: usize,
) -> std::io::Result<Bytes> {
    let begin = position - position % BLOCK;
    let skip = usize_of(position - begin);
    let bytes = file
        .read(class, begin, (skip + len).next_multiple_of(BLOCK_BYTES))
        .await?;
    let Some(wanted) = bytes.get(skip..skip + len) else {
        return Err(std::io::ErrorKind::UnexpectedEof.into());
    };
    if len < bytes.len() / 2 {
        return Ok(Bytes::copy_from_slice(wanted));
    }
    Ok(bytes.slice(skip..skip + len))
}

pub(crate) fn usize_of(bytes: u64) -> usize {
    usize::try_from(bytes).expect("usize is 64 bits wide")
}
