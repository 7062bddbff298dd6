//! The partitions that a fetch is about: those of one request, or a session's standing ones.
//!
//! Owns which partitions there are, which of them are ready to be looked at, and the set through
//! which owners say so. Invariant: a partition that is not ready has a watch at its owner which was
//! registered before the owner was last asked, so whatever came since has marked it.

use super::{Bulletin, FetchPartition};
use crate::Parts;
use crate::metadata::TopicKey;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use tailwater_shards::{Marker, ReadySet};
use tailwater_storage::TopicPartition;

/// A partition of a fetch.
#[derive(Debug)]
pub(super) struct Slot {
    /// As last asked for.
    pub(super) wanted: FetchPartition,
    /// What the last answer told, -1 for nothing: an incremental answer repeats only changes.
    pub(super) told_high_watermark: i64,
    pub(super) told_log_start: i64,
    /// The partition that a watch is registered for.
    pub(super) watched: Option<TopicPartition>,
    /// That partition's, if another shard owns it.
    pub(super) bulletin: Option<Arc<Bulletin>>,
    /// The name of a topic wanted by its id, since it was first found: a session outlives the topic.
    pub(super) topic_name: Option<Arc<str>>,
    ready: bool,
}

/// The partitions of a fetch, and who is ready.
pub(super) struct Interest {
    /// Distinguishes its watches from others' at the owners.
    pub(super) id: u64,
    /// None while nothing was watched: most fetches find enough at once.
    set: Option<Rc<ReadySet>>,
    set_slots: usize,
    /// At most as many as the set has slots, when anything is watched.
    slots: Parts<Option<Slot>>,
    free: Vec<usize>,
    /// Where each partition is, once there are more than [`FEW`] slots.
    places: BTreeMap<(TopicKey, i32), usize>,
    /// Those to look at, in the order to serve them. May name slots that are not ready any more.
    ready: Places,
}

/// Places of partitions, in an order.
pub(super) type Places = SmallVec<[usize; 4]>;

/// So many slots are looked through for a partition.
const FEW: usize = 8;

impl Interest {
    /// The partitions of a request, all ready. Of one named twice, the last counts, as in Kafka.
    pub(super) fn new(id: u64, partitions: Parts<FetchPartition>) -> Self {
        let mut interest = Self {
            id,
            set: None,
            set_slots: partitions.len().max(1),
            slots: Parts::with_capacity(partitions.len()),
            free: Vec::new(),
            places: BTreeMap::new(),
            ready: Places::with_capacity(partitions.len()),
        };
        for partition in partitions {
            interest.put(partition);
        }
        interest
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// The set through which owners say what is ready.
    pub(super) fn set(&mut self) -> Rc<ReadySet> {
        let slots = self.set_slots;
        let set = self
            .set
            .get_or_insert_with(|| Rc::new(ReadySet::new(slots)));
        Rc::clone(set)
    }

    fn place_of(&self, topic: &TopicKey, partition: i32) -> Option<usize> {
        if self.slots.len() > FEW {
            return self.places.get(&(topic.clone(), partition)).copied();
        }
        let is_it = |(_, slot): &(usize, &Slot)| {
            slot.wanted.partition == partition && slot.wanted.topic == *topic
        };
        self.slots().find(is_it).map(|(place, _)| place)
    }

    pub(super) fn slot(&self, place: usize) -> Option<&Slot> {
        self.slots.get(place).and_then(Option::as_ref)
    }

    pub(super) fn slot_mut(&mut self, place: usize) -> Option<&mut Slot> {
        self.slots.get_mut(place).and_then(Option::as_mut)
    }

    /// All partitions, in the order they came.
    pub(super) fn slots(&self) -> impl Iterator<Item = (usize, &Slot)> {
        self.slots
            .iter()
            .enumerate()
            .filter_map(|(place, slot)| slot.as_ref().map(|slot| (place, slot)))
    }

    /// The partitions that watches are registered for.
    pub(super) fn watched(&self) -> Vec<TopicPartition> {
        self.slots().filter_map(|(_, slot)| slot.watched).collect()
    }

    /// Adds a partition or takes over what it is asked for now. Either way it is ready.
    pub(super) fn put(&mut self, wanted: FetchPartition) {
        let place = match self.place_of(&wanted.topic, wanted.partition) {
            Some(place) => {
                let slot = self.slots[place].as_mut();
                slot.expect("a place that is found is taken").wanted = wanted;
                place
            }
            None => self.take_in(wanted),
        };
        self.make_ready(place);
    }

    fn take_in(&mut self, wanted: FetchPartition) -> usize {
        let place = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        let key = |slot: &Slot| (slot.wanted.topic.clone(), slot.wanted.partition);
        let slot = Slot {
            wanted,
            told_high_watermark: -1,
            told_log_start: -1,
            watched: None,
            bulletin: None,
            topic_name: None,
            ready: false,
        };
        if self.slots.len() == FEW + 1 && self.places.is_empty() {
            let others = self.slots().map(|(place, slot)| (key(slot), place));
            self.places = others.collect();
        }
        if self.slots.len() > FEW {
            self.places.insert(key(&slot), place);
        }
        self.slots[place] = Some(slot);
        place
    }

    /// Takes a partition out. What watches it has to be told, if anything does.
    pub(super) fn forget(&mut self, topic: &TopicKey, partition: i32) -> Option<TopicPartition> {
        let place = self.place_of(topic, partition)?;
        self.places.remove(&(topic.clone(), partition));
        let slot = self.slots[place].take();
        let slot = slot.expect("a place that is found is taken");
        self.free.push(place);
        slot.watched
    }

    pub(super) fn make_ready(&mut self, place: usize) {
        let Some(slot) = self.slots.get_mut(place).and_then(Option::as_mut) else {
            return;
        };
        if !slot.ready {
            slot.ready = true;
            self.ready.push(place);
        }
    }

    /// It has nothing to say until its owner marks it.
    pub(super) fn make_idle(&mut self, place: usize) {
        if let Some(slot) = self.slots.get_mut(place).and_then(Option::as_mut) {
            slot.ready = false;
        }
    }

    fn false_for_each_slot(&self) -> SmallVec<[bool; 64]> {
        SmallVec::from_elem(false, self.slots.len())
    }

    /// These were served: the others come first next time, as in Kafka's sessions.
    pub(super) fn serve_last(&mut self, served: &[usize]) {
        if self.slots.len() == 1 {
            return served.iter().for_each(|place| self.make_ready(*place));
        }
        let mut is_served = self.false_for_each_slot();
        for place in served {
            is_served[*place] = true;
        }
        self.ready.retain(|place| !is_served[*place]);
        for place in served {
            if let Some(slot) = self.slots[*place].as_mut() {
                slot.ready = true;
                self.ready.push(*place);
            }
        }
    }

    /// Takes what owners marked, and gives all that are ready, in the order to serve them.
    pub(super) fn take_ready(&mut self) -> Places {
        self.fit_set();
        if let Some(set) = self.set.clone() {
            set.take(|place| self.make_ready(place));
            set.reset_total();
        }
        let slots = &self.slots;
        self.ready
            .retain(|place| slots[*place].as_ref().is_some_and(|slot| slot.ready));
        if self.ready.len() > 1 {
            // A slot that was freed and taken again may stand in it twice.
            let mut seen = self.false_for_each_slot();
            self.ready
                .retain(|place| !std::mem::replace(&mut seen[*place], true));
        }
        self.ready.clone()
    }

    /// The marker for a slot that is not watched as that partition yet.
    pub(super) fn watch(&mut self, place: usize, tp: TopicPartition) -> Option<Marker> {
        let slot = self.slots.get_mut(place).and_then(Option::as_mut)?;
        if slot.watched == Some(tp) {
            return None;
        }
        (slot.watched, slot.bulletin) = (Some(tp), None);
        Some(self.set().marker(place))
    }

    /// A set has a fixed number of slots: when there are more, a larger one takes its place, and
    /// everything has to be watched anew. Markers of the old one are dead.
    fn fit_set(&mut self) {
        if self.slots.len() <= self.set_slots {
            return;
        }
        self.set_slots = self.slots.len() * 2;
        if self.set.take().is_none() {
            return;
        }
        for place in 0..self.slots.len() {
            if let Some(slot) = self.slots[place].as_mut() {
                slot.watched = None;
            }
            self.make_ready(place);
        }
    }
}

#[cfg(test)]
mod tests;
