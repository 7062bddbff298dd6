//! One shard's view of where the partitions are, and of those that are moving.
//!
//! A move must not reject or reorder produces. Every shard therefore *pauses* the moving
//! partitions: new produces wait in [`ShardRouter::route`], and [`ShardRouter::pause`] waits for
//! those that have already been routed.
//!
//! ```text
//!   produce 1   route ---- sent to the source
//!   move              pause ...................| switch | checkpoint | resume
//!   produce 2            route ..............................................| sent to the target
//! ```

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::Notify;
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::ShardTable;

/// A shard's copy of the shard table, and the partitions that are paused.
pub(crate) struct ShardRouter {
    table: RefCell<ShardTable>,
    /// The partitions of the move in progress, if there is one.
    paused: RefCell<Option<Arc<BTreeSet<TopicPartition>>>>,
    /// Whether the table has changed since the partitions were paused.
    has_switched: Cell<bool>,
    /// Notified when the table or `paused` changes.
    changed: Notify,
    /// The guard that requests have shared since the last pause.
    guard: RefCell<RouteGuard>,
    /// The guards from before that pause. Requests may still hold several, because a pause gives up
    /// waiting after a while.
    earlier_guards: RefCell<Vec<Weak<GuardRelease>>>,
    /// Notified when the last clone of a guard is dropped.
    guard_released: Rc<Notify>,
    /// The number of pauses that have ended.
    ended_pauses: Cell<u32>,
}

/// The number of pauses that had ended at some time, for [`ShardRouter::has_paused_since`].
#[derive(Clone, Copy)]
pub(crate) struct RouteMark(u32);

/// The guard of [`ShardRouter::route`]. The next pause completes only when all clones are dropped.
#[derive(Clone)]
pub(crate) struct RouteGuard(Rc<GuardRelease>);

impl RouteGuard {
    fn new(released: &Rc<Notify>) -> Self {
        Self(Rc::new(GuardRelease(Rc::clone(released))))
    }
}

/// The part that the clones of a [`RouteGuard`] share. Dropping it wakes a waiting pause.
struct GuardRelease(Rc<Notify>);

impl Drop for GuardRelease {
    fn drop(&mut self) {
        self.0.notify_all();
    }
}

impl ShardRouter {
    pub(crate) fn new(table: ShardTable) -> Self {
        let guard_released = Rc::new(Notify::new());
        Self {
            table: RefCell::new(table),
            paused: RefCell::default(),
            has_switched: Cell::new(false),
            changed: Notify::new(),
            guard: RefCell::new(RouteGuard::new(&guard_released)),
            earlier_guards: RefCell::default(),
            guard_released,
            ended_pauses: Cell::new(0),
        }
    }

    /// Returns the table. Do not hold the reference across an await.
    #[inline]
    pub(crate) fn table(&self) -> Ref<'_, ShardTable> {
        self.table.borrow()
    }

    /// Replaces the table by one in which no partition has another owner.
    pub(crate) fn set_table(&self, table: ShardTable) {
        self.table.replace(table);
    }

    /// Removes a deleted topic from this shard's copy of the table.
    pub(crate) fn remove_topic(&self, topic: Uuid) {
        self.table.borrow_mut().remove_topic(topic);
    }

    /// Returns whether a move is in progress.
    #[inline]
    pub(crate) fn has_paused_partitions(&self) -> bool {
        self.paused.borrow().is_some()
    }

    fn is_paused(&self, tp: TopicPartition) -> bool {
        let paused = self.paused.borrow();
        paused.as_ref().is_some_and(|paused| paused.contains(&tp))
    }

    /// Waits until none of `tps` is paused. Their owners then stay the same while the guard lives,
    /// and a message that is sent to an owner meanwhile arrives before the next move.
    pub(crate) async fn route<I>(&self, tps: impl Fn() -> I) -> RouteGuard
    where
        I: Iterator<Item = TopicPartition>,
    {
        while self.has_paused_partitions() && tps().any(|tp| self.is_paused(tp)) {
            if mutant::is_injected(Mutant::ProducesNotPaused) {
                break;
            }
            self.changed.notified().await;
        }
        self.guard.borrow().clone()
    }

    /// Like [`Self::route`], for all partitions.
    pub(crate) async fn route_all(&self) -> RouteGuard {
        while self.has_paused_partitions() {
            self.changed.notified().await;
        }
        self.guard.borrow().clone()
    }

    /// Returns a mark for a later call of [`Self::has_paused_since`].
    pub(crate) fn mark(&self) -> RouteMark {
        RouteMark(self.ended_pauses.get())
    }

    /// Returns whether any partition has been paused at some time since `mark`. If not, every
    /// partition has been on the shard that the table names.
    pub(crate) fn has_paused_since(&self, mark: RouteMark) -> bool {
        self.has_paused_partitions() || self.ended_pauses.get() != mark.0
    }

    /// Returns whether `tp` may have left the shard that the table names.
    pub(crate) fn is_leaving(&self, tp: TopicPartition) -> bool {
        !self.has_switched.get() && self.is_paused(tp)
    }

    /// Waits until the table names the new owner of a partition that [is
    /// leaving](Self::is_leaving), or its move is abandoned.
    pub(crate) async fn wait_for_switch(&self) {
        if self.has_paused_partitions() && !self.has_switched.get() {
            self.changed.notified().await;
        }
    }

    /// Pauses `tps`, and waits until all requests that were routed earlier have been sent. The
    /// partitions stay paused if the future is dropped.
    pub(super) async fn pause(&self, tps: Arc<BTreeSet<TopicPartition>>) {
        self.paused.replace(Some(tps));
        self.has_switched.set(false);

        // Give later requests a new guard, so that only the earlier requests are waited for.
        let earlier = self.guard.replace(RouteGuard::new(&self.guard_released));
        self.earlier_guards
            .borrow_mut()
            .push(Rc::downgrade(&earlier.0));
        drop(earlier);

        while self.has_earlier_guards() {
            self.guard_released.notified().await;
        }
    }

    /// Returns whether any request that was routed before the pause has yet to be sent.
    fn has_earlier_guards(&self) -> bool {
        let mut guards = self.earlier_guards.borrow_mut();
        guards.retain(|guard| guard.strong_count() > 0);
        !guards.is_empty()
    }

    /// Replaces the table by one in which the paused partitions have their new owners.
    pub(super) fn switch(&self, table: ShardTable) {
        self.table.replace(table);
        self.has_switched.set(true);
        self.changed.notify_all();
    }

    /// Ends the pause.
    pub(crate) fn resume(&self) {
        self.paused.take();
        self.ended_pauses.update(|count| count.wrapping_add(1));
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn pause_waits_for_a_guard_that_an_abandoned_pause_has_waited_for() {
        let router = ShardRouter::new(ShardTable::default());
        let guard = router.route_all().now_or_never();
        for _ in 0..2 {
            assert!(router.pause(Arc::default()).now_or_never().is_none());
            router.resume();
        }

        drop(guard);
        assert!(router.pause(Arc::default()).now_or_never().is_some());
    }
}
