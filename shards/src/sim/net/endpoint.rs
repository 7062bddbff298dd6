//! One endpoint of a simulated connection: its TCP segments in flight and its unread bytes.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::task::Waker;

use bytes::{Buf, Bytes};

use super::Party;
use crate::sim::machine::MachineId;
use crate::sim::rng::Rng;
use crate::sim::simulation::Process;
use crate::sim::world::ProcessId;

/// A TCP segment.
#[derive(Clone, Debug)]
pub(super) enum Segment {
    Data(Bytes),
    Fin,
    Reset,
}

impl Segment {
    fn bytes(&self) -> usize {
        match self {
            Segment::Data(bytes) => bytes.len(),
            Segment::Fin | Segment::Reset => 0,
        }
    }
}

/// One endpoint of a connection.
#[derive(Debug)]
pub(super) struct SocketEnd {
    pub(super) process: ProcessId,
    /// The endpoint's machine, or `None` for a client task.
    pub(super) machine: Option<MachineId>,
    pub(super) addr: SocketAddr,
    /// The segments that this endpoint has sent and that are still in flight, oldest first.
    out: VecDeque<Segment>,
    pub(super) out_bytes: usize,
    /// The arrival time of the last segment sent. Later segments never arrive earlier.
    last_arrival: u64,
    /// Number of deliveries that came due while a network partition blocked this direction.
    pub(super) held: u32,
    /// The bytes that have arrived and have not been read yet.
    inbox: VecDeque<Bytes>,
    pub(super) inbox_bytes: usize,
    pub(super) fin_received: bool,
    pub(super) reset: bool,
    /// Whether the program has shut down both directions but still holds the socket.
    pub(super) shut: bool,
    /// Whether the program has closed the socket.
    pub(super) closed: bool,
    /// Whether the machine has lost power, so that this endpoint no longer responds.
    pub(super) without_power: bool,
    pub(super) read_waker: Option<Waker>,
    pub(super) write_waker: Option<Waker>,
}

impl SocketEnd {
    pub(super) fn new(
        process: ProcessId,
        machine: Option<MachineId>,
        addr: SocketAddr,
    ) -> SocketEnd {
        SocketEnd {
            process,
            machine,
            addr,
            out: VecDeque::new(),
            out_bytes: 0,
            last_arrival: 0,
            held: 0,
            inbox: VecDeque::new(),
            inbox_bytes: 0,
            fin_received: false,
            reset: false,
            shut: false,
            closed: false,
            without_power: false,
            read_waker: None,
            write_waker: None,
        }
    }

    /// Returns the endpoint's machine, or the clients, as a party.
    pub(super) fn host(&self) -> Party {
        self.machine.map_or(Party::Clients, Party::Machine)
    }

    /// Returns the *parties* (the units that a network partition separates) that include this
    /// endpoint: its machine and its process. The test's own client tasks have neither, and form
    /// one party.
    pub(super) fn parties(&self) -> [Party; 2] {
        match self.machine {
            Some(machine) => [
                Party::Machine(machine),
                Party::Process(Process(self.process)),
            ],
            None => [Party::Clients; 2],
        }
    }

    /// Resets this endpoint and drops its segments in flight.
    pub(super) fn abort(&mut self, keeps_unread: bool) {
        self.out.clear();
        self.out_bytes = 0;
        self.receive(Segment::Reset, keeps_unread);
    }

    /// Queues a segment to arrive no earlier than `at`. Returns its arrival time.
    pub(super) fn push_out(&mut self, segment: Segment, at: u64) -> u64 {
        self.out_bytes += segment.bytes();
        self.out.push_back(segment);
        self.last_arrival = self.last_arrival.max(at);
        self.last_arrival
    }

    pub(super) fn pop_out(&mut self) -> Option<Segment> {
        let segment = self.out.pop_front()?;
        self.out_bytes -= segment.bytes();
        Some(segment)
    }

    /// Drops a random suffix of the outgoing segments: those that had not left the machine when it
    /// lost power.
    pub(super) fn drop_unsent_suffix(&mut self, rng: &mut Rng) {
        let kept = rng.index(self.out.len() + 1);
        self.out.truncate(kept);
        self.out_bytes = self.out.iter().map(Segment::bytes).sum();
    }

    /// Receives a segment. Returns true if the sender must be reset because this endpoint is
    /// closed. If the segment is a reset, `keeps_unread` says whether the bytes in the inbox stay
    /// readable.
    pub(super) fn receive(&mut self, segment: Segment, keeps_unread: bool) -> bool {
        match segment {
            Segment::Data(_) if self.without_power || self.reset => false,
            Segment::Data(_) if self.closed => true,
            Segment::Data(_) if self.shut => false,
            Segment::Data(bytes) => {
                self.inbox_bytes += bytes.len();
                self.inbox.push_back(bytes);
                false
            }
            Segment::Fin => {
                self.fin_received = true;
                false
            }
            Segment::Reset => {
                self.reset = true;
                // A reset overrides an earlier FIN.
                self.fin_received = false;
                if !keeps_unread {
                    self.inbox.clear();
                    self.inbox_bytes = 0;
                }
                false
            }
        }
    }

    /// Fills `buf` from the inbox, which must hold enough bytes.
    pub(super) fn read(&mut self, buf: &mut [u8]) {
        self.inbox_bytes -= buf.len();
        let mut at = 0;
        while at < buf.len() {
            let first = self
                .inbox
                .front_mut()
                .expect("inbox_bytes counts what is there");
            let part = first.len().min(buf.len() - at);
            first.copy_to_slice(&mut buf[at..at + part]);
            at += part;
            if first.is_empty() {
                self.inbox.pop_front();
            }
        }
    }

    pub(super) fn take_wakers(&mut self) -> Vec<Waker> {
        let mut wakers = Vec::new();
        wakers.extend(self.read_waker.take());
        wakers.extend(self.write_waker.take());
        wakers
    }
}
