//! An object store in a directory, for `file://` URLs.
//!
//! Each request becomes a job for a pool of threads, which make the blocking calls in
//! directory_files.rs. There is one pool per [`Lane`] (request queue), so that urgent requests
//! never wait behind bulk uploads.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use rustix::thread::CpuSet;

use super::directory_files::ObjectFiles;
use super::{
    Lane, ObjectError, ObjectErrorKind, ObjectFuture, ObjectPage, ObjectStore, PutMode, check_name,
    directory_prefix,
};
use crate::worker_pool::{Job, run_job, start_threads};

/// Threads per lane. They mostly wait for the disk or the file server.
const THREADS: usize = 8;

/// The maximum number of queued and running requests in a lane. Further requests fail as
/// unavailable.
const REQUESTS_MAX: usize = 4096;

/// An [`ObjectStore`] that keeps each object in a file of the same name. Processes may share the
/// directory.
///
/// The file system must support hard links. All I/O runs on the store's own threads, which start
/// with the first request of their [`Lane`], so a hung network file system delays nothing else.
#[derive(Clone, Debug)]
pub struct DirectoryStore {
    state: Arc<StoreState>,
    lane: Lane,
}

#[derive(Debug)]
struct StoreState {
    files: Arc<ObjectFiles>,
    cpus: Option<CpuSet>,
    queues: [RequestQueue; Lane::ALL.len()],
}

/// The requests of one [`Lane`].
#[derive(Debug, Default)]
struct RequestQueue {
    /// Counts the requests: each queued or running request holds one further reference.
    requests: Arc<()>,
    jobs: OnceLock<Sender<Job>>,
}

impl DirectoryStore {
    /// Creates a store in `root` without any I/O. The first put creates the directory. The store's
    /// threads get the CPU affinity of the calling thread.
    pub fn new(root: impl Into<PathBuf>) -> DirectoryStore {
        let state = Arc::new(StoreState {
            files: Arc::new(ObjectFiles::new(root.into())),
            cpus: rustix::thread::sched_getaffinity(None).ok(),
            queues: Default::default(),
        });
        DirectoryStore {
            state,
            lane: Lane::Bulk,
        }
    }

    /// Runs `operation` on one of the threads, passing it the validated `name`.
    fn request<T: Send + 'static>(
        &self,
        name: Result<String, ObjectError>,
        operation: impl Fn(&ObjectFiles, &str) -> io::Result<T> + Send + Sync + 'static,
    ) -> ObjectFuture<T> {
        let Self { state, lane } = self.clone();
        Box::pin(async move {
            let name = name?;
            let queue = &state.queues[lane as usize];
            if Arc::strong_count(&queue.requests) > REQUESTS_MAX {
                let detail = format!("{REQUESTS_MAX} requests are waiting for the file system");
                return Err(ObjectError::new(ObjectErrorKind::Unavailable, detail));
            }

            // Give the queued job only a weak reference to the operation. If the caller times out
            // and drops this future, the data of a put is then freed at once, and the job fails as
            // interrupted.
            let operation = Arc::new(operation);
            let queued = Arc::downgrade(&operation);
            let files = Arc::clone(&state.files);
            let counted = Arc::clone(&queue.requests);
            let work = move || {
                // The request counts against the limit until the job ends.
                let _counted = counted;
                let operation = queued.upgrade().ok_or(ErrorKind::Interrupted.into());
                let result = operation.and_then(|operation| operation(&files, &name));
                result.map_err(|error| {
                    let detail = format!("{}: {error}", files.path(&name).display());
                    ObjectError::new(classify(&error), detail)
                })
            };

            let submit = |job| {
                let thread_name = match lane {
                    Lane::Journal | Lane::Takeover => "remote-urgent",
                    Lane::Bulk => "remote-files",
                };

                // The lane's threads start with its first request.
                let start = || start_threads(thread_name, THREADS, state.cpus);
                let sent = queue.jobs.get_or_init(start).send(job);
                sent.unwrap_or_else(|_| unreachable!("worker threads outlive their queue"));
            };
            run_job(work, submit).await
        })
    }
}

impl ObjectStore for DirectoryStore {
    fn put(&self, name: &str, data: Vec<Bytes>, mode: PutMode) -> ObjectFuture<()> {
        self.request(checked(name), move |files, name| {
            files.put(name, &data, mode)
        })
    }

    fn get(&self, name: &str, range: Range<u64>) -> ObjectFuture<Bytes> {
        self.request(checked(name), move |files, name| files.get(name, &range))
    }

    fn list(&self, directory: &str, after: Option<&str>) -> ObjectFuture<ObjectPage> {
        let after = after.unwrap_or_default().to_owned();
        self.request(directory_prefix(directory), move |files, prefix| {
            files.list(prefix, &after)
        })
    }

    fn list_directories(&self, directory: &str) -> ObjectFuture<Vec<String>> {
        self.request(directory_prefix(directory), ObjectFiles::list_directories)
    }

    fn delete(&self, name: &str) -> ObjectFuture<()> {
        self.request(checked(name), ObjectFiles::delete)
    }

    fn in_lane(&self, lane: Lane) -> Option<Arc<dyn ObjectStore>> {
        let state = Arc::clone(&self.state);
        Some(Arc::new(Self { state, lane }))
    }
}

fn checked(name: &str) -> Result<String, ObjectError> {
    check_name(name).map(|()| name.to_owned())
}

fn classify(error: &io::Error) -> ObjectErrorKind {
    match error.kind() {
        ErrorKind::NotFound => ObjectErrorKind::NotFound,
        ErrorKind::AlreadyExists => ObjectErrorKind::AlreadyExists,
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => ObjectErrorKind::Denied,
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => ObjectErrorKind::Full,
        _ => ObjectErrorKind::Unavailable,
    }
}
