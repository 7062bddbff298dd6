//! Deletes large files gradually, because freeing many blocks at once stalls a device that discards
//! them.
//!
//! A large file is truncated in steps, with pauses in between. [`remove_large_file`] unlinks the
//! file first and truncates it through a descriptor that stays open. [`remove_directories`] empties
//! each large file before it removes the directory. The pauses are skipped when the disk is nearly
//! full.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};

use tailwater_shards::sync::Semaphore;
use tailwater_shards::{File, OpenOptions, dir, shard_local, spawn};

use crate::encryption::remove_topic_directory;

/// The size up to which a file is deleted at once.
const SMALL_FILE_BYTES: u64 = 256 << 10;

/// The most unlinked files that a shard keeps open. Further files are freed without pauses while
/// their caller waits, so deletion keeps up with any rate of appends.
const UNLINKED_FILES_MAX: usize = 16;

/// The most directories that a shard lists or removes at a time. Each such call goes to a thread
/// that may share the shard's CPU, so hundreds at once would stall the shard for milliseconds.
const DIRECTORY_CALLS_MAX: u64 = 2;

/// A shard's deletions in progress.
struct Deletions {
    /// The number of unlinked files whose blocks are being freed in the background.
    unlinked_files: Cell<usize>,
    /// Whether the disk is so full that blocks are freed without pauses.
    needs_space: Cell<bool>,
    /// Held while a file of a deleted directory is open, so that thousands of partitions need only
    /// one descriptor.
    turn: Semaphore,
    /// One permit for each of the [`DIRECTORY_CALLS_MAX`].
    directory_calls: Semaphore,
}

impl Default for Deletions {
    fn default() -> Self {
        Self {
            unlinked_files: Cell::new(0),
            needs_space: Cell::new(false),
            turn: Semaphore::new(1),
            directory_calls: Semaphore::new(DIRECTORY_CALLS_MAX),
        }
    }
}

/// Sets whether the disk is so full that the shard frees space without pauses.
pub(crate) fn set_needs_space(needs_space: bool) {
    shard_local::<Deletions>().needs_space.set(needs_space);
}

/// Opens a file for truncation. Returns `None` if it is small or cannot be opened.
///
/// The file is opened without decryption, because its topic's key may be gone already.
async fn open_large(path: &Path) -> Option<File> {
    let file = File::open_unencrypted(path, OpenOptions::WRITE)
        .await
        .ok()?;
    if file.size().await.is_ok_and(|size| size > SMALL_FILE_BYTES) {
        return Some(file);
    }
    file.close().await;
    None
}

/// Empties and closes a file. With `is_urgent`, or while the disk is nearly full, there are no
/// pauses between the steps. Errors are ignored, because the file's deletion frees the rest.
async fn free_blocks(file: File, is_urgent: bool) {
    let deletions = shard_local::<Deletions>();
    drop(
        file.shrink(0, || is_urgent || deletions.needs_space.get())
            .await,
    );
    file.close().await;
}

/// Empties a large file, after the files that were queued before it. Returns at once for a small
/// file.
async fn empty_if_large(path: &Path) {
    let Some(file) = open_large(path).await else {
        return;
    };
    file.close().await;

    // The file was closed for the wait, so that waiting files hold no descriptors.
    let _turn = shard_local::<Deletions>().turn.acquire(1).await;
    if let Some(file) = open_large(path).await {
        free_blocks(file, false).await;
    }
}

/// Unlinks a file, and frees its blocks in the background. If the process ends first, the file
/// system frees them.
pub(crate) async fn remove_large_file(path: &Path) -> io::Result<()> {
    // Open the file before unlinking it, so that the unlink itself frees no blocks.
    let file = open_large(path).await;
    dir::remove_file(path).await?;
    let Some(file) = file else { return Ok(()) };

    let deletions = shard_local::<Deletions>();

    // If too many files are being freed already, free this one now, without pauses.
    if deletions.unlinked_files.get() == UNLINKED_FILES_MAX {
        let is_urgent = true;
        free_blocks(file, is_urgent).await;
        return Ok(());
    }

    deletions.unlinked_files.update(|files| files + 1);
    spawn("free-blocks", async move {
        free_blocks(file, false).await;
        deletions.unlinked_files.update(|files| files - 1);
    })
    .detach();
    Ok(())
}

/// Removes directories recursively, truncating large files incrementally first.
pub(crate) async fn remove_directories(paths: Vec<PathBuf>) {
    let deletions = shard_local::<Deletions>();
    for path in paths {
        // Empty the large files of the whole tree.
        let mut pending = vec![path.clone()];
        while let Some(next) = pending.pop() {
            let permit = deletions.directory_calls.acquire(1).await;
            let entries = dir::list(&next).await.unwrap_or_default();
            drop(permit);

            for entry in entries {
                let child = next.join(&entry.name);
                if entry.is_dir {
                    pending.push(child);
                } else {
                    empty_if_large(&child).await;
                }
            }
        }

        let _permit = deletions.directory_calls.acquire(1).await;
        match dir::remove_dir_all(&path).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(%error, path = %path.display(), "failed to remove directory");
            }
            _ => {}
        }

        // Remove the topic's directory with its last partition, but only if it is empty: shards
        // that have not seen the deletion yet may still be writing other partitions.
        if let Some(parent) = path.parent() {
            let is_topic = parent
                .file_name()
                .and_then(|name| name.to_str())
                .is_some_and(|name| uuid::Uuid::try_parse(name).is_ok());
            if is_topic {
                remove_topic_directory(parent).await;
            }
        }
    }
}
