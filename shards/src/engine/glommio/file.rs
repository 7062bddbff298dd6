//! Files on glommio's `DmaFile`: O_DIRECT through io_uring. The public `File` forwards to this type
//! when the shard runs on glommio.
//!
//! Every operation goes through `Shard::file_operation`, which counts it as in flight so that
//! shutdown can wait for it. The *parker* is our code that puts an idle shard to sleep. It must be
//! told about requests that glommio has queued, and about I/O that glommio has to poll for.

use std::fmt;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::ptr::NonNull;
use std::rc::Rc;

use bytes::Bytes;
use glommio::io::{DmaFile, OpenOptions, ReadResult};

use super::devices::Completions;
use super::{Shard, parker, to_io_error};
use crate::buf::SharedBuf;
use crate::buf::remote_free::{BufferOwner, Payload};
use crate::engine::files::{Descriptor, check_full_write, read_all};
use crate::engine::{FILE_MODE, host};

/// A file that is open for direct I/O through glommio.
#[derive(Clone)]
pub(crate) struct File {
    file: Rc<DmaFile>,
    completions: Completions,
    shard: Shard,
}

impl File {
    pub(crate) async fn open(path: &Path, create_new: bool, write: bool) -> io::Result<File> {
        let shard = Shard::current();
        let open = Self::open_on(shard.clone(), path.to_owned(), create_new, write);
        shard.file_operation(Box::pin(open)).await
    }

    /// Opens the file twice. glommio looks up the path of a `DmaFile` again after opening it, and
    /// panics if the file has been deleted or renamed meanwhile. So the file is first opened in the
    /// ordinary way, and glommio gets the path of that descriptor.
    async fn open_on(
        shard: Shard,
        path: PathBuf,
        create_new: bool,
        write: bool,
    ) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(write).create_new(create_new);
        let held = options
            .mode(FILE_MODE)
            .buffered_open(path)
            .await
            .map_err(to_io_error)?;
        // This path is valid for as long as `held` is open, which is until the function returns.
        let stable_path = PathBuf::from(format!("/proc/self/fd/{}", held.as_raw_fd()));

        // If this is the shard's first file on the device, let glommio inspect the device. The
        // result says whether glommio may have to poll it for completions.
        let device = rustix::fs::stat(&stable_path)?.st_dev;
        let parker = &shard.inner.event_loop.parker;
        let completions = shard
            .inner
            .devices
            .prepare(device, &stable_path, parker)
            .await?;

        // Open the file again, now with O_DIRECT. The first open has created it if necessary.
        let file = {
            let _awake = completions.stay_awake_if_polled(parker);
            options
                .create_new(false)
                .dma_open(&stable_path)
                .await
                .map_err(to_io_error)?
        };
        Ok(File {
            file: Rc::new(file),
            completions,
            shard,
        })
    }

    /// Opens a second descriptor of this locked file, with O_DSYNC, because glommio has no
    /// per-write flags.
    ///
    /// A killed process's writes in flight keep only their own descriptor open, and the next
    /// process must wait for them all. Both descriptors therefore get a shared lock, and either of
    /// those excludes that process's exclusive lock.
    pub(crate) async fn reopen_with_dsync(&self) -> io::Result<File> {
        let original = Rc::clone(&self.file);
        let open = async move {
            let path = format!("/proc/self/fd/{}", original.as_raw_fd());
            let mut options = OpenOptions::new();
            options.read(true).write(true).custom_flags(libc::O_DSYNC);
            options.dma_open(path).await
        };
        let reopened = File {
            file: Rc::new(self.transfer(open).await.map_err(to_io_error)?),
            completions: self.completions,
            shard: self.shard.clone(),
        };

        self.descriptor().lock_shared()?;
        reopened.descriptor().lock_shared()?;
        Ok(reopened)
    }

    /// Runs a read or a write, and keeps the shard awake meanwhile if glommio may have to poll the
    /// device.
    async fn transfer<T: 'static>(&self, operation: impl Future<Output = T> + 'static) -> T {
        let parker = &self.shard.inner.event_loop.parker;
        let _awake = self.completions.stay_awake_if_polled(parker);
        self.shard.file_operation(operation).await
    }

    pub(crate) fn descriptor(&self) -> Descriptor<'_> {
        // SAFETY: the descriptor stays open while `self.file` exists, and the result borrows
        // `self`.
        Descriptor(unsafe { BorrowedFd::borrow_raw(self.file.as_raw_fd()) })
    }

    pub(crate) async fn write(&self, pos: u64, buf: &SharedBuf) -> io::Result<()> {
        let file = Rc::clone(&self.file);
        let source = buf.write_source();
        let write = async move { file.write_rc_at(source, pos).await };
        let written = self.transfer(write).await;
        check_full_write(written.map_err(to_io_error)?, pos, buf)
    }

    pub(crate) async fn sync(&self) -> io::Result<()> {
        let file = Rc::clone(&self.file);
        let sync = async move { file.fdatasync().await };
        self.shard.file_operation(sync).await.map_err(to_io_error)
    }

    /// Writes and then syncs. glommio supports neither linked operations nor per-write flags.
    pub(crate) async fn write_durable(
        &self,
        pos: u64,
        buf: &SharedBuf,
        written: impl FnOnce(u64),
    ) -> io::Result<()> {
        self.write(pos, buf).await?;
        written(host::now_nanos());
        self.sync().await
    }

    /// Writes with DSYNC. The file must come from [`File::reopen_with_dsync`].
    pub(crate) async fn write_dsync(&self, pos: u64, buf: &SharedBuf) -> io::Result<()> {
        self.write(pos, buf).await
    }

    pub(crate) async fn read(&self, pos: u64, len: usize) -> io::Result<Bytes> {
        read_all(pos, len, async |pos, len| self.read_once(pos, len).await).await
    }

    async fn read_once(&self, pos: u64, len: usize) -> io::Result<Bytes> {
        let file = Rc::clone(&self.file);
        let read = async move { file.read_at_aligned(pos, len).await };
        self.transfer(read)
            .await
            .map(ReadBytes::share)
            .map_err(to_io_error)
    }

    pub(crate) async fn close(self) {
        // glommio closes the file only through its last reference, so give up this handle's
        // reference first.
        let file = Rc::clone(&self.file);
        let shard = self.shard.clone();
        drop(self);
        if let Err(error) = shard.file_operation(file.close_rc()).await {
            // A failed close is only logged: important data was synced earlier, and the descriptor
            // is released either way.
            tracing::warn!(%error, "closing a file failed");
        }
    }
}

impl Drop for File {
    fn drop(&mut self) {
        // glommio queues a close when the last handle is dropped. The shard must not sleep before
        // that request has been submitted.
        parker::note_request();
    }
}

/// The result of a read, shared without copying.
struct ReadBytes {
    data: NonNull<[u8]>,
    /// The read's buffer, `Some` until dropped.
    result: Option<ReadResult>,
    owner: BufferOwner,
}

// SAFETY: `data` is immutable memory that `result` keeps alive. `result` itself is used only by
// `drop`, which sends it to the owning shard.
unsafe impl Send for ReadBytes {}

impl ReadBytes {
    /// Wraps a read's buffer in [`Bytes`] that may be dropped on any thread.
    fn share(result: ReadResult) -> Bytes {
        if result.is_empty() {
            return Bytes::new();
        }
        let owner = BufferOwner::current();
        owner.register_buffer(&result);
        Bytes::from_owner(ReadBytes {
            data: NonNull::from(&*result),
            result: Some(result),
            owner,
        })
    }
}

impl AsRef<[u8]> for ReadBytes {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: `data` points into the buffer held by `self.result`. The read has completed, and
        // nothing else can write to the buffer.
        unsafe { self.data.as_ref() }
    }
}

impl Drop for ReadBytes {
    fn drop(&mut self) {
        if let Some(result) = self.result.take() {
            self.owner.release(Payload::Read(result));
        }
    }
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}
