//! A client runtime that uses blocking I/O on the calling thread.
//!
//! It serves programs without an async executor. Its `async` methods block instead of returning
//! `Pending`, so [`block_on`] completes any client call with a single poll.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this runtime uses blocking sockets and the system clock outside of shards"
)]

use std::future::Future;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures_util::FutureExt;

use crate::{Address, Config, Connection, Error, Runtime, Stream};

/// A runtime that blocks the current thread.
#[derive(Debug, Clone)]
pub struct Thread {
    began: Instant,
}

impl Default for Thread {
    fn default() -> Self {
        Self {
            began: Instant::now(),
        }
    }
}

/// Runs a client call that uses the [`Thread`] runtime to completion.
///
/// # Panics
/// Panics if the future returns `Pending`.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let mut cx = Context::from_waker(Waker::noop());
    match pin!(future).poll(&mut cx) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("a future on the blocking runtime returned Pending"),
    }
}

impl Runtime for Thread {
    type Stream = TcpStream;

    async fn connect(&self, to: &Address, timeout: Duration) -> io::Result<TcpStream> {
        let mut last = io::Error::new(ErrorKind::NotFound, "host name resolved to no addresses");
        for addr in (to.host.as_str(), to.port).to_socket_addrs()? {
            match TcpStream::connect_timeout(&addr, timeout) {
                Ok(stream) => {
                    stream.set_nodelay(true)?;
                    return Ok(stream);
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    async fn sleep(&self, pause: Duration) {
        std::thread::sleep(pause);
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    fn open<'a>(
        &'a self,
        to: &'a Address,
        config: &'a Config,
    ) -> impl Future<Output = Result<Connection<TcpStream>, Error>> {
        // Box this future and the next, so that the handshakes are compiled only in this crate.
        Connection::open(self, to, config).boxed()
    }

    fn reauthenticate(
        &self,
        connection: &mut Connection<TcpStream>,
    ) -> impl Future<Output = Result<(), Error>> {
        connection.reauthenticate_if_due(self.now()).boxed()
    }
}

/// The minimum socket timeout, because zero is not a valid one.
const TIMEOUT_MIN: Duration = Duration::from_millis(1);

/// Maps `WouldBlock`, which is how a socket timeout is reported, to `TimedOut`.
fn timed_out(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::WouldBlock => ErrorKind::TimedOut.into(),
        _ => error,
    }
}

impl Stream for TcpStream {
    async fn send(&mut self, bytes: &[u8], timeout: Duration) -> io::Result<()> {
        self.set_write_timeout(Some(timeout.max(TIMEOUT_MIN)))?;
        self.write_all(bytes).map_err(timed_out)
    }

    async fn receive(&mut self, into: &mut [u8], timeout: Duration) -> io::Result<usize> {
        self.set_read_timeout(Some(timeout.max(TIMEOUT_MIN)))?;
        loop {
            match self.read(into) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                read => return read.map_err(timed_out),
            }
        }
    }
}
