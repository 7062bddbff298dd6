//! The consumer groups of one stream, and the effect of each operation on them.
//!
//! [`State::apply`] must be deterministic, because every gateway replays the same log. That
//! includes the limits: changing a size below changes the meaning of stored logs. Any user who may
//! write the groups' topic can forge its records, so no content may cause a panic.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::operation::{Change, Claim, Delivery, Operation, Outcome, Progress, Rejection, Update};
use crate::stream::{Cursor, EntryId, EntryLocation};

/// The approximate memory for each kind of item, without its name.
const GROUP_BYTES: usize = 1024;
const CONSUMER_BYTES: usize = 1024;
const PENDING_BYTES: usize = 160;

/// The limits on the groups that one user has created on a stream, and on all of the stream's.
pub(super) const OWNER_BYTES_MAX: usize = 16 << 20;
const STREAM_BYTES_MAX: usize = 64 << 20;
/// The further room for new consumers, which may have come to claim the entries of a full group.
const CONSUMER_RESERVE_BYTES: usize = 1 << 20;

/// An entry that has been delivered and not acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pending {
    pub(super) offset: i64,
    pub(super) delivered_ms: u64,
    pub(super) deliveries: u64,
}

impl Pending {
    pub(super) fn idle_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.delivered_ms)
    }
}

/// A pending entry with its ID and its consumer.
#[derive(Clone, Copy)]
pub(super) struct PendingEntry<'a> {
    pub(super) id: EntryId,
    pub(super) consumer: &'a Arc<str>,
    pub(super) pending: Pending,
}

impl PendingEntry<'_> {
    pub(super) fn location(&self) -> EntryLocation {
        EntryLocation {
            id: self.id,
            offset: self.pending.offset,
        }
    }
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Consumer {
    /// The times of the last attempt to get entries, and of the last success.
    pub(super) seen_ms: u64,
    pub(super) active_ms: Option<u64>,
    pub(super) pending: BTreeMap<EntryId, Pending>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Group {
    owner: String,
    pub(super) progress: Progress,
    pub(super) consumers: BTreeMap<Arc<str>, Consumer>,
    /// The consumer of each pending entry.
    #[serde(skip)]
    pub(super) holders: BTreeMap<EntryId, Arc<str>>,
    #[serde(skip)]
    consumer_bytes: usize,
}

impl Group {
    fn bytes(&self, name: &str) -> usize {
        let pending_bytes = self.holders.len() * PENDING_BYTES;
        GROUP_BYTES + name.len() + self.owner.len() + self.consumer_bytes + pending_bytes
    }

    pub(super) fn find(&self, id: EntryId) -> Option<PendingEntry<'_>> {
        let consumer = self.holders.get(&id)?;
        let pending = *self.consumers.get(consumer)?.pending.get(&id)?;
        Some(PendingEntry {
            id,
            consumer,
            pending,
        })
    }

    /// Returns the pending entries in a range, of one consumer or of all.
    pub(super) fn pending<'a>(
        &'a self,
        ids: RangeInclusive<EntryId>,
        consumer: Option<&str>,
    ) -> impl Iterator<Item = PendingEntry<'a>> + use<'a> {
        let found: Box<dyn Iterator<Item = &'a EntryId> + 'a> = match consumer {
            _ if ids.is_empty() => Box::new(std::iter::empty()),
            None => Box::new(self.holders.range(ids).map(|(id, _)| id)),
            Some(name) => match self.consumers.get(name) {
                Some(consumer) => Box::new(consumer.pending.range(ids).map(|(id, _)| id)),
                None => Box::new(std::iter::empty()),
            },
        };
        found.filter_map(|id| self.find(*id))
    }

    /// Records that a consumer has been seen, and creates it if necessary. Returns the stored name,
    /// which its pending entries share.
    fn see(&mut self, name: &Arc<str>, now_ms: u64, is_active: bool) -> Arc<str> {
        let stored = self.consumers.get_key_value(name).map(|(name, _)| name);
        if stored.is_none() {
            self.consumer_bytes += CONSUMER_BYTES + name.len();
        }
        let name = Arc::clone(stored.unwrap_or(name));

        let consumer = self.consumers.entry(Arc::clone(&name)).or_default();
        consumer.seen_ms = now_ms;
        if is_active {
            consumer.active_ms = Some(now_ms);
        }
        name
    }

    /// Makes an entry pending for an existing consumer, and for no other.
    fn assign(&mut self, id: EntryId, holder: &Arc<str>, pending: Pending) {
        self.remove(id);
        if let Some(consumer) = self.consumers.get_mut(holder) {
            consumer.pending.insert(id, pending);
            self.holders.insert(id, Arc::clone(holder));
        }
    }

    /// Removes a pending entry, and returns whether it was pending.
    fn remove(&mut self, id: EntryId) -> bool {
        let Some(holder) = self.holders.remove(&id) else {
            return false;
        };
        if let Some(consumer) = self.consumers.get_mut(&holder) {
            consumer.pending.remove(&id);
        }
        true
    }

    /// Returns a bound on the bytes that a change adds.
    fn growth(&self, change: &Change) -> Growth {
        let (consumer, entries) = match change {
            Change::CreateConsumer(consumer) => (consumer, 0),
            Change::Deliver(delivery) if delivery.needs_acknowledgement => {
                let entries = delivery.offered.len().min(delivery.count);
                (&delivery.consumer, entries)
            }
            Change::Deliver(delivery) => (&delivery.consumer, 0),
            Change::Claim(claim) if claim.terms.is_forced => (&claim.consumer, claim.entries.len()),
            Change::Claim(claim) => (&claim.consumer, 0),
            _ => return Growth::default(),
        };

        let mut bytes = entries * PENDING_BYTES;
        if !self.consumers.contains_key(consumer) {
            bytes += CONSUMER_BYTES + consumer.len();
        }
        Growth {
            bytes,
            may_use_reserve: entries == 0,
        }
    }

    fn change(&mut self, change: &Change, now_ms: u64) -> Outcome {
        match change {
            Change::Create { .. } | Change::Destroy => Outcome::Count(1),
            Change::SetProgress(progress) => {
                self.progress = *progress;
                Outcome::Count(0)
            }
            Change::CreateConsumer(name) if self.consumers.contains_key(name) => Outcome::Count(0),
            Change::CreateConsumer(name) => {
                self.see(name, now_ms, false);
                Outcome::Count(1)
            }
            Change::DeleteConsumer(name) => Outcome::Count(self.delete_consumer(name)),
            Change::Deliver(delivery) => self.deliver(delivery, now_ms),
            Change::Claim(claim) => self.claim(claim, now_ms),
            Change::Acknowledge(ids) => {
                let mut count = 0;
                for id in ids {
                    count += usize::from(self.remove(*id));
                }
                Outcome::Count(count)
            }
        }
    }

    /// Deletes a consumer with its pending entries, and returns their number.
    fn delete_consumer(&mut self, name: &str) -> usize {
        let Some(consumer) = self.consumers.remove(name) else {
            return 0;
        };
        self.consumer_bytes -= CONSUMER_BYTES + name.len();
        for id in consumer.pending.keys() {
            self.holders.remove(id);
        }
        consumer.pending.len()
    }

    fn deliver(&mut self, delivery: &Delivery, now_ms: u64) -> Outcome {
        // Skip the offered entries that others have taken.
        let offered = &delivery.offered;
        let cursor = self.progress.cursor;
        let mut start = 0;
        if cursor != delivery.from {
            let taken = offered.iter().position(|at| Cursor::At(*at) == cursor);
            start = taken.map_or(offered.len(), |index| index + 1);
        }
        let end = start.saturating_add(delivery.count).min(offered.len());

        let consumer = self.see(&delivery.consumer, now_ms, start < end);
        for checkpoint in &offered[start..end] {
            self.progress = Progress {
                cursor: Cursor::At(*checkpoint),
                last_id: checkpoint.last_id,
                entries_read: Some(checkpoint.offset),
            };
            if delivery.needs_acknowledgement {
                let pending = Pending {
                    offset: checkpoint.offset - 1,
                    delivered_ms: now_ms,
                    deliveries: 1,
                };
                self.assign(checkpoint.last_id, &consumer, pending);
            }
        }
        Outcome::Delivered(start..end)
    }

    fn claim(&mut self, claim: &Claim, now_ms: u64) -> Outcome {
        let terms = &claim.terms;
        let consumer = self.see(&claim.consumer, now_ms, false);
        if let Some(last_id) = terms.last_id.filter(|id| *id > self.progress.last_id) {
            self.progress.last_id = last_id;
            self.progress.cursor = Cursor::After(last_id);
        }

        let mut deleted = Vec::new();
        for id in &claim.deleted {
            if self.remove(*id) {
                deleted.push(*id);
            }
        }

        let mut entries = Vec::new();
        for location in &claim.entries {
            let earlier_deliveries = match self.find(location.id) {
                Some(held) if terms.is_own_only && *held.consumer != consumer => continue,
                Some(held) if held.pending.idle_ms(now_ms) < terms.min_idle_ms => continue,
                Some(held) => held.pending.deliveries,
                None if terms.is_forced => 1,
                None => continue,
            };
            let deliveries = earlier_deliveries.saturating_add(u64::from(!terms.is_id_only));
            let pending = Pending {
                offset: location.offset,
                delivered_ms: terms.delivery_time.resolve(now_ms),
                deliveries: terms.deliveries.unwrap_or(deliveries),
            };
            self.assign(location.id, &consumer, pending);
            entries.push(*location);
        }

        self.see(&consumer, now_ms, !entries.is_empty() && !terms.is_own_only);
        Outcome::Claimed { entries, deleted }
    }
}

/// The memory that an operation may need.
#[derive(Default)]
struct Growth {
    bytes: usize,
    may_use_reserve: bool,
}

/// The groups of one stream.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    /// The ID of the topic to which the groups belong. A recreated stream has no groups.
    pub(super) stream_id: u128,
    groups: BTreeMap<Arc<str>, Group>,
    #[serde(skip)]
    bytes_by_owner: BTreeMap<String, usize>,
    #[serde(skip)]
    pub(super) bytes: usize,
}

impl State {
    /// Decodes a snapshot, and rebuilds the indexes and sizes that it omits.
    pub(super) fn decode(json: &[u8]) -> serde_json::Result<Self> {
        let mut state: Self = serde_json::from_slice(json)?;
        for (name, mut group) in std::mem::take(&mut state.groups) {
            for (holder, consumer) in &mut group.consumers {
                group.consumer_bytes += CONSUMER_BYTES + holder.len();
                let holders = &mut group.holders;
                consumer.pending.retain(|id, _| !holders.contains_key(id));
                holders.extend(consumer.pending.keys().map(|id| (*id, Arc::clone(holder))));
            }
            state.insert(name, group);
        }
        Ok(state)
    }

    pub(super) fn group(&self, stream_id: u128, name: &str) -> Option<&Group> {
        self.groups
            .get(name)
            .filter(|_| self.stream_id == stream_id)
    }

    pub(super) fn groups(&self, stream_id: u128) -> impl Iterator<Item = (&Arc<str>, &Group)> {
        let is_current = self.stream_id == stream_id;
        self.groups.iter().filter(move |_| is_current)
    }

    /// Returns a bound on the bytes that an update adds.
    pub(super) fn growth(&self, update: &Update) -> usize {
        let growth = |operation: &Operation| match self.group(update.stream_id, &operation.group) {
            Some(group) => group.growth(&operation.change).bytes,
            None if matches!(operation.change, Change::Create { .. }) => GROUP_BYTES,
            None => 0,
        };
        update.operations.iter().map(growth).sum()
    }

    /// Applies an update, and returns the result of each of its operations.
    pub(super) fn apply(&mut self, update: &Update) -> Vec<Result<Outcome, Rejection>> {
        let mut results = Vec::with_capacity(update.operations.len());
        for operation in &update.operations {
            results.push(self.apply_operation(operation, update.stream_id, update.time_ms));
        }
        results
    }

    fn apply_operation(
        &mut self,
        Operation { group, change }: &Operation,
        stream_id: u128,
        now_ms: u64,
    ) -> Result<Outcome, Rejection> {
        if let Change::Create {
            owner,
            progress,
            seen_stream_id,
        } = change
        {
            if self.stream_id != stream_id && self.stream_id == *seen_stream_id {
                *self = Self {
                    stream_id,
                    ..Self::default()
                };
            }
            return self.create(stream_id, group, owner, *progress);
        }

        let current = self.group(stream_id, group).ok_or(Rejection::NoGroup)?;
        self.admit(&current.owner, &current.growth(change))?;

        // Take the group out while it changes, which keeps the sizes up to date.
        let mut changed = self.remove(group).ok_or(Rejection::NoGroup)?;
        let outcome = changed.change(change, now_ms);
        if !matches!(change, Change::Destroy) {
            self.insert(Arc::clone(group), changed);
        }
        Ok(outcome)
    }

    fn create(
        &mut self,
        stream_id: u128,
        name: &Arc<str>,
        owner: &str,
        progress: Progress,
    ) -> Result<Outcome, Rejection> {
        if self.stream_id != stream_id {
            return Err(Rejection::NoGroup);
        }
        if self.groups.contains_key(name) {
            return Err(Rejection::GroupExists);
        }

        let group = Group {
            owner: owner.to_owned(),
            progress,
            consumers: BTreeMap::new(),
            holders: BTreeMap::new(),
            consumer_bytes: 0,
        };
        let growth = Growth {
            bytes: group.bytes(name),
            may_use_reserve: false,
        };
        self.admit(owner, &growth)?;
        self.insert(Arc::clone(name), group);
        Ok(Outcome::Count(1))
    }

    fn admit(&self, owner: &str, growth: &Growth) -> Result<(), Rejection> {
        let reserve = usize::from(growth.may_use_reserve) * CONSUMER_RESERVE_BYTES;
        let owned = self.bytes_by_owner.get(owner).copied().unwrap_or(0);
        for (used, limit) in [(owned, OWNER_BYTES_MAX), (self.bytes, STREAM_BYTES_MAX)] {
            if growth.bytes > 0 && used + growth.bytes > limit + reserve {
                return Err(Rejection::Full(limit));
            }
        }
        Ok(())
    }

    fn insert(&mut self, name: Arc<str>, group: Group) {
        let bytes = group.bytes(&name);
        self.bytes += bytes;
        *self.bytes_by_owner.entry(group.owner.clone()).or_default() += bytes;
        self.groups.insert(name, group);
    }

    fn remove(&mut self, name: &str) -> Option<Group> {
        let group = self.groups.remove(name)?;
        let bytes = group.bytes(name);
        self.bytes -= bytes;

        let owned = self.bytes_by_owner.get_mut(&group.owner);
        let owned = owned.expect("every group is counted");
        *owned -= bytes;
        if *owned == 0 {
            self.bytes_by_owner.remove(&group.owner);
        }
        Some(group)
    }
}
