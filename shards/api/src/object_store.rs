//! The interface to an object store (a bucket).
//!
//! `tailwater-shards` implements it on a directory and in the simulator, and `tailwater-cloud` for
//! the cloud providers. A store only moves bytes. Every decision is made by its caller, where the
//! simulator covers it.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;

/// The maximum number of objects in an [`ObjectPage`].
pub const PAGE_OBJECTS_MAX: usize = 1000;

/// The maximum number of results of [`ObjectStore::list_directories`], which fails if there are
/// more.
pub const DIRECTORIES_MAX: usize = 1_000_000;

/// The maximum length of an object name in bytes, which is the limit of S3.
const NAME_BYTES_MAX: usize = 1024;

/// A request to an [`ObjectStore`]. It is sent when first polled. Dropping it later may or may not
/// cancel it.
pub type ObjectFuture<T> = LocalBoxFuture<'static, Result<T, ObjectError>>;

/// A strongly consistent store of named objects: a get or list reflects every put and delete that
/// has succeeded.
///
/// Names are relative to the store's prefix and must pass [`check_name`]. No object may be named
/// like a directory of another. The futures must be polled on a shard.
pub trait ObjectStore: Send + Sync + fmt::Debug {
    /// Stores the concatenation of `data`, atomically and durably.
    ///
    /// A put that fails or is dropped may have taken effect, or may take effect later. That
    /// includes [`ObjectErrorKind::AlreadyExists`], since a retry can conflict with the first
    /// attempt.
    fn put(&self, name: &str, data: Vec<Bytes>, mode: PutMode) -> ObjectFuture<()>;

    /// Returns the bytes of the object that lie in `range`, so `0..limit` reads a whole object of
    /// bounded size. The result is empty if the range starts at or after the object's end.
    fn get(&self, name: &str, range: Range<u64>) -> ObjectFuture<Bytes>;

    /// Lists one page of the objects below `directory`, at any depth. `directory` has no trailing
    /// slash, and is empty for the root. `after` is the previous page's [`ObjectPage::next`]. Not
    /// every provider sorts the objects.
    fn list(&self, directory: &str, after: Option<&str>) -> ObjectFuture<ObjectPage>;

    /// Returns the last name component of each immediate subdirectory of `directory` that holds
    /// objects, sorted.
    fn list_directories(&self, directory: &str) -> ObjectFuture<Vec<String>>;

    /// Deletes an object. Succeeds if there is none. As with a put, a failed delete may still take
    /// effect.
    fn delete(&self, name: &str) -> ObjectFuture<()>;

    /// Returns a handle to the same objects whose requests use `lane`, or `None` if the store has
    /// no queues.
    fn in_lane(&self, _lane: Lane) -> Option<Arc<dyn ObjectStore>> {
        None
    }
}

/// One of a store's request queues. A request never waits behind those of another lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// The lane for writing *journals*: the objects in which a shard stores the newest batches of
    /// its diskless partitions. Acknowledgements wait for these requests.
    Journal,
    /// The lane for a *takeover*, in which a new leader loads a diskless partition from the bucket.
    /// The partition is unavailable meanwhile.
    Takeover,
    /// The lane for uploads, remote reads and the deletion of unreferenced objects. A newly
    /// opened store uses this lane.
    Bulk,
}

impl Lane {
    /// All lanes, indexed by their discriminants.
    pub const ALL: [Self; 3] = [Self::Journal, Self::Takeover, Self::Bulk];
}

/// The behaviour of a put if the object exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PutMode {
    /// Fail with [`ObjectErrorKind::AlreadyExists`].
    Create,
    /// Replace it.
    Overwrite,
}

/// A listed object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectInfo {
    /// The full name, including the listed directory.
    pub name: String,
    /// The size in bytes.
    pub bytes: u64,
}

/// One page of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObjectPage {
    /// At most [`PAGE_OBJECTS_MAX`] objects. A page may be empty even if it is not the last.
    pub objects: Vec<ObjectInfo>,
    /// An opaque token for the next page, or `None` on the last.
    pub next: Option<String>,
}

impl ObjectPage {
    /// Builds a page from the first objects of a sorted listing. Its token is the last name.
    pub fn from_sorted(listing: impl IntoIterator<Item = ObjectInfo>) -> ObjectPage {
        let mut listing = listing.into_iter();
        let objects: Vec<_> = listing.by_ref().take(PAGE_OBJECTS_MAX).collect();

        // There is a next page only if the listing has objects left.
        let next = if listing.next().is_some() {
            objects.last().map(|last| last.name.clone())
        } else {
            None
        };
        ObjectPage { objects, next }
    }
}

/// The class of an [`ObjectError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ObjectErrorKind {
    /// A get found no such object.
    #[error("object not found")]
    NotFound,
    /// A create-only put found an object, or conflicted with a concurrent put.
    #[error("object already exists")]
    AlreadyExists,
    /// The credentials are missing or invalid, or do not permit the request.
    #[error("access denied")]
    Denied,
    /// The store is out of space or over its quota.
    #[error("storage full")]
    Full,
    /// Any other failure, such as a timeout, a server error or a bucket that does not exist.
    #[error("storage unavailable")]
    Unavailable,
}

/// A failed request to an [`ObjectStore`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{kind}: {detail}")]
pub struct ObjectError {
    /// The class of the failure.
    pub kind: ObjectErrorKind,
    /// The cause, for logs. It contains no credentials.
    pub detail: String,
}

impl ObjectError {
    /// Creates an error.
    pub fn new(kind: ObjectErrorKind, detail: impl Into<String>) -> ObjectError {
        let detail = detail.into();
        ObjectError { kind, detail }
    }
}

/// Checks that `name` cannot refer to anything outside the store's prefix.
///
/// # Errors
/// [`ObjectErrorKind::Denied`] if it is longer than 1024 bytes or has a control character, or if
/// one of its slash-separated components is empty or starts with a dot.
pub fn check_name(name: &str) -> Result<(), ObjectError> {
    let is_component = |part: &str| !part.is_empty() && !part.starts_with('.');
    if name.len() <= NAME_BYTES_MAX
        && !name.contains(char::is_control)
        && name.split('/').all(is_component)
    {
        return Ok(());
    }

    let detail = format!("invalid object name {name:?}");
    Err(ObjectError::new(ObjectErrorKind::Denied, detail))
}

/// Returns the prefix that the names below `directory` share.
///
/// # Errors
/// As [`check_name`], unless `directory` is empty.
pub fn directory_prefix(directory: &str) -> Result<String, ObjectError> {
    if directory.is_empty() {
        return Ok(String::new());
    }
    check_name(directory)?;
    Ok(format!("{directory}/"))
}
