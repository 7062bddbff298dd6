//! Moves the share sessions of a connection to another shard, without releasing their locks.
//!
//! A session's ID is unique among all shards, so the partitions keep its locks. However, the
//! *markers* with which they wake the session belong to the old shard. The session therefore
//! fetches from all its partitions once, which gives them new markers.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

use tailwater_group::HolderId;
use tailwater_storage::TopicPartition;

use super::{SESSION_BYTES, SLOT_BYTES, SessionKey, ShareSession, ShareSessions, Slot};
use crate::share::held_records::HeldRecords;
use crate::{Broker, Owner};

/// The share sessions of a connection that is between two shards. If they are dropped instead of
/// attached, their locks remain until they expire.
pub struct DetachedShareSessions(Vec<DetachedSession>);

/// The fields of a [`ShareSession`] that outlive a request and belong to no shard.
struct DetachedSession {
    key: SessionKey,
    requester: Option<Owner>,
    principal: Arc<str>,
    id: HolderId,
    next_epoch: i32,
    slots: Vec<Slot>,
    by_partition: BTreeMap<TopicPartition, usize>,
    newly_added: BTreeSet<usize>,
    next_slot: usize,
    held: HeldRecords,
}

impl ShareSessions {
    /// Releases the sessions' memory on this shard, and returns them in a form that can be sent to
    /// another.
    pub fn detach(self) -> DetachedShareSessions {
        // A session without slots releases no locks when it is dropped.
        let sessions = self.0.into_inner().into_iter();
        let detached = sessions.map(|(key, mut session)| DetachedSession {
            key,
            requester: session.broker.requester(),
            principal: Arc::clone(&session.principal),
            id: session.id,
            next_epoch: session.next_epoch,
            slots: take(&mut session.slots),
            by_partition: take(&mut session.by_partition),
            newly_added: take(&mut session.newly_added),
            next_slot: session.next_slot,
            held: take(&mut session.held),
        });
        DetachedShareSessions(detached.collect())
    }
}

impl DetachedShareSessions {
    /// Charges the sessions to the shard of `broker`. They were admitted before, so the limits do
    /// not reject them.
    pub fn attach(self, broker: &Broker) -> ShareSessions {
        let mut sessions = BTreeMap::new();
        for detached in self.0 {
            let broker = broker.on_behalf_of(detached.requester);
            let mut session =
                ShareSession::new_charged(&broker, &detached.key.group, &detached.principal);
            session
                .memory
                .set(SESSION_BYTES + SLOT_BYTES * detached.slots.len());

            session.id = detached.id;
            session.next_epoch = detached.next_epoch;
            session.ready = (0..detached.slots.len()).collect();
            session.slots = detached.slots;
            session.by_partition = detached.by_partition;
            session.newly_added = detached.newly_added;
            session.next_slot = detached.next_slot;
            session.held = detached.held;
            sessions.insert(detached.key, session);
        }
        ShareSessions(RefCell::new(sessions))
    }
}
