//! The limits on a listener's connections, in total and from one address.
//!
//! The accept loop calls [`ConnectionTable::admit`], which gives each connection a
//! [`ConnectionPermit`]. A connection is *assigned* to a user while it serves that user's request,
//! stream or session. Otherwise it is *idle*, or *signing in* while it waits for its credentials to
//! be checked.
//!
//! - A new connection at a limit evicts an unassigned one of the address that has the most. It never
//!   evicts an assigned one, because nobody knows yet whose it is.
//! - Assigned connections leave a sixteenth of each limit free, so that there is room to sign in.
//!   Beyond that, an assignment evicts the oldest connection of a user who has more. If there is no
//!   such user, only an administrator's assignment succeeds.
//! - Until its first assignment, a connection also counts in the `unauthenticated` pool.
//!
//! Independently of that, the socket has an idle timeout for periods without traffic, which
//! [`ConnectionPermit::mark_active`] and [`ConnectionPermit::keep_open`] override.

mod eviction;
mod table;
mod unauthenticated;

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;

pub(crate) use self::eviction::Eviction;
use self::table::{ConnectionId, State, Table};
use self::unauthenticated::{Charge, POOL};
use crate::{Caller, GaugeGuard, ServiceError, lock};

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
    table: Arc<Mutex<Table>>,
    open: Gauge,
    /// Each connection holds a receiver of this channel, on which nothing is sent.
    alive: watch::Sender<()>,
}

/// A connection's place in a [`ConnectionTable`], which is free once all clones are dropped. It is
/// an extension of every HTTP request.
#[derive(Debug, Clone)]
pub struct ConnectionPermit(Arc<CountedConnection>);

#[derive(Debug)]
struct CountedConnection {
    table: Arc<Mutex<Table>>,
    id: ConnectionId,
    /// The connection's address in the table.
    address: Mutex<IpAddr>,
    /// The connection's part of the unauthenticated pool, or `None` once it has been assigned.
    unauthenticated: Mutex<Option<Charge>>,
    eviction: Arc<Eviction>,
    /// Set by [`ConnectionPermit::mark_active`], and cleared when the idle timer fires.
    is_active: AtomicBool,
    is_kept_open: AtomicBool,
    _open: GaugeGuard,
    _alive: watch::Receiver<()>,
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        lock(&self.table).remove(self.id);
    }
}

impl ConnectionTable {
    /// Creates a table with limits in total and for each [`limit_key`]. `open` counts the
    /// connections.
    #[must_use]
    pub fn new(total_max: usize, per_address_max: usize, open: Gauge) -> Self {
        Self {
            table: Arc::new(Mutex::new(Table::new(total_max, per_address_max))),
            open,
            alive: watch::Sender::new(()),
        }
    }

    /// Adds a connection, which starts idle. At a limit it evicts an unassigned connection, or
    /// returns `None` if there is none.
    pub fn admit(&mut self, client: IpAddr) -> Option<ConnectionPermit> {
        let address = limit_key(client);
        let eviction = Arc::<Eviction>::default();
        let id = lock(&self.table).admit(address, Arc::clone(&eviction))?;
        let charge = Charge::new(&POOL, address, Arc::clone(&eviction));

        Some(ConnectionPermit(Arc::new(CountedConnection {
            table: Arc::clone(&self.table),
            id,
            address: Mutex::new(address),
            unauthenticated: Mutex::new(Some(charge)),
            eviction,
            is_active: AtomicBool::new(false),
            is_kept_open: AtomicBool::new(false),
            _open: GaugeGuard::new(&self.open),
            _alive: self.alive.subscribe(),
        })))
    }

    /// Completes when the permits of all connections have been dropped.
    pub(crate) async fn all_closed(&self) {
        self.alive.closed().await;
    }
}

impl ConnectionPermit {
    /// Runs the `work` of serving the connection. The memory that `work` reserves counts as this
    /// connection's buffers, so the connection can be evicted to free that memory.
    ///
    /// An eviction makes the connection's socket fail. If the client has not authenticated, `work`
    /// is also dropped at once. Otherwise it runs on, to end its session in order.
    pub async fn serve(&self, work: impl Future<Output = ()>) {
        let dropped = async {
            self.evicted().await;
            if self.has_authenticated() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = Arc::clone(&self.0.eviction).scope(work) => {}
            () = dropped => {}
        }
    }

    /// Counts a proxy's connection against the limit of the client that it now serves.
    ///
    /// # Errors
    /// Fails if that client has no idle connection to evict. The caller must then close this one.
    pub fn set_client(&self, client: IpAddr) -> io::Result<()> {
        let new = limit_key(client);
        let old = std::mem::replace(&mut *lock(&self.0.address), new);
        if old == new {
            return Ok(());
        }

        if let Some(charge) = &mut *lock(&self.0.unauthenticated) {
            charge.set_address(new);
        }
        let moved = lock(&self.0.table).set_address(self.0.id, new);
        moved.ok_or_else(|| io::Error::other("the client is at its connection limit"))
    }

    /// Records that a client that has not authenticated has sent all of its credentials, and waits
    /// for the verdict. New connections from its own address then do not evict it.
    pub fn set_signing_in(&self) {
        if !self.has_authenticated() {
            lock(&self.0.table).set_state(self.0.id, State::SigningIn);
        }
    }

    /// Records that the connection does nothing for its client any more.
    pub fn set_idle(&self) {
        lock(&self.0.table).set_state(self.0.id, State::Idle);
    }

    /// Counts the connection as the caller's until it is idle again.
    ///
    /// # Errors
    /// Fails with status 503 if the listener is full, and no user has more connections.
    pub fn assign(&self, caller: &Caller) -> Result<(), ServiceError> {
        self.assign_to(&caller.principal())
    }

    /// Counts the connection as that of a [`Caller::principal`]. Fails like [`Self::assign`].
    pub fn assign_to(&self, principal: &str) -> Result<(), ServiceError> {
        let state = State::Assigned(principal.into());
        let assigned = lock(&self.0.table).set_state(self.0.id, state);
        assigned.ok_or(ServiceError::Busy("connections for one user"))?;

        *lock(&self.0.unauthenticated) = None;
        Ok(())
    }

    pub(crate) fn is_assigned(&self) -> bool {
        lock(&self.0.table).is_assigned(self.0.id)
    }

    fn has_authenticated(&self) -> bool {
        lock(&self.0.unauthenticated).is_none()
    }

    /// Charges bytes from the socket to the unauthenticated pool, until the client has
    /// authenticated.
    pub(crate) fn add_received(&self, bytes: usize) {
        if let Some(charge) = &mut *lock(&self.0.unauthenticated) {
            charge.add_received(bytes);
        }
    }

    pub(crate) fn eviction(&self) -> &Eviction {
        &self.0.eviction
    }

    /// Completes when the connection has been evicted. A listener that does not use this crate's
    /// server must then close the socket.
    pub async fn evicted(&self) {
        self.0.eviction.wait().await;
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
    use crate::Administrator;

    fn is_evicted(permit: &ConnectionPermit) -> bool {
        permit.eviction().is_set()
    }

    /// Opens a connection from a host, and signs in.
    fn connect(table: &mut ConnectionTable, host: u8, user: &str) -> Option<ConnectionPermit> {
        let permit = table.admit([10, 0, 0, host].into())?;
        permit.assign_to(user).ok()?;
        Some(permit)
    }

    #[test]
    fn limits_ipv6_clients_by_prefix() {
        let key = |address: &str| limit_key(address.parse().unwrap()).to_string();
        assert_eq!(key("2001:db8:0:1:ffff::7"), "2001:db8:0:1::");
        assert_eq!(key("::ffff:10.0.0.1"), "10.0.0.1");
    }

    #[test]
    fn connection_is_open_until_the_last_clone_of_its_permit_is_dropped() {
        let mut table = ConnectionTable::new(16, 16, Gauge::default());
        let permit = connect(&mut table, 1, "user").unwrap();
        let clone = permit.clone();

        drop(permit);
        assert!(table.all_closed().now_or_never().is_none());
        drop(clone);
        assert!(table.all_closed().now_or_never().is_some());
    }

    #[test]
    fn newcomer_evicts_the_oldest_connection_of_the_largest_user() {
        // The first listener is at its limit for the address, and the second at its total.
        for (total_max, per_address_max, newcomer_host) in [(100, 16, 1), (16, 100, 2)] {
            let mut table = ConnectionTable::new(total_max, per_address_max, Gauge::default());
            let small = connect(&mut table, 1, "small").unwrap();
            let greedy = Vec::from_iter(std::iter::from_fn(|| connect(&mut table, 1, "greedy")));
            assert_eq!(greedy.len(), 14);

            let _newcomer = connect(&mut table, newcomer_host, "newcomer").unwrap();
            assert!(is_evicted(&greedy[0]));
            assert!(!greedy[1..].iter().chain([&small]).any(is_evicted));
            assert!(connect(&mut table, 1, "greedy").is_none());
        }
    }

    #[test]
    fn only_an_administrator_joins_a_listener_full_of_small_users() {
        let mut table = ConnectionTable::new(16, 16, Gauge::default());
        let users = (0..20).filter_map(|user| connect(&mut table, 1, &user.to_string()));
        let users = Vec::from_iter(users);
        assert_eq!(users.len(), 15);

        let _administrator = Administrator::new("full listener");
        assert!(connect(&mut table, 1, "full listener").is_some());
        assert!(!users.iter().any(is_evicted));
    }

    #[test]
    fn clients_of_a_proxy_have_their_own_limits() {
        let mut table = ConnectionTable::new(8, 2, Gauge::default());
        let open = [2, 2, 2, 3].map(|client| {
            let permit = table.admit([10, 0, 0, 1].into()).unwrap();
            permit.set_client([10, 0, 0, client].into()).ok()?;
            permit.set_signing_in();
            Some(permit)
        });
        assert_eq!(
            open.map(|permit| permit.is_some()),
            [true, true, false, true]
        );
    }

    #[test]
    fn evicts_the_longest_idle_connection_of_the_largest_address() {
        let mut table = ConnectionTable::new(4, 3, Gauge::default());
        let mut admit = |host: u8| table.admit([10, 0, 0, host].into());
        let open = [1, 2, 2, 2].map(|host| admit(host).unwrap());
        let evicted = || open.each_ref().map(is_evicted);
        open[1].assign_to("user").unwrap();

        let _of_same_address = admit(2).unwrap();
        assert_eq!(evicted(), [false, false, true, false]);
        let _of_new_address = admit(3).unwrap();
        assert_eq!(evicted(), [false, false, true, true]);
    }

    #[test]
    fn sign_ins_of_other_addresses_make_room() {
        let mut table = ConnectionTable::new(4, 2, Gauge::default());
        let guessers = [1, 1, 2, 2].map(|host| table.admit([10, 0, 0, host].into()).unwrap());
        for guesser in &guessers {
            guesser.set_signing_in();
        }
        assert!(table.admit([10, 0, 0, 1].into()).is_none());
        assert!(connect(&mut table, 3, "user").is_some());
    }
}
