//! Directory operations that do not block the shard's event loop.
//!
//! On a real host, each function makes its system calls on the shard's helper thread. In the
//! simulator, it acts on the simulated disk.
//!
//! Invariant: a creation, rename or removal is durable only after a [`sync`] of the containing
//! directory.

use std::io;
use std::path::{Path, PathBuf};

use futures_util::future::LocalBoxFuture;

use crate::engine::{EngineHandle, fs_ops, syncfs};
use crate::io_scheduler::{IoClass, Operation, Volume};
use crate::sim::engine::dir as sim;
use crate::{Space, context};

/// A directory entry.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Entry {
    /// The file name, without the directory.
    pub name: String,
    /// Whether the entry is a directory.
    pub is_dir: bool,
}

/// Calls the function of this name in the real or the simulated file system, depending on the
/// shard's engine.
macro_rules! dispatch {
    ($function:ident($($argument:expr),*)) => {
        match context::current().engine {
            EngineHandle::Glommio(_) | EngineHandle::Native(_) => {
                fs_ops::$function($($argument),*).await
            }
            EngineHandle::Sim(_) => sim::$function($($argument),*).await,
        }
    };
}

/// Creates the directory and any missing parents.
pub fn create_all(path: &Path) -> LocalBoxFuture<'_, io::Result<()>> {
    Box::pin(async move { dispatch!(create_all(path)) })
}

/// Lists the directory, sorted by name. Fails with `InvalidData` on a non-UTF-8 name, which
/// Tailwater never creates.
pub fn list(path: &Path) -> LocalBoxFuture<'_, io::Result<Vec<Entry>>> {
    Box::pin(async move { dispatch!(list(path)) })
}

/// Renames `from` to `to`, replacing an existing file.
pub fn rename<'a>(from: &'a Path, to: &'a Path) -> LocalBoxFuture<'a, io::Result<()>> {
    Box::pin(async move { dispatch!(rename(from, to)) })
}

/// Removes the file.
pub fn remove_file(path: &Path) -> LocalBoxFuture<'_, io::Result<()>> {
    Box::pin(async move { dispatch!(remove_file(path)) })
}

/// Removes an empty directory. Fails with `DirectoryNotEmpty` otherwise.
pub fn remove_dir(path: &Path) -> LocalBoxFuture<'_, io::Result<()>> {
    Box::pin(async move { dispatch!(remove_dir(path)) })
}

/// Removes the directory and its contents.
pub fn remove_dir_all(path: &Path) -> LocalBoxFuture<'_, io::Result<()>> {
    Box::pin(async move { dispatch!(remove_dir_all(path)) })
}

/// Fsyncs the directory, which makes its entries durable.
pub fn sync(path: &Path) -> LocalBoxFuture<'_, io::Result<()>> {
    Box::pin(async move { dispatch!(sync(path)) })
}

/// Makes `files` and their directory entries durable with one sync of the whole file system.
/// Returns `false` without syncing anything if that could be unsafe or slow; the caller must then
/// sync each file and directory.
///
/// It needs Linux 5.17, all files on one ext4 or XFS file system, and at most 64 MiB of dirty page
/// cache on the machine.
pub fn try_sync_file_system(
    class: IoClass,
    files: &[PathBuf],
) -> LocalBoxFuture<'_, io::Result<bool>> {
    Box::pin(async move {
        let context = context::current();

        // Wait until the I/O scheduler lets a sync of this class start. The guard counts the sync
        // as in flight.
        let _admitted = context.io.admit(Volume::Data, class, Operation::Sync).await;
        let result = match context.engine {
            EngineHandle::Glommio(_) | EngineHandle::Native(_) => syncfs::try_sync(files).await,
            EngineHandle::Sim(_) => sim::sync_files(files).await.map(|()| true),
        };

        // Count the sync unless it was skipped.
        if !matches!(result, Ok(false)) {
            context.io.count(class, |stats| stats.syncs += 1);
        }
        result
    })
}

/// Returns whether a file or directory exists at `path`.
pub fn exists(path: &Path) -> LocalBoxFuture<'_, io::Result<bool>> {
    Box::pin(async move { dispatch!(exists(path)) })
}

/// Returns an id that is unique among existing files. A copy gets a new id; a renamed file keeps
/// its id.
pub fn identity(path: &Path) -> LocalBoxFuture<'_, io::Result<u128>> {
    Box::pin(async move { dispatch!(identity(path)) })
}

/// Returns whether two existing files are on the same file system.
pub(crate) async fn is_same_file_system(first: &Path, second: &Path) -> io::Result<bool> {
    // The upper half of an id is the device number.
    Ok(identity(first).await? >> 64 == identity(second).await? >> 64)
}

/// Returns the bytes available to this process and the total bytes of the file system that holds
/// `path`, within the shards' [`TmpfsQuota`](crate::TmpfsQuota) if they have one.
pub fn free_bytes(path: &Path) -> LocalBoxFuture<'_, io::Result<Space>> {
    Box::pin(async move { dispatch!(free_bytes(path)) })
}
