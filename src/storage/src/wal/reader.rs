//! Reads a write-ahead log (WAL) file of a previous *generation* (broker run) during recovery.
//!
//! Recovery asks for one header or batch at a time, by *LSN*: the byte position in the shard's
//! whole WAL. [`OldFile`] converts that to a file position, and serves it from a *window* of about
//! 1 MiB that it reads at once. If a window cannot be read, it reads only the requested blocks, so
//! that one bad block does not hide its neighbours.
#![deny(clippy::indexing_slicing)]

use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;
use tailwater_shards::{BLOCK_BYTES, File, IoClass, SharedBuf};

use super::file::WalName;
use super::format::{DecodedHeader, WAL_BATCH_HEADER_BYTES, WalBatchHeader};
use crate::config::BLOCK;
use crate::read_retry::ReadRetry;

/// Minimum size of a read, unless the file ends earlier.
const WINDOW_BYTES: u64 = 1 << 20;

/// An open WAL file of a previous generation.
pub(crate) struct OldFile {
    pub(crate) name: WalName,
    pub(crate) path: PathBuf,
    pub(crate) start_lsn: u64,
    /// File size according to the header. The actual file may be shorter.
    pub(crate) bytes: u64,
    /// The lesser of `bytes` and the actual file size. Nothing beyond it is read.
    readable_bytes: u64,
    pub(crate) file: File,
    /// Why the header is invalid, if it is. The LSN range was then derived from the first batch.
    pub(crate) header_corruption: Option<&'static str>,
    /// The file position and the bytes of the last read.
    window: Option<(u64, Bytes)>,
    /// The last window that could not be read. Reading ahead from within it would meet the same
    /// block again.
    failed_window: Range<u64>,
    read_retry: ReadRetry,
}

impl OldFile {
    /// Creates a reader. `bytes` must exceed one block, and the end LSN must not overflow. `size`
    /// is the actual file size.
    pub(crate) fn new(
        name: WalName,
        path: PathBuf,
        start_lsn: u64,
        bytes: u64,
        size: u64,
        file: File,
    ) -> Self {
        Self {
            name,
            path,
            start_lsn,
            bytes,
            readable_bytes: bytes.min(size),
            file,
            header_corruption: None,
            window: None,
            failed_window: 0..0,
            read_retry: ReadRetry::default(),
        }
    }

    /// Writes blocks that the previous process had copied to its crash-surviving staging buffer,
    /// but not yet to this file.
    pub(crate) async fn write(&mut self, position: u64, blocks: &SharedBuf) -> std::io::Result<()> {
        self.window = None;
        self.file
            .write(IoClass::Maintenance, position, blocks)
            .await
    }

    pub(crate) fn end_lsn(&self) -> u64 {
        self.start_lsn + (self.bytes - BLOCK)
    }

    /// Returns the LSN at which the search for batches stops. It is based on the actual size,
    /// because a header may declare an impossibly large file.
    pub(crate) fn search_end(&self) -> u64 {
        self.start_lsn + self.readable_bytes.saturating_sub(BLOCK)
    }

    pub(crate) fn position_of(&self, lsn: u64) -> u64 {
        lsn - self.start_lsn + BLOCK
    }

    pub(crate) fn covers(&self, lsn: u64) -> bool {
        (self.start_lsn..self.end_lsn()).contains(&lsn)
    }

    /// Reads `len` bytes at an aligned position. Returns `None` if they are unreadable or past the
    /// end of the file.
    pub(crate) async fn at(&mut self, position: u64, len: usize) -> Option<Bytes> {
        // Serve the read from the window if possible.
        if let Some((begin, bytes)) = &self.window
            && let Some(from) = position.checked_sub(*begin)
        {
            let from = usize::try_from(from).ok()?;
            if from.checked_add(len)? <= bytes.len() {
                return Some(bytes.slice(from..from + len));
            }
        }

        // Otherwise read a new window, which starts at the position.
        let rest = self.readable_bytes.checked_sub(position)?;
        if rest < len as u64 {
            return None;
        }
        let window_len = WINDOW_BYTES.max(len as u64).min(rest);
        let window_len = usize::try_from(window_len)
            .ok()?
            .next_multiple_of(BLOCK_BYTES);
        if !self.failed_window.contains(&position) {
            if let Ok(bytes) = self
                .file
                .read(IoClass::Maintenance, position, window_len)
                .await
            {
                self.window = Some((position, bytes.clone()));
                return (bytes.len() >= len).then(|| bytes.slice(..len));
            }
            self.failed_window = position..position + window_len as u64;
        }

        // Some block in the window is unreadable. Retry with only the requested blocks.
        let exact = len.next_multiple_of(BLOCK_BYTES);
        let read = self
            .read_retry
            .read(&self.file, &self.path, position, exact);
        let bytes = read.await.ok()?;
        (bytes.len() >= len).then(|| bytes.slice(..len))
    }

    /// Returns the batch header at `lsn` with its checksum, or `None` if it is invalid or stale.
    pub(crate) async fn header_at(&mut self, lsn: u64) -> Option<DecodedHeader> {
        let block = self
            .at(self.position_of(lsn), WAL_BATCH_HEADER_BYTES)
            .await?;
        let decoded = WalBatchHeader::decode(&block)?;
        let header = &decoded.header;

        // A recycled file still has valid batches from its earlier use, but their LSNs do not match
        // their positions.
        let belongs_here = header.lsn == lsn
            && header.generation == self.name.generation
            && header.shard == self.name.shard;
        if !belongs_here {
            return None;
        }

        // A batch never spans files, and its header refers only to earlier batches.
        let is_plausible = header.end_lsn() <= self.end_lsn()
            && header.prev_lsn <= lsn
            && header.durable_lsn <= lsn;
        is_plausible.then_some(decoded)
    }

    /// Returns whether no batch was written at `lsn`: the block is all zeros, or has a valid header
    /// left by an earlier use of the file. An unreadable block is not considered unused.
    pub(crate) async fn is_unused(&mut self, lsn: u64) -> bool {
        let block = self.at(self.position_of(lsn), BLOCK_BYTES).await;
        block.is_some_and(|block| {
            block.iter().all(|byte| *byte == 0) || WalBatchHeader::decode(&block).is_some()
        })
    }

    /// Reads the whole batch for a header.
    pub(crate) async fn wal_batch(&mut self, header: &WalBatchHeader) -> Option<Bytes> {
        let len = usize::try_from(header.length).ok()?;
        self.at(self.position_of(header.lsn), len).await
    }
}
