//! The partitions of one replica fetcher, and which of them the next Fetch request must list.
//!
//! An [`Assignment`] is shared by two sides. The shard inserts and removes partitions as
//! leaderships change. The fetcher's task takes the *changed* partitions before each request,
//! because an incremental fetch (KIP-227) lists only those. A replica that fails, is being
//! truncated or is throttled is *paused*: it is left out of requests until it is resumed.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tailwater_partition::Partition;
use tailwater_shards::sync::Notify;
use tailwater_shards::{Instant, ShardId, now};
use tailwater_storage::TopicPartition;

use super::error::{FetchError, LogLimiter};
use super::replica::{Replica, ReplicaState};

/// Identifies one of a shard's fetchers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FetcherId {
    pub(super) leader_id: i32,
    /// The leader's shard that owns the fetcher's partitions.
    pub(super) leader_shard: ShardId,
    /// Whether the fetcher's replicas are in the ISR.
    pub(super) is_in_sync: bool,
}

/// The partitions of one fetcher. The fetcher ends when there are none.
pub(super) struct Assignment {
    pub(super) id: FetcherId,
    replicas: RefCell<BTreeMap<TopicPartition, Rc<Replica>>>,
    /// The partitions whose entry in the fetch session may be out of date.
    changed: RefCell<BTreeSet<TopicPartition>>,
    /// The replicas that are paused after an error, by the time of their retry. Each has at most
    /// one entry.
    retries: RefCell<BTreeMap<(Instant, TopicPartition), Rc<Replica>>>,
    /// Whether a replica was added or resumed since the last request was built.
    has_new_replicas: Cell<bool>,
    /// Whether a replica was removed since the changed partitions were last taken.
    has_removals: Cell<bool>,
    /// Notified when a replica is added, resumed, paused or removed.
    updated: Notify,
    pub(super) log_limiter: LogLimiter,
}

impl Assignment {
    pub(super) fn new(id: FetcherId) -> Self {
        Self {
            id,
            replicas: RefCell::default(),
            changed: RefCell::default(),
            retries: RefCell::default(),
            has_new_replicas: Cell::new(false),
            has_removals: Cell::new(false),
            updated: Notify::new(),
            log_limiter: LogLimiter::default(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.replicas.borrow().is_empty()
    }

    /// Follows a partition in `leader_epoch`, unless that is already the case.
    pub(super) fn insert(&self, partition: Rc<Partition>, leader_epoch: i32) {
        let tp = partition.tp();
        let is_same = |known: &Rc<Replica>| {
            Rc::ptr_eq(&known.partition, &partition) && known.leader_epoch == leader_epoch
        };
        if self.replicas.borrow().get(&tp).is_some_and(is_same) {
            return;
        }

        self.remove(tp);
        let replica = Rc::new(Replica::new(partition, leader_epoch));
        self.replicas.borrow_mut().insert(tp, replica);
        self.has_new_replicas.set(true);
        self.mark_changed(tp);
        self.updated.notify_all();
    }

    /// Stops following a partition. A response that is in flight no longer changes it.
    pub(super) fn remove(&self, tp: TopicPartition) {
        if let Some(replica) = self.replicas.borrow_mut().remove(&tp) {
            replica.state.set(ReplicaState::Removed);
            self.has_removals.set(true);
            self.mark_changed(tp);
            self.updated.notify_all();
        }
    }

    /// Returns a partition's replica, unless it is paused or removed.
    pub(super) fn active(&self, tp: TopicPartition) -> Option<Rc<Replica>> {
        let replica = self.replicas.borrow().get(&tp).cloned();
        replica.filter(|replica| replica.state.get() == ReplicaState::Active)
    }

    /// Returns the replicas in `state` that satisfy `predicate`.
    pub(super) fn select(
        &self,
        state: ReplicaState,
        predicate: impl Fn(&Replica) -> bool,
    ) -> Vec<Rc<Replica>> {
        let replicas = self.replicas.borrow();
        let selected = replicas
            .values()
            .filter(|replica| replica.state.get() == state && predicate(replica));
        selected.cloned().collect()
    }

    /// Makes the fetcher update a partition's entry in the fetch session before its next request.
    pub(super) fn mark_changed(&self, tp: TopicPartition) {
        self.changed.borrow_mut().insert(tp);
    }

    /// Returns whether a partition was removed since [`Self::take_changed`].
    pub(super) fn has_removals(&self) -> bool {
        self.has_removals.get()
    }

    /// Returns the partitions that changed since the last call.
    pub(super) fn take_changed(&self) -> BTreeSet<TopicPartition> {
        self.has_new_replicas.set(false);
        self.has_removals.set(false);
        self.changed.take()
    }

    /// Leaves a replica out of requests until it is resumed. Returns false if it was removed.
    pub(super) fn pause(&self, replica: &Replica, state: ReplicaState) -> bool {
        self.set_state(replica, state)
    }

    /// Sets the state of a replica, unless it was removed. Returns false if it was removed.
    fn set_state(&self, replica: &Replica, state: ReplicaState) -> bool {
        let is_assigned = replica.state.get() != ReplicaState::Removed;
        if is_assigned {
            replica.state.set(state);
            self.mark_changed(replica.partition.tp());
        }
        is_assigned
    }

    /// Fetches a paused replica again, unless it was removed.
    pub(super) fn resume(&self, replica: &Replica) {
        if self.set_state(replica, ReplicaState::Active) {
            self.has_new_replicas.set(true);
            self.updated.notify_all();
        }
    }

    /// Pauses a replica after an error that occurred at time `at`. The pause grows with each
    /// consecutive error.
    pub(super) fn retry_later(&self, replica: &Rc<Replica>, error: &FetchError, at: Instant) {
        if !self.pause(replica, ReplicaState::Paused) {
            return;
        }

        let delay = replica.backoff.borrow_mut().next_delay();
        if let Some(suppressed) = self.log_limiter.admit(error, delay, at) {
            let partition = replica.partition.name();
            let leader = self.id.leader_id;
            tracing::warn!(
                %partition,
                leader,
                %error,
                suppressed,
                "cannot replicate partition; retrying"
            );
        }

        let key = (at + delay, replica.partition.tp());
        self.retries.borrow_mut().insert(key, Rc::clone(replica));
        self.updated.notify_all();
    }

    /// Resumes the replicas whose retry is due.
    pub(super) fn resume_due(&self) {
        let mut retries = self.retries.borrow_mut();
        while let Some(first) = retries.first_entry() {
            let (due, _) = *first.key();
            if due > now() {
                break;
            }
            self.resume(&first.remove());
        }
    }

    /// Waits until a request would list a partition that the last one did not, or until no
    /// partitions are left.
    pub(super) async fn new_replicas(&self) {
        loop {
            self.resume_due();
            let updated = self.updated.notified();
            if self.has_new_replicas.get() || self.is_empty() {
                return;
            }

            // Sleep until the partitions change or the next retry is due.
            let next_retry = self.retries.borrow().keys().next().map(|(at, _)| *at);
            match next_retry {
                Some(at) => _ = tailwater_shards::timeout(at - now(), updated).await,
                None => updated.await,
            }
        }
    }

    /// Waits until `condition` holds, checking it whenever the partitions change.
    pub(super) async fn wait_until(&self, condition: impl Fn() -> bool) {
        loop {
            let updated = self.updated.notified();
            if condition() {
                return;
            }
            updated.await;
        }
    }
}
