//! Network partitions and other network settings.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::NetEvent;
use crate::sim::simulation::Process;
use crate::sim::world::{Event, Shared, World};

/// A participant in the network, used to define partitions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Party {
    /// All client tasks.
    Clients,
    /// One simulated process.
    Process(Process),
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

    /// Blocks delivery from `from` to `to`, and new connections between them, until healed. Data sent meanwhile is
    /// delayed, as with TCP retransmission, and neither side is notified.
    pub fn split(&self, from: Party, to: Party) {
        self.shared
            .world(|world| world.net.splits.insert((from, to)));
    }

    /// Blocks both directions.
    pub fn partition(&self, a: Party, b: Party) {
        self.split(a, b);
        self.split(b, a);
    }

    /// Removes all partitions between `a` and `b`, and delivers the held data.
    pub fn heal(&self, a: Party, b: Party) {
        self.shared.world(|world| {
            world.net.splits.remove(&(a, b));
            world.net.splits.remove(&(b, a));
            world.net_healed();
        });
    }

    /// Sets the range of delivery delays for TCP segments. A few segments take up to 20 ms longer.
    pub fn delay(&self, least: Duration, most: Duration) {
        assert!(least < most, "the delay range must not be empty");
        let micros = |delay: Duration| u64::try_from(delay.as_micros()).expect("a delay");
        self.shared
            .world(|world| world.net.delay_us = micros(least)..micros(most).max(1));
    }

    /// Sets the source address of later client connections. The default is 127.0.0.1.
    pub fn client_ip(&self, ip: IpAddr) {
        self.shared.world(|world| world.net.client_ip = ip);
    }
}

impl World {
    /// Reschedules all held deliveries. Those that are still partitioned will be held again.
    fn net_healed(&mut self) {
        for conn in std::mem::take(&mut self.net.held_openings) {
            let delay = self.net.delay(&mut self.rng.net);
            self.after(delay, Event::Net(NetEvent::Open { conn }));
        }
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
