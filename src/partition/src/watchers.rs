//! The delayed fetches that wait for a partition to change.

use tailwater_shards::ReadyMarker;

/// The minimum watcher count at which the watchers of finished fetches are removed.
const SWEEP_MIN: usize = 8;

/// A fetch that waits for the high watermark or log start offset to advance, or for the partition to close.
struct Watcher {
    /// The watch set ID, which identifies the fetch.
    set: u64,
    marker: ReadyMarker,
}

/// The watchers of one partition.
#[derive(Default)]
pub(crate) struct Watchers {
    watchers: Vec<Watcher>,
    /// The watcher count at which the watchers of finished fetches are next removed.
    sweep_at: usize,
}

impl Watchers {
    /// Adds a watcher. A fetch session watches a partition only once, so its previous watcher is replaced.
    pub(crate) fn add(&mut self, set: u64, marker: ReadyMarker, in_session: bool) {
        if in_session {
            self.remove(set);
        } else if self.watchers.len() >= self.sweep_at.max(SWEEP_MIN) {
            self.watchers.retain(|watcher| !watcher.marker.is_dead());
            self.sweep_at = self.watchers.len() * 2;
        }
        self.watchers.push(Watcher { set, marker });
    }

    /// Removes the watchers of one fetch, and those of finished fetches.
    pub(crate) fn remove(&mut self, set: u64) {
        self.watchers
            .retain(|watcher| watcher.set != set && !watcher.marker.is_dead());
    }

    /// Tells the watchers that `bytes` have become visible.
    pub(crate) fn notify(&self, bytes: u64) {
        for watcher in &self.watchers {
            watcher.marker.mark(bytes);
        }
    }

    /// Wakes the watchers regardless of how many bytes they wait for.
    pub(crate) fn wake_all(&self) {
        for watcher in &self.watchers {
            watcher.marker.mark_urgent();
        }
    }
}
