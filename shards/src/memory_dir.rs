//! Private directories on tmpfs, for data that must never reach a disk, and their size limit.
//!
//! An unprivileged process cannot mount its own tmpfs, so the directories are in `/dev/shm`. The
//! owner holds a lock on its directory, which the kernel releases however the process ends. An
//! unlocked directory is therefore stale.
//!
//! A process ID in the name would not show whether the owner is alive, because containers that
//! share `/dev/shm` have different process IDs. The ordinary storage engine runs in the directory,
//! so that tests exercise the production code. It does without `O_DIRECT`, which tmpfs rejects
//! before Linux 6.6.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::engine::host;

/// Prefix of the directory names, which end with a random number of 16 hexadecimal digits.
const PREFIX: &str = "tailwater-in-memory-";

/// Permissions of the directories.
const MODE: u32 = 0o700;

/// The maximum number of attempts to create a directory. An attempt fails if another process
/// removes the directory before it is locked.
const ATTEMPTS_MAX: usize = 8;

/// The unit of `st_blocks` in stat(2).
const STAT_BLOCK_BYTES: u64 = 512;

/// A directory on tmpfs that only this user can read, deleted on drop.
#[derive(Debug)]
pub struct MemoryDir {
    path: PathBuf,
    /// Declared last, so that the directory stays locked while it is deleted.
    _lock: File,
}

impl MemoryDir {
    /// The tmpfs that holds the directories.
    pub const PARENT: &str = "/dev/shm";

    /// Deletes the directories of processes that were killed, and creates a new one.
    ///
    /// # Errors
    /// [`MemoryDir::PARENT`] is not a writable tmpfs.
    pub fn create() -> io::Result<MemoryDir> {
        let parent = Path::new(Self::PARENT);
        if rustix::fs::statfs(parent)?.f_type != libc::TMPFS_MAGIC as rustix::fs::FsWord {
            return Err(io::Error::other("it is not a tmpfs"));
        }

        remove_stale(parent);

        for _ in 0..ATTEMPTS_MAX {
            let path = parent.join(format!("{PREFIX}{:016x}", host::random_u64()));
            DirBuilder::new().mode(MODE).create(&path)?;

            // Lock the directory, and then check that it still exists: `remove_stale` in another
            // process may have deleted it before the lock was taken.
            match try_lock(&path) {
                Ok(Some(_lock)) if fs::exists(&path)? => return Ok(MemoryDir { path, _lock }),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                // Another process took the new directory for a stale one, and has locked or removed
                // it. Try another name.
                _ => {}
            }
        }
        Err(io::Error::other(
            "another process keeps deleting the new directory",
        ))
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for MemoryDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            tracing::warn!(%error, path = %self.path.display(), "failed to remove directory");
        }
    }
}

/// Opens and locks a directory. Returns `None` if it is already locked.
fn try_lock(path: &Path) -> io::Result<Option<File>> {
    // Anyone can create entries in the parent, such as links or named pipes.
    let flags = libc::O_DIRECTORY | libc::O_NOFOLLOW;
    let dir = File::options().read(true).custom_flags(flags).open(path)?;
    match dir.try_lock() {
        Ok(()) => Ok(Some(dir)),
        Err(fs::TryLockError::WouldBlock) => Ok(None),
        Err(fs::TryLockError::Error(error)) => Err(error),
    }
}

/// Returns whether `name` has the format that [`MemoryDir::create`] generates.
fn is_generated_name(name: &str) -> bool {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    name.strip_prefix(PREFIX)
        .is_some_and(|suffix| suffix.len() == 16 && suffix.bytes().all(is_digit))
}

/// Deletes the unlocked directories whose name, owner and permissions show that this user's brokers
/// created them.
fn remove_stale(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(is_generated_name)
            && let Ok(Some(lock)) = try_lock(&entry.path())
            && let Ok(metadata) = lock.metadata()
            && metadata.uid() == rustix::process::geteuid().as_raw()
            && metadata.mode() & 0o777 == MODE
        {
            // A failure is ignored, because the next startup tries again.
            let _removed = fs::remove_dir_all(entry.path());
        }
    }
}

/// The size limit of a directory on tmpfs, which [`crate::dir::free_bytes`] reports as the size of
/// the file system. Writes beyond it do not fail, so the caller must watch the free space.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TmpfsQuota {
    /// The directory.
    pub dir: PathBuf,
    /// The limit on the total size of its files.
    pub bytes_max: u64,
    /// A subdirectory that always counts as `reserved_bytes`, so that it can grow to that size at
    /// any time.
    pub reserved_dir: PathBuf,
    /// The maximum size of `reserved_dir`.
    pub reserved_bytes: u64,
}

impl TmpfsQuota {
    /// Returns the bytes left below the limit. Blocks while it visits every file.
    pub(crate) fn free_bytes(&self) -> u64 {
        let mut used = self.reserved_bytes;
        let mut pending = vec![self.dir.clone()];
        while let Some(dir) = pending.pop() {
            // Entries may be deleted concurrently, and then use no space.
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                let Ok(metadata) = entry.metadata() else {
                    continue;
                };
                if !metadata.is_dir() {
                    used += metadata.blocks() * STAT_BLOCK_BYTES;
                } else if entry.path() != self.reserved_dir {
                    pending.push(entry.path());
                }
            }
        }
        self.bytes_max.saturating_sub(used)
    }
}
