//! Opens the *bucket*, which is the object store and prefix that a URL such as `s3://BUCKET/PREFIX`
//! names, and checks that it can be read.
//!
//! Startup and the offline commands use [`open`]. The checks run on a temporary *shard*, a thread
//! with the broker's async executor.
//!
//! A cluster keeps a backup of its metadata in its bucket. A *read-only* broker (`--read-only`)
//! uses that backup to serve another cluster's topics, and never writes to the bucket.

use std::sync::Arc;

use rustix::thread::{sched_getaffinity, sched_setaffinity};
use tailwater_broker::{BackupError, MetadataBackup, choose_cluster};
use tailwater_encryption::MasterKeys;
use tailwater_server::ServerConfig;
use tailwater_shards::object_store::{DirectoryStore, ObjectStore};
use tailwater_tiered::{Bucket, RemoteConfig};

use crate::offline::{OfflineError, run_on_shard};

/// The most shards whose object store requests are confined to one other CPU.
const SHARDS_PER_STORE_CPU_MAX: usize = 8;

/// The reason why an object store cannot be opened. It omits the URL, which may contain
/// credentials.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error(
        "expected s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///PATH"
    )]
    InvalidUrl,
    #[cfg(feature = "cloud")]
    #[error("{0}")]
    Cloud(tailwater_cloud::OpenError),
    #[cfg(not(feature = "cloud"))]
    #[error(
        "this build supports only file://; for {scheme}://, build with `--features cloud` or \
         `--features full`"
    )]
    NotBuilt { scheme: String },
}

/// The reason why a bucket failed a check.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BucketCheckError {
    #[error(transparent)]
    Offline(#[from] OfflineError),
    #[error("{0}")]
    Unreadable(BackupError),
    #[error("cannot serve --read-only: {0}")]
    ReadOnly(Box<Self>),
}

/// The error for a text that is not a cluster ID.
#[derive(Debug, thiserror::Error)]
#[error("expected a cluster ID as `tailwater info` prints it, or as a UUID")]
pub(crate) struct InvalidClusterId;

/// Opens the store at `url` without sending it a request. Do not call this on a shard, because the
/// store's threads would inherit the shard's CPU affinity.
///
/// # Errors
/// The URL or the provider's environment variables are invalid, or the build lacks the `cloud`
/// feature.
pub(crate) fn open(url: &str) -> Result<Arc<dyn ObjectStore>, OpenError> {
    match url.split_once("://") {
        Some(("file", path)) if path.starts_with('/') => Ok(Arc::new(DirectoryStore::new(path))),
        #[cfg(feature = "cloud")]
        Some(("s3" | "gs" | "az", _)) => {
            match tailwater_cloud::CloudStore::open(url, std::env::vars_os()) {
                Ok(store) => Ok(Arc::new(store)),
                Err(error) => Err(OpenError::Cloud(error)),
            }
        }
        #[cfg(not(feature = "cloud"))]
        Some((scheme @ ("s3" | "gs" | "az"), _)) => Err(OpenError::NotBuilt {
            scheme: scheme.to_owned(),
        }),
        _ => Err(OpenError::InvalidUrl),
    }
}

/// Opens the store like [`open`], with its threads on the CPUs other than `shard_cpus`. If there
/// are too few of those to keep up with the shards, the threads may run on any CPU.
///
/// # Errors
/// Fails like [`open`].
pub(crate) fn open_beside_shards(
    url: &str,
    shard_cpus: &[usize],
) -> Result<Arc<dyn ObjectStore>, OpenError> {
    let Ok(usable) = sched_getaffinity(None) else {
        return open(url);
    };

    let mut others = usable;
    for cpu in shard_cpus {
        others.unset(*cpu);
    }
    if others.count() as usize * SHARDS_PER_STORE_CPU_MAX < shard_cpus.len() {
        return open(url);
    }

    // The store's threads get the affinity that this thread has while it opens the store.
    if sched_setaffinity(None, &others).is_err() {
        return open(url);
    }
    let store = open(url);
    if let Err(error) = sched_setaffinity(None, &usable) {
        tracing::warn!(%error, "failed to restore the CPU affinity of the main thread");
    }
    store
}

/// Checks that the bucket can be listed and, for a read-only broker, that its metadata backup can
/// be loaded. Writes nothing.
pub(crate) fn check_readable(
    remote: &RemoteConfig,
    keys: Option<&MasterKeys>,
) -> Result<(), BucketCheckError> {
    let remote = RemoteConfig {
        keys: keys.cloned(),
        ..remote.clone()
    };

    let check = async move || -> Result<(), BackupError> {
        if !remote.is_read_only {
            return Ok(Bucket::cluster_ids(&remote).await.map(drop)?);
        }

        // A read-only broker gets its topics from the metadata backup.
        let cluster_id = choose_cluster(&remote, remote.source_cluster_id).await?;
        let not_found = BackupError::NotFound(remote.url.clone());
        let backup = MetadataBackup::load_latest(&Bucket::new(remote, cluster_id)).await?;
        backup.map(drop).ok_or(not_found)
    };
    run_on_shard(check)?.map_err(BucketCheckError::Unreadable)
}

/// Checks the bucket before a read-only broker's first startup.
///
/// That broker must be able to read the bucket with its master encryption key. Without this check,
/// the new data directory would record a wrong or missing key, and would later reject the right
/// key.
pub(crate) fn check_before_first_startup(config: &ServerConfig) -> Result<(), BucketCheckError> {
    let Some(remote) = &config.remote else {
        return Ok(());
    };

    // The first startup creates the file `root` in the data directory.
    if !remote.is_read_only || config.data_dir.join("root").exists() {
        return Ok(());
    }

    check_readable(remote, config.encryption.as_ref())
        .map_err(|reason| BucketCheckError::ReadOnly(Box::new(reason)))
}

/// Parses a cluster ID, either in Kafka's base64 form or as the UUID that names the cluster's
/// prefix in a bucket.
pub(crate) fn parse_cluster_id(text: &str) -> Result<uuid::Uuid, InvalidClusterId> {
    use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
    let from_base64 = || uuid::Uuid::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(text).ok()?).ok();
    let id = text.parse().ok().or_else(from_base64);
    id.ok_or(InvalidClusterId)
}
