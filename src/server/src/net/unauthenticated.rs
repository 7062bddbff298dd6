//! The pool of a *shard's* (server thread's) client connections that have not authenticated yet.
//!
//! The pools of all shards together may take a quarter of the connections that authenticated
//! clients leave free. Peers without credentials therefore cannot fill `max.connections`. When a
//! pool is full, a new connection replaces the oldest one of the address that has the most, so such
//! peers cannot keep a client at another address from authenticating either.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;

use tailwater_shards::{Counter, count, shard_count};

use super::connection::{ConnectionCommand, ConnectionControl};

/// The pools may take one in this many of the free connections.
const POOL_DIVISOR: usize = 4;

/// The smallest size of a shard's pool, so that clients can authenticate concurrently when few
/// connections are free. It gives way if the pools would take more than half of those connections.
const POOL_SIZE_MIN: usize = 4;

/// The largest size of a shard's pool, which bounds the buffers of unauthenticated peers.
const POOL_SIZE_MAX: usize = 4096;

/// The connections of one address, by their order of arrival.
type Arrivals = BTreeMap<u64, Rc<ConnectionControl>>;

/// One shard's unauthenticated connections.
#[derive(Default)]
pub(crate) struct UnauthenticatedPool {
    by_address: RefCell<BTreeMap<IpAddr, Arrivals>>,
    len: Cell<usize>,
    next_id: Cell<u64>,
}

/// A connection's entry in the pool, removed on drop.
pub(crate) struct PoolEntry {
    pool: Rc<UnauthenticatedPool>,
    address: IpAddr,
    id: u64,
}

impl Drop for PoolEntry {
    fn drop(&mut self) {
        self.pool.remove(self.address, self.id);
    }
}

impl UnauthenticatedPool {
    /// Adds a connection from `address`, and closes another if the pool is full.
    /// `free_connections` is the part of `max.connections` that authenticated clients leave free.
    pub(crate) fn enter(
        self: &Rc<Self>,
        address: IpAddr,
        control: &Rc<ConnectionControl>,
        free_connections: usize,
    ) -> PoolEntry {
        let free_per_shard = free_connections / usize::from(shard_count());
        let size_min = (free_per_shard / 2).clamp(1, POOL_SIZE_MIN);
        let size = (free_per_shard / POOL_DIVISOR).clamp(size_min, POOL_SIZE_MAX);
        while self.len.get() >= size {
            self.evict();
        }

        let id = self.next_id.replace(self.next_id.get() + 1);
        let mut by_address = self.by_address.borrow_mut();
        let arrivals = by_address.entry(address).or_default();
        arrivals.insert(id, Rc::clone(control));
        self.len.update(|len| len + 1);
        PoolEntry {
            pool: Rc::clone(self),
            address,
            id,
        }
    }

    /// Closes the oldest connection of the address that has the most.
    fn evict(&self) {
        let by_address = self.by_address.borrow();
        let candidates = by_address.iter().filter_map(|(address, arrivals)| {
            let (oldest, _) = arrivals.first_key_value()?;
            Some((arrivals.len(), Reverse(*oldest), *address))
        });
        let Some((_, Reverse(id), address)) = candidates.max() else {
            return;
        };
        drop(by_address);

        if let Some(control) = self.remove(address, id) {
            count(Counter::RejectedMaxConnections);
            tracing::debug!(%address, "too many unauthenticated connections; closing the oldest");
            control.send_command(ConnectionCommand::Close);
        }
    }

    /// Removes a connection, unless it has been evicted already.
    fn remove(&self, address: IpAddr, id: u64) -> Option<Rc<ConnectionControl>> {
        let mut by_address = self.by_address.borrow_mut();
        let arrivals = by_address.get_mut(&address)?;
        let control = arrivals.remove(&id)?;
        if arrivals.is_empty() {
            by_address.remove(&address);
        }
        self.len.update(|len| len - 1);
        Some(control)
    }
}
