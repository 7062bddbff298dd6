//! The [`ObjectStore`](tailwater_shards_api::object_store::ObjectStore) for Amazon S3 and
//! compatible servers, Google Cloud Storage and Azure Blob Storage, built on the `object_store`
//! crate. The broker uses it for tiered storage.
//!
//! HTTP, TLS and request signing run on the store's own threads, never on a *shard*, which is one
//! of the broker's per-CPU threads. The store does not retry. Its caller does, so that retries are
//! counted and so that simulation tests, which replace this crate, cover them.
//!
//! ```no_run
//! use tailwater_cloud::CloudStore;
//!
//! let store = CloudStore::open("s3://my-bucket/kafka", std::env::vars_os())?;
//! # Ok::<(), tailwater_cloud::OpenError>(())
//! ```
#![allow(
    clippy::disallowed_methods,
    reason = "the simulator replaces this crate"
)]

mod aws_profile;
mod error;
mod http;
mod provider;
mod renewal;
mod runtime;
mod store;

pub use error::{OpenError, VariableError, classify_lookup, describe};
pub use provider::{AwsCredentialChain, aws_credentials};
pub use store::{CloudStore, OpenedBucket, open_bucket};
