//! The state of a view: an ordered map of bytes, which is mostly on disk.
//!
//! A read looks at three layers, and the first that knows the key answers:
//!
//! ```text
//!   pending   the changes since the last commit, which a failed step undoes
//!   buffer    the recent commits, in memory                   \  visible to
//!   tree      all earlier commits, in a log-structured tree   /  a StateReader
//! ```
//!
//! The store has no journal, because it is a cache of the view's state topic. A crash loses the
//! buffer, and the owner then replays those commits from the topic. The store has no threads
//! either: the commit that fills the buffer writes and compacts it.
//!
//! Every key belongs to a [`Namespace`], so that two versions of a view can share one store.

mod committed;
mod empty_ranges;
mod scan;
#[cfg(test)]
mod tests;
mod tree;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::committed::Committed;
pub use self::committed::{StateReader, StateSnapshot};
use self::empty_ranges::EmptyRanges;
use self::tree::Tree;
use crate::error::storage;
use crate::{DataflowError, Result};

/// The size of the uncommitted changes at which they should be committed.
const PENDING_BYTES: usize = 16 << 20;
/// The memory that an entry of a layer takes besides its key and its value.
const ENTRY_OVERHEAD_BYTES: usize = 96;
/// The limit on a key and its value, which must fit in a record of the state topic.
const ENTRY_BYTES_MAX: usize = 4 << 20;

/// A part of a store whose keys are independent of all others. It is the first byte of a *full
/// key*, which is the form that the state topic has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespace(pub u8);

impl Namespace {
    fn full_key(self, key: &[u8]) -> Vec<u8> {
        [&[self.0], key].concat()
    }
}

/// Changes by full key, in which `None` is a deletion.
#[derive(Default)]
struct Layer {
    entries: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    bytes: usize,
}

/// What a layer says about a key.
enum Slot {
    /// The layers below decide.
    Unchanged,
    /// The key has this value, or is deleted.
    Changed(Option<Vec<u8>>),
}

impl Layer {
    /// Sets what the layer says about a key, and returns what it said before.
    fn replace(&mut self, key: Vec<u8>, new: Slot) -> Slot {
        let key_bytes = key.len();
        let old = match new {
            Slot::Unchanged => self.entries.remove(&key),
            Slot::Changed(value) => {
                self.bytes += entry_bytes(key_bytes, value.as_deref());
                self.entries.insert(key, value)
            }
        };

        let Some(old) = old else {
            return Slot::Unchanged;
        };
        self.bytes -= entry_bytes(key_bytes, old.as_deref());
        Slot::Changed(old)
    }
}

fn entry_bytes(key_bytes: usize, value: Option<&[u8]>) -> usize {
    ENTRY_OVERHEAD_BYTES + key_bytes + value.map_or(0, <[u8]>::len)
}

/// Returns the range of the keys that start with `prefix`, which has a byte below 255.
pub(crate) fn prefixed(prefix: &[u8]) -> Range<Vec<u8>> {
    let last = prefix
        .iter()
        .rposition(|byte| *byte < u8::MAX)
        .expect("keys start with a letter");

    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    prefix.to_vec()..end
}

/// Returns the lowest key that is greater than `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    ciborium::from_reader(bytes).map_err(storage)
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    ciborium::into_writer(value, &mut bytes).expect("state is plain data");
    bytes
}

/// The state of one view. Its methods fail with [`DataflowError::Storage`] if the files cannot be
/// used.
pub struct StateStore {
    /// The namespace of the keys that the methods take and return.
    namespace: Namespace,
    pending: Layer,
    /// What `pending` said about each key before the current step changed it, oldest first.
    undo: Vec<(Vec<u8>, Slot)>,
    committed: Arc<Committed>,
    empty_ranges: RefCell<EmptyRanges>,
}

impl StateStore {
    /// Opens or creates a store in a directory. It reads only the files' metadata, so damage to
    /// other parts shows at a later read. The store then cannot be opened again.
    pub fn open(directory: &Path) -> Result<Self> {
        Ok(Self::new(Some(Tree::open(directory)?)))
    }

    /// Creates a store without files.
    pub fn in_memory() -> Result<Self> {
        Ok(Self::new(None))
    }

    fn new(tree: Option<Tree>) -> Self {
        Self {
            namespace: Namespace::default(),
            pending: Layer::default(),
            undo: Vec::new(),
            committed: Arc::new(Committed::new(tree)),
            empty_ranges: RefCell::default(),
        }
    }

    /// Returns a reader of the committed state.
    #[must_use]
    pub fn reader(&self) -> StateReader {
        StateReader(Arc::clone(&self.committed))
    }

    /// Runs `work` with the keys of another namespace.
    pub fn within<T>(&mut self, namespace: Namespace, work: impl FnOnce(&mut Self) -> T) -> T {
        let outer = std::mem::replace(&mut self.namespace, namespace);
        let outcome = work(self);
        self.namespace = outer;
        outcome
    }

    /// Returns a value as of the last commit.
    pub fn get_committed(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.committed.snapshot().get(self.namespace, key)
    }

    /// Returns a value.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let full_key = self.namespace.full_key(key);
        match self.pending.entries.get(&full_key) {
            Some(value) => Ok(value.clone()),
            None => self.committed.snapshot().get_full(&full_key),
        }
    }

    /// Returns a value that [`StateStore::save`] has written.
    pub fn load<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>> {
        self.get(key)?.as_deref().map(decode).transpose()
    }

    /// Sets or deletes a value. An entry above 4 MiB is a [`DataflowError::Limit`].
    pub fn put(&mut self, mut key: Vec<u8>, value: Option<Vec<u8>>) -> Result<()> {
        if entry_bytes(key.len(), value.as_deref()) > ENTRY_BYTES_MAX {
            return Err(DataflowError::Limit(format!(
                "the state of one row or group would exceed {} MiB",
                ENTRY_BYTES_MAX >> 20
            )));
        }

        key.insert(0, self.namespace.0);
        let replaced = self.replace(key.clone(), Slot::Changed(value));
        self.undo.push((key, replaced));
        Ok(())
    }

    /// Like [`StateStore::put`], with the value in CBOR.
    pub fn save(&mut self, key: Vec<u8>, value: Option<impl Serialize>) -> Result<()> {
        self.put(key, value.as_ref().map(encode))
    }

    /// Applies a change that [`StateStore::changes`] has returned in an earlier run.
    pub fn restore(&mut self, full_key: &[u8], value: Option<&[u8]>) {
        if !full_key.is_empty() {
            self.replace(full_key.to_vec(), Slot::Changed(value.map(<[u8]>::to_vec)));
        }
    }

    fn replace(&mut self, full_key: Vec<u8>, new: Slot) -> Slot {
        if !matches!(new, Slot::Changed(None)) {
            self.empty_ranges.get_mut().exclude(&full_key);
        }
        self.pending.replace(full_key, new)
    }

    /// Visits the entries in a range in order, while `visit` returns true.
    pub fn scan(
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

    /// Returns the first keys in a range, as many as one commit should delete.
    pub fn keys(&self, range: Range<Vec<u8>>) -> Result<Vec<Vec<u8>>> {
        let mut keys = Vec::new();
        let mut bytes = 0;
        self.scan(range, |key, _| {
            keys.push(key.to_vec());
            bytes += entry_bytes(key.len(), None);
            Ok(bytes < 2 * PENDING_BYTES)
        })?;
        Ok(keys)
    }

    /// Runs `work`, and undoes its changes if it fails.
    pub(crate) fn atomically<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.undo.clear();
        let outcome = work(self);

        if outcome.is_err() {
            while let Some((key, old)) = self.undo.pop() {
                self.replace(key, old);
            }
        }
        outcome
    }

    /// Returns the namespace's uncommitted changes, in which `None` is a deletion.
    pub fn pending(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let changes = self.pending.entries.range(prefixed(&[self.namespace.0]));
        changes.map(|(key, value)| (&key[1..], value.as_deref()))
    }

    /// Returns the uncommitted changes of all namespaces, with their full keys.
    pub fn changes(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let changes = self.pending.entries.iter();
        changes.map(|(key, value)| (&key[..], value.as_deref()))
    }

    /// Returns whether the uncommitted changes take so much memory that they should be committed.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.pending.bytes >= PENDING_BYTES
    }

    /// Makes the changes visible to readers atomically. A crash loses whole commits, and only the
    /// last ones.
    pub fn commit(&mut self) -> Result<()> {
        self.undo = Vec::new();
        self.committed.append(std::mem::take(&mut self.pending))
    }

    /// Writes all commits to the disk, so that a crash loses none.
    pub fn persist(&mut self) -> Result<()> {
        self.committed.persist()
    }

    /// Rewrites all files without the deleted and replaced values, which otherwise go gradually.
    pub fn reclaim_space(&mut self) -> Result<()> {
        self.committed.reclaim_space()
    }

    /// Returns the size of the commits that a crash would lose.
    #[must_use]
    pub fn unpersisted_bytes(&self) -> usize {
        self.committed.unpersisted_bytes()
    }

    /// Returns the size of the committed state, on disk and in the buffer.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.committed.size_bytes()
    }
}
