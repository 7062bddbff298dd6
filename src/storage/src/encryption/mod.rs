//! The keys of an encrypted data directory (`docs/internals/storage.md`).
//!
//! The *directory key* is in the root file, and covers the files that topics share, such as the
//! WAL. A *topic key* is in `<topic ID>/key`, and covers that topic's directory. The master key
//! wraps both. `tailwater_shards::File` does the encryption, with the ciphers that the [`Keyring`]
//! derives.

mod key_file;
mod keyring;
mod stored_keys;

use futures_util::future::LocalBoxFuture;

pub(crate) use self::keyring::{Keyring, remove_topic_directory, staging_cipher};
pub(crate) use self::stored_keys::{StoredKeys, new_directory_key};
use crate::config::StorageConfig;
use crate::dir_meta::DataDirMeta;
use crate::error::StorageError;
use crate::recovery::lock_directory;

/// Checks that [`StorageConfig::encryption`] fits an existing data directory. Modifies nothing.
///
/// # Errors
/// Fails if a master key is wrong, missing or unexpected, or if a stored key cannot be read.
pub fn check_keys(config: &StorageConfig) -> LocalBoxFuture<'_, Result<(), StorageError>> {
    Box::pin(async move {
        let root = DataDirMeta::require(&config.data_dir).await?;
        StoredKeys::load(config, &root).await.map(drop)
    })
}

/// Wraps all keys of a stopped broker's data directory with the current master key, and returns how
/// many keys it rewrote. Startup does the same. After an interruption, both master keys are needed
/// until the rotation has been repeated.
///
/// # Errors
/// Fails like [`check_keys`], if the directory is in use, or on an I/O error.
pub fn rotate_keys(config: &StorageConfig) -> LocalBoxFuture<'_, Result<usize, StorageError>> {
    Box::pin(async move {
        // Check that this is a data directory before locking it, so that no lock file is left in
        // some other directory.
        DataDirMeta::require(&config.data_dir).await?;
        let lock = lock_directory(config).await?;

        let mut root = DataDirMeta::require(&config.data_dir).await?;
        let mut rewritten = 0;
        if let Some(keys) = StoredKeys::load(config, &root).await? {
            rewritten = keys.rewrap(&mut root).await?;
            root.store(&config.data_dir).await?;
        }

        lock.close().await;
        Ok(rewritten)
    })
}
