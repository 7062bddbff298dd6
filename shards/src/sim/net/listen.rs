//! Simulated listening sockets and connection setup.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::task::{Poll, Waker};
use std::time::Duration;

use rustix::io::Errno;

use super::endpoint::{Segment, SocketEnd};
use super::{Conn, ConnId, Net, NetEvent, Opening, Party};
use crate::sim::disk::error;
use crate::sim::machine::MachineId;
use crate::sim::simulation::Process;
use crate::sim::world::{CLIENTS, Event, ProcessId, World};

/// The listen backlog. A further connection attempt is retried later, as in TCP.
const BACKLOG_MAX: usize = 128;
const SYN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time after which a connection attempt without a response fails.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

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
        self.next_port = port.checked_add(1).unwrap_or(49152);
        port
    }

    fn conflicts(&self, machine: MachineId, addr: SocketAddr) -> bool {
        let mut local = self.listeners.values().filter(|l| l.machine == machine);
        local.any(|listening| {
            let either_any = listening.addr.ip().is_unspecified() || addr.ip().is_unspecified();
            listening.addr.port() == addr.port() && (either_any || listening.addr.ip() == addr.ip())
        })
    }

    fn listener_at(&mut self, machine: MachineId, addr: SocketAddr) -> Option<&mut Listening> {
        let mut local = self.listeners.values_mut().filter(|l| l.machine == machine);
        local.find(|listening| {
            listening.addr == addr
                || (listening.addr.port() == addr.port() && listening.addr.ip().is_unspecified())
        })
    }
}

impl World {
    /// Returns the machine that `ip` refers to on the machine `from`. The first machine has all unassigned addresses.
    fn route(&self, from: MachineId, ip: IpAddr) -> MachineId {
        if ip.is_loopback() || ip.is_unspecified() {
            return from;
        }
        let owner = MachineId::with_ip(ip).filter(|id| id.index() < self.machines.len());
        owner.unwrap_or(MachineId::FIRST)
    }

    pub(crate) fn net_listen(&mut self, process: ProcessId, addr: SocketAddr) -> io::Result<u64> {
        let machine = self.machine_of(process);
        if self.route(machine, addr.ip()) != machine {
            return Err(error(Errno::ADDRNOTAVAIL));
        }
        let mut addr = addr;
        while addr.port() == 0 || self.net.conflicts(machine, addr) {
            if addr.port() != 0 {
                return Err(error(Errno::ADDRINUSE));
            }
            let with_port = SocketAddr::new(addr.ip(), self.net.next_port());
            if !self.net.conflicts(machine, with_port) {
                addr = with_port;
            }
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
            self.net_send(conn, 1, Segment::Reset);
            if let Some(state) = self.net.conns.get_mut(&conn) {
                state.ends[1].closed = true;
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
        let machine = self.machine_of(process);
        let destination = self.route(machine, to.ip());
        let source = (process != CLIENTS).then_some(machine);
        let source_ip = match source {
            None => self.net.client_ip,
            Some(machine) if machine == destination => to.ip(),
            Some(machine) => machine.ip(),
        };
        self.machine(machine).traffic.connects += u64::from(source.is_some());
        let from = SocketAddr::new(source_ip, self.net.next_port());
        // The other endpoint's process is set when the attempt reaches a listener.
        let ends = [
            SocketEnd::new(process, source, from),
            SocketEnd::new(ProcessId::MAX, Some(destination), to),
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

    pub(super) fn net_send_opening(&mut self, conn: ConnId) {
        let delay = self.net.delay(conn, 0, &mut self.rng.net);
        self.after(delay, Event::Net(NetEvent::Open { conn }));
    }

    /// Retries the attempts to connect to unreachable machines. Those that are still unreachable will be held again.
    pub(super) fn net_retry_unreachable(&mut self) {
        for conn in std::mem::take(&mut self.net.unreachable_openings) {
            self.net_send_opening(conn);
        }
    }

    pub(super) fn net_opening_arrives(&mut self, conn: ConnId) {
        let Some(state) = self.net.conns.get(&conn) else {
            return;
        };
        if !matches!(state.opening, Opening::Waiting(_)) {
            return;
        }
        let from = state.ends[0].parties();
        let to = state.ends[1].addr;
        let machine = state.ends[1].machine.expect("the destination is a machine");
        let host = [Party::Machine(machine); 2];
        let is_split = self.net.is_split(from, host) || self.net.is_split(host, from);
        if is_split || self.net.is_firewalled(from, host) || !self.machine(machine).has_power {
            self.net.unreachable_openings.insert(conn);
            return;
        }
        let delay = self.net.delay(conn, 1, &mut self.rng.net);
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
        let process = listening.process;
        let listener = match process {
            CLIENTS => [Party::Clients; 2],
            _ => [Party::Process(Process(process)); 2],
        };
        if self.net.is_split(from, listener) || self.net.is_split(listener, from) {
            self.net.held_openings.push(conn);
            return;
        }
        let listening = self.net.listener_at(machine, to).expect("found above");
        if listening.backlog.len() >= BACKLOG_MAX {
            self.after(SYN_RETRY_DELAY, Event::Net(NetEvent::Open { conn }));
            return;
        }
        listening.backlog.push_back(conn);
        let waker = listening.waker.take();
        let end = &mut self.net.conns.get_mut(&conn).expect("found above").ends[1];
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
        let never_arrived = state.ends[1].process == ProcessId::MAX;
        let timeout = state.timeout;
        self.cancel(timeout);
        if never_arrived {
            self.net.conns.remove(&conn);
            self.net.unreachable_openings.remove(&conn);
        } else {
            self.net_close(conn, 0);
        }
    }
}
