//! Implements `crate::dir` in the simulator. Each function submits an [`Op`] to the simulated disk
//! of the current machine, which performs it after a random latency in virtual time.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use futures_util::future::try_join_all;

use super::Shard;
use super::file::File;
use crate::Space;
use crate::dir::Entry;
use crate::sim::disk::{Op, Output};

fn unexpected(output: &Output) -> ! {
    unreachable!("unexpected result type for this disk operation: {output:?}")
}

/// Submits an operation that has no output, and waits for it.
async fn run(op: Op) -> io::Result<()> {
    match Shard::current().submit(op).await? {
        Output::Done => Ok(()),
        other => unexpected(&other),
    }
}

pub(crate) async fn create_all(path: &Path) -> io::Result<()> {
    run(Op::CreateAll {
        path: path.to_owned(),
    })
    .await
}

pub(crate) async fn list(path: &Path) -> io::Result<Vec<Entry>> {
    let op = Op::List {
        path: path.to_owned(),
    };
    match Shard::current().submit(op).await? {
        Output::Entries(entries) => Ok(entries),
        other => unexpected(&other),
    }
}

pub(crate) async fn rename(from: &Path, to: &Path) -> io::Result<()> {
    run(Op::Rename {
        from: from.to_owned(),
        to: to.to_owned(),
    })
    .await
}

pub(crate) async fn remove_file(path: &Path) -> io::Result<()> {
    run(Op::RemoveFile {
        path: path.to_owned(),
    })
    .await
}

pub(crate) async fn remove_dir(path: &Path) -> io::Result<()> {
    run(Op::RemoveDir {
        path: path.to_owned(),
    })
    .await
}

pub(crate) async fn remove_dir_all(path: &Path) -> io::Result<()> {
    run(Op::RemoveDirAll {
        path: path.to_owned(),
    })
    .await
}

pub(crate) async fn sync(path: &Path) -> io::Result<()> {
    // The sync covers only the changes that are complete now, so record the disk's current sequence
    // number.
    let covers = Shard::current().on_machine(|machine| machine.disk.seq());
    run(Op::SyncDir {
        path: path.to_owned(),
        covers,
    })
    .await
}

async fn sync_file(path: &Path) -> io::Result<()> {
    // Open the existing file (`create_new` is false) for writing.
    File::open(path, false, true).await?.sync().await
}

/// Syncs the files and all directories above them. Unlike syncfs, it covers nothing else, so that
/// no caller can come to depend on that.
pub(crate) async fn sync_files(files: &[PathBuf]) -> io::Result<()> {
    try_join_all(files.iter().map(PathBuf::as_path).map(sync_file)).await?;
    let parents = files.iter().flat_map(|path| path.ancestors().skip(1));
    let parents: BTreeSet<&Path> = parents.collect();
    try_join_all(parents.into_iter().map(sync)).await?;
    Ok(())
}

pub(crate) async fn exists(path: &Path) -> io::Result<bool> {
    let op = Op::Exists {
        path: path.to_owned(),
    };
    match Shard::current().submit(op).await? {
        Output::Flag(exists) => Ok(exists),
        other => unexpected(&other),
    }
}

/// Returns an id that depends only on the machine. That is enough because files on a simulated disk
/// are never copied.
pub(crate) async fn identity(path: &Path) -> io::Result<u128> {
    if exists(path).await? {
        Ok(1 + Shard::current().machine.index() as u128)
    } else {
        Err(io::ErrorKind::NotFound.into())
    }
}

pub(crate) async fn free_bytes(path: &Path) -> io::Result<Space> {
    let op = Op::Free {
        path: path.to_owned(),
    };
    match Shard::current().submit(op).await? {
        Output::Space {
            free_bytes,
            total_bytes,
        } => Ok(Space {
            total_bytes,
            free_bytes,
        }),
        other => unexpected(&other),
    }
}
