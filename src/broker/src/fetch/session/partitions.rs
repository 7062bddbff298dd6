//! The partitions of a fetch: those of one request, or those cached in a fetch session.
//!
//! A session can have thousands of partitions, of which few have new records. [`FetchPartitions`]
//! therefore keeps one [`Slot`] per partition, and tracks which slots are *ready* to be read. A
//! slot becomes ready when a request lists its partition, or when the shard that owns the partition
//! signals new data. It becomes *idle* when a read finds nothing to return.
//! [`FetchPartitions::take_ready`] returns the slots for the next read.
//!
//! The signals arrive through a [`ReadySet`], which has one flag per slot that any shard can set. A
//! *watch* is the handle to one such flag (a [`ReadyMarker`]), registered with the partition.
//!
//! Invariant: an idle partition had its watch registered before its last read, so any later append
//! marks the partition ready.

use crate::Parts;
use crate::fetch::FetchPartition;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use tailwater_metadata::TopicKey;
use tailwater_partition::TailSnapshotCell;
use tailwater_shards::{ReadyMarker, ReadySet};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

/// The fetch state of one partition.
#[derive(Debug)]
pub(crate) struct Slot {
    /// The most recent request for the partition.
    pub(crate) request: FetchPartition,
    /// The high watermark in the last response, or -1 if there was none. An incremental response
    /// includes only changes.
    pub(crate) sent_high_watermark: i64,
    /// The log start offset in the last response, or -1 if there was none.
    pub(crate) sent_log_start: i64,
    /// The last stable offset in the last response, or -1 if there was none.
    pub(crate) sent_last_stable_offset: i64,
    /// The estimated bytes that the last response had no room for, if the read was deferred.
    pub(crate) deferred_bytes: u32,
    /// Whether a probe would have the same result as in the last response: no records, because the
    /// partition was idle or deferred. A signal, a new watch or another request clears this.
    pub(crate) is_unchanged: bool,
    /// The offset after the last records that were returned in the leader epoch of `request`. A
    /// *streaming* fetch continues there: a follower sends it before syncing the previous response,
    /// so its fetch offset is behind. An ordinary follower fetch that lists the partition clears
    /// this offset.
    pub(crate) sent_end: Option<i64>,
    /// The partition that this slot watches for new records, if any.
    pub(crate) watched: Option<TopicPartition>,
    /// The epoch at which the watch was registered, or `None` if it must be registered again. The
    /// epoch changes whenever the replica may have been reopened or moved, which drops its watches.
    pub(crate) watched_epoch: Option<i32>,
    /// Whether a follower has sent `request` and the leader has yet to record its offset as an
    /// acknowledgement.
    pub(crate) has_acknowledgement: bool,
    /// The watched partition's tail snapshot (a shared copy of its offsets and newest batches), if
    /// another shard owns the partition.
    pub(crate) tail_snapshot: Option<Arc<TailSnapshotCell>>,
    /// The topic's name, saved when its ID is first resolved, because a session can outlive the
    /// topic.
    pub(crate) topic_name: Option<Arc<str>>,
    /// The ID of the topic in the latest read; nil before the first.
    pub(crate) topic_id: Uuid,
    /// Whether the next read pass must read the partition.
    ready: bool,
}

impl Slot {
    /// Returns whether the partition had nothing to return, and has not been made ready since.
    pub(crate) fn is_idle(&self) -> bool {
        !self.ready
    }
}

/// The partitions of a fetch and their readiness.
pub(crate) struct FetchPartitions {
    /// The watch set ID, which identifies this fetch's watches on the owning shards.
    pub(crate) id: u64,
    /// The ready set through which owning shards signal new data. Allocated on the first watch,
    /// because most fetches find enough data immediately.
    set: Option<Rc<ReadySet>>,
    /// The capacity of the ready set, in slots.
    set_slots: usize,
    /// One slot per partition. While any partition is watched, the slot count does not exceed the
    /// ready set's capacity.
    slots: Parts<Option<Slot>>,
    /// The indexes of the empty slots.
    free: Vec<usize>,
    /// The slot index of each partition; maintained only above [`LINEAR_SEARCH_MAX`] slots.
    slot_indexes: BTreeMap<(TopicKey, i32), usize>,
    /// The slots to read, in serving order. May include slots that are no longer ready.
    ready: SlotIndexes,
    /// What repeated partitions and overlong topic names have added to [`Self::size`].
    excess_size: usize,
}

/// The result of [`FetchPartitions::replace`].
pub(super) struct ReplacedPartitions {
    /// Each partition's position in the request, in slot order. Repetitions are not counted.
    pub(super) positions: Vec<usize>,
    /// The removed partitions that have a watch, which the caller must unregister.
    pub(super) unwatched: Vec<TopicPartition>,
}

/// An ordered list of slot indexes.
pub(crate) type SlotIndexes = SmallVec<usize, 4>;

/// The estimated memory per session partition: its request, its index entry and its subscription to
/// new records.
pub(super) const PARTITION_BYTES: u64 = 256;

/// A full fetch may omit 1/`OMITTED_DIVISOR` of the partitions, and still reuse the other slots.
const OMITTED_DIVISOR: usize = 8;

/// Up to this many slots, partitions are looked up by linear search.
const LINEAR_SEARCH_MAX: usize = 8;

impl FetchPartitions {
    /// Creates the set with all partitions ready. As in Kafka, the last entry of a repeated
    /// partition wins.
    pub(crate) fn new(id: u64, partitions: Parts<FetchPartition>) -> Self {
        let mut all = Self {
            id,
            set: None,
            set_slots: partitions.len().max(1),
            slots: Parts::with_capacity(partitions.len()),
            free: Vec::new(),
            slot_indexes: BTreeMap::new(),
            ready: SlotIndexes::with_capacity(partitions.len()),
            excess_size: 0,
        };
        let allocated = partitions.len();
        for partition in partitions {
            all.put(partition);
        }
        all.excess_size += allocated - all.slots.len();
        all
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Returns the memory that a session keeps, in units of [`PARTITION_BYTES`]. That is the number
    /// of partitions, plus the slots that remain for forgotten or repeated partitions, plus the
    /// topic names that are too long to be valid.
    pub(super) fn size(&self) -> usize {
        self.slots.len() + self.excess_size
    }

    /// Returns the ready set through which owning shards signal new data.
    pub(crate) fn set(&mut self) -> Rc<ReadySet> {
        let slots = self.set_slots;
        let set = self
            .set
            .get_or_insert_with(|| Rc::new(ReadySet::new(slots)));
        Rc::clone(set)
    }

    fn index_of(&self, topic: &TopicKey, partition: i32) -> Option<usize> {
        if self.slots.len() > LINEAR_SEARCH_MAX {
            return self.slot_indexes.get(&(topic.clone(), partition)).copied();
        }

        let matches = |(_, slot): &(usize, &Slot)| {
            slot.request.partition == partition && slot.request.topic == *topic
        };
        self.slots().find(matches).map(|(slot_index, _)| slot_index)
    }

    pub(crate) fn slot(&self, slot_index: usize) -> Option<&Slot> {
        self.slots.get(slot_index).and_then(Option::as_ref)
    }

    pub(crate) fn slot_mut(&mut self, slot_index: usize) -> Option<&mut Slot> {
        self.slots.get_mut(slot_index).and_then(Option::as_mut)
    }

    /// Returns all partitions with their slot indexes, in slot order.
    pub(crate) fn slots(&self) -> impl Iterator<Item = (usize, &Slot)> {
        self.slots
            .iter()
            .enumerate()
            .filter_map(|(slot_index, slot)| slot.as_ref().map(|slot| (slot_index, slot)))
    }

    /// Returns the partitions that have a registered watch.
    pub(crate) fn watched(&self) -> Vec<TopicPartition> {
        self.slots().filter_map(|(_, slot)| slot.watched).collect()
    }

    /// Adds a partition or updates its request, and marks it ready.
    pub(crate) fn put(&mut self, request: FetchPartition) {
        self.put_slot(request);
    }

    /// Like [`Self::put`], for a follower, whose fetch offset acknowledges the records below it.
    pub(crate) fn put_acknowledgement(&mut self, request: FetchPartition, is_streaming: bool) {
        // What the session has sent is relevant only within the same leader epoch.
        let before = self
            .index_of(&request.topic, request.partition)
            .and_then(|slot_index| self.slot(slot_index))
            .filter(|slot| slot.request.current_leader_epoch == request.current_leader_epoch);
        let has_advanced =
            before.is_some_and(|slot| slot.request.fetch_offset < request.fetch_offset);
        let sent_end = match before {
            Some(slot) if is_streaming => slot.sent_end,
            _ => None,
        };

        let slot_index = self.put_slot(request);
        let slot = self.slot_mut(slot_index).expect("the slot was just filled");
        slot.has_acknowledgement = true;
        slot.sent_end = sent_end;

        // A follower whose offset has not advanced may have discarded the last response. Make the
        // next response repeat the partition's offsets.
        if !has_advanced {
            slot.sent_high_watermark = -1;
            slot.sent_log_start = -1;
        }
    }

    /// Does the work of [`Self::put`], and returns the partition's slot index.
    #[inline]
    fn put_slot(&mut self, request: FetchPartition) -> usize {
        let slot_index = match self.index_of(&request.topic, request.partition) {
            Some(slot_index) => {
                let slot = self.slots[slot_index].as_mut();
                slot.expect("indexed slot is occupied").request = request;
                slot_index
            }
            None => self.insert_slot(request),
        };
        self.make_ready(slot_index);
        slot_index
    }

    /// Fills a free or new slot with a partition that has none, and returns the slot's index.
    fn insert_slot(&mut self, request: FetchPartition) -> usize {
        let slot_index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        if let TopicKey::Name(name) = &request.topic {
            self.excess_size += name.len() / PARTITION_BYTES as usize;
        }

        let key = |slot: &Slot| (slot.request.topic.clone(), slot.request.partition);
        let slot = Slot {
            request,
            sent_high_watermark: -1,
            sent_log_start: -1,
            sent_last_stable_offset: -1,
            deferred_bytes: 0,
            is_unchanged: false,
            sent_end: None,
            watched: None,
            watched_epoch: None,
            has_acknowledgement: false,
            tail_snapshot: None,
            topic_name: None,
            topic_id: Uuid::nil(),
            ready: false,
        };

        // Build the index when the slots first outgrow the linear search, and keep it up to date
        // from then on.
        if self.slots.len() == LINEAR_SEARCH_MAX + 1 && self.slot_indexes.is_empty() {
            let others = self
                .slots()
                .map(|(slot_index, slot)| (key(slot), slot_index));
            self.slot_indexes = others.collect();
        }
        if self.slots.len() > LINEAR_SEARCH_MAX {
            self.slot_indexes.insert(key(&slot), slot_index);
        }

        self.slots[slot_index] = Some(slot);
        slot_index
    }

    /// Replaces the partitions with those of another full fetch, and makes them all ready in its
    /// order. A slot whose request is the same stays [unchanged](Slot::is_unchanged). Takes the
    /// contents of `requested`.
    ///
    /// Returns `None` and changes nothing if the request omits more than an eighth of the
    /// partitions, because removing their watches could cost more than the others save.
    pub(super) fn replace(
        &mut self,
        requested: &mut Parts<FetchPartition>,
    ) -> Option<ReplacedPartitions> {
        let slot_indexes = self.indexes_of(requested);

        // Find the partitions that are no longer requested, and forget them.
        let mut is_requested = self.false_for_each_slot();
        for slot_index in slot_indexes.iter().flatten() {
            is_requested[*slot_index] = true;
        }
        let omitted: Vec<_> = self
            .slots()
            .filter(|(slot_index, _)| !is_requested[*slot_index])
            .map(|(_, slot)| (slot.request.topic.clone(), slot.request.partition))
            .collect();
        if omitted.len() > self.len() / OMITTED_DIVISOR {
            return None;
        }

        let mut unwatched = Vec::new();
        for (topic, partition) in &omitted {
            unwatched.extend(self.forget(topic, *partition));
        }

        // Queue the slots again, in the order of the request.
        self.ready.clear();
        for slot in self.slots.iter_mut().flatten() {
            slot.ready = false;
        }
        for (request, slot_index) in std::mem::take(requested).into_iter().zip(slot_indexes) {
            let Some(slot_index) = slot_index else {
                self.put(request);
                continue;
            };

            let slot = self.slots[slot_index].as_mut();
            let slot = slot.expect("indexed slot is occupied");
            slot.is_unchanged &= slot.request == request;
            slot.request = request;

            // A partition that the request repeats is queued only once.
            if !slot.ready {
                slot.ready = true;
                self.ready.push(slot_index);
            }
        }

        // List the position of each slot in that order.
        let mut positions = vec![None; self.slots.len()];
        for (position, slot_index) in self.ready.iter().enumerate() {
            positions[*slot_index] = Some(position);
        }
        Some(ReplacedPartitions {
            positions: positions.into_iter().flatten().collect(),
            unwatched,
        })
    }

    /// Returns the slot index of each requested partition that has a slot.
    fn indexes_of(&self, requested: &[FetchPartition]) -> Vec<Option<usize>> {
        let mut slot_indexes = Vec::with_capacity(requested.len());
        let mut next = 0;
        for request in requested {
            // Clients keep or rotate their order, so try the next slot before searching.
            let is_next = self.slot(next).is_some_and(|slot| {
                slot.request.partition == request.partition && slot.request.topic == request.topic
            });
            let slot_index = if is_next {
                Some(next)
            } else {
                self.index_of(&request.topic, request.partition)
            };
            next = slot_index.map_or(next, |found| found + 1);
            slot_indexes.push(slot_index);
        }
        slot_indexes
    }

    /// Removes a partition. Returns it if it has a watch, which the caller must unregister.
    pub(crate) fn forget(&mut self, topic: &TopicKey, partition: i32) -> Option<TopicPartition> {
        let slot_index = self.index_of(topic, partition)?;
        self.slot_indexes.remove(&(topic.clone(), partition));
        let slot = self.slots[slot_index].take();
        let slot = slot.expect("indexed slot is occupied");
        self.free.push(slot_index);
        slot.watched
    }

    /// Marks a partition as ready, and queues it last unless it already is ready.
    pub(crate) fn make_ready(&mut self, slot_index: usize) {
        let Some(slot) = self.slots.get_mut(slot_index).and_then(Option::as_mut) else {
            return;
        };
        slot.is_unchanged = false;
        if !slot.ready {
            slot.ready = true;
            self.ready.push(slot_index);
        }
    }

    /// Marks a partition as having nothing to return until its owning shard signals a change.
    pub(crate) fn make_idle(&mut self, slot_index: usize) {
        if let Some(slot) = self.slots.get_mut(slot_index).and_then(Option::as_mut) {
            slot.ready = false;
        }
    }

    fn false_for_each_slot(&self) -> SmallVec<bool, 64> {
        std::iter::repeat_n(false, self.slots.len()).collect()
    }

    /// Moves the served partitions to the end of the order, as Kafka's fetch sessions do for
    /// fairness.
    pub(crate) fn serve_last(&mut self, served: &[usize]) {
        if self.slots.len() == 1 {
            // A single slot has no order to change.
            for slot_index in served {
                self.make_ready(*slot_index);
            }
            return;
        }

        let mut is_served = self.false_for_each_slot();
        for slot_index in served {
            is_served[*slot_index] = true;
        }
        self.ready.retain(|slot_index| !is_served[*slot_index]);

        for slot_index in served {
            if let Some(slot) = self.slots[*slot_index].as_mut() {
                slot.ready = true;
                self.ready.push(*slot_index);
            }
        }
    }

    /// Collects the signals from the owning shards and returns all ready slots in serving order.
    pub(crate) fn take_ready(&mut self) -> SlotIndexes {
        self.fit_set();

        if let Some(set) = self.set.clone() {
            set.take(|slot_index| self.make_ready(slot_index));
            set.reset_total();
        }

        // Drop the entries of idle and freed slots, and repeated entries.
        let slots = &self.slots;
        self.ready
            .retain(|slot_index| slots[*slot_index].as_ref().is_some_and(|slot| slot.ready));
        if self.ready.len() > 1 {
            // A slot that was freed and reused may be listed twice.
            let mut seen = self.false_for_each_slot();
            self.ready
                .retain(|slot_index| !std::mem::replace(&mut seen[*slot_index], true));
        }

        self.ready.clone()
    }

    /// Returns the `ReadyMarker` with which the owning shard signals new data for this slot, or
    /// `None` if the slot already watches `tp` at this [epoch](Slot::watched_epoch).
    pub(crate) fn watch(
        &mut self,
        slot_index: usize,
        tp: TopicPartition,
        epoch: i32,
    ) -> Option<ReadyMarker> {
        let slot = self.slots.get_mut(slot_index).and_then(Option::as_mut)?;
        if slot.watched == Some(tp) && slot.watched_epoch == Some(epoch) {
            return None;
        }

        slot.watched = Some(tp);
        slot.is_unchanged = false;
        slot.tail_snapshot = None;
        slot.watched_epoch = Some(epoch);
        Some(self.set().marker(slot_index))
    }

    /// Replaces the fixed-size ready set with a larger one when the slots outgrow it. Watches that
    /// signal the old set stop working, so all partitions must be watched again.
    fn fit_set(&mut self) {
        if self.slots.len() <= self.set_slots {
            return;
        }

        self.set_slots = self.slots.len() * 2;
        if self.set.take().is_none() {
            return;
        }
        for slot_index in 0..self.slots.len() {
            if let Some(slot) = self.slots[slot_index].as_mut() {
                slot.watched = None;
            }
            self.make_ready(slot_index);
        }
    }
}

#[cfg(test)]
mod tests;
