//! The keys that encrypt each topic's objects in the bucket.
//!
//! A topic gets a random key before its first object is written. The bucket stores that key
//! *wrapped* (encrypted) by the operator's master key, and each shard caches the unwrapped keys in
//! a [`KeyCache`]. Rotating the master key only rewraps these small key objects, and leaves the
//! records as they are.
//!
//! Objects that belong to no topic, such as metadata backups, use the key of the nil topic ID.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use tailwater_encryption::{DataKey, EncryptionError, MasterKeys, ObjectCipher, TAG_BYTES};
use tailwater_shards::object_store::PutMode;
use tailwater_shards::random_secret;
use uuid::Uuid;

use crate::client::Client;
use crate::{RemoteError, envelope};

/// The most keys that a shard caches. At the limit an arbitrary one is evicted.
const CACHED_KEYS_MAX: usize = 16_384;
const KEY_OBJECT_BYTES_MAX: u64 = 4096;

/// One shard's unwrapped topic keys.
///
/// Entries do not expire, but can be outdated if the bucket was emptied or appeared empty for a
/// while. A writer must therefore [confirm](Self::confirm) its key before anything depends on it.
#[derive(Default)]
pub(crate) struct KeyCache {
    keys: RefCell<BTreeMap<Uuid, DataKey>>,
}

impl KeyCache {
    /// Returns a topic's key, or `None` if it has none or there is no master key.
    pub(crate) async fn find(
        &self,
        client: &Client,
        topic: Uuid,
    ) -> Result<Option<DataKey>, RemoteError> {
        if let Some(key) = self.keys.borrow().get(&topic) {
            return Ok(Some(key.clone()));
        }
        self.load(client, topic).await
    }

    /// Like [`Self::find`], but always reads the bucket. A key that it finds replaces the cached
    /// one.
    pub(crate) async fn load(
        &self,
        client: &Client,
        topic: Uuid,
    ) -> Result<Option<DataKey>, RemoteError> {
        let Some(master) = &client.config.keys else {
            return Ok(None);
        };
        let name = client.names.key(topic);
        let Some(wrapped) = Box::pin(load_wrapped(client, &name)).await? else {
            return Ok(None);
        };
        let key = unwrap(client, master, &name, &wrapped)?;

        let mut keys = self.keys.borrow_mut();
        if keys.len() >= CACHED_KEYS_MAX && !keys.contains_key(&topic) {
            keys.pop_last();
        }
        keys.insert(topic, key.clone());
        Ok(Some(key))
    }

    /// Returns a topic's key, which must exist, or `None` if there is no master key.
    pub(crate) async fn require(
        &self,
        client: &Client,
        topic: Uuid,
    ) -> Result<Option<DataKey>, RemoteError> {
        let key = self.find(client, topic).await?;
        if key.is_none() && client.config.keys.is_some() {
            return Err(client.report(RemoteError::Missing {
                object: client.names.key(topic),
            }));
        }
        Ok(key)
    }

    /// Like [`Self::require`], but creates the key if the topic has no objects yet. If several
    /// writers do so concurrently, all get the key that was stored first.
    pub(crate) async fn find_or_create(
        &self,
        client: &Client,
        topic: Uuid,
    ) -> Result<Option<DataKey>, RemoteError> {
        let Some(master) = &client.config.keys else {
            return self.find(client, topic).await;
        };
        if let Some(key) = self.find(client, topic).await? {
            return Ok(Some(key));
        }

        Box::pin(create(client, master, topic)).await?;
        self.require(client, topic).await
    }

    /// Checks that the bucket holds `key`, so that whatever it encrypts is still readable after a
    /// restart. Writes the key back if its object is gone, because this may be the last copy. Does
    /// nothing without encryption.
    pub(crate) async fn confirm(
        &self,
        client: &Client,
        topic: Uuid,
        key: Option<&DataKey>,
    ) -> Result<(), RemoteError> {
        let Some(master) = &client.config.keys else {
            return Ok(());
        };
        let Some(key) = key else {
            return Ok(());
        };

        let name = client.names.key(topic);
        match self.load(client, topic).await? {
            Some(stored) if check_value(&stored) == check_value(key) => Ok(()),
            Some(_) => Err(client.report(RemoteError::wrong_key(
                &name,
                "the key was replaced while it was in use",
            ))),
            // The key object is gone. Report that, and store the key again.
            None => {
                let missing = client.report(RemoteError::Missing {
                    object: name.clone(),
                });
                let is_stored = client
                    .put(&name, &wrap(master, &name, key).await, PutMode::Create)
                    .await?;
                if is_stored { Ok(()) } else { Err(missing) }
            }
        }
    }

    pub(crate) fn remove(&self, topic: Uuid) {
        self.keys.borrow_mut().remove(&topic);
    }
}

/// Returns a key check value, by which keys are compared without exposing their bytes.
fn check_value(key: &DataKey) -> [u8; TAG_BYTES] {
    ObjectCipher::new(key, &[0; 32], "").seal(0, true, &mut [])
}

/// Creates a topic's key, unless the topic already has objects. In that case their key is lost but
/// may still be recovered, and a topic cannot have two keys. This function then does nothing, and
/// the caller reports the key as missing.
async fn create(client: &Client, master: &MasterKeys, topic: Uuid) -> Result<(), RemoteError> {
    let directory = if topic.is_nil() {
        client.names.cluster_object("metadata")
    } else {
        client.names.topic(topic)
    };
    let mut listing = client.list(&directory);
    while let Some(names) = listing.next_page().await? {
        if !names.is_empty() {
            return Ok(());
        }
    }

    let name = client.names.key(topic);
    let frames = wrap(master, &name, &DataKey::from_bytes(random_secret())).await;
    client.put(&name, &frames, PutMode::Create).await.map(drop)
}

/// Loads a key object, without unwrapping it.
async fn load_wrapped(client: &Client, name: &str) -> Result<Option<Bytes>, RemoteError> {
    let Some(stored) = client.get(name, 0..KEY_OBJECT_BYTES_MAX).await? else {
        return Ok(None);
    };
    let wrapped = envelope::open(name, None, &stored).await;
    wrapped.map(Some).map_err(|error| client.report(error))
}

async fn wrap(master: &MasterKeys, name: &str, key: &DataKey) -> Vec<Bytes> {
    envelope::seal(
        name,
        None,
        &master.wrap(key, name.as_bytes(), random_secret()),
    )
    .await
}

fn unwrap(
    client: &Client,
    master: &MasterKeys,
    name: &str,
    wrapped: &[u8],
) -> Result<DataKey, RemoteError> {
    master.unwrap(wrapped, name.as_bytes()).map_err(|error| {
        client.report(match error {
            EncryptionError::WrongKey { .. } => RemoteError::wrong_key(name, error),
            _ => RemoteError::corrupt(name, error),
        })
    })
}

/// Rewraps the keys that a previous master key wrapped, and returns their number. An unreadable key
/// fails the rotation, but only after the others have been rewrapped.
pub(crate) async fn rotate(client: &Client, master: &MasterKeys) -> Result<u64, RemoteError> {
    let directory = client.names.cluster_object("keys");
    let mut listing = client.list(&directory);
    let mut rewrapped = 0;
    let mut unreadable = None;
    let mut is_empty = true;
    while let Some(names) = listing.next_page().await? {
        is_empty &= names.is_empty();
        for name in names {
            match rewrap(client, master, &name).await {
                Ok(true) => rewrapped += 1,
                Ok(false) => {}
                Err(error @ (RemoteError::Corrupt { .. } | RemoteError::WrongKey { .. })) => {
                    unreadable = Some(error);
                }
                Err(error) => return Err(error),
            }
        }
    }

    // Distrust an empty listing if the cluster's own key exists. Some servers return empty listings
    // while they shut down, and a successful rotation would let the operator discard the old master
    // key.
    if is_empty
        && load_wrapped(client, &client.names.key(Uuid::nil()))
            .await?
            .is_some()
    {
        let detail = "the listing omits keys that exist".to_owned();
        return Err(client.report(RemoteError::Unavailable {
            object: directory,
            detail,
        }));
    }

    match unreadable {
        Some(error) => Err(error),
        None => Ok(rewrapped),
    }
}

/// Wraps one key with the current master key. Returns false if the key is gone or is wrapped with
/// it already.
async fn rewrap(client: &Client, master: &MasterKeys, name: &str) -> Result<bool, RemoteError> {
    let wrapped = load_wrapped(client, name).await?;
    let Some(wrapped) = wrapped.filter(|wrapped| !master.is_current(wrapped)) else {
        return Ok(false);
    };
    let key = unwrap(client, master, name, &wrapped)?;
    let frames = wrap(master, name, &key).await;
    client.write(name, &frames, PutMode::Overwrite).await?;
    Ok(true)
}
