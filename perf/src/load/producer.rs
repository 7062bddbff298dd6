//! One producer connection of the load generator.
//!
//! The connection's thread calls [`Producer::push`] when a request is due, [`Producer::pump`] to
//! write the queued requests, and [`Producer::receive`] when the socket is readable. All requests
//! reuse one encoded frame, which is patched for each send.

use std::collections::VecDeque;

use anyhow::ensure;

use super::Load;
use super::connection::Connection;
use super::frames::ProduceFrame;
use super::recorder::LoadRecorder;
use super::{frames, responses};
use crate::clock;

/// A producer connection. Requests are sent in schedule order, and responses arrive in the same
/// order.
///
/// Requests that are due are queued as 8-byte timestamps, so a full socket never blocks the thread
/// and an open loop keeps its schedule whatever the broker does. The queue is bounded by the number
/// of scheduled requests.
pub(crate) struct Producer {
    pub(crate) connection: Connection,
    frame: ProduceFrame,
    /// Bytes of the frame written so far. Equals the frame length when no request is being sent.
    written: usize,
    /// The scheduled times of the requests that have yet to be sent.
    due: VecDeque<u64>,
    /// The scheduled times of the requests that await a response.
    outstanding: VecDeque<u64>,
    /// The correlation ID of the latest request.
    sent: i32,
    /// The correlation ID of the latest response.
    responded: i32,
    /// The first partition of the next request.
    partition: usize,
    partitions: usize,
    shape: frames::RequestShape,
    expects_responses: bool,
    /// Whether the last write found the socket full.
    pub(crate) blocked: bool,
}

impl Producer {
    /// Opens producer connection number `index` of `load`.
    pub(crate) fn open(load: &Load, index: usize) -> anyhow::Result<Self> {
        let frame = ProduceFrame::new(&load.topic, load.acks, load.shape, index as u64)?;
        Ok(Self {
            connection: Connection::open_with_security(load.addr, &load.security)?,
            written: frame.bytes().len(),
            frame,
            due: VecDeque::new(),
            outstanding: VecDeque::new(),
            sent: 0,
            responded: 0,
            partition: index * load.shape.batches % load.partitions,
            partitions: load.partitions,
            shape: load.shape,
            expects_responses: load.acks != 0,
            blocked: false,
        })
    }

    /// Queues a request scheduled for `intended_ns`.
    pub(crate) fn push(&mut self, intended_ns: u64) {
        self.due.push_back(intended_ns);
    }

    /// Sends queued requests until the socket would block.
    pub(crate) fn pump(&mut self, recorder: &mut LoadRecorder) -> anyhow::Result<()> {
        self.blocked = false;
        loop {
            // Start the next request once the previous one is completely written.
            if self.written == self.frame.bytes().len() {
                let Some(intended_ns) = self.due.pop_front() else {
                    self.blocked = !self.connection.flush()?;
                    return Ok(());
                };
                self.begin(intended_ns, recorder);
            }

            let count = self.connection.write(&self.frame.bytes()[self.written..])?;
            self.written += count;
            if count == 0 {
                self.blocked = true;
                return Ok(());
            }
        }
    }

    /// Patches the frame for the request scheduled at `intended_ns`, and records it as sent.
    fn begin(&mut self, intended_ns: u64, recorder: &mut LoadRecorder) {
        self.sent = self.sent.wrapping_add(1);
        self.frame
            .stamp(self.sent, self.partition, self.partitions, intended_ns);
        self.partition = (self.partition + self.shape.batches) % self.partitions;
        self.written = 0;

        let records = (self.shape.records * self.shape.batches) as u64;
        recorder.sent(intended_ns, clock::now_ns(), records);
        if self.expects_responses {
            self.outstanding.push_back(intended_ns);
        }
    }

    /// Processes received responses. Calls `responded` with each response's arrival time; if the
    /// callback returns a time, schedules another request for that time.
    pub(crate) fn receive(
        &mut self,
        recorder: &mut LoadRecorder,
        mut responded: impl FnMut(u64) -> Option<u64>,
    ) -> anyhow::Result<()> {
        while self.connection.fill()? {
            let now_ns = clock::now_ns();
            while let Some(response) = self.connection.take() {
                let intended_ns = self.outstanding.pop_front();
                self.responded = self.responded.wrapping_add(1);
                let number = responses::correlation(response)?;
                ensure!(
                    number == self.responded,
                    "response has correlation id {number}, expected {}",
                    self.responded
                );
                responses::produced(response)?;

                let records = (self.shape.records * self.shape.batches) as u64;
                recorder.responded(
                    intended_ns.expect("every response has a matching request"),
                    now_ns,
                    records,
                );
                if let Some(due_ns) = responded(now_ns) {
                    self.due.push_back(due_ns);
                }
            }
        }
        Ok(())
    }

    /// Returns whether all queued requests have been sent and have received a response.
    pub(crate) fn is_idle(&self) -> bool {
        self.due.is_empty()
            && self.outstanding.is_empty()
            && self.written == self.frame.bytes().len()
    }

    /// Records every request without a response, sent or not, with its current age as a lower bound
    /// on its latency.
    pub(crate) fn give_up(&self, recorder: &mut LoadRecorder) {
        let now_ns = clock::now_ns();
        for intended_ns in self.due.iter().chain(&self.outstanding) {
            recorder.outstanding(*intended_ns, now_ns);
        }
        let records = (self.shape.records * self.shape.batches) as u64;
        for intended_ns in &self.due {
            recorder.unsent(*intended_ns, records);
        }
    }
}
