//! The durable state of a share group's partitions, which Kafka keeps in a separate share
//! coordinator.
//!
//! A partition's leader reads the [`ShareState`] when it starts to serve the group, and writes it
//! back as records are acknowledged. Both go through [`ShareGroup::access_state`]. The log has a
//! snapshot of each state, and the `deltas` since then. An offset is *finished* once it is
//! acknowledged or archived, and so will not be delivered again.
//!
//! Invariant: a write is accepted only for the current state epoch, and only if no later read or
//! write has been accepted. Operations are ordered by leader epoch and then by the leader's
//! sequence number. For example, once the leader of epoch 8 has read the state, a delayed write
//! from epoch 7 fails.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use tailwater_codec::kafka::flexible::Field as _;
use tailwater_codec::messages::{StateBatch, WriteStatePartition};
use tailwater_coordinator::{TopicInfo, Topics};
use uuid::Uuid;

use super::ShareGroup;
use super::deltas::DELTAS_MAX;
use super::window::{ACKNOWLEDGED, ARCHIVED, AVAILABLE, DeliveryWindow};
use crate::modern::{RecordType, require};
use crate::step::Step;
use crate::{GroupError, TopicIdPartition};

/// The most partitions of one group. Several steps visit them all.
const PARTITIONS_MAX: usize = 10_000;
/// The most batches in a state. It allows for the maximum number of unfinished records, each
/// between two finished ranges.
const BATCHES_MAX: usize = 20_001;

/// The estimated sizes of the name and the value of a new partition's record.
const NEW_STATE_NAME_BYTES: usize = 48;
const NEW_STATE_VALUE_BYTES: usize = 40;

tailwater_codec::flexible_structs! {
    /// The stored state of a share partition.
    ///
    /// - `state_epoch` changes when the offsets are reset.
    /// - `leader_epoch` and `sequence` identify the last read or write.
    /// - `log_epoch` is the leader epoch to whose log the offsets refer, or -1.
    /// - `start_offset` is the offset below which all records are finished, or -1 until the first
    ///   fetch.
    /// - `redeliveries` counts the repeated deliveries since the last reset.
    /// - `batches` ascend from the start offset. Offsets outside them have never been delivered.
    pub struct ShareState {
        state_epoch: i32,
        leader_epoch: i32,
        sequence: i64,
        log_epoch: i32,
        start_offset: i64,
        redeliveries: i64,
        batches: Vec<StateBatch>,
    }
}

impl ShareState {
    /// Returns the state of a partition in which nothing has been delivered.
    pub fn new(state_epoch: i32, start_offset: i64) -> Self {
        Self {
            state_epoch,
            start_offset,
            log_epoch: -1,
            ..Self::default()
        }
    }

    /// Returns whether the offsets are in order, and the counts in range.
    pub fn is_valid(&self) -> bool {
        if self.start_offset < -1 || self.batches.len() > BATCHES_MAX {
            return false;
        }

        let mut next = self.start_offset.max(0);
        for batch in &self.batches {
            let is_in_order = next <= batch.first_offset
                && (batch.first_offset..i64::MAX).contains(&batch.last_offset);
            if !is_in_order || batch.delivery_count < 0 {
                return false;
            }
            next = batch.last_offset + 1;
        }
        true
    }

    /// Returns this state with the changes of a WriteShareGroupState request.
    ///
    /// # Errors
    /// `InvalidRequest` if the request's batches are out of order.
    pub fn merged(mut self, update: WriteStatePartition) -> Result<Self, GroupError> {
        let changes = Self {
            batches: update.state_batches,
            ..Self::default()
        };
        require(
            changes.is_valid(),
            "The state batches must ascend without overlapping.",
        )?;

        // Let a delivery window merge the overlapping ranges, and drop those below the start
        // offset. The coordinator does not know the log end offset, so `i64::MAX` cuts nothing off.
        self.start_offset = self.start_offset.max(update.start_offset);
        let mut window = DeliveryWindow::restore(&self, i64::MAX);
        window.apply(&changes.batches, i64::MAX);

        // In the request, an epoch of -1 keeps the stored epoch.
        let or_stored = |new, stored| if new == -1 { stored } else { new };
        Ok(Self {
            state_epoch: or_stored(update.state_epoch, self.state_epoch),
            leader_epoch: or_stored(update.leader_epoch, self.leader_epoch),
            sequence: self.sequence,
            ..window.to_state()
        })
    }

    /// Returns the number of finished offsets above the start offset.
    pub fn finished(&self) -> i64 {
        self.count(|state| matches!(state, ACKNOWLEDGED | ARCHIVED))
    }

    /// Returns the number of offsets whose delivery state satisfies `is_counted`.
    fn count(&self, is_counted: impl Fn(i8) -> bool) -> i64 {
        self.batches
            .iter()
            .filter(|batch| is_counted(batch.delivery_state))
            .map(|batch| batch.last_offset - batch.first_offset + 1)
            .sum()
    }
}

/// An operation on the state of one share partition. Only the reply to a read has a state.
#[derive(Debug, Clone, PartialEq)]
pub struct StateRequest {
    /// The group.
    pub group: Arc<str>,
    /// The partition.
    pub partition: TopicIdPartition,
    /// What to do.
    pub operation: StateOperation,
}

/// What a request does with the state of a share partition. See [`StateRequest`].
#[derive(Debug, Clone, PartialEq)]
pub enum StateOperation {
    /// Reads without fencing anyone.
    Inspect,
    /// Reads, and fences the writes from before this leader epoch and sequence number.
    Read(i32, i64),
    /// Replaces the state, unless the writer has been fenced.
    Write(ShareState),
    /// Applies the changes since the writer's previous write, unless the writer has been fenced.
    WriteDelta(ShareState),
    /// Replaces the state, unless it has a higher state epoch.
    Initialize(ShareState),
    /// Deletes the state.
    Delete,
}

/// A change to the offsets of a share group without members.
#[derive(Debug, Clone, PartialEq)]
pub enum OffsetsChange {
    /// Sets start offsets, and forgets all deliveries. Creates the group if necessary.
    Reset(BTreeMap<TopicIdPartition, i64>),
    /// Deletes the state of these topics.
    Delete(BTreeSet<Uuid>),
}

/// The summary of a [`ShareState`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareOffset {
    /// The partition.
    pub partition: TopicIdPartition,
    /// The first unfinished offset, or -1 before the first fetch.
    pub start_offset: i64,
    /// The epoch of the last leader that used the state.
    pub leader_epoch: i32,
    /// The number of finished offsets above the start offset.
    pub finished: i64,
    /// The number of records that have yet to be written to the dead-letter topic.
    pub dead_letters: i64,
    /// The number of repeated deliveries since the last reset.
    pub redeliveries: i64,
}

/// Returns the name in the key of a partition's record.
fn name_of(partition: TopicIdPartition) -> String {
    format!("{}:{}", partition.topic_id, partition.index)
}

/// The identity of a delta's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DeltaKey {
    partition: TopicIdPartition,
    /// The delta's position after the partition's snapshot, from 0.
    index: usize,
}

impl DeltaKey {
    /// Returns the keys of all deltas of a partition.
    fn all_of(partition: TopicIdPartition) -> RangeInclusive<Self> {
        let key = |index| Self { partition, index };
        key(0)..=key(usize::MAX)
    }

    fn name(self) -> String {
        format!("{}:{}", name_of(self.partition), self.index)
    }

    fn parse(name: &str) -> Option<Self> {
        let (partition, index) = name.rsplit_once(':')?;
        Some(Self {
            partition: parse_partition(partition)?,
            index: index.parse().ok()?,
        })
    }
}

/// Parses the result of [`name_of`].
fn parse_partition(name: &str) -> Option<TopicIdPartition> {
    let (topic, index) = name.split_once(':')?;
    Some(TopicIdPartition::new(
        topic.parse().ok()?,
        index.parse().ok()?,
    ))
}

/// Applies a replayed record or its tombstone to a map. A malformed name or an invalid state is
/// ignored.
fn replay_into<K: Ord>(
    all: &mut BTreeMap<K, ShareState>,
    key: Option<K>,
    state: Option<ShareState>,
) {
    let Some(key) = key else {
        return;
    };
    match state {
        Some(state) if state.is_valid() => _ = all.insert(key, state),
        Some(_) => {}
        None => _ = all.remove(&key),
    }
}

/// Returns a state epoch that differs from those of earlier states, including the states of a
/// deleted group with the same ID. The epoch is taken from the log end offset, which every write
/// advances.
fn new_state_epoch(step: &Step<'_>) -> i32 {
    (step.inputs.log_end & i64::from(i32::MAX)) as i32
}

impl ShareGroup {
    /// Applies a replayed snapshot or delta, or its tombstone.
    pub(super) fn replay_state(
        &mut self,
        record_type: RecordType,
        name: &str,
        state: Option<ShareState>,
    ) {
        if record_type == RecordType::ShareStateDelta {
            replay_into(&mut self.deltas, DeltaKey::parse(name), state);
        } else {
            replay_into(&mut self.partitions, parse_partition(name), state);
        }
    }

    /// Returns the deltas that follow a partition's snapshot, in order.
    fn deltas_of(
        &self,
        partition: TopicIdPartition,
    ) -> impl DoubleEndedIterator<Item = &ShareState> {
        let snapshot = &self.partitions[&partition];
        let stored = self.deltas.range(DeltaKey::all_of(partition));
        stored
            .map(|(_, delta)| delta)
            .filter(move |delta| delta.follows(snapshot))
    }

    /// Returns the current state of a partition that has one.
    fn state_of(&self, partition: TopicIdPartition) -> ShareState {
        let deltas = Vec::from_iter(self.deltas_of(partition));
        self.partitions[&partition].with_deltas(&deltas)
    }

    /// Stores and writes a snapshot of a partition's state, which replaces the deltas.
    fn put(&mut self, step: &mut Step<'_>, partition: TopicIdPartition, state: ShareState) {
        self.base
            .store
            .put(step, RecordType::ShareState, &name_of(partition), &state);
        self.partitions.insert(partition, state);
        self.remove_deltas(step, partition);
    }

    /// Stores and writes a delta.
    ///
    /// # Errors
    /// Fails if the delta does not follow the stored snapshot, or there is no room for it. The
    /// writer then sends a snapshot.
    fn put_delta(
        &mut self,
        step: &mut Step<'_>,
        partition: TopicIdPartition,
        delta: &ShareState,
    ) -> Result<(), GroupError> {
        let last = self.deltas.range(DeltaKey::all_of(partition)).next_back();
        let index = last.map_or(0, |(key, _)| key.index + 1);
        require(
            delta.follows(&self.partitions[&partition]) && index < DELTAS_MAX,
            "The state needs a snapshot before further changes.",
        )?;

        let key = DeltaKey { partition, index };
        let name = key.name();
        let bytes = self.base.store.cost(name.len(), delta.encoded(0).len());
        step.memory_budget.reserve_growth(bytes)?;

        self.base
            .store
            .put(step, RecordType::ShareStateDelta, &name, delta);
        self.deltas.insert(key, delta.clone());
        Ok(())
    }

    fn remove_deltas(&mut self, step: &mut Step<'_>, partition: TopicIdPartition) {
        for (key, _) in self
            .deltas
            .extract_if(DeltaKey::all_of(partition), |_, _| true)
        {
            self.base
                .store
                .remove(step, RecordType::ShareStateDelta, &key.name());
        }
    }

    /// Deletes the state of the partitions that satisfy `is_removed`.
    fn remove_where(
        &mut self,
        step: &mut Step<'_>,
        is_removed: impl Fn(&TopicIdPartition) -> bool,
    ) {
        let removed = self
            .partitions
            .extract_if(.., |partition, _| is_removed(partition));
        for (partition, _) in Vec::from_iter(removed) {
            self.base
                .store
                .remove(step, RecordType::ShareState, &name_of(partition));
            self.remove_deltas(step, partition);

            // Make the next heartbeat initialize the partitions that are still subscribed.
            self.metadata_version = None;
        }
    }

    pub(crate) fn remove_deleted_topics(&mut self, step: &mut Step<'_>) {
        let topics = step.topics;
        self.remove_where(step, |partition| {
            topics.name_of(partition.topic_id).is_none()
        });
    }

    /// Creates a state for each partition of `topics` that has none.
    ///
    /// A partition that was added to a topic which the group is already reading starts at offset 0,
    /// so that its first records are not skipped. Other partitions get their start offset with
    /// their first fetch.
    pub(super) fn initialize(
        &mut self,
        step: &mut Step<'_>,
        topics: Vec<TopicInfo>,
    ) -> Result<(), GroupError> {
        let mut missing = Vec::new();
        for TopicInfo { id, partitions } in topics {
            let of_topic = TopicIdPartition::new(id, 0)..TopicIdPartition::new(id, partitions);
            let mut states = self.partitions.range(of_topic);
            let has_started = states.any(|(_, state)| state.start_offset >= 0);
            let start_offset = if has_started { 0 } else { -1 };
            for index in 0..partitions {
                let partition = TopicIdPartition::new(id, index);
                if !self.partitions.contains_key(&partition) {
                    missing.push((
                        partition,
                        ShareState::new(new_state_epoch(step), start_offset),
                    ));
                }
            }

            if self.partitions.len() + missing.len() > PARTITIONS_MAX {
                return Err(GroupError::InvalidRequest(format!(
                    "A share group can read at most {PARTITIONS_MAX} partitions."
                )));
            }
        }
        let state_bytes = self
            .base
            .store
            .cost(NEW_STATE_NAME_BYTES, NEW_STATE_VALUE_BYTES);
        step.memory_budget
            .reserve_new(missing.len() as u64 * state_bytes)?;

        // Write the group's epoch record, which keeps the group when its last state is deleted.
        self.base.epoch.epoch = self.base.epoch.epoch.max(1);
        self.base
            .store
            .put(step, RecordType::ShareEpoch, "", &self.base.epoch);

        for (partition, state) in missing {
            self.put(step, partition, state);
        }
        Ok(())
    }

    /// Performs an operation on one partition's state. Only reads return the state; other
    /// operations return a default.
    pub(crate) fn access_state(
        &mut self,
        step: &mut Step<'_>,
        request: &StateRequest,
    ) -> Result<ShareState, GroupError> {
        let partition = request.partition;
        if let StateOperation::Write(state)
        | StateOperation::WriteDelta(state)
        | StateOperation::Initialize(state) = &request.operation
        {
            require(
                state.is_valid(),
                "The state's offsets are out of order, or it has too many batches.",
            )?;
        }

        // An initialization creates the state if necessary, but must not replace a newer state that
        // is in use.
        if let StateOperation::Initialize(state) = &request.operation {
            if self.partitions.get(&partition).is_some_and(|stored| {
                stored.state_epoch > state.state_epoch && stored.start_offset >= 0
            }) {
                return Err(GroupError::FencedStateEpoch);
            }
            self.initialize(step, vec![topic_of(step.topics, partition)?])?;
        }

        let stored = self
            .partitions
            .get(&partition)
            .ok_or(GroupError::UnknownTopicOrPartition)?;
        let latest = self.deltas_of(partition).next_back().unwrap_or(stored);
        let check_order = |leader_epoch: i32, sequence: i64| {
            if (leader_epoch, sequence) < (latest.leader_epoch, latest.sequence) {
                return Err(GroupError::FencedLeaderEpoch);
            }
            Ok(())
        };

        match request.operation {
            StateOperation::Inspect => return Ok(self.state_of(partition)),
            // Store the reader's epoch and sequence number, which fences all earlier writers.
            StateOperation::Read(leader_epoch, sequence) => {
                check_order(leader_epoch, sequence)?;
                let state = ShareState {
                    leader_epoch,
                    sequence,
                    ..self.state_of(partition)
                };
                self.put(step, partition, state.clone());
                return Ok(state);
            }
            StateOperation::Write(ref state) | StateOperation::WriteDelta(ref state)
                if state.state_epoch != stored.state_epoch =>
            {
                return Err(GroupError::FencedStateEpoch);
            }
            StateOperation::WriteDelta(ref delta) => {
                check_order(delta.leader_epoch, delta.sequence)?;
                self.put_delta(step, partition, delta)?;
            }
            StateOperation::Write(ref state) => {
                check_order(state.leader_epoch, state.sequence)?;

                step.memory_budget
                    .reserve_growth(self.snapshot_growth(partition, state))?;
                self.put(step, partition, state.clone());
            }
            StateOperation::Initialize(ref state) => self.put(step, partition, state.clone()),
            StateOperation::Delete => self.remove_where(step, |other| *other == partition),
        }
        Ok(ShareState::default())
    }

    /// Returns the memory that a partition needs in addition if `snapshot` replaces its records.
    /// Only the batches vary in size.
    fn snapshot_growth(&self, partition: TopicIdPartition, snapshot: &ShareState) -> u64 {
        let batch_bytes = StateBatch::default().encoded(0).len();
        let cost = |state: &ShareState| self.base.store.cost(0, state.batches.len() * batch_bytes);
        let deltas: u64 = self.deltas_of(partition).map(cost).sum();
        cost(snapshot).saturating_sub(cost(&self.partitions[&partition]) + deltas)
    }

    /// Applies a change to an empty group's offsets, and returns the offsets from before the
    /// change.
    pub(crate) fn change_offsets(
        &mut self,
        step: &mut Step<'_>,
        change: &OffsetsChange,
    ) -> Result<Vec<ShareOffset>, GroupError> {
        if !self.members.is_empty() {
            return Err(GroupError::NonEmptyGroup);
        }

        let before = self.offsets(step.topics);
        match change {
            OffsetsChange::Delete(topics) => {
                self.remove_where(step, |partition| topics.contains(&partition.topic_id))
            }
            OffsetsChange::Reset(offsets) => {
                require(
                    offsets.values().all(|offset| *offset >= -1),
                    "A start offset is negative.",
                )?;

                // Create the missing states of these topics first, which also checks the group's
                // limits.
                let mut topics = offsets
                    .keys()
                    .map(|partition| topic_of(step.topics, *partition))
                    .collect::<Result<Vec<_>, _>>()?;
                topics.dedup();
                self.initialize(step, topics)?;

                for (partition, offset) in offsets {
                    self.put(
                        step,
                        *partition,
                        ShareState::new(new_state_epoch(step), *offset),
                    );
                }
            }
        }
        Ok(before)
    }

    /// Returns a summary of each partition's state, omitting deleted topics.
    pub(crate) fn offsets(&self, topics: &dyn Topics) -> Vec<ShareOffset> {
        let existing = self
            .partitions
            .keys()
            .filter(|partition| topics.name_of(partition.topic_id).is_some());
        let summary = |&partition: &TopicIdPartition| {
            let state = self.state_of(partition);
            ShareOffset {
                partition,
                start_offset: state.start_offset,
                leader_epoch: state.leader_epoch,
                finished: state.finished(),
                dead_letters: state
                    .count(|state| !matches!(state, AVAILABLE | ACKNOWLEDGED | ARCHIVED)),
                redeliveries: state.redeliveries,
            }
        };
        existing.map(summary).collect()
    }
}

/// Returns the topic of a partition, or an error if the partition does not exist.
fn topic_of(topics: &dyn Topics, partition: TopicIdPartition) -> Result<TopicInfo, GroupError> {
    let topic = topics
        .name_of(partition.topic_id)
        .and_then(|name| topics.by_name(name));
    topic
        .filter(|topic| (0..topic.partitions).contains(&partition.index))
        .ok_or(GroupError::UnknownTopicOrPartition)
}
