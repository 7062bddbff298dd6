//! The limits on a listener's connections. At a limit, idle connections make room for new ones.
//!
//! The accept loop calls [`ConnectionTable::admit`], which gives each connection a
//! [`ConnectionPermit`], and keeps a weak reference to it under the client's address. Closing a
//! connection does not lock the table: the dead references are swept when the table seems full or
//! has collected too many.
//!
//! A connection is *busy* while it serves a request or a stream, and otherwise *idle*. Only idle
//! connections are evicted. Independently of that, the socket has an idle timeout for periods
//! without traffic, which [`ConnectionPermit::mark_active`] and [`ConnectionPermit::keep_open`]
//! override.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::{Caller, Quota, QuotaPermit, ServiceError, lock};

/// The number of closed connections that a table may remember, beyond one for each open connection.
/// A weak reference keeps its allocation, and with it a page of the heap.
const CLOSED_ALLOWANCE: usize = 16;

/// Returns the address by which a client is limited. For IPv6 that is its /64 prefix, all of which
/// one host can use.
#[must_use]
pub fn limit_key(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// The open connections of one listener.
#[derive(Debug)]
pub struct ConnectionTable {
    addresses: Arc<Mutex<Addresses>>,
    open: Gauge,
    /// The number of busy connections of each user. Only the limit per user applies, so the total
    /// is unlimited.
    by_user: Arc<Quota<String>>,
}

/// The connections of a [`ConnectionTable`], by [`limit_key`].
#[derive(Debug)]
struct Addresses {
    total_max: usize,
    per_address_max: usize,
    /// The open connections, and the connections that have closed since the last `forget_closed`.
    by_address: HashMap<IpAddr, Vec<Weak<CountedConnection>>>,
    /// The sum of the lengths in `by_address`.
    total: usize,
}

/// A connection's place in a [`ConnectionTable`], which is free once all clones are dropped. It is
/// an extension of every HTTP request.
#[derive(Debug, Clone)]
pub struct ConnectionPermit(Arc<CountedConnection>);

#[derive(Debug)]
struct CountedConnection {
    addresses: Arc<Mutex<Addresses>>,
    /// The connection's key in `addresses`.
    address: Mutex<IpAddr>,
    open: Gauge,
    /// Set by [`ConnectionPermit::mark_active`], and cleared when the idle timer fires.
    is_active: AtomicBool,
    is_kept_open: AtomicBool,
    /// Since when the connection has had nothing to do, or `None` while it is busy.
    idle_since: Mutex<Option<Instant>>,
    evicted: Notify,
    by_user: Arc<Quota<String>>,
    /// The connection's place in its user's share of `by_user`, while it is busy.
    user: Mutex<Option<QuotaPermit<String>>>,
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        self.open.dec();
    }
}

impl ConnectionTable {
    /// Creates a table with limits in total and for each [`limit_key`]. `open` counts the
    /// connections. One user can keep three quarters of an address's connections busy, which leaves
    /// room for others behind the same proxy.
    #[must_use]
    pub fn new(total_max: usize, per_address_max: usize, open: Gauge) -> Self {
        let addresses = Addresses {
            total_max,
            per_address_max,
            by_address: HashMap::new(),
            total: 0,
        };
        Self {
            addresses: Arc::new(addresses.into()),
            open,
            by_user: Arc::new(Quota::new(usize::MAX, per_address_max / 4 * 3)),
        }
    }

    /// Adds a connection, which starts idle. At a limit it evicts an idle connection, or returns
    /// `None` if all are busy.
    pub fn admit(&mut self, client: IpAddr) -> Option<ConnectionPermit> {
        let address = limit_key(client);
        self.open.inc();
        let connection = Arc::new(CountedConnection {
            addresses: Arc::clone(&self.addresses),
            address: address.into(),
            open: self.open.clone(),
            is_active: AtomicBool::new(false),
            is_kept_open: AtomicBool::new(false),
            idle_since: Mutex::new(Some(Instant::now())),
            evicted: Notify::new(),
            by_user: Arc::clone(&self.by_user),
            user: Mutex::default(),
        });
        lock(&self.addresses).insert(address, &connection)?;
        Some(ConnectionPermit(connection))
    }
}

impl Addresses {
    /// Adds a connection, and evicts an idle one at a limit. Returns `None` if there is no room.
    fn insert(&mut self, address: IpAddr, connection: &Arc<CountedConnection>) -> Option<()> {
        // Sweep the closed connections before evicting an open one, and when they have piled up.
        let open = usize::try_from(connection.open.get()).unwrap_or(0);
        if self.is_full_for(address) || self.total >= 2 * open + CLOSED_ALLOWANCE {
            self.forget_closed();
        }

        // An address at its own limit may evict only its own connections.
        if self.is_full_for(address) {
            let is_at_address_limit = self.count(address) >= self.per_address_max;
            self.evict(is_at_address_limit.then_some(address))?;
        }

        self.by_address
            .entry(address)
            .or_default()
            .push(Arc::downgrade(connection));
        self.total += 1;
        Some(())
    }

    /// Removes a connection. Returns `None` if it has already been evicted.
    fn remove(&mut self, address: IpAddr, connection: &Arc<CountedConnection>) -> Option<()> {
        let all = self.by_address.get_mut(&address)?;
        let index = all
            .iter()
            .rposition(|other| other.as_ptr() == Arc::as_ptr(connection))?;
        all.swap_remove(index);
        if all.is_empty() {
            self.by_address.remove(&address);
        }
        self.total -= 1;
        Some(())
    }

    fn count(&self, address: IpAddr) -> usize {
        self.by_address.get(&address).map_or(0, Vec::len)
    }

    fn is_full_for(&self, address: IpAddr) -> bool {
        self.total >= self.total_max || self.count(address) >= self.per_address_max
    }

    fn forget_closed(&mut self) {
        self.by_address.retain(|_, connections| {
            connections.retain(|connection| connection.strong_count() > 0);
            !connections.is_empty()
        });
        self.total = self.by_address.values().map(Vec::len).sum();
    }

    /// Evicts the longest-idle connection of the address `only`. Without `only`, it considers every
    /// address that has an idle connection, and chooses the address with the most connections.
    /// Returns `None` if there is no idle connection to evict.
    fn evict(&mut self, only: Option<IpAddr>) -> Option<()> {
        // Find each eligible address's longest-idle connection.
        let eligible = self
            .by_address
            .iter_mut()
            .filter(|(address, _)| only.is_none_or(|only| only == **address));
        let candidates = eligible.filter_map(|(_, all)| {
            let idle = all.iter().enumerate().filter_map(|(index, connection)| {
                let since = *lock(&connection.upgrade()?.idle_since);
                Some((since?, index))
            });
            let (since, index) = idle.min()?;
            Some((all, since, index))
        });

        // Choose the address with the most connections. Among equals, take the longest-idle
        // connection.
        let (all, _, index) =
            candidates.max_by_key(|(all, since, _)| (all.len(), std::cmp::Reverse(*since)))?;
        if let Some(connection) = all.remove(index).upgrade() {
            connection.evicted.notify_one();
        }
        self.total -= 1;
        Some(())
    }
}

impl ConnectionPermit {
    /// Counts a proxy's connection against the limit of the client that it now serves.
    ///
    /// # Errors
    /// Fails if all of that client's connections are busy. The caller must then close this one.
    pub fn set_client(&self, client: IpAddr) -> io::Result<()> {
        let new = limit_key(client);
        let old = std::mem::replace(&mut *lock(&self.0.address), new);
        if old == new {
            return Ok(());
        }

        let mut addresses = lock(&self.0.addresses);
        let moved = addresses
            .remove(old, &self.0)
            .and_then(|()| addresses.insert(new, &self.0));
        moved.ok_or_else(|| io::Error::other("the client is at its connection limit"))
    }

    /// Records whether the connection is doing something for its client. A busy connection is not
    /// evicted.
    pub fn set_busy(&self, is_busy: bool) {
        if is_busy {
            *lock(&self.0.idle_since) = None;
        } else {
            *lock(&self.0.idle_since) = Some(Instant::now());
            *lock(&self.0.user) = None;
        }
    }

    /// Counts the connection in the caller's share until it is idle again. An anonymous caller has
    /// only the limit of its address.
    ///
    /// # Errors
    /// Fails with status 503 if the caller's share is in use.
    pub fn assign(&self, caller: &Caller) -> Result<(), ServiceError> {
        match caller.login.authorization {
            Some(_) => self.assign_to(caller.principal()),
            None => Ok(()),
        }
    }

    /// Counts the connection in the share of a [`Caller::principal`]. Fails like [`Self::assign`].
    pub fn assign_to(&self, principal: String) -> Result<(), ServiceError> {
        let mut user = lock(&self.0.user);

        // Release the previous place first, so that the connection is not counted twice.
        *user = None;
        let permit = self.0.by_user.try_acquire(principal);
        *user = Some(permit.ok_or(ServiceError::Busy("connections for one user"))?);
        Ok(())
    }

    /// Completes when the connection has been evicted. Its task must then close it.
    pub async fn evicted(&self) {
        self.0.evicted.notified().await;
    }

    /// Postpones the idle timeout once, for a response that is still being computed and has nothing
    /// to send.
    pub fn mark_active(&self) {
        self.0.is_active.store(true, Ordering::Relaxed);
    }

    /// Turns the idle timeout off, for a protocol whose clients may stay silent.
    pub fn keep_open(&self) {
        self.0.is_kept_open.store(true, Ordering::Relaxed);
    }

    /// Returns whether the idle timeout should be postponed, and clears the flag that
    /// [`Self::mark_active`] has set.
    pub(crate) fn take_active(&self) -> bool {
        self.0.is_active.swap(false, Ordering::Relaxed)
            || self.0.is_kept_open.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn limits_ipv6_clients_by_prefix() {
        let key = |address: &str| limit_key(address.parse().unwrap()).to_string();
        assert_eq!(key("2001:db8:0:1:ffff::7"), "2001:db8:0:1::");
        assert_eq!(key("::ffff:10.0.0.1"), "10.0.0.1");
    }

    #[test]
    fn forgets_closed_connections_below_the_limits() {
        let mut table = ConnectionTable::new(1000, 1000, Gauge::default());
        for host in 0..=u8::MAX {
            drop(table.admit([10, 0, 0, host].into()).unwrap());
            assert!(lock(&table.addresses).total <= 2 + CLOSED_ALLOWANCE);
        }
    }

    #[test]
    fn one_user_cannot_keep_all_connections_of_an_address_busy() {
        let mut table = ConnectionTable::new(8, 4, Gauge::default());
        let open = [(); 4].map(|()| table.admit([10, 0, 0, 1].into()).unwrap());
        let assign = |index: usize, user: &str| open[index].assign_to(user.to_owned()).is_ok();
        assert_eq!(
            [0, 1, 2, 3].map(|it| assign(it, "greedy")),
            [true, true, true, false]
        );
        assert!(assign(3, "other"));
        open[0].set_busy(false);
        assert!(assign(3, "greedy"));
    }

    #[test]
    fn clients_of_a_proxy_have_their_own_limits() {
        let mut table = ConnectionTable::new(8, 2, Gauge::default());
        let open = [2, 2, 2, 3].map(|client| {
            let permit = table.admit([10, 0, 0, 1].into()).unwrap();
            permit.set_busy(true);
            permit
                .set_client([10, 0, 0, client].into())
                .map(|()| permit)
        });
        assert_eq!(open.map(|it| it.is_ok()), [true, true, false, true]);
    }

    #[test]
    fn evicts_the_longest_idle_connection_of_the_largest_address() {
        let mut table = ConnectionTable::new(4, 3, Gauge::default());
        let mut admit = |host: u8| table.admit([10, 0, 0, host].into());
        let open = [1, 2, 2, 2].map(|host| admit(host).unwrap());
        let evicted = || {
            open.each_ref()
                .map(|it| it.evicted().now_or_never().is_some())
        };
        open[1].set_busy(true);
        let of_same_address = admit(2).unwrap();
        assert_eq!(evicted(), [false, false, true, false]);
        let of_new_address = admit(3).unwrap();
        assert_eq!(evicted(), [false, false, false, true]);
        for permit in [&open[0], &of_same_address, &of_new_address] {
            permit.set_busy(true);
        }
        assert!(admit(4).is_none());
        drop(of_new_address);
        assert!(admit(4).is_some());
    }
}
