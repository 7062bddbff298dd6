//! The storage of a Raft member. Its directory has two files: `log`, with its identity, vote and
//! entries, and `snapshot`. [`open`] loads both at startup.
//!
//! The identity is a random ID that is created with the log file. A node that loses its vote and
//! entries therefore loses its identity too, and cannot vote a second time in a term as the same
//! member.

mod frame;
mod log_file;
mod log_store;
mod snapshot_store;

use std::io;
use std::path::Path;

use tailwater_codec::StoredFormat;
use tailwater_shards::dir;

pub(crate) use self::log_store::LogStore;
pub(crate) use self::snapshot_store::SnapshotStore;
use crate::RaftError;

const LOG: &str = "log";
const SNAPSHOT: &str = "snapshot";

/// Opens or creates the files in `path`, and checks that they belong together.
pub(crate) async fn open(path: &Path, node_id: i32) -> io::Result<(LogStore, SnapshotStore)> {
    create_durably(path).await?;
    // Sync the directory, because a killed process may have renamed a file without doing so.
    dir::sync(path).await?;

    let snapshots = SnapshotStore::open(path).await?;
    let snapshot_end = snapshots.last_log_id();

    if !dir::exists(&path.join(LOG)).await? {
        if snapshot_end.is_some() {
            return Err(corrupt("the log file is missing"));
        }
        log_file::LogFile::create(path, node_id).await?;
    }
    let log = LogStore::open(path, node_id, snapshot_end).await?;
    Ok((log, snapshots))
}

/// Renames the directory `path` to `path.corrupt`, which replaces an earlier one.
pub(crate) async fn discard(path: &Path) -> io::Result<()> {
    if !dir::exists(path).await? {
        return Ok(());
    }
    let aside = path.with_added_extension("corrupt");
    if dir::exists(&aside).await? {
        dir::remove_dir_all(&aside).await?;
    }
    dir::rename(path, &aside).await?;
    sync_parent(path).await
}

/// Creates the directory and its missing parents, and makes their names durable.
async fn create_durably(path: &Path) -> io::Result<()> {
    let mut unsynced = vec![path];
    for parent in path.ancestors().skip(1) {
        if parent.as_os_str().is_empty() || dir::exists(parent).await? {
            break;
        }
        unsynced.push(parent);
    }

    dir::create_all(path).await?;
    for created in unsynced {
        sync_parent(created).await?;
    }
    Ok(())
}

async fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    dir::sync(parent.unwrap_or(Path::new("."))).await
}

/// Returns an error that [`to_raft_error`] reports as corruption.
fn corrupt(reason: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}

/// Checks that the file that `name` describes has the format version `expected`. The error is not
/// that of [`corrupt`], because the file is intact.
fn check_version(name: &'static str, expected: u16, found: u16) -> io::Result<()> {
    let format = StoredFormat::new(name, expected.into());
    format.check(found.into()).map_err(io::Error::other)?;
    if found != expected {
        let message = format!("{name} has the unknown format version {found}");
        return Err(io::Error::other(message));
    }
    Ok(())
}

/// Converts an error of [`open`] or [`discard`].
pub(crate) fn to_raft_error(path: &Path, error: &io::Error) -> RaftError {
    let message = format!("{}: {error}", path.display());
    match error.kind() {
        io::ErrorKind::InvalidData => RaftError::Corrupt(message),
        _ => RaftError::Storage(message),
    }
}
