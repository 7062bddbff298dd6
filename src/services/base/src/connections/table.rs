//! Decides which connections of a listener may stay. The parent module explains the rules.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use tailwater_fair_share::{FairBudget, Usage};

use super::Eviction;
use crate::check_share;
use crate::holdings::Holdings;
use crate::share::fits_outside_reserve;

/// The addend to the sequence numbers of connections that are signing in, which puts them behind
/// the idle connections of their address.
const SIGNING_IN_DELAY: u64 = 1 << 63;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ConnectionId(u64);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum State {
    Idle,
    SigningIn,
    /// The connection works for this principal.
    Assigned(Arc<str>),
}

#[derive(Debug)]
struct Entry {
    address: IpAddr,
    state: State,
    /// When the connection entered its state.
    sequence: u64,
    eviction: Arc<Eviction>,
}

/// The connections of one listener. Addresses are [`limit_key`](super::limit_key)s.
#[derive(Debug)]
pub(super) struct Table {
    total_max: usize,
    per_address_max: usize,
    entries: HashMap<ConnectionId, Entry>,
    /// The number of connections from each address.
    counts: FairBudget<IpAddr>,
    unassigned: Holdings<IpAddr, ConnectionId>,
    by_user: Holdings<Arc<str>, ConnectionId>,
    by_address_and_user: Holdings<(IpAddr, Arc<str>), ConnectionId>,
    sequence: u64,
}

impl Table {
    pub(super) fn new(total_max: usize, per_address_max: usize) -> Self {
        Self {
            total_max,
            per_address_max,
            entries: HashMap::new(),
            counts: FairBudget::new(total_max),
            unassigned: Holdings::new(),
            by_user: Holdings::new(),
            by_address_and_user: Holdings::new(),
            sequence: 0,
        }
    }

    /// Adds an idle connection. Returns `None` if there is no room.
    pub(super) fn admit(
        &mut self,
        address: IpAddr,
        eviction: Arc<Eviction>,
    ) -> Option<ConnectionId> {
        self.make_room_for_address(address)?;
        self.sequence += 1;
        let id = ConnectionId(self.sequence);
        self.insert(id, address, State::Idle, eviction);
        Some(id)
    }

    /// Makes a connection an idle one of another address. Returns `None` if there is no room.
    pub(super) fn set_address(&mut self, id: ConnectionId, address: IpAddr) -> Option<()> {
        let entry = self.remove_entry(id)?;
        self.make_room_for_address(address)?;
        self.insert(id, address, State::Idle, entry.eviction);
        Some(())
    }

    /// Changes a connection's state. Returns `None` if it has been evicted, or if there is no room
    /// for its user, which leaves it idle.
    pub(super) fn set_state(&mut self, id: ConnectionId, state: State) -> Option<()> {
        let entry = self.remove_entry(id)?;
        let room = match &state {
            State::Assigned(user) => self.make_room_for_user(entry.address, user),
            State::Idle | State::SigningIn => Some(()),
        };
        let state = if room.is_some() { state } else { State::Idle };
        self.insert(id, entry.address, state, entry.eviction);
        room
    }

    pub(super) fn is_assigned(&self, id: ConnectionId) -> bool {
        let entry = self.entries.get(&id);
        entry.is_some_and(|entry| matches!(entry.state, State::Assigned(_)))
    }

    pub(super) fn remove(&mut self, id: ConnectionId) {
        self.remove_entry(id);
    }

    /// Evicts an unassigned connection if another one from `address` would exceed a limit.
    fn make_room_for_address(&mut self, address: IpAddr) -> Option<()> {
        let victim = if self.counts.held_by(&address) >= self.per_address_max {
            self.unassigned.oldest_of(&address)?
        } else if self.entries.len() >= self.total_max {
            self.unassigned.victim()?
        } else {
            return Some(());
        };

        // An address does not displace its own sign-ins. With more clients than its limit, none of
        // them would stay long enough to get its turn.
        if victim.owner == address && self.entries[&victim.value].state == State::SigningIn {
            return None;
        }
        self.evict(victim.value);
        Some(())
    }

    /// Makes room for another connection of `user`, first at its address and then in total.
    fn make_room_for_user(&mut self, address: IpAddr, user: &Arc<str>) -> Option<()> {
        let at_address = Usage {
            limit: self.per_address_max,
            total: self.counts.held_by(&address) - self.unassigned.held_by(&address),
            owned: self
                .by_address_and_user
                .held_by(&(address, Arc::clone(user))),
        };
        if !fits_outside_reserve(at_address, 1) {
            let first = (address, Arc::from(""));
            let victim = self
                .by_address_and_user
                .victim_among(&first, |(other, _)| *other == address);
            match victim.filter(|victim| victim.owner_units > at_address.owned + 1) {
                Some(victim) => self.evict(victim.value),
                None => check_share(at_address, user, 1).ok()?,
            }
        }

        let in_total = Usage {
            limit: self.total_max,
            total: self.by_user.total(),
            owned: self.by_user.held_by(user),
        };
        if !fits_outside_reserve(in_total, 1) {
            let victim = self.by_user.victim();
            match victim.filter(|victim| victim.owner_units > in_total.owned + 1) {
                Some(victim) => self.evict(victim.value),
                None => check_share(in_total, user, 1).ok()?,
            }
        }
        Some(())
    }

    fn evict(&mut self, id: ConnectionId) {
        if let Some(entry) = self.remove_entry(id) {
            entry.eviction.set();
        }
    }

    fn insert(&mut self, id: ConnectionId, address: IpAddr, state: State, eviction: Arc<Eviction>) {
        self.sequence += 1;
        let mut sequence = self.sequence;
        if state == State::SigningIn {
            sequence += SIGNING_IN_DELAY;
        }

        if let State::Assigned(user) = &state {
            self.by_user.insert(user, sequence, 1, id);
            self.by_address_and_user
                .insert(&(address, Arc::clone(user)), sequence, 1, id);
        } else {
            self.unassigned.insert(&address, sequence, 1, id);
        }

        self.counts.charge(&address, 1);
        let entry = Entry {
            address,
            state,
            sequence,
            eviction,
        };
        self.entries.insert(id, entry);
    }

    fn remove_entry(&mut self, id: ConnectionId) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        self.counts.release(&entry.address, 1);

        if let State::Assigned(user) = &entry.state {
            self.by_user.remove(user, entry.sequence);
            self.by_address_and_user
                .remove(&(entry.address, Arc::clone(user)), entry.sequence);
        } else {
            self.unassigned.remove(&entry.address, entry.sequence);
        }
        Some(entry)
    }
}
