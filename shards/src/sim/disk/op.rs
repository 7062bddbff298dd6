//! The operations of the simulated disk, and their results.

use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::dir::Entry;

/// A file descriptor number, never reused on a machine.
pub(crate) type Fd = u64;

/// A kind of disk operation, used to select the targets of an injected fault or crash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum IoKind {
    /// `File::open`, also when it creates.
    Open,
    /// `File::write`, and the first half of `File::write_durable` and `DsyncFile::overwrite`.
    Write,
    /// `File::sync`, and the second half of `File::write_durable` and `DsyncFile::overwrite`.
    Sync,
    /// `File::read`.
    Read,
    /// `File::size`.
    Size,
    /// `File::truncate`.
    Truncate,
    /// `File::preallocate`.
    Preallocate,
    /// `dir::create_all`.
    CreateDirs,
    /// `dir::list`.
    List,
    /// `dir::rename`.
    Rename,
    /// `dir::remove_file`.
    RemoveFile,
    /// `dir::remove_dir`.
    RemoveDir,
    /// `dir::remove_dir_all`.
    RemoveDirAll,
    /// `dir::sync`.
    SyncDir,
    /// `dir::exists`.
    Exists,
    /// `dir::free_bytes`.
    Free,
}

/// The sync that follows a write before its operation completes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SyncScope {
    /// All completed changes of the file, as with fdatasync.
    File,
    /// Only the write itself, as with `RWF_DSYNC`.
    Write,
}

/// A disk operation and its arguments.
#[derive(Clone, Debug)]
pub(crate) enum Op {
    Open {
        path: PathBuf,
        create_new: bool,
        write: bool,
    },
    /// A file write. With `then_sync`, a sync follows before the operation completes.
    Write {
        fd: Fd,
        pos: u64,
        data: Bytes,
        then_sync: Option<SyncScope>,
    },
    /// A file sync that covers the changes up to `covers`, the disk's sequence number at
    /// submission. With `only`, it covers just the change with that sequence number.
    Sync {
        fd: Fd,
        /// The sequence number of the last change that the sync covers.
        covers: u64,
        /// Whether the sync covers only that one change, as a write with O_DSYNC does.
        only: bool,
    },
    Read {
        fd: Fd,
        pos: u64,
        len: usize,
    },
    Size {
        fd: Fd,
    },
    Truncate {
        fd: Fd,
        bytes: u64,
    },
    Preallocate {
        fd: Fd,
        bytes: u64,
    },
    CreateAll {
        path: PathBuf,
    },
    List {
        path: PathBuf,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    RemoveFile {
        path: PathBuf,
    },
    RemoveDir {
        path: PathBuf,
    },
    RemoveDirAll {
        path: PathBuf,
    },
    SyncDir {
        path: PathBuf,
        covers: u64,
    },
    Exists {
        path: PathBuf,
    },
    Free {
        path: PathBuf,
    },
}

/// The result of a successful operation.
#[derive(Debug)]
pub(crate) enum Output {
    Done,
    Fd(Fd),
    Bytes(Bytes),
    Number(u64),
    Flag(bool),
    Entries(Vec<Entry>),
    Space { free_bytes: u64, total_bytes: u64 },
}

impl Op {
    pub(crate) fn kind(&self) -> IoKind {
        match self {
            Op::Open { .. } => IoKind::Open,
            Op::Write { .. } => IoKind::Write,
            Op::Sync { .. } => IoKind::Sync,
            Op::Read { .. } => IoKind::Read,
            Op::Size { .. } => IoKind::Size,
            Op::Truncate { .. } => IoKind::Truncate,
            Op::Preallocate { .. } => IoKind::Preallocate,
            Op::CreateAll { .. } => IoKind::CreateDirs,
            Op::List { .. } => IoKind::List,
            Op::Rename { .. } => IoKind::Rename,
            Op::RemoveFile { .. } => IoKind::RemoveFile,
            Op::RemoveDir { .. } => IoKind::RemoveDir,
            Op::RemoveDirAll { .. } => IoKind::RemoveDirAll,
            Op::SyncDir { .. } => IoKind::SyncDir,
            Op::Exists { .. } => IoKind::Exists,
            Op::Free { .. } => IoKind::Free,
        }
    }

    pub(crate) fn fd(&self) -> Option<Fd> {
        match self {
            Op::Write { fd, .. }
            | Op::Sync { fd, .. }
            | Op::Read { fd, .. }
            | Op::Size { fd }
            | Op::Truncate { fd, .. }
            | Op::Preallocate { fd, .. } => Some(*fd),
            _ => None,
        }
    }

    pub(crate) fn path(&self) -> Option<&Path> {
        match self {
            Op::Open { path, .. }
            | Op::CreateAll { path }
            | Op::List { path }
            | Op::RemoveFile { path }
            | Op::RemoveDir { path }
            | Op::RemoveDirAll { path }
            | Op::SyncDir { path, .. }
            | Op::Exists { path }
            | Op::Free { path } => Some(path),
            Op::Rename { from, .. } => Some(from),
            _ => None,
        }
    }

    /// Returns whether the operation modifies the disk, and so matters if it completes after its
    /// process has exited.
    pub(crate) fn changes_the_disk(&self) -> bool {
        match self.kind() {
            IoKind::Open => matches!(
                self,
                Op::Open {
                    create_new: true,
                    ..
                }
            ),
            IoKind::Write
            | IoKind::Sync
            | IoKind::Truncate
            | IoKind::Preallocate
            | IoKind::CreateDirs
            | IoKind::Rename
            | IoKind::RemoveFile
            | IoKind::RemoveDir
            | IoKind::RemoveDirAll
            | IoKind::SyncDir => true,
            IoKind::Read | IoKind::Size | IoKind::List | IoKind::Exists | IoKind::Free => false,
        }
    }

    /// Returns the number of bytes transferred, for the latency model and the trace.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Op::Write { data, .. } => data.len(),
            Op::Read { len, .. } => *len,
            _ => 0,
        }
    }
}
