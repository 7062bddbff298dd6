//! A group's delivery state in one partition, during one leader epoch.
//!
//! Its task loads the state, expires locks, and keeps one write in flight, which covers all changes before it. A failed write is
//! repeated until it succeeds or is fenced. The task ends when no session is attached and everything is stored.
//!
//! Invariants:
//! - A session gets records only after a write that began after it attached. That proves that the offsets have not been reset, and
//!   makes the group's first start offset durable.
//! - In a cluster, records are delivered only under a lease, which each successful write renews. A new leader fences the writes of
//!   earlier ones, and waits for their leases to expire before its own first write.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_codec::messages::AcknowledgementBatch;
use tailwater_group::{DeliveryRules, DeliveryWindow, GroupError, HolderId, ShareState};
use tailwater_metadata::TopicTarget;
use tailwater_metadata::config::ShareStart;
use tailwater_metadata::error_code::{FENCED_LEADER_EPOCH, UNKNOWN_TOPIC_OR_PARTITION};
use tailwater_partition::{FetchPosition, FetchStart, Isolation, Partition};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::Notify;
use tailwater_shards::{Instant, ReadyMarker, now, sleep, spawn, timeout, wall_clock_ms};

use super::peer::{self, PeerCall};
use super::{
    SettingsCache, ShareError, ShareKey, ShareMemory, ShareSettings, dead_letters, group_value,
};
use crate::broker::BrokerShard;
use crate::coordinator::since_start;
use crate::offsets::OffsetQuery;
use crate::{Broker, BrokerError};

/// The longest wait of a request for a commit, which covers a coordinator's failover.
pub(super) const COMMIT_WAIT_MAX: Duration = Duration::from_secs(15);
/// The time from the start of a successful write during which no later leader accepts a record.
const LEASE: Duration = Duration::from_secs(1);
/// The least time between two warnings about deleted records.
const GAP_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// What a new leader adds to [`LEASE`], because the nodes' clocks may run at different rates.
const LEASE_MARGIN: Duration = Duration::from_millis(200);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The estimated memory of a share partition with its task, and of each attached session.
const PARTITION_BYTES: usize = 1400;
const HOLDER_BYTES: usize = 96;

struct Holder {
    marker: ReadyMarker,
    /// The version of the window that must be stored before the session gets records.
    version: u64,
}

pub(super) struct SharePartition {
    pub(super) key: ShareKey,
    pub(super) log: Rc<Partition>,
    pub(super) leader_epoch: i32,
    pub(super) window: RefCell<DeliveryWindow>,
    /// `None` until the state is loaded.
    state_epoch: Cell<Option<i32>>,
    /// Why the coordinator has no state to load.
    failure: RefCell<Option<ShareError>>,
    stored_version: Cell<u64>,
    lease_end: Cell<Instant>,
    next_gap_warning: Cell<Instant>,
    holders: RefCell<BTreeMap<HolderId, Holder>>,
    is_closed: Cell<bool>,
    pub(super) is_writing_dead_letters: Cell<bool>,
    pub(super) dead_letter_error: RefCell<Option<ShareError>>,
    settings: SettingsCache,
    pub(super) memory: ShareMemory,
    /// Wakes the task.
    changed: Notify,
    /// Wakes the acknowledgements that wait for a write.
    stored: Notify,
}

impl SharePartition {
    /// Returns the share partition of a partition that this shard leads, and starts it if necessary.
    pub(super) fn open(
        broker: &Rc<BrokerShard>,
        key: &ShareKey,
        principal: &Arc<str>,
    ) -> Result<Rc<Self>, ShareError> {
        if let Some(found) = broker.shares.find(key) {
            return Ok(found);
        }
        let log = broker
            .partitions
            .borrow()
            .find(key.1)
            .ok()
            .filter(|it| it.is_leader() && !broker.is_stopping());
        let log = log.ok_or(BrokerError::NotLeaderOrFollower)?;
        let memory = ShareMemory::new(broker, principal);
        memory
            .check_room(PARTITION_BYTES)
            .map_err(|error| BrokerError::MemoryFull(error.to_string()))?;
        let share = Rc::new(Self {
            key: key.clone(),
            leader_epoch: log.leader_epoch(),
            log,
            window: RefCell::default(),
            state_epoch: Cell::new(None),
            failure: RefCell::default(),
            stored_version: Cell::new(0),
            lease_end: Cell::new(now()),
            next_gap_warning: Cell::new(now()),
            holders: RefCell::default(),
            is_closed: Cell::new(false),
            is_writing_dead_letters: Cell::new(false),
            dead_letter_error: RefCell::default(),
            settings: SettingsCache::default(),
            memory,
            changed: Notify::new(),
            stored: Notify::new(),
        });
        broker
            .shares
            .partitions
            .borrow_mut()
            .insert(key.clone(), share.clone())
            .inspect(|old| old.close());
        spawn("share partition", share.clone().run(broker.clone())).detach();
        Ok(share)
    }

    /// Finishes the offsets below the log start, and warns if one of them awaited delivery.
    pub(super) fn skip_deleted(&self, broker: &BrokerShard) {
        let log_start = self.log.log_start();
        if self.window.borrow().start() >= log_start {
            return;
        }
        if let Some(first) = self.window.borrow().first_available(0..log_start) {
            self.report_gap(broker, first..log_start, "retention or DeleteRecords");
        }
        self.change(broker, |window, _| window.skip(0..log_start));
    }

    /// Counts and logs that the group passes offsets from which records were deleted.
    pub(super) fn report_gap(&self, broker: &BrokerShard, offsets: Range<i64>, cause: &str) {
        broker.shares.gaps.set(broker.shares.gaps.get() + 1);
        if now() >= self.next_gap_warning.get() {
            self.next_gap_warning.set(now() + GAP_WARNING_INTERVAL);
            tracing::warn!(
                group = &*self.key.0,
                partition = self.log.name(),
                first_offset = offsets.start,
                last_offset = offsets.end - 1,
                cause,
                "records were deleted before the share group had consumed them"
            );
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.get()
            || !self.log.is_leader()
            || self.log.leader_epoch() != self.leader_epoch
    }

    pub(super) fn close(&self) {
        self.is_closed.set(true);
        self.changed.notify_one();
        self.stored.notify_all();
        self.wake_holders(0);
    }

    pub(super) fn settings(&self, broker: &BrokerShard) -> ShareSettings {
        self.settings.get(&broker.image.borrow(), &self.key.0)
    }

    /// Attaches a session if it is new, or has added the partition again. Returns whether it may acquire records; otherwise `marker` is set when it may.
    pub(super) fn attach(
        &self,
        broker: &BrokerShard,
        id: HolderId,
        marker: ReadyMarker,
        is_added: bool,
    ) -> Result<bool, ShareError> {
        let is_new = !self.holders.borrow().contains_key(&id);
        if is_new {
            self.log.watch(id.0, marker.clone(), true);
        }
        if is_new || is_added {
            let version = self.request_write(broker);
            self.holders
                .borrow_mut()
                .insert(id, Holder { marker, version });
        }
        self.failure
            .borrow()
            .clone()
            .inspect(|_| self.changed.notify_one())
            .map_or(Ok(self.is_ready_for(id)), Err)
    }

    /// Makes the task write the state even if it is unchanged, to learn whether it has been fenced. Returns that write's version.
    pub(super) fn request_write(&self, broker: &BrokerShard) -> u64 {
        self.change(broker, |window, _| match self.state_epoch.get() {
            Some(_) => window.touch(),
            None => 1,
        })
    }

    /// Returns whether the lease covers `at`. Otherwise renews it, and the session's marker is set when that is done.
    pub(super) fn check_lease(&self, broker: &BrokerShard, id: HolderId, at: Instant) -> bool {
        if !broker.is_cluster_node
            || at < self.lease_end.get()
            || mutant::is(Mutant::ShareLeaseIgnored)
        {
            return true;
        }
        let version = self.request_write(broker);
        self.holders
            .borrow_mut()
            .entry(id)
            .and_modify(|it| it.version = version);
        false
    }

    pub(super) fn is_ready_for(&self, id: HolderId) -> bool {
        !self.is_closed()
            && self
                .holders
                .borrow()
                .get(&id)
                .is_some_and(|it| it.version <= self.stored_version.get())
    }

    /// Releases the locks of a session that has ended.
    pub(super) fn detach(&self, broker: &BrokerShard, id: HolderId) {
        self.holders.borrow_mut().remove(&id);
        self.change(broker, |window, rules| {
            window.release(rules, |holder, _| holder == id)
        });
    }

    fn wake_holders(&self, from_version: u64) {
        self.holders
            .borrow()
            .values()
            .filter(|it| it.version >= from_version)
            .for_each(|it| _ = it.marker.mark_urgent());
    }

    /// Changes the window, and wakes the task, and the sessions if records have become available.
    pub(super) fn change<R>(
        &self,
        broker: &BrokerShard,
        change: impl FnOnce(&mut DeliveryWindow, &DeliveryRules) -> R,
    ) -> R {
        let mut window = self.window.borrow_mut();
        let rules = self.settings(broker).rules;
        let before = window.next_available(&rules).unwrap_or(i64::MAX);
        let result = change(&mut window, &rules);
        if window
            .next_available(&rules)
            .is_some_and(|next| next < before)
        {
            self.wake_holders(0);
        }
        self.memory.set(
            PARTITION_BYTES
                + self.key.0.len()
                + HOLDER_BYTES * self.holders.borrow().len()
                + window.bytes(),
        );
        self.changed.notify_one();
        result
    }

    /// Applies acknowledgements, and waits until they are committed. After a timeout they may still take effect.
    pub(super) async fn acknowledge(
        &self,
        broker: &BrokerShard,
        id: HolderId,
        batches: &[AcknowledgementBatch],
        is_renewal: bool,
    ) -> Result<(), ShareError> {
        let may_renew = is_renewal && self.settings(broker).allows_renewal;
        let version = self.change(broker, |window, rules| {
            // Without any memory left, only what cannot split a range is accepted.
            let is_plain = matches!(batches, [it] if it.acknowledge_types.len() == 1 && it.first_offset <= window.start());
            if !is_plain && broker.coordinator_memory.room(1).old == 0 { return Err(GroupError::CoordinatorNotAvailable); }
            window.acknowledge(id, batches, may_renew, since_start(now()), rules).map(|()| window.version())
        })?;
        let version = mutant::mutate(Mutant::ShareAckBeforeCommit, version, |_| 0);
        let stored = async {
            while self.stored_version.get() < version {
                if self.is_closed.get() {
                    return Err(BrokerError::NotLeaderOrFollower);
                }
                self.stored.notified().await;
            }
            Ok(())
        };
        Ok(timeout(COMMIT_WAIT_MAX, stored)
            .await
            .map_err(|_| BrokerError::RequestTimedOut)??)
    }

    async fn run(self: Rc<Self>, broker: Rc<BrokerShard>) {
        let mut is_new = true;
        while !self.is_closed() {
            let at = since_start(now());
            let deadline = self.window.borrow().next_deadline();
            if deadline.is_some_and(|it| it <= at) {
                self.change(&broker, |window, rules| {
                    window.release(rules, |_, deadline| deadline <= at)
                });
                continue;
            }
            if self.window.borrow().dead_letters().next().is_some()
                && !self.is_writing_dead_letters.replace(true)
            {
                spawn(
                    "dead letters",
                    Box::pin(dead_letters::write_all(broker.clone(), self.clone())),
                )
                .detach();
            }
            let is_dirty = self.window.borrow().version() > self.stored_version.get();
            let is_unused = !std::mem::take(&mut is_new)
                && self.holders.borrow().is_empty()
                && !self.is_writing_dead_letters.get();
            let result = match self.state_epoch.get() {
                Some(state_epoch) if is_dirty => Box::pin(self.store(&broker, state_epoch)).await,
                _ if is_unused => break,
                None => Box::pin(self.load(&broker)).await,
                Some(_) => {
                    _ = timeout(
                        deadline.map_or(Duration::from_hours(1), |it| it - at),
                        self.changed.notified(),
                    )
                    .await;
                    continue;
                }
            };
            if let Err(error) = result {
                self.handle_failure(error);
                sleep(RETRY_PAUSE).await;
                if self.failure.borrow().is_some() {
                    // Until a fetch asks again.
                    self.changed.notified().await;
                }
            }
        }
        self.close();
        let mut all = broker.shares.partitions.borrow_mut();
        if all.get(&self.key).is_some_and(|it| Rc::ptr_eq(it, &self)) {
            all.remove(&self.key);
        }
    }

    fn handle_failure(&self, error: ShareError) {
        let is_final = [
            UNKNOWN_TOPIC_OR_PARTITION,
            FENCED_LEADER_EPOCH,
            GroupError::FencedStateEpoch.code(),
        ]
        .contains(&error.code);
        tracing::debug!(group = &*self.key.0, partition = self.log.name(), %error, "cannot access the state of a share partition");
        if is_final && self.state_epoch.get().is_some() {
            self.close();
        } else if is_final {
            self.failure.replace(Some(error));
            self.wake_holders(0);
        }
    }

    async fn call_coordinator(
        &self,
        broker: &Rc<BrokerShard>,
        kind: i8,
        state: ShareState,
    ) -> Result<ShareState, ShareError> {
        broker.shares.sequence.update(|it| it + 1);
        let state = ShareState {
            leader_epoch: self.leader_epoch,
            log_epoch: self.leader_epoch,
            sequence: broker.shares.sequence.get(),
            ..state
        };
        Ok(peer::call(
            broker,
            PeerCall {
                state,
                ..PeerCall::new(kind, &self.key)
            },
        )
        .await?
        .state)
    }

    async fn store(&self, broker: &Rc<BrokerShard>, state_epoch: i32) -> Result<(), ShareError> {
        let began = now();
        let (state, version) = {
            let window = self.window.borrow();
            (window.to_state(), window.version())
        };
        self.call_coordinator(
            broker,
            peer::WRITE_STATE,
            ShareState {
                state_epoch,
                ..state
            },
        )
        .await?;
        self.lease_end.set(began + LEASE);
        self.wake_holders(self.stored_version.replace(version) + 1);
        self.stored.notify_all();
        Ok(())
    }

    async fn load(&self, broker: &Rc<BrokerShard>) -> Result<(), ShareError> {
        // Records that arrive during the load are not skipped.
        let latest = self.list_offset(broker, -1).await;
        let mut state = self
            .call_coordinator(broker, peer::READ_STATE, ShareState::default())
            .await?;
        let has_earlier_writer = (0..self.leader_epoch).contains(&state.log_epoch);
        if broker.is_cluster_node && has_earlier_writer && !mutant::is(Mutant::ShareLeaseNotAwaited)
        {
            sleep(LEASE + LEASE_MARGIN).await;
        }
        state = mutant::mutate(Mutant::ShareStateNotRestored, state, |it| {
            ShareState::new(it.state_epoch, 0)
        });
        if state.start_offset < 0 {
            state.start_offset =
                match group_value(&broker.image(), &self.key.0, "share.auto.offset.reset") {
                    ShareStart::Earliest => self.log.log_start(),
                    ShareStart::Latest => latest?,
                    ShareStart::Age(age) => {
                        let since = wall_clock_ms()
                            .saturating_sub(age.as_millis().try_into().unwrap_or(i64::MAX));
                        match self.list_offset(broker, since.max(0)).await? {
                            ..0 => latest?,
                            found => found,
                        }
                    }
                };
        }
        // After an unclean election or a restore, later offsets belong to other records than those that were delivered.
        let position = FetchPosition {
            offset: self.log.log_end(),
            current_leader_epoch: self.leader_epoch,
            last_fetched_epoch: state.log_epoch,
        };
        let log_end = match self
            .log
            .validate_fetch(position, Isolation::ReadUncommitted)
        {
            Ok(FetchStart::Diverging(end)) => end.end_offset.clamp(0, position.offset),
            Ok(_) | Err(tailwater_partition::PartitionError::OffsetOutOfRange { .. }) => {
                position.offset
            }
            Err(error) => return Err(error.into()),
        };
        self.change(broker, |window, _| {
            *window = DeliveryWindow::restore(&state, log_end);
            window.touch()
        });
        self.state_epoch.set(Some(state.state_epoch));
        self.failure.take();
        Ok(())
    }

    async fn list_offset(
        &self,
        broker: &Rc<BrokerShard>,
        timestamp: i64,
    ) -> Result<i64, BrokerError> {
        let query = OffsetQuery {
            topic: TopicTarget::Known(self.key.1.topic),
            partition: self.key.1.partition,
            current_leader_epoch: self.leader_epoch,
            timestamp,
        };
        Ok(Broker::of(broker)
            .list_offsets(self.settings(broker).isolation, vec![query])
            .await
            .remove(0)?
            .offset)
    }
}
