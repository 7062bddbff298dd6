//! The persistent ID of an *instance*, which is one of a cluster's processes that run the analytics
//! service.
//!
//! Jobs are assigned to instances by this ID. When the cluster has its first job, the runtime calls
//! [`InstanceFile::open`], which reads the ID from the file `instance-id` in `--analytics-dir`, or
//! creates a random one. The file stays locked, so that two processes cannot share a directory and
//! an ID.

use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use uuid::Uuid;

use crate::JobError;

/// The instance's ID, and the lock on its file. The ID survives a restart, so that the instance
/// keeps its jobs and their local data, such as search indexes.
pub(crate) struct InstanceFile {
    pub(crate) id: Uuid,
    _lock: File,
}

impl InstanceFile {
    pub(crate) fn open(directory: &Path) -> Result<Self, JobError> {
        Self::try_open(directory).map_err(|error| {
            let directory = directory.display();
            JobError::Unavailable(format!(
                "cannot use directory {directory}: {error}; name another with --analytics-dir"
            ))
        })
    }

    fn try_open(directory: &Path) -> io::Result<Self> {
        // Keep the directory private, because the indexes in it reveal the contents of topics.
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;

        let path = directory.join("instance-id");
        let file = File::options().append(true).create(true).open(&path)?;
        file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::other("another instance is using it"),
            TryLockError::Error(error) => error,
        })?;

        // The file is empty on the first start.
        let id = match Uuid::try_parse_ascii(&std::fs::read(&path)?) {
            Ok(id) => id,
            Err(_) => {
                let id = random_id();
                std::fs::write(&path, id.to_string())?;
                id
            }
        };
        Ok(Self { id, _lock: file })
    }
}

/// Returns a new ID for an instance or a job.
pub(crate) fn random_id() -> Uuid {
    uuid::Builder::from_random_bytes(tailwater_security::random_bytes()).into_uuid()
}
