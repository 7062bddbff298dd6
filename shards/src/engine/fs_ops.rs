//! Implements `crate::dir` on a real file system.
//!
//! Each function makes ordinary `std::fs` calls on the shard's *blocking thread*, a helper thread
//! that runs one call at a time. A slow call delays other blocking calls, but never the event loop.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use super::EngineHandle;
use crate::dir::Entry;
use crate::task::panic_message;
use crate::{Space, context};

/// Runs `call` on the blocking thread. A shard's calls run in order, and still run if the future is
/// dropped.
pub(crate) async fn run_blocking<R: Send + 'static>(
    call: impl FnOnce() -> io::Result<R> + Send + 'static,
) -> io::Result<R> {
    // A panic would end the thread, and every later call would hang.
    let guarded = move || catch_unwind(AssertUnwindSafe(call));

    let engine = context::with(|context| context.engine.clone());
    let called = match engine {
        EngineHandle::Glommio(shard) => shard.blocking().call(guarded).await?,
        EngineHandle::Native(shard) => shard.blocking().call(guarded).await?,
        EngineHandle::Sim(_) => unreachable!("a simulated disk has no thread"),
    };

    match called {
        Ok(result) => result,
        Err(payload) => Err(io::Error::other(panic_message(&*payload))),
    }
}

/// Returns whether the file is on ext4 or XFS, by the magic number from statfs(2). May block.
pub(super) fn is_ext4_or_xfs(file: impl std::os::fd::AsFd) -> io::Result<bool> {
    const EXT4: u32 = 0xef53;
    const XFS: u32 = 0x5846_5342;
    let magic = u32::try_from(rustix::fs::fstatfs(file)?.f_type);
    Ok(matches!(magic, Ok(EXT4 | XFS)))
}

pub(crate) async fn create_all(path: &Path) -> io::Result<()> {
    let path = path.to_owned();
    run_blocking(move || fs::create_dir_all(path)).await
}

pub(crate) async fn list(path: &Path) -> io::Result<Vec<Entry>> {
    let path = path.to_owned();
    run_blocking(move || {
        let mut entries = Vec::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let name = entry.file_name().into_string().map_err(|name| {
                io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("the file name {name:?} is not UTF-8"),
                )
            })?;
            let is_dir = entry.file_type()?.is_dir();
            entries.push(Entry { name, is_dir });
        }

        entries.sort_unstable();
        Ok(entries)
    })
    .await
}

pub(crate) async fn rename(from: &Path, to: &Path) -> io::Result<()> {
    let from = from.to_owned();
    let to = to.to_owned();
    run_blocking(move || fs::rename(from, to)).await
}

pub(crate) async fn remove_file(path: &Path) -> io::Result<()> {
    let path = path.to_owned();
    run_blocking(move || fs::remove_file(path)).await
}

pub(crate) async fn remove_dir(path: &Path) -> io::Result<()> {
    let path = path.to_owned();
    run_blocking(move || fs::remove_dir(path)).await
}

pub(crate) async fn remove_dir_all(path: &Path) -> io::Result<()> {
    let path = path.to_owned();
    run_blocking(move || fs::remove_dir_all(path)).await
}

pub(crate) async fn sync(path: &Path) -> io::Result<()> {
    let path = path.to_owned();
    run_blocking(move || fs::File::open(path)?.sync_all()).await
}

pub(crate) async fn exists(path: &Path) -> io::Result<bool> {
    let path = path.to_owned();
    run_blocking(move || fs::exists(path)).await
}

/// Returns the file's device and inode numbers, combined.
pub(crate) async fn identity(path: &Path) -> io::Result<u128> {
    let path = path.to_owned();
    run_blocking(move || {
        let metadata = fs::metadata(path)?;
        Ok(u128::from(metadata.dev()) << 64 | u128::from(metadata.ino()))
    })
    .await
}

/// Returns the free bytes and the total bytes; see [`crate::dir::free_bytes`].
pub(crate) async fn free_bytes(path: &Path) -> io::Result<Space> {
    let path = path.to_owned();
    let quota = context::with(|context| context.tmpfs.get().cloned());
    run_blocking(move || {
        let stat = rustix::fs::statvfs(path)?;
        // Block counts are in units of `f_frsize`. `f_bavail` excludes the space reserved for root.
        let free = stat.f_bavail.saturating_mul(stat.f_frsize);
        let total = stat.f_blocks.saturating_mul(stat.f_frsize);

        Ok(match quota {
            // A tmpfs without a size limit reports no blocks at all.
            Some(quota) if total == 0 => Space {
                total_bytes: quota.bytes_max,
                free_bytes: quota.free_bytes(),
            },
            Some(quota) => Space {
                total_bytes: quota.bytes_max,
                free_bytes: quota.free_bytes().min(free),
            },
            None => Space {
                total_bytes: total,
                free_bytes: free,
            },
        })
    })
    .await
}
