//! A connection that blocks until each response arrives.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tailwater_client::Frame;

use crate::connection::Connection;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

pub struct BlockingConnection {
    pub connection: Connection,
    correlation: i32,
    /// Busy-polls instead of sleeping, so that client wakeup time is not part of the measurement.
    spins: bool,
}

impl BlockingConnection {
    pub fn open(addr: SocketAddr) -> anyhow::Result<Self> {
        Ok(Self {
            connection: Connection::open(addr)?,
            correlation: 0,
            spins: false,
        })
    }

    pub fn spinning(mut self) -> Self {
        self.spins = true;
        self
    }

    /// Sends a frame with the next correlation id.
    pub fn send(&mut self, frame: &mut [u8]) -> anyhow::Result<()> {
        self.correlation = self.correlation.wrapping_add(1);
        let id = self.correlation.to_be_bytes();
        frame[Frame::CORRELATION_AT..][..4].copy_from_slice(&id);
        let mut rest: &[u8] = frame;
        while !rest.is_empty() {
            let written = self.connection.write(rest)?;
            rest = &rest[written..];
            if !rest.is_empty() {
                self.wait(PollFlags::OUT)?;
            }
        }
        Ok(())
    }

    /// Waits for the next response and returns it, starting with the correlation id.
    pub fn receive(&mut self) -> anyhow::Result<Vec<u8>> {
        loop {
            if let Some(response) = self.connection.take() {
                return Ok(response.to_vec());
            }
            if !self.connection.fill()? && !self.spins {
                self.wait(PollFlags::IN)?;
            }
        }
    }

    /// Sends a request and waits for its response.
    pub fn call(&mut self, mut frame: Vec<u8>) -> anyhow::Result<Vec<u8>> {
        self.send(&mut frame)?;
        self.receive()
    }

    fn wait(&self, for_what: PollFlags) -> anyhow::Result<()> {
        let mut sockets = [PollFd::new(&self.connection.stream, for_what)];
        let at_most = Timespec::try_from(RESPONSE_TIMEOUT)?;
        ensure!(
            poll(&mut sockets, Some(&at_most))? > 0,
            "timed out after 60 s waiting for the broker"
        );
        Ok(())
    }
}
