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
use std::rc::Rc;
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
}

/// The guard of [`ShardRouter::route`]. The next pause completes only when all clones are dropped.
#[derive(Clone, Default)]
pub(crate) struct RouteGuard(Rc<Notify>);

impl Drop for RouteGuard {
    fn drop(&mut self) {
        // Two references are left when only this guard and a waiting pause remain.
        if Rc::strong_count(&self.0) == 2 {
            self.0.notify_all();
        }
    }
}

impl ShardRouter {
    pub(crate) fn new(table: ShardTable) -> Self {
        Self {
            table: RefCell::new(table),
            paused: RefCell::default(),
            has_switched: Cell::new(false),
            changed: Notify::new(),
            guard: RefCell::default(),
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

    /// Pauses `tps`. The returned future completes when all requests that were routed earlier have
    /// been sent.
    pub(super) fn pause(
        &self,
        tps: Arc<BTreeSet<TopicPartition>>,
    ) -> impl Future<Output = ()> + use<> {
        self.paused.replace(Some(tps));
        self.has_switched.set(false);

        let earlier = self.guard.take();
        async move {
            while Rc::strong_count(&earlier.0) > 1 {
                earlier.0.notified().await;
            }
        }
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
        self.changed.notify_all();
    }
}
