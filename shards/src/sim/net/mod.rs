//! The simulated network: TCP connections as byte streams, without packets.
//!
//! Written data travels in ordered segments, each with a random delay, and waits in the peer's
//! inbox until it is read. Each direction buffers at most `BUFFERED_BYTES_MAX` bytes, in flight and
//! in the inbox; then the writer blocks. Segments in a partitioned direction are held until the
//! partition heals. Invariant: bytes arrive in order, at most once, and unmodified.
//!
//! The sockets call [`World::net_write`] and [`World::net_read`], and the simulation's loop calls
//! [`World::handle_net_event`] when a segment is due. An *opening* is a connection attempt. A
//! [`Party`] is a machine, a process or the test's own client tasks, and a *split* is a network
//! partition in one direction between two parties.

mod endpoint;
mod listen;
mod partition;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use rustix::io::Errno;

pub use self::partition::{Network, Party};

use self::endpoint::{Segment, SocketEnd};
use self::listen::Listening;
use super::disk::error;
use super::machine::MachineId;
use super::rng::Rng;
use super::trace::TraceKind;
use super::world::{Event, EventKey, ProcessId, World};

/// The bytes that one direction of a connection buffers before its writer blocks.
const BUFFERED_BYTES_MAX: usize = 256 * 1024;

/// The first port that is assigned automatically.
const FIRST_EPHEMERAL_PORT: u16 = 49152;

/// The range of a segment's delay, unless a test sets another.
const DEFAULT_DELAY_US: Range<u64> = 10..150;

/// The probability, in thousandths, that a segment has an additional delay from [`TAIL_DELAY_US`].
const TAIL_DELAY_OF_1000: u64 = 10;
const TAIL_DELAY_US: Range<u64> = 500..20_000;

/// The time until a peer's connection is reset after a brief power loss.
const RESET_AFTER_POWER_CUT_MS: Range<u64> = 1_000..10_000;

/// The time until a peer's connection is reset after a machine has been powered on again.
const RESET_AFTER_POWER_ON_MS: Range<u64> = 0..1_000;

/// The network traffic of one machine's processes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Traffic {
    /// Completed socket writes. A request or response is one, but several that are written together
    /// also count as one.
    pub messages_sent: u64,
    /// Bytes written to sockets.
    pub bytes_sent: u64,
    /// Bytes that arrived.
    pub bytes_received: u64,
    /// Outgoing connection attempts.
    pub connects: u64,
}

/// A connection id.
pub(crate) type ConnId = u64;

/// One side of a connection: [`CONNECTING`] or [`ACCEPTING`]. The opposite side is `1 - side`.
pub(crate) type Side = usize;

/// The side that has opened the connection.
pub(crate) const CONNECTING: Side = 0;

/// The side that has accepted the connection.
pub(crate) const ACCEPTING: Side = 1;

/// The process of an accepting side that the connection attempt has not reached yet.
const NO_PROCESS: ProcessId = ProcessId::MAX;

#[derive(Clone, Copy, Debug)]
pub(crate) enum NetEvent {
    /// The oldest in-flight segment from this side arrives.
    Deliver { conn: ConnId, from: Side },
    /// A connection attempt reaches its destination address.
    Open { conn: ConnId },
    /// The result of a connection attempt arrives: connected or refused.
    ConnectResult { conn: ConnId, refused: bool },
    /// A connection attempt times out.
    OpenTimeout { conn: ConnId },
    /// The peer of `lost_side` discovers that the connection no longer exists, because that side's
    /// machine lost power.
    Forgotten { conn: ConnId, lost_side: Side },
}

#[derive(Debug)]
struct Conn {
    /// The two endpoints, indexed by [`Side`].
    ends: [SocketEnd; 2],
    opening: Opening,
    /// The key of the connect timeout event.
    timeout: EventKey,
}

/// The state of a connection attempt.
#[derive(Debug)]
enum Opening {
    Waiting(Option<Waker>),
    Open,
    Failed(Errno),
}

/// The state of the simulated network.
#[derive(Debug)]
pub(crate) struct Net {
    conns: BTreeMap<ConnId, Conn>,
    listeners: BTreeMap<u64, Listening>,
    next_conn: ConnId,
    next_listener: u64,
    next_port: u16,
    /// The directions that a network partition currently blocks. Nothing is delivered in them.
    splits: BTreeSet<Route>,
    /// The (client, server) pairs whose connections are blocked in both directions.
    firewall: BTreeSet<Route>,
    /// Connection attempts that are waiting for a network partition to heal.
    held_openings: Vec<ConnId>,
    /// Connection attempts to a machine that has no power or is behind a network partition.
    unreachable_openings: BTreeSet<ConnId>,
    delay_us: Range<u64>,
    /// The delays that replace `delay_us` from one machine, or the clients, to another.
    link_delay_us: BTreeMap<Route, Range<u64>>,
    client_ip: IpAddr,
    pub(crate) hosts: BTreeMap<String, IpAddr>,
    pub(crate) lookup_delay: Duration,
    pub(crate) has_delay_tail: bool,
}

impl Default for Net {
    fn default() -> Net {
        Net {
            conns: BTreeMap::new(),
            listeners: BTreeMap::new(),
            next_conn: 0,
            next_listener: 0,
            next_port: FIRST_EPHEMERAL_PORT,
            splits: BTreeSet::new(),
            firewall: BTreeSet::new(),
            held_openings: Vec::new(),
            unreachable_openings: BTreeSet::new(),
            delay_us: DEFAULT_DELAY_US,
            link_delay_us: BTreeMap::new(),
            hosts: [("localhost".to_owned(), Ipv4Addr::LOCALHOST.into())].into(),
            lookup_delay: Duration::ZERO,
            has_delay_tail: true,
            client_ip: IpAddr::V4(Ipv4Addr::LOCALHOST),
        }
    }
}

/// One direction between two parties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    from: Party,
    to: Party,
}

impl Route {
    fn new(from: Party, to: Party) -> Route {
        Route { from, to }
    }
}

/// Returns whether `pairs` contains a pair of any party in `from` and any party in `to`. Each array
/// holds the two parties of one endpoint: its machine and its process.
fn contains_any(pairs: &BTreeSet<Route>, from: [Party; 2], to: [Party; 2]) -> bool {
    let contains = |from: &Party| to.iter().any(|to| pairs.contains(&Route::new(*from, *to)));
    !pairs.is_empty() && from.iter().any(contains)
}

impl Net {
    /// Returns whether a network partition blocks the direction from any party in `from` to any in
    /// `to`.
    fn is_split(&self, from: [Party; 2], to: [Party; 2]) -> bool {
        contains_any(&self.splits, from, to)
    }

    /// Returns whether the connections that `client` opens to `server` are blocked.
    fn is_firewalled(&self, client: [Party; 2], server: [Party; 2]) -> bool {
        contains_any(&self.firewall, client, server)
    }

    /// Returns a random delay for a segment from one side of a connection.
    fn delay(&self, conn: ConnId, from: Side, rng: &mut Rng) -> Duration {
        let link_delay_us = self.conns.get(&conn).and_then(|state| {
            let link = Route::new(state.ends[from].host(), state.ends[1 - from].host());
            self.link_delay_us.get(&link)
        });
        let delay_range_us = link_delay_us.unwrap_or(&self.delay_us).clone();

        let tail_us = if self.has_delay_tail && rng.chance(TAIL_DELAY_OF_1000) {
            rng.range(TAIL_DELAY_US)
        } else {
            0
        };
        Duration::from_micros(rng.range(delay_range_us) + tail_us)
    }

    /// Returns the connection and the side of each endpoint for which `predicate` holds.
    fn ends_where(&self, predicate: impl Fn(&SocketEnd) -> bool) -> Vec<(ConnId, Side)> {
        let mut found = Vec::new();
        for (conn, state) in &self.conns {
            for (side, end) in state.ends.iter().enumerate() {
                if predicate(end) {
                    found.push((*conn, side));
                }
            }
        }
        found
    }

    /// Removes a connection once both sides are closed. Its remaining events are ignored.
    fn forget_if_closed(&mut self, conn: ConnId) {
        if self
            .conns
            .get(&conn)
            .is_some_and(|conn| conn.ends.iter().all(|end| end.closed))
        {
            self.conns.remove(&conn);
        }
    }
}

impl World {
    pub(crate) fn handle_net_event(&mut self, event: NetEvent) {
        let now = self.now();
        match event {
            NetEvent::Deliver { conn, from } => {
                self.trace
                    .step(TraceKind::Delivery, now, conn * 2 + from as u64);
                self.net_deliver(conn, from);
            }
            NetEvent::Open { conn } => {
                self.trace.step(TraceKind::ConnectAttempt, now, conn);
                self.net_opening_arrives(conn);
            }
            NetEvent::ConnectResult { conn, refused } => {
                self.trace.step(TraceKind::ConnectResult, now, conn);
                let errno = refused.then_some(Errno::CONNREFUSED);
                self.net_opening_ends(conn, errno);
            }
            NetEvent::OpenTimeout { conn } => {
                self.net_opening_ends(conn, Some(Errno::TIMEDOUT));
            }
            NetEvent::Forgotten { conn, lost_side } => {
                self.trace.step(TraceKind::ConnectionForgotten, now, conn);
                self.net_send(conn, lost_side, Segment::Reset);
            }
        }
    }

    /// Sends a segment, ordered after the earlier ones.
    fn net_send(&mut self, conn: ConnId, from: Side, segment: Segment) {
        let delay = self.net.delay(conn, from, &mut self.rng.net);
        let now = self.now();
        let Some(state) = self.net.conns.get_mut(&conn) else {
            return;
        };

        // A machine without power sends nothing.
        let end = &mut state.ends[from];
        if end
            .machine
            .is_some_and(|machine| !self.machines[machine.index()].has_power)
        {
            return;
        }

        let delay_nanos = u64::try_from(delay.as_nanos()).expect("short");
        let at = end.push_out(segment, now + delay_nanos);
        self.at(at, Event::Net(NetEvent::Deliver { conn, from }));
    }

    /// Delivers the oldest segment in flight from one side to the other.
    fn net_deliver(&mut self, conn: ConnId, from: Side) {
        let to = 1 - from;
        let Some(state) = self.net.conns.get(&conn) else {
            return;
        };

        // Hold the segment while a partition blocks it. Healing schedules the delivery again.
        let parties = state.ends.each_ref().map(SocketEnd::parties);
        let is_split = self.net.is_split(parties[from], parties[to])
            || self
                .net
                .is_firewalled(parties[CONNECTING], parties[ACCEPTING]);
        let Some(state) = self.net.conns.get_mut(&conn) else {
            return;
        };
        if is_split {
            state.ends[from].held += 1;
            return;
        }

        let Some(segment) = state.ends[from].pop_out() else {
            return;
        };
        if let Segment::Data(bytes) = &segment {
            self.trace.bytes(bytes);
            if let Some(machine) = state.ends[to].machine {
                self.machines[machine.index()].traffic.bytes_received += bytes.len() as u64;
            }
        }

        // If the segment is a reset, chance decides whether the receiver can still read the bytes
        // that arrived before it.
        let keeps_unread = self.rng.net.coin();
        let receiver = &mut state.ends[to];
        let must_reset = receiver.receive(segment, keeps_unread);
        let mut wakers: Vec<Waker> = receiver.take_wakers();
        if must_reset {
            // The TCP segment was discarded, which also frees buffer space for the writer.
            wakers.extend(state.ends[from].write_waker.take());
        }
        for waker in wakers {
            self.wake(waker);
        }
        if must_reset {
            self.net_send(conn, to, Segment::Reset);
        }
    }

    /// Returns whether this side's process is still running. Sockets of an exited process do
    /// nothing.
    fn net_end_is_live(&self, conn: ConnId, side: Side) -> bool {
        let state = self.net.conns.get(&conn);
        state.is_some_and(|state| self.is_alive(state.ends[side].process))
    }

    /// Reads into `buf`, sometimes fewer bytes than are available.
    pub(crate) fn net_read(
        &mut self,
        conn: ConnId,
        side: Side,
        waker: &Waker,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if !self.net_end_is_live(conn, side) {
            return Poll::Pending;
        }
        let Some(state) = self.net.conns.get_mut(&conn) else {
            return Poll::Pending;
        };

        let end = &mut state.ends[side];
        let available = end.inbox_bytes.min(buf.len());
        if available > 0 && !end.shut {
            // One read in four is short.
            let wanted = match self.rng.net.range(0..4) {
                0 => self.rng.net.index(available) + 1,
                _ => available,
            };
            end.read(&mut buf[..wanted]);

            // The read has freed buffer space for the peer's writer.
            let peer_waits = state.ends[1 - side].write_waker.take();
            if let Some(waker) = peer_waits {
                self.wake(waker);
            }
            return Poll::Ready(Ok(wanted));
        }

        // There is nothing to read, so report the end of the stream or wait.
        if end.shut || end.fin_received || buf.is_empty() {
            return Poll::Ready(Ok(0));
        }
        if end.reset {
            return Poll::Ready(Err(error(Errno::CONNRESET)));
        }
        end.read_waker = Some(waker.clone());
        Poll::Pending
    }

    /// Writes a prefix of `bytes` that fits the buffer, and returns its length. `is_last` says that
    /// `bytes` is the last buffer of a vectored write.
    pub(crate) fn net_write(
        &mut self,
        conn: ConnId,
        side: Side,
        waker: &Waker,
        bytes: &[u8],
        is_last: bool,
    ) -> Poll<io::Result<usize>> {
        if !self.net_end_is_live(conn, side) {
            return Poll::Pending;
        }
        let Some(state) = self.net.conns.get_mut(&conn) else {
            return Poll::Pending;
        };

        let buffered = state.ends[side].out_bytes + state.ends[1 - side].inbox_bytes;
        let end = &mut state.ends[side];
        if end.reset {
            return Poll::Ready(Err(error(Errno::CONNRESET)));
        }
        if end.shut {
            return Poll::Ready(Err(error(Errno::PIPE)));
        }

        let capacity = BUFFERED_BYTES_MAX.saturating_sub(buffered).min(bytes.len());
        if capacity == 0 {
            end.write_waker = Some(waker.clone());
            return Poll::Pending;
        }

        // Choose a segment size, and make one write in three shorter still, so that programs see
        // all kinds of short writes.
        let segment_bytes_max = match self.rng.net.range(0..8) {
            0 => 64,
            1 | 2 => 4096,
            _ => 65536,
        };
        let taken = match self.rng.net.range(0..3) {
            0 => self.rng.net.index(capacity.min(segment_bytes_max)) + 1,
            _ => capacity.min(segment_bytes_max),
        };

        if let Some(machine) = end.machine {
            let traffic = &mut self.machines[machine.index()].traffic;
            traffic.bytes_sent += taken as u64;
            if is_last && taken == bytes.len() {
                traffic.messages_sent += 1;
            }
        }

        let data = Bytes::copy_from_slice(&bytes[..taken]);
        self.net_send(conn, side, Segment::Data(data));
        Poll::Ready(Ok(taken))
    }

    /// Returns the bytes that this side has sent and the peer has not read.
    pub(crate) fn net_unread(&self, conn: ConnId, side: Side) -> usize {
        self.net.conns.get(&conn).map_or(0, |state| {
            state.ends[side].out_bytes + state.ends[1 - side].inbox_bytes
        })
    }

    /// Returns whether this side has received a FIN or a reset.
    pub(crate) fn net_has_ended(&self, conn: ConnId, side: Side) -> bool {
        let conn = self.net.conns.get(&conn);
        conn.is_none_or(|state| state.ends[side].fin_received || state.ends[side].reset)
    }

    /// Shuts down both directions. Data already sent still arrives.
    pub(crate) fn net_shutdown(&mut self, conn: ConnId, side: Side) {
        let Some(state) = self.net.conns.get_mut(&conn) else {
            return;
        };
        let end = &mut state.ends[side];
        if std::mem::replace(&mut end.shut, true) {
            return;
        }

        let was_reset = end.reset;
        for waker in end.take_wakers() {
            self.wake(waker);
        }
        if !was_reset {
            self.net_send(conn, side, Segment::Fin);
        }
    }

    /// Closes this side. As in Linux, closing with unread bytes sends a reset.
    pub(crate) fn net_close(&mut self, conn: ConnId, side: Side) {
        let Some(state) = self.net.conns.get_mut(&conn) else {
            return;
        };
        let end = &mut state.ends[side];
        if std::mem::replace(&mut end.closed, true) {
            return;
        }
        drop(end.take_wakers());

        // Nothing is sent after a reset, and a side that has shut down has sent its FIN already.
        if !end.reset {
            if end.inbox_bytes > 0 {
                self.net_send(conn, side, Segment::Reset);
            } else if !end.shut {
                self.net_send(conn, side, Segment::Fin);
            }
        }
        self.net.forget_if_closed(conn);
    }

    pub(crate) fn net_addr(&self, conn: ConnId, side: Side) -> io::Result<SocketAddr> {
        let state = self
            .net
            .conns
            .get(&conn)
            .ok_or_else(|| error(Errno::NOTCONN))?;
        Ok(state.ends[side].addr)
    }

    /// Closes the sockets of an exiting process. After a power loss, peers notice only once the
    /// power is back.
    pub(crate) fn net_process_ends(&mut self, process: ProcessId, power_fails: bool) {
        let listeners = self
            .net
            .listeners
            .iter()
            .filter(|(_, listening)| listening.process == process);
        let listeners: Vec<u64> = listeners.map(|(id, _)| *id).collect();
        for id in listeners {
            if power_fails {
                self.net.listeners.remove(&id);
            } else {
                self.net_unlisten(id);
            }
        }

        let owned = self.net.ends_where(|end| end.process == process);
        for (conn, side) in owned {
            if power_fails {
                self.net_loses_power(conn, side);
            } else {
                self.net_close(conn, side);
            }
        }
    }

    /// Closes a side whose machine has lost power, without telling the peer.
    fn net_loses_power(&mut self, conn: ConnId, side: Side) {
        let Some(state) = self.net.conns.get_mut(&conn) else {
            return;
        };
        let end = &mut state.ends[side];
        end.closed = true;
        end.without_power = true;
        drop(end.take_wakers());
        end.drop_unsent_suffix(&mut self.rng.net);

        // After a brief power loss the machine is back already, and resets the connection later.
        // Otherwise `net_power_returns` does that.
        if end
            .machine
            .is_some_and(|machine| self.machines[machine.index()].has_power)
        {
            self.net_reset_later(conn, side, RESET_AFTER_POWER_CUT_MS);
        }
        self.net.forget_if_closed(conn);
    }

    /// Schedules a reset from `lost_side` after a random time in `after_ms`.
    fn net_reset_later(&mut self, conn: ConnId, lost_side: Side, after_ms: Range<u64>) {
        let delay = Duration::from_millis(self.rng.net.range(after_ms));
        self.after(delay, Event::Net(NetEvent::Forgotten { conn, lost_side }));
    }

    /// Resets the connections that a machine had before it lost power, and retries the attempts to
    /// connect to it.
    pub(crate) fn net_power_returns(&mut self, machine: MachineId) {
        let lost = self.net.ends_where(|end| end.machine == Some(machine));
        for (conn, side) in lost {
            let end = &mut self.net.conns.get_mut(&conn).expect("listed above").ends[side];
            // A socket that was closed before the power loss may not have sent its FIN.
            if end.closed {
                end.without_power = false;
                self.net_reset_later(conn, side, RESET_AFTER_POWER_ON_MS);
            }
        }
        self.net_retry_unreachable();
    }
}
