//! A view's store, as a local cache of the view's state topic.
//!
//! The store is committed after each transaction, so it is never ahead of the topic. It also has
//! the offset of the last record that it contains, so a restart replays only the later ones.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tailwater_client::Record;
use tailwater_dataflow::{DataflowError, Result, StateStore};
use tailwater_service::now_ms;

/// The store's key for the [`Position`]. This entry is not written to the state topic.
const POSITION_KEY: &[u8] = b"position";
/// A cache that was last persisted longer ago is rebuilt. In the meantime, compaction of the state
/// topic may have removed tombstones that the cache has not seen.
const AGE_MAX_MS: u64 = 12 * 3600 * 1000;
/// The age at which the cache is persisted again, however little has changed.
const PERSIST_INTERVAL_MS: u64 = 3600 * 1000;
/// The size of the commits that a worker leaves for its successor to replay when it ends. Writing
/// them would add a tiny table at each stop, and soon cause a compaction.
const REPLAYED_BYTES_MAX: usize = 256 << 10;

/// The last record of the state topic that the store has, and when it got that record.
#[derive(Default, Serialize, Deserialize)]
struct Position {
    offset: i64,
    time_ms: u64,
}

/// A store, and its position in the state topic.
pub(super) struct Cache {
    pub(super) store: StateStore,
    /// The offset of the last record that the store has.
    pub(super) offset: i64,
    persisted_ms: u64,
}

impl Cache {
    /// Opens the cache, and replaces it with an empty one if it is damaged or old.
    pub(super) fn open(directory: &Path) -> Result<Self> {
        if let Ok(store) = StateStore::open(directory)
            && let Ok(Some(Position { offset, time_ms })) = store.load(POSITION_KEY)
            && now_ms().abs_diff(time_ms) < AGE_MAX_MS
        {
            return Ok(Self {
                store,
                offset,
                persisted_ms: time_ms,
            });
        }

        let emptied = if directory.is_dir() {
            fs::remove_dir_all(directory)
        } else if directory.exists() {
            fs::remove_file(directory)
        } else {
            Ok(())
        };
        emptied.map_err(|error| DataflowError::Storage(error.to_string()))?;
        Ok(Self {
            store: StateStore::open(directory)?,
            offset: 0,
            persisted_ms: now_ms(),
        })
    }

    /// Applies a record of the state topic.
    pub(super) fn restore(&mut self, record: &Record) -> Result<()> {
        let key = record.key.as_deref().unwrap_or_default();
        self.store.restore(key, record.value.as_deref());
        self.offset = record.offset;

        if self.store.is_full() {
            self.commit()?;
        }
        Ok(())
    }

    /// Commits the store with its position.
    pub(super) fn commit(&mut self) -> Result<()> {
        let position = Position {
            offset: self.offset,
            time_ms: now_ms(),
        };
        self.store.save(POSITION_KEY.into(), Some(&position))?;
        self.store.commit()?;

        if position.time_ms.abs_diff(self.persisted_ms) >= PERSIST_INTERVAL_MS {
            self.store.persist()?;
            self.persisted_ms = position.time_ms;
        }
        Ok(())
    }

    /// Returns whether the state is larger than `bytes_max`, not counting deleted values.
    pub(super) fn exceeds(&mut self, bytes_max: u64) -> Result<bool> {
        if self.store.size_bytes() <= bytes_max {
            return Ok(false);
        }

        // Demand some room, or a state just below the limit would be rewritten at every commit.
        self.store.reclaim_space()?;
        Ok(self.store.size_bytes() > bytes_max - bytes_max / 10)
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        if self.store.unpersisted_bytes() > REPLAYED_BYTES_MAX {
            // After a failure, the next worker replays these commits from the state topic.
            let _ = self.store.persist();
        }
    }
}
