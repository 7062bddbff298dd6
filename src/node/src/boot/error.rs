//! The reasons for rejecting the value of a setting. [`tailwater_settings::Settings`] adds the key,
//! its value and its source to the message.

use std::io;

use tailwater_settings::secrets::SecretFileError;
use tailwater_settings::{AddressError, ValueError};

use super::listeners::ListenerError;

/// The reason why the value of one of the broker's settings is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidValue {
    #[error(transparent)]
    Value(#[from] ValueError),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Listener(#[from] ListenerError),
    #[error(transparent)]
    SecretFile(#[from] SecretFileError),

    #[error("expected at least {} MiB; a number without a unit is in bytes", .bytes_min >> 20)]
    TooSmall { bytes_min: u64 },
    #[error("expected a size from 16KiB to 512KiB")]
    WalBatchSize,
    #[error("expected a size of at least 8KiB")]
    WalBypassSize,

    #[error("expected a directory")]
    NoDirectory,
    #[error(
        "found {count} directories, but only one is supported: choose one, or combine the disks \
         into one volume"
    )]
    SeveralDirectories { count: usize },
    #[error("{0}")]
    NoAbsolutePath(io::Error),

    #[error("expected NAME=FILE")]
    NotUserAndFile,
    #[error("expected a file, or topic:NAME")]
    EmptyAuditLog,
    #[error(
        "a wildcard ACL would allow forging this topic: use a name that begins with _tailwater, \
         such as topic:_tailwater_audit"
    )]
    UnprotectedAuditTopic,
    #[error("cannot write to this file: {0}")]
    Unwritable(io::Error),
    #[error("expected the path of a file with one `Name: value` on each line: {0}")]
    UnreadableHeaders(io::Error),

    #[error(
        "the kernel polls only before a shard sleeps, so use `--poll park` or `--poll adaptive`"
    )]
    BusyPollWithSpin,
    #[error("CPU {cpu} is not available to this process (available: {usable:?})")]
    UnavailableCpu { cpu: usize, usable: Vec<usize> },

    #[error("with multiple listeners, each address must be NAME://HOST:PORT")]
    UnnamedAddress,
    #[error("no listener is named {name}")]
    UnknownListener { name: String },
}
