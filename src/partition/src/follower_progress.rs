//! A leader's view of its followers: how far each has replicated, and the tasks that wait for them.

use std::collections::BTreeMap;
use std::task::Waker;

/// The other replicas of a partition that this broker leads.
#[derive(Default)]
pub(crate) struct Followers {
    /// The end offset that each in-sync follower has acknowledged, by node ID. It is 0 until the first report.
    in_sync: BTreeMap<i32, i64>,
    /// The waiting tasks, by awaited end offset and waiter ID. Each entry belongs to a live
    /// [`CommitWait`](crate::CommitWait), so the limits on requests in flight bound this map.
    waiters: BTreeMap<(i64, WaiterId), Waker>,
}

/// Identifies one wait for a partition's followers.
pub(crate) type WaiterId = u64;

impl Followers {
    /// Replaces the in-sync set, keeping the offsets of the followers that remain in it.
    pub(crate) fn set_in_sync(&mut self, nodes: &[i32]) {
        let end_offset = |node| self.in_sync.get(node).copied().unwrap_or(0);
        self.in_sync = nodes.iter().map(|node| (*node, end_offset(node))).collect();
    }

    /// Records a follower's end offset. Ignores followers that are not in sync.
    pub(crate) fn update(&mut self, node: i32, end_offset: i64) {
        if let Some(known) = self.in_sync.get_mut(&node) {
            *known = end_offset;
        }
    }

    /// Returns the offset below which every in-sync follower has all records.
    pub(crate) fn replicated_end(&self) -> i64 {
        self.in_sync.values().copied().min().unwrap_or(i64::MAX)
    }

    /// Registers `waker` to be woken when the records below `end_offset` are replicated.
    pub(crate) fn register(&mut self, end_offset: i64, id: WaiterId, waker: &Waker) {
        self.waiters.insert((end_offset, id), waker.clone());
    }

    pub(crate) fn unregister(&mut self, end_offset: i64, id: WaiterId) {
        self.waiters.remove(&(end_offset, id));
    }

    /// Wakes the tasks that wait for an end offset of at most `end_offset`.
    pub(crate) fn wake_upto(&mut self, end_offset: i64) {
        while let Some(waiter) = self.waiters.first_entry()
            && waiter.key().0 <= end_offset
        {
            waiter.remove().wake();
        }
    }
}
