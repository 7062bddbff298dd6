//! Limits the time of blocking work, such as a series of requests.
//!
//! The client's timeouts apply to single requests, so their sum grows with the number of requests,
//! brokers and retries. A [`Deadline`] limits the whole: it runs the work on a thread of its own, and
//! stops waiting when the time is up. Such a thread ends with its requests, or with the process, so
//! the work must only read.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::anyhow;

/// The time by which a command must have its result.
#[derive(Clone, Copy)]
pub(crate) struct Deadline {
    began: Instant,
    timeout: Duration,
}

/// Work that runs on another thread.
pub(crate) struct Pending<T> {
    deadline: Deadline,
    result: Receiver<anyhow::Result<T>>,
}

impl Deadline {
    pub(crate) fn after(timeout: Duration) -> Self {
        Self {
            began: Instant::now(),
            timeout,
        }
    }

    /// Starts `work` on a new thread.
    pub(crate) fn start<T: Send + 'static>(
        self,
        work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
    ) -> Pending<T> {
        let (sender, result) = mpsc::channel();
        // Sending fails only if the caller has stopped waiting.
        std::thread::spawn(move || _ = sender.send(work()));
        Pending {
            deadline: self,
            result,
        }
    }
}

impl<T> Pending<T> {
    /// Returns the result of the work, or fails at the deadline. A result that is ready is returned
    /// even after the deadline.
    pub(crate) fn wait(self) -> anyhow::Result<T> {
        let Deadline { began, timeout } = self.deadline;
        let remaining = timeout.saturating_sub(began.elapsed());
        match self.result.recv_timeout(remaining) {
            Ok(result) => result,
            Err(RecvTimeoutError::Timeout) => Err(TimedOut(timeout).into()),
            Err(RecvTimeoutError::Disconnected) => {
                Err(anyhow!("an internal error ended the check"))
            }
        }
    }
}

/// The error of work that has missed its deadline.
#[derive(Debug, thiserror::Error)]
#[error("no result within --timeout {0:?}")]
pub(crate) struct TimedOut(Duration);
