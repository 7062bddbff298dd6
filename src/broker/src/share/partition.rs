//! A share group's delivery state in one partition, during one leader epoch (KIP-932).
//!
//! The state is a [`DeliveryWindow`], which tracks the offsets that are available, locked or
//! finished. Its version rises with each change that must be stored. The sessions of the group's
//! members *attach* to the share partition, and become *holders* of its locks. A session that must
//! wait leaves a *marker*, the signal that wakes it.
//!
//! A task ([`SharePartition::run`]) loads the state from the group coordinator, expires locks, and
//! keeps one write of the state in flight, which covers all changes before it. A write to a
//! large state has only the changes. A failed write is repeated with the whole state, until it
//! succeeds or is *fenced*: the coordinator rejects it because there is a newer leader, or the
//! offsets were reset. The task ends when no session is attached and everything is stored.
//!
//! Invariants:
//! - A session gets records only after a write that began after the session attached. That write
//!   proves that the offsets have not been reset, and makes the group's first start offset durable.
//! - In a cluster, records are delivered only under a *lease*, which each successful write renews
//!   for a second. A new leader fences the writes of earlier leaders, and waits for their leases to
//!   expire before its own first write. Two leaders thus never deliver at the same time.
//!
//! ```text
//!   old leader  write |----- lease -----|    (its next write is fenced)
//!   new leader     read state |--- lease + margin ---| write, deliver
//! ```
//!
//! A [`Mutant`] is a deliberate bug that only tests enable, to prove that they detect it. Otherwise
//! `mutant::is_injected` is false, and `mutant::mutate` returns its value unchanged.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use tailwater_codec::messages::AcknowledgementBatch;
use tailwater_group::{
    DeliveryRules, DeliveryWindow, GroupError, HolderId, ShareState, StateWrite,
};
use tailwater_metadata::config::ShareStart;
use tailwater_metadata::error_code::{FENCED_LEADER_EPOCH, UNKNOWN_TOPIC_OR_PARTITION};
use tailwater_metadata::{SHARE_FEATURE, TopicTarget};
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
use crate::{Broker, BrokerError, Owner};

/// The longest wait of a request for a commit, which covers a coordinator's failover.
pub(super) const COMMIT_WAIT_MAX: Duration = Duration::from_secs(15);
/// The time from the start of a successful write during which no later leader accepts a record.
const LEASE: Duration = Duration::from_secs(1);
/// The least time between two warnings about deleted records.
const GAP_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// What a new leader adds to [`LEASE`], because the nodes' clocks may run at different rates.
const LEASE_MARGIN: Duration = Duration::from_millis(200);
/// The pause after a failed read or write of the state.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The level of [`SHARE_FEATURE`] from which all nodes can read deltas.
const DELTAS_LEVEL: i16 = 2;
/// The estimated memory of a share partition with its task.
const PARTITION_BYTES: usize = 1400;
/// The estimated memory of each attached session.
const HOLDER_BYTES: usize = 96;
/// The task's sleep when no lock can expire.
const IDLE_SLEEP: Duration = Duration::from_hours(1);
/// The ListOffsets timestamp that asks for the latest offset.
const LATEST_TIMESTAMP: i64 = -1;

/// A session that is attached to the share partition, and may hold locks in it.
struct Holder {
    /// The signal that wakes the session.
    marker: ReadyMarker,
    /// The version of the window that must be stored before the session gets records.
    version: u64,
}

/// One group's delivery state in one partition that this shard leads.
pub(super) struct SharePartition {
    pub(super) key: ShareKey,
    pub(super) log: Rc<Partition>,
    pub(super) leader_epoch: i32,
    pub(super) window: RefCell<DeliveryWindow>,
    /// The coordinator's epoch of the state, with which it fences writes after a reset. `None`
    /// until the state is loaded.
    state_epoch: Cell<Option<i32>>,
    /// Why the coordinator has no state to load.
    load_error: RefCell<Option<ShareError>>,
    /// The latest version of the window that the coordinator has committed.
    stored_version: Cell<u64>,
    /// When the first write after the last successful write began, if there has been one.
    writing_since: Cell<Option<Instant>>,
    /// The number of [`PendingAcknowledgement`]s.
    pending_acknowledgements: Cell<usize>,
    lease_end: Cell<Instant>,
    next_gap_warning: Cell<Instant>,
    holders: RefCell<BTreeMap<HolderId, Holder>>,
    is_closed: Cell<bool>,
    /// Whether the task that copies failed records (dead letters) to their topic is running.
    pub(super) is_writing_dead_letters: Cell<bool>,
    /// The error that currently keeps dead letters from being written.
    pub(super) dead_letter_error: RefCell<Option<ShareError>>,
    settings: SettingsCache,
    pub(super) memory: ShareMemory,
    /// Wakes the task.
    changed: Notify,
    /// Wakes the acknowledgements that wait for a write.
    stored: Notify,
}

/// The state of a share partition between two shards.
pub(super) struct MovedSharePartition {
    key: ShareKey,
    window: DeliveryWindow,
    state_epoch: Option<i32>,
    stored_version: u64,
    lease_end: Instant,
    holders: BTreeMap<HolderId, Holder>,
    dead_letter_error: Option<ShareError>,
    /// The principal to which the memory is charged.
    owner: Option<Owner>,
}

/// An acknowledgement that has been applied. The partition stays on its shard while this exists.
pub(super) struct PendingAcknowledgement {
    share: Rc<SharePartition>,
    holder: HolderId,
    /// The version of the window that has the acknowledgement.
    version: u64,
}

impl PendingAcknowledgement {
    /// Waits for the commit, and returns the number of records that the session still holds.
    pub(super) async fn committed(self) -> Result<i64, ShareError> {
        self.share.wait_until_stored(self.version).await?;
        Ok(self.share.window.borrow().held_by(self.holder))
    }
}

impl Drop for PendingAcknowledgement {
    fn drop(&mut self) {
        let pending = &self.share.pending_acknowledgements;
        pending.update(|count| count - 1);
    }
}

impl SharePartition {
    /// Returns the share partition of a partition that this shard leads, and starts it if
    /// necessary.
    pub(super) fn open(
        broker: &Rc<BrokerShard>,
        key: &ShareKey,
        requester: Option<&Owner>,
    ) -> Result<Rc<Self>, ShareError> {
        if let Some(found) = broker.shares.find(key) {
            return Ok(found);
        }

        let log = match broker.partitions.borrow().find(key.tp) {
            Ok(log) if log.is_leader() && !broker.is_stopping() => log,
            _ => return Err(BrokerError::NotLeaderOrFollower.into()),
        };
        let memory = ShareMemory::new(broker, requester.cloned());
        memory
            .check_room(PARTITION_BYTES)
            .map_err(|error| BrokerError::MemoryFull(error.to_string()))?;
        memory.set(PARTITION_BYTES);

        let share = Rc::new(Self::new(key.clone(), log, memory));
        share.start(broker);
        Ok(share)
    }

    fn new(key: ShareKey, log: Rc<Partition>, memory: ShareMemory) -> Self {
        Self {
            key,
            leader_epoch: log.leader_epoch(),
            log,
            window: RefCell::default(),
            state_epoch: Cell::new(None),
            load_error: RefCell::default(),
            stored_version: Cell::new(0),
            writing_since: Cell::new(None),
            pending_acknowledgements: Cell::new(0),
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
        }
    }

    /// Registers the share partition with its shard, and starts its task.
    fn start(self: &Rc<Self>, broker: &Rc<BrokerShard>) {
        // Replace the share partition of an earlier leader epoch, if there still is one.
        let replaced = broker
            .shares
            .partitions
            .borrow_mut()
            .insert(self.key.clone(), self.clone());
        if let Some(replaced) = replaced {
            replaced.close();
        }
        spawn("share partition", self.clone().run(broker.clone())).detach();
    }

    /// Closes the share partition, and returns its state for [`Self::adopt`] on another shard. The
    /// sessions are woken, so they ask that shard next.
    pub(super) fn release(&self) -> MovedSharePartition {
        self.close();

        // A write may be in flight, so it is unknown which changes the coordinator has.
        let mut window = self.window.take();
        window.require_snapshot();
        MovedSharePartition {
            key: self.key.clone(),
            window,
            state_epoch: self.state_epoch.get(),
            stored_version: self.stored_version.get(),
            lease_end: self.lease_end.get(),
            holders: self.holders.take(),
            dead_letter_error: self.dead_letter_error.take(),
            owner: self.memory.owner.clone(),
        }
    }

    /// Continues a share partition that another shard has released. Its memory is charged even
    /// above this shard's limit, because the locks must not be lost.
    pub(super) fn adopt(broker: &Rc<BrokerShard>, log: Rc<Partition>, moved: MovedSharePartition) {
        for (id, holder) in &moved.holders {
            let in_session = true;
            log.watch(id.0, holder.marker.clone(), in_session);
        }

        let memory = ShareMemory::new(broker, moved.owner);
        let share = Rc::new(Self {
            window: RefCell::new(moved.window),
            state_epoch: Cell::new(moved.state_epoch),
            stored_version: Cell::new(moved.stored_version),
            lease_end: Cell::new(moved.lease_end),
            holders: RefCell::new(moved.holders),
            dead_letter_error: RefCell::new(moved.dead_letter_error),
            ..Self::new(moved.key, log, memory)
        });
        share.charge_memory(&share.window.borrow());
        share.start(broker);
    }

    /// Returns whether an acknowledgement has been applied, and waits for its commit.
    pub(super) fn has_pending_acknowledgements(&self) -> bool {
        self.pending_acknowledgements.get() > 0
    }

    /// Returns for how long the task has been trying to write the state, or zero if it is not.
    pub(super) fn write_age(&self) -> Duration {
        let since = self.writing_since.get();
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Skips the offsets below the log start offset, and warns if any of them awaited delivery.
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

    /// Counts and logs that the group skips offsets whose records were deleted.
    pub(super) fn report_gap(&self, broker: &BrokerShard, offsets: Range<i64>, cause: &str) {
        broker.shares.gaps.set(broker.shares.gaps.get() + 1);
        if now() >= self.next_gap_warning.get() {
            self.next_gap_warning.set(now() + GAP_WARNING_INTERVAL);
            tracing::warn!(
                group = &*self.key.group,
                partition = self.log.name(),
                first_offset = offsets.start,
                last_offset = offsets.end - 1,
                cause,
                "records were deleted before the share group had consumed them"
            );
        }
    }

    /// Returns whether the share partition has been closed, or its leader epoch has ended.
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.get()
            || !self.log.is_leader()
            || self.log.leader_epoch() != self.leader_epoch
    }

    /// Closes the share partition, and wakes its task and everything that waits for it.
    pub(super) fn close(&self) {
        self.is_closed.set(true);
        self.changed.notify_one();
        self.stored.notify_all();
        self.wake_all_holders();
    }

    pub(super) fn settings(&self, broker: &BrokerShard) -> ShareSettings {
        self.settings.get(&broker.image.borrow(), &self.key.group)
    }

    /// Attaches a session if the session is new or has added the partition again (`is_added`).
    /// Returns whether the session may acquire records. If not, `marker` is set once it may.
    ///
    /// # Errors
    /// Fails if the coordinator has no state for the share partition.
    pub(super) fn attach(
        &self,
        broker: &BrokerShard,
        id: HolderId,
        marker: ReadyMarker,
        is_added: bool,
    ) -> Result<bool, ShareError> {
        // The marker of a session is dead if its connection has migrated to another shard.
        let mut has_migrated = false;
        if let Some(holder) = self.holders.borrow_mut().get_mut(&id)
            && holder.marker.is_dead()
        {
            holder.marker = marker.clone();
            has_migrated = true;
        }

        let is_new = !self.holders.borrow().contains_key(&id);
        if is_new || has_migrated {
            // Have new records wake the session. A session's watch replaces its earlier watch.
            let in_session = true;
            self.log.watch(id.0, marker.clone(), in_session);
        }
        if is_new || is_added {
            let version = self.request_write(broker);
            self.holders
                .borrow_mut()
                .insert(id, Holder { marker, version });
        }

        let load_error = self.load_error.borrow().clone();
        if let Some(error) = load_error {
            // Let the task try the load again.
            self.changed.notify_one();
            return Err(error);
        }
        Ok(self.is_ready_for(id))
    }

    /// Makes the task write the state even if it is unchanged, to learn whether it has been fenced.
    /// Returns that write's version.
    pub(super) fn request_write(&self, broker: &BrokerShard) -> u64 {
        self.change(broker, |window, _| match self.state_epoch.get() {
            Some(_) => window.touch(),
            // The state is not loaded yet. The first write after the load will have version 1.
            None => 1,
        })
    }

    /// Returns whether the lease covers the time `at`. If not, starts to renew the lease, and the
    /// session's marker is set when that is done.
    pub(super) fn check_lease(&self, broker: &BrokerShard, id: HolderId, at: Instant) -> bool {
        if !broker.is_cluster_node
            || at < self.lease_end.get()
            || mutant::is_injected(Mutant::ShareLeaseIgnored)
        {
            return true;
        }

        let version = self.request_write(broker);
        if let Some(holder) = self.holders.borrow_mut().get_mut(&id) {
            holder.version = version;
        }
        false
    }

    /// Returns whether the write that session `id` waits for has been committed.
    pub(super) fn is_ready_for(&self, id: HolderId) -> bool {
        !self.is_closed()
            && self
                .holders
                .borrow()
                .get(&id)
                .is_some_and(|holder| holder.version <= self.stored_version.get())
    }

    /// Releases the locks of a session that has ended.
    pub(super) fn detach(&self, broker: &BrokerShard, id: HolderId) {
        self.holders.borrow_mut().remove(&id);
        self.change(broker, |window, rules| {
            window.release(rules, |holder| holder == id)
        });
    }

    /// Wakes all attached sessions, whichever version they wait for.
    fn wake_all_holders(&self) {
        self.wake_holders(0);
    }

    /// Wakes the sessions that wait for version `from_version` or a later one.
    fn wake_holders(&self, from_version: u64) {
        for holder in self.holders.borrow().values() {
            if holder.version >= from_version {
                holder.marker.mark_urgent();
            }
        }
    }

    /// Applies `change` to the window, and wakes the task so that it stores the result. Also wakes
    /// the sessions if earlier records have become available.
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
            self.wake_all_holders();
        }

        self.charge_memory(&window);
        self.changed.notify_one();
        result
    }

    fn charge_memory(&self, window: &DeliveryWindow) {
        let holder_bytes = HOLDER_BYTES * self.holders.borrow().len();
        self.memory
            .set(PARTITION_BYTES + self.key.group.len() + holder_bytes + window.bytes());
    }

    /// Applies acknowledgements. The caller must wait for their commit.
    pub(super) fn acknowledge(
        self: Rc<Self>,
        broker: &BrokerShard,
        id: HolderId,
        batches: &[AcknowledgementBatch],
        is_renewal: bool,
    ) -> Result<PendingAcknowledgement, ShareError> {
        let may_renew = is_renewal && self.settings(broker).allows_renewal;
        let version = self.change(broker, |window, rules| {
            // When no memory is left, accept only an acknowledgement that cannot split a range of
            // the window, and so cannot make the window grow. That is one batch of one type, from
            // the window's start.
            let may_split = match batches {
                [batch] => {
                    batch.acknowledge_types.len() != 1 || batch.first_offset > window.start()
                }
                _ => true,
            };
            if may_split && !self.memory.may_grow() {
                return Err(GroupError::CoordinatorNotAvailable);
            }

            window.acknowledge(id, batches, may_renew, since_start(now()), rules)?;
            Ok(window.version())
        })?;

        self.pending_acknowledgements.update(|count| count + 1);
        Ok(PendingAcknowledgement {
            share: self,
            holder: id,
            version: mutant::mutate(Mutant::ShareAckBeforeCommit, version, |_| 0),
        })
    }

    /// Waits until a version of the window is committed. After a timeout that may still happen.
    async fn wait_until_stored(&self, version: u64) -> Result<(), ShareError> {
        let stored = async {
            while self.stored_version.get() < version {
                if self.is_closed.get() {
                    return Err(BrokerError::NotLeaderOrFollower);
                }
                self.stored.notified().await;
            }
            Ok(())
        };
        match timeout(COMMIT_WAIT_MAX, stored).await {
            Ok(result) => Ok(result?),
            Err(_) => Err(BrokerError::RequestTimedOut.into()),
        }
    }

    /// The share partition's task. Runs until the share partition is closed or no longer used.
    async fn run(self: Rc<Self>, broker: Rc<BrokerShard>) {
        let mut is_first_round = true;
        while !self.is_closed() {
            // End the locks and the backoffs that have expired.
            let current_time = since_start(now());
            let next_expiry = self.window.borrow().next_deadline();
            if next_expiry.is_some_and(|expiry| expiry <= current_time) {
                self.change(&broker, |window, rules| window.expire(current_time, rules));
                continue;
            }

            // Start the task that writes dead letters, unless it is running.
            let has_dead_letters = self.window.borrow().dead_letters().next().is_some();
            if has_dead_letters && !self.is_writing_dead_letters.replace(true) {
                let write_all = dead_letters::write_all(broker.clone(), self.clone());
                spawn("dead letters", Box::pin(write_all)).detach();
            }

            // Store changes, stop, load the state or wait, in that order of priority. The first
            // round never stops, so the state is loaded even if no session has attached. A backoff
            // is not stored, so the task keeps running until the last one has ended.
            let is_dirty = self.window.borrow().version() > self.stored_version.get();
            let is_unused = !is_first_round
                && self.holders.borrow().is_empty()
                && next_expiry.is_none()
                && !self.is_writing_dead_letters.get();
            is_first_round = false;
            let result = match self.state_epoch.get() {
                Some(state_epoch) if is_dirty => Box::pin(self.store(&broker, state_epoch)).await,
                _ if is_unused => break,
                None => Box::pin(self.load(&broker)).await,
                Some(_) => {
                    let wait = next_expiry.map_or(IDLE_SLEEP, |expiry| expiry - current_time);
                    _ = timeout(wait, self.changed.notified()).await;
                    continue;
                }
            };

            if let Err(error) = result {
                self.handle_failure(error);
                sleep(RETRY_PAUSE).await;
                if self.load_error.borrow().is_some() && !self.holders.borrow().is_empty() {
                    // The coordinator has no state to load, so retry only when a fetch asks again.
                    self.changed.notified().await;
                }
            }
        }

        self.close();

        // Unregister, unless a successor has already taken this share partition's place.
        let mut all = broker.shares.partitions.borrow_mut();
        if all
            .get(&self.key)
            .is_some_and(|share| Rc::ptr_eq(share, &self))
        {
            all.remove(&self.key);
        }
    }

    /// Handles a failed read or write of the state. The task retries after most errors. A final
    /// error closes a loaded share partition; before the load, it is passed on to the sessions.
    fn handle_failure(&self, error: ShareError) {
        let is_final = [
            UNKNOWN_TOPIC_OR_PARTITION,
            FENCED_LEADER_EPOCH,
            GroupError::FencedStateEpoch.code(),
        ]
        .contains(&error.code);
        tracing::debug!(
            group = &*self.key.group,
            partition = self.log.name(),
            %error,
            "cannot access the state of a share partition"
        );

        if is_final && self.state_epoch.get().is_some() {
            self.close();
        } else if is_final {
            self.load_error.replace(Some(error));
            self.wake_all_holders();
        }
    }

    /// Reads or writes the stored state, as `kind` says. Adds the leader epoch and a new sequence
    /// number to `state`.
    async fn call_coordinator(
        &self,
        broker: &Rc<BrokerShard>,
        kind: i8,
        state: ShareState,
    ) -> Result<ShareState, ShareError> {
        // After a move to another shard, a further sequence number could fence that shard.
        if self.is_closed.get() {
            return Err(BrokerError::NotLeaderOrFollower.into());
        }

        broker.shares.sequence.update(|sequence| sequence + 1);
        let state = ShareState {
            leader_epoch: self.leader_epoch,
            log_epoch: self.leader_epoch,
            sequence: broker.shares.sequence.get(),
            ..state
        };

        let call = PeerCall {
            state,
            ..PeerCall::new(kind, &self.key)
        };
        Ok(peer::call(broker, call).await?.state)
    }

    /// Writes the window's state or its changes, renews the lease, and wakes everything that waited
    /// for the write.
    async fn store(&self, broker: &Rc<BrokerShard>, state_epoch: i32) -> Result<(), ShareError> {
        let began = now();
        self.writing_since.update(|since| since.or(Some(began)));
        if !broker.image().has_feature(SHARE_FEATURE, DELTAS_LEVEL) {
            self.window.borrow_mut().require_snapshot();
        }
        let version = self.window.borrow().version();
        let write = self.window.borrow_mut().next_write();
        let (kind, state) = match write {
            StateWrite::Snapshot(state) => (peer::WRITE_STATE, state),
            StateWrite::Delta(state) => (peer::WRITE_DELTA, state),
        };
        let state = ShareState {
            state_epoch,
            ..state
        };

        // After a failure, it is unknown which changes the coordinator has.
        if let Err(error) = self.call_coordinator(broker, kind, state).await {
            self.window.borrow_mut().require_snapshot();
            return Err(error);
        }

        self.writing_since.set(None);
        self.lease_end.set(began + LEASE);
        let previous_version = self.stored_version.replace(version);
        self.wake_holders(previous_version + 1);
        self.stored.notify_all();
        Ok(())
    }

    /// Reads the stored state from the coordinator, and restores the window from it.
    async fn load(&self, broker: &Rc<BrokerShard>) -> Result<(), ShareError> {
        // Look up the latest offset first, so that records that arrive during the load are not
        // skipped.
        let latest = self.list_offset(broker, LATEST_TIMESTAMP).await;
        let mut state = self
            .call_coordinator(broker, peer::READ_STATE, ShareState::default())
            .await?;

        // Wait until the lease of an earlier leader has expired. `log_epoch` is the leader epoch of
        // the stored state's writer, or -1 if there was none.
        let has_earlier_writer = (0..self.leader_epoch).contains(&state.log_epoch);
        if broker.is_cluster_node
            && has_earlier_writer
            && !mutant::is_injected(Mutant::ShareLeaseNotAwaited)
        {
            // A move to another shard would start this wait again.
            let _blocker = self.log.block_moves();
            sleep(LEASE + LEASE_MARGIN).await;
        }
        state = mutant::mutate(Mutant::ShareStateNotRestored, state, |state| {
            ShareState::new(state.state_epoch, 0)
        });

        // A group that has not read this partition before starts at its configured position.
        if state.start_offset < 0 {
            state.start_offset = self.initial_offset(broker, latest).await?;
        }

        // Find where the log stops matching the stored state, as for a consumer that last read in
        // `log_epoch`. After an unclean election or a restore, the later offsets have other records
        // than the ones that were delivered, so their stored state must not apply.
        let position = FetchPosition {
            offset: self.log.log_end(),
            current_leader_epoch: self.leader_epoch,
            last_fetched_epoch: state.log_epoch,
        };
        let valid_end = match self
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
            *window = DeliveryWindow::restore(&state, valid_end);
            window.touch()
        });

        self.state_epoch.set(Some(state.state_epoch));
        self.load_error.take();
        Ok(())
    }

    /// Returns the start offset that `share.auto.offset.reset` selects. `latest` is the result of
    /// looking up the latest offset.
    async fn initial_offset(
        &self,
        broker: &Rc<BrokerShard>,
        latest: Result<i64, BrokerError>,
    ) -> Result<i64, BrokerError> {
        let start = group_value(&broker.image(), &self.key.group, "share.auto.offset.reset");
        match start {
            ShareStart::Earliest => Ok(self.log.log_start()),
            ShareStart::Latest => latest,
            ShareStart::Age(age) => {
                let age_ms = age.as_millis().try_into().unwrap_or(i64::MAX);
                let since_ms = wall_clock_ms().saturating_sub(age_ms).max(0);
                let found = self.list_offset(broker, since_ms).await?;
                // A negative offset means that no record is that recent.
                if found < 0 { latest } else { Ok(found) }
            }
        }
    }

    /// Looks up an offset as ListOffsets does, with the group's isolation level.
    async fn list_offset(
        &self,
        broker: &Rc<BrokerShard>,
        timestamp: i64,
    ) -> Result<i64, BrokerError> {
        let query = OffsetQuery {
            topic: TopicTarget::Known(self.key.tp.topic),
            partition: self.key.tp.partition,
            current_leader_epoch: self.leader_epoch,
            timestamp,
        };
        let isolation = self.settings(broker).isolation;
        let mut results = Broker::of(broker)
            .list_offsets(isolation, vec![query])
            .await;
        Ok(results.remove(0)?.offset)
    }
}
