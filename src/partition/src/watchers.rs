//! The delayed fetches that wait for a partition to change.
//!
//! Each waiting fetch registers a [`ReadyMarker`]. The partition reports newly visible bytes to the
//! marker, which wakes the fetch once it has enough. Followers are kept apart from consumers,
//! because they read beyond the high watermark.

use tailwater_shards::ReadyMarker;

/// The minimum watcher count at which the watchers of finished fetches are removed.
const SWEEP_MIN: usize = 8;

/// A fetch that waits for the high watermark or log start offset to advance, or for the partition
/// to close.
struct Watcher {
    fetch_id: u64,
    marker: ReadyMarker,
}

/// The offsets of a leader that its followers learn from fetch responses.
#[derive(Clone, Copy)]
pub(crate) struct ReplicatedOffsets {
    pub(crate) log_start: i64,
    pub(crate) high_watermark: i64,
    /// The offset up to which followers can read.
    pub(crate) readable: i64,
}

/// The fetch sessions of a partition's followers.
struct FollowerWatchers {
    watchers: Vec<Watcher>,
    /// The offsets that were last signalled.
    notified: ReplicatedOffsets,
    /// Whether a new high watermark alone completes a follower's fetch, because consumers read from
    /// followers.
    wakes_on_high_watermark: bool,
}

/// The watchers of one partition.
#[derive(Default)]
pub(crate) struct Watchers {
    watchers: Vec<Watcher>,
    /// The watcher count at which the watchers of finished fetches are next removed.
    sweep_at: usize,
    /// Present once a follower has fetched.
    followers: Option<Box<FollowerWatchers>>,
}

impl Watchers {
    /// Adds a watcher. A fetch session watches a partition only once, so its previous watcher is
    /// replaced.
    pub(crate) fn add(&mut self, fetch_id: u64, marker: ReadyMarker, in_session: bool) {
        if in_session {
            self.remove(fetch_id);
        } else if self.watchers.len() >= self.sweep_at.max(SWEEP_MIN) {
            // Fetches without a session leave dead watchers behind. Remove them whenever the list
            // has doubled, which keeps the cost per watcher constant.
            self.watchers.retain(|watcher| !watcher.marker.is_dead());
            self.sweep_at = self.watchers.len() * 2;
        }
        self.watchers.push(Watcher { fetch_id, marker });
    }

    /// Adds the watcher of a follower's fetch session, replacing its previous one. `offsets` are
    /// the current ones.
    pub(crate) fn add_follower(
        &mut self,
        fetch_id: u64,
        marker: ReadyMarker,
        offsets: ReplicatedOffsets,
        wakes_on_high_watermark: bool,
    ) {
        self.remove(fetch_id);

        // Bring `notified` up to date, because later changes are detected by comparing with it. The
        // offsets may have moved backwards while this replica did not lead.
        self.notify_followers(|| offsets);
        let followers = self.followers.get_or_insert_with(|| {
            Box::new(FollowerWatchers {
                watchers: Vec::new(),
                notified: offsets,
                wakes_on_high_watermark,
            })
        });
        followers.watchers.push(Watcher { fetch_id, marker });
    }

    /// Removes the watchers of one fetch, and those of finished fetches.
    pub(crate) fn remove(&mut self, fetch_id: u64) {
        let remains = |watcher: &Watcher| watcher.fetch_id != fetch_id && !watcher.marker.is_dead();
        self.watchers.retain(remains);
        if let Some(followers) = &mut self.followers {
            followers.watchers.retain(remains);
        }
    }

    /// Returns the IDs of the consumers' fetches that have not finished.
    pub(crate) fn live_fetch_ids(&self) -> impl Iterator<Item = u64> {
        let live = self
            .watchers
            .iter()
            .filter(|watcher| !watcher.marker.is_dead());
        live.map(|watcher| watcher.fetch_id)
    }

    /// Tells the followers' fetches which offsets have changed. A new high watermark usually does
    /// not wake them: it is sent with the next response, so that a produce request costs each
    /// follower one fetch instead of two.
    #[inline]
    pub(crate) fn notify_followers(&mut self, offsets: impl FnOnce() -> ReplicatedOffsets) {
        let Some(followers) = &mut self.followers else {
            return;
        };
        let offsets = offsets();
        let before = std::mem::replace(&mut followers.notified, offsets);

        let high_watermark_moved = offsets.high_watermark != before.high_watermark;
        let wakes = offsets.readable != before.readable
            || offsets.log_start != before.log_start
            || (high_watermark_moved && followers.wakes_on_high_watermark);
        if wakes || high_watermark_moved {
            for watcher in &followers.watchers {
                // A follower's fetch waits for one byte. Reporting 1 therefore wakes it, while
                // reporting 0 only flags the partition for the next response.
                watcher.marker.mark(u64::from(wakes));
            }
        }
    }

    /// Tells the consumers' watchers that `bytes` have become visible.
    pub(crate) fn notify(&self, bytes: u64) {
        for watcher in &self.watchers {
            watcher.marker.mark(bytes);
        }
    }

    /// Wakes the consumers' watchers regardless of how many bytes they wait for.
    pub(crate) fn wake_consumers(&self) {
        for watcher in &self.watchers {
            watcher.marker.mark_urgent();
        }
    }

    /// Wakes the watchers regardless of how many bytes they wait for.
    pub(crate) fn wake_all(&self) {
        let followers = self
            .followers
            .iter()
            .flat_map(|followers| &followers.watchers);
        for watcher in self.watchers.iter().chain(followers) {
            watcher.marker.mark_urgent();
        }
    }
}
