//! The interface to an object store (a bucket), and its implementation on a directory.
//! [`SimObjectStore`](crate::sim::SimObjectStore) is the simulated one.

mod directory;
mod directory_files;

pub use tailwater_shards_api::object_store::*;

pub use self::directory::DirectoryStore;
