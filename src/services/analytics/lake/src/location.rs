//! Reads and writes the files of a lake table, in a local directory or under a bucket prefix.
//!
//! [`Location`] wraps an object store. It gives each request a timeout that grows with its size,
//! limits what is read into memory, and reports a failed request as an error that the sink retries.

use std::ffi::OsString;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode};
use tailwater_jobs::JobError;
use tailwater_shards_api::object_store::ObjectErrorKind;

use crate::error::{OrFatal, Result, blocking};

/// The number of requests that a sink has in flight.
pub(crate) const CONCURRENT_REQUESTS: usize = 8;
/// The maximum size of a metadata file that is read.
pub(crate) const READ_BYTES_MAX: usize = 128 << 20;
/// The file with which [`Location::check_conditional_writes`] tests a location.
pub(crate) const PROBE_NAME: &str = "_tailwater/probe";
const LISTED_FILES_MAX: usize = 20_000_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The slowest transfer that does not time out.
const BYTES_PER_SECOND_MIN: usize = 256 << 10;

/// The environment variables that configure a bucket's client.
pub(crate) type StorageVariables = Vec<(OsString, OsString)>;

/// A table's root. File names are relative to it and cannot leave it. Every write is atomic and
/// durable.
#[derive(Clone)]
pub(crate) struct Location {
    url: String,
    store: Arc<dyn ObjectStore>,
    root: Path,
    /// What the store appends to the name of each file.
    suffix: &'static str,
}

impl Location {
    /// Opens an absolute path or a URL, without sending a request.
    pub(crate) async fn open(url: &str, variables: &StorageVariables) -> Result<Self> {
        let url = url.trim_end_matches('/').to_owned();
        let variables = variables.clone();
        let invalid = |reason: String| {
            JobError::Invalid(format!("cannot use the table's location: {reason}"))
        };

        blocking(move || {
            let path = url
                .strip_prefix("file://")
                .or(url.strip_prefix("file:"))
                .unwrap_or(&url);
            let (store, root): (Box<dyn ObjectStore>, _) = if path.starts_with('/') {
                (
                    Box::new(LocalFileSystem::new().with_fsync(true)),
                    path.to_owned(),
                )
            } else if path.contains("://") {
                let bucket =
                    tailwater_cloud::open_bucket(&url.replacen("s3a://", "s3://", 1), variables)
                        .map_err(|error| invalid(error.to_string()))?;
                (bucket.store, bucket.prefix)
            } else {
                return Err(invalid(format!(
                    "{url:?} is neither an absolute path nor an s3://, gs:// or az:// URL"
                )));
            };

            let root = Path::parse(root).map_err(|error| invalid(error.to_string()))?;
            Ok(Self {
                url,
                store: store.into(),
                root,
                suffix: "",
            })
        })
        .await
    }

    /// Returns the location of a directory below this one, in which the name of each file is stored
    /// with `suffix` appended.
    pub(crate) fn child(&self, directory: &str, suffix: &'static str) -> Result<Self> {
        Ok(Self {
            url: self.url_of(directory),
            store: Arc::clone(&self.store),
            root: self.directory_path(directory)?,
            suffix,
        })
    }

    pub(crate) fn url_of(&self, name: &str) -> String {
        format!("{}/{name}", self.url)
    }

    /// Reverses [`Self::url_of`].
    pub(crate) fn name_of<'a>(&self, url: &'a str) -> Result<&'a str> {
        let name = url
            .strip_prefix(&self.url)
            .and_then(|rest| rest.strip_prefix('/'));
        name.ok_or_else(|| {
            JobError::Fatal(format!(
                "the table refers to {url}, which is outside its location {}",
                self.url
            ))
        })
    }

    pub(crate) async fn exists(&self, name: &str) -> Result<bool> {
        Ok(self
            .request(0, self.store.head(&self.path(name)?))
            .await?
            .is_some())
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Bytes> {
        self.get_optional(name)
            .await?
            .ok_or_else(|| self.unavailable(&format!("{name} does not exist")))
    }

    /// Reads a whole file, or returns `None` if it does not exist.
    pub(crate) async fn get_optional(&self, name: &str) -> Result<Option<Bytes>> {
        let options = GetOptions {
            range: Some((0..READ_BYTES_MAX as u64).into()),
            ..GetOptions::default()
        };
        let Some(response) = self
            .request(0, self.store.get_opts(&self.path(name)?, options))
            .await?
        else {
            return Ok(None);
        };

        let size = response.meta.size as usize;
        if size > READ_BYTES_MAX {
            return Err(JobError::Fatal(format!(
                "{} exceeds {READ_BYTES_MAX} bytes; compact the table",
                self.url_of(name)
            )));
        }

        // Stop reading once the body exceeds its announced size.
        let body = async {
            let mut chunks = response.into_stream();
            let mut body = Vec::new();
            while body.len() <= size
                && let Some(chunk) = chunks.try_next().await?
            {
                body.extend_from_slice(&chunk);
            }
            Ok(body)
        };

        match self.request(size, body).await? {
            Some(body) if body.len() == size => Ok(Some(body.into())),
            _ => Err(self.unavailable(&format!("the response for {name} has the wrong length"))),
        }
    }

    /// Reads parts of a file, which have `size_bytes` in total.
    pub(crate) async fn get_ranges(
        &self,
        name: &str,
        ranges: &[Range<u64>],
        size_bytes: usize,
    ) -> Result<Vec<Bytes>> {
        self.request(size_bytes, self.store.get_ranges(&self.path(name)?, ranges))
            .await?
            .ok_or_else(|| self.unavailable(&format!("{name} does not exist")))
    }

    pub(crate) async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        let written = self
            .request(bytes.len(), self.store.put(&self.path(name)?, bytes.into()))
            .await?;
        written
            .map(drop)
            .ok_or_else(|| self.unavailable("not found"))
    }

    /// Writes a file unless it exists, and returns whether it did. `false` does not prove that
    /// another writer created the file, because the request may have been retried.
    pub(crate) async fn create(&self, name: &str, bytes: Bytes) -> Result<bool> {
        let path = self.path(name)?;
        let size = bytes.len();
        let put = async {
            match self
                .store
                .put_opts(&path, bytes.into(), PutMode::Create.into())
                .await
            {
                Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
                result => result.map(|_| true),
            }
        };
        self.request(size, put)
            .await?
            .ok_or_else(|| self.unavailable("not found"))
    }

    /// Checks that [`Self::create`] works. Some S3-compatible servers ignore its condition.
    pub(crate) async fn check_conditional_writes(&self) -> Result<()> {
        let create = || self.create(PROBE_NAME, Bytes::from_static(b"\n"));

        // The second creation of the same file must fail, and so must the first if the file is left
        // from an earlier check. Try a third time before failing, because a writer that publishes a
        // reload deletes the staging table's directory, and may have done so in between.
        if create().await? && create().await? && create().await? {
            Err(JobError::Fatal(format!(
                "{} ignores If-None-Match, which exactly-once delivery needs",
                self.url
            )))
        } else {
            Ok(())
        }
    }

    /// Moves a file if it exists. In a bucket this is a copy and then a delete.
    pub(crate) async fn rename(&self, from: &str, to: &str) -> Result<()> {
        self.request(0, self.store.rename(&self.path(from)?, &self.path(to)?))
            .await
            .map(drop)
    }

    /// Deletes a file if it exists.
    pub(crate) async fn delete(&self, name: &str) -> Result<()> {
        self.request(0, self.store.delete(&self.path(name)?))
            .await
            .map(drop)
    }

    /// Deletes files, a few at a time.
    pub(crate) async fn delete_all(&self, names: Vec<String>) -> Result<()> {
        stream::iter(names)
            .map(|name| async move { self.delete(&name).await })
            .buffer_unordered(CONCURRENT_REQUESTS)
            .try_collect()
            .await
    }

    /// Calls `visit` for the files below `directory`, in no particular order, with their names
    /// relative to it.
    pub(crate) async fn list(
        &self,
        directory: &str,
        mut visit: impl FnMut(&str, &ObjectMeta),
    ) -> Result<()> {
        let path = self.directory_path(directory)?;
        let mut files = self.store.list(Some(&path));
        let prefix = format!("{path}/");
        for _ in 0..LISTED_FILES_MAX {
            let Some(file) = self
                .request(0, files.try_next())
                .await?
                .ok_or_else(|| self.unavailable("not found"))?
            else {
                return Ok(());
            };
            if let Some(name) = file.location.as_ref().strip_prefix(&prefix)
                && let Some(name) = name.strip_suffix(self.suffix)
            {
                visit(name, &file);
            }
        }
        Err(JobError::Fatal(format!(
            "{} has more than {LISTED_FILES_MAX} files",
            self.url_of(directory)
        )))
    }

    fn path(&self, name: &str) -> Result<Path> {
        self.directory_path(&format!("{name}{}", self.suffix))
    }

    /// Rejects names with `..` or empty segments.
    fn directory_path(&self, name: &str) -> Result<Path> {
        Path::parse(format!("{}/{name}", self.root)).or_fatal("use a file name")
    }

    /// Runs a request, with a timeout that allows for a transfer of `bytes`. Returns `None` if the
    /// file does not exist.
    async fn request<T>(
        &self,
        bytes: usize,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<Option<T>> {
        let timeout = REQUEST_TIMEOUT + Duration::from_secs((bytes / BYTES_PER_SECOND_MIN) as u64);
        let response = async {
            let result = tokio::time::timeout(timeout, request)
                .await
                .map_err(|_| self.unavailable("the request timed out"))?;
            match result.map_err(tailwater_cloud::classify_lookup) {
                Ok(response) => Ok(Some(response)),
                Err(error) if error.kind == ObjectErrorKind::NotFound => Ok(None),
                Err(error) => Err(self.unavailable(&error.detail)),
            }
        };

        // Tests inject failures here.
        #[cfg(test)]
        let response = crate::tests::with_faults(response);
        response.await
    }

    fn unavailable(&self, reason: &str) -> JobError {
        JobError::Unavailable(format!("cannot access {}: {reason}", self.url))
    }
}
