//! The memory of connections that have not authenticated, which all listeners of the process share.
//!
//! Such a connection is charged for what it has received, below its protocol, so the charge covers
//! whatever buffer those bytes are in. The pool is separate from the memory that users reserve. It
//! rejects nobody: when it is full, it evicts the oldest connection of the address that holds the
//! most. A real client authenticates soon and leaves the pool, so a flood displaces only itself.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock, Mutex};

use super::Eviction;
use crate::holdings::Holdings;
use crate::lock;
use crate::memory::memory_limit;

/// The pool is one part in this many of the services' memory.
const POOL_DIVISOR: usize = 16;
/// The charge for a connection that has received nothing, and the step in which the charge grows. A
/// client that has sent only its credentials is therefore no larger than a silent one.
const UNIT_BYTES: usize = 16 << 10;

pub(super) static POOL: LazyLock<Arc<Mutex<Pool>>> =
    LazyLock::new(|| Pool::new(memory_limit() / POOL_DIVISOR));

#[derive(Debug)]
pub(super) struct Pool {
    units_max: usize,
    by_address: Holdings<IpAddr, Arc<Eviction>>,
    sequence: u64,
}

impl Pool {
    fn new(bytes: usize) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            units_max: bytes / UNIT_BYTES,
            by_address: Holdings::new(),
            sequence: 0,
        }))
    }

    fn evict_excess(&mut self) {
        while self.by_address.total() > self.units_max
            && let Some(victim) = self.by_address.victim()
        {
            self.by_address.remove(&victim.owner, victim.sequence);
            victim.value.set();
        }
    }
}

/// A connection's part of the pool, which is released when this is dropped.
#[derive(Debug)]
pub(super) struct Charge {
    pool: Arc<Mutex<Pool>>,
    address: IpAddr,
    sequence: u64,
    received_bytes: usize,
}

impl Charge {
    pub(super) fn new(pool: &Arc<Mutex<Pool>>, address: IpAddr, eviction: Arc<Eviction>) -> Self {
        let mut locked = lock(pool);
        locked.sequence += 1;
        let sequence = locked.sequence;
        locked.by_address.insert(&address, sequence, 1, eviction);
        locked.evict_excess();

        Self {
            pool: Arc::clone(pool),
            address,
            sequence,
            received_bytes: 0,
        }
    }

    fn units(&self) -> usize {
        1 + self.received_bytes / UNIT_BYTES
    }

    pub(super) fn add_received(&mut self, bytes: usize) {
        let units = self.units();
        self.received_bytes += bytes;
        if self.units() > units {
            self.set_address(self.address);
        }
    }

    /// Charges the current size to `address`, unless the connection has been evicted.
    pub(super) fn set_address(&mut self, address: IpAddr) {
        let mut pool = lock(&self.pool);
        if let Some(eviction) = pool.by_address.remove(&self.address, self.sequence) {
            pool.by_address
                .insert(&address, self.sequence, self.units(), eviction);
            pool.evict_excess();
        }
        self.address = address;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        lock(&self.pool)
            .by_address
            .remove(&self.address, self.sequence);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_displaces_only_itself() {
        let pool = Pool::new(64 * UNIT_BYTES);
        let connect = |host: u8, bytes| {
            let eviction = Arc::<Eviction>::default();
            let mut charge = Charge::new(&pool, [10, 0, 0, host].into(), Arc::clone(&eviction));
            charge.add_received(bytes);
            (charge, eviction)
        };

        let (_client, client_eviction) = connect(9, 1000);
        let flood = Vec::from_iter((0..200).map(|index| connect(index % 5, 2 * UNIT_BYTES)));
        let is_open = Vec::from_iter(flood.iter().map(|(_, eviction)| !eviction.is_set()));
        assert!(!client_eviction.is_set());
        assert!(!is_open[..170].contains(&true) && !is_open[195..].contains(&false));

        drop(flood);
        assert_eq!(lock(&pool).by_address.total(), 1);
    }
}
