//! Simulated group members, each with its own connection, driven from one thread. They send only coordinator requests
//! and fetch no records.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use rustix::event::epoll;

use super::blocking_connection::BlockingConnection;
use super::group_frames as frames;
use crate::histogram::LatencyHistogram;

/// Time after which a rebalance is reported as timed out.
const REBALANCE_MAX: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(50);
const LOAD_IN_PROGRESS: i16 = 14;
const NOT_COORDINATOR: i16 = 16;
const REBALANCE_IN_PROGRESS: i16 = 27;
const MEMBER_ID_REQUIRED: i16 = 79;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Classic,
    Consumer,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum InFlightRequest {
    Nothing,
    Join,
    Sync,
    Heartbeat,
    Leave,
}

struct Member {
    line: BlockingConnection,
    group: String,
    id: String,
    /// The member epoch, or the generation in the classic protocol.
    epoch: i32,
    in_flight: InFlightRequest,
    sent: Instant,
    /// Time of the next heartbeat.
    due: Instant,
    partitions: usize,
    /// The owned partitions (KIP-848 only). `topic` is the id of their topic.
    owned: frames::Owned,
    topic: [u8; 16],
    stable: bool,
}

/// All simulated members of one benchmark.
pub struct SimulatedMembers {
    addr: SocketAddr,
    protocol: Protocol,
    topic: (String, usize),
    interval: Duration,
    members: BTreeMap<u64, Member>,
    made: u64,
    epoll: rustix::fd::OwnedFd,
    heartbeats: LatencyHistogram,
}

impl SimulatedMembers {
    /// Creates an empty set. Members will subscribe to `topic`, given as name and partition count.
    pub fn new(
        addr: SocketAddr,
        protocol: Protocol,
        topic: (String, usize),
        interval: Duration,
    ) -> Self {
        Self {
            addr,
            protocol,
            topic,
            interval,
            members: BTreeMap::new(),
            made: 0,
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC).expect("an epoll set"),
            heartbeats: LatencyHistogram::default(),
        }
    }

    /// Connects a new member, which joins `group` on the next poll.
    pub fn add(&mut self, group: &str) {
        let line = BlockingConnection::open(self.addr)
            .expect("the broker accepts the connection or request");
        let number = self.made;
        self.made += 1;
        let data = epoll::EventData::new_u64(number);
        let flags = epoll::EventFlags::IN;
        epoll::add(&self.epoll, line.connection.stream.as_fd(), data, flags).expect("a socket");
        let id = match self.protocol {
            Protocol::Classic => String::new(),
            Protocol::Consumer => format!("{}-{number}", std::process::id()),
        };
        let now = Instant::now();
        let member = Member {
            line,
            group: group.to_owned(),
            id,
            epoch: 0,
            in_flight: InFlightRequest::Nothing,
            sent: now,
            due: now,
            partitions: 0,
            owned: Vec::new(),
            topic: [0; 16],
            stable: false,
        };
        self.members.insert(number, member);
    }

    /// Makes the most recently added member leave its group.
    pub fn leave(&mut self) {
        let number = *self.members.keys().next_back().expect("a member");
        while self.members[&number].in_flight != InFlightRequest::Nothing {
            self.poll_once();
        }
        let member = self.members.get_mut(&number).expect("the member exists");
        let frame = match self.protocol {
            Protocol::Classic => frames::leave(&member.group, &member.id),
            Protocol::Consumer => frames::consumer_heartbeat(&member.group, &member.id, -1, None),
        };
        member.send_request(InFlightRequest::Leave, frame);
        while self.members.contains_key(&number) {
            self.poll_once();
        }
    }

    /// Runs until all members are stable and own `partitions` partitions in total. If `one` is set, the members form a
    /// single group and must also have the same member epoch and assignments that differ in size by at most one.
    /// Returns the time since `began`, or `None` on timeout.
    pub fn wait_until_stable(
        &mut self,
        began: Instant,
        partitions: usize,
        one: bool,
    ) -> Option<Duration> {
        while began.elapsed() < REBALANCE_MAX {
            self.poll_once();
            if self.is_stable(partitions, one) {
                return Some(began.elapsed());
            }
        }
        None
    }

    fn is_stable(&self, partitions: usize, one: bool) -> bool {
        let epoch = self.members.values().next().map(|member| member.epoch);
        let (mut owned, mut least, mut most) = (0, usize::MAX, 0);
        for member in self.members.values() {
            if !member.stable || (one && Some(member.epoch) != epoch) {
                return false;
            }
            owned += member.partitions;
            least = least.min(member.partitions);
            most = most.max(member.partitions);
        }
        owned == partitions && (!one || most - least <= 1)
    }

    /// Sends evenly spaced heartbeats for `duration` and returns their latencies.
    pub fn run_heartbeats(&mut self, duration: Duration) -> LatencyHistogram {
        let began = Instant::now();
        let count = u32::try_from(self.members.len()).expect("the count fits the integer type");
        for (index, member) in (0_u32..).zip(self.members.values_mut()) {
            member.due = began + self.interval * index / count;
        }
        self.heartbeats = LatencyHistogram::default();
        while began.elapsed() < duration {
            self.poll_once();
        }
        std::mem::take(&mut self.heartbeats)
    }

    /// Sends the requests that are due and processes the responses that have arrived.
    fn poll_once(&mut self) {
        let now = Instant::now();
        let due =
            |member: &Member| member.in_flight == InFlightRequest::Nothing && member.due <= now;
        let numbers: Vec<u64> = self
            .members
            .iter()
            .filter(|(_, member)| due(member))
            .map(|(number, _)| *number)
            .collect();
        for number in numbers {
            self.send_next_request(number);
        }
        let tick = rustix::event::Timespec {
            tv_sec: 0,
            tv_nsec: 1_000_000,
        };
        let mut events = [const { std::mem::MaybeUninit::<epoll::Event>::uninit() }; 64];
        let (ready, _) =
            epoll::wait(&self.epoll, events.as_mut_slice(), Some(&tick)).expect("an epoll set");
        let ready: Vec<u64> = ready.iter().map(|event| event.data.u64()).collect();
        for number in ready {
            self.handle_response(number);
        }
    }

    /// Sends a member's next request: a heartbeat if it is in its group, otherwise a join.
    fn send_next_request(&mut self, number: u64) {
        let member = self.members.get_mut(&number).expect("the member exists");
        let topic = self.topic.0.as_str();
        match (self.protocol, member.stable) {
            (Protocol::Classic, true) => {
                let frame = frames::heartbeat(&member.group, member.epoch, &member.id);
                member.send_request(InFlightRequest::Heartbeat, frame);
            }
            (Protocol::Classic, false) => {
                let frame = frames::join(&member.group, &member.id, topic);
                member.send_request(InFlightRequest::Join, frame);
            }
            (Protocol::Consumer, stable) => {
                let full = (topic, member.topic, &member.owned);
                let full = (!stable).then_some(full);
                let frame =
                    frames::consumer_heartbeat(&member.group, &member.id, member.epoch, full);
                member.send_request(InFlightRequest::Heartbeat, frame);
            }
        }
    }

    fn handle_response(&mut self, number: u64) {
        let Some(member) = self.members.get_mut(&number) else {
            return;
        };
        if !member
            .line
            .connection
            .fill()
            .expect("the member's connection stays open")
        {
            return;
        }
        let in_flight = member.in_flight;
        let Some(response) = member.line.connection.take().map(<[u8]>::to_vec) else {
            return;
        };
        let took = member.sent.elapsed();
        member.in_flight = InFlightRequest::Nothing;
        if in_flight == InFlightRequest::Leave {
            self.members.remove(&number);
            return;
        }
        if in_flight == InFlightRequest::Heartbeat && member.stable {
            self.heartbeats.record(super::ns(took));
        }
        match (self.protocol, in_flight) {
            (Protocol::Consumer, _) => self.handle_consumer_heartbeat(number, &response),
            (_, InFlightRequest::Join) => self.joined(number, &response),
            (_, InFlightRequest::Sync) => self.synced(number, &response),
            _ => self.heartbeat_response(number, &response),
        }
    }

    fn joined(&mut self, number: u64, response: &[u8]) {
        let joined = frames::joined(response);
        let member = self.members.get_mut(&number).expect("the member exists");
        match joined.error {
            0 => {
                (member.id, member.epoch) = (joined.member.clone(), joined.generation);
                let topic = (self.topic.0.as_str(), self.topic.1);
                let frame = frames::sync(&member.group, &joined, &member.id, topic);
                member.send_request(InFlightRequest::Sync, frame);
            }
            MEMBER_ID_REQUIRED => {
                member.id = joined.member;
                member.due = Instant::now();
            }
            error => member.again(error),
        }
    }

    fn synced(&mut self, number: u64, response: &[u8]) {
        let (error, partitions) = frames::synced(response);
        let member = self.members.get_mut(&number).expect("the member exists");
        if error == 0 {
            (member.partitions, member.stable) = (partitions, true);
            member.due = Instant::now() + self.interval;
        } else {
            member.again(error);
        }
    }

    fn heartbeat_response(&mut self, number: u64, response: &[u8]) {
        let member = self.members.get_mut(&number).expect("the member exists");
        match frames::heartbeat_response(response) {
            0 => member.due = member.sent + self.interval,
            error => {
                member.stable = false;
                member.again(error);
            }
        }
    }

    fn handle_consumer_heartbeat(&mut self, number: u64, response: &[u8]) {
        let heard = frames::consumer_heartbeat_response(response);
        let member = self.members.get_mut(&number).expect("the member exists");
        if heard.error != 0 {
            member.again(heard.error);
            return;
        }
        member.epoch = heard.epoch;
        member.stable = true;
        member.due = member.sent + self.interval;
        if let Some((owned, topic)) = heard.assigned {
            member.topic = topic.unwrap_or(member.topic);
            if owned != member.owned {
                // Acknowledge the new assignment immediately.
                (member.stable, member.due) = (false, Instant::now());
            }
            member.partitions = owned.len();
            member.owned = owned;
        }
    }
}

impl Member {
    fn send_request(&mut self, in_flight: InFlightRequest, mut frame: Vec<u8>) {
        (self.in_flight, self.sent) = (in_flight, Instant::now());
        self.line.send(&mut frame).expect("the request is sent");
    }

    /// Schedules a rejoin after an error: immediately for a rebalance, or after a delay if the coordinator is
    /// unavailable. Panics on any other error, because no member should be evicted while all send heartbeats on time.
    fn again(&mut self, error: i16) {
        self.due = match error {
            REBALANCE_IN_PROGRESS => Instant::now(),
            LOAD_IN_PROGRESS..=NOT_COORDINATOR => Instant::now() + RETRY,
            error => panic!(
                "a member of group {} received unexpected error code {error}",
                self.group
            ),
        };
    }
}
