//! The open connections of one *shard* (server thread). The shard uses this registry to close idle
//! connections, to make room for other users and nodes, and to drain at shutdown.
//!
//! The registry holds each connection's [`ConnectionControl`]. It never touches a socket: it sends
//! a command, and the connection's own task acts on that command and finally removes its entry.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tailwater_fair_share::Priority;
use tailwater_shards::sync::Notify;
use tailwater_shards::{Counter, count, now, sleep, timeout};

use crate::constants::{
    IDLE_SWEEP_INTERVAL_MAX, IDLE_SWEEP_INTERVAL_MIN, PEER_CONNECTIONS_MAX, PEER_IDLE_MIN,
};
use crate::net::connection::{ConnectionCommand, ConnectionControl};

/// The shard's open connections.
#[derive(Default)]
pub(crate) struct ConnectionRegistry {
    next_id: Cell<u64>,
    /// The connections by ID, which is their order of arrival.
    open: RefCell<BTreeMap<u64, Rc<ConnectionControl>>>,
    draining: Cell<bool>,
    /// Notified when the last connection has closed.
    emptied: Notify,
}

/// A connection's registry entry, removed on drop.
pub(crate) struct Registered {
    registry: Rc<ConnectionRegistry>,
    id: u64,
    control: Rc<ConnectionControl>,
}

impl Registered {
    pub(crate) fn control(&self) -> Rc<ConnectionControl> {
        Rc::clone(&self.control)
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        let mut open = self.registry.open.borrow_mut();
        open.remove(&self.id);
        if open.is_empty() {
            self.registry.emptied.notify_all();
        }
    }
}

impl ConnectionRegistry {
    /// Registers a new connection.
    pub(crate) fn register(self: &Rc<Self>, peer: Option<SocketAddr>) -> Registered {
        self.insert(ConnectionControl::new(peer))
    }

    /// Registers a connection. During a drain it receives the drain command immediately.
    pub(crate) fn insert(self: &Rc<Self>, control: ConnectionControl) -> Registered {
        let id = self.next_id.replace(self.next_id.get() + 1);
        let control = Rc::new(control);
        if self.draining.get() {
            control.send_command(ConnectionCommand::Drain);
        }
        self.open.borrow_mut().insert(id, Rc::clone(&control));
        Registered {
            registry: Rc::clone(self),
            id,
            control,
        }
    }

    /// Returns the number of open connections.
    pub(crate) fn len(&self) -> usize {
        self.open.borrow().len()
    }

    /// Calls `visit` on every open connection. The function may send commands, but must not
    /// register or remove connections.
    pub(crate) fn each(&self, visit: impl FnMut(&Rc<ConnectionControl>)) {
        self.open.borrow().values().for_each(visit);
    }

    /// Closes connections that have been idle for `idle_max`. Sweeps every quarter of that time,
    /// within fixed limits. Never returns.
    pub(crate) async fn close_idle(self: Rc<Self>, idle_max: Duration) {
        let interval = (idle_max / 4).clamp(IDLE_SWEEP_INTERVAL_MIN, IDLE_SWEEP_INTERVAL_MAX);
        loop {
            sleep(interval).await;
            let at = now();
            for control in self.open.borrow().values() {
                if control.idle_for(at).is_some_and(|idle| idle >= idle_max) {
                    count(Counter::ClosedIdle);
                    control.send_command(ConnectionCommand::Close);
                }
            }
        }
    }

    /// Closes the connection of the ordinary user `principal` that has been idle for longest, or
    /// its newest connection if all have requests in flight.
    pub(crate) fn close_longest_idle_of(&self, principal: &str) {
        let at = now();
        let open = self.open.borrow();
        let candidates = open.values().filter(|control| {
            let is_of_user = control.usage.owner().is_some_and(|owner| {
                &*owner.principal == principal && owner.priority == Priority::Normal
            });
            is_of_user && control.command() != ConnectionCommand::Close
        });
        if let Some(control) = candidates.max_by_key(|control| control.idle_for(at)) {
            control.send_command(ConnectionCommand::Close);
        }
    }

    /// Lets connections finish their in-flight requests for at most `within`, then closes them all.
    pub(crate) async fn drain(&self, within: Duration) {
        self.draining.set(true);
        self.broadcast(ConnectionCommand::Drain);
        if timeout(within, self.until_empty()).await.is_err() {
            tracing::info!(
                connections = self.len(),
                "drain timed out; closing connections with requests in flight"
            );
            self.close_all().await;
        }
    }

    /// Closes all connections without waiting for their requests.
    pub(crate) async fn close_all(&self) {
        self.draining.set(true);
        self.broadcast(ConnectionCommand::Close);
        self.until_empty().await;
    }

    /// Returns whether the listener for other nodes (*peers*) may take another connection.
    ///
    /// At a limit, this function makes room by closing the oldest unauthenticated connection, or
    /// else the longest idle connection. An attacker's connections, or the dead connections of a
    /// vanished node, therefore cannot lock a node out.
    pub(crate) fn make_room_for_peer(&self, unauthenticated_max: usize) -> bool {
        // With so few connections, neither limit can have been reached.
        if self.len() < unauthenticated_max {
            return true;
        }

        // Connections that have already been told to close do not count.
        let at = now();
        let open = self.open.borrow();
        let served = || {
            open.values()
                .filter(|control| control.command() == ConnectionCommand::Serve)
        };
        let unauthenticated = || served().filter(|control| control.auth_deadline.get().is_some());
        if served().count() < PEER_CONNECTIONS_MAX
            && unauthenticated().count() < unauthenticated_max
        {
            return true;
        }

        let longest_idle = || {
            let idle = served().filter(|control| control.idle_for(at) >= Some(PEER_IDLE_MIN));
            idle.max_by_key(|control| control.idle_for(at))
        };
        let Some(evicted) = unauthenticated().next().or_else(longest_idle) else {
            return false;
        };
        evicted.send_command(ConnectionCommand::Close);
        true
    }

    async fn until_empty(&self) {
        loop {
            let emptied = self.emptied.notified();
            if self.len() == 0 {
                return;
            }
            emptied.await;
        }
    }

    fn broadcast(&self, command: ConnectionCommand) {
        for control in self.open.borrow().values() {
            control.send_command(command);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use tailwater_shards::sim::Simulation;
    use tailwater_shards::spawn;

    use super::*;
    use crate::constants::peer_unauthenticated_per_shard;

    /// Simulates a connection that closes on the command `ends_at` or a more severe one.
    fn connection(
        registry: &Rc<ConnectionRegistry>,
        ends_at: ConnectionCommand,
    ) -> Rc<ConnectionControl> {
        let registered = registry.register(None);
        let control = registered.control();
        spawn("connection", async move {
            let control = registered.control();
            poll_fn(|cx| {
                control.register(cx);
                if control.command() >= ends_at {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            })
            .await;
        })
        .detach();
        control
    }

    #[test]
    fn idle_connections_are_closed_and_busy_ones_are_not() {
        Simulation::new(1).run(async {
            let registry = Rc::<ConnectionRegistry>::default();
            let idle_max = Duration::from_secs(600);
            let _sweeps = spawn("sweep", Rc::clone(&registry).close_idle(idle_max));
            let _idle = connection(&registry, ConnectionCommand::Close);
            let active = connection(&registry, ConnectionCommand::Close);
            let parked = connection(&registry, ConnectionCommand::Close);
            parked.set_busy(true);
            sleep(Duration::from_secs(500)).await;
            active.record_received(0);
            assert_eq!(registry.len(), 3);
            sleep(Duration::from_secs(500)).await;
            assert_eq!(registry.len(), 2);
            sleep(Duration::from_secs(300)).await;
            assert_eq!(registry.len(), 1, "only the parked one is left");
        });
    }

    #[test]
    fn new_peer_replaces_only_unauthenticated_or_long_idle_connections() {
        Simulation::new(3).run(async {
            let registry = Rc::<ConnectionRegistry>::default();
            let open = |count| {
                (0..count)
                    .map(|_| registry.register(None))
                    .collect::<Vec<_>>()
            };
            let is_closed =
                |registered: &Registered| registered.control.command() == ConnectionCommand::Close;
            let node = registry.register(None);
            let unauthenticated_max = peer_unauthenticated_per_shard(16);
            let strangers = open(unauthenticated_max);
            for stranger in &strangers {
                stranger.control.auth_deadline.set(Some(now()));
            }
            assert!(registry.make_room_for_peer(unauthenticated_max));
            assert!(is_closed(&strangers[0]) && !is_closed(&strangers[1]) && !is_closed(&node));
            drop(strangers);

            sleep(PEER_IDLE_MIN / 2).await;
            let _nodes = open(PEER_CONNECTIONS_MAX - 1);
            assert!(!registry.make_room_for_peer(unauthenticated_max));
            sleep(PEER_IDLE_MIN / 2).await;
            assert!(registry.make_room_for_peer(unauthenticated_max) && is_closed(&node));
        });
    }

    #[test]
    fn drain_ends_with_last_connection_or_timeout() {
        Simulation::new(2).run(async {
            let registry = Rc::<ConnectionRegistry>::default();
            let within = Duration::from_millis(300);
            let start = now();
            let _obedient = connection(&registry, ConnectionCommand::Drain);
            registry.drain(within).await;
            assert_eq!(registry.len(), 0);
            assert!(start.elapsed() < within);

            let registry = Rc::<ConnectionRegistry>::default();
            let start = now();
            let _stubborn = connection(&registry, ConnectionCommand::Close);
            registry.drain(within).await;
            assert_eq!(registry.len(), 0);
            let took = start.elapsed();
            assert!(took >= within && took < within * 2, "{took:?}");
            // A connection that registers during a drain is drained immediately.
            assert_eq!(
                connection(&registry, ConnectionCommand::Drain).command(),
                ConnectionCommand::Drain
            );
        });
    }
}
