//! The committed layers of a store, which its owner shares with the threads that serve lookups.

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::tree::Tree;
use super::{Layer, Namespace, Slot};
use crate::Result;

/// The size of the buffer at which it is written to the tree. Commits that change the same keys
/// again do not make it grow, so a small, busy state costs few writes.
const BUFFER_BYTES: usize = 32 << 20;
/// The limit on the commits that a restart must replay.
const UNPERSISTED_BYTES_MAX: usize = 128 << 20;

/// The commits that are not in the tree yet.
#[derive(Default)]
pub(super) struct Buffer {
    pub(super) layer: Layer,
    /// The sum of the commits' sizes, including the values that have been replaced since.
    appended_bytes: usize,
}

/// All commits. Only the store's owner changes them.
pub(super) struct Committed {
    buffer: RwLock<Buffer>,
    /// `None` if the buffer keeps everything.
    tree: Option<Tree>,
}

/// Access to the committed state from another thread.
#[derive(Clone)]
pub struct StateReader(pub(super) Arc<Committed>);

/// The state as of one commit. The next commit waits until the snapshot is dropped.
pub struct StateSnapshot<'a> {
    pub(super) buffer: RwLockReadGuard<'a, Buffer>,
    pub(super) tree: Option<&'a Tree>,
}

impl StateReader {
    /// Returns the state as of the latest commit.
    #[must_use]
    pub fn snapshot(&self) -> StateSnapshot<'_> {
        self.0.snapshot()
    }
}

impl StateSnapshot<'_> {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// The store's files cannot be read.
    pub fn get(&self, namespace: Namespace, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.get_full(&namespace.full_key(key))
    }

    pub(super) fn get_full(&self, full_key: &[u8]) -> Result<Option<Vec<u8>>> {
        if let Some(value) = self.buffer.layer.entries.get(full_key) {
            return Ok(value.clone());
        }
        match self.tree {
            Some(tree) => tree.get(full_key),
            None => Ok(None),
        }
    }
}

impl Committed {
    pub(super) fn new(tree: Option<Tree>) -> Self {
        Self {
            buffer: RwLock::default(),
            tree,
        }
    }

    pub(super) fn snapshot(&self) -> StateSnapshot<'_> {
        StateSnapshot {
            buffer: self.buffer.read().unwrap_or_else(PoisonError::into_inner),
            tree: self.tree.as_ref(),
        }
    }

    fn buffer_mut(&self) -> RwLockWriteGuard<'_, Buffer> {
        self.buffer.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a commit to the buffer, and writes the buffer to the tree if it is full.
    pub(super) fn append(&self, changes: Layer) -> Result<()> {
        if let Some(tree) = &self.tree {
            tree.check_intact()?;
        }

        let mut buffer = self.buffer_mut();
        buffer.appended_bytes += changes.bytes;
        for (key, value) in changes.entries {
            // A deletion needs an entry only to hide a value in the tree.
            let slot = if value.is_none() && self.tree.is_none() {
                Slot::Unchanged
            } else {
                Slot::Changed(value)
            };
            buffer.layer.replace(key, slot);
        }

        let is_full =
            buffer.layer.bytes >= BUFFER_BYTES || buffer.appended_bytes >= UNPERSISTED_BYTES_MAX;
        drop(buffer);
        if is_full { self.persist() } else { Ok(()) }
    }

    /// Moves the buffer to the tree. Readers continue meanwhile, because the tree gains only what
    /// the buffer already shows them.
    pub(super) fn persist(&self) -> Result<()> {
        let Some(tree) = &self.tree else {
            return Ok(());
        };
        tree.write(&self.snapshot().buffer.layer)?;

        // Free the entries after the lock has been released.
        let written = std::mem::take(&mut *self.buffer_mut());
        drop(written);

        tree.compact()
    }

    pub(super) fn reclaim_space(&self) -> Result<()> {
        self.persist()?;
        self.tree.as_ref().map_or(Ok(()), Tree::compact_fully)
    }

    pub(super) fn unpersisted_bytes(&self) -> usize {
        self.snapshot().buffer.appended_bytes
    }

    pub(super) fn size_bytes(&self) -> u64 {
        let buffer_bytes = self.snapshot().buffer.layer.bytes as u64;
        buffer_bytes + self.tree.as_ref().map_or(0, Tree::disk_bytes)
    }
}
