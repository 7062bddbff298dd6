//! The in-memory copy of the *state topic*, the Kafka topic that all MQTT gateways (*instances*)
//! share. There is no I/O here.
//!
//! [`StateTable::apply`] takes the topic's records in order, so all instances arrive at the same
//! sessions, *shares* (shared subscriptions), retained messages and *claims*. A claim requests the
//! lock on a session or share: the earliest claim holds the lock, and the others wait in log order.
//!
//! The table also derives the memory that each principal uses, the instances that seem dead, and
//! the entries that are *due*. An entry is due when the *janitor*, each instance's background task,
//! must publish its will or delete it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use tailwater_client::Record;

use super::budget::{Part, Reservation, SessionSize, StateMemory};
use super::queues::Queues;
use super::record::{
    DELETION_HEADER, InstanceId, Retained, Share, StateKey, check_format, decode, share_name,
};
use crate::error::{MqttError, Result};
use crate::message::Message;
use crate::session::Session;

/// Another instance counts as dead once this instance has sent this many heartbeats and the other
/// has sent none. Unlike a clock, this count stands still while the broker is down.
const SILENT_HEARTBEATS_MAX: u32 = 6;
/// The time after which a shared subscription without sessions is deleted. Its consumers have left
/// by then.
const SHARE_LINGER_MS: u64 = 10_000;
/// The most connections that wait for one client ID.
const WAITING_MAX: usize = 64;

/// A Kafka topic. A recreated topic has the same name and another ID.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TopicKey {
    pub(crate) name: Arc<str>,
    pub(crate) id: u128,
}

/// A stored session in a list. The order is by name.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionSummary {
    pub(crate) name: Arc<str>,
    /// The size of the session's record.
    pub(crate) bytes: usize,
    pub(crate) is_connected: bool,
}

/// A stored shared subscription.
pub(crate) struct ShareStatus {
    pub(crate) share: Arc<Share>,
    /// Whether any stored session subscribes to it.
    pub(crate) has_sessions: bool,
}

/// A claim of this instance whose connection must end.
#[derive(Debug, PartialEq)]
pub(super) struct Takeover {
    pub(super) serial: u64,
    pub(super) reason: MqttError,
}

#[derive(Clone, Copy, PartialEq)]
struct ClaimId {
    instance: InstanceId,
    serial: u64,
}

/// A claim that holds an entry or waits for it.
struct QueuedClaim {
    id: ClaimId,
    /// Whether the claim ends the connections with earlier claims.
    takes_over: bool,
    /// Whether an administrator has made the claim, to delete the session.
    is_deletion: bool,
}

/// A session's record, with the fields that the table needs without decoding it.
struct StoredSession {
    encoded: Bytes,
    principal: Arc<str>,
    size: SessionSize,
    due_ms: u64,
    /// The [`share_name`] of each shared subscription.
    shares: Vec<Arc<str>>,
}

/// The state of a client ID or a share group.
#[derive(Default)]
struct Entry {
    /// The claims in the order of the log. The first is the holder.
    claims: Vec<QueuedClaim>,
    session: Option<Box<StoredSession>>,
    share: Option<Arc<Share>>,
    /// The number of sessions that subscribe to the share.
    subscribed_sessions: usize,
    /// The time under which the entry is in [`StateTable::due`].
    due_ms: Option<u64>,
}

/// An instance that has claims.
#[derive(Default)]
struct Claimant {
    names_by_serial: HashMap<u64, Arc<str>>,
    /// The number of heartbeats that the table's own instance has sent since the claimant's last
    /// heartbeat.
    silent_heartbeats: u32,
}

/// One instance's copy of the state topic.
pub(crate) struct StateTable {
    own_id: InstanceId,
    /// The offset up to which the topic is applied.
    pub(crate) next_offset: i64,
    /// The connections that the applied records have ended, until the store closes them.
    pub(super) taken_over: Vec<Takeover>,
    entries: HashMap<Arc<str>, Entry>,
    pub(crate) queues: Queues,
    /// The unclaimed entries, by the time at which they need work.
    due: BTreeSet<(u64, Arc<str>)>,
    claimants: HashMap<InstanceId, Claimant>,
    retained: BTreeMap<Arc<str>, Arc<Retained>>,
    /// The names in `retained`, by their topic and the time at which they expire.
    expiries: HashMap<TopicKey, BTreeSet<(u64, Arc<str>)>>,
    memory: StateMemory,
    /// The reservations of the writes that are not applied yet, by the offset of their last record.
    unapplied: BTreeMap<i64, Vec<Reservation>>,
}

impl StateTable {
    pub(super) fn new(own_id: InstanceId, memory: StateMemory) -> Self {
        Self {
            own_id,
            next_offset: 0,
            taken_over: Vec::new(),
            entries: HashMap::new(),
            queues: Queues::default(),
            due: BTreeSet::new(),
            claimants: HashMap::new(),
            retained: BTreeMap::new(),
            expiries: HashMap::new(),
            memory,
            unapplied: BTreeMap::new(),
        }
    }

    /// Applies the next record. Fails if it is unreadable, or fences this instance.
    pub(super) fn apply(&mut self, record: Record, now_ms: u64) -> Result<()> {
        let value = record.value.as_deref();
        let instance = || decode::<InstanceId>(value.unwrap_or_default());

        match decode(record.key.as_deref().unwrap_or_default())? {
            StateKey::Fence if instance()? == self.own_id => {
                return Err(MqttError::unavailable(
                    "another gateway has fenced this one, which had been silent",
                ));
            }
            StateKey::Barrier | StateKey::Fence => {}
            StateKey::Heartbeat => self.apply_heartbeat(instance()?),
            StateKey::Claim(name, instance, serial) => {
                let id = ClaimId { instance, serial };
                if let Some(value) = value {
                    let claim = QueuedClaim {
                        id,
                        takes_over: decode(value)?,
                        is_deletion: record
                            .headers
                            .iter()
                            .any(|header| header.key == DELETION_HEADER),
                    };
                    self.add_claim(&name, claim, now_ms);
                } else {
                    self.remove_claim(&name, id, now_ms);
                }
            }
            StateKey::Session(name) => self.apply_session(&name, record.value, now_ms)?,
            StateKey::Retained(name) => self.apply_retained(name, value.map(decode).transpose()?),
            StateKey::Share(name) => {
                self.apply_share(&name, value.map(decode).transpose()?, now_ms)
            }
            StateKey::Index(topic, number) => {
                check_format(value.unwrap_or_default())?;
                self.queues
                    .apply_part(topic, number, record.offset, record.value);
            }
        }
        Ok(())
    }

    /// Notes that all records before `next_offset` are applied, and ends their reservations.
    pub(super) fn advance(&mut self, next_offset: i64) {
        self.next_offset = next_offset;
        self.unapplied = self.unapplied.split_off(&next_offset);
    }

    /// Keeps the reservations of a write until its last record, at `offset`, is applied or aborted.
    pub(crate) fn hold_until_applied(&mut self, offset: i64, reservations: Vec<Reservation>) {
        if offset >= self.next_offset && !reservations.is_empty() {
            self.unapplied.insert(offset, reservations);
        }
    }

    fn apply_share(&mut self, name: &Arc<str>, new: Option<Arc<Share>>, now_ms: u64) {
        if let Some(new) = &new {
            self.memory
                .charge(Part::Content, &new.principal, new.charge_bytes());
        }
        let old = self.update(name, now_ms, |entry| {
            std::mem::replace(&mut entry.share, new)
        });
        if let Some(old) = old {
            self.memory
                .release(Part::Content, &old.principal, old.charge_bytes());
        }
    }

    /// Replaces or deletes the retained message of a name.
    fn apply_retained(&mut self, name: Arc<str>, new: Option<Arc<Retained>>) {
        let topic = |retained: &Retained| TopicKey {
            name: Arc::clone(&retained.message.topic),
            id: retained.topic_id,
        };
        let expiry = |retained: &Retained| (retained.message.expires_ms(), Arc::clone(&name));

        if let Some(old) = self.retained.remove(&name) {
            self.memory
                .release(Part::Content, &old.principal, old.message.bytes());
            let of_topic = self.expiries.entry(topic(&old)).or_default();
            of_topic.remove(&expiry(&old));
            if of_topic.is_empty() {
                self.expiries.remove(&topic(&old));
            }
        }

        if let Some(new) = new {
            self.memory
                .charge(Part::Content, &new.principal, new.message.bytes());
            let of_topic = self.expiries.entry(topic(&new)).or_default();
            of_topic.insert(expiry(&new));
            self.retained.insert(name, new);
        }
    }

    /// Resets the sender's silence. A heartbeat of this instance adds to the silence of all others.
    fn apply_heartbeat(&mut self, sender: InstanceId) {
        for (id, claimant) in &mut self.claimants {
            if *id == sender {
                claimant.silent_heartbeats = 0;
            } else if sender == self.own_id {
                claimant.silent_heartbeats += 1;
            }
        }
    }

    fn add_claim(&mut self, name: &Arc<str>, claim: QueuedClaim, now_ms: u64) {
        let claimant = self.claimants.entry(claim.id.instance).or_default();
        claimant
            .names_by_serial
            .insert(claim.id.serial, Arc::clone(name));

        // End this instance's connections with earlier claims on the name.
        if claim.takes_over
            && let Some(entry) = self.entries.get(name)
        {
            let reason = if claim.is_deletion {
                MqttError::SessionDeleted
            } else {
                MqttError::TakenOver
            };
            for earlier in entry.claims.iter().take(WAITING_MAX) {
                if earlier.id.instance == self.own_id {
                    self.taken_over.push(Takeover {
                        serial: earlier.id.serial,
                        reason: reason.clone(),
                    });
                }
            }
        }

        self.update(name, now_ms, |entry| entry.claims.push(claim));
    }

    fn remove_claim(&mut self, name: &Arc<str>, id: ClaimId, now_ms: u64) {
        let names = &mut self
            .claimants
            .entry(id.instance)
            .or_default()
            .names_by_serial;
        names.remove(&id.serial);
        if names.is_empty() {
            self.claimants.remove(&id.instance);
        }
        self.update(name, now_ms, |entry| {
            entry.claims.retain(|claim| claim.id != id)
        });
    }

    /// Replaces or deletes a stored session.
    fn apply_session(
        &mut self,
        name: &Arc<str>,
        encoded: Option<Bytes>,
        now_ms: u64,
    ) -> Result<()> {
        // Remove the old session from its principal's usage and from its shares.
        if let Some(old) = self.update(name, now_ms, |entry| entry.session.take()) {
            self.memory
                .release(Part::Content, &old.principal, old.size.content);
            self.memory
                .release(Part::Progress, &old.principal, old.size.progress);
            for share in &old.shares {
                self.update(share, now_ms, |entry| entry.subscribed_sessions -= 1);
            }
        }
        let Some(encoded) = encoded else {
            self.queues.apply_session(name, None);
            return Ok(());
        };

        // Add the new session in the same way.
        let session: Session = decode(&encoded)?;
        self.queues.apply_session(name, Some(&session));
        let size = SessionSize::of(name, &session);
        self.memory
            .charge(Part::Content, &session.principal, size.content);
        self.memory
            .charge(Part::Progress, &session.principal, size.progress);
        let mut shares = Vec::new();
        for subscription in &session.subscriptions {
            if subscription.filter.is_shared() {
                let share = share_name(&subscription.filter.group_id());
                self.update(&share, now_ms, |entry| entry.subscribed_sessions += 1);
                shares.push(share);
            }
        }

        let stored = StoredSession {
            encoded,
            due_ms: session.due_ms(),
            principal: session.principal,
            size,
            shares,
        };
        self.update(name, now_ms, |entry| entry.session = Some(Box::new(stored)));
        Ok(())
    }

    /// Changes an entry, and updates its place in [`Self::due`]. Removes the entry if it becomes
    /// empty.
    fn update<T>(
        &mut self,
        name: &Arc<str>,
        now_ms: u64,
        change: impl FnOnce(&mut Entry) -> T,
    ) -> T {
        let entry = self.entries.entry(Arc::clone(name)).or_default();
        let output = change(entry);
        if let Some(due_ms) = entry.due_ms.take() {
            self.due.remove(&(due_ms, Arc::clone(name)));
        }

        // The janitor has work only for an entry that nobody claims or subscribes to.
        if entry.claims.is_empty() && entry.subscribed_sessions == 0 {
            if let Some(session) = &entry.session {
                entry.due_ms = Some(session.due_ms);
            } else if entry.share.is_some() {
                entry.due_ms = Some(now_ms + SHARE_LINGER_MS);
            }

            if let Some(due_ms) = entry.due_ms {
                self.due.insert((due_ms, Arc::clone(name)));
            } else {
                self.entries.remove(name);
            }
        }
        output
    }

    /// Returns whether a claim of this instance is the holder. Fails if too many claims wait before
    /// it. A claim that does not take over also fails rather than wait for a connection.
    pub(super) fn is_granted(&self, name: &str, serial: u64, takes_over: bool) -> Result<bool> {
        let Some(entry) = self.entries.get(name) else {
            return Ok(false);
        };
        let id = ClaimId {
            instance: self.own_id,
            serial,
        };
        let mut earlier = entry
            .claims
            .iter()
            .take_while(|claim| claim.id != id)
            .take(WAITING_MAX);

        if takes_over && earlier.clone().count() == WAITING_MAX {
            return Err(MqttError::Quota("connections that wait for one client ID"));
        }
        if !takes_over && earlier.any(|claim| claim.takes_over) {
            return Err(MqttError::TakenOver);
        }
        Ok(entry.claims.first().is_some_and(|claim| claim.id == id))
    }

    pub(crate) fn has_claims(&self) -> bool {
        !self.claimants.is_empty()
    }

    pub(super) fn has_own_claims(&self) -> bool {
        self.claimants.contains_key(&self.own_id)
    }

    /// Returns the keys of an instance's claims with the selected serial numbers.
    pub(crate) fn claims_of(&self, id: InstanceId, select: impl Fn(u64) -> bool) -> Vec<StateKey> {
        let Some(claimant) = self.claimants.get(&id) else {
            return Vec::new();
        };
        let mut keys = Vec::new();
        for (serial, name) in &claimant.names_by_serial {
            if select(*serial) {
                keys.push(StateKey::Claim(Arc::clone(name), id, *serial));
            }
        }
        keys
    }

    /// Returns an instance that has claims and seems to be dead.
    pub(crate) fn silent_instance(&self) -> Option<InstanceId> {
        let silent = self
            .claimants
            .iter()
            .find(|(_, claimant)| claimant.silent_heartbeats >= SILENT_HEARTBEATS_MAX);
        silent.map(|(id, _)| *id)
    }

    /// Returns the unclaimed sessions and shares that need work.
    pub(crate) fn due(&self, now_ms: u64) -> impl Iterator<Item = &Arc<str>> {
        self.due
            .iter()
            .take_while(move |(at, _)| *at <= now_ms)
            .map(|(_, name)| name)
    }

    /// Decodes a stored session.
    pub(crate) fn session(&self, name: &str) -> Result<Option<Session>> {
        let stored = self
            .entries
            .get(name)
            .and_then(|entry| entry.session.as_ref());
        stored.map(|stored| decode(&stored.encoded)).transpose()
    }

    /// Returns the encoded sessions with a queue in a topic, whose filters have changed after a
    /// version of [`Self::queues`].
    pub(crate) fn sessions_with_queues(&self, topic: &str, after_version: u64) -> Vec<Bytes> {
        let names = self.queues.changed_after(topic, after_version);
        let stored = names.filter_map(|name| self.entries.get(name)?.session.as_ref());
        stored.map(|stored| stored.encoded.clone()).collect()
    }

    pub(crate) fn sessions(&self) -> impl Iterator<Item = SessionSummary> {
        self.entries.iter().filter_map(|(name, entry)| {
            let stored = entry.session.as_ref()?;
            Some(SessionSummary {
                name: Arc::clone(name),
                bytes: stored.encoded.len(),
                is_connected: entry.claims.iter().any(|claim| claim.takes_over),
            })
        })
    }

    pub(crate) fn share(&self, name: &str) -> Option<ShareStatus> {
        let entry = self.entries.get(name)?;
        Some(ShareStatus {
            share: entry.share.clone()?,
            has_sessions: entry.subscribed_sessions > 0,
        })
    }

    /// Delays this instance's work on an unclaimed entry. A change to the entry ends the delay.
    pub(crate) fn postpone(&mut self, name: &Arc<str>, until_ms: u64) {
        if let Some(due_ms) = self
            .entries
            .get_mut(name)
            .and_then(|entry| entry.due_ms.as_mut())
        {
            self.due.remove(&(*due_ms, Arc::clone(name)));
            *due_ms = until_ms.max(*due_ms);
            self.due.insert((*due_ms, Arc::clone(name)));
        }
    }

    /// Returns the topics that have retained messages.
    pub(crate) fn retained_topics(&self) -> Vec<TopicKey> {
        self.expiries.keys().cloned().collect()
    }

    /// Returns the names of a topic's retained messages that expire by a Unix time. `u64::MAX`
    /// selects all.
    pub(crate) fn retained_expiring(
        &self,
        topic: &TopicKey,
        by_ms: u64,
    ) -> impl Iterator<Item = &Arc<str>> {
        let all = self.expiries.get(topic).into_iter().flatten();
        all.take_while(move |(at, _)| *at <= by_ms)
            .map(|(_, name)| name)
    }

    pub(crate) fn retained(&self, name: &str) -> Option<Arc<Retained>> {
        self.retained.get(name).cloned()
    }

    /// Returns the first retained message after the name `after` that may match `pattern`. The
    /// caller must still match it.
    pub(crate) fn next_retained(
        &self,
        pattern: &str,
        after: Option<&str>,
    ) -> Option<(Arc<str>, Arc<Retained>)> {
        // Every match begins with the part of the pattern before its first wildcard. The slash
        // before `#` is left out, because `a/#` also matches `a`.
        let literal = pattern.trim_end_matches("/#").split(['+', '#']).next()?;
        let start = after.map_or(Bound::Included(literal), Bound::Excluded);
        let (name, retained) = self
            .retained
            .range::<str, _>((start, Bound::Unbounded))
            .next()?;

        // A pattern without wildcards matches only itself.
        let is_candidate = if literal == pattern {
            **name == *literal
        } else {
            name.starts_with(literal)
        };
        is_candidate.then(|| (Arc::clone(name), Arc::clone(retained)))
    }

    /// Returns the bytes that publishing a message adds to a principal's retained messages. If it
    /// replaces a message of the same principal, only the growth counts. An empty payload deletes.
    pub(crate) fn retained_growth(&self, principal: &str, message: &Message) -> usize {
        if !message.retain || message.payload.is_empty() {
            return 0;
        }
        match self.retained.get(message.name.as_str()) {
            Some(old) if *old.principal == *principal => {
                message.bytes().saturating_sub(old.message.bytes())
            }
            _ => message.bytes(),
        }
    }

    /// Returns the names of a principal's retained messages. This visits all messages.
    pub(crate) fn retained_of(&self, principal: &str) -> Vec<Arc<str>> {
        let all = self.retained.iter();
        let owned = all.filter(|(_, retained)| *retained.principal == *principal);
        owned.map(|(name, _)| Arc::clone(name)).collect()
    }

    /// Returns the names of a principal's stored sessions. This visits all sessions.
    pub(crate) fn sessions_of(&self, principal: &str) -> Vec<Arc<str>> {
        let mut names = Vec::new();
        for (name, entry) in &self.entries {
            if let Some(stored) = &entry.session
                && *stored.principal == *principal
            {
                names.push(Arc::clone(name));
            }
        }
        names
    }
}

#[cfg(test)]
mod tests;
