//! Storage error types.

use std::io;
use std::path::PathBuf;

/// Corruption found in a file: its location and the check that failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} is corrupt at byte {position}: {what}", file.display())]
pub struct Corrupt {
    /// The corrupt file.
    pub file: PathBuf,
    /// Byte position of the corruption in the file.
    pub position: u64,
    /// Description of the failed check.
    pub what: String,
}

/// The error of the callback that decodes the cluster metadata during recovery. It is boxed because
/// the decoder is in a crate that storage does not depend on.
pub type MetadataDecodeError = Box<dyn std::error::Error + Send + Sync>;

/// Error of a storage operation.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// A file system operation failed.
    #[error("{} {}: {source}", doing, path.display())]
    Io {
        /// The failed operation, such as "cannot read".
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// Another process holds the lock on a file in the data directory.
    #[error("{} is in use by another process; stop that process or use a different data directory", path.display())]
    Locked {
        /// The locked file.
        path: PathBuf,
    },
    /// The directory or file does not belong to this broker, or is not a Tailwater data directory.
    #[error("{}: {what}", path.display())]
    Foreign {
        /// The file or directory that does not match.
        path: PathBuf,
        /// Description of the mismatch.
        what: String,
    },
    /// The master key is wrong or missing, or was given for a directory that is not encrypted.
    #[error("{}: {what}", path.display())]
    MasterKey {
        /// The data directory or a key file.
        path: PathBuf,
        /// Description of the mismatch, and the remedy.
        what: String,
    },
    /// A file requires a format feature that this version does not support.
    #[error("{} requires unsupported feature bit {bit} (file format {version}); use a newer version of Tailwater", path.display())]
    UnknownFeature {
        /// The file.
        path: PathBuf,
        /// The lowest unknown incompatible bit.
        bit: u32,
        /// The file's format version.
        version: u16,
    },
    /// A file that the operation depends on is corrupt.
    #[error(transparent)]
    Corrupt(#[from] Corrupt),
    /// The cluster metadata in the WAL cannot be decoded. Contains the decoder's error.
    #[error("{0}")]
    MetadataUnreadable(MetadataDecodeError),
    /// Free disk space is below the reserve. Appends are rejected until space is freed.
    #[error("free space on the disk is below the reserve; delete data or lower --disk-reserve")]
    DiskFull,
    /// Like `DiskFull`, for a data directory on tmpfs.
    #[error(
        "in-memory storage is full (the limit is {} MiB); delete topics or records, shorten their retention, or raise --in-memory-size",
        .limit_bytes >> 20
    )]
    MemoryFull {
        /// The size limit of the data directory.
        limit_bytes: u64,
    },
    /// The record batch is larger than storage supports.
    #[error("record batch of {bytes} bytes exceeds the limit of {limit} bytes")]
    BatchTooLarge {
        /// Size of the batch in bytes.
        bytes: usize,
        /// Maximum batch size in bytes.
        limit: usize,
    },
    /// The log is offline because corruption was found in it.
    #[error("the partition is offline: {0}")]
    Offline(Corrupt),
    /// The log was dropped.
    #[error("the log was deleted")]
    Dropped,
    /// The offset lies outside the log.
    #[error("offset {offset} is outside the log's range {log_start}..={end}")]
    OffsetOutOfRange {
        /// The requested offset.
        offset: i64,
        /// The log start offset.
        log_start: i64,
        /// The highest valid offset.
        end: i64,
    },
    /// A batch or leader epoch starts below the log end offset, or its epoch is older than the
    /// log's last epoch.
    #[error(
        "cannot append at offset {offset} with leader epoch {epoch}: the log ends at offset {end} \
         in epoch {last_epoch}"
    )]
    OutOfOrderAppend {
        /// Start offset of the batch or epoch.
        offset: i64,
        /// Leader epoch that was appended.
        epoch: i32,
        /// The log end offset.
        end: i64,
        /// The log's last epoch; -1 if it has none.
        last_epoch: i32,
    },
    /// The log is being truncated and rejects changes until the truncation completes.
    #[error("the log is being truncated")]
    Truncating,
    /// The log is moving to another shard, and rejects changes until it has arrived.
    #[error("the log is moving to another shard")]
    Moving,
    /// The shard is shutting down.
    #[error("the shard is shutting down")]
    ShuttingDown,
}

impl StorageError {
    /// Returns a function for `map_err` that adds the failed operation and the path to an I/O
    /// error.
    pub(crate) fn io(
        doing: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io {
            doing,
            path,
            source,
        }
    }

    /// Wraps a failed fsync. The I/O error kind is erased so that callers never mistake the error
    /// for a full disk and retry: the data may already be lost.
    pub(crate) fn unsynced(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let failed = Self::io("cannot sync", path);
        move |source| failed(io::Error::other(source))
    }

    /// Wraps a failure to remove a file that must not coexist with its replacement. The I/O error
    /// kind is erased so that callers never mistake the error for a full disk and retry.
    pub(crate) fn removal_failed(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let failed = Self::io("cannot remove", path);
        move |source| failed(io::Error::other(source))
    }

    /// Returns whether a write failed for lack of disk space. The data being written still exists
    /// elsewhere, so the write can be retried once space is available.
    pub(crate) fn is_no_space(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
    }

    /// Returns whether the file was not found.
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    pub(crate) fn master_key(path: impl Into<PathBuf>, what: impl ToString) -> Self {
        Self::MasterKey {
            path: path.into(),
            what: what.to_string(),
        }
    }

    pub(crate) fn corrupt(
        file: impl Into<PathBuf>,
        position: u64,
        what: impl Into<String>,
    ) -> Self {
        Self::Corrupt(Corrupt {
            file: file.into(),
            position,
            what: what.into(),
        })
    }
}

/// Error of a log read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The offset is below the log start offset or above the log end offset.
    #[error("offset {offset} is outside the log's range {log_start}..={end}")]
    OffsetOutOfRange {
        /// The requested offset.
        offset: i64,
        /// The log start offset.
        log_start: i64,
        /// The highest valid offset.
        end: i64,
    },
    /// The offset is in the log, but below the local log start offset.
    #[error("the records exist only in remote storage")]
    NotLocal,
    /// Corruption was found, and the log is now offline.
    #[error(transparent)]
    Corrupt(#[from] Corrupt),
    /// The log was dropped.
    #[error("the log was deleted")]
    Dropped,
    /// The log was truncated during the read. The caller should retry.
    #[error("the log was truncated")]
    Truncated,
    /// The file could not be read.
    #[error("cannot read {}: {what}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The operating system's error message.
        what: String,
        /// Whether the file or the device is at fault, as opposed to a lack of descriptors or
        /// memory, or a deletion.
        is_damage: bool,
    },
}

impl ReadError {
    /// Wraps a failed read, and classifies it as damage unless the error is transient.
    pub(crate) fn io(path: impl Into<PathBuf>, error: &io::Error) -> Self {
        /// `ENFILE` and `EMFILE`, which have no [`io::ErrorKind`].
        const TOO_MANY_FILES: [i32; 2] = [23, 24];
        use io::ErrorKind::{Interrupted, OutOfMemory, WouldBlock};

        let is_transient = matches!(error.kind(), Interrupted | OutOfMemory | WouldBlock)
            || error
                .raw_os_error()
                .is_some_and(|code| TOO_MANY_FILES.contains(&code));

        Self::Io {
            path: path.into(),
            what: error.to_string(),
            is_damage: !is_transient,
        }
    }
}
