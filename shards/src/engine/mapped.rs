//! Implements *staging memory*, which survives a process kill, as a shared mapping of a file.
//!
//! The broker [`create`]s the file and copies data into the mapping. The data stays in the page
//! cache if the process is killed, and the next process gets it back with [`read`].

use std::ffi::c_void;
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::ptr::{NonNull, null_mut};
use std::sync::atomic::{Ordering, compiler_fence};

use rustix::fs::{FallocateFlags, fallocate, fstatfs};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use super::fs_ops::run_blocking;

/// statfs(2) magic numbers of the file systems that overwrite in place: tmpfs, ext4 and XFS. On
/// others, a store to the mapping may need new space, and kills the process if there is none.
const IN_PLACE_FILE_SYSTEMS: [u32; 3] = [0x0102_1994, 0xef53, 0x5846_5342];

/// Permissions of a staging file: owner only, because records may be confidential and the directory
/// is shared by all users.
const MODE: u32 = 0o600;

/// A mapped file, unmapped when dropped.
pub(crate) struct Mapped {
    data: NonNull<u8>,
    bytes: usize,
}

// SAFETY: the mapping belongs to the process, not to a thread, and only this value refers to it.
unsafe impl Send for Mapped {}

impl Drop for Mapped {
    fn drop(&mut self) {
        // SAFETY: the mapping has this address and length, and there are no references into it.
        let unmapped = unsafe { munmap(self.data.as_ptr().cast::<c_void>(), self.bytes) };
        if let Err(error) = unmapped {
            tracing::debug!(%error, "failed to unmap staging memory");
        }
    }
}

impl Mapped {
    /// Copies `from` to position `at`. The caller has checked the bounds.
    pub(crate) fn write(&self, at: usize, from: &[u8]) {
        // SAFETY: `at` lies within the mapping.
        let to = unsafe { self.data.add(at) };
        // SAFETY: the range lies within the writable mapping. The mapping is never read here and no
        // reference to it exists, so `from` cannot overlap it.
        unsafe { to.copy_from_nonoverlapping(NonNull::from(from).cast(), from.len()) };
        // Keep stores in program order, because if this process is killed, its successor reads
        // whatever was stored so far.
        compiler_fence(Ordering::SeqCst);
    }
}

/// Creates a staging file of `bytes` bytes and maps it.
pub(crate) async fn create(path: &Path, bytes: usize) -> io::Result<Mapped> {
    let path = path.to_owned();
    run_blocking(move || {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(MODE)
            .open(&path)?;
        map(&file, bytes).inspect_err(|_| {
            // A partial file would waste shared memory.
            drop(fs::remove_file(&path));
        })
    })
    .await
}

/// Checks that staging files can be created in `dir`, using an unnamed temporary file.
pub(crate) fn probe(dir: &Path) -> io::Result<()> {
    let mut options = fs::OpenOptions::new();
    let options = options.read(true).write(true).mode(MODE);
    let file = options.custom_flags(libc::O_TMPFILE).open(dir)?;
    require_in_place_writes(&file)
}

/// Fails with `Unsupported` unless the file is on one of the [`IN_PLACE_FILE_SYSTEMS`].
fn require_in_place_writes(file: &fs::File) -> io::Result<()> {
    let magic = u32::try_from(fstatfs(file)?.f_type);
    if magic.is_ok_and(|magic| IN_PLACE_FILE_SYSTEMS.contains(&magic)) {
        return Ok(());
    }
    let message =
        "its file system is not tmpfs, ext4 or XFS, so overwrites may need additional space";
    Err(io::Error::new(io::ErrorKind::Unsupported, message))
}

/// Allocates the first `bytes` bytes of the file, and maps them as shared memory.
fn map(file: &fs::File, bytes: usize) -> io::Result<Mapped> {
    require_in_place_writes(file)?;
    fallocate(file, FallocateFlags::empty(), 0, bytes as u64)?;

    let access = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: this creates a new mapping, at an address chosen by the kernel, of a fully allocated
    // file.
    let data = unsafe { mmap(null_mut(), bytes, access, MapFlags::SHARED, file, 0)? };
    let data = NonNull::new(data.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
    Ok(Mapped { data, bytes })
}

/// Reads the staging file at `path` on a blocking thread. See [`crate::staging::read`].
pub(crate) async fn read(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let path = path.to_owned();
    run_blocking(move || {
        // Do not follow a symlink or block on a FIFO.
        let mut options = fs::OpenOptions::new();
        let options = options
            .read(true)
            .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
        let file = options.open(&path)?;

        // Any user can create files in the directory, so accept only a regular file of this user.
        let metadata = file.metadata()?;
        let is_owner = metadata.uid() == rustix::process::geteuid().as_raw();
        if !is_owner || !metadata.is_file() || metadata.len() > bytes_max {
            tracing::warn!(
                path = %path.display(),
                "ignoring staging file with unexpected owner, type or size"
            );
            return Err(io::ErrorKind::NotFound.into());
        }

        let mut bytes = Vec::with_capacity(metadata.len() as usize);
        file.take(bytes_max).read_to_end(&mut bytes)?;
        Ok(bytes)
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_file_system_without_in_place_writes() {
        let file = fs::File::open("/proc/self/status").unwrap();
        let rejected = require_in_place_writes(&file).unwrap_err();
        assert_eq!(rejected.kind(), io::ErrorKind::Unsupported);
    }
}
