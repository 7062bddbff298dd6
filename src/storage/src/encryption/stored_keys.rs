//! Loads the keys of an encrypted data directory at startup, and rewrites them when the master key
//! is rotated.
//!
//! The *directory key* is in the directory's root file and encrypts the files that topics share.
//! Each topic has its own key, in a key file with two copies. All are stored *wrapped*: encrypted
//! with the master key that the operator supplies. [`StoredKeys::load`] unwraps them with the
//! current or a previous master key, and [`StoredKeys::rewrap`] wraps them again with the current
//! one.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tailwater_encryption::{DataKey, EncryptionError, KeyId, MasterKeys};
use tailwater_shards::{dir, random_secret};
use uuid::Uuid;

use super::Keyring;
use super::key_file::{KeyFile, TopicKey};
use crate::config::StorageConfig;
use crate::dir_meta::{self, DataDirMeta};
use crate::error::{Corrupt, StorageError};

const DIRECTORY_CONTEXT: &[u8] = b"data directory";

/// Number of key files that are read or written concurrently.
const CONCURRENT_FILES: usize = 16;

/// Generates and wraps the key of a new data directory.
pub(crate) fn new_directory_key(master: &MasterKeys) -> Vec<u8> {
    let key = DataKey::from_bytes(random_secret());
    master.wrap(&key, DIRECTORY_CONTEXT, random_secret())
}

/// All keys of an encrypted data directory, as they were found on disk.
pub(crate) struct StoredKeys<'a> {
    config: &'a StorageConfig,
    master: &'a MasterKeys,
    directory_key: DataKey,
    topics: BTreeMap<Uuid, TopicKey>,
}

impl<'a> StoredKeys<'a> {
    /// Unwraps every key, and modifies nothing. Returns `None`, without I/O, if the directory is
    /// not encrypted.
    pub(crate) async fn load(
        config: &'a StorageConfig,
        root: &DataDirMeta,
    ) -> Result<Option<Self>, StorageError> {
        let data_dir = &config.data_dir;
        let failed = |error| match error {
            EncryptionError::Corrupt => {
                StorageError::corrupt(dir_meta::path(data_dir), 0, "the directory key is damaged")
            }
            error => StorageError::master_key(data_dir, error),
        };

        let (master, wrapped) = match (&config.encryption, &root.wrapped_key) {
            (None, None) => return Ok(None),
            (Some(master), Some(wrapped)) => (master, wrapped),
            (None, Some(wrapped)) => {
                let id = KeyId::of_wrapped(wrapped).map_err(failed)?;
                let what = format!(
                    "missing encryption key: the data directory is encrypted; pass the master key \
                     with ID {id} as --encryption-key"
                );
                return Err(StorageError::master_key(data_dir, what));
            }
            (Some(_), None) => {
                let what = "the data directory is not encrypted, and cannot be encrypted in \
                            place; remove --encryption-key, or use an empty directory (see \
                            docs/encryption.md)";
                return Err(StorageError::master_key(data_dir, what));
            }
        };

        Ok(Some(Self {
            config,
            master,
            directory_key: master.unwrap(wrapped, DIRECTORY_CONTEXT).map_err(failed)?,
            topics: Box::pin(load_topic_keys(config, master)).await?,
        }))
    }

    /// Returns the damage in key files whose other copy is intact.
    pub(crate) fn damaged_copies(&self) -> impl Iterator<Item = Corrupt> {
        self.topics
            .values()
            .filter_map(|key| key.damaged_copy.clone())
    }

    /// Rewrites the keys that are damaged or wrapped by a previous master key, and returns their
    /// number. The caller must store `root`.
    pub(crate) async fn rewrap(&self, root: &mut DataDirMeta) -> Result<usize, StorageError> {
        let mut rewritten = stream::iter(&self.topics)
            .map(|(topic, key)| self.rewrap_topic(*topic, key))
            .buffered(CONCURRENT_FILES)
            .try_fold(0, async |sum, changed| Ok(sum + usize::from(changed)))
            .await?;

        if let Some(wrapped) = &mut root.wrapped_key
            && !self.master.is_current(wrapped)
        {
            *wrapped = self
                .master
                .wrap(&self.directory_key, DIRECTORY_CONTEXT, random_secret());
            rewritten += 1;
        }
        Ok(rewritten)
    }

    /// Rewrites a topic's key file if it is damaged or wrapped by a previous master key. Returns
    /// whether it was rewritten.
    async fn rewrap_topic(&self, topic: Uuid, stored: &TopicKey) -> Result<bool, StorageError> {
        let file = KeyFile::new(&self.config.data_dir, topic);
        if !stored.is_current || stored.damaged_copy.is_some() {
            let written = file.store(self.master, &stored.key).await;
            written.map_err(StorageError::io("cannot write", file.path()))?;
            return Ok(true);
        }
        if self.master.has_previous() {
            // A killed rotation may have renamed the file without an fsync, and the previous key is
            // about to be discarded.
            let synced = dir::sync(&file.directory).await;
            synced.map_err(StorageError::unsynced(&file.directory))?;
        }
        Ok(false)
    }

    pub(crate) fn keyring(&self) -> Keyring {
        let topics = self
            .topics
            .iter()
            .map(|(topic, stored)| (*topic, stored.key.clone()));
        Keyring::new(
            self.config,
            self.master.clone(),
            self.directory_key.clone(),
            topics.collect(),
        )
    }
}

/// Reads the key of every topic directory that has one.
async fn load_topic_keys(
    config: &StorageConfig,
    master: &MasterKeys,
) -> Result<BTreeMap<Uuid, TopicKey>, StorageError> {
    let entries = dir::list(&config.data_dir).await;
    let entries = entries.map_err(StorageError::io("cannot list", &config.data_dir))?;
    let topics = entries
        .iter()
        .filter_map(|entry| Uuid::try_parse(&entry.name).ok());

    let load = |topic| async move {
        let loaded = KeyFile::new(&config.data_dir, topic).load(master).await;
        (topic, loaded)
    };
    let mut loads = stream::iter(topics).map(load).buffered(CONCURRENT_FILES);
    let mut keys = BTreeMap::new();
    while let Some((topic, loaded)) = loads.next().await {
        if let Some(key) = loaded? {
            keys.insert(topic, key);
        }
    }
    Ok(keys)
}
