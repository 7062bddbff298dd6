//! Consumers with which the benchmarks read old data, alone or beside producers. [`Consumer::run`]
//! starts one thread for each topic, and returns the bytes that they read.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::clock::now_ns;
use crate::deployment::Topic;
use crate::load::{LoadRecorder, Poller, ReadMode, Reader, WaitMode, Window};
use crate::machine::{self, in_parallel};

/// A consumer that starts at the beginning of a topic and has one fetch of 1 MiB in flight.
#[derive(Clone, Copy)]
pub(super) struct Consumer {
    pub(super) reads: ReadMode,
    pub(super) wait: WaitMode,
    pub(super) bytes_per_second_max: f64,
}

/// The amount that consumers read, and when.
pub(super) struct Consumed {
    pub(super) bytes: f64,
    pub(super) period: Range<u64>,
}

impl Consumed {
    pub(super) fn mb_per_second(&self) -> f64 {
        self.bytes * 1e3 / (self.period.end - self.period.start) as f64
    }
}

impl Consumer {
    /// Reads a topic over and over, as fast as possible.
    pub(super) const REREADING: Self = Self {
        reads: ReadMode::Repeat,
        wait: WaitMode::Park,
        bytes_per_second_max: f64::INFINITY,
    };

    /// Reads a topic once, as fast as possible.
    pub(super) const DRAINING: Self = Self {
        reads: ReadMode::Backlog,
        ..Self::REREADING
    };

    /// Runs one consumer for each of `topics`, for `duration` or until all have drained their
    /// backlog.
    pub(super) fn run(self, topics: &[Topic], duration: Duration) -> Result<Consumed> {
        let window = Window::of(now_ns(), 0, u64::try_from(duration.as_nanos())?);
        let bytes: u64 = in_parallel(topics, |topic| self.read(topic, window))?
            .iter()
            .sum();
        ensure!(bytes > 0, "no record was consumed");
        Ok(Consumed {
            bytes: bytes as f64,
            period: window.begin_ns..now_ns().min(window.end_ns),
        })
    }

    /// Reads one topic on the calling thread, and returns the bytes received within `window`.
    fn read(self, topic: &Topic, window: Window) -> Result<u64> {
        machine::pin(topic.client_cpus[0])?;
        let plan = super::traffic::reader(topic, self.reads);
        let mut reader = Reader::open(&topic.security.config(topic.leader), &plan)?;
        let mut poller = Poller::new(self.wait, 1)?;
        poller.add(&reader.connection.stream, 0)?;

        // The recorder only counts bytes: there are no end-to-end latencies and no produce
        // responses.
        let mut recorder = LoadRecorder::new(window, window.begin_ns, false);

        reader.send_request()?;
        while now_ns() < window.end_ns && recorder.progress().caught_up_ns.is_none() {
            // The reader sends its next fetch when it receives a response, so delaying that limits
            // its rate.
            let due_ns = recorder.progress().read_bytes as f64 * 1e9 / self.bytes_per_second_max;
            let early_ns = (window.begin_ns + due_ns as u64).saturating_sub(now_ns());
            std::thread::sleep(Duration::from_nanos(early_ns));

            poller.ready(window.end_ns)?;
            reader.pump()?;
            reader.receive(&mut recorder)?;
        }
        Ok(recorder.progress().read_bytes)
    }
}
