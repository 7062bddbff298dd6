//! An LRU cache of decoded objects, in which concurrent readers share one download.
//!
//! Reads from tiered storage use it for the small objects that describe segments, such as their
//! indexes. [`ObjectCache::get`] stores the download's future as the entry at once, so later
//! callers await the same future. The entry counts towards the size limit only when the download
//! has ended.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::{FutureExt, LocalBoxFuture, Shared};
use tailwater_shards::spawn;
use tailwater_shards::sync::Semaphore;

use crate::RemoteError;

/// The most downloads in flight per cache. Further readers wait.
const LOADS_MAX: u64 = 32;
/// The estimated memory of an entry without its value, in bytes.
const ENTRY_BYTES: usize = 512;

/// A download that any number of readers can await. It keeps its result.
type Load<V> = Shared<LocalBoxFuture<'static, Result<Rc<V>, RemoteError>>>;

struct Entry<V> {
    value: Load<V>,
    /// The entry's key in [`State::by_use`], or 0 while it is loading.
    last_use: u64,
}

/// A loaded entry's place in the order of use.
struct Loaded<K> {
    key: K,
    bytes: usize,
}

struct State<K, V> {
    entries: BTreeMap<K, Entry<V>>,
    /// The loaded entries, least recently used first.
    by_use: BTreeMap<u64, Loaded<K>>,
    /// A counter that gives each use its key in `by_use`.
    uses: u64,
    bytes: usize,
    bytes_max: usize,
}

/// A cache of at most `bytes_max` bytes, or of one larger value. Errors are not cached.
pub(super) struct ObjectCache<K, V> {
    state: Rc<RefCell<State<K, V>>>,
    loads: Semaphore,
    bytes_of: fn(&V) -> usize,
}

impl<K: Copy + Ord + 'static, V: 'static> ObjectCache<K, V> {
    pub(super) fn new(bytes_max: usize, bytes_of: fn(&V) -> usize) -> Self {
        let state = State {
            entries: BTreeMap::new(),
            by_use: BTreeMap::new(),
            uses: 0,
            bytes: 0,
            bytes_max,
        };
        Self {
            state: Rc::new(RefCell::new(state)),
            loads: Semaphore::new(LOADS_MAX),
            bytes_of,
        }
    }

    /// Returns whether the value is cached or loading.
    pub(super) fn contains(&self, key: K) -> bool {
        self.state.borrow().entries.contains_key(&key)
    }

    /// Returns the cached value, or runs `load`. A load continues if its caller times out, so that
    /// it serves the caller's retry.
    pub(super) async fn get(
        &self,
        key: K,
        load: impl Future<Output = Result<Rc<V>, RemoteError>> + 'static,
    ) -> Result<Rc<V>, RemoteError> {
        let permit = if self.contains(key) {
            None
        } else {
            Some(self.loads.acquire(1).await)
        };

        // Another reader may have started the load during the wait for a permit.
        let cached = self.state.borrow_mut().touch(key);
        if let Some(value) = cached {
            drop(permit);
            return value.await;
        }

        // Run the load in a task of its own, and let later readers share it.
        let state = Rc::downgrade(&self.state);
        let bytes_of = self.bytes_of;
        let value = async move {
            let result = load.await;
            if let Some(state) = state.upgrade() {
                state
                    .borrow_mut()
                    .finish(key, result.as_deref().ok().map(bytes_of));
            }
            drop(permit);
            result
        };
        let value = value.boxed_local().shared();
        let entry = Entry {
            value: value.clone(),
            last_use: 0,
        };
        self.state.borrow_mut().entries.insert(key, entry);
        spawn("remote object", value.clone()).detach();
        value.await
    }
}

impl<K: Copy + Ord, V> State<K, V> {
    /// Returns the value of an entry, and makes the entry the most recently used if it is loaded.
    fn touch(&mut self, key: K) -> Option<Load<V>> {
        let entry = self.entries.get_mut(&key)?;
        if let Some(loaded) = self.by_use.remove(&entry.last_use) {
            self.uses += 1;
            entry.last_use = self.uses;
            self.by_use.insert(self.uses, loaded);
        }
        Some(entry.value.clone())
    }

    /// Records the end of a load: the value's size, or `None` for a failure.
    fn finish(&mut self, key: K, value_bytes: Option<usize>) {
        let Some(bytes) = value_bytes.map(|bytes| bytes + ENTRY_BYTES) else {
            self.entries.remove(&key);
            return;
        };

        // Make room before the new entry joins `by_use`, so that it is never evicted itself.
        self.bytes += bytes;
        while self.bytes > self.bytes_max
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.entries.remove(&oldest.key);
            self.bytes -= oldest.bytes;
        }

        self.uses += 1;
        self.by_use.insert(self.uses, Loaded { key, bytes });
        let entry = self
            .entries
            .get_mut(&key)
            .expect("a loading entry is not evicted");
        entry.last_use = self.uses;
    }
}
