//! Direct I/O files, which bypass the page cache.
//!
//! Each operation of a [`File`] takes the same steps. It checks the alignment, waits until the I/O
//! scheduler admits it, calls the *engine* (the I/O backend: glommio, our native executor or the
//! simulator), and then reports the outcome to the scheduler and to the statistics of its I/O
//! class. The [`IoClass`] says what the I/O is for, which determines its priority. An encrypted
//! file also encrypts before a write and decrypts after a read.
//!
//! Invariant: a write either completes in full or returns an error. Callers decide how to handle
//! errors (the WAL terminates the process).

use std::fmt;
use std::io;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, stream};
use tailwater_encryption::{CIPHER_BLOCK_BYTES, FileCipher};

use crate::buf::{BLOCK_BYTES, DmaBuf, SharedBuf};
use crate::context::{self, ShardContext};
use crate::engine::EngineHandle;
use crate::engine::glommio::file as glommio;
use crate::engine::native::file as native;
use crate::file_encryption::{decrypt, encrypt, file_keys};
use crate::io_scheduler::{
    Admitted, ClassStats, IoClass, OPERATION_BYTES_MAX, Operation, Volume, WriteDemand, WriteStep,
};
use crate::sim::engine::file as sim;
use crate::time::Instant;

/// The maximum number of pieces of a split write that are waiting or in flight.
const PIECES_IN_FLIGHT_MAX: usize = 8;

/// Options for opening a file. Read access is always included.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct OpenOptions {
    /// Creates the file, or fails with `AlreadyExists`. Implies `write`. The directory entry is
    /// durable only after [`crate::dir::sync`] of its directory.
    pub create_new: bool,
    /// Also opens the file for writing.
    pub write: bool,
}

impl OpenOptions {
    /// Opens an existing file for reading.
    pub const READ: Self = Self {
        create_new: false,
        write: false,
    };
    /// Opens an existing file for reading and writing.
    pub const WRITE: Self = Self {
        create_new: false,
        write: true,
    };
    /// Creates a new file.
    pub const CREATE: Self = Self {
        create_new: true,
        write: true,
    };
}

/// An open file on the current shard. Clones share the descriptor, which is closed when the last
/// clone is dropped.
///
/// Concurrent operations are unordered. If a future is dropped, its operation may or may not take
/// effect.
#[derive(Clone)]
pub struct File {
    inner: Inner,
    context: Rc<ShardContext>,
    /// The volume whose I/O limits apply to this file.
    volume: Volume,
    cipher: Option<Rc<FileCipher>>,
}

#[derive(Clone)]
enum Inner {
    Glommio(glommio::File),
    Native(native::File),
    Sim(sim::File),
}

/// Evaluates `$call` with `$file` bound to the engine's file.
macro_rules! dispatch {
    ($self:expr, $file:ident => $call:expr) => {
        match &$self.inner {
            Inner::Glommio($file) => $call,
            Inner::Native($file) => $call,
            Inner::Sim($file) => $call,
        }
    };
}

impl File {
    /// Opens a file for writing, creating it if it does not exist.
    ///
    /// # Errors
    /// As [`File::open`].
    pub async fn open_or_create(path: &Path) -> io::Result<File> {
        match File::open(path, OpenOptions::CREATE).await {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                File::open(path, OpenOptions::WRITE).await
            }
            other => other,
        }
    }

    /// Opens or creates the file at `path`. It is encrypted if the shard's
    /// [`FileKeys`](crate::FileKeys) cover it.
    pub fn open(path: &Path, options: OpenOptions) -> LocalBoxFuture<'_, io::Result<File>> {
        let opening = File::open_unencrypted(path, options);
        let Some(keys) = file_keys() else {
            return opening;
        };

        Box::pin(async move {
            let file = opening.await?;

            // The key of a file that may be written must be stored first. Otherwise a crash could
            // leave data that cannot be decrypted.
            let cipher = keys.cipher(path, options != OpenOptions::READ).await?;
            Ok(File { cipher, ..file })
        })
    }

    /// Like [`File::open`], but needs no key, and reads and writes the bytes as they are stored.
    pub fn open_unencrypted(
        path: &Path,
        options: OpenOptions,
    ) -> LocalBoxFuture<'_, io::Result<File>> {
        Box::pin(async move {
            let context = context::current();
            let OpenOptions { create_new, write } = options;
            let write = write || create_new;

            let inner = match &context.engine {
                EngineHandle::Glommio(_) => {
                    Inner::Glommio(glommio::File::open(path, create_new, write).await?)
                }
                EngineHandle::Native(shard) => {
                    Inner::Native(native::File::open(shard, path, create_new, write).await?)
                }
                EngineHandle::Sim(_) => Inner::Sim(sim::File::open(path, create_new, write).await?),
            };

            Ok(File {
                inner,
                volume: context.io.volume_of(path),
                context,
                cipher: None,
            })
        })
    }

    /// Returns a clone that reads and writes the bytes as they are stored. Zeros written through it
    /// read as zeros through an encrypted handle too.
    #[must_use]
    pub fn unencrypted(&self) -> File {
        File {
            cipher: None,
            ..self.clone()
        }
    }

    /// Tries to take the exclusive advisory lock (flock) on this descriptor. Returns false if
    /// another holds it. The lock is held until the descriptor is closed and all writes through it
    /// have completed.
    pub fn try_lock(&self) -> io::Result<bool> {
        dispatch!(self, file => file.descriptor().try_lock())
    }

    /// Writes the whole buffer at `pos`. The position and length must be multiples of
    /// [`BLOCK_BYTES`]. The data is not durable until synced.
    pub async fn write(&self, class: IoClass, pos: u64, buf: &SharedBuf) -> io::Result<()> {
        assert_aligned(pos, buf.len());
        if self.context.io.must_split(self.volume, class, buf.len()) {
            Box::pin(self.write_in_pieces(class, pos, buf)).await
        } else {
            self.write_at_once(class, pos, buf).await
        }
    }

    /// Splits a large write, and copies and writes each piece separately. Waits for all pieces even
    /// if one fails, so that no piece completes after this function returns.
    async fn write_in_pieces(&self, class: IoClass, pos: u64, buf: &SharedBuf) -> io::Result<()> {
        let pieces = (pos..)
            .step_by(OPERATION_BYTES_MAX)
            .zip(buf.chunks(OPERATION_BYTES_MAX));
        let writes = stream::iter(pieces).map(|(pos, piece)| async move {
            let piece = DmaBuf::gathered(piece.len(), 0, [piece]).freeze();
            self.write_at_once(class, pos, &piece).await
        });

        let results: Vec<_> = writes.buffered(PIECES_IN_FLIGHT_MAX).collect().await;
        results.into_iter().collect()
    }

    /// Writes the buffer with a single operation of the engine.
    async fn write_at_once(&self, class: IoClass, pos: u64, buf: &SharedBuf) -> io::Result<()> {
        let admitted = self.admit(class, Operation::Write(buf.len())).await;

        let encrypted = match &self.cipher {
            Some(cipher) => Some(encrypt(cipher, pos, buf).await),
            None => None,
        };
        let buf = encrypted.as_ref().unwrap_or(buf);

        let result = dispatch!(self, file => file.write(pos, buf).await);
        admitted.finish(result.is_ok());
        self.count(class, |stats| count_write(stats, &result, buf.len()));
        result
    }

    /// Makes durable (fdatasync) all writes that completed before this call. Writes still in flight
    /// are not covered.
    pub async fn sync(&self, class: IoClass) -> io::Result<()> {
        let admitted = self.admit(class, Operation::Sync).await;
        let result = dispatch!(self, file => file.sync().await);
        admitted.finish(result.is_ok());
        self.count(class, |stats| stats.syncs += 1);
        result
    }

    /// Writes the whole buffer at `pos` and makes it durable, in the engine's most efficient way.
    /// Like [`File::sync`], also covers writes that completed before this call.
    pub fn write_durable<'a>(
        &'a self,
        class: IoClass,
        pos: u64,
        buf: &'a SharedBuf,
    ) -> LocalBoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            self.write_durable_with_callback(class, pos, buf, |_| ())
                .await
        })
    }

    /// Like [`File::write_durable`], and calls `written` with the time at which the write
    /// completed, before the sync. Some engines make that call only after the sync.
    pub async fn write_durable_with_callback(
        &self,
        class: IoClass,
        pos: u64,
        buf: &SharedBuf,
        written: impl FnOnce(Instant),
    ) -> io::Result<()> {
        assert_aligned(pos, buf.len());
        let written = |at_nanos| written(Instant::from_nanos(at_nanos));

        let admitted = self.admit(class, Operation::DurableWrite(buf.len())).await;

        let encrypted = match &self.cipher {
            Some(cipher) => Some(encrypt(cipher, pos, buf).await),
            None => None,
        };
        let buf = encrypted.as_ref().unwrap_or(buf);

        let result = dispatch!(self, file => file.write_durable(pos, buf, written).await);
        admitted.finish(result.is_ok());
        self.count(class, |stats| {
            count_durable_write(stats, &result, buf.len())
        });
        result
    }

    /// Returns whether [`DsyncFile::overwrite`] is faster than [`File::write_durable`] for this
    /// file. It is on ext4 and XFS, if the device has FUA (force unit access) or no volatile cache.
    pub fn has_fast_dsync(&self) -> LocalBoxFuture<'_, io::Result<bool>> {
        Box::pin(async move { dispatch!(self, file => file.descriptor().has_fast_dsync().await) })
    }

    /// Returns a handle for DSYNC writes to this file, which must be [locked](File::try_lock). The
    /// lock then also lasts until the writes through that handle have completed.
    ///
    /// # Errors
    /// Fails if the engine needs a second descriptor, as glommio does, and cannot open it.
    pub fn open_dsync(&self) -> LocalBoxFuture<'_, io::Result<DsyncFile>> {
        Box::pin(async move {
            let mut dsync = self.clone();
            if let Inner::Glommio(file) = &self.inner {
                dsync.inner = Inner::Glommio(file.reopen_with_dsync().await?);
            }
            Ok(DsyncFile(dsync))
        })
    }

    /// Reads `len` bytes at `pos`, both multiples of [`BLOCK_BYTES`]. Returns fewer bytes only at
    /// the end of the file.
    pub fn read(
        &self,
        class: IoClass,
        pos: u64,
        len: usize,
    ) -> LocalBoxFuture<'_, io::Result<Bytes>> {
        Box::pin(async move {
            assert_aligned(pos, len);
            let admitted = self.admit(class, Operation::Read(len)).await;
            let result = dispatch!(self, file => file.read(pos, len).await);
            admitted.finish(result.as_ref().is_ok_and(|bytes| bytes.len() == len));

            self.count(class, |stats| {
                stats.reads += 1;
                stats.bytes_read += result.as_ref().map_or(0, |bytes| bytes.len() as u64);
            });

            match &self.cipher {
                Some(cipher) => Ok(decrypt(cipher, pos, result?).await),
                None => result,
            }
        })
    }

    /// Returns the file's length in bytes.
    pub fn size(&self) -> LocalBoxFuture<'_, io::Result<u64>> {
        Box::pin(async move { dispatch!(self, file => file.descriptor().size().await) })
    }

    /// Returns the length of this file if it holds `len` bytes. An encrypted file keeps whole
    /// 16-byte cipher blocks.
    pub fn stored_len(&self, len: u64) -> u64 {
        match self.cipher {
            Some(_) => len.next_multiple_of(CIPHER_BLOCK_BYTES as u64),
            None => len,
        }
    }

    /// Sets the file's length to the [`File::stored_len`] of `len`, truncating it or extending it
    /// with a hole.
    pub fn truncate(&self, len: u64) -> LocalBoxFuture<'_, io::Result<()>> {
        let len = self.stored_len(len);
        Box::pin(async move { dispatch!(self, file => file.descriptor().truncate(len).await) })
    }

    /// Truncates the file to `len` bytes in steps, so that discarding its blocks does not stall the
    /// device. While `is_urgent` returns true, the steps are large and have no pauses. A shorter
    /// file stays as it is.
    pub async fn shrink(&self, len: u64, is_urgent: impl Fn() -> bool) -> io::Result<()> {
        let mut size = self.size().await?;
        while size > len {
            // Count from a block boundary, because cutting inside a block would rewrite that block.
            let end = size.next_multiple_of(BLOCK_BYTES as u64);

            // The scheduler chooses how many bytes this step frees and when, and then calls
            // `free_tail` with that number.
            let free_tail = async |bytes| self.truncate(end - bytes).await;
            let discards = &self.context.io.discards;
            let freed_bytes = discards.step(end - len, is_urgent(), free_tail).await?;
            size = end - freed_bytes;
        }
        Ok(())
    }

    /// Allocates disk space for the first `len` bytes without changing the file's length. The file
    /// system marks that space as unwritten, so the first write to it costs more than an overwrite.
    pub fn preallocate(&self, len: u64) -> LocalBoxFuture<'_, io::Result<()>> {
        Box::pin(async move { dispatch!(self, file => file.descriptor().preallocate(len).await) })
    }

    /// Closes this clone and waits for the close. Dropping also closes it, but does not wait.
    pub fn close(self) -> LocalBoxFuture<'static, ()> {
        Box::pin(async move {
            match self.inner {
                Inner::Glommio(file) => file.close().await,
                Inner::Native(file) => file.close().await,
                Inner::Sim(file) => file.close().await,
            }
        })
    }

    /// Returns the next step, as the I/O scheduler plans it, of a background write of `range_bytes`
    /// in total.
    pub fn write_step(&self, demand: WriteDemand, range_bytes: u64) -> WriteStep {
        self.context.io.write_step(self.volume, demand, range_bytes)
    }

    /// Waits until the I/O scheduler lets the operation start.
    fn admit(&self, class: IoClass, operation: Operation) -> impl Future<Output = Admitted<'_>> {
        self.context.io.admit(self.volume, class, operation)
    }

    fn count(&self, class: IoClass, change: impl FnOnce(&mut ClassStats)) {
        self.context.io.count(class, change);
    }
}

/// A handle to a [`File`] whose writes are durable when they complete, without a separate sync
/// (`RWF_DSYNC`). See docs/internals/storage.md.
#[derive(Clone, Debug)]
pub struct DsyncFile(File);

impl DsyncFile {
    /// Writes the whole buffer at `pos`, and makes **only that range** durable. Earlier writes to
    /// the file can still be lost. Counts as one write and one sync.
    ///
    /// The range must have been written and synced before, so that the file system has no metadata
    /// to change. The position and length must be multiples of [`BLOCK_BYTES`].
    pub async fn overwrite(&self, class: IoClass, pos: u64, buf: &SharedBuf) -> io::Result<()> {
        assert_aligned(pos, buf.len());
        let file = &self.0;
        let admitted = file.admit(class, Operation::DurableWrite(buf.len())).await;

        let encrypted = match &file.cipher {
            Some(cipher) => Some(encrypt(cipher, pos, buf).await),
            None => None,
        };
        let buf = encrypted.as_ref().unwrap_or(buf);

        let result = dispatch!(file, inner => inner.write_dsync(pos, buf).await);
        admitted.finish(result.is_ok());
        file.count(class, |stats| {
            count_durable_write(stats, &result, buf.len())
        });
        result
    }

    /// Closes this clone, like [`File::close`].
    pub async fn close(self) {
        self.0.close().await;
    }
}

fn count_durable_write(stats: &mut ClassStats, result: &io::Result<()>, len: usize) {
    count_write(stats, result, len);
    stats.syncs += 1;
}

fn count_write(stats: &mut ClassStats, result: &io::Result<()>, len: usize) {
    stats.writes += 1;
    if result.is_ok() {
        stats.bytes_written += len as u64;
    }
}

fn assert_aligned(pos: u64, len: usize) {
    assert!(
        pos.is_multiple_of(BLOCK_BYTES as u64) && len.is_multiple_of(BLOCK_BYTES) && len > 0,
        "unaligned or empty direct I/O: {len} bytes at position {pos}"
    );
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("File").finish_non_exhaustive()
    }
}
