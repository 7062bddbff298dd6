//! The consumers of the load generator.
//!
//! A [`Reader`] is a connection that keeps one long-polling fetch in flight. Its thread calls
//! [`Reader::receive`] when the socket is readable, which records the response and sends the next
//! fetch. Each record's value starts with a *stamp*, the time at which it was scheduled to be sent,
//! which gives the end-to-end latency. A `Consumer` has readers for all leaders of a topic.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};

use anyhow::{Context as _, ensure};
use tailwater_client::Config;
use tailwater_record::Workspace;

use super::connection::Connection;
use super::frames::{self, FETCH, FetchFrame};
use super::recorder::LoadRecorder;
use super::responses;
use super::router::is_retriable;
use super::worker::{Context, Network, SocketId};
use crate::clock::{self, nanos};

/// The access pattern of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// Follows the end of the topic being produced to and reads each record's timestamp.
    Tail,
    /// Reads from start to end repeatedly, as fast as possible.
    Repeat,
    /// Reads the topic from start to end once, then keeps reading new records.
    Backlog,
}

/// The specification of a consumer.
#[derive(Clone, Debug)]
pub struct ReaderPlan {
    /// The topic, which is read from offset 0.
    pub topic: String,
    /// The topic's partition count.
    pub partitions: usize,
    /// The access pattern.
    pub reads: ReadMode,
}

/// The fetch request's `max_wait_ms`.
const WAIT_MS: i32 = 500;
const TAIL_BYTES_MAX: i32 = 4 << 20;
const BULK_BYTES_MAX: i32 = 1 << 20;

/// A consumer's position in one partition.
#[derive(Clone, Copy)]
struct Position {
    partition: usize,
    offset: i64,
    /// Whether the consumer has ever reached the high watermark.
    has_seen_end: bool,
}

impl ReaderPlan {
    fn start_positions(&self) -> Vec<Position> {
        let start = |partition| Position {
            partition,
            offset: 0,
            has_seen_end: false,
        };
        (0..self.partitions).map(start).collect()
    }
}

/// A connection that always has one fetch in flight.
pub struct Reader {
    /// The connection, whose socket the owner polls.
    pub connection: Connection,
    frame: FetchFrame,
    /// Bytes of the frame written so far.
    written: usize,
    /// The correlation ID of the latest fetch, and the time at which it was sent.
    sent: i32,
    sent_ns: u64,
    reads: ReadMode,
    /// The fetched partitions, in ascending order.
    positions: Vec<Position>,
    workspace: Workspace,
    /// Whether the last write found the socket full.
    is_blocked: bool,
}

impl Reader {
    /// Connects to the first bootstrap server, which must lead all partitions of the plan.
    pub fn open(config: &Config, plan: &ReaderPlan) -> anyhow::Result<Self> {
        let connection = Connection::open_for(FETCH, &config.bootstrap[0], config)?;
        Ok(Self::new(connection, config, plan, plan.start_positions()))
    }

    fn new(
        connection: Connection,
        config: &Config,
        plan: &ReaderPlan,
        mut positions: Vec<Position>,
    ) -> Self {
        let bytes_max = if plan.reads == ReadMode::Tail {
            TAIL_BYTES_MAX
        } else {
            BULK_BYTES_MAX
        };
        positions.sort_unstable_by_key(|position| position.partition);
        let partitions = Vec::from_iter(positions.iter().map(|position| position.partition));
        let frame = FetchFrame::new(
            &config.client_id,
            &plan.topic,
            &partitions,
            WAIT_MS,
            bytes_max,
        );

        Self {
            connection,
            written: frame.bytes().len(),
            frame,
            sent: 0,
            sent_ns: 0,
            reads: plan.reads,
            positions,
            workspace: Workspace::new(),
            is_blocked: false,
        }
    }

    /// Sends the next fetch.
    pub fn send_request(&mut self) -> anyhow::Result<()> {
        for (index, position) in self.positions.iter().enumerate() {
            self.frame.set_offset(index, position.offset);
        }
        self.sent = self.sent.wrapping_add(1);
        self.sent_ns = clock::now_ns();
        self.frame.stamp(self.sent);
        self.written = 0;
        self.pump()
    }

    /// Continues writing a partially sent fetch.
    pub fn pump(&mut self) -> anyhow::Result<()> {
        while self.written < self.frame.bytes().len() {
            let count = self.connection.write(&self.frame.bytes()[self.written..])?;
            self.written += count;
            if count == 0 {
                self.is_blocked = true;
                return Ok(());
            }
        }
        self.is_blocked = !self.connection.flush()?;
        Ok(())
    }

    /// Processes a response if one has arrived, and sends the next fetch.
    pub fn receive(&mut self, recorder: &mut LoadRecorder) -> anyhow::Result<()> {
        while self.connection.fill()? {
            let now_ns = clock::now_ns();
            let Some(response) = self.connection.take() else {
                continue;
            };
            let number = responses::correlation(response)?;
            ensure!(
                number == self.sent,
                "fetch response has correlation id {number}, expected {}",
                self.sent
            );

            let reads = self.reads;
            let positions = &mut self.positions;
            let workspace = &mut self.workspace;
            responses::fetched(response, |part| {
                let found = positions.binary_search_by_key(&part.partition, |at| at.partition);
                let position = &mut positions[found.ok().context("unknown partition")?];
                let next = match reads {
                    ReadMode::Tail => frames::read_stamps(part.records, workspace, |stamp| {
                        recorder.consumed(stamp, now_ns);
                    })?,
                    ReadMode::Repeat | ReadMode::Backlog => {
                        recorder.read(now_ns, part.records.len());
                        frames::next_offset(part.records)
                    }
                };

                // Continue after the last batch. A repeating consumer starts over at the log end.
                if let Some(next) = next {
                    let is_at_end = next >= part.high_watermark;
                    let starts_over = is_at_end && reads == ReadMode::Repeat;
                    position.has_seen_end |= is_at_end;
                    position.offset = if starts_over { 0 } else { next };
                }
                Ok(())
            })?;

            let has_seen_end = |position: &Position| position.has_seen_end;
            if reads == ReadMode::Backlog && self.positions.iter().all(has_seen_end) {
                recorder.caught_up(now_ns);
            }
            self.send_request()?;
        }
        Ok(())
    }
}

/// A consumer of all partitions of a topic.
///
/// A reader that fails gives up its partitions, and [`Consumer::retry`] opens new readers for them.
/// There are therefore at most as many readers as partitions.
pub(super) struct Consumer<'a> {
    plan: &'a ReaderPlan,
    /// The consumer's number among the clients of its thread.
    number: usize,
    readers: Vec<Option<Reader>>,
    /// The partitions that no reader fetches.
    unassigned: Vec<Position>,
}

impl<'a> Consumer<'a> {
    /// Connects to every leader, and sends the first fetches.
    pub(super) fn open(
        plan: &'a ReaderPlan,
        number: usize,
        network: &mut Network<'_>,
    ) -> anyhow::Result<Self> {
        let mut consumer = Self {
            plan,
            number,
            readers: Vec::new(),
            unassigned: plan.start_positions(),
        };
        consumer.retry(network)?;
        Ok(consumer)
    }

    fn socket_number(&self, slot: usize) -> usize {
        let id = SocketId {
            client: self.number,
            connection: slot,
        };
        id.number()
    }

    /// Returns whether a partition waits for [`Consumer::retry`].
    pub(super) fn needs_retry(&self) -> bool {
        !self.unassigned.is_empty()
    }

    /// Opens a reader for each leader of the unassigned partitions. Returns the last error, after
    /// trying all leaders.
    pub(super) fn retry(&mut self, network: &mut Network<'_>) -> anyhow::Result<()> {
        let mut by_leader = BTreeMap::<Option<usize>, Vec<Position>>::new();
        for position in self.unassigned.drain(..) {
            let leader = network.router.leader(&self.plan.topic, position.partition);
            let leader = leader.filter(|broker| network.router.may_be_reachable(*broker));
            by_leader.entry(leader).or_default().push(position);
        }

        let mut result = Ok(());
        for (leader, positions) in by_leader {
            if let Some(broker) = leader {
                match self.add_reader(broker, positions.clone(), network) {
                    Ok(()) => continue,
                    Err(error) => result = Err(error),
                }
            }
            self.unassigned.extend(positions);
        }
        result
    }

    fn add_reader(
        &mut self,
        broker: usize,
        positions: Vec<Position>,
        network: &mut Network<'_>,
    ) -> anyhow::Result<()> {
        let connection = network.router.connect(broker, FETCH)?;
        let mut reader = Reader::new(connection, &network.load.client, self.plan, positions);
        reader.send_request()?;

        let free = self.readers.iter().position(Option::is_none);
        let slot = free.unwrap_or_else(|| {
            self.readers.push(None);
            self.readers.len() - 1
        });
        let number = self.socket_number(slot);
        let socket = &reader.connection.stream;
        network.poller.add(socket, number)?;
        network.poller.blocked(socket, number, reader.is_blocked)?;
        self.readers[slot] = Some(reader);
        Ok(())
    }

    /// Processes the response of one reader, and resumes a blocked write.
    pub(super) fn poll(&mut self, slot: usize, context: &mut Context<'_>) -> anyhow::Result<()> {
        let number = self.socket_number(slot);
        let Some(Some(reader)) = self.readers.get_mut(slot) else {
            return Ok(());
        };

        let was_blocked = reader.is_blocked;
        let polled = reader.pump();
        if let Err(error) = polled.and_then(|()| reader.receive(&mut context.recorder)) {
            return self.disconnect(slot, error, &mut context.recorder);
        }
        if reader.is_blocked != was_blocked {
            let poller = &context.network.poller;
            poller.blocked(&reader.connection.stream, number, reader.is_blocked)?;
        }
        Ok(())
    }

    /// Closes a reader after an error. Fails if the error is permanent.
    fn disconnect(
        &mut self,
        slot: usize,
        error: anyhow::Error,
        recorder: &mut LoadRecorder,
    ) -> anyhow::Result<()> {
        if !is_retriable(&error) {
            return Err(error);
        }
        recorder.error(&error);
        if let Some(reader) = self.readers[slot].take() {
            self.unassigned.extend(reader.positions);
        }
        Ok(())
    }

    /// Closes the readers that have waited for a response for longer than `request.timeout.ms`.
    pub(super) fn close_stalled_readers(
        &mut self,
        now_ns: u64,
        context: &mut Context<'_>,
    ) -> anyhow::Result<()> {
        let wait_ns = WAIT_MS as u64 * 1_000_000;
        let timeout_ns = nanos(context.network.load.client.request_timeout) + wait_ns;
        for slot in 0..self.readers.len() {
            if let Some(reader) = &self.readers[slot]
                && now_ns.saturating_sub(reader.sent_ns) > timeout_ns
            {
                let error = io::Error::new(ErrorKind::TimedOut, "a fetch request timed out");
                self.disconnect(slot, error.into(), &mut context.recorder)?;
            }
        }
        Ok(())
    }

    /// Returns how many records a tail consumer has received, or `None` for other consumers.
    pub(super) fn tail_records(&self) -> Option<u64> {
        let readers = self.readers.iter().flatten();
        let positions = readers.flat_map(|reader| &reader.positions);
        let offsets = positions
            .chain(&self.unassigned)
            .map(|at| at.offset.cast_unsigned());
        (self.plan.reads == ReadMode::Tail).then(|| offsets.fold(0, u64::saturating_add))
    }
}
