//! Implements the broker's `ObjectStore` trait on the `object_store` crate.
//!
//! That crate needs tokio, which the broker's per-CPU threads (*shards*) do not run.
//! [`CloudStore::request`] therefore spawns each request on an [`Executor`], and gives the shard a
//! future that waits for the result. [`BucketClient`] makes the requests, and hides the differences
//! between servers.
//!
//! Each handle belongs to a [`Lane`], a queue whose requests never wait behind those of another
//! lane. The bulk lane, for uploads and remote reads, has an executor of its own. The two other
//! lanes share one, and clients wait for them. They serve *diskless* topics, whose records are
//! acknowledged only once they are in the bucket: the *journal* lane writes new records, and the
//! *takeover* lane loads a partition for its new leader.
//!
//! All threads run at low priority. A request to the bucket takes tens of milliseconds anyway,
//! while a produce request to a local topic would be delayed noticeably if its shard were
//! preempted.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::list::{PaginatedListOptions, PaginatedListResult};
use object_store::path::Path;
use object_store::{GetOptions, GetResult, ObjectStoreExt};
use tailwater_shards_api::lower_thread_priority;
use tailwater_shards_api::object_store::{
    DIRECTORIES_MAX, Lane, ObjectError, ObjectErrorKind, ObjectFuture, ObjectInfo, ObjectPage,
    ObjectStore, PAGE_OBJECTS_MAX, PutMode, check_name, directory_prefix,
};
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;

use crate::OpenError;
use crate::error::{ProviderStatus, classify, classify_lookup, status_and_code};
use crate::provider::{ProviderClient, SERVICE_RETRIES_MAX, client_factory};
use crate::runtime::DetachedRuntime;

/// The maximum number of an [`Executor`]'s threads for HTTP, and of further ones for DNS lookups.
const THREADS_MAX: usize = 4;

/// The maximum number of requests in flight in a [`Lane`]. Each needs a connection. Further
/// requests wait in FIFO order, until their callers drop them.
const IN_FLIGHT_MAX: usize = 64;

/// The most memory that a get reserves before the bytes have arrived.
const RESERVED_BYTES_MAX: u64 = 32 << 20;

/// A prefix of a cloud bucket. Dropping a request cancels it, and dropping the last handle stops
/// the store's threads.
pub struct CloudStore {
    state: Arc<StoreState>,
    lane: Lane,
}

struct StoreState {
    url: String,
    /// Runs [`Lane::Bulk`].
    bulk: Executor,
    /// Runs the other lanes.
    urgent: Executor,
    in_flight: [Arc<Semaphore>; Lane::ALL.len()],
}

/// A tokio runtime with its own HTTP client. With a shared client, an urgent request could reuse a
/// connection that the busy threads of the bulk lane drive.
struct Executor {
    bucket: Arc<BucketClient>,
    runtime: DetachedRuntime,
}

impl Executor {
    fn start(bucket: BucketClient, thread_name: &str) -> Result<Self, OpenError> {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder
            .worker_threads(cpus.min(THREADS_MAX))
            .max_blocking_threads(THREADS_MAX)
            .thread_name(thread_name)
            .on_thread_start(|| drop(lower_thread_priority()));
        Ok(Self {
            bucket: Arc::new(bucket),
            runtime: DetachedRuntime::start(&mut builder)?,
        })
    }
}

struct BucketClient {
    client: Box<dyn ProviderClient>,
    /// The start of every key. It is empty or ends in a slash.
    prefix: String,
}

impl CloudStore {
    /// Opens `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX` or `az://CONTAINER/PREFIX` without sending
    /// a request. The prefix is optional. `environment` has the variables that select the endpoint
    /// and the credentials.
    ///
    /// Starts the store's threads, which inherit the caller's CPU affinity, so do not call it on a
    /// shard.
    ///
    /// # Errors
    /// Fails if the URL, a variable or a credential file is invalid, or if the system has no CA
    /// certificates.
    pub fn open(
        url: &str,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, OpenError> {
        let BucketUrl {
            scheme,
            bucket,
            prefix,
        } = parse_url(url).ok_or(OpenError::InvalidUrl)?;
        // The broker retries by itself.
        let retries_max = 0;
        let build_client = client_factory(scheme, bucket, environment, retries_max)?;
        let start = |thread_name: &str| {
            let client = build_client()?;
            let prefix = prefix.clone();
            Executor::start(BucketClient { client, prefix }, thread_name)
        };

        let state = Arc::new(StoreState {
            url: url.to_owned(),
            bulk: start("remote-storage")?,
            urgent: start("remote-urgent")?,
            in_flight: Lane::ALL.map(|_| Arc::new(Semaphore::new(IN_FLIGHT_MAX))),
        });
        Ok(Self {
            state,
            lane: Lane::Bulk,
        })
    }

    /// Runs the future that `operation` returns for `name` on the store's threads.
    fn request<T, F>(
        &self,
        name: &str,
        operation: impl FnOnce(Arc<BucketClient>, String) -> F,
    ) -> ObjectFuture<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, ObjectError>> + Send + 'static,
    {
        let executor = match self.lane {
            Lane::Journal | Lane::Takeover => &self.state.urgent,
            Lane::Bulk => &self.state.bulk,
        };
        let in_flight = Arc::clone(&self.state.in_flight[self.lane as usize]);
        let operation = operation(Arc::clone(&executor.bucket), name.to_owned());
        let handle = executor.runtime.handle.clone();

        Box::pin(async move {
            let task = handle.spawn(async move {
                let _permit = in_flight.acquire().await;
                operation.await
            });

            // Cancel the task if the caller drops this future.
            let _abort = AbortOnDrop(task.abort_handle());
            task.await.map_err(|error| unavailable(error.to_string()))?
        })
    }
}

/// The result of [`open_bucket`].
pub struct OpenedBucket {
    /// A client for the whole bucket.
    pub store: Box<dyn object_store::ObjectStore>,
    /// The URL's prefix of keys, which the client does not add by itself.
    pub prefix: String,
}

/// Builds a plain `object_store` client for a service, which is a program beside the broker with
/// its own tokio runtime. Takes the same arguments as [`CloudStore::open`], and also returns the
/// URL's prefix. The client retries a failed request twice. It limits the size of every response
/// but a requested range.
///
/// # Errors
/// Fails like [`CloudStore::open`].
pub fn open_bucket(
    url: &str,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<OpenedBucket, OpenError> {
    let BucketUrl {
        scheme,
        bucket,
        prefix,
    } = parse_url(url).ok_or(OpenError::InvalidUrl)?;
    let build_client = client_factory(scheme, bucket, environment, SERVICE_RETRIES_MAX)?;
    let store = build_client()?;
    Ok(OpenedBucket { store, prefix })
}

/// The parts of a URL such as `s3://bucket/directory`.
struct BucketUrl<'a> {
    /// The scheme, which selects the provider.
    scheme: &'a str,
    /// The bucket's name.
    bucket: &'a str,
    /// The prefix of all keys.
    prefix: String,
}

/// Splits a URL into its scheme, its bucket and the prefix of its keys.
fn parse_url(url: &str) -> Option<BucketUrl<'_>> {
    let (scheme, location) = url.split_once("://")?;
    let location = location.trim_end_matches('/');
    let (bucket, directory) = location.split_once('/').unwrap_or((location, ""));
    let is_valid = check_name(location).is_ok()
        && bucket
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        && !directory.contains(['?', '#', '@', ':']);
    is_valid.then_some(BucketUrl {
        scheme,
        bucket,
        prefix: directory_prefix(directory).ok()?,
    })
}

impl ObjectStore for CloudStore {
    fn put(&self, name: &str, data: Vec<Bytes>, mode: PutMode) -> ObjectFuture<()> {
        self.request(name, |bucket, name| async move {
            bucket.put(&name, data, mode).await
        })
    }

    fn get(&self, name: &str, range: Range<u64>) -> ObjectFuture<Bytes> {
        self.request(name, |bucket, name| async move {
            bucket.get(&name, range).await
        })
    }

    fn list(&self, directory: &str, after: Option<&str>) -> ObjectFuture<ObjectPage> {
        let after = after.map(str::to_owned);
        self.request(directory, |bucket, directory| async move {
            bucket.list(&directory, after).await
        })
    }

    fn list_directories(&self, directory: &str) -> ObjectFuture<Vec<String>> {
        self.request(directory, |bucket, directory| async move {
            bucket.list_directories(&directory).await
        })
    }

    fn delete(&self, name: &str) -> ObjectFuture<()> {
        self.request(
            name,
            |bucket, name| async move { bucket.delete(&name).await },
        )
    }

    fn in_lane(&self, lane: Lane) -> Option<Arc<dyn ObjectStore>> {
        let state = Arc::clone(&self.state);
        Some(Arc::new(Self { state, lane }))
    }
}

impl BucketClient {
    fn path(&self, name: &str) -> Result<Path, ObjectError> {
        check_name(name)?;
        Path::parse(format!("{}{name}", self.prefix)).map_err(|error| classify(error.into()))
    }

    async fn put(&self, name: &str, data: Vec<Bytes>, mode: PutMode) -> Result<(), ObjectError> {
        let mode = match mode {
            PutMode::Create => object_store::PutMode::Create,
            PutMode::Overwrite => object_store::PutMode::Overwrite,
        };
        let path = self.path(name)?;
        let payload = data.into_iter().collect();
        self.client
            .put_opts(&path, payload, mode.into())
            .await
            .map(drop)
            .map_err(classify)
    }

    /// Reads the part of `range` that exists, which may be empty.
    async fn get(&self, name: &str, range: Range<u64>) -> Result<Bytes, ObjectError> {
        let path = self.path(name)?;
        // HTTP has no empty ranges, so request one byte for an empty range. Limit the end, because
        // servers parse positions as signed integers.
        let end = range.end.min(i64::MAX.unsigned_abs());
        let requested = if range.start < end {
            range.start..end
        } else {
            0..1
        };
        let options = GetOptions {
            range: Some(requested.into()),
            ..GetOptions::default()
        };

        let response = match self
            .client
            .get_opts(&path, options)
            .await
            .map_err(classify_lookup)
        {
            // Status 416, Range Not Satisfiable: the range starts at or after the object's end.
            Err(error)
                if matches!(
                    status_and_code(&error.detail),
                    Some(ProviderStatus { status: 416, .. })
                ) =>
            {
                return Ok(Bytes::new());
            }
            // Azurite, the Azure emulator, sends an empty range instead of status 416.
            Err(error) if error.detail.contains("Wanted range starting at") => {
                return Ok(Bytes::new());
            }
            // A server may ignore the range (RFC 9110, section 14.2), as some do for an empty
            // object. Request the whole object instead.
            Err(error) if error.detail.contains("non-partial response") => {
                self.client.get(&path).await.map_err(classify_lookup)?
            }
            response => response?,
        };

        // The response may cover more or less than `range`, so return only the overlap.
        let received = response.range.clone();
        let index = |position: u64| {
            (position.clamp(received.start, received.end) - received.start) as usize
        };
        let body = read_body(response).await?;
        Ok(body.slice(index(range.start.min(end))..index(end)))
    }

    async fn delete(&self, name: &str) -> Result<(), ObjectError> {
        match self
            .client
            .delete(&self.path(name)?)
            .await
            .map_err(classify_lookup)
        {
            Err(error) if error.kind == ObjectErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    async fn list(
        &self,
        directory: &str,
        after: Option<String>,
    ) -> Result<ObjectPage, ObjectError> {
        let page = self.list_page(directory, None, after).await?;
        let below = directory_prefix(directory)?;

        let objects = page.result.objects.iter().filter_map(|object| {
            let name = object.location.as_ref().strip_prefix(&self.prefix)?;
            let is_object = name.starts_with(&below) && check_name(name).is_ok();
            is_object.then(|| ObjectInfo {
                name: name.to_owned(),
                bytes: object.size,
            })
        });
        Ok(ObjectPage {
            objects: objects.collect(),
            next: page.page_token,
        })
    }

    async fn list_directories(&self, directory: &str) -> Result<Vec<String>, ObjectError> {
        let mut names = BTreeSet::new();
        let mut token = None;
        for _ in 0..DIRECTORIES_MAX / PAGE_OBJECTS_MAX {
            let page = self.list_page(directory, Some("/"), token).await?;
            let found = page
                .result
                .common_prefixes
                .iter()
                .filter_map(Path::filename);
            names.extend(
                found
                    .filter(|name| check_name(name).is_ok())
                    .map(str::to_owned),
            );

            token = page.page_token;
            if token.is_none() {
                return Ok(names.into_iter().collect());
            }
        }
        Err(unavailable(format!(
            "too many directories in {directory:?}"
        )))
    }

    /// Requests one page of a listing. `token` is the previous page's continuation token.
    async fn list_page(
        &self,
        directory: &str,
        delimiter: Option<&'static str>,
        token: Option<String>,
    ) -> Result<PaginatedListResult, ObjectError> {
        let prefix = format!("{}{}", self.prefix, directory_prefix(directory)?);
        let options = PaginatedListOptions {
            delimiter: delimiter.map(Into::into),
            max_keys: Some(PAGE_OBJECTS_MAX),
            page_token: token.clone(),
            ..PaginatedListOptions::default()
        };

        let prefix = Some(prefix.as_str()).filter(|prefix| !prefix.is_empty());
        let mut page = self
            .client
            .list_paginated(prefix, options)
            .await
            .map_err(classify)?;
        page.page_token.take_if(|next| next.is_empty());

        // Reject a page that is too large. Also reject a repeated token, because the listing would
        // never end.
        let entries = page
            .result
            .objects
            .len()
            .max(page.result.common_prefixes.len());
        if entries > PAGE_OBJECTS_MAX || (token.is_some() && page.page_token == token) {
            return Err(unavailable(format!(
                "the server does not paginate the listing of {directory:?}"
            )));
        }
        Ok(page)
    }
}

/// Reads exactly the bytes that a response announces into one buffer.
async fn read_body(response: GetResult) -> Result<Bytes, ObjectError> {
    let expected = response.range.end - response.range.start;
    let mut data = Vec::with_capacity(expected.min(RESERVED_BYTES_MAX) as usize);
    let mut chunks = response.into_stream();
    while data.len() as u64 <= expected
        && let Some(chunk) = chunks.try_next().await.map_err(classify)?
    {
        data.extend_from_slice(&chunk);
    }
    if data.len() as u64 != expected {
        return Err(unavailable(format!(
            "the response does not have the announced {expected} bytes"
        )));
    }
    Ok(data.into())
}

fn unavailable(detail: String) -> ObjectError {
    ObjectError::new(ObjectErrorKind::Unavailable, detail)
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Prints only the URL, because the provider's client holds credentials.
impl fmt::Debug for CloudStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CloudStore").field(&self.state.url).finish()
    }
}
