//! What every engine with a kernel does alike with an open file.

use std::io;
use std::os::fd::BorrowedFd;

use bytes::Bytes;
use rustix::fs::{FallocateFlags, FlockOperation};

use super::names;
use crate::buf::BLOCK_BYTES;

/// A file's descriptor, for the calls that no engine has a way of its own for.
pub(crate) struct Descriptor<'a>(pub(super) BorrowedFd<'a>);

impl Descriptor<'_> {
    pub(crate) fn try_lock(self) -> io::Result<bool> {
        match rustix::fs::flock(self.0, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(false),
            Err(errno) => Err(errno.into()),
        }
    }

    pub(crate) async fn size(self) -> io::Result<u64> {
        // Of an open file this is answered from memory.
        u64::try_from(rustix::fs::fstat(self.0)?.st_size).map_err(io::Error::other)
    }

    pub(crate) async fn truncate(self, len: u64) -> io::Result<()> {
        // Its own descriptor: when this future and the file are dropped before the blocking
        // thread comes to it, the number may belong to another file.
        let fd = self.0.try_clone_to_owned()?;
        names::off_loop(move || Ok(rustix::fs::ftruncate(fd, len)?)).await
    }

    pub(crate) async fn preallocate(self, len: u64) -> io::Result<()> {
        let (fd, flags) = (self.0.try_clone_to_owned()?, FallocateFlags::KEEP_SIZE);
        names::off_loop(move || Ok(rustix::fs::fallocate(fd, flags, 0, len)?)).await
    }
}

/// Reads `len` bytes at `pos`, or up to the file's end, by as many calls of `once` as that takes.
pub(super) async fn read_all(
    pos: u64,
    len: usize,
    once: impl AsyncFn(u64, usize) -> io::Result<Bytes>,
) -> io::Result<Bytes> {
    if let Some(home) = super::current_home() {
        home.free();
    }
    let mut whole = once(pos, len).await?;
    // Short at a block's end: the end of the file, or a read that the kernel split.
    while (1..len).contains(&whole.len()) && whole.len().is_multiple_of(BLOCK_BYTES) {
        let next = once(pos + whole.len() as u64, len - whole.len()).await?;
        if next.is_empty() {
            break;
        }
        whole = [whole, next].concat().into();
    }
    Ok(whole)
}

/// Whether all of the buffer was written. A direct write stops short when the disk is full within it.
pub(super) fn check_whole(written: usize, pos: u64, buf: &[u8]) -> io::Result<()> {
    if written == buf.len() {
        return Ok(());
    }
    let sentence = format!("{written} of {} bytes written at {pos}", buf.len());
    Err(io::Error::new(io::ErrorKind::StorageFull, sentence))
}
