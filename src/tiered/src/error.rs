//! The error of remote storage operations.

use tailwater_codec::DecodeError;
use tailwater_shards::Counter;
use tailwater_shards::object_store::{ObjectError, ObjectErrorKind};

/// A failed operation on a bucket. Failures of the store or its contents are already counted and
/// logged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemoteError {
    /// A timeout, or a network or server error. A put may have taken effect, or may do so later.
    #[error("remote storage is unavailable (request for '{object}'): {detail}")]
    Unavailable {
        /// The name of the object or directory.
        object: String,
        /// The store's message.
        detail: String,
    },
    /// The store rejected the credentials, or they lack a permission.
    #[error(
        "access to '{object}' was denied; check the credentials and their permissions: {detail}"
    )]
    Denied {
        /// The name of the object or directory.
        object: String,
        /// The store's message.
        detail: String,
    },
    /// The store is out of space or over its quota.
    #[error("no space for object {object}; free space in the bucket or raise its quota: {detail}")]
    Full {
        /// The object's name.
        object: String,
        /// The store's message.
        detail: String,
    },
    /// An object does not exist. If the manifest that references it is not the latest, that may be
    /// normal.
    #[error("object {object} is missing")]
    Missing {
        /// The object's name.
        object: String,
    },
    /// An object fails its checksum or authentication, or contradicts its manifest.
    #[error("object {object} is corrupt: {detail}")]
    Corrupt {
        /// The object's name.
        object: String,
        /// The check that failed.
        detail: String,
    },
    /// Another writer created this object first, or has superseded this writer.
    #[error("object {object} was written by another leader or cluster")]
    Conflict {
        /// The other writer's object.
        object: String,
    },
    /// An object needs a master key that is not configured, or is unencrypted although a master key
    /// is configured.
    #[error("cannot read object {object}: {detail}")]
    WrongKey {
        /// The object's name.
        object: String,
        /// A description of the mismatch.
        detail: String,
    },
    /// An object is intact, but has an unknown format version.
    #[error(
        "object {object} has format version {version}, but this release reads only version {}; for \
         a higher one, use a newer version of Tailwater",
        crate::envelope::VERSION
    )]
    UnsupportedVersion {
        /// The object's name.
        object: String,
        /// The object's version.
        version: u8,
    },
    /// The store overwrites an object on a create-only put, so writers cannot be fenced.
    #[error(
        "the object store ignores create-only puts (If-None-Match); use one that supports them"
    )]
    NoConditionalPut,
    /// A write to a bucket that was opened read-only.
    #[error("the bucket is read-only")]
    ReadOnly,
    /// The caller's batches, range or manifest edit are invalid.
    #[error("invalid remote storage operation: {0}")]
    InvalidInput(String),
}

/// The way in which a failure of the store or its contents is reported.
pub(crate) struct Condition {
    /// The counter of such failures.
    pub(crate) counter: Counter,
    /// The log message.
    pub(crate) message: &'static str,
}

impl RemoteError {
    /// Returns whether an object is missing or corrupt, which a retry does not change.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Missing { .. } | Self::Corrupt { .. })
    }

    pub(crate) fn from_store(object: &str, error: ObjectError) -> Self {
        let object = object.to_owned();
        let detail = error.detail;
        match error.kind {
            ObjectErrorKind::NotFound => Self::Missing { object },
            ObjectErrorKind::AlreadyExists => Self::Conflict { object },
            ObjectErrorKind::Denied => Self::Denied { object, detail },
            ObjectErrorKind::Full => Self::Full { object, detail },
            ObjectErrorKind::Unavailable => Self::Unavailable { object, detail },
        }
    }

    pub(crate) fn corrupt(object: &str, detail: impl ToString) -> Self {
        let object = object.to_owned();
        let detail = detail.to_string();
        Self::Corrupt { object, detail }
    }

    pub(crate) fn wrong_key(object: &str, detail: impl ToString) -> Self {
        let object = object.to_owned();
        let detail = detail.to_string();
        Self::WrongKey { object, detail }
    }

    pub(crate) fn invalid(detail: impl ToString) -> Self {
        Self::InvalidInput(detail.to_string())
    }

    /// Returns the counter and the log message of a failure of the store or its contents.
    pub(crate) fn condition(&self) -> Option<Condition> {
        Some(match self {
            Self::Unavailable { .. } => Condition {
                counter: Counter::RemoteErrorsUnavailable,
                message: "remote storage is unavailable",
            },
            Self::Denied { .. } => Condition {
                counter: Counter::RemoteErrorsDenied,
                message: "remote storage denied access",
            },
            Self::Full { .. } => Condition {
                counter: Counter::RemoteErrorsFull,
                message: "remote storage is full",
            },
            Self::Missing { .. } => Condition {
                counter: Counter::RemoteErrorsMissing,
                message: "a remote object is missing",
            },
            Self::Corrupt { .. } => Condition {
                counter: Counter::RemoteErrorsCorrupt,
                message: "a remote object is corrupt",
            },
            Self::Conflict { .. } => Condition {
                counter: Counter::RemoteErrorsConflict,
                message: "a remote write conflicts with another writer",
            },
            Self::WrongKey { .. } => Condition {
                counter: Counter::RemoteErrorsWrongKey,
                message: "wrong encryption key for remote storage",
            },
            Self::UnsupportedVersion { .. } | Self::NoConditionalPut => Condition {
                counter: Counter::RemoteErrorsUnsupported,
                message: "remote storage is incompatible",
            },
            Self::ReadOnly | Self::InvalidInput(_) => return None,
        })
    }
}

/// The reason that a manifest, page or index is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FormatError {
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    #[error("{0}")]
    Inconsistent(&'static str),
}

/// Fails with `problem` unless `condition` holds.
pub(crate) fn ensure(condition: bool, problem: &'static str) -> Result<(), FormatError> {
    if !condition {
        return Err(FormatError::Inconsistent(problem));
    }
    Ok(())
}
