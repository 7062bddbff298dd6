//! Simulated listening sockets and connection setup.
//!
//! A connection attempt (an *opening*) takes three steps. [`World::net_connect`] creates both
//! endpoints and sends the attempt. After a delay, [`World::net_opening_arrives`] puts the
//! connection into a listener's backlog or refuses it. After another delay,
//! [`World::net_opening_ends`] gives the result to the connecting task.
//!
//! A network partition separates *parties*: machines, processes or the test's own *client tasks*
//! (the pseudo process `CLIENTS`). An endpoint belongs to both its machine and its process, so the
//! partition checks take pairs of parties. A single party is passed twice.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::task::{Poll, Waker};
use std::time::Duration;

use rustix::io::Errno;

use super::endpoint::{Segment, SocketEnd};
use super::{
    ACCEPTING, CONNECTING, Conn, ConnId, FIRST_EPHEMERAL_PORT, NO_PROCESS, Net, NetEvent, Opening,
    Party,
};
use crate::sim::disk::error;
use crate::sim::machine::MachineId;
use crate::sim::simulation::Process;
use crate::sim::world::{CLIENTS, Event, ProcessId, World};

/// The listen backlog. A further connection attempt is retried later, as in TCP.
const BACKLOG_MAX: usize = 128;
const SYN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time after which a connection attempt without a response fails.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// A listening socket.
#[derive(Debug)]
pub(super) struct Listening {
    pub(super) process: ProcessId,
    machine: MachineId,
    addr: SocketAddr,
    backlog: VecDeque<ConnId>,
    waker: Option<Waker>,
}

impl Net {
    fn next_port(&mut self) -> u16 {
        let port = self.next_port;
        self.next_port = port.checked_add(1).unwrap_or(FIRST_EPHEMERAL_PORT);
        port
    }

    /// Returns whether a listener on `machine` prevents binding `addr`.
    fn conflicts(&self, machine: MachineId, addr: SocketAddr) -> bool {
        let mut local = self
            .listeners
            .values()
            .filter(|listening| listening.machine == machine);
        local.any(|listening| {
            let either_any = listening.addr.ip().is_unspecified() || addr.ip().is_unspecified();
            listening.addr.port() == addr.port() && (either_any || listening.addr.ip() == addr.ip())
        })
    }

    /// Returns the listener on `machine` that accepts connections to `addr`.
    fn listener_at(&mut self, machine: MachineId, addr: SocketAddr) -> Option<&mut Listening> {
        let mut local = self
            .listeners
            .values_mut()
            .filter(|listening| listening.machine == machine);
        local.find(|listening| {
            listening.addr == addr
                || (listening.addr.port() == addr.port() && listening.addr.ip().is_unspecified())
        })
    }
}

impl World {
    /// Returns the machine that `ip` refers to on the machine `from`. The first machine has all
    /// unassigned addresses.
    fn route(&self, from: MachineId, ip: IpAddr) -> MachineId {
        if ip.is_loopback() || ip.is_unspecified() {
            return from;
        }
        let owner = MachineId::with_ip(ip).filter(|id| id.index() < self.machines.len());
        owner.unwrap_or(MachineId::FIRST)
    }

    /// Creates a listener, and returns its id.
    pub(crate) fn net_listen(&mut self, process: ProcessId, addr: SocketAddr) -> io::Result<u64> {
        let machine = self.machine_of(process);
        if self.route(machine, addr.ip()) != machine {
            return Err(error(Errno::ADDRNOTAVAIL));
        }

        // For port 0, try ports until a free one is found.
        let mut addr = addr;
        if addr.port() == 0 {
            loop {
                addr = SocketAddr::new(addr.ip(), self.net.next_port());
                if !self.net.conflicts(machine, addr) {
                    break;
                }
            }
        } else if self.net.conflicts(machine, addr) {
            return Err(error(Errno::ADDRINUSE));
        }

        let id = self.net.next_listener;
        self.net.next_listener += 1;
        let listening = Listening {
            process,
            machine,
            addr,
            backlog: VecDeque::new(),
            waker: None,
        };
        self.net.listeners.insert(id, listening);
        Ok(id)
    }

    pub(crate) fn net_listens_at(&self, id: u64) -> io::Result<SocketAddr> {
        let listening = self
            .net
            .listeners
            .get(&id)
            .ok_or_else(|| error(Errno::BADF))?;
        Ok(listening.addr)
    }

    /// Closes a listener and resets the connections in its backlog.
    pub(crate) fn net_unlisten(&mut self, id: u64) {
        let Some(listening) = self.net.listeners.remove(&id) else {
            return;
        };
        for conn in listening.backlog {
            self.net_send(conn, ACCEPTING, Segment::Reset);
            if let Some(state) = self.net.conns.get_mut(&conn) {
                state.ends[ACCEPTING].closed = true;
            }
            self.net.forget_if_closed(conn);
        }
    }

    pub(crate) fn net_accept(&mut self, id: u64, waker: &Waker) -> Poll<io::Result<ConnId>> {
        let Some(listening) = self.net.listeners.get_mut(&id) else {
            return Poll::Pending;
        };
        match listening.backlog.pop_front() {
            Some(conn) => Poll::Ready(Ok(conn)),
            None => {
                listening.waker = Some(waker.clone());
                Poll::Pending
            }
        }
    }

    /// Starts a connection attempt.
    pub(crate) fn net_connect(&mut self, process: ProcessId, to: SocketAddr) -> ConnId {
        let id = self.net.next_conn;
        self.net.next_conn += 1;

        // Determine the source address. Client tasks belong to no machine.
        let machine = self.machine_of(process);
        let destination = self.route(machine, to.ip());
        let source = (process != CLIENTS).then_some(machine);
        let source_ip = match source {
            None => self.net.client_ip,
            Some(machine) if machine == destination => to.ip(),
            Some(machine) => machine.ip(),
        };
        if source.is_some() {
            self.machine(machine).traffic.connects += 1;
        }
        let from = SocketAddr::new(source_ip, self.net.next_port());

        // The other endpoint's process is set when the attempt reaches a listener.
        let ends = [
            SocketEnd::new(process, source, from),
            SocketEnd::new(NO_PROCESS, Some(destination), to),
        ];
        let timeout = self.after(OPEN_TIMEOUT, Event::Net(NetEvent::OpenTimeout { conn: id }));
        self.net.conns.insert(
            id,
            Conn {
                ends,
                opening: Opening::Waiting(None),
                timeout,
            },
        );
        self.net_send_opening(id);
        id
    }

    /// Sends a connection attempt to its destination.
    pub(super) fn net_send_opening(&mut self, conn: ConnId) {
        let delay = self.net.delay(conn, CONNECTING, &mut self.rng.net);
        self.after(delay, Event::Net(NetEvent::Open { conn }));
    }

    /// Retries the attempts to connect to unreachable machines. An attempt whose machine is still
    /// unreachable is held again.
    pub(super) fn net_retry_unreachable(&mut self) {
        for conn in std::mem::take(&mut self.net.unreachable_openings) {
            self.net_send_opening(conn);
        }
    }

    /// Handles a connection attempt that reaches its destination.
    pub(super) fn net_opening_arrives(&mut self, conn: ConnId) {
        let Some(state) = self.net.conns.get(&conn) else {
            return;
        };
        if !matches!(state.opening, Opening::Waiting(_)) {
            return;
        }

        // Hold the attempt while the machine is unreachable.
        let from = state.ends[CONNECTING].parties();
        let to = state.ends[ACCEPTING].addr;
        let machine = state.ends[ACCEPTING]
            .machine
            .expect("the destination is a machine");
        let host = [Party::Machine(machine); 2];
        let is_split = self.net.is_split(from, host) || self.net.is_split(host, from);
        if is_split || self.net.is_firewalled(from, host) || !self.machine(machine).has_power {
            self.net.unreachable_openings.insert(conn);
            return;
        }

        // Refuse the attempt if nothing listens at the address.
        let delay = self.net.delay(conn, ACCEPTING, &mut self.rng.net);
        let Some(listening) = self.net.listener_at(machine, to) else {
            self.after(
                delay,
                Event::Net(NetEvent::ConnectResult {
                    conn,
                    refused: true,
                }),
            );
            return;
        };

        // Hold the attempt while a partition separates it from the listener's process.
        let process = listening.process;
        let listener = match process {
            CLIENTS => [Party::Clients; 2],
            _ => [Party::Process(Process(process)); 2],
        };
        if self.net.is_split(from, listener) || self.net.is_split(listener, from) {
            self.net.held_openings.push(conn);
            return;
        }

        // If the backlog is full, the attempt is repeated later.
        let listening = self.net.listener_at(machine, to).expect("found above");
        if listening.backlog.len() >= BACKLOG_MAX {
            self.after(SYN_RETRY_DELAY, Event::Net(NetEvent::Open { conn }));
            return;
        }

        // Establish the connection, and wake the task that accepts it.
        listening.backlog.push_back(conn);
        let waker = listening.waker.take();
        let end = &mut self.net.conns.get_mut(&conn).expect("found above").ends[ACCEPTING];
        end.process = process;
        end.machine = (process != CLIENTS).then_some(machine);
        if let Some(waker) = waker {
            self.wake(waker);
        }
        self.after(
            delay,
            Event::Net(NetEvent::ConnectResult {
                conn,
                refused: false,
            }),
        );
    }

    /// Ends a connection attempt, with an error if `errno` is given. Does nothing if the attempt
    /// has already ended.
    pub(super) fn net_opening_ends(&mut self, conn: ConnId, errno: Option<Errno>) {
        let Some(state) = self.net.conns.get_mut(&conn) else {
            return;
        };
        if let Opening::Waiting(waker) = &mut state.opening {
            let waker = waker.take();
            state.opening = errno.map_or(Opening::Open, Opening::Failed);
            let timeout = state.timeout;
            self.cancel(timeout);
            if let Some(waker) = waker {
                self.wake(waker);
            }
        }
    }

    /// Polls for the result of a connection attempt.
    pub(crate) fn net_connected(&mut self, conn: ConnId, waker: &Waker) -> Poll<io::Result<()>> {
        let Some(state) = self.net.conns.get_mut(&conn) else {
            return Poll::Pending;
        };
        match &mut state.opening {
            Opening::Open => Poll::Ready(Ok(())),
            Opening::Failed(errno) => Poll::Ready(Err(error(*errno))),
            Opening::Waiting(slot) => {
                *slot = Some(waker.clone());
                Poll::Pending
            }
        }
    }

    /// Cleans up after a connection attempt that was dropped or failed.
    pub(crate) fn net_connect_dropped(&mut self, conn: ConnId) {
        let Some(state) = self.net.conns.get(&conn) else {
            return;
        };
        let never_arrived = state.ends[ACCEPTING].process == NO_PROCESS;
        let timeout = state.timeout;
        self.cancel(timeout);
        if never_arrived {
            self.net.conns.remove(&conn);
            self.net.unreachable_openings.remove(&conn);
        } else {
            self.net_close(conn, CONNECTING);
        }
    }
}
