//! O_DIRECT files on Tailwater's own (*native*) executor. The public `File` forwards to this type
//! on the `uring` and `epoll` engines.
//!
//! Each method builds an [`Op`], which owns the buffer and a reference to the descriptor while the
//! kernel uses them, and awaits it through [`run`]. Calls without an asynchronous form use the
//! *blocking thread*, the shard's helper thread.

use std::cell::Cell;
use std::ffi::CString;
use std::io;
use std::os::fd::{BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;

use super::Shard;
use super::op::Op;
use super::operations::{FinishedOp, OpTable, to_io_result};
use crate::buf::{DmaBuf, SharedBuf};
use crate::engine::blocking::Blocking;
use crate::engine::files::{Descriptor, check_full_write, read_all};
use crate::engine::{fs_ops, host};

/// The maximum number of attempts for an operation that fails with EINTR or EAGAIN. After that, the
/// error is returned.
const ATTEMPTS_MAX: u32 = 16;

/// A file that is open for direct I/O on the native executor.
#[derive(Clone)]
pub(crate) struct File {
    file: Rc<OpenFile>,
    operations: Rc<OpTable>,
}

/// A file descriptor, closed on the blocking thread once no handle or in-flight operation
/// references it.
pub(super) struct OpenFile {
    /// The descriptor, `Some` until dropped.
    fd: Cell<Option<OwnedFd>>,
    number: i32,
    blocking: Rc<Blocking>,
}

impl OpenFile {
    /// Returns the raw descriptor, which is valid while `self` exists.
    pub(super) fn number(&self) -> i32 {
        self.number
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        if let Some(fd) = self.fd.take() {
            self.blocking.drop_on_thread(fd);
        }
    }
}

/// Runs an operation, retrying on EINTR and EAGAIN.
async fn run(operations: &Rc<OpTable>, mut op: Op) -> FinishedOp {
    let mut attempts = 0;
    loop {
        let finished = operations.begin(op).end().await;
        attempts += 1;
        if attempts == ATTEMPTS_MAX || !is_retryable(finished.result) {
            return finished;
        }
        op = finished.op;
    }
}

impl File {
    pub(crate) async fn open(
        shard: &Shard,
        path: &Path,
        create_new: bool,
        write: bool,
    ) -> io::Result<File> {
        let path = CString::new(path.as_os_str().as_bytes())?;
        let access = if write { libc::O_RDWR } else { libc::O_RDONLY };
        let create = if create_new {
            libc::O_CREAT | libc::O_EXCL
        } else {
            0
        };

        // tmpfs rejects O_DIRECT before Linux 6.6.
        let is_on_tmpfs = crate::context::with(|context| context.tmpfs.get().is_some());
        let direct = if is_on_tmpfs { 0 } else { libc::O_DIRECT };
        let flags = access | create | direct | libc::O_CLOEXEC;

        let operations = Rc::clone(&shard.inner.operations);
        let blocking = Rc::clone(&shard.inner.blocking);
        let FinishedOp { result, op: _op } = run(&operations, Op::Open { path, flags }).await;
        to_io_result(result)?;
        // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
        let fd = unsafe { OwnedFd::from_raw_fd(result) };

        let file = Rc::new(OpenFile {
            fd: Cell::new(Some(fd)),
            number: result,
            blocking,
        });
        Ok(File { file, operations })
    }

    pub(crate) fn descriptor(&self) -> Descriptor<'_> {
        // SAFETY: the descriptor stays open while `self.file` exists, and the result borrows
        // `self`.
        Descriptor(unsafe { BorrowedFd::borrow_raw(self.file.number) })
    }

    pub(crate) async fn write(&self, pos: u64, buf: &SharedBuf) -> io::Result<()> {
        self.write_with_flags(pos, buf, 0).await
    }

    pub(crate) async fn write_dsync(&self, pos: u64, buf: &SharedBuf) -> io::Result<()> {
        self.write_with_flags(pos, buf, libc::RWF_DSYNC).await
    }

    async fn write_with_flags(&self, pos: u64, buf: &SharedBuf, flags: i32) -> io::Result<()> {
        let op = Op::Write {
            file: Rc::clone(&self.file),
            at: pos,
            buf: buf.clone(),
            bytes: io_len(buf.len())?,
            flags,
        };
        let FinishedOp { result, op: _op } = run(&self.operations, op).await;
        check_full_write(to_io_result(result)?, pos, buf)
    }

    pub(crate) async fn sync(&self) -> io::Result<()> {
        let file = Rc::clone(&self.file);
        let FinishedOp { result, op: _op } = run(&self.operations, Op::Sync { file }).await;
        to_io_result(result).map(drop)
    }

    /// Writes and syncs, and calls `written` with the time at which the write completed.
    ///
    /// With io_uring the write and the sync are separate operations. If they were linked, the sync
    /// could run before the write when the kernel accepts the first entry but has no memory for the
    /// second.
    pub(crate) async fn write_durable(
        &self,
        pos: u64,
        buf: &SharedBuf,
        written: impl FnOnce(u64),
    ) -> io::Result<()> {
        // Only the epoll backend can write and sync in one operation, on one of its disk threads.
        if !self.operations.kernel().writes_and_syncs_at_once() {
            self.write(pos, buf).await?;
            written(host::now_nanos());
            return self.sync().await;
        }

        let op = Op::WriteAndSync {
            file: Rc::clone(&self.file),
            at: pos,
            buf: buf.clone(),
            bytes: io_len(buf.len())?,
            written_nanos: Box::default(),
        };
        let FinishedOp { result, op } = run(&self.operations, op).await;
        check_full_write(to_io_result(result)?, pos, buf)?;

        let Op::WriteAndSync { written_nanos, .. } = op else {
            unreachable!("a completed operation returns the same variant");
        };
        written(written_nanos.into_inner());
        Ok(())
    }

    pub(crate) async fn read(&self, pos: u64, len: usize) -> io::Result<Bytes> {
        read_all(pos, len, async |pos, len| self.read_once(pos, len).await).await
    }

    async fn read_once(&self, pos: u64, len: usize) -> io::Result<Bytes> {
        let op = Op::Read {
            file: Rc::clone(&self.file),
            at: pos,
            buffer: glommio::allocate_dma_buffer_global(len),
            bytes: io_len(len)?,
        };
        let FinishedOp { result, op } = run(&self.operations, op).await;
        let read = to_io_result(result)?;
        let Op::Read { buffer, .. } = op else {
            unreachable!("a completed operation returns the same variant");
        };

        // The kernel has initialized the first `read` bytes.
        Ok(DmaBuf::filled(buffer, read).map_or_else(Bytes::new, |buf| buf.freeze().bytes()))
    }

    pub(crate) async fn close(self) {
        drop(self.file);
        // The blocking thread runs calls in order, so the close finishes before this no-op does.
        if let Err(error) = fs_ops::run_blocking(|| Ok(())).await {
            tracing::warn!(%error, "closing a file failed");
        }
    }
}

/// Returns whether the result means that the operation was not performed and should be retried.
fn is_retryable(result: i32) -> bool {
    [-libc::EINTR, -libc::EAGAIN].contains(&result)
}

/// Converts a buffer length to the kernel's 32-bit length.
fn io_len(len: usize) -> io::Result<u32> {
    u32::try_from(len).map_err(|_| io::ErrorKind::InvalidInput.into())
}
