//! File operations shared by all non-simulated engines (I/O backends).
//!
//! Each engine has its own reads, writes and syncs. It uses [`Descriptor`] for the remaining calls,
//! and the functions here to handle short reads and writes. Calls that may block run on the shard's
//! helper thread.

use std::io;
use std::os::fd::BorrowedFd;

use bytes::Bytes;
use rustix::fs::{FallocateFlags, FlockOperation};

use super::{dsync, fs_ops};
use crate::buf::BLOCK_BYTES;

/// A file descriptor, for the calls that are the same in every engine.
pub(crate) struct Descriptor<'a>(pub(super) BorrowedFd<'a>);

impl Descriptor<'_> {
    pub(crate) fn try_lock(self) -> io::Result<bool> {
        match rustix::fs::flock(self.0, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(false),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Takes the shared lock, or converts this descriptor's exclusive lock to a shared one.
    pub(super) fn lock_shared(self) -> io::Result<()> {
        Ok(rustix::fs::flock(
            self.0,
            FlockOperation::NonBlockingLockShared,
        )?)
    }

    /// Returns whether a DSYNC overwrite of the file is a single operation of its device.
    pub(crate) async fn has_fast_dsync(self) -> io::Result<bool> {
        dsync::is_single_operation(self.0).await
    }

    pub(crate) async fn size(self) -> io::Result<u64> {
        // `fstat` on an open file is served from memory, so it does not block.
        u64::try_from(rustix::fs::fstat(self.0)?.st_size).map_err(io::Error::other)
    }

    pub(crate) async fn truncate(self, len: u64) -> io::Result<()> {
        // Duplicate the descriptor. If this future and the file are dropped before the blocking
        // thread runs the call, the original number may already refer to another file.
        let fd = self.0.try_clone_to_owned()?;
        fs_ops::run_blocking(move || Ok(rustix::fs::ftruncate(fd, len)?)).await
    }

    pub(crate) async fn preallocate(self, len: u64) -> io::Result<()> {
        let fd = self.0.try_clone_to_owned()?;
        let flags = FallocateFlags::KEEP_SIZE;
        fs_ops::run_blocking(move || Ok(rustix::fs::fallocate(fd, flags, 0, len)?)).await
    }
}

/// Reads `len` bytes at `pos`, or up to the end of the file, calling `read_once` as often as
/// needed.
pub(super) async fn read_all(
    pos: u64,
    len: usize,
    read_once: impl AsyncFn(u64, usize) -> io::Result<Bytes>,
) -> io::Result<Bytes> {
    // First free the buffers that other threads have handed back to this shard.
    if let Some(free_list) = super::current_free_list() {
        free_list.free();
    }

    let mut whole = read_once(pos, len).await?;
    // Continue after a short read that ends on a block boundary, because the kernel may have split
    // the read. If the next read is empty, the file ends there. Any other short read has reached
    // the end of the file.
    while (1..len).contains(&whole.len()) && whole.len().is_multiple_of(BLOCK_BYTES) {
        let next = read_once(pos + whole.len() as u64, len - whole.len()).await?;
        if next.is_empty() {
            break;
        }
        whole = [whole, next].concat().into();
    }
    Ok(whole)
}

/// Checks that the whole buffer was written. A direct write is short if the disk fills up during
/// it.
pub(super) fn check_full_write(written: usize, pos: u64, buf: &[u8]) -> io::Result<()> {
    if written == buf.len() {
        return Ok(());
    }
    let message = format!(
        "short write: {written} of {} bytes written at position {pos}",
        buf.len()
    );
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}
