//! Disk faults that a history can inject: delays and errors.

use tailwater_shards::sim::IoKind;

/// The type of disk operation that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A read.
    Read,
    /// A write.
    Write,
    /// An fsync of a file.
    Sync,
    /// An fsync of a directory.
    SyncDir,
    /// Opening or creating a file.
    Open,
    /// Truncating a file.
    Truncate,
    /// Preallocating space for a file.
    Preallocate,
    /// Renaming a file.
    Rename,
    /// Removing a file.
    RemoveFile,
}

/// An injected delay of disk operations.
#[derive(Clone, Copy, Debug)]
pub struct Slowed {
    /// The type of operation to delay.
    pub operation: Operation,
    /// The number of operations to delay.
    pub times: u8,
    /// The delay per operation, in milliseconds.
    pub ms: u32,
}

/// An injected failure of disk operations.
#[derive(Clone, Copy, Debug)]
pub struct Failing {
    /// The type of operation to fail.
    pub operation: Operation,
    /// The number of operations that succeed before the first failure.
    pub skip: u8,
    /// The number of consecutive operations that fail.
    pub times: u8,
    /// Whether the error is `ENOSPC` instead of `EIO`.
    pub full: bool,
}

impl Operation {
    /// Returns the simulator's corresponding I/O kind.
    pub(crate) fn kind(self) -> IoKind {
        match self {
            Self::Read => IoKind::Read,
            Self::Write => IoKind::Write,
            Self::Sync => IoKind::Sync,
            Self::SyncDir => IoKind::SyncDir,
            Self::Open => IoKind::Open,
            Self::Truncate => IoKind::Truncate,
            Self::Preallocate => IoKind::Preallocate,
            Self::Rename => IoKind::Rename,
            Self::RemoveFile => IoKind::RemoveFile,
        }
    }
}
