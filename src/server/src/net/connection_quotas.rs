//! Enforces the limits on client connections: their number and their rate, in total and per client
//! address.
//!
//! Shard 0, the first of the server's threads, owns the one [`ConnectionQuotas`] for all ports. For
//! each accepted socket, it calls `limit_rate` and then `admit`, which returns a
//! [`ConnectionPermit`]. The permit moves with the socket to the shard that serves it. Dropping the
//! permit there decrements the counts, which is why they are atomic.
//!
//! Who a client is becomes known only later, on the shard that serves it. That shard then charges
//! the permit to the client's principal ([`ConnectionPermit::assign`]), in
//! [`UserConnections`]. Until then the connection is in the pool of `unauthenticated`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tailwater_broker::Owner;
use tailwater_fair_share::Rejection;
use tailwater_security::Bucket;
use tailwater_shards::{Counter, ShardId, now};

use super::user_connections::UserConnections;
use crate::config::ConnectionLimits;

/// The number of entries by which the table of addresses may exceed the number of open connections.
/// Beyond that, the addresses without connections are removed.
const STALE_ADDRESSES_MAX: usize = 1024;

/// The reason for rejecting a connection.
#[derive(Debug, Clone, Copy, PartialEq, thiserror::Error)]
pub(crate) enum ConnectionRejected {
    #[error("max.connections ({0}) reached")]
    Full(usize),
    #[error("max.connections.per.ip ({0}) reached")]
    AddressFull(usize),
    #[error("the client address exceeds its quota of {0} new connections per second")]
    AddressTooFast(f64),
    #[error("max.connections: {0}")]
    PrincipalFull(Rejection),
}

impl ConnectionRejected {
    /// Returns the counter for this kind of rejection.
    pub(crate) fn counter(self) -> Counter {
        match self {
            Self::Full(_) | Self::PrincipalFull(_) => Counter::RejectedMaxConnections,
            Self::AddressFull(_) | Self::AddressTooFast(_) => Counter::RejectedMaxConnectionsPerIp,
        }
    }
}

/// One connection's entry in the connection counts, released on drop.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    total: Arc<AtomicUsize>,
    shards: Arc<[AtomicUsize]>,
    of_address: Arc<AtomicUsize>,
    users: Arc<UserConnections>,
    /// The shard that serves the connection.
    shard: ShardId,
    /// The user that is charged for the connection, once it has authenticated.
    owner: Option<Owner>,
}

impl ConnectionPermit {
    /// Charges the connection to the principal that has authenticated on it. Does nothing after a
    /// re-authentication, which cannot change the principal.
    ///
    /// # Errors
    /// The principal has its share of the connections, and no other user holds more. The connection
    /// must be closed.
    pub(crate) fn assign(&mut self, owner: Owner) -> Result<(), ConnectionRejected> {
        if self.owner.is_none() {
            self.users
                .charge(&owner, self.shard)
                .map_err(ConnectionRejected::PrincipalFull)?;
            self.owner = Some(owner);
        }
        Ok(())
    }

    /// Counts the connection on `target` from now on. Returns `false` if the connection has been
    /// evicted, and must be closed.
    pub(crate) fn migrate_to(&mut self, target: ShardId) -> bool {
        if let Some(owner) = &self.owner
            && !self.users.transfer(owner, self.shard, target)
        {
            return false;
        }

        self.of_shard().fetch_sub(1, Ordering::Relaxed);
        self.shard = target;
        self.of_shard().fetch_add(1, Ordering::Relaxed);
        true
    }

    /// Returns the connection count of the shard that serves the connection.
    fn of_shard(&self) -> &AtomicUsize {
        let count = self.shards.get(usize::from(self.shard.0));
        count.expect("the shard exists")
    }

    /// Returns the part of `max.connections` that authenticated connections leave free.
    pub(crate) fn unassigned(&self) -> usize {
        self.users.free()
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        if let Some(owner) = &self.owner {
            self.users.release(owner, self.shard);
        }
        self.total.fetch_sub(1, Ordering::Relaxed);
        self.of_shard().fetch_sub(1, Ordering::Relaxed);
        self.of_address.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Limits on new connections per second.
pub(crate) struct ConnectionRateLimits {
    /// `max.connection.creation.rate`. Kafka's default, `i32::MAX`, means no limit.
    pub(crate) all: u32,
    /// The connection rate quota of the client's address.
    pub(crate) of_address: Option<f64>,
    /// The burst size, expressed as time at the allowed rate.
    pub(crate) window: Duration,
}

/// The connection count and rate of one client address.
#[derive(Default)]
struct AddressState {
    open: Arc<AtomicUsize>,
    rate_bucket: Bucket,
}

/// Connection counts and limits. Other shards change the counts only through their permits.
pub(crate) struct ConnectionQuotas {
    connections_max: usize,
    per_address_max: usize,
    total: Arc<AtomicUsize>,
    shards: Arc<[AtomicUsize]>,
    addresses: BTreeMap<IpAddr, AddressState>,
    users: Arc<UserConnections>,
    rate_bucket: Bucket,
}

impl ConnectionQuotas {
    pub(crate) fn new(shards: u16, limits: &ConnectionLimits, users: Arc<UserConnections>) -> Self {
        Self {
            connections_max: limits.connections_max,
            per_address_max: limits.connections_per_ip_max,
            total: Arc::default(),
            shards: (0..shards).map(|_| AtomicUsize::new(0)).collect(),
            addresses: BTreeMap::new(),
            users,
            rate_bucket: Bucket::default(),
        }
    }

    /// Charges a new connection to the rate limits. Returns how long to delay accepting.
    ///
    /// # Errors
    /// The address exceeds its rate quota; the connection must be closed.
    pub(crate) fn limit_rate(
        &mut self,
        address: IpAddr,
        rate_limits: &ConnectionRateLimits,
    ) -> Result<Duration, ConnectionRejected> {
        let at = now().as_nanos();

        // A connection that exceeds its address's rate is rejected.
        if let Some(rate) = rate_limits.of_address {
            self.forget_stale();
            let rate_bucket = &self.addresses.entry(address).or_default().rate_bucket;
            if rate_bucket.wait(rate_limits.window, at) > Duration::ZERO {
                return Err(ConnectionRejected::AddressTooFast(rate));
            }
            rate_bucket.take(1.0, rate, rate_limits.window, at);
        }

        // A connection that exceeds the broker's rate is only delayed.
        if rate_limits.all == i32::MAX.unsigned_abs() {
            return Ok(Duration::ZERO);
        }
        Ok(self.rate_bucket.take(
            1.0,
            f64::from(rate_limits.all.max(1)),
            rate_limits.window,
            at,
        ))
    }

    /// Admits a connection to the shard with the fewest connections, the first one on a tie.
    ///
    /// # Errors
    /// A limit is reached; the connection must be closed.
    pub(crate) fn admit(
        &mut self,
        address: IpAddr,
    ) -> Result<(ShardId, ConnectionPermit), ConnectionRejected> {
        let counts = self
            .shards
            .iter()
            .map(|count| count.load(Ordering::Relaxed));
        let fewest = counts.enumerate().min_by_key(|(_, count)| *count);
        let (index, _) = fewest.expect("a server has at least one shard");
        let shard = ShardId(u16::try_from(index).expect("shards are counted in u16"));
        Ok((shard, self.admit_to(shard, address)?))
    }

    /// Admits a connection that arrived on the port of `shard`. The limits apply to all ports
    /// together, so one shard may take all allowed connections.
    ///
    /// # Errors
    /// As [`ConnectionQuotas::admit`].
    pub(crate) fn admit_to(
        &mut self,
        shard: ShardId,
        address: IpAddr,
    ) -> Result<ConnectionPermit, ConnectionRejected> {
        if self.open() >= self.connections_max {
            return Err(ConnectionRejected::Full(self.connections_max));
        }

        self.forget_stale();
        let of_address = &self.addresses.entry(address).or_default().open;
        if of_address.load(Ordering::Relaxed) >= self.per_address_max {
            return Err(ConnectionRejected::AddressFull(self.per_address_max));
        }

        let of_shard = self
            .shards
            .get(usize::from(shard.0))
            .expect("the shard exists");
        self.total.fetch_add(1, Ordering::Relaxed);
        of_shard.fetch_add(1, Ordering::Relaxed);
        of_address.fetch_add(1, Ordering::Relaxed);
        Ok(ConnectionPermit {
            total: Arc::clone(&self.total),
            shards: Arc::clone(&self.shards),
            of_address: Arc::clone(of_address),
            users: Arc::clone(&self.users),
            shard,
            owner: None,
        })
    }

    /// Returns the number of open connections.
    fn open(&self) -> usize {
        self.total.load(Ordering::Relaxed)
    }

    /// Removes the addresses without connections, if there are too many; see
    /// [`STALE_ADDRESSES_MAX`].
    fn forget_stale(&mut self) {
        if self.addresses.len() > self.open() + STALE_ADDRESSES_MAX {
            self.addresses
                .retain(|_, state| state.open.load(Ordering::Relaxed) > 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    fn quotas(shards: u16, all: usize, per_ip: usize) -> ConnectionQuotas {
        let limits = ConnectionLimits {
            connections_max: all,
            connections_per_ip_max: per_ip,
            ..ConnectionLimits::default()
        };
        ConnectionQuotas::new(shards, &limits, Arc::new(UserConnections::new(shards, all)))
    }

    #[test]
    fn assigns_connection_to_least_loaded_shard() {
        let mut connection_quotas = quotas(3, 100, 100);
        let mut taken: Vec<_> = (0..6)
            .map(|_| connection_quotas.admit(address(1)).unwrap())
            .collect();
        let shards: Vec<_> = taken.iter().map(|(shard, _)| shard.0).collect();
        assert_eq!(shards, [0, 1, 2, 0, 1, 2]);
        taken.remove(4);
        assert_eq!(connection_quotas.admit(address(1)).unwrap().0, ShardId(1));
    }

    #[test]
    fn migrated_connection_counts_on_its_new_shard() {
        let mut connection_quotas = quotas(2, 100, 100);
        let (_, mut permit) = connection_quotas.admit(address(1)).unwrap();
        assert!(permit.migrate_to(ShardId(1)));
        let (shard, _second) = connection_quotas.admit(address(1)).unwrap();
        assert_eq!(shard, ShardId(0));
        drop(permit);
        assert_eq!(connection_quotas.admit(address(1)).unwrap().0, ShardId(1));
    }

    #[test]
    fn limits_apply_across_all_ports() {
        let mut connection_quotas = quotas(2, 5, 4);
        let _own: Vec<_> = (0..3)
            .map(|_| connection_quotas.admit_to(ShardId(0), address(1)).unwrap())
            .collect();
        let (shard, _permit) = connection_quotas.admit(address(1)).unwrap();
        assert_eq!(
            shard,
            ShardId(1),
            "connections to a shard's own port count towards its load"
        );
        let per_address = connection_quotas
            .admit_to(ShardId(1), address(1))
            .unwrap_err();
        assert_eq!(per_address, ConnectionRejected::AddressFull(4));
        let _fifth = connection_quotas.admit_to(ShardId(0), address(2)).unwrap();
        let all = connection_quotas
            .admit_to(ShardId(1), address(3))
            .unwrap_err();
        assert_eq!(all, ConnectionRejected::Full(5));
        assert_eq!(
            connection_quotas.admit(address(3)).unwrap_err(),
            ConnectionRejected::Full(5)
        );
    }

    #[test]
    fn permit_is_released_when_connection_closes() {
        let mut connection_quotas = quotas(2, 2, 100);
        let first = connection_quotas.admit(address(1)).unwrap();
        let _second = connection_quotas.admit(address(2)).unwrap();
        assert_eq!(
            connection_quotas.admit(address(3)).unwrap_err(),
            ConnectionRejected::Full(2)
        );
        drop(first);
        assert!(connection_quotas.admit(address(3)).is_ok());
    }

    #[test]
    fn enforces_per_ip_limit() {
        let mut connection_quotas = quotas(2, 100, 1);
        let first = connection_quotas.admit(address(1)).unwrap();
        assert_eq!(
            connection_quotas.admit(address(1)).unwrap_err(),
            ConnectionRejected::AddressFull(1)
        );
        assert!(connection_quotas.admit(address(2)).is_ok());
        drop(first);
        assert!(connection_quotas.admit(address(1)).is_ok());
    }

    #[test]
    fn evicts_addresses_without_connections() {
        let mut connection_quotas = quotas(1, usize::MAX, 1);
        for n in 0..5_000_u32 {
            drop(
                connection_quotas
                    .admit(IpAddr::from(n.to_be_bytes()))
                    .unwrap(),
            );
        }
        assert!(connection_quotas.addresses.len() <= STALE_ADDRESSES_MAX + 2);
    }
}
