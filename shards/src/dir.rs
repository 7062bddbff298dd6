//! Directories and names. None of this blocks the shard's loop.
//!
//! Invariant: a change of names (creation, rename, removal) is durable only after [`sync`] of
//! the directory that holds them.

use std::io;
use std::path::Path;

use futures_util::future::LocalBoxFuture;

use crate::context;
use crate::engine::{EngineHandle, names};
use crate::sim::engine::dir as sim;

/// A name in a directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Entry {
    /// The name, without its directory.
    pub name: String,
    /// Whether it is a directory itself.
    pub is_dir: bool,
}

macro_rules! dispatch {
    ($function:ident($($argument:expr),*)) => {
        match context::current().engine {
            EngineHandle::Glommio(_) | EngineHandle::Native(_) => {
                names::$function($($argument),*).await
            }
            EngineHandle::Sim(_) => sim::$function($($argument),*).await,
        }
    };
}

/// Makes the directory and those above it that are missing.
pub fn create_all(path: &Path) -> LocalBoxFuture<'_, io::Result<()>> {
    Box::pin(async move { dispatch!(create_all(path)) })
}

/// What is in the directory, sorted by name. A name that is not UTF-8 is `InvalidData`: none
/// of ours are.
pub fn list(path: &Path) -> LocalBoxFuture<'_, io::Result<Vec<Entry>>> {
    Box::pin(async move { dispatch!(list(path)) })
}

/// Gives `from` the name `to`, in place of a file that had it.
pub fn rename<'a>(from: &'a Path, to: &'a Path) -> LocalBoxFuture<'a, io::Result<()>> {
    Box::pin(async move { dispatch!(rename(from, to)) })
}

/// Removes the file.
pub fn remove_file(path: &Path) -> LocalBoxFuture<'_, io::Result<()>> {
    Box::pin(async move { dispatch!(remove_file(path)) })
}

/// Removes the directory if nothing is in it; else `DirectoryNotEmpty`.
pub fn remove_dir(path: &Path) -> LocalBoxFuture<'_, io::Result<()>> {
    Box::pin(async move { dispatch!(remove_dir(path)) })
}

/// Removes the directory and all in it.
pub fn remove_dir_all(path: &Path) -> LocalBoxFuture<'_, io::Result<()>> {
    Box::pin(async move { dispatch!(remove_dir_all(path)) })
}

/// Makes the names in the directory durable (fsync of the directory).
pub fn sync(path: &Path) -> LocalBoxFuture<'_, io::Result<()>> {
    Box::pin(async move { dispatch!(sync(path)) })
}

/// Whether there is a file or directory of this name.
pub fn exists(path: &Path) -> LocalBoxFuture<'_, io::Result<bool>> {
    Box::pin(async move { dispatch!(exists(path)) })
}

/// What tells the file from every other that there is: a copy has another, a renamed one the same.
pub fn identity(path: &Path) -> LocalBoxFuture<'_, io::Result<u128>> {
    Box::pin(async move { dispatch!(identity(path)) })
}

/// Bytes free to this process, and bytes in all, of the file system that holds `path`.
pub fn free_bytes(path: &Path) -> LocalBoxFuture<'_, io::Result<(u64, u64)>> {
    Box::pin(async move { dispatch!(free_bytes(path)) })
}
