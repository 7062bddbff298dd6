//! One consumer connection of the load generator.
//!
//! A [`Reader`] keeps one long-polling fetch in flight. The connection's thread calls
//! [`Reader::receive`] when the socket is readable, which records the response and sends the next
//! fetch. Each record's value starts with a *stamp*, the time at which it was scheduled to be sent,
//! which gives the end-to-end latency.

use std::net::SocketAddr;

use anyhow::{Context, ensure};

use super::connection::Connection;
use super::frames::{self, FetchFrame};
use super::recorder::LoadRecorder;
use super::responses;
use super::security::ClientSecurity;
use crate::clock;

/// The access pattern of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// Follows the end of the topic being produced to and reads each record's timestamp.
    Tail,
    /// Reads from start to end repeatedly, as fast as possible.
    Repeat,
    /// Reads the topic from start to end once, then keeps reading new records.
    Backlog,
}

/// The specification of a consumer.
#[derive(Clone, Debug)]
pub(crate) struct ReaderPlan {
    pub(crate) topic: String,
    pub(crate) partitions: usize,
    pub(crate) reads: ReadMode,
}

/// The fetch request's `max_wait_ms`.
const WAIT_MS: i32 = 500;
const TAIL_BYTES_MAX: i32 = 4 << 20;
const BULK_BYTES_MAX: i32 = 1 << 20;

/// A consumer that always has one fetch in flight.
pub(crate) struct Reader {
    pub(crate) connection: Connection,
    frame: FetchFrame,
    /// Bytes of the frame written so far.
    written: usize,
    /// The correlation ID of the latest fetch.
    sent: i32,
    reads: ReadMode,
    /// Records received so far. Counted only with the `Tail` access pattern.
    pub(crate) records: u64,
    /// For each partition, whether a backlog consumer has reached the high watermark.
    seen_end: Vec<bool>,
    /// Whether the last write found the socket full.
    pub(crate) blocked: bool,
}

impl Reader {
    pub(crate) fn open(
        addr: SocketAddr,
        security: &ClientSecurity,
        plan: &ReaderPlan,
    ) -> anyhow::Result<Self> {
        let bytes_max = if plan.reads == ReadMode::Tail {
            TAIL_BYTES_MAX
        } else {
            BULK_BYTES_MAX
        };
        let frame = FetchFrame::new(&plan.topic, 0..plan.partitions, WAIT_MS, bytes_max);
        Ok(Self {
            connection: Connection::open_with_security(addr, security)?,
            written: frame.bytes().len(),
            frame,
            sent: 0,
            reads: plan.reads,
            records: 0,
            seen_end: vec![false; plan.partitions],
            blocked: false,
        })
    }

    /// Sends the next fetch.
    pub(crate) fn send_request(&mut self) -> anyhow::Result<()> {
        self.sent = self.sent.wrapping_add(1);
        self.frame.stamp(self.sent);
        self.written = 0;
        self.pump()
    }

    /// Continues writing a partially sent fetch.
    pub(crate) fn pump(&mut self) -> anyhow::Result<()> {
        self.blocked = false;
        while self.written < self.frame.bytes().len() {
            let count = self.connection.write(&self.frame.bytes()[self.written..])?;
            self.written += count;
            if count == 0 {
                self.blocked = true;
                return Ok(());
            }
        }
        self.blocked = !self.connection.flush()?;
        Ok(())
    }

    /// Processes a response if one has arrived, and sends the next fetch.
    pub(crate) fn receive(&mut self, recorder: &mut LoadRecorder) -> anyhow::Result<()> {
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

            let frame = &mut self.frame;
            let reads = self.reads;
            let seen_end = &mut self.seen_end;
            let records = &mut self.records;
            responses::fetched(response, |part| {
                let end = seen_end
                    .get_mut(part.partition)
                    .context("unknown partition")?;
                let next = match reads {
                    ReadMode::Tail => frames::read_stamps(part.records, |stamp| {
                        *records += 1;
                        recorder.consumed(stamp, now_ns);
                    })?,
                    ReadMode::Repeat | ReadMode::Backlog => {
                        recorder.read(now_ns, part.records.len());
                        frames::next_offset(part.records)
                    }
                };

                // Continue after the last batch. A repeating consumer starts over at the log end.
                let at_end = next.is_some_and(|next| next >= part.high_watermark);
                *end |= at_end;
                match next {
                    Some(_) if reads == ReadMode::Repeat && at_end => {
                        frame.set_offset(part.partition, 0)
                    }
                    Some(next) => frame.set_offset(part.partition, next),
                    None => {}
                }
                Ok(())
            })?;

            if reads == ReadMode::Backlog && self.seen_end.iter().all(|seen| *seen) {
                recorder.caught_up(now_ns);
            }
            self.send_request()?;
        }
        Ok(())
    }

    /// Returns whether this is a tail consumer.
    pub(crate) fn is_tail(&self) -> bool {
        self.reads == ReadMode::Tail
    }
}
