//! The handle with which a test controls the simulated network: partitions, delays and host names.
//!
//! A partition only records a blocked direction. The network *holds* the segments and connection
//! attempts that come due in that direction, and healing schedules them again.

use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::{Conn, NO_PROCESS, NetEvent, Route};
use crate::sim::machine::MachineId;
use crate::sim::simulation::Process;
use crate::sim::world::{Event, Shared, World};

/// A participant in the network, used to define partitions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Party {
    /// All client tasks.
    Clients,
    /// One simulated process.
    Process(Process),
    /// All processes on one machine, including those that start later.
    Machine(MachineId),
}

/// A handle for controlling the network; see `Simulation::network`.
#[derive(Clone)]
pub struct Network {
    shared: Arc<Shared>,
}

impl Network {
    pub(crate) fn new(shared: Arc<Shared>) -> Network {
        Network { shared }
    }

    /// Blocks delivery from `from` to `to`, and new connections between them, until healed. Data
    /// sent meanwhile is delayed, as with TCP retransmission, and neither side is notified.
    pub fn split(&self, from: Party, to: Party) {
        self.shared
            .world(|world| world.net.splits.insert(Route { from, to }));
    }

    /// Blocks the connections that `client` has opened or opens to `server` until healed, like a
    /// firewall rule that drops packets to the server's ports. Connections in the opposite
    /// direction keep working.
    pub fn block_connections(&self, client: Party, server: MachineId) {
        let pair = Route::new(client, Party::Machine(server));
        self.shared.world(|world| world.net.firewall.insert(pair));
    }

    /// Blocks both directions.
    pub fn partition(&self, a: Party, b: Party) {
        self.split(a, b);
        self.split(b, a);
    }

    /// Removes all partitions between `a` and `b`, and delivers the held data.
    pub fn heal(&self, a: Party, b: Party) {
        self.shared.world(|world| {
            for pair in [Route::new(a, b), Route::new(b, a)] {
                world.net.splits.remove(&pair);
                world.net.firewall.remove(&pair);
            }
            world.net_healed();
        });
    }

    /// Removes all partitions, and delivers the held data.
    pub fn heal_all(&self) {
        self.shared.world(|world| {
            world.net.splits.clear();
            world.net.firewall.clear();
            world.net_healed();
        });
    }

    /// Resets the established connections between `a` and `b` at both ends. Data in flight is lost.
    pub fn reset_connections(&self, a: Party, b: Party) {
        self.shared.world(|world| world.net_reset_between(a, b));
    }

    /// Sets the delivery delays from one machine, or the clients, to another. `None` restores the
    /// general range.
    ///
    /// # Panics
    /// If a party is a process, or the range is empty.
    pub fn link_delay(&self, from: Party, to: Party, delay: Option<Range<Duration>>) {
        let is_process = |party| matches!(party, Party::Process(_));
        assert!(
            !is_process(from) && !is_process(to),
            "links connect machines"
        );
        self.shared.world(|world| match delay {
            Some(delay) => world
                .net
                .link_delay_us
                .insert(Route { from, to }, micros(delay)),
            None => world.net.link_delay_us.remove(&Route { from, to }),
        });
    }

    /// Makes a host name resolve to `ip`.
    pub fn set_host(&self, name: &str, ip: IpAddr) {
        self.shared
            .world(|world| world.net.hosts.insert(name.to_owned(), ip));
    }

    /// Sets the time that every name lookup takes.
    pub fn lookup_delay(&self, delay: Duration) {
        self.shared.world(|world| world.net.lookup_delay = delay);
    }

    /// Sets the range of delivery delays for TCP segments. A few segments take up to 20 ms longer.
    pub fn delay(&self, least: Duration, most: Duration) {
        self.shared
            .world(|world| world.net.delay_us = micros(least..most));
    }

    /// Keeps all later segments within their range of delays, as on a network without packet loss.
    pub fn disable_delay_tail(&self) {
        self.shared.world(|world| world.net.has_delay_tail = false);
    }

    /// Sets the source address of later client connections. The default is 127.0.0.1.
    pub fn client_ip(&self, ip: IpAddr) {
        self.shared.world(|world| world.net.client_ip = ip);
    }
}

/// Converts a range of delays to microseconds.
fn micros(range: Range<Duration>) -> Range<u64> {
    assert!(!range.is_empty(), "the delay range must not be empty");
    let micros = |delay: Duration| u64::try_from(delay.as_micros()).expect("a delay");
    micros(range.start)..micros(range.end).max(1)
}

impl World {
    /// Resets the established connections between `a` and `b` at both ends. See
    /// [`Network::reset_connections`].
    fn net_reset_between(&mut self, a: Party, b: Party) {
        let connects = |state: &Conn, from, to| {
            let [client, server] = &state.ends;
            let is_established = server.process != NO_PROCESS;
            is_established && client.parties().contains(&from) && server.parties().contains(&to)
        };

        let mut wakers = Vec::new();
        for state in self.net.conns.values_mut() {
            if connects(state, a, b) || connects(state, b, a) {
                for end in &mut state.ends {
                    // Chance decides whether the bytes that have already arrived stay readable.
                    end.abort(self.rng.net.coin());
                    wakers.extend(end.take_wakers());
                }
            }
        }

        for waker in wakers {
            self.wake(waker);
        }
    }

    /// Reschedules all held connection attempts and deliveries. Any that a partition still blocks
    /// are held again.
    fn net_healed(&mut self) {
        for conn in std::mem::take(&mut self.net.held_openings) {
            self.net_send_opening(conn);
        }
        self.net_retry_unreachable();

        let mut due = Vec::new();
        for (conn, state) in &mut self.net.conns {
            for (from, end) in state.ends.iter_mut().enumerate() {
                let held = std::mem::take(&mut end.held);
                due.extend((0..held).map(|_| NetEvent::Deliver { conn: *conn, from }));
            }
        }

        for event in due {
            // Events at the same instant keep their order.
            self.after(Duration::from_micros(1), Event::Net(event));
        }
    }
}
