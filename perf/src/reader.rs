//! One consumer connection that uses long-polling fetches.

use anyhow::{Context, ensure};

use crate::answers;
use crate::clock;
use crate::connection::Connection;
use crate::frames::{self, FetchFrame};
use crate::load::Load;
use crate::tally::Tally;

/// The access pattern of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reads {
    /// Follows the end of the topic being produced to and reads each record's timestamp.
    Tail,
    /// Reads from start to end repeatedly, as fast as possible.
    Again,
    /// Reads from start to end once, then follows the end.
    Backlog,
}

/// The specification of a consumer.
#[derive(Clone, Debug)]
pub(crate) struct ReaderPlan {
    pub(crate) topic: String,
    pub(crate) partitions: usize,
    pub(crate) reads: Reads,
}

/// The fetch request's `max_wait_ms`.
const WAIT_MS: i32 = 500;
const TAIL_BYTES_MAX: i32 = 4 << 20;
const BULK_BYTES_MAX: i32 = 1 << 20;

/// A consumer that always has one fetch in flight.
pub(crate) struct Reader {
    pub(crate) connection: Connection,
    frame: FetchFrame,
    written: usize,
    sent: i32,
    reads: Reads,
    /// Records received so far. Counted only by tail consumers.
    pub(crate) records: u64,
    /// For each partition, whether a backlog consumer has reached the high watermark.
    seen_end: Vec<bool>,
    pub(crate) blocked: bool,
}

impl Reader {
    pub(crate) fn open(load: &Load, plan: &ReaderPlan) -> anyhow::Result<Self> {
        let bytes_max = if plan.reads == Reads::Tail {
            TAIL_BYTES_MAX
        } else {
            BULK_BYTES_MAX
        };
        let frame = FetchFrame::new(&plan.topic, plan.partitions, WAIT_MS, bytes_max);
        Ok(Self {
            connection: Connection::enter(load.addr, &load.entrance)?,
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
    pub(crate) fn ask(&mut self) -> anyhow::Result<()> {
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
    pub(crate) fn receive(&mut self, tally: &mut Tally) -> anyhow::Result<()> {
        while self.connection.fill()? {
            let now_ns = clock::now_ns();
            let Some(answer) = self.connection.take() else {
                continue;
            };
            let number = answers::correlation(answer)?;
            ensure!(
                number == self.sent,
                "fetch response has correlation id {number}, expected {}",
                self.sent
            );
            let (frame, reads) = (&mut self.frame, self.reads);
            let (seen_end, records) = (&mut self.seen_end, &mut self.records);
            answers::fetched(answer, |part| {
                let end = seen_end
                    .get_mut(part.partition)
                    .context("unknown partition")?;
                let next = match reads {
                    Reads::Tail => frames::read_stamps(part.records, |stamp| {
                        *records += 1;
                        tally.consumed(stamp, now_ns);
                    })?,
                    Reads::Again | Reads::Backlog => {
                        tally.read(now_ns, part.records.len());
                        frames::next_offset(part.records)
                    }
                };
                let at_end = next.is_some_and(|next| next >= part.high_watermark);
                *end |= at_end;
                match next {
                    Some(_) if reads == Reads::Again && at_end => {
                        frame.set_offset(part.partition, 0)
                    }
                    Some(next) => frame.set_offset(part.partition, next),
                    None => {}
                }
                Ok(())
            })?;
            if reads == Reads::Backlog && self.seen_end.iter().all(|seen| *seen) {
                tally.caught_up(now_ns);
            }
            self.ask()?;
        }
        Ok(())
    }

    /// Returns whether this is a tail consumer.
    pub(crate) fn is_tail(&self) -> bool {
        self.reads == Reads::Tail
    }
}
