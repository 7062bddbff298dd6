//! A topic's key file: two blocks, each of which starts with a copy of the wrapped key, so that one
//! bad sector does not make a whole topic unreadable. The file is replaced atomically.
//!
//! The topic's key encrypts its segments, and is stored *wrapped*: encrypted with the master key
//! that the operator supplies.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::io;
use std::path::{Path, PathBuf};

use tailwater_encryption::{DataKey, EncryptionError, MasterKeys, WRAPPED_KEY_BYTES};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{BLOCK_BYTES, DmaBuf, File, IoClass, OpenOptions, dir, random_secret};
use uuid::Uuid;

use crate::config::BLOCK;
use crate::error::{Corrupt, StorageError};
use crate::read_retry::ReadRetry;

const NAME: &str = "key";
const NEW_NAME: &str = "key.new";

/// The contents of a key file.
pub(super) struct TopicKey {
    pub(super) key: DataKey,
    /// Whether the current master key wraps the key.
    pub(super) is_current: bool,
    /// The damage in one of the file's two copies, if any.
    pub(super) damaged_copy: Option<Corrupt>,
}

/// The location of a topic's key file.
pub(super) struct KeyFile {
    topic: Uuid,
    pub(super) directory: PathBuf,
}

impl KeyFile {
    pub(super) fn new(data_dir: &Path, topic: Uuid) -> Self {
        let directory = data_dir.join(topic.as_hyphenated().to_string());
        Self { topic, directory }
    }

    pub(super) fn path(&self) -> PathBuf {
        self.directory.join(NAME)
    }

    /// Returns the context for wrapping, which binds the wrapped key to its topic.
    fn context(&self) -> Vec<u8> {
        [b"local topic ", &self.topic.as_bytes()[..]].concat()
    }

    /// Returns the error for a key that is needed, but missing or damaged.
    pub(super) fn lost(&self) -> StorageError {
        let what = "the topic's encryption key is missing or damaged; restore this file from a \
                    backup, or move the topic's directory aside to start without its segments";
        StorageError::corrupt(self.path(), 0, what)
    }

    /// Reads the key. Returns `None` if the file does not exist.
    pub(super) async fn load(&self, master: &MasterKeys) -> Result<Option<TopicKey>, StorageError> {
        let path = self.path();
        let file = match File::open_unencrypted(&path, OpenOptions::READ).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            other => other.map_err(StorageError::io("cannot open", &path))?,
        };

        // Read both copies, so that a damaged one is noticed. One intact copy is enough.
        let mut found = None;
        let mut damaged_copy = None;
        let mut read_retry = ReadRetry::default();
        for position in [0, BLOCK] {
            let block = read_retry.read(&file, &path, position, BLOCK_BYTES).await;
            let block = block.unwrap_or_default();
            let wrapped = block.get(..WRAPPED_KEY_BYTES).unwrap_or_default();
            match master.unwrap(wrapped, &self.context()) {
                Ok(key) => found = Some((key, master.is_current(wrapped))),
                Err(EncryptionError::Corrupt) => {
                    damaged_copy = Some(Corrupt {
                        file: path.clone(),
                        position,
                        what: "one of the two copies of the topic's key is damaged; startup \
                               repairs it"
                            .to_owned(),
                    });
                }
                Err(error) => return Err(StorageError::master_key(path, error)),
            }
        }
        file.close().await;

        let (key, is_current) = found.ok_or_else(|| self.lost())?;
        Ok(Some(TopicKey {
            key,
            is_current,
            damaged_copy,
        }))
    }

    /// Durably stores the key, wrapped by the current master key.
    pub(super) async fn store(&self, master: &MasterKeys, key: &DataKey) -> io::Result<()> {
        let mut block = master.wrap(key, &self.context(), random_secret());
        block.resize(BLOCK_BYTES, 0);
        let copies = DmaBuf::gathered(2 * BLOCK_BYTES, 0, [&block[..]; 2]).freeze();

        // Write both copies under a temporary name, replacing any leftover.
        let new = self.directory.join(NEW_NAME);
        match dir::remove_file(&new).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = File::open_unencrypted(&new, OpenOptions::CREATE).await?;
        // Use the WAL's I/O class, which is not throttled, because an append that bypasses the WAL
        // may be waiting.
        file.write(IoClass::Wal, 0, &copies).await?;
        if !mutant::is_injected(Mutant::TopicKeyNotSynced) {
            file.sync(IoClass::Wal).await?;
        }
        file.close().await;

        dir::rename(&new, &self.path()).await?;
        // Erase the error's kind, so that a failed fsync is not retried like a write to a full
        // disk.
        dir::sync(&self.directory).await.map_err(io::Error::other)
    }

    /// Removes the key and the topic's directory, unless the directory holds anything else. Returns
    /// whether the key is unused. If a removal fails, the next startup repeats it.
    pub(super) async fn remove_if_unused(&self) -> bool {
        let entries = match dir::list(&self.directory).await {
            Ok(entries) => entries,
            Err(error) => return error.kind() == io::ErrorKind::NotFound,
        };
        if entries
            .iter()
            .any(|entry| ![NAME, NEW_NAME].contains(&&*entry.name))
        {
            return false;
        }

        for entry in entries {
            drop(dir::remove_file(&self.directory.join(entry.name)).await);
        }
        drop(dir::remove_dir(&self.directory).await);
        true
    }
}
