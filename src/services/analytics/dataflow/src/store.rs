//! An ordered map on disk, with uncommitted changes in memory.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use redb::backends::InMemoryBackend;
use redb::{
    Database, Durability, ReadOnlyTable, ReadableDatabase as _, ReadableTable as _, TableDefinition,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::storage;
use crate::{DataflowError, Result};

const TABLE: TableDefinition<&[u8], &[u8]> = TableDefinition::new("state");
const CACHE_BYTES: usize = 96 << 20;
/// The size of the uncommitted changes at which they should be committed.
const PENDING_BYTES: usize = 16 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 96;
/// The limit on a key and its value, which must fit in a record of the state topic.
const ENTRY_BYTES_MAX: usize = 4 << 20;
/// The time between fsyncs. A crash loses the later commits, which the caller replays.
const SYNC_INTERVAL: Duration = Duration::from_secs(10);

type Snapshot = ReadOnlyTable<&'static [u8], &'static [u8]>;
/// A value, or `None` for a deletion.
type PendingValue = Option<Vec<u8>>;

/// The state of one dataflow. Its methods fail with [`DataflowError::Storage`] if the file cannot
/// be used.
pub struct StateStore {
    committed: Snapshot,
    reader: StateReader,
    pending: BTreeMap<Vec<u8>, PendingValue>,
    pending_bytes: usize,
    /// The entries of `pending` that the current step has replaced.
    undo: Vec<(Vec<u8>, Option<PendingValue>)>,
    synced: Instant,
}

/// Access to the committed state from another thread.
#[derive(Clone)]
pub struct StateReader(Arc<Database>);

impl StateReader {
    fn table(&self) -> Result<Snapshot> {
        self.0
            .begin_read()
            .map_err(storage)?
            .open_table(TABLE)
            .map_err(storage)
    }

    /// Returns a function that reads values of the latest commit.
    pub fn snapshot(&self) -> Result<impl Fn(&[u8]) -> Result<Option<Vec<u8>>> + use<>> {
        let table = self.table()?;
        Ok(move |key: &[u8]| read(&table, key))
    }
}

fn read(table: &Snapshot, key: &[u8]) -> Result<Option<Vec<u8>>> {
    Ok(table
        .get(key)
        .map_err(storage)?
        .map(|entry| entry.value().to_vec()))
}

/// Returns the range of the keys that start with `prefix`, which has a byte below 255.
pub(crate) fn prefixed(prefix: &[u8]) -> Range<Vec<u8>> {
    let last = prefix
        .iter()
        .rposition(|byte| *byte < u8::MAX)
        .expect("keys start with a letter");
    prefix.to_vec()..[&prefix[..last], &[prefix[last] + 1]].concat()
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    ciborium::from_reader(bytes).map_err(storage)
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    ciborium::into_writer(value, &mut bytes).expect("state is plain data");
    bytes
}

impl StateStore {
    /// Opens or creates a file, and verifies its checksums.
    pub fn open(path: &Path) -> Result<Self> {
        Self::new(
            Database::builder()
                .set_cache_size(CACHE_BYTES)
                .set_check_integrity_on_open(true)
                .create(path)
                .map_err(storage)?,
        )
    }

    /// Creates a store without a file.
    pub fn in_memory() -> Result<Self> {
        Self::new(
            Database::builder()
                .set_cache_size(CACHE_BYTES)
                .create_with_backend(InMemoryBackend::new())
                .map_err(storage)?,
        )
    }

    fn new(database: Database) -> Result<Self> {
        let transaction = database.begin_write().map_err(storage)?;
        transaction.open_table(TABLE).map_err(storage)?;
        transaction.commit().map_err(storage)?;
        let reader = StateReader(Arc::new(database));
        Ok(Self {
            committed: reader.table()?,
            reader,
            pending: BTreeMap::new(),
            pending_bytes: 0,
            undo: Vec::new(),
            synced: Instant::now(),
        })
    }

    /// Returns a reader of the committed state.
    #[must_use]
    pub fn reader(&self) -> StateReader {
        self.reader.clone()
    }

    /// Returns a value as of the last commit.
    pub fn get_committed(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        read(&self.committed, key)
    }

    /// Returns a value.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.pending
            .get(key)
            .cloned()
            .map_or_else(|| self.get_committed(key), Ok)
    }

    /// Returns a value that [`StateStore::save`] has written.
    pub fn load<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>> {
        self.get(key)?.as_deref().map(decode).transpose()
    }

    /// Sets or deletes a value. An entry above 4 MiB is a [`DataflowError::Limit`].
    pub fn put(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) -> Result<()> {
        if entry_bytes(&key, &value) > ENTRY_BYTES_MAX {
            return Err(DataflowError::Limit(format!(
                "the state of one row or group would exceed {} MiB",
                ENTRY_BYTES_MAX >> 20
            )));
        }
        let replaced = self.replace(key.clone(), Some(value));
        self.undo.push((key, replaced));
        Ok(())
    }

    fn replace(&mut self, key: Vec<u8>, new: Option<PendingValue>) -> Option<PendingValue> {
        let key_bytes = key.len();
        let size = |pending: &Option<PendingValue>| {
            pending
                .as_ref()
                .map_or(0, |value| key_bytes + entry_bytes(&[], value))
        };
        self.pending_bytes += size(&new);
        let old = match new {
            Some(value) => self.pending.insert(key, value),
            None => self.pending.remove(&key),
        };
        self.pending_bytes -= size(&old);
        old
    }

    /// Like [`StateStore::put`], with the value in CBOR.
    pub fn save(&mut self, key: Vec<u8>, value: Option<impl Serialize>) -> Result<()> {
        self.put(key, value.as_ref().map(encode))
    }

    /// Visits the entries in a range in order, while `visit` returns true.
    pub(crate) fn scan(
        &self,
        range: Range<Vec<u8>>,
        visit: impl FnMut(&[u8], &[u8]) -> Result<bool>,
    ) -> Result<()> {
        self.scan_in(range, false, visit)
    }

    /// Returns the first entry in a range, or with `is_reverse` the last.
    pub(crate) fn first(
        &self,
        range: Range<Vec<u8>>,
        is_reverse: bool,
    ) -> Result<Option<(Vec<u8>, Vec<u8>)>> {
        let mut found = None;
        self.scan_in(range, is_reverse, |key, value| {
            found = Some((key.to_vec(), value.to_vec()));
            Ok(false)
        })?;
        Ok(found)
    }

    pub(crate) fn scan_in(
        &self,
        range: Range<Vec<u8>>,
        is_reverse: bool,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool>,
    ) -> Result<()> {
        fn advance<I: DoubleEndedIterator>(entries: &mut I, is_reverse: bool) -> Option<I::Item> {
            if is_reverse {
                entries.next_back()
            } else {
                entries.next()
            }
        }
        if range.is_empty() {
            return Ok(());
        }
        let mut committed = self
            .committed
            .range(&range.start[..]..&range.end[..])
            .map_err(storage)?;
        let mut pending = self.pending.range::<Vec<u8>, _>(&range.start..&range.end);
        let mut changed = advance(&mut pending, is_reverse);
        loop {
            let stored = advance(&mut committed, is_reverse)
                .transpose()
                .map_err(storage)?;
            let stored_key = stored.as_ref().map(|(key, _)| key.value());
            let mut is_replaced = false;
            while let Some((key, value)) = changed
                && stored_key.is_none_or(|stored| {
                    if is_reverse {
                        key[..] >= *stored
                    } else {
                        key[..] <= *stored
                    }
                })
            {
                if let Some(value) = value
                    && !visit(key, value)?
                {
                    return Ok(());
                }
                is_replaced |= stored_key == Some(&key[..]);
                changed = advance(&mut pending, is_reverse);
            }
            match &stored {
                Some((key, value)) if is_replaced || visit(key.value(), value.value())? => {}
                _ => return Ok(()),
            }
        }
    }

    /// Returns the first keys in a range, as many as one commit should delete.
    pub(crate) fn keys(&self, range: Range<Vec<u8>>) -> Result<Vec<Vec<u8>>> {
        let mut keys = Vec::new();
        let mut bytes = 0;
        self.scan(range, |key, _| {
            keys.push(key.to_vec());
            bytes += entry_bytes(key, &None);
            Ok(bytes < 2 * PENDING_BYTES)
        })?;
        Ok(keys)
    }

    /// Runs `work`, and undoes its changes if it fails.
    pub(crate) fn atomically<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.undo.clear();
        work(self).inspect_err(|_| {
            while let Some((key, old)) = self.undo.pop() {
                self.replace(key, old);
            }
        })
    }

    /// Returns the uncommitted changes, in which `None` is a deletion.
    pub fn pending(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.pending
            .iter()
            .map(|(key, value)| (&key[..], value.as_deref()))
    }

    /// Returns whether the uncommitted changes take so much memory that they should be committed.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.pending_bytes >= PENDING_BYTES
    }

    /// Writes the changes to the file atomically, and makes them visible to readers.
    pub fn commit(&mut self) -> Result<()> {
        let mut transaction = self.reader.0.begin_write().map_err(storage)?;
        if self.synced.elapsed() >= SYNC_INTERVAL {
            self.synced = Instant::now();
        } else {
            transaction
                .set_durability(Durability::None)
                .map_err(storage)?
        }
        let mut table = transaction.open_table(TABLE).map_err(storage)?;
        for (key, value) in std::mem::take(&mut self.pending) {
            match value {
                Some(value) => table.insert(&key[..], &value[..]).map_err(storage)?,
                None => table.remove(&key[..]).map_err(storage)?,
            };
        }
        drop(table);
        transaction.commit().map_err(storage)?;
        self.committed = self.reader.table()?;
        self.pending_bytes = 0;
        self.undo = Vec::new();
        Ok(())
    }
}

fn entry_bytes(key: &[u8], value: &PendingValue) -> usize {
    ENTRY_OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, Vec::len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scans_see_pending_changes_but_not_those_of_a_failed_step() {
        let mut store = StateStore::in_memory().unwrap();
        for key in ["k1", "k3", "k5"] {
            store.put(key.into(), Some(vec![0])).unwrap();
        }
        store.commit().unwrap();
        for (key, value) in [("k2", Some(vec![1])), ("k3", Some(vec![1])), ("k5", None)] {
            store.put(key.into(), value).unwrap();
        }
        let failed = store.atomically(|store| {
            store.put("k2".into(), None)?;
            store.put("k4".into(), Some(vec![2]))?;
            store.put("k6".into(), Some(vec![0; ENTRY_BYTES_MAX]))
        });
        assert!(matches!(failed, Err(DataflowError::Limit(_))));
        assert_eq!(store.keys(prefixed(b"k")).unwrap(), [b"k1", b"k2", b"k3"]);
        assert_eq!(
            store.first(prefixed(b"k"), true).unwrap(),
            Some(("k3".into(), vec![1]))
        );
    }
}
