//! The unwrapped keys of a data directory, which all shards share.
//!
//! Each topic has a key for its own directory, and the *directory key* covers the shared files,
//! such as the write-ahead log. On disk they are *wrapped*: encrypted with the operator's master
//! key.
//!
//! Each shard [installs](Keyring::install) the keyring, and every file that it opens then gets its
//! cipher from [`FileKeys::cipher`]. A topic's key is created when its first file is opened for
//! writing. A topic is *busy* while a task creates or removes its key file.
//!
//! Invariants:
//!
//! - A topic's key is stored before anything is encrypted with it.
//! - One task at a time creates or removes a topic's key, and no writer gets the key meanwhile. If
//!   that task's shard exits, the state of the file is unknown, so the topic stays busy: the other
//!   shards' final flushes time out, and their data remains in the WAL.
//! - A key is removed only if its topic has no partition directory. A writer creates that directory
//!   before it asks for the key, so it either prevents a concurrent removal or gets a new key
//!   afterwards.

use std::any::Any;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tailwater_encryption::{DataKey, FileCipher, MasterKeys};
use tailwater_shards::sync::Notify;
use tailwater_shards::{FileKeys, dir, file_keys, random_secret, set_file_keys, sleep, spawn};
use uuid::Uuid;

use super::key_file::KeyFile;
use crate::config::StorageConfig;
use crate::dir_meta::UNENCRYPTED_NAMES;
use crate::error::StorageError;
use crate::ids::TopicPartition;
use crate::log::RecoveredLog;

/// Interval at which a writer checks whether another task, perhaps on another shard, is done with a
/// key file.
const BUSY_RETRY: Duration = Duration::from_millis(1);

/// A handle to the keys of a data directory.
#[derive(Clone)]
pub(crate) struct Keyring(Arc<Shared>);

struct Shared {
    data_dir: PathBuf,
    wal_dir: PathBuf,
    master: MasterKeys,
    directory_key: DataKey,
    /// Locked for a lookup when a file is opened, and never during I/O.
    topics: Mutex<Topics>,
}

struct Topics {
    keys: BTreeMap<Uuid, DataKey>,
    /// The topics whose key file a task is working on.
    busy: BTreeMap<Uuid, Busy>,
}

/// The state of a topic whose key file a task is working on.
#[derive(PartialEq, Eq)]
enum Busy {
    /// The task is creating the key or checking whether it is unused, and no request is waiting.
    Working,
    /// A partition directory was removed, so the key may have become unused since the last check.
    CheckRequested,
}

/// The channel through which the task that creates a topic's key reports its result.
struct KeyCreation {
    result: Cell<Option<io::Result<DataKey>>>,
    finished: Notify,
}

impl Keyring {
    pub(super) fn new(
        config: &StorageConfig,
        master: MasterKeys,
        directory_key: DataKey,
        keys: BTreeMap<Uuid, DataKey>,
    ) -> Self {
        let busy = BTreeMap::new();
        Self(Arc::new(Shared {
            data_dir: config.data_dir.clone(),
            wal_dir: config.wal_path(),
            master,
            directory_key,
            topics: Mutex::new(Topics { keys, busy }),
        }))
    }

    /// Makes the current shard use `keyring` for the files that it opens.
    pub(crate) fn install(keyring: Option<Self>) {
        set_file_keys(keyring.map(|keyring| Rc::new(keyring) as _));
    }

    /// Returns the current shard's keyring, if its data directory is encrypted.
    pub(crate) fn current() -> Option<Self> {
        let keys: Rc<dyn Any> = file_keys()?;
        keys.downcast_ref().cloned()
    }

    /// Fails if a topic has segments but no key. A new key would make them look corrupt, and could
    /// not be undone.
    pub(crate) async fn require_topic_keys(
        &self,
        logs: &[(TopicPartition, RecoveredLog)],
    ) -> Result<(), StorageError> {
        for (tp, log) in logs {
            let has_files = log.segments.iter().any(|segment| segment.durable_len > 0);
            if has_files && !self.topics().keys.contains_key(&tp.topic) {
                let path = tp.directory(&self.0.data_dir);
                let exists = dir::exists(&path).await;
                if exists.map_err(StorageError::io("cannot check the existence of", path))? {
                    return Err(self.key_file(tp.topic).lost());
                }
            }
        }
        Ok(())
    }

    /// Forgets the keys of the topic directories among `removed`, which are about to be deleted as
    /// a whole.
    pub(crate) fn forget(&self, removed: &[PathBuf]) {
        for topic in removed.iter().filter_map(|path| self.topic_of(path)) {
            self.topics().keys.remove(&topic);
        }
    }

    fn topics(&self) -> MutexGuard<'_, Topics> {
        self.0.topics.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn key_file(&self, topic: Uuid) -> KeyFile {
        KeyFile::new(&self.0.data_dir, topic)
    }

    /// Returns the topic whose directory is or contains `path`.
    fn topic_of(&self, path: &Path) -> Option<Uuid> {
        let first = path.strip_prefix(&self.0.data_dir).ok()?.iter().next()?;
        Uuid::try_parse_ascii(first.as_bytes()).ok()
    }

    fn key_for_reading(&self, topic: Uuid) -> io::Result<DataKey> {
        let missing = || {
            let path = self.key_file(topic).path();
            let message = format!("the encryption key {} is missing", path.display());
            io::Error::new(io::ErrorKind::NotFound, message)
        };
        self.topics().keys.get(&topic).cloned().ok_or_else(missing)
    }

    /// Returns a topic's key, which is created if there is none.
    async fn key_for_writing(&self, topic: Uuid) -> io::Result<DataKey> {
        // Wait until the topic is not busy. Then return its key, or mark it as busy to create one.
        loop {
            {
                let mut topics = self.topics();
                if !topics.busy.contains_key(&topic) {
                    if let Some(key) = topics.keys.get(&topic) {
                        return Ok(key.clone());
                    }
                    topics.busy.insert(topic, Busy::Working);
                    break;
                }
            }
            sleep(BUSY_RETRY).await;
        }

        // Create the key in a task of its own. The caller may be cancelled, but the topic must stay
        // busy until the last operation on its key file is complete.
        let creation = Rc::new(KeyCreation {
            result: Cell::new(None),
            finished: Notify::new(),
        });
        let finished = creation.finished.notified();
        let keyring = self.clone();
        let task_creation = Rc::clone(&creation);
        spawn("create-topic-key", async move {
            task_creation
                .result
                .set(Some(keyring.create_key(topic).await));
            task_creation.finished.notify_all();
        })
        .detach();

        finished.await;
        creation.result.take().expect("the task has set the result")
    }

    /// Creates the key of a topic that the caller has marked as busy.
    async fn create_key(&self, topic: Uuid) -> io::Result<DataKey> {
        let key = DataKey::from_bytes(random_secret());
        let stored = self.key_file(topic).store(&self.0.master, &key).await;
        let mut topics = self.topics();
        topics.busy.remove(&topic);
        stored?;
        topics.keys.insert(topic, key.clone());
        Ok(key)
    }

    /// Removes a topic's key and directory if the topic has no partition directory left.
    async fn remove_key_if_unused(&self, topic: Uuid) {
        // Request a check. If the topic is busy already, there is nothing more to do: either
        // another task is in the loop below and will see the request, or a key is being created
        // because a partition needs it.
        let was_busy = self
            .topics()
            .busy
            .insert(topic, Busy::CheckRequested)
            .is_some();
        if was_busy {
            return;
        }

        // Check until no further request has arrived during the last check.
        loop {
            {
                let mut topics = self.topics();
                let previous = topics.busy.insert(topic, Busy::Working);
                if previous == Some(Busy::Working) {
                    topics.busy.remove(&topic);
                    return;
                }
            }
            if self.key_file(topic).remove_if_unused().await {
                self.topics().keys.remove(&topic);
            }
        }
    }
}

impl FileKeys for Keyring {
    /// Derives the cipher from the path within the data or WAL directory, so that both can be
    /// moved. `NAME.new` has the cipher of `NAME`; a file that is renamed in any other way becomes
    /// unreadable.
    fn cipher<'a>(
        &'a self,
        path: &'a Path,
        for_writing: bool,
    ) -> LocalBoxFuture<'a, io::Result<Option<Rc<FileCipher>>>> {
        Box::pin(async move {
            let (base, topic) = if path.parent() == Some(&self.0.wal_dir) {
                (&self.0.wal_dir, None)
            } else {
                (&self.0.data_dir, self.topic_of(path))
            };
            let Ok(relative) = path.strip_prefix(base) else {
                return Ok(None);
            };

            let name = relative.as_os_str().as_bytes();
            let name = name.strip_suffix(b".new").unwrap_or(name);
            if UNENCRYPTED_NAMES.map(str::as_bytes).contains(&name) {
                return Ok(None);
            }

            let key = match topic {
                None => self.0.directory_key.clone(),
                Some(topic) if for_writing => self.key_for_writing(topic).await?,
                Some(topic) => self.key_for_reading(topic)?,
            };
            Ok(Some(Rc::new(FileCipher::new(&key, name))))
        })
    }
}

/// Returns the cipher of the staging buffer at `path`, if the data directory is encrypted.
pub(crate) fn staging_cipher(path: &Path) -> Option<Box<FileCipher>> {
    let keyring = Keyring::current()?;
    let name = path.file_name().expect("a staging buffer has a name");
    Some(Box::new(FileCipher::new(
        &keyring.0.directory_key,
        name.as_bytes(),
    )))
}

/// Removes a topic's directory and key, unless it still has a partition. Must not be cancelled.
pub(crate) async fn remove_topic_directory(path: &Path) {
    if let Some(keyring) = Keyring::current()
        && let Some(topic) = keyring.topic_of(path)
    {
        Box::pin(keyring.remove_key_if_unused(topic)).await;
    } else {
        drop(dir::remove_dir(path).await);
    }
}
