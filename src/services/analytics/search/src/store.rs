//! Opens, replaces and deletes the search indexes on this process's disk, for the jobs that write
//! them and the searches that read them.
//!
//! Each index is in the directory `JOB_ID/BUILD`, where `BUILD` is its creation time. A rebuild
//! gets a new directory, because a segment merge of the old index may still be writing. A corrupt
//! index is deleted, so that its job builds it again from the topic.
//!
//! Tantivy does not verify checksums when it reads, so each segment file is verified once. A later
//! media error is found only at a restart or after a failed read.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;
use std::{fs, io, panic};

use tailwater_service::lock;
use tailwater_source::Offsets;
use uuid::Uuid;

use crate::error::{Result, SearchError};
use crate::index::{IndexIdentity, TopicIndex};

/// A job's index, if it is open. The mutex is held while it is opened or replaced.
type Slot = Arc<Mutex<Option<Arc<TopicIndex>>>>;

/// The local indexes by job ID. Its methods block.
pub(crate) struct IndexStore {
    directory: PathBuf,
    slots: Mutex<BTreeMap<Uuid, Slot>>,
}

impl IndexStore {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            slots: Mutex::default(),
        }
    }

    /// Returns a job's index, unless it is missing or corrupt.
    pub(crate) fn get(&self, job: Uuid) -> Result<Option<Arc<TopicIndex>>> {
        let slot = self.slot(job);
        let mut slot = lock(&slot);
        if slot.is_none()
            && let Some(path) = entries(&self.job_directory(job))?.pop_last()
        {
            *slot = self
                .delete_if_corrupt(job, || TopicIndex::open(path))?
                .map(Arc::new);
        }
        Ok(slot.clone())
    }

    /// Returns a job's index if it is intact, was built with the topic and settings in `identity`,
    /// and is not ahead of `log_end`. Otherwise replaces it with an empty one.
    pub(crate) fn get_or_create(
        &self,
        job: Uuid,
        identity: IndexIdentity,
        log_end: &Offsets,
    ) -> Result<Arc<TopicIndex>> {
        // Open the index if it is on disk, and keep it if it is still usable.
        self.get(job)?;
        let slot = self.slot(job);
        let mut slot = lock(&slot);
        if let Some(index) = &*slot {
            let commit = index.last_commit();
            let is_in_log = commit
                .offsets
                .iter()
                .all(|(partition, offset)| Some(offset) <= log_end.get(partition));
            if commit.identity == identity
                && is_in_log
                && self.delete_if_corrupt(job, || index.verify())?.is_some()
            {
                return Ok(Arc::clone(index));
            }
        }

        // Start an empty index in a new build directory, which only this user can read.
        *slot = None;
        let directory = self.job_directory(job);
        delete(&directory);
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory)?;
        let build = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let index = TopicIndex::create(directory.join(build.to_string()), identity)?;
        Ok(Arc::clone(slot.insert(Arc::new(index))))
    }

    /// Deletes the indexes of all other jobs.
    pub(crate) fn retain(&self, jobs: &BTreeSet<Uuid>) -> Result<()> {
        for path in entries(&self.directory)? {
            let job = path
                .file_name()
                .and_then(|name| name.to_str()?.parse().ok());
            if job.is_some_and(|job| !jobs.contains(&job)) {
                delete(&path);
            }
        }
        lock(&self.slots).retain(|job, _| jobs.contains(job));
        Ok(())
    }

    /// Returns the size of a job's files, whether or not its index is open.
    pub(crate) fn size_bytes(&self, job: Uuid) -> io::Result<u64> {
        let mut bytes = 0;
        for build in entries(&self.job_directory(job))? {
            for file in entries(&build)? {
                // A merge may have deleted the file meanwhile.
                bytes += fs::metadata(file).map_or(0, |metadata| metadata.len());
            }
        }
        Ok(bytes)
    }

    /// Returns the free space of the indexes' file system.
    pub(crate) fn free_bytes(&self) -> io::Result<u64> {
        let file_system = rustix::fs::statvfs(&self.directory)?;
        Ok(file_system.f_bavail.saturating_mul(file_system.f_frsize))
    }

    /// Returns the result of `read`. If that reports corruption or panics, deletes the job's index
    /// and returns `None`.
    fn delete_if_corrupt<T>(
        &self,
        job: Uuid,
        read: impl FnOnce() -> Result<T>,
    ) -> Result<Option<T>> {
        let panicked = |_| Err(SearchError::Corrupt("a file cannot be parsed".to_owned()));
        match panic::catch_unwind(panic::AssertUnwindSafe(read)).unwrap_or_else(panicked) {
            Err(error) if error.is_corruption() => {
                tracing::warn!(%job, %error, "deleting an unusable index");
                delete(&self.job_directory(job));
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    fn slot(&self, job: Uuid) -> Slot {
        Arc::clone(lock(&self.slots).entry(job).or_default())
    }

    fn job_directory(&self, job: Uuid) -> PathBuf {
        self.directory.join(job.to_string())
    }
}

fn entries(directory: &Path) -> io::Result<BTreeSet<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        listing => listing?.map(|entry| Ok(entry?.path())).collect(),
    }
}

fn delete(directory: &Path) {
    // Rename the directory first, so that a writer that is shutting down cannot add files. The new
    // name looks like a job's ID, so `retain` deletes it after a crash.
    let renamed = directory.with_file_name(
        Uuid::from_u128(UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos()).to_string(),
    );
    if let Err(error) = fs::rename(directory, &renamed).and_then(|()| fs::remove_dir_all(renamed))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(directory = %directory.display(), %error, "cannot delete an index");
    }
}
