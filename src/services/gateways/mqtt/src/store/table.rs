//! The contents of the state topic, without I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use tailwater_client::Record;

use super::record::{DELETION_HEADER, InstanceId, Retained, Share, StateKey, decode, share_name};
use crate::error::{MqttError, Result};
use crate::session::Session;

/// The number of own heartbeats after which an instance without one counts as dead. Unlike a clock, this count stands still
/// while the broker is down.
const SILENT_HEARTBEATS_MAX: u32 = 6;
/// The time after which a shared subscription without sessions is deleted. Its consumers have left by then.
const SHARE_LINGER_MS: u64 = 10_000;
/// The approximate memory of a stored session, without its record.
const SESSION_BYTES: usize = 512;
/// The room for the will of a session that resumes at the limit.
const RESUMPTION_BYTES: usize = 1024;
/// What a shared subscription counts as, for its consumers and its group.
pub(crate) const SHARE_BYTES: usize = 256 << 10;
/// The most connections that wait for one client ID.
const WAITING_MAX: usize = 64;

const STATE_QUOTA: MqttError =
    MqttError::Quota("stored sessions and retained messages (--mqtt-state-memory)");

/// The name and the ID of a Kafka topic.
pub(crate) type TopicKey = (Arc<str>, u128);

struct QueuedClaim {
    id: (InstanceId, u64),
    takes_over: bool,
    is_deletion: bool,
}

struct StoredSession {
    encoded: Bytes,
    principal: Arc<str>,
    due_ms: u64,
    shares: Vec<Arc<str>>,
}

/// The state of a client ID or a share group.
#[derive(Default)]
struct Entry {
    /// In the order of the log. The first is the holder.
    claims: Vec<QueuedClaim>,
    session: Option<Box<StoredSession>>,
    share: Option<Arc<Share>>,
    /// The number of sessions that subscribe to the share.
    members: usize,
    /// Its key in [`StateTable::due`].
    due_ms: Option<u64>,
}

/// An instance that has claims.
#[derive(Default)]
struct Claimant {
    names_by_serial: HashMap<u64, Arc<str>>,
    silent_heartbeats: u32,
}

/// The bytes that count against `--mqtt-state-memory`.
#[derive(Default)]
struct Usage {
    total: usize,
    by_principal: HashMap<Arc<str>, usize>,
}

impl Usage {
    fn add(&mut self, principal: &Arc<str>, bytes: usize) {
        self.total += bytes;
        *self.by_principal.entry(Arc::clone(principal)).or_default() += bytes;
    }

    fn remove(&mut self, principal: &Arc<str>, bytes: usize) {
        self.total -= bytes;
        match self.by_principal.get_mut(principal) {
            Some(used) if *used > bytes => *used -= bytes,
            _ => _ = self.by_principal.remove(principal),
        }
    }
}

/// One instance's copy of the state topic.
pub(crate) struct StateTable {
    own_id: InstanceId,
    bytes_max: usize,
    /// The offset up to which the topic is applied.
    pub(crate) next_offset: i64,
    /// The serial numbers of own claims whose connections must end, with the reason.
    pub(super) taken_over: Vec<(u64, MqttError)>,
    entries: HashMap<Arc<str>, Entry>,
    /// The unclaimed entries, by the time at which they need work.
    due: BTreeSet<(u64, Arc<str>)>,
    claimants: HashMap<InstanceId, Claimant>,
    retained: BTreeMap<Arc<str>, Arc<Retained>>,
    /// The names in `retained`, by their topic and the time at which they expire.
    expiries: HashMap<TopicKey, BTreeSet<(u64, Arc<str>)>>,
    usage: Usage,
}

impl StateTable {
    pub(super) fn new(own_id: InstanceId, bytes_max: usize) -> Self {
        Self {
            own_id,
            bytes_max,
            next_offset: 0,
            taken_over: Vec::new(),
            entries: HashMap::new(),
            due: BTreeSet::new(),
            claimants: HashMap::new(),
            retained: BTreeMap::new(),
            expiries: HashMap::new(),
            usage: Usage::default(),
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
            StateKey::Claim(name, instance, serial) => match value.map(decode).transpose()? {
                Some(takes_over) => self.add_claim(
                    &name,
                    QueuedClaim {
                        id: (instance, serial),
                        takes_over,
                        is_deletion: record.headers.iter().any(|it| it.key == DELETION_HEADER),
                    },
                    now_ms,
                ),
                None => self.remove_claim(&name, (instance, serial), now_ms),
            },
            StateKey::Session(name) => self.apply_session(&name, record.value, now_ms)?,
            StateKey::Retained(name) => self.apply_retained(name, value.map(decode).transpose()?),
            StateKey::Share(name) => {
                let new = value.map(decode::<Arc<Share>>).transpose()?;
                if let Some(new) = &new {
                    self.usage.add(&new.principal, SHARE_BYTES);
                }
                if let Some(old) =
                    self.update(&name, now_ms, |it| std::mem::replace(&mut it.share, new))
                {
                    self.usage.remove(&old.principal, SHARE_BYTES);
                }
            }
        }
        Ok(())
    }

    fn apply_retained(&mut self, name: Arc<str>, new: Option<Arc<Retained>>) {
        let topic = |it: &Retained| (Arc::clone(&it.message.topic), it.topic_id);
        let expiry = |it: &Retained| (it.message.expires_ms(), Arc::clone(&name));
        if let Some(old) = self.retained.remove(&name) {
            self.usage.remove(&old.principal, old.message.bytes());
            let of_topic = self.expiries.entry(topic(&old)).or_default();
            of_topic.remove(&expiry(&old));
            if of_topic.is_empty() {
                self.expiries.remove(&topic(&old));
            }
        }
        if let Some(new) = new {
            self.usage.add(&new.principal, new.message.bytes());
            let of_topic = self.expiries.entry(topic(&new)).or_default();
            of_topic.insert(expiry(&new));
            self.retained.insert(name, new);
        }
    }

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
        let claimant = self.claimants.entry(claim.id.0).or_default();
        claimant
            .names_by_serial
            .insert(claim.id.1, Arc::clone(name));
        for earlier in self
            .entries
            .get(name)
            .into_iter()
            .flat_map(|it| &it.claims)
            .take(WAITING_MAX)
        {
            if earlier.id.0 == self.own_id && claim.takes_over {
                let reason = if claim.is_deletion {
                    MqttError::SessionDeleted
                } else {
                    MqttError::TakenOver
                };
                self.taken_over.push((earlier.id.1, reason));
            }
        }
        self.update(name, now_ms, |it| it.claims.push(claim));
    }

    fn remove_claim(&mut self, name: &Arc<str>, id: (InstanceId, u64), now_ms: u64) {
        let names = &mut self.claimants.entry(id.0).or_default().names_by_serial;
        names.remove(&id.1);
        if names.is_empty() {
            self.claimants.remove(&id.0);
        }
        self.update(name, now_ms, |it| it.claims.retain(|claim| claim.id != id));
    }

    fn apply_session(
        &mut self,
        name: &Arc<str>,
        encoded: Option<Bytes>,
        now_ms: u64,
    ) -> Result<()> {
        if let Some(old) = self.update(name, now_ms, |it| it.session.take()) {
            self.usage.remove(
                &old.principal,
                SESSION_BYTES + name.len() + old.encoded.len(),
            );
            for share in &old.shares {
                self.update(share, now_ms, |it| it.members -= 1);
            }
        }
        let Some(encoded) = encoded else {
            return Ok(());
        };
        let session: Session = decode(&encoded)?;
        let shared = session
            .subscriptions
            .iter()
            .filter(|it| it.filter.is_shared());
        let shares = Vec::from_iter(shared.map(|it| share_name(&it.filter.group_id())));
        for share in &shares {
            self.update(share, now_ms, |it| it.members += 1);
        }
        self.usage.add(
            &session.principal,
            SESSION_BYTES + name.len() + encoded.len(),
        );
        let stored = StoredSession {
            encoded,
            due_ms: session.due_ms(),
            principal: session.principal,
            shares,
        };
        self.update(name, now_ms, |it| it.session = Some(Box::new(stored)));
        Ok(())
    }

    /// Changes an entry, and keeps `due` in step.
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
        if entry.claims.is_empty() && entry.members == 0 {
            let of_share = entry.share.as_ref().map(|_| now_ms + SHARE_LINGER_MS);
            entry.due_ms = entry.session.as_ref().map(|it| it.due_ms).or(of_share);
            match entry.due_ms {
                Some(due_ms) => _ = self.due.insert((due_ms, Arc::clone(name))),
                None => _ = self.entries.remove(name),
            }
        }
        output
    }

    /// Returns whether an own claim is the holder. One that does not take over fails rather than wait for a connection.
    pub(super) fn is_granted(&self, name: &str, serial: u64, takes_over: bool) -> Result<bool> {
        let Some(entry) = self.entries.get(name) else {
            return Ok(false);
        };
        let id = (self.own_id, serial);
        let mut earlier = entry
            .claims
            .iter()
            .take_while(|it| it.id != id)
            .take(WAITING_MAX);
        if takes_over && earlier.clone().count() == WAITING_MAX {
            return Err(MqttError::Quota("connections that wait for one client ID"));
        }
        if !takes_over && earlier.any(|it| it.takes_over) {
            return Err(MqttError::TakenOver);
        }
        Ok(entry.claims.first().is_some_and(|it| it.id == id))
    }

    pub(crate) fn has_claims(&self) -> bool {
        !self.claimants.is_empty()
    }

    pub(super) fn has_own_claims(&self) -> bool {
        self.claimants.contains_key(&self.own_id)
    }

    /// Returns the keys of an instance's claims with the selected serial numbers.
    pub(crate) fn claims_of(&self, id: InstanceId, select: impl Fn(u64) -> bool) -> Vec<StateKey> {
        let all = self
            .claimants
            .get(&id)
            .into_iter()
            .flat_map(|it| &it.names_by_serial);
        let selected = all.filter(|(serial, _)| select(**serial));
        selected
            .map(|(serial, name)| StateKey::Claim(Arc::clone(name), id, *serial))
            .collect()
    }

    /// Returns an instance that has claims and seems to be dead.
    pub(crate) fn silent_instance(&self) -> Option<InstanceId> {
        let silent = self
            .claimants
            .iter()
            .find(|(_, it)| it.silent_heartbeats >= SILENT_HEARTBEATS_MAX);
        silent.map(|(id, _)| *id)
    }

    /// Returns the unclaimed sessions and shares that need work.
    pub(crate) fn due(&self, now_ms: u64) -> impl Iterator<Item = &Arc<str>> {
        self.due
            .iter()
            .take_while(move |(at, _)| *at <= now_ms)
            .map(|(_, name)| name)
    }

    pub(crate) fn session(&self, name: &str) -> Result<Option<Session>> {
        let stored = self.entries.get(name).and_then(|it| it.session.as_ref());
        stored.map(|it| decode(&it.encoded)).transpose()
    }

    /// Returns the name of each stored session, the size of its record, and whether it is connected.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = (Arc<str>, usize, bool)> {
        self.entries.iter().filter_map(|(name, entry)| {
            let bytes = entry.session.as_ref()?.encoded.len();
            Some((
                Arc::clone(name),
                bytes,
                entry.claims.iter().any(|it| it.takes_over),
            ))
        })
    }

    /// Returns a share, and whether any session subscribes to it.
    pub(crate) fn share(&self, name: &str) -> Option<(Arc<Share>, bool)> {
        let entry = self.entries.get(name)?;
        Some((entry.share.clone()?, entry.members > 0))
    }

    /// Delays this instance's work on an unclaimed entry, until the entry changes at the latest.
    pub(crate) fn postpone(&mut self, name: &Arc<str>, until_ms: u64) {
        if let Some(due_ms) = self.entries.get_mut(name).and_then(|it| it.due_ms.as_mut()) {
            self.due.remove(&(*due_ms, Arc::clone(name)));
            *due_ms = until_ms.max(*due_ms);
            self.due.insert((*due_ms, Arc::clone(name)));
        }
    }

    /// Returns the topics that have retained messages.
    pub(crate) fn retained_topics(&self) -> Vec<TopicKey> {
        self.expiries.keys().cloned().collect()
    }

    /// Returns the names of a topic's retained messages that expire by a Unix time. `u64::MAX` selects all.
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

    /// Returns the next retained message whose name begins like `pattern`. It need not match.
    pub(crate) fn next_retained(
        &self,
        pattern: &str,
        after: Option<&str>,
    ) -> Option<(Arc<str>, Arc<Retained>)> {
        let literal = pattern.trim_end_matches("/#").split(['+', '#']).next()?;
        let start = after.map_or(Bound::Included(literal), Bound::Excluded);
        let (name, retained) = self
            .retained
            .range::<str, _>((start, Bound::Unbounded))
            .next()?;
        let is_candidate = if literal == pattern {
            **name == *literal
        } else {
            name.starts_with(literal)
        };
        is_candidate.then(|| (Arc::clone(name), Arc::clone(retained)))
    }

    pub(super) fn used_bytes(&self) -> usize {
        self.usage.total
    }

    /// Fails if a principal is half above its share. Sessions grow without a check while they have messages in flight.
    pub(crate) fn check_hard_limit(&self, principal: &str) -> Result<()> {
        match self.usage.by_principal.get(principal) {
            Some(own) if *own > self.bytes_max / 8 * 3 => Err(STATE_QUOTA),
            _ => Ok(()),
        }
    }

    /// Fails if a principal may not store a session's record. An existing session may grow a little, so that it can resume.
    pub(crate) fn check_session_quota(
        &self,
        principal: &str,
        name: &str,
        record: &Record,
    ) -> Result<()> {
        self.check_hard_limit(principal)?;
        let bytes = record.value.as_ref().map_or(0, Bytes::len);
        let stored = self.entries.get(name).and_then(|it| it.session.as_ref());
        let growth = stored.map(|it| bytes.saturating_sub(it.encoded.len() + RESUMPTION_BYTES));
        self.check_quota(
            principal,
            growth.unwrap_or(SESSION_BYTES + name.len() + bytes),
        )
    }

    /// Fails if a principal may not store `bytes` more. Writes that are in flight are not counted yet.
    pub(crate) fn check_quota(&self, principal: &str, bytes: usize) -> Result<()> {
        let own = self.usage.by_principal.get(principal).copied().unwrap_or(0);
        if bytes == 0
            || own + bytes <= self.bytes_max / 4 && self.usage.total + bytes <= self.bytes_max
        {
            Ok(())
        } else {
            Err(STATE_QUOTA)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: InstanceId = InstanceId(1);
    const OTHER: InstanceId = InstanceId(2);

    fn claim(instance: InstanceId, serial: u64) -> StateKey {
        StateKey::Claim("c".into(), instance, serial)
    }

    #[test]
    fn claims_are_granted_in_order_and_few_may_wait() {
        let mut table = StateTable::new(OWN, 0);
        for key in [claim(OTHER, 1), claim(OWN, 1)] {
            table.apply(key.with(&true), 0).unwrap();
        }
        assert_eq!(table.is_granted("c", 1, true), Ok(false));
        assert_eq!(table.is_granted("c", 2, false), Err(MqttError::TakenOver));
        table.apply(claim(OTHER, 1).tombstone(), 0).unwrap();
        table.apply(claim(OTHER, 2).with(&false), 0).unwrap();
        assert_eq!(table.is_granted("c", 1, true), Ok(true));
        assert!(table.taken_over.is_empty());
        table.apply(claim(OTHER, 3).with(&true), 0).unwrap();
        assert_eq!(table.taken_over, [(1, MqttError::TakenOver)]);
        for serial in 4..=WAITING_MAX as u64 {
            assert_eq!(table.is_granted("c", 2, true), Ok(false));
            table.apply(claim(OTHER, serial).with(&true), 0).unwrap();
        }
        assert!(table.is_granted("c", 2, true).is_err());
    }

    #[test]
    fn session_of_a_silent_instance_becomes_due_and_leaves_nothing_behind() {
        let mut table = StateTable::new(OWN, 0);
        let key = StateKey::Session("c".into());
        table.apply(claim(OTHER, 1).with(&true), 0).unwrap();
        table.apply(key.with(&Session::default()), 0).unwrap();
        for _ in 0..SILENT_HEARTBEATS_MAX {
            assert_eq!(table.silent_instance(), None);
            table.apply(StateKey::Heartbeat.with(&OWN), 0).unwrap();
        }
        assert_eq!(
            (table.silent_instance(), table.due(0).count()),
            (Some(OTHER), 0)
        );
        table.apply(claim(OTHER, 1).tombstone(), 0).unwrap();
        assert_eq!(table.due(0).count(), 1);
        table.apply(key.tombstone(), 0).unwrap();
        assert!(table.entries.is_empty() && table.due.is_empty() && !table.has_claims());
        assert!(table.usage.by_principal.is_empty() && table.used_bytes() == 0);
    }

    #[test]
    fn stops_at_its_own_fence_and_at_unknown_records() {
        let mut table = StateTable::new(OWN, 0);
        assert!(table.apply(StateKey::Fence.with(&OTHER), 0).is_ok());
        assert!(table.apply(StateKey::Fence.with(&OWN), 0).is_err());
        assert!(table.apply(Record::new("").with_key("\x7f"), 0).is_err());
    }
}
